//! Shares what is known about this replica: its [`Condition`], its state hash at recent log positions, and its present
//! state store.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::condition::{Action, Condition, Event};
use super::corrupt_values::CorruptValues;
use super::stall_timer::StateWrites;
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

/// The condition and the recent state marks of this replica. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Integrity(Arc<IntegrityState>);

#[derive(Debug, Default)]
struct IntegrityState {
    /// A copy from `condition`, because every request reads it.
    is_out_of_service: AtomicBool,
    condition: latest_value::Sender<Condition>,
    state_dir: Mutex<PathBuf>,
    state_writes: Mutex<Arc<StateWrites>>,
    corrupt_values: Mutex<CorruptValues>,
    /// Sorted by index.
    marks: Mutex<VecDeque<StateMark>>,
    /// Held while a snapshot of the local state is written, and while a refill replaces the snapshots.
    snapshots: tokio::sync::Mutex<()>,
}

impl Integrity {
    /// Applies an event to the condition, and returns what the caller must do.
    pub(crate) fn step(&self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.0.condition.send_if_modified(|condition| {
            let before = condition.clone();
            actions = condition.step(event);
            self.0.is_out_of_service.store(condition.is_out_of_service(), Ordering::Release);
            *condition != before
        });
        actions
    }

    pub(crate) fn condition(&self) -> Condition {
        self.0.condition.borrow().clone()
    }

    pub(crate) fn is_out_of_service(&self) -> bool {
        self.0.is_out_of_service.load(Ordering::Acquire)
    }

    pub(crate) fn is_unloaded(&self) -> bool {
        self.is_out_of_service() && self.0.condition.borrow().is_unloaded()
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.is_out_of_service() && self.0.condition.borrow().is_broken()
    }

    pub(crate) fn awaits_refill(&self) -> bool {
        self.is_out_of_service() && self.0.condition.borrow().awaits_refill()
    }

    pub(crate) fn replacements(&self) -> u64 {
        self.0.condition.borrow().replacements()
    }

    pub(crate) fn subscribe(&self) -> latest_value::Receiver<Condition> {
        self.0.condition.subscribe()
    }

    /// Returns once the condition is as wanted.
    pub(crate) async fn wait_for(&self, wanted: impl FnMut(&Condition) -> bool) {
        // Can't fail: `self` holds the sender.
        let _ = self.subscribe().wait_for(wanted).await;
    }

    /// Returns once the state is loaded.
    pub(crate) async fn loaded(&self) {
        self.wait_for(|now| !now.is_unloaded()).await;
    }

    /// Returns once the state that was current after `replacements` replacements is replaced.
    pub(crate) async fn replaced(&self, replacements: u64) {
        self.wait_for(|now| now.replacements() != replacements).await;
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
        self.step(Event::Replaced);
    }

    /// Waits until a serving replica has a report of corruption that `seen` lacks. Updates `seen`, and returns the
    /// report's error.
    pub(crate) async fn next_corruption(&self, seen: &mut Condition) -> String {
        let known = seen.clone();
        self.wait_for(|now| {
            seen.clone_from(now);
            now.corruption_since(&known).is_some()
        })
        .await;
        seen.corruption_since(&known).unwrap_or_default().to_owned()
    }

    /// The directory of the present state store.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.0.state_dir.lock().clone()
    }

    /// The corrupt values of the present state store.
    pub(crate) fn corrupt_values(&self) -> CorruptValues {
        self.0.corrupt_values.lock().clone()
    }

    /// How long the oldest write to the present state store has waited. Call it once per `interval`.
    pub(crate) fn state_write_wait(&self, interval: Duration) -> Duration {
        self.0.state_writes.lock().wait(interval)
    }

    pub(super) fn set_store(&self, dir: &Path, corrupt_values: CorruptValues, writes: Arc<StateWrites>) {
        *self.0.state_writes.lock() = writes;
        corrupt_values.start_serving();
        // Nothing repairs the previous store any more, so no task may wait for that.
        std::mem::replace(&mut *self.0.corrupt_values.lock(), corrupt_values).abandon();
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
        integrity.step(Event::ReadFailed { replacements: 0, error: "a snapshot failed".into() });
        assert!(!integrity.condition().is_corrupt(), "that snapshot was of the replaced state");
    }
}
