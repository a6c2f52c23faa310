//! `dev`: a whole cluster on loopback in one process, for development.
//!
//! The nodes are the same as those of `serve`, with real listeners and data directories.

use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::help::version;
use crate::cli::output::print_text;
use crate::cli::support::connect::Global;
use crate::config::{CLIENT_PORT_DEFAULT, ResolvedConfig, Size};
use crate::process;

/// Run a development cluster on this machine, in one process
///
/// Node i serves clients on PORT + 2(i-1), and peers on the next port. Ctrl-C stops all nodes. The cluster keeps its
/// data when it is restarted with the same directory.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate dev --nodes 3 --port 7480")]
pub(in crate::cli) struct Dev {
    /// Number of nodes
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    nodes: u16,
    /// Parent directory of the nodes' data directories
    #[arg(long, value_name = "DIR", default_value = "./quorate-data")]
    data_dir: PathBuf,
    /// Client port of the first node
    #[arg(long, value_name = "PORT", default_value_t = CLIENT_PORT_DEFAULT)]
    port: u16,
    /// Memory budget of all nodes together [default: the container's limit, or half of the machine's memory up to 4GiB]
    #[arg(long, env = "QUORATE_MEMORY", hide_env_values = true, value_name = "SIZE")]
    memory: Option<Size>,
}

impl Dev {
    pub(in crate::cli) fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(name) = global.connection().ok().and_then(|connection| connection.context.as_ref()) {
            note(&format!(
                "warning: other commands use the context '{name}'; to reach this cluster, pass --endpoint http://127.0.0.1:{}",
                self.port
            ));
        }
        let nodes = ResolvedConfig::dev(self.nodes, &self.data_dir, self.port, self.memory)?;
        let banner = banner(&nodes, &self.data_dir);
        version::warn_if_unoptimized();
        process::dev::run(nodes, move || print_text(&banner))
    }
}

/// The start-up message: the URLs of the nodes and the console, three commands to try, and how to stop.
fn banner(nodes: &[ResolvedConfig], data_dir: &Path) -> String {
    let mut text = String::new();
    for node in nodes {
        text += &format!("{}  {}  {}\n", node.name, node.advertise_client_url, node.data_dir.display());
    }
    let url = |index: usize| &nodes[index % nodes.len()].advertise_client_url;
    text + &format!(
        "\nConsole: {}/console\n\nTry it:\n  curl -X PUT --data hello {}/v1/kv/greeting\n  curl {}/v1/kv/greeting\n  curl {}/v1/cluster\n\n\
         Ctrl-C stops the cluster; its data stays in {}\n",
        url(0),
        url(0),
        url(1),
        url(2),
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_names_every_node_the_console_and_three_commands() {
        let nodes = ResolvedConfig::dev(2, Path::new("d"), 7480, None).unwrap();
        let expected = "n1  http://127.0.0.1:7480  d/n1\nn2  http://127.0.0.1:7482  d/n2\n\n\
                        Console: http://127.0.0.1:7480/console\n\nTry it:\n  \
                        curl -X PUT --data hello http://127.0.0.1:7480/v1/kv/greeting\n  \
                        curl http://127.0.0.1:7482/v1/kv/greeting\n  curl http://127.0.0.1:7480/v1/cluster\n\n\
                        Ctrl-C stops the cluster; its data stays in d\n";
        assert_eq!(banner(&nodes, Path::new("d")), expected);
    }
}
