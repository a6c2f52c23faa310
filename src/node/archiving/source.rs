//! Gives the archiver access to this node's Raft log and snapshots.
//!
//! Implements `backup::archiver::LogSource`, which states the guarantees.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::backup::archiver::{AppliedState, LogSource, SourceError, SourceSnapshot};
use crate::backup::format::segment::StateMark;
use crate::backup::store::transfer::UploadFile;
use crate::node::cluster::level_gate;
use crate::node::datadir::directory::Directory;
use crate::node::verify::{Confirmation, Verifier};
use crate::raft::{CommittedError, RaftNode};
use crate::state::LogEntry;
use crate::state::command::Command;
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::{ClusterId, LogIndex, LogPosition, Revision, WallTime};
use crate::{clock, encryption};

/// The timeout for creating a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_hours(1);

/// How long to wait for a majority to confirm the state hash for a snapshot, and the pause between attempts.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);

/// The facts about this node's data directory that decide how well its archives must be protected.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct DataProfile {
    pub(super) is_encrypted: bool,
    /// The cluster from which this one was recovered or restored.
    pub(super) parent: Option<ClusterId>,
    is_copy: bool,
}

impl DataProfile {
    pub(in crate::node) fn of(directory: &Directory) -> Self {
        let lineage = directory.lineage();
        Self {
            is_encrypted: encryption::keyring_of(directory.path()).is_some(),
            parent: lineage.parent,
            is_copy: lineage.is_copy,
        }
    }
}

/// This node's log and snapshots, as the source of an archiver.
#[derive(Clone)]
pub(super) struct RaftSource {
    raft: RaftNode,
    verifier: Arc<Verifier>,
    data: DataProfile,
    /// Calls to other members run here, because a pooled connection must outlive an archiver's runtime.
    runtime: Handle,
}

impl RaftSource {
    /// Call it in the node's runtime.
    pub(super) fn new(raft: RaftNode, verifier: Arc<Verifier>, data: DataProfile) -> Self {
        Self { raft, verifier, data, runtime: Handle::current() }
    }

    /// Waits until a majority confirms this replica's current state hash. That confirms its earlier snapshots too,
    /// because hashes that have diverged never become equal again.
    async fn confirm_present_state(&self) -> Result<(), SourceError> {
        let deadline = clock::now() + CONFIRM_TIMEOUT;
        while clock::now() < deadline {
            self.check_not_quarantined()?;
            if let Some(state) = self.reached()
                && self.confirm(state).await
            {
                return Ok(());
            }
            tokio::time::sleep(CONFIRM_PAUSE).await;
        }
        let reason = "no majority of the voters confirms the snapshot; run 'quorate verify --status'";
        Err(SourceError::Failed(reason.into()))
    }

    fn check_not_quarantined(&self) -> Result<(), SourceError> {
        if self.raft.integrity().is_out_of_service() {
            Err(SourceError::Failed("this replica is quarantined".into()))
        } else {
            Ok(())
        }
    }
}

impl LogSource for RaftSource {
    fn reached(&self) -> Option<AppliedState> {
        let applied = *self.raft.applied().borrow();
        self.check_not_quarantined().ok()?;
        let position = applied.position?;
        Some(AppliedState { position, state: StateMark { revision: applied.revision, hash: applied.hash } })
    }

    fn log_begins_behind(&self) -> Option<LogPosition> {
        self.raft.log_starts_after()
    }

    fn is_encrypted_at_rest(&self) -> bool {
        self.data.is_encrypted
    }

    fn is_copy(&self) -> bool {
        self.data.is_copy
    }

    fn parent_cluster(&self) -> Option<ClusterId> {
        self.data.parent
    }

    fn written_bytes(&self) -> u64 {
        self.raft.appended_bytes()
    }

    async fn entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, SourceError> {
        self.check_not_quarantined()?;
        self.raft.committed_entries(after, upto, bytes_max).await.map_err(|error| match error {
            CommittedError::Gone { purged } => SourceError::Gone { purged },
            other => SourceError::Failed(other.to_string()),
        })
    }

