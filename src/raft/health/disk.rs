//! Rates this node's disk: by how long the log's oldest flush has waited, and by whether the leader's data fits.

use std::time::Duration;

use parking_lot::Mutex;

use super::report::DiskHealth;
use crate::clock::{self, Instant};
use crate::raft::config::{TICK, Timers};

/// How long a rejection for lack of disk space stays in effect. A leader resends rejected data within this time, so
/// data that is not resent was a duplicate, or came from a deposed leader.
const REJECTION_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct DiskWatch {
    /// How much longer the disk counts as slow.
    slow_for: Duration,
}

impl DiskWatch {
    pub(super) fn tick(&mut self, waited: Duration, timers: Timers) -> DiskHealth {
        let is_slow = waited > timers.failover_silence() / 4;
        self.slow_for = if is_slow { timers.leader_silence() } else { self.slow_for.saturating_sub(TICK) };
        if waited >= timers.failover_silence() {
            DiskHealth::Stalled
        } else if self.slow_for.is_zero() {
            DiskHealth::Fast
        } else {
            DiskHealth::Slow
        }
    }
}

/// When the disk was last too full for what the leader sends. Each time is `None` once there is space again.
#[derive(Default)]
pub(in crate::raft) struct DiskRejections {
    /// When this node rejected the leader's last entries or snapshot.
    rejected_at: Mutex<Option<Instant>>,
    /// When an append last found a checkpoint waiting for disk space.
    checkpoint_wait_at: Mutex<Option<Instant>>,
}

impl DiskRejections {
    /// Records whether entries or a snapshot from the leader fit on the disk, and passes that result on.
    pub(in crate::raft) fn note_check<E>(&self, check: Result<(), E>) -> Result<(), E> {
        *self.rejected_at.lock() = check.is_err().then(clock::now);
        check
    }

    /// Records whether accepted entries can't be applied, because their checkpoint waits for disk space.
    pub(in crate::raft) fn note_checkpoint_wait(&self, is_waiting: bool) {
        *self.checkpoint_wait_at.lock() = is_waiting.then(clock::now);
    }

    pub(in crate::raft) fn is_recent(&self) -> bool {
        let is_recent = |at: &Mutex<Option<Instant>>| at.lock().is_some_and(|at| at.elapsed() < REJECTION_AGE_MAX);
        is_recent(&self.rejected_at) || is_recent(&self.checkpoint_wait_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_judged_by_the_wait_of_a_flush() {
        for (ticks, expected) in [(1, DiskHealth::Fast), (2, DiskHealth::Slow), (7, DiskHealth::Stalled)] {
            assert_eq!(DiskWatch::default().tick(TICK * ticks, Timers::default()), expected);
        }
    }

    #[test]
    fn a_disk_stays_slow_for_a_while_after_a_stall() {
        let mut watch = DiskWatch::default();
        let timers = Timers::default();
        assert_eq!((0..1_000).filter(|tick| watch.tick(TICK * *tick, timers) != DiskHealth::Stalled).count(), 7);
        assert_eq!((0..100).filter(|_| watch.tick(Duration::ZERO, timers) == DiskHealth::Slow).count(), 19);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lack_of_space_counts_until_data_fits_again_or_the_leader_stops_resending() {
        let rejections = DiskRejections::default();
        assert_eq!(rejections.note_check(Err("full")), Err("full"));
        rejections.note_checkpoint_wait(false);
        assert!(rejections.is_recent());
        assert_eq!(rejections.note_check::<()>(Ok(())), Ok(()));
        assert!(!rejections.is_recent());
        rejections.note_checkpoint_wait(true);
        assert_eq!(rejections.note_check::<()>(Ok(())), Ok(()));
        assert!(rejections.is_recent());
        tokio::time::advance(REJECTION_AGE_MAX).await;
        assert!(!rejections.is_recent());
    }
}
