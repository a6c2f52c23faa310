//! `node rejoin`: its flags and its result.

use std::process::ExitCode;

use super::config::ConfigArg;
use super::report::Report;
use crate::cli::support::connect::Global;
use crate::cli::support::environment::Variables;
use crate::cli::support::progress::Console;
use crate::cli::{Failure, client_command};
use crate::config::HostPort;
use crate::recovery::{self, Rejoined};

/// Make this node a member of the cluster that was recovered on another node
///
/// The command finds the recovered cluster, restarts the service, and waits until the node has caught up. The node
/// moves its old data aside only when that cluster has admitted it. It never joins an older cluster than its own.
///
/// The exit code is 1 too while the old cluster still serves on other nodes.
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
        let Rejoined { cluster, was_member, had_data, check } =
            client_command(async { Ok(Box::pin(recovery::rejoin(&site, via.as_deref())).await?) })?;
        let mut report = Report::new(cluster, !was_member);
        if was_member {
            report.lines.push("Joined:    earlier, so nothing was changed.".to_owned());
        }
        if had_data && check.is_some() {
            let folders = site.data_dir.join("before-recovery-*");
            report.lines.push(format!("Old data:  {}; remove it when you no longer need it.", folders.display()));
        }
        match check {
            Some(check) => report.add_check(&check, &site.member.peer_addr),
            None => report.set_manual_start(&machine),
        }
        report.print(global)
    }
}
