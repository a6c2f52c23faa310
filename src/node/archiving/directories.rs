//! Keeps archives off the local disk while a backup directory is not mounted.
//!
//! The replicated state records the id of each directory. Only a directory without a record is initialized. Any other
//! stays unused until it has the recorded id, or a new one from `quorate backup init`.

use std::future::pending;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::backup::archiver::ArchiverHandle;
use crate::backup::format::marker;
use crate::backup::store::repository::directory::{self, DirectoryGuard, DirectoryId, ID_FILE};
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::{address, probe, target};
use crate::clock::{self, Instant};
use crate::node::kv::submit::Submitter;
use crate::raft::RaftNode;
use crate::state::BackupDirectory;
use crate::state::command::Operation;
use crate::{host, storage};

/// How often a directory in use is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The time for one request to the leader, and the pause between the steps of an admission.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// How long the member that has created an id leaves its recording to the others. Only they can show that the
/// directory is shared, so the id of a member that lacks the mount loses.
const SHARING_WAIT: Duration = Duration::from_secs(3);

/// How long an admission may take before that is reported.
const ADMISSION_MAX: Duration = Duration::from_secs(30);

/// Reads and writes the cluster's records of directories.
#[derive(Clone)]
pub(in crate::node) struct Directories {
    raft: RaftNode,
    submitter: Submitter,
    /// Calls to other members run here, because a pooled connection must outlive an archiver's runtime.
    runtime: Handle,
}

/// How a directory compares with this member's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Usable(DirectoryGuard),
    /// It has an id, and no record.
    Unrecorded(u64),
    /// It has a new id from `quorate backup init`.
    Replacing(u64),
    /// It lacks a marker or an id, and has no record.
    New,
    Refused,
}

fn is_directory(repository: &Repository) -> bool {
    target::folder_of(repository.url()).is_some()
}

impl Directories {
    /// Call it in the node's runtime.
    pub(in crate::node) fn new(raft: RaftNode, submitter: Submitter) -> Self {
        Self { raft, submitter, runtime: Handle::current() }
    }

    /// Prepares a store for archiving. A directory is then written only while it stays the same.
    pub(super) async fn admit(&self, repository: Repository, archiver: &ArchiverHandle) -> Result<Repository, String> {
        if !is_directory(&repository) {
            return Ok(repository);
        }
        let began = clock::now();
        let mut is_current = false;
        let mut created_at: Option<Instant> = None;
        while began.elapsed() < ADMISSION_MAX {
            match self.compare(&repository).await? {
                Comparison::Usable(guard) => return Ok(repository.guarded(guard)),
                Comparison::Refused => return Err(directory::refusal(&repository)),
                // A member that joins or replays its log may not have the record yet.
                _ if !is_current => is_current = self.catch_up().await,
                Comparison::New => created_at = self.initialize(&repository).await?.then(clock::now),
                Comparison::Unrecorded(_) if created_at.is_some_and(|at| self.waits_for_others(at)) => {}
                Comparison::Unrecorded(id) => self.record(&repository, id, false).await,
                Comparison::Replacing(id) => {
                    // No member archives here before the record, so none can hide the loss with a new archive.
                    if marker::clusters(&repository).await.is_ok_and(|clusters| clusters.is_empty()) {
                        archiver.record_loss("'quorate backup init' has started an empty repository".to_owned());
                    }
                    self.record(&repository, id, true).await;
                }
            }
            sleep(PAUSE).await;
        }
        Err("the cluster has not recorded this directory yet, which needs a leader".to_owned())
    }

    /// Fails if [`Self::admit`] would refuse the store.
    pub(super) async fn check(&self, repository: &Repository) -> Result<(), String> {
        if is_directory(repository) && self.compare(repository).await? == Comparison::Refused {
            return Err(directory::refusal(repository));
        }
        Ok(())
    }

    /// Returns once a directory needs a new admission. A directory that can't be read keeps its admission.
    pub(super) async fn until_changed(&self, repository: &Repository) {
        let Some(guard) = repository.guard() else { return pending().await };
        while !self.compare(repository).await.is_ok_and(|now| now != Comparison::Usable(guard)) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn compare(&self, repository: &Repository) -> Result<Comparison, String> {
        let has_marker = marker::is_present(repository).await.map_err(|error| error.to_string())?;
        let found = DirectoryId::read(repository).await.map_err(|error| error.to_string())?.filter(|_| has_marker);
        let replaces = found.is_some_and(|found| found.replaces_at(clock::wall()));
        let reader = self.raft.reader();
        let url = address::normal(repository.url());
        let comparing = host::blocking(move || -> Result<Comparison, storage::Error> {
            let view = reader.view();
            Ok(match (found, view.directory_id(&url)?) {
                (None, None) => Comparison::New,
                (Some(found), None) => Comparison::Unrecorded(found.id),
                (Some(found), id) if id == Some(found.id) => Comparison::Usable(DirectoryGuard { id }),
                (Some(found), _) if replaces && !view.was_directory_replaced(&url, found.id)? => {
                    Comparison::Replacing(found.id)
                }
                _ => Comparison::Refused,
            })
        });
        let compared = comparing.await.map_err(|error| error.to_string())?;
        compared.map_err(|error| format!("this node can't read its state: {error}"))
    }

    fn waits_for_others(&self, created_at: Instant) -> bool {
        created_at.elapsed() < SHARING_WAIT && self.raft.roster().members.len() > 1
    }

    /// Creates the marker and the id that are missing. Returns whether this member has created the id.
    async fn initialize(&self, repository: &Repository) -> Result<bool, String> {
        if probe::probe(repository).await.map_err(|error| error.to_string())?.made {
            tracing::info!(url = repository.url(), "created a new backup repository");
        }
        match repository.create(ID_FILE, DirectoryId::first().encode()).await {
            Ok(()) => Ok(true),
            Err(StoreError::Exists { .. }) if matches!(DirectoryId::read(repository).await, Ok(None)) => {
                Err(format!("{ID_FILE} is corrupt; run 'quorate backup init {}'", repository.url()))
            }
            Err(StoreError::Exists { .. }) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn catch_up(&self) -> bool {
        let raft = self.raft.clone();
        self.in_node_runtime(async move { raft.read_barrier(clock::now() + REQUEST_TIMEOUT).await.is_ok() }).await
    }

    /// Proposes the id. The next comparison shows the outcome.
    async fn record(&self, repository: &Repository, id: u64, replaces: bool) {
        let submitter = self.submitter.clone();
        let operation =
            Operation::BackupDirectory(BackupDirectory { url: address::normal(repository.url()), id, replaces });
        let propose = async move { submitter.command(operation, clock::now() + REQUEST_TIMEOUT).await.is_ok() };
        if self.in_node_runtime(propose).await {
            self.catch_up().await;
        }
    }

    async fn in_node_runtime(&self, request: impl Future<Output = bool> + Send + 'static) -> bool {
        AbortOnDropHandle::new(self.runtime.spawn(Box::pin(request))).await.unwrap_or(false)
    }
}
