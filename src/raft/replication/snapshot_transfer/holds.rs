//! Retains the log entries that a member will need after its snapshot transfer.
//!
//! A hold lasts from the member's first response until [`GRACE`] after the transfer ends. If the log is purged despite
//! the hold, the transfer is notified. `replica::retention` limits how much a hold can retain.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::types::NodeId;

/// How long the log is retained after a transfer has ended, so that the member can catch up from it or the transfer can
/// be retried.
const GRACE: Duration = Duration::from_secs(30);

/// The log holds of all outgoing transfers of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct LogHolds(Arc<Mutex<HoldTable>>);

#[derive(Debug, Default)]
struct HoldTable {
    records: Vec<HoldRecord>,
    /// Index of the last purged entry. A purge can also come between an offer and the member's first response.
    purged: u64,
}

#[derive(Debug)]
struct HoldRecord {
    target: NodeId,
    /// Index of the last entry that the member will not need.
    covered: u64,
    /// When the hold expires; `None` while the transfer is in progress.
    until: Option<Instant>,
    lost: Arc<AtomicBool>,
}

/// Retains the log for one member, until [`GRACE`] after this is dropped.
#[derive(Debug)]
pub(super) struct Hold {
    holds: LogHolds,
    target: NodeId,
    lost: Arc<AtomicBool>,
}

impl LogHolds {
    /// Retains the entries after `covered` for a member, replacing its earlier hold. Returns `None` if some of them are
    /// already purged.
    pub(super) fn hold(&self, target: NodeId, covered: u64) -> Option<Hold> {
        let mut table = self.0.lock();
        if covered < table.purged {
            return None;
        }
        let lost = Arc::new(AtomicBool::new(false));
        table.records.retain(|held| held.target != target);
        table.records.push(HoldRecord { target, covered, until: None, lost: Arc::clone(&lost) });
        Some(Hold { holds: self.clone(), target, lost })
    }

    /// The index up to which the log can be purged without breaking a transfer; `None` if there are no holds.
    pub(in crate::raft) fn lowest(&self) -> Option<u64> {
        let now = clock::now();
        let mut table = self.0.lock();
        table.records.retain(|held| held.until.is_none_or(|until| until > now));
        table.records.iter().map(|held| held.covered).min()
    }

    /// Records that the log was purged up to `index`, and marks the holds below it as lost.
    pub(in crate::raft) fn removed(&self, index: u64) {
        let mut table = self.0.lock();
        table.purged = table.purged.max(index);
        table.records.retain(|held| {
            let lost = held.covered < index;
            held.lost.fetch_or(lost, Ordering::Relaxed);
            !lost
        });
    }
}

impl Hold {
    /// Whether the log no longer continues the snapshot, which makes the rest of the transfer useless.
    pub(super) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let until = clock::now() + GRACE;
        for held in &mut self.holds.0.lock().records {
            if held.target == self.target && Arc::ptr_eq(&held.lost, &self.lost) {
                held.until = Some(until);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_is_retained_during_each_transfer_and_a_grace_period() {
        let holds = LogHolds::default();
        assert_eq!(holds.lowest(), None);
        let first = holds.hold(NodeId::new(2), 100).unwrap();
        let second = holds.hold(NodeId::new(3), 50).unwrap();
        assert_eq!(holds.lowest(), Some(50));
        drop(second);
        assert_eq!(holds.lowest(), Some(50), "the transfer may be retried");
        tokio::time::advance(GRACE + Duration::from_secs(1)).await;
        assert_eq!(holds.lowest(), Some(100));
        drop(first);
        tokio::time::advance(GRACE + Duration::from_secs(1)).await;
        assert_eq!(holds.lowest(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn releasing_a_members_old_log_retention_hold_does_not_release_its_new_hold() {
        let holds = LogHolds::default();
        let old = holds.hold(NodeId::new(2), 100).unwrap();
        let new = holds.hold(NodeId::new(2), 200).unwrap();
        drop(old);
        tokio::time::advance(GRACE * 2).await;
        assert_eq!(holds.lowest(), Some(200));
        drop(new);
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_retention_hold_is_marked_lost_when_its_entries_are_purged() {
        let holds = LogHolds::default();
        let low = holds.hold(NodeId::new(2), 100).unwrap();
        let high = holds.hold(NodeId::new(3), 200).unwrap();
        holds.removed(100);
        assert!(!low.is_lost());
        holds.removed(150);
        assert!(low.is_lost() && !high.is_lost());
        assert_eq!(holds.lowest(), Some(200), "a lost hold retains nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn purged_entries_cannot_be_held() {
        let holds = LogHolds::default();
        holds.removed(150);
        holds.removed(100);
        assert!(holds.hold(NodeId::new(2), 149).is_none());
        assert_eq!(holds.lowest(), None);
        assert!(holds.hold(NodeId::new(2), 150).is_some());
    }
}
