//! The options that `backup verify` and `backup drill` share, repetition with `--every`, and storing their reports.
//!
//! A repeated check continues after a failure. A report that can't be stored causes a warning, not a failure.

use std::path::PathBuf;

use super::location::Location;
use crate::backup::report::{self, StoredReport};
use crate::backup::repository::Repository;
use crate::cli::recovery::archive::{ClusterArg, KeyArgs, StoreArgs};
use crate::cli::support::connect::Global;
use crate::cli::support::interrupt::interruptible;
use crate::cli::support::scratch::{Scratch, scratch};
use crate::cli::{Failure, failure};
use crate::config::{Span, StoreOptions};
use crate::node::DrillSettings;
use crate::types::ClusterId;

/// The arguments that `verify` and `drill` share.
#[derive(Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// Repository URL (s3://, az://, gs:// or file:///), or the name of a backup target of the running cluster
    #[arg(value_name = "URL|NAME")]
    repository: String,
    #[command(flatten)]
    cluster: ClusterArg,
    #[command(flatten)]
    pub(super) keys: KeyArgs,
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
    pub(super) async fn open(&self, global: &Global) -> Result<(Repository, ClusterId), Failure> {
        let location = Location::resolve(global, &self.repository, &self.store).await?;
        let repository = location.open()?.limited(self.bandwidth);
        let cluster = location.cluster(&repository, &self.cluster).await?;
        Ok((repository, cluster))
    }

    /// A temporary directory that is removed on drop.
    pub(super) fn scratch(&self) -> Result<Scratch, Failure> {
        scratch(self.scratch.as_ref())
    }

    /// Stores a report in the repository, unless `--no-proof` was given.
    pub(super) async fn store_report(&self, repository: &Repository, cluster: ClusterId, report: &StoredReport) {
        if self.no_proof {
            return;
        }
        if let Err(error) = report::write(repository, cluster, report).await {
            failure::note(&format!("can't store the verification report: {error}"));
        }
    }
}
