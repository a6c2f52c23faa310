//! `backup`: backup targets and their status, and commands that inspect, verify and maintain an archive.
//!
//! Commands that are given a repository URL need no running cluster; `location` looks up target names. The nodes write
//! the archives, and `restore` reads them back.

mod check;
mod keys;
mod location;
mod maintenance;
mod show;
mod status;
mod targets;

use super::Failure;
use super::support::connect::Global;

/// Manage off-site backups: targets, status, verification and retention
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  \
    quorate backup status\n  \
    quorate backup add main s3://bucket/prefix --recipient age1… full='0 3 * * *'\n  \
    quorate backup run main --wait\n  \
    quorate backup list s3://bucket/prefix\n  \
    quorate backup drill main --identity key.txt\n\n\
    For a restore or point-in-time recovery, see 'quorate restore --help'.")]
pub(super) enum BackupCommand {
    Status(status::Status),
    Run(status::Run),
    Add(Box<targets::Add>),
    Set(targets::Set),
    Remove(targets::Remove),
    Init(targets::Init),
    List(show::List),
    Show(show::Show),
    Verify(Box<check::Verify>),
    Drill(Box<check::Drill>),
    Prune(Box<maintenance::Prune>),
    Copy(Box<maintenance::Copy>),
    #[command(subcommand)]
    Keys(keys::KeysCommand),
}

impl BackupCommand {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Status(status) => status.run(global).await,
            Self::Run(run) => run.run(global).await,
            Self::Add(add) => add.run(global).await,
            Self::Set(set) => set.run(global).await,
            Self::Remove(remove) => remove.run(global).await,
            Self::Init(init) => init.run(global).await,
            Self::List(list) => list.run(global).await,
            Self::Show(show) => show.run(global).await,
            Self::Verify(verify) => verify.run(global).await,
            Self::Drill(drill) => drill.run(global).await,
            Self::Prune(prune) => prune.run(global).await,
            Self::Copy(copy) => copy.run(global).await,
            Self::Keys(keys) => keys.run(global).await,
        }
    }
}
