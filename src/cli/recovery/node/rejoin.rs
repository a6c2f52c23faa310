//! `node rejoin`: its flags and its result.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;

use super::config::ConfigArg;
use super::report::Report;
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
        let Rejoined { cluster, was_member, had_data, unrecovered, check } =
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
            None => {}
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
    let file = |file: &Option<(PathBuf, usize)>| json!(file.as_ref().map(|(path, _)| path.to_string_lossy()));
    report.fields.extend([
        ("unrecovered_writes", json!(writes)),
        ("unrecovered_file", file(saved)),
        ("unrecovered_deletions_file", file(deleted)),
    ]);
    if *writes == 0 {
        return;
    }
    report.lines.push(format!("Warning:   the old data has writes that the cluster lacks: {writes}."));
    if let Some((path, keys)) = saved {
        let config = machine.config.encryption_key.as_ref().map(|_| quoted(&machine.config_file));
        let config = config.map(|file| format!(" --config {file}")).unwrap_or_default();
        report
            .lines
            .push(format!("Saved:     the last values of {keys} keys. To compare them with the cluster's, run:"));
        report.lines.push(format!("  quorate import {}{config} --dry-run", quoted(path)));
    }
    if let Some((path, keys)) = deleted {
        report.lines.push(format!("Deleted:   {keys} keys, which {} lists.", path.display()));
    }
}
