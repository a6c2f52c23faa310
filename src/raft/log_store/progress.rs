//! When recent entries were appended, flushed and committed, so that a slow write can say where its time went, and
//! early commit knows when an entry is in the log.
//!
//! Each batch adds one timestamp to each of three short lists.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::clock::{self, Instant};
use crate::raft::election::backoff::ElectionBackoff;
use crate::raft::pacing::RecentMin;
use crate::raft::types::{Entry, LogId, Payload};
use crate::replica::stall_timer::StallTimer;
use crate::state::Batch;
use crate::telemetry::stages::{Stage, StageTimes};

/// The length of each list. Far more than the rounds that can be in flight.
const MILESTONES_MAX: usize = 256;

/// The times at which a log position advanced, with the index that it reached. Oldest first.
#[derive(Debug, Default)]
pub(super) struct Milestones(Mutex<VecDeque<(u64, Instant)>>);

impl Milestones {
    pub(super) fn reach(&self, index: u64) {
        let mut milestones = self.0.lock();
        if milestones.len() == MILESTONES_MAX {
            milestones.pop_front();
        }
        milestones.push_back((index, clock::now()));
    }

    /// The first milestone at or after `since` that has reached `index`.
    fn first(&self, since: Instant, index: u64) -> Option<(u64, Instant)> {
        let milestones = self.0.lock();
        let recent = milestones.range(milestones.partition_point(|(_, at)| *at < since)..);
        recent.copied().find(|(reached, _)| *reached >= index)
    }
}

/// The recent progress of the log.
#[derive(Debug, Default)]
pub(in crate::raft) struct LogProgress {
    pub(super) appended: Milestones,
    pub(super) flushed: Milestones,
    pub(super) committed: Milestones,
    pub(in crate::raft) appends: AppendWatches,
    pub(in crate::raft) elections: ElectionBackoff,
    /// The time from an append to its fsync.
    pub(in crate::raft) fastest_flush: Mutex<RecentMin>,
    /// How many flushes have started, and how many have ended.
    pub(super) flushes_started: AtomicU64,
    pub(super) flushes_ended: AtomicU64,
    stall: StallTimer,
}

impl LogProgress {
    /// How long the oldest flush has waited. Call it once per `interval`.
    pub(in crate::raft) fn flush_wait(&self, interval: Duration) -> Duration {
        let pending = self.flushes_ended.load(Ordering::Relaxed)..self.flushes_started.load(Ordering::Relaxed);
        self.stall.sample(pending, interval)
    }

    /// Divides the time since an entry was proposed into fsync, replication and apply. The last stage that it reached
    /// gets the time until `now`.
    ///
    /// openraft reports the index only with the outcome. Without it, the entry is taken to be in the first append after
    /// `proposed`.
    pub(in crate::raft) fn stage_times(&self, index: Option<u64>, proposed: Instant, now: Instant) -> StageTimes {
        let index = index.or_else(|| Some(self.appended.first(proposed, 0)?.0));
        let reached = |milestones: &Milestones| Some(milestones.first(proposed, index?)?.1.min(now));
        let committed = reached(&self.committed);
        // The followers can commit an entry before the leader has flushed it.
        let flushed = [reached(&self.flushed), committed].into_iter().flatten().min();
        let mut times = StageTimes::default();
        let mut since = proposed;
        for (stage, end) in [(Stage::Fsync, flushed), (Stage::Replication, committed), (Stage::Apply, None)] {
            times = times.with(stage, end.unwrap_or(now).saturating_duration_since(since));
            let Some(end) = end else { break };
            since = end;
        }
        times
    }
}

/// The batches whose append is awaited. Clones share them.
///
/// Reports the log id that a proposed batch gets. openraft reports it only when the entry is committed.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct AppendWatches(Arc<Mutex<Vec<Watched>>>);

/// The batch is kept, so that no other batch can get the address of its bytes.
type Watched = (Batch, oneshot::Sender<LogId>);

/// Waits for the append of one batch.
pub(in crate::raft) struct AppendWatch {
    appended: oneshot::Receiver<LogId>,
    watches: AppendWatches,
}

impl AppendWatches {
    /// Call it before the batch is proposed.
    pub(in crate::raft) fn watch(&self, batch: &Batch) -> AppendWatch {
        let (sender, appended) = oneshot::channel();
        self.0.lock().push((batch.clone(), sender));
        AppendWatch { appended, watches: self.clone() }
    }

    pub(super) fn note(&self, entry: &Entry) {
        let Payload::Normal(appended) = &entry.payload else { return };
        let mut watches = self.0.lock();
        // Compare batches by pointer, because two followers can forward equal commands.
        let found = watches.iter().position(|(batch, _)| std::ptr::eq(&**batch.as_bytes(), &**appended.as_bytes()));
        if let Some(found) = found {
            // The round may have ended meanwhile.
            let _ = watches.swap_remove(found).1.send(entry.log_id);
        }
    }
}

impl AppendWatch {
    pub(in crate::raft) async fn log_id(mut self) -> Option<LogId> {
        (&mut self.appended).await.ok()
    }
}

impl Drop for AppendWatch {
    fn drop(&mut self) {
        self.appended.close();
        self.watches.0.lock().retain(|(_, sender)| !sender.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pass(ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
    }

    fn split(progress: &LogProgress, index: Option<u64>, proposed: Instant) -> [Option<u128>; 3] {
        let times = progress.stage_times(index, proposed, clock::now());
        [Stage::Fsync, Stage::Replication, Stage::Apply].map(|stage| times.get(stage).map(|time| time.as_millis()))
    }

    #[tokio::test(start_paused = true)]
    async fn elapsed_time_is_attributed_to_the_first_unfinished_stage() {
        let progress = LogProgress::default();
        progress.appended.reach(6);
        pass(1).await;
        let proposed = clock::now();
        progress.appended.reach(7);
        pass(10).await;
        // The progress of the previous entry must not count for entry 7.
        progress.flushed.reach(6);
        progress.committed.reach(6);
        pass(10).await;
        assert_eq!(split(&progress, None, proposed), [Some(20), None, None]);
        progress.flushed.reach(8);
        pass(300).await;
        assert_eq!(split(&progress, None, proposed), [Some(20), Some(300), None]);
        progress.committed.reach(7);
        pass(5).await;
        progress.committed.reach(8);
        assert_eq!(split(&progress, Some(7), proposed), [Some(20), Some(300), Some(5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_before_the_leaders_flush_ends_the_fsync_stage() {
        let progress = LogProgress::default();
        let proposed = clock::now();
        pass(4).await;
        progress.committed.reach(7);
        pass(1).await;
        assert_eq!(split(&progress, Some(7), proposed), [Some(4), Some(0), Some(1)]);
    }

    #[test]
    fn only_recent_log_progress_timestamps_are_kept() {
        let milestones = Milestones::default();
        (0..1_000).for_each(|index| milestones.reach(index));
        assert_eq!(milestones.0.lock().len(), MILESTONES_MAX);
    }
}
