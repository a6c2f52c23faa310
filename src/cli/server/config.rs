//! `config check` and `config example`: validate a node's configuration file, and print a commented one.
//!
//! The check runs the steps of `serve` that come before the data is opened. It creates and changes nothing.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use socket2::{Domain, Socket, Type};

use super::{etcd_data, run_server, serve};
use crate::cli::failure::note;
use crate::cli::output::Format;
use crate::cli::support::connect::Global;
use crate::cli::{Failure, Output};
use crate::config::{self, NodeSettings, ResolvedConfig};
use crate::node;
use crate::server::{MemberConfig, ServerError};

/// Check a node's configuration file, or print an example
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate config example > quorate.toml\n  quorate config check quorate.toml")]
pub(in crate::cli) enum ConfigCommand {
    Check(Box<Check>),
    Example(Example),
}

/// Check that 'quorate serve' would accept a configuration file
///
/// Checks the settings, the certificates and keys, the listen addresses, the open file limit, and the identity and key
/// of the data directory. Nothing is changed, and the node may be running. The command of --encryption-key-from is run.
///
/// QUORATE_* variables and all options of 'quorate serve' override the file, as they do there. Run the check as the
/// node's user. The exit code is 0 if the configuration is valid, and 2 if it is not.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate config check /etc/quorate.toml")]
#[command(mut_args(hide_if_setting))]
pub(in crate::cli) struct Check {
    /// TOML configuration file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Skip the certificates, keys, addresses and data directory, for a file that is meant for another machine
    #[arg(long)]
    settings_only: bool,
    #[command(flatten)]
    settings: NodeSettings,
}

/// Print a commented configuration file with every setting
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate config example > quorate.toml")]
pub(in crate::cli) struct Example {}

/// `serve --help` lists the settings.
fn hide_if_setting(argument: clap::Arg) -> clap::Arg {
    if argument.get_env().is_some() { argument.hide(true).help_heading(None::<&str>) } else { argument }
}

impl ConfigCommand {
    /// `unknown` are the unrecognized `QUORATE_*` variables.
    pub(in crate::cli) fn run(self, global: &Global, unknown: &[String]) -> Result<(), Failure> {
        match self {
            Self::Check(check) => check.run(global, unknown),
            Self::Example(Example {}) => {
                let mut out = Output::new(Format::Text);
                out.text(&config::example())?;
                out.finish()
            }
        }
    }
}

impl Check {
    fn run(self, global: &Global, unknown: &[String]) -> Result<(), Failure> {
        let (mut config, mut warnings) = serve::resolve(Some(&self.file), self.settings, unknown)?;
        let file = self.file.display().to_string();
        let name = config.name.to_string();
        if let Some(memory) = config.memory.on_another_machine().filter(|_| self.settings_only) {
            config.memory = memory;
            warnings.extend(config.memory_warnings());
        }
        let problems = if self.settings_only { Vec::new() } else { check_machine(&config, &mut warnings) };
        warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
        match &problems[..] {
            [] => {}
            [problem] => return Err(Failure::usage(problem.to_string())),
            several => {
                several.iter().for_each(|problem| note(&problem.to_string()));
                return Err(Failure::usage(format!("{file} has {} problems", several.len())));
            }
        }
        let mut out = Output::new(global.output);
        match out.format {
            Format::Json => out.json(&serde_json::json!({"file": file, "name": name, "warnings": warnings}))?,
            Format::Text => out.line(&format!("{file} is valid for node {name}"))?,
        }
        out.finish()
    }
}

/// Everything on this machine that would keep the node from starting.
fn check_machine(config: &ResolvedConfig, warnings: &mut Vec<String>) -> Vec<Failure> {
    let server = run_server::member_config(config.clone());
    warnings.extend(config.memory_warnings());
    let is_running = node::is_directory_in_use(&config.data_dir);
    let secret_files = serve::require_secret_files(config);
    let has_secret_files = secret_files.is_ok();
    let mut results = vec![
        run_server::init_logs(config.log_format, "warn", None),
        run_server::raise_file_limit(std::slice::from_ref(config)),
        server.api.validate().map_err(|error| Failure::usage(error.to_string())),
        secret_files,
        etcd_data::refuse_etcd_directory(&config.data_dir),
    ];
    // Skip these checks if a secret file is missing: their errors show its path, which may be the secret itself.
    if has_secret_files {
        results
            .extend([run_server::member_config_with_secrets(config).map(drop), check_data(config, &server, warnings)]);
    }
    let listen = &config.listen;
    let mut addresses = vec![
        (listen.clients.is_empty().then_some(&config.client_addr), "clients", "--client-addr"),
        (listen.peers.is_empty().then_some(&config.peer_addr), "members", "--peer-addr"),
        (config.probe_listen.as_ref(), "probes", "--probe-listen"),
    ];
    addresses.extend(listen.clients.iter().map(|url| (url.host_port(), "clients", "--client-listen")));
    addresses.extend(listen.peers.iter().map(|url| (url.host_port(), "members", "--peer-listen")));
    addresses.extend(listen.metrics.iter().map(|url| (url.host_port(), "metrics", "--metrics-listen")));
    for (address, purpose, flag) in addresses {
        let Some(address) = address.map(ToString::to_string) else { continue };
        results.push(match check_address(&address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_running => {
                warnings.push(format!("{address} is in use; assuming that the running node has it"));
                Ok(())
            }
            result => result
                .map_err(|source| Failure::usage(ServerError::Listen { address, purpose, flag, source }.to_string())),
        });
    }
    results.into_iter().filter_map(Result::err).collect()
}

fn check_data(config: &ResolvedConfig, server: &MemberConfig, warnings: &mut Vec<String>) -> Result<(), Failure> {
    let masters = config.encryption_key.as_ref().map(|source| source.read_for(&config.data_dir)).transpose();
    let masters = masters.map_err(|error| Failure::usage(error.to_string()))?;
    let warning = node::check_directory(&server.node, &server.search, server.etcd.member_updates, masters.as_ref());
    warnings.extend(warning.map_err(|error| Failure::usage(error.to_string()))?);
    Ok(())
}

/// Binds an address without listening, so that the check does not block a node that is starting.
fn check_address(address: &str) -> io::Result<()> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())
    };
    let results = address.to_socket_addrs()?.map(bind);
    results.reduce(Result::or).unwrap_or_else(|| Err(io::Error::other("the name has no address")))
}
