//! What replica verification needs from Raft: the state hash at recent log positions, and a fence.
//!
//! A fenced member still votes and stores the log, so fencing never costs a quorum or an acknowledged write. It sends
//! no snapshot, and accepts no forwarded command. A member is fenced while `node::verify` has quarantined it, while
//! its state store is broken, and while it has no disk space to load its state.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::corrupt_values::CorruptValues;
use super::state_writes::StateWrites;
use crate::latest_value;
use crate::state::Applied;
use crate::types::{LogIndex, Revision};

/// How many recent state marks are kept. They cover several seconds on a busy leader, and take 768 KiB.
const MARKS_KEPT: usize = 16_384;

/// A summary of the state after one log entry. It is equal on all healthy replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StateMark {
    pub(crate) index: LogIndex,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) hash: u128,
}

/// What is known about the soundness of this replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IntegrityStatus {
    /// Whether it is quarantined, broken or unloaded.
    pub(crate) is_fenced: bool,
    pub(crate) is_quarantined: bool,
    /// Whether the present state can't apply entries any more, because it is corrupt. Only a refill ends that.
    pub(crate) is_broken: bool,
    /// Whether the state is an empty placeholder, because there was no disk space to load it at startup.
    is_unloaded: bool,
    /// The value of `replacements` when the replica was last fenced.
    fenced_state: u64,
    /// Whether its state hash differs from another member's, and no majority shares it.
    pub(crate) is_disputed: bool,
    /// How often the whole state was replaced since startup. A finding about an earlier state is void.
    pub(crate) replacements: u64,
    /// How often a read or a snapshot has reported that the present state is corrupt.
    pub(crate) corruptions: u64,
    /// The error in the last of these reports.
    corruption: Arc<str>,
}

impl IntegrityStatus {
    /// Whether a new finding about the state would start no repair.
    pub(crate) fn ignores_findings(&self) -> bool {
        self.is_quarantined || self.is_unloaded
    }

    /// Whether the replica still has the state for which it was fenced. No snapshot is taken of that state.
    pub(crate) fn has_fenced_state(&self) -> bool {
        self.is_fenced && self.replacements == self.fenced_state
    }
}

/// The fence and the recent state marks of this replica. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Integrity(Arc<IntegrityState>);

#[derive(Debug, Default)]
struct IntegrityState {
    /// A copy from `status`, because every request reads it.
    is_fenced: AtomicBool,
    status: latest_value::Sender<IntegrityStatus>,
    state_dir: Mutex<PathBuf>,
    is_state_new: AtomicBool,
    state_writes: Mutex<Arc<StateWrites>>,
    corrupt_values: Mutex<CorruptValues>,
    /// Sorted by index.
    marks: Mutex<VecDeque<StateMark>>,
    /// Held while a snapshot of the local state is written, and while a refill replaces the snapshots.
    snapshots: tokio::sync::Mutex<()>,
}

impl Integrity {
    pub(crate) fn is_fenced(&self) -> bool {
        self.0.is_fenced.load(Ordering::Acquire)
    }

    pub(crate) fn is_unloaded(&self) -> bool {
        self.is_fenced() && self.0.status.borrow().is_unloaded
    }

    /// Whether the replica is quarantined, and still has the state for which it was.
    pub(crate) fn awaits_refill(&self) -> bool {
        let awaits = |status: &IntegrityStatus| status.is_quarantined && status.has_fenced_state();
        self.is_fenced() && awaits(&self.0.status.borrow())
    }

    pub(crate) fn set_quarantined(&self, is_quarantined: bool) {
        self.change_fence(|status| status.is_quarantined = is_quarantined);
    }

    pub(crate) fn set_unloaded(&self, is_unloaded: bool) {
        self.change_fence(|status| status.is_unloaded = is_unloaded);
    }

    /// Returns once the state is loaded.
    pub(crate) async fn loaded(&self) {
        self.wait_for(|status| !status.is_unloaded).await;
    }

    /// The fence then applies to the present state.
    fn change_fence(&self, change: impl FnOnce(&mut IntegrityStatus)) {
        self.0.status.send_modify(|status| {
            change(status);
            status.fenced_state = status.replacements;
            self.update_fence(status);
        });
    }

    fn update_fence(&self, status: &mut IntegrityStatus) {
        status.is_fenced = status.is_quarantined || status.is_broken || status.is_unloaded;
        self.0.is_fenced.store(status.is_fenced, Ordering::Release);
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.is_fenced() && self.0.status.borrow().is_broken
    }

    /// Like [`Self::note_corruption`], for corruption that stops applying or checkpoints. Fences the replica at once.
    pub(crate) fn note_broken(&self, replacements: u64, error: &dyn std::fmt::Display) {
        self.0.status.send_modify(|status| {
            if status.replacements == replacements {
                status.corruptions += 1;
                status.corruption = error.to_string().into();
                status.is_broken = true;
                status.fenced_state = replacements;
                self.update_fence(status);
            }
        });
    }

    pub(crate) fn set_disputed(&self, is_disputed: bool) {
        self.0.status.send_if_modified(|status| std::mem::replace(&mut status.is_disputed, is_disputed) != is_disputed);
    }

