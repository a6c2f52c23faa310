//! `node rejoin`: its flags and its result.

use std::path::Path;
use std::process::ExitCode;

use serde_json::json;

use super::config::ConfigArg;
use super::report::Report;
use crate::cli::output::readable;
use crate::cli::support::connect::Global;
use crate::cli::support::environment::Variables;
use crate::cli::support::progress::Console;
use crate::cli::{Failure, client_command};
use crate::config::HostPort;
use crate::process::machine::Machine;
use crate::recovery::{self, Rejoined, Unrecovered};
use crate::types::escape::quoted;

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
    pub(super) fn run(self, global: &Global, variables: &Variables) -> Result<ExitCode, Failure> {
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
