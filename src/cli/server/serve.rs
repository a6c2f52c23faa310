//! `serve` runs one node, and `dev` runs a whole cluster of the same nodes on loopback.
//!
//! The whole configuration is validated before anything is changed on disk.

use std::path::{Path, PathBuf};

use crate::cli::failure::note;
use crate::cli::output::print_text;
use crate::cli::support::connect::Global;
use crate::cli::{Failure, help};
use crate::config::{CLIENT_PORT_DEFAULT, NodeSettings, ResolvedConfig, Size};
use crate::process;
use crate::process::settings::resolve;

/// Run one node of a cluster
///
/// Every option can also be set by a QUORATE_* environment variable, or in the --config file, whose keys are the
/// options with '_' for '-'. Options override the environment, and the environment overrides the file.
///
/// To bootstrap a cluster, start each initial member with the same --initial-cluster. To add a node later, use --join.
/// Or give every node --peers, and bootstrap with 'quorate auth enable --setup-secret-file'.
///
/// For a rolling restart or upgrade, restart one node at a time. On SIGTERM a leader transfers leadership before it
/// exits.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, on the first of three machines:\n  \
    quorate serve --name n1 --data-dir /var/lib/quorate \\\n    \
    --client-addr 10.0.0.1:7480 --peer-addr 10.0.0.1:7481 \\\n    \
    --initial-cluster n1=10.0.0.1:7481,n2=10.0.0.2:7481,n3=10.0.0.3:7481")]
pub(in crate::cli) struct Serve {
    /// TOML configuration file
    #[arg(long, env = "QUORATE_CONFIG", value_name = "FILE", hide_env_values = true)]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: NodeSettings,
}

impl Serve {
    /// `unknown` are the unrecognized `QUORATE_*` variables. A typo in one may explain a missing setting.
    pub(in crate::cli) fn run(self, unknown: &[String], mut warnings: Vec<String>) -> Result<(), Failure> {
        let (config, of_file) = resolve(self.config.as_deref(), self.settings, unknown)?;
        warnings.extend(of_file);
        Ok(process::serve::run(config, unknown, &warnings)?)
    }
}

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
        help::warn_if_unoptimized();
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
mod tests;
