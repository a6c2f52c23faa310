//! Keeps archives off the local disk while a backup directory is not mounted.
//!
//! The replicated state records each directory that has had a repository marker. Only a directory without a record is
//! initialized. Any other stays unused until its marker is back, by a mount or by `quorate backup init`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::backup::repository::Repository;
use crate::backup::{address, marker, probe, target};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::context::Context;
use crate::node::kv::submit::Submitter;
use crate::raft::RaftNode;
use crate::state::Level;
use crate::state::command::Operation;

/// How often a directory in use is checked for its marker.
const MARKER_INTERVAL: Duration = Duration::from_secs(2);

/// The time for one request to the leader, and the pause after one that has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// The leader's head start to initialize a new directory. A follower that lacks the mount then finds the record.
const LEADER_HEAD_START: Duration = Duration::from_secs(2);

/// How long to wait for a leader before that is reported.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);

/// Reads and writes the cluster's records of directories.
#[derive(Clone)]
pub(in crate::node) struct Directories {
    context: Arc<Context>,
    raft: RaftNode,
    submitter: Submitter,
    /// Calls to other members run here, because a pooled connection must outlive an archiver's runtime.
    runtime: Handle,
}

fn is_directory(repository: &Repository) -> bool {
    target::folder_of(repository.url()).is_some()
}

impl Directories {
    /// Call it in the node's runtime.
    pub(in crate::node) fn new(context: Arc<Context>, raft: RaftNode, submitter: Submitter) -> Self {
        Self { context, raft, submitter, runtime: Handle::current() }
    }

    /// Prepares a store for archiving. A directory then has its marker, and is written only while that is so.
    pub(super) async fn admit(&self, repository: Repository) -> Result<Repository, String> {
        if !is_directory(&repository) {
            return Ok(repository);
        }
        self.initialize_if_new(&repository).await?;
        // The first snapshot should have the record, so that a restored cluster has it too.
        self.record_soon(&repository).await;
        Ok(repository.requiring_marker())
    }

    /// Fails if the store is a recorded directory without its marker. The local state must be current.
    pub(super) async fn check(&self, repository: &Repository) -> Result<(), String> {
        if is_directory(repository) && !has_marker(repository).await? && self.is_recorded(repository).await? {
            return Err(repository.missing_marker_message());
        }
        Ok(())
    }

    /// Returns once an admitted directory has lost its marker. Records it meanwhile, if that is still to do.
    pub(super) async fn until_unmarked(&self, repository: &Repository) {
        if !is_directory(repository) {
            return pending().await;
        }
        let record = async {
            self.record(repository).await;
            pending().await
        };
        let watch = async {
            while has_marker(repository).await != Ok(false) {
                sleep(MARKER_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = watch => {}
            () = record => {}
        }
    }

    async fn initialize_if_new(&self, repository: &Repository) -> Result<(), String> {
        let began = clock::now();
        let mut current_since: Option<Instant> = None;
        while !has_marker(repository).await? {
            self.check(repository).await?;
            if self.catch_up().await {
                self.check(repository).await?;
                let waited = current_since.get_or_insert_with(clock::now).elapsed();
                if self.raft.leads() || waited >= LEADER_HEAD_START {
                    return initialize(repository).await;
                }
            } else if began.elapsed() >= LEADER_WAIT_MAX {
                return Err("the directory has no repository, and only a cluster with a leader can create one".into());
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits until this member has applied all that is committed, and a new cluster's first raise of the level.
    async fn catch_up(&self) -> bool {
        let raft = self.raft.clone();
        let barrier = async move { raft.read_barrier(clock::now() + REQUEST_TIMEOUT).await.is_ok() };
        let is_current = self.in_node_runtime(barrier).await;
        if is_current && self.can_record() {
            let _ = timeout(REQUEST_TIMEOUT, self.reach_level()).await;
        }
        is_current
    }

    /// Whether the cluster has the level for records, or was bootstrapped with it and will raise it at once.
    fn can_record(&self) -> bool {
        self.context.local.directory().level().max(*self.raft.levels().borrow()) >= Level::BACKUP_DIRECTORIES
    }

    async fn reach_level(&self) {
        if self.raft.levels().wait_for(|level| *level >= Level::BACKUP_DIRECTORIES).await.is_err() {
            pending().await
        }
    }

    /// Records a directory, if the format level allows it and the leader responds in time.
    pub(super) async fn record_soon(&self, repository: &Repository) {
        if is_directory(repository) && self.can_record() {
            let _ = timeout(REQUEST_TIMEOUT, self.record(repository)).await;
        }
    }

    /// Returns once the directory is recorded.
    async fn record(&self, repository: &Repository) {
        self.reach_level().await;
        let mut pause = PAUSE;
        while self.is_recorded(repository).await != Ok(true) {
            let submitter = self.submitter.clone();
            let operation = Operation::BackupDirectory(address::normal(repository.url()));
            let propose = async move { submitter.command(operation, clock::now() + REQUEST_TIMEOUT).await.is_ok() };
            if self.in_node_runtime(propose).await {
                return;
            }
            sleep(pause).await;
            pause = (2 * pause).min(REQUEST_TIMEOUT);
        }
    }

    async fn is_recorded(&self, repository: &Repository) -> Result<bool, String> {
        let (reader, url) = (self.raft.reader(), address::normal(repository.url()));
        let read = host::blocking(move || reader.view().has_archived_to(&url)).await;
        read.map_err(|error| error.to_string())?.map_err(|error| format!("this node can't read its state: {error}"))
    }

    async fn in_node_runtime(&self, request: impl Future<Output = bool> + Send + 'static) -> bool {
        AbortOnDropHandle::new(self.runtime.spawn(Box::pin(request))).await.unwrap_or(false)
    }
}

async fn has_marker(repository: &Repository) -> Result<bool, String> {
    marker::is_present(repository).await.map_err(|error| error.to_string())
}

async fn initialize(repository: &Repository) -> Result<(), String> {
    if probe::probe(repository).await.map_err(|error| error.to_string())?.made {
        tracing::info!(url = repository.url(), "created a new backup repository");
    }
    Ok(())
}
