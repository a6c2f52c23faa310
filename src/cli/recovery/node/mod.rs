//! `node recover` and `node rejoin`: disaster recovery on the node of this machine. `recovery` makes the decisions.

mod config;
mod recover;
mod rejoin;
mod report;
mod resume;

use std::process::ExitCode;

use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::environment::Variables;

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
    Rejoin(rejoin::Rejoin),
    Resume(resume::Resume),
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
