//! The leader's side of early commit: which entries get a flush notice, and the read index that covers them.

use parking_lot::Mutex;

use super::notifier::Announcement;
use super::{EarlyCommit, RTT_MIN};
use crate::clock::Instant;
use crate::latest_value;
use crate::raft::log_store::AppendWatch;
use crate::raft::membership::quorum::{data_members, is_joint, is_quorum, is_voter, voters};
use crate::raft::peer::messages::{LeadershipStatus, Placement};
use crate::raft::suspension::Suspension;
use crate::raft::types::LogId;
use crate::telemetry::stages::{Stage, StageTimes};
use crate::types::NodeId;

/// The follower that has forwarded commands, and its ticket for them.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct Origin {
    pub(in crate::raft) follower: NodeId,
    pub(in crate::raft) ticket: u64,
    pub(in crate::raft) received_at: Instant,
}

/// Forwarded commands, and the position of the first among the commands of their entry.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct ForwardedCommands {
    pub(in crate::raft) origin: Origin,
    pub(in crate::raft) offset: usize,
}

/// The entries that followers would commit early.
#[derive(Default)]
pub(super) struct Offers {
    newest: latest_value::Sender<Option<LogId>>,
    /// The pause in flush notices while commits are slow, because reads must wait for every entry that got a notice.
    suspension: Mutex<Suspension>,
}

impl Offers {
    fn is_suspended(&self) -> bool {
        self.suspension.lock().is_active()
    }

    fn suspend(&self) {
        self.suspension.lock().begin();
    }
}

impl EarlyCommit {
    /// Whether `follower` can learn of a quorum before this leader can, from members in its zone and in the leader's.
    pub(in crate::raft) fn can_complete_quorum(&self, follower: NodeId) -> bool {
        let membership = self.0.node.leadership.membership();
        let zone = |id| membership.membership().get_node(&id).map(|member| &member.zone);
        let zones = [zone(self.0.node.leadership.me()), zone(follower)];
        let near = voters(&membership).into_iter().filter(|(_, member)| zones.contains(&Some(&member.zone)));
        let is_stable = !is_joint(&membership) && is_voter(&membership, follower);
        is_stable && is_quorum(&membership, &near.map(|(id, _)| id).collect())
    }

    /// Whether every entry gets a flush notice, because local reads wait for its commit.
    pub(in crate::raft) fn has_distant_readers(&self) -> bool {
        self.0.notifier.longest_rtt(&self.0.node.lease.grants.readers()) >= RTT_MIN
    }

    /// Offers an entry for early commit once it is appended. Never returns: drop it when the entry is committed.
    pub(in crate::raft) async fn offer(&self, append: AppendWatch, forwarded: Vec<ForwardedCommands>) -> ! {
        let Self(shared) = self;
        if let Some(entry) = append.log_id().await {
            if forwarded.is_empty() {
                // Reads at this leader wait from the notice on. The readers need it no sooner than each other's.
                tokio::time::sleep(shared.notifier.longest_rtt(&shared.node.lease.grants.readers()) / 2).await;
            }
            for ForwardedCommands { origin, offset } in forwarded {
                let times = StageTimes::default().with(Stage::Queue, origin.received_at.elapsed()).into();
                shared.notifier.queue(origin.follower, Placement { ticket: origin.ticket, entry, offset, times });
            }
            shared.offers.newest.send_modify(|newest| *newest = (*newest).max(Some(entry)));
        }
        loop {
            tokio::time::sleep(shared.node.peers.contacts.commit_timeout()).await;
            shared.offers.suspend();
        }
    }

    /// Sends a notice for each offered entry once it is flushed here.
    pub(super) async fn announce_offers(&self) {
        let Self(shared) = self;
        let mut offers = shared.offers.newest.subscribe();
        let mut progress = shared.node.raft.watch_log_progress();
        let mut last = None;
        while let Ok(Some(entry)) = offers.wait_for(|newest| *newest > last).await {
            last = Some(entry);
            let flushed = progress.wait_until(|point| point.as_ref().is_some_and(|point| point.last_log_id >= last));
            let Ok(Some(point)) = flushed.await else { return };
            if point.vote.leader_id != entry.leader_id || shared.offers.is_suspended() {
                continue;
            }
            // First, because a follower may acknowledge the entry as soon as the notice leaves.
            *shared.read_floor.lock() = Some(entry);
            // A later grant has an index at or after this entry.
            let membership = shared.node.leadership.membership();
            let readers = shared.node.lease.grants.readers();
            let others = data_members(&membership).filter(|(id, _)| **id != shared.node.leadership.me());
            let others = others.filter(|(id, _)| is_voter(&membership, **id) || readers.contains(id));
            let recipients = others.map(|(id, member)| (*id, member.clone())).collect();
            shared.notifier.announce(Announcement { leader: point.vote, flushed: entry, recipients, readers });
        }
    }

    /// Makes the commit index in this node's status cover every entry that a follower may have committed early.
    pub(in crate::raft) fn raise_read_index(&self, status: &mut LeadershipStatus) {
        // Ignore a read floor from an earlier leadership. If that entry was committed, the current leader's first entry
        // follows it. Otherwise it may have been truncated.
        let floor = self.0.read_floor.lock().filter(|floor| floor.leader_id == status.vote.leader_id);
        status.committed = status.committed.max(floor);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock;

    #[tokio::test(start_paused = true)]
    async fn the_suspension_of_early_commit_grows_only_while_slow_commits_recur() {
        let offers = Offers::default();
        for (calm_seconds, suspended_seconds) in [(0, 1), (0, 4), (29, 16), (5, 30), (5, 30), (30, 1)] {
            tokio::time::sleep(Duration::from_secs(calm_seconds)).await;
            // Several entries are slow at once.
            offers.suspend();
            offers.suspend();
            let began = clock::now();
            while offers.is_suspended() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            assert_eq!(began.elapsed().as_secs(), suspended_seconds);
        }
    }
}
