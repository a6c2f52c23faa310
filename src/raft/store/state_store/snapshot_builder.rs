//! Writes a snapshot of a pinned state while writes continue.
//!
//! openraft treats a failed snapshot as fatal. So the builder retries with a newly pinned state if the disk is full. A
//! background snapshot also retries if its state is out of service, replaced or corrupt.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use openraft::RaftSnapshotBuilder;

use super::access::AppliedTo;
use crate::clock;
use crate::host::background;
use crate::latest_value;
use crate::raft::store::membership::as_openraft;
use crate::raft::types::{Snapshot, TypeConfig};
use crate::replica::checkpoint::SPACE_POLL;
use crate::replica::condition::Event;
use crate::replica::corrupt_values::CorruptValues;
use crate::replica::integrity::Integrity;
use crate::replica::metrics::StateMetrics;
use crate::replica::snapshot_store::{SnapshotHandle, SnapshotStore, SnapshotStoreError};
use crate::replica::space::data_dir_of;
use crate::replica::space::gate::has_ample_space;
use crate::state::snapshot::WriteError;
use crate::state::{PinnedState, StateReader};
use crate::storage;

/// The pause before retrying a snapshot that failed on a full disk. Tests use a shorter one.
const FULL_DISK_PAUSE: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_secs(10) };

/// While compaction runs, that pause can last this multiple of the failed attempt, up to a limit.
const COMPACTION_WAIT_TIMES: u32 = 4;
const COMPACTION_WAIT_MAX: Duration = Duration::from_mins(5);

/// The pause before retrying a snapshot whose records do not match the state hash, unless the state is replaced sooner.
const MISMATCH_PAUSE: Duration = Duration::from_mins(10);

/// The pause before retrying a snapshot that can't be written without a lost value, because it can't be shared.
const LOST_VALUE_PAUSE: Duration = Duration::from_secs(10);

/// The interval at which a shared snapshot checks whether its checkpoint is complete.
const CHECKPOINT_POLL: Duration = Duration::from_millis(10);

/// Describes the corruption of the state that a snapshot failed on.
fn corruption_to_repair(error: &SnapshotStoreError) -> Option<String> {
    match error {
        SnapshotStoreError::Write(WriteError::Mismatch(_)) => {
            Some("a snapshot failed because the stored records do not add up to the state hash".into())
        }
        SnapshotStoreError::Write(WriteError::Records(error @ storage::Error::Damaged(_))) => Some(error.to_string()),
        _ => None,
    }
}

fn corrupt_value(error: &SnapshotStoreError) -> Option<storage::CorruptValue> {
    let SnapshotStoreError::Write(WriteError::Records(error)) = error else { return None };
    error.corrupt_value()
}

/// Waits after an attempt that did not fit. Each attempt holds compaction back, which may be what makes the next fit.
async fn pause_after_full_disk(attempt: Duration, is_compacting: impl Fn() -> bool) {
    let retry_by = clock::now() + (attempt * COMPACTION_WAIT_TIMES).min(COMPACTION_WAIT_MAX);
    tokio::time::sleep(FULL_DISK_PAUSE).await;
    while clock::now() < retry_by && is_compacting() {
        tokio::time::sleep(SPACE_POLL).await;
    }
}

/// Writes one snapshot of a state that was pinned between two applies.
pub(in crate::raft) struct SnapshotBuilder {
    pub(super) pinned: Option<PinnedState>,
    /// `None` if the state machine waits for this snapshot, which therefore must not wait for a refill.
    pub(super) guard: Option<SnapshotGuard>,
    pub(super) corrupt_values: CorruptValues,
    pub(super) reader: Arc<ArcSwap<StateReader>>,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) metrics: StateMetrics,
}

/// Keeps a background snapshot from copying a state that is out of service, replaced or corrupt.
pub(super) struct SnapshotGuard {
    pub(super) integrity: Integrity,
    /// How often the whole state had been replaced when it was pinned.
    pub(super) replacements: u64,
    /// Closed when the state machine has stopped.
    pub(super) applied: latest_value::Receiver<AppliedTo>,
}