    pub(crate) fn status(&self) -> IntegrityStatus {
        self.0.status.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> latest_value::Receiver<IntegrityStatus> {
        self.0.status.subscribe()
    }

    /// Returns once the status satisfies a condition.
    pub(crate) async fn wait_for(&self, wanted: impl FnMut(&IntegrityStatus) -> bool) {
        // Can't fail: `self` holds the sender.
        let _ = self.subscribe().wait_for(wanted).await;
    }

    /// The mark of the last applied entry.
    pub(crate) fn newest_mark(&self) -> Option<StateMark> {
        self.0.marks.lock().back().copied()
    }

    /// The mark of an entry; `None` if it is not applied yet, or was applied long ago.
    pub(crate) fn mark_at(&self, index: LogIndex) -> Option<StateMark> {
        let marks = self.0.marks.lock();
        marks.binary_search_by_key(&index, |mark| mark.index).ok().map(|at| marks[at])
    }

    /// The mark of the entry that created the newest revision, or the oldest kept mark if that one was dropped.
    pub(crate) fn last_change(&self) -> Option<StateMark> {
        let marks = self.0.marks.lock();
        let newest = marks.back()?.revision;
        marks.get(marks.partition_point(|mark| mark.revision < newest)).copied()
    }

    /// Records the state after an entry.
    pub(crate) fn note_applied(&self, applied: &Applied) {
        let Some(position) = applied.position else { return };
        let revision = applied.revision;
        let compacted = applied.compacted;
        let hash = applied.hash;
        let mut marks = self.0.marks.lock();
        if marks.len() == MARKS_KEPT {
            marks.pop_front();
        }
        marks.push_back(StateMark { index: position.index, revision, compacted, hash });
    }

    /// Records that this state has replaced the previous one.
    pub(crate) fn note_replaced(&self, applied: &Applied) {
        self.0.marks.lock().clear();
        self.note_applied(applied);
        self.0.status.send_modify(|status| {
            status.replacements += 1;
            status.corruptions = 0;
            status.is_disputed = false;
            status.is_broken = false;
            self.update_fence(status);
        });
    }

    /// Records corruption in the state that was current after `replacements` replacements.
    pub(crate) fn note_corruption(&self, replacements: u64, error: &dyn std::fmt::Display) {
        self.0.status.send_modify(|status| {
            if status.replacements == replacements {
                status.corruptions += 1;
                status.corruption = error.to_string().into();
            }
        });
    }

    /// Waits until a serving replica has a report of corruption that `seen` lacks. Updates `seen`, and returns the
    /// report's error.
    pub(crate) async fn next_corruption(&self, seen: &mut IntegrityStatus) -> String {
        let counts = |status: &IntegrityStatus| (status.replacements, status.corruptions);
        let known = counts(seen);
        self.wait_for(|now| {
            seen.clone_from(now);
            !now.ignores_findings() && now.corruptions > 0 && counts(now) != known
        })
        .await;
        seen.corruption.to_string()
    }

    /// The directory of the present state store.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.0.state_dir.lock().clone()
    }

    /// Whether this process has created the present state store, and filled it from a snapshot or the log.
    pub(crate) fn is_state_new(&self) -> bool {
        self.0.is_state_new.load(Ordering::Acquire)
    }

    /// The corrupt values of the present state store.
    pub(crate) fn corrupt_values(&self) -> CorruptValues {
        self.0.corrupt_values.lock().clone()
    }

    /// The number of the write to the present state store that is in progress.
    pub(crate) fn pending_state_write(&self) -> Option<u64> {
        self.0.state_writes.lock().pending()
    }

    pub(super) fn set_store(&self, dir: &Path, is_new: bool, corrupt_values: CorruptValues, writes: Arc<StateWrites>) {
        *self.0.state_writes.lock() = writes;
        corrupt_values.start_serving();
        // Nothing repairs the previous store any more, so no task may wait for that.
        std::mem::replace(&mut *self.0.corrupt_values.lock(), corrupt_values).abandon();
        self.0.is_state_new.store(is_new, Ordering::Release);
        *self.0.state_dir.lock() = dir.to_owned();
    }

    pub(crate) async fn lock_snapshots(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.snapshots.lock().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogPosition, Term};

    fn applied(index: u64, hash: u128) -> Applied {
        let position = LogPosition { term: Term::new(1), index: LogIndex::new(index), ..LogPosition::default() };
        Applied { position: Some(position), hash, ..Applied::default() }
    }

    #[test]
    fn only_recent_state_hashes_are_kept_and_replacing_the_state_discards_them() {
        let integrity = Integrity::default();
        let hash_at = |index| integrity.mark_at(LogIndex::new(index)).map(|mark| mark.hash);
        let last = MARKS_KEPT as u64;
        (0..=last).for_each(|index| integrity.note_applied(&applied(index, index.into())));
        assert_eq!([0, 1, last, last + 1].map(hash_at), [None, Some(1), Some(last.into()), None]);

        integrity.note_replaced(&applied(last, 7));
        assert_eq!([1, last].map(hash_at), [None, Some(7)]);
        integrity.note_corruption(0, &"a snapshot failed");
        assert_eq!(integrity.status().corruptions, 0, "that snapshot was of the replaced state");
    }
}
