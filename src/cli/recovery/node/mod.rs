//! `node recover`, `rejoin` and `resume`: disaster recovery on the node of this machine. `recovery` makes the decisions.

mod recover;
mod report;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::json;

use crate::cli::output::readable;
use crate::cli::support::connect::Global;
use crate::cli::support::environment::{self, Variables};
use crate::cli::support::progress::Console;
use crate::cli::{Failure, client_command};
use crate::host::data_files::IDENTITY;
use crate::node::Successor;
use crate::process::etcd::data::node_directory;
use crate::process::machine::Machine;
use crate::recovery::{self, Rejoined, Unrecovered};
use crate::types::HostPort;
use crate::types::escape::quoted;
use report::Report;

/// Recover the node on this machine after a disaster
///
/// Run these commands as root. They take the data directory, user, keys, archives and credentials from the node's
/// configuration, and stop and start its service. They are safe to repeat, and never delete old data.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example, on one node and then on each other:\n  \
    quorate node recover --identity backup.key --fence-witness\n  \
    quorate node rejoin")]
pub(in crate::cli) enum NodeCommand {
    Recover(Box<recover::Recover>),
    Rejoin(Rejoin),
    Resume(Resume),
}

impl NodeCommand {
    pub(in crate::cli) fn run(self, global: &Global, variables: &Variables) -> Result<ExitCode, Failure> {
        match self {
            Self::Recover(recover) => recover.run(global, variables),
            Self::Rejoin(rejoin) => rejoin.run(global, variables),
            Self::Resume(resume) => resume.run(global),
        }
    }
}

const DEFAULT_CONFIG: &str = "/etc/quorate.toml";

#[derive(Debug, clap::Args)]
struct ConfigArg {
    /// Configuration file of the node. The variables in default/quorate beside it apply too
    #[arg(long, env = "QUORATE_CONFIG", hide_env_values = true, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
}

impl ConfigArg {
    /// This may start the program again, so it must come before anything reads standard input.
    fn machine(&self, variables: &Variables) -> Result<Machine, Failure> {
        let file = Machine::adopt_variables(&self.config, variables)?;
        Ok(Machine::find(file, environment::node_settings(variables)?)?)
    }
}

/// Let this node serve again, although another cluster has replaced its own
///
/// Old members hold back when they return after a recovery. So does a first member that has lost its data and
/// bootstrapped alone. Run this command on one of them if the other cluster is the wrong one. All of them then serve
/// within seconds, without a restart. Stop the other cluster first, or clients can see two stores.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate node resume --data-dir /var/lib/quorate")]
pub(in crate::cli) struct Resume {
    /// Data directory of a member that holds back
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

impl Resume {
    fn run(self, global: &Global) -> Result<ExitCode, Failure> {
        let dir = node_directory(&self.data_dir);
        if !IDENTITY.at(&dir).exists() {
            return Err(Failure::usage(format!("{} is not the directory of a member; check the path", dir.display())));
        }
        let ignored = Successor::ignore(&dir).map_err(recovery::Error::from)?;
        let cluster = ignored.as_ref().map(|successor| successor.cluster.get());
        let text = match ignored {
            Some(Successor { cluster, address, .. }) => format!(
                "this member and the others of its cluster serve again; stop cluster {cluster} at {address}, if it runs"
            ),
            None => "no other cluster has replaced this member's, so nothing was changed".to_owned(),
        };
        global.print(&json!({ "changed": cluster.is_some(), "ignored_cluster_id": cluster }), &text)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Make this node a member of the cluster that was recovered on another node
///
/// The command finds the recovered cluster, restarts the service, and waits until the node has caught up. The node
/// moves its old data aside only when that cluster has admitted it. It never joins an older cluster than its own.
///
/// If the old data has writes that the recovered cluster lacks, the command counts them, and saves them in the data
/// directory, in a file for 'quorate import'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  quorate node rejoin")]
pub(in crate::cli) struct Rejoin {
    /// Peer address of a member of the recovered cluster [default: all addresses that this node knows]
    #[arg(value_name = "HOST:PORT")]
    address: Option<HostPort>,
    #[command(flatten)]
    config: ConfigArg,
}

impl Rejoin {
    fn run(self, global: &Global, variables: &Variables) -> Result<ExitCode, Failure> {
        let machine = self.config.machine(variables)?;
        let site = machine.enter(&machine.config.data_dir, &Console)?;
        let via = self.address.as_ref().map(ToString::to_string);
        let Rejoined { cluster, was_member, had_data, unrecovered, saved_earlier, check } =
            client_command(async { Ok(Box::pin(recovery::rejoin(&site, via.as_deref())).await?) })?;
        let mut report = Report::new(cluster, !was_member);
        if was_member {
            report.lines.push("Joined:    earlier, so nothing was changed.".to_owned());
        }
        match unrecovered {
            Some(Ok(unrecovered)) => add_unrecovered(&mut report, &unrecovered, &machine),
            Some(Err(why)) => {
                report.lines.push(format!("Warning:   the old data may have writes that the cluster lacks: {why}."));
                report.fields.push(("unrecovered_error", json!(why)));
            }
            None => {
                for path in &saved_earlier {
                    report.lines.push("Saved:     earlier, the keys that only the old data has.".to_owned());
                    add_import(&mut report, path, &machine);
                }
            }
        }
        if had_data && check.is_some() {
            let folders = site.data_dir.join("before-recovery-*");
            report.lines.push(format!("Old data:  {}; remove it when you no longer need it.", folders.display()));
        }
        match check {
            Some(check) => report.add_check(&check, &site.member.peer_addr),
            None => report.set_manual_start(&machine),
        }
        // The old cluster may still serve elsewhere, but this command has done its part.
        report.print(global).map(|_| ExitCode::SUCCESS)
    }
}

fn add_unrecovered(report: &mut Report, unrecovered: &Unrecovered, machine: &Machine) {
    let Unrecovered { writes, saved, deleted } = unrecovered;
    let deleted: Vec<_> = deleted.iter().map(|key| readable(key.as_bytes())).collect();
    report.fields.extend([
        ("unrecovered_writes", json!(writes)),
        ("unrecovered_file", json!(saved.as_ref().map(|(path, _)| path.to_string_lossy()))),
        ("unrecovered_deletions", json!(deleted)),
    ]);
    report.lines.push(match writes {
        Some(0) => return,
        Some(writes) => format!("Warning:   the old data has writes that the cluster lacks: {writes}."),
        None => "Warning:   it is unknown which old writes the cluster lacks, so saved values may be outdated.".into(),
    });
    // Every key is listed, because no file keeps this list.
    report.lines.extend(deleted.iter().map(|key| format!("Deleted:   {key}")));
    if let Some((path, keys)) = saved {
        report.lines.push(format!("Saved:     the last values of {keys} keys."));
        add_import(report, path, machine);
    }
}

fn add_import(report: &mut Report, path: &Path, machine: &Machine) {
    let config = machine.config.encryption_key.as_ref().map(|_| format!(" --config {}", quoted(&machine.config_file)));
    report.lines.extend([
        "           To compare them, run this here, with your usual --endpoint, --cacert and token:".to_owned(),
        format!("  quorate import {}{} --existing replace --dry-run", quoted(path), config.unwrap_or_default()),
    ]);
}
