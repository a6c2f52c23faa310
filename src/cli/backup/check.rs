//! The options that `backup verify` and `backup drill` share, and repetition with `--every`.

use std::path::PathBuf;

use super::location::Location;
use crate::cli::Failure;
use crate::cli::support::connect::Global;
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::progress::Console;
use crate::cli::support::repository::{ClusterArg, KeyArgs, StoreArgs};
use crate::config::{Span, StoreOptions};
use crate::node::DrillSettings;
use crate::recovery::verification::ArchiveCheck;

/// The arguments that `verify` and `drill` share.
#[derive(Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// Repository URL (s3://, az://, gs:// or file:///), or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    store: StoreArgs,
    /// Directory for temporary files [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Repeat with this pause between runs; a failed run is reported and does not stop the command
    #[arg(long, value_name = "DURATION")]
    every: Option<Span>,
    /// Do not store a verification report in the repository
    #[arg(long)]
    no_proof: bool,
    /// The download limit, in bytes per second.
    #[arg(skip)]
    bandwidth: Option<u64>,
}

impl CheckArgs {
    /// Runs the check once, or repeatedly with `--every`. A repeated check reports a failure and continues.
    pub(super) async fn run(&self, once: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
        let Some(Span(pause)) = self.every else { return interruptible(once()).await };
        if pause.is_zero() {
            return Err(Failure::usage("--every is 0s; it must be greater than zero"));
        }
        let repeat = async {
            loop {
                if let Err(error) = once().await {
                    let _ = error.report();
                }
                tokio::time::sleep(pause).await;
            }
        };
        interruptible(repeat).await
    }

    /// Applies the settings sent by the node that started this command.
    pub(super) fn apply_node_options(&mut self, settings: DrillSettings) {
        self.store.take(StoreOptions::from(settings.options));
        self.bandwidth = settings.bandwidth;
    }

    /// Opens the repository, and selects the cluster.
    pub(super) async fn open(&self, global: &Global) -> Result<ArchiveCheck<'_>, Failure> {
        let location = Location::resolve(global, &self.repository, &self.store).await?;
        let repository = location.open()?.limited(self.bandwidth);
        let cluster = location.cluster(&repository, &self.cluster).await?;
        Ok(ArchiveCheck {
            repository,
            cluster,
            identity_files: &self.keys.identity,
            scratch: self.scratch.as_ref(),
            stores_report: !self.no_proof,
            observer: &Console,
        })
    }
}