impl SnapshotGuard {
    /// Writes the snapshot. Returns `None` once another attempt, with a newly pinned state, may succeed.
    async fn write(
        &mut self,
        snapshots: Arc<SnapshotStore>,
        pinned: PinnedState,
    ) -> io::Result<Option<Result<SnapshotHandle, SnapshotStoreError>>> {
        let integrity = &self.integrity;
        let replacements = self.replacements;
        // On a nearly full disk, wait for a checkpoint first. After a crash, a snapshot that is ahead of the state
        // store would be loaded into a second store, which needs even more space.
        while let Some(overlay) = pinned.request_checkpoint()
            && !has_ample_space(&data_dir_of(snapshots.dir()), overlay)
            && integrity.replacements() == replacements
        {
            if tokio::time::timeout(SPACE_POLL, self.applied.wait_for(|_| false)).await.is_ok() {
                return Err(io::Error::other("the node is stopping"));
            }
        }
        // A shared snapshot waits too. The checkpoint puts the newest values into files, and a restart must not have to
        // load a large snapshot.
        while snapshots.is_sharing() && !pinned.is_checkpointed() && integrity.replacements() == replacements {
            if tokio::time::timeout(CHECKPOINT_POLL, self.applied.wait_for(|_| false)).await.is_ok() {
                return Err(io::Error::other("the node is stopping"));
            }
        }
        let lock = integrity.lock_snapshots().await;
        let condition = integrity.condition();
        let mut pause = Duration::ZERO;
        if condition.needs_new_state() || condition.replacements() != replacements {
            drop(pinned);
        } else {
            snapshots.set_has_lost_values(integrity.corrupt_values().has_lost());
            let store = Arc::clone(&snapshots);
            let written = background::run("snapshot", move || store.write(&pinned)).await?;
            let Err(error) = &written else { return Ok(Some(written)) };
            if let Some(value) = corrupt_value(error) {
                pause = if value.is_lost { LOST_VALUE_PAUSE } else { Duration::ZERO };
            } else {
                let Some(corruption) = corruption_to_repair(error) else { return Ok(Some(written)) };
                // An error would stop Raft, and every restart would find the same records.
                tracing::error!(%error, "the stored state is corrupt; the log grows until it is repaired");
                integrity.step(Event::ReadFailed { replacements, error: corruption.into() });
                pause = MISMATCH_PAUSE;
            }
        }
        drop(lock);
        let is_worth_retrying = async {
            // Until then, the log or an old snapshot may have the only intact copy of a value.
            integrity.corrupt_values().wait_for_search().await;
            let _ = tokio::time::timeout(pause, integrity.replaced(replacements)).await;
            integrity.wait_for(|now| !now.needs_new_state()).await;
        };
        tokio::select! {
            biased;
            () = is_worth_retrying => {}
            _ = self.applied.wait_for(|_| false) => return Err(io::Error::other("the node is stopping")),
        }
        self.replacements = integrity.replacements();
        Ok(None)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot<SnapshotHandle>, io::Error> {
        let mut pinned = self.pinned.take().ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        // The state machine must not wait while all values are verified, and can't wait for a repair. A corrupt snapshot
        // is never sent, and `maintenance` replaces it in the background.
        if let Some(corrupt) = self.snapshots.corrupt_shared().filter(|_| self.guard.is_none()) {
            return as_openraft(corrupt);
        }
        let started = clock::now();
        let handle = loop {
            let snapshots = self.snapshots.clone();
            let attempted_at = clock::now();
            let written = match &mut self.guard {
                Some(guard) => guard.write(snapshots, pinned).await?,
                None => Some(background::run("snapshot", move || snapshots.write(&pinned)).await?),
            };
            match written {
                None => {}
                Some(Ok(handle)) => break handle,
                // openraft treats any error as fatal, and all nodes reach the snapshot threshold together, so a full
                // disk must not stop them all. A pinned state can't be compacted, and compaction may be what frees
                // space. So the next attempt uses a later state.
                Some(Err(error)) if error.is_full() => {
                    tracing::error!(%error, "no disk space for a snapshot; the log grows until there is: free disk space");
                    let reader = &self.reader;
                    let disk = &self.snapshots.disk;
                    let frees_space = || disk.report().is_short && reader.load().is_compacting();
                    pause_after_full_disk(attempted_at.elapsed(), frees_space).await;
                }
                // The state machine can't wait for a repair here. The next attempt marks the whole store as corrupt.
                Some(Err(error)) if corrupt_value(&error).is_some() && self.corrupt_values.abandon() => {}
                Some(Err(error)) => return Err(error.into()),
            }
            pinned = self.reader.load().pin();
        };
        self.metrics.snapshot_seconds.observe(started.elapsed().as_secs_f64());
        tracing::info!(
            file = %handle.path().display(),
            bytes = handle.file_bytes(),
            shared = handle.is_shared(),
            revision = handle.meta().revision.get(),
            seconds = started.elapsed().as_secs_f64(),
            "snapshot written and verified"
        );
        as_openraft(handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_does_not_fit_leaves_most_of_the_time_to_compaction() {
        for (attempt, compaction, expected) in [(30, 0, 0), (30, 50, 50), (30, 999, 120), (200, 999, 300)] {
            let started = clock::now();
            pause_after_full_disk(Duration::from_secs(attempt), || started.elapsed().as_secs() < compaction).await;
            assert_eq!(started.elapsed().as_secs(), expected, "{attempt} s, with {compaction} s of compaction");
        }
    }
}