    async fn confirm(&self, AppliedState { position, state }: AppliedState) -> bool {
        let verifier = Arc::clone(&self.verifier);
        let ask = async move { verifier.confirm_state(position.index, (state.revision, state.hash)).await };
        let confirmation = AbortOnDropHandle::new(self.runtime.spawn(ask)).await;
        matches!(confirmation, Ok(Confirmation::Confirmed | Confirmation::Impossible))
    }

    async fn catch_up(&self) -> bool {
        let raft = self.raft.clone();
        let wait = async move {
            while raft.read_barrier(clock::now() + CONFIRM_TIMEOUT).await.is_err() {
                tokio::time::sleep(CONFIRM_PAUSE).await;
            }
        };
        AbortOnDropHandle::new(self.runtime.spawn(wait)).await.is_ok()
    }

    async fn skip_lost_revisions(&self, archived: Revision, written: WallTime) -> bool {
        let skip = skip_lost_revisions(self.raft.clone(), archived, written);
        AbortOnDropHandle::new(self.runtime.spawn(skip)).await.unwrap_or(false)
    }

    async fn snapshot(&self) -> Result<SourceSnapshot, SourceError> {
        loop {
            let replacements = self.raft.integrity().replacements();
            self.check_not_quarantined()?;
            let made = self.raft.snapshot(clock::now() + SNAPSHOT_TIMEOUT).await;
            let held = made.map_err(|error| SourceError::Failed(format!("cannot create a snapshot: {error}")))?;
            self.confirm_present_state().await?;
            if self.raft.integrity().replacements() == replacements {
                let path = held.path().to_owned();
                let meta = held.meta().clone();
                // If this export finds a corrupt value, it starts a repair.
                let file = UploadFile { path, open: Box::new(move || held.export()) };
                return Ok(SourceSnapshot { file, meta });
            }
        }
    }
}

/// How far one command skips. `apply` ignores a skip of [`UNSEEN_REVISIONS`] or more.
const SKIP_STEP: u64 = UNSEEN_REVISIONS - 1;

/// How many commands are proposed together, and the time that they get.
const SKIP_STEPS_AT_ONCE: usize = 256;
const SKIP_TIMEOUT: Duration = Duration::from_secs(10);

/// Skips the revisions that the cluster may have issued before its rollback. `archived` is the highest one in the
/// archive. An earlier skip is enough if it has reached the time `written`. Returns whether the skip is complete.
///
/// The cluster skips to the revision that a restore would take (`types::fencing`). So a second rollback to the same
/// copy repeats no revision either. The skip is recorded as the fault of a replica, so feeds report a gap.
pub(super) async fn skip_lost_revisions(raft: RaftNode, archived: Revision, written: WallTime) -> bool {
    // Older format levels ignore a skip.
    level_gate::opened(&raft).await;
    let _ = raft.read_barrier(clock::now() + SKIP_TIMEOUT).await;
    let applied = raft.reader().applied();
    // Another member or target has caused the skip. A second one would give feeds another gap.
    if applied.mirrors.fault_revision() >= archived.above_unseen(written) {
        return true;
    }
    // An interrupted skip has only raised the floor of the next revision.
    let from = applied.revision.max(applied.mirrors.fault_revision());
    let target = archived.max(from).above_unseen(raft.clocks().stamp()).get();
    let mut reached = from.get();
    while reached < target {
        let steps = std::iter::successors(Some(reached), |at| (*at < target).then(|| target.min(at + SKIP_STEP)));
        let deadline = clock::now() + SKIP_TIMEOUT;
        let skip = |to| raft.submit(Command::replica_fault(Revision::new(to), false), deadline);
        join_all(steps.skip(1).take(SKIP_STEPS_AT_ONCE).map(skip)).await;
        let _ = raft.read_barrier(deadline).await;
        let revision = raft.reader().applied().mirrors.fault_revision().get();
        if revision <= reached {
            tracing::warn!(revision, target, "can't skip the revisions that a rollback has lost");
            return false;
        }
        reached = revision;
    }
    tracing::warn!(from = from.get(), to = reached, "skipped the revisions that a rollback has lost");
    true
}
