//! Counts the writes to a state store, so that one that hangs raises an alarm.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::host;

#[derive(Debug, Default)]
pub(super) struct StateWrites {
    started: AtomicU64,
    ended: AtomicU64,
}

impl StateWrites {
    pub(super) fn count<T>(&self, write: impl FnOnce() -> T) -> T {
        self.started.fetch_add(1, Ordering::Relaxed);
        let result = write();
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// The number of the oldest write in progress.
    pub(super) fn pending(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Relaxed);
        (self.started.load(Ordering::Relaxed) > ended || is_simulated_hang()).then_some(ended)
    }
}

/// A simulation has one thread, so its checkpoints wait instead of their writes.
pub(super) fn is_simulated_hang() -> bool {
    host::simulated_disk().is_some_and(|disk| disk.is_state_hanging())
}
