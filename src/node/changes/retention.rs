//! Keeps compacted history on this replica until the open watchers have read it.
//!
//! A member can apply changes and their compaction in one step. So the history is always held, and the hold advances to
//! the compaction revision only after the dispatcher has offered the changes and the watchers that keep up have read
//! them.

use std::sync::Arc;
use std::time::Duration;

use super::Changes;
use crate::host::tasks::resume_panic;
use crate::state::HistoryHold;
use crate::types::Revision;
use crate::{clock, host};

/// A watcher stops delaying the removal of compacted history once its changes have been unread for this long.
pub(super) const LAG_MAX: Duration = Duration::from_secs(3);

/// The longest time that compacted history is kept for watchers, even if the dispatcher lags or can't read the disk.
const WAIT_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Changes {
    /// Pins the history that watchers read. Drop the result after one read, because it delays compaction.
    pub(super) fn history(&self) -> Arc<HistoryHold> {
        let mut history = self.0.history.lock();
        let reader = (self.0.reader)();
        if !history.belongs_to(&reader) {
            *history = Arc::new(reader.hold_history());
        }
        Arc::clone(&history)
    }

    /// After each compaction, releases the compacted history once watchers have read it. Runs until the node stops.
    pub(super) async fn follow_compactions(self) {
        let mut applied = self.0.applied.clone();
        loop {
            applied.borrow_and_update();
            let (held, compacted) = {
                let history = self.history();
                (history.oldest(), history.compacted())
            };
            if held < compacted {
                let deadline = clock::now() + WAIT_MAX;
                // The state may be replaced during the wait, by one with a lower compaction revision.
                while self.is_needed(compacted.min(self.history().compacted())) && clock::now() < deadline {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                let changes = self.clone();
                if resume_panic(host::blocking(move || changes.release_history(compacted)).await).is_none() {
                    return;
                }
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether a watcher that keeps up may still have to read changes up to this revision.
    fn is_needed(&self, revision: Revision) -> bool {
        let dispatch = self.0.dispatch.lock();
        let now = clock::now();
        let mut behind_since = dispatch.watchers.cursors().filter_map(|cursor| cursor.behind_since(revision));
        !dispatch.watchers.is_empty() && (dispatch.to < revision || behind_since.any(|since| now < since + LAG_MAX))
    }

    /// Allows the history below `compacted` to be removed. Blocks while a compaction step is being written.
    pub(super) fn release_history(&self, compacted: Revision) {
        let held = self.history();
        let advanced = Arc::new(held.advanced_to(compacted));
        // The old and the new hold are both dropped after the lock is released.
        let mut history = self.0.history.lock();
        if Arc::ptr_eq(&history, &held) {
            *history = Arc::clone(&advanced);
        }
    }
}
