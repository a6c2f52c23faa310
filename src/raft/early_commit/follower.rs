//! The follower's side of early commit: collects flush notices, and commits an entry once a quorum has flushed it.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;

use super::notifier::Announcement;
use super::outcomes::{EarlyOutcomes, Ticket};
use super::{EarlyCommit, RTT_MIN};
use crate::raft::health::contacts::Contacts;
use crate::raft::health::report::DiskHealth;
use crate::raft::membership::quorum::{data_members, is_joint, is_quorum, voters};
use crate::raft::peer::messages::FlushNotice;
use crate::raft::replication::heartbeat::submit_append;
use crate::raft::types::{LogId, StoredMembership, Vote};
use crate::state::command::Command;
use crate::types::{Member, NodeId};

/// The flush notices for the newest leader that any notice has named.
#[derive(Debug, Clone, Default)]
pub(super) struct ReceivedNotices {
    leader: Option<Vote>,
    /// For each member, the last entry proposed by `leader` that the member has flushed.
    flushed: BTreeMap<NodeId, LogId>,
    /// The readers in the leader's notice for its last entry in `flushed`.
    readers: Vec<NodeId>,
}

impl ReceivedNotices {
    fn add(&mut self, from: NodeId, leader: Vote, flushed: LogId) {
        if self.leader.is_none_or(|known| known < leader) {
            *self = Self { leader: Some(leader), ..Self::default() };
        }
        // An earlier leader's entry is not committed just because a quorum has it (the Raft paper, figure 8).
        if self.leader == Some(leader) && flushed.leader_id == leader.leader_id {
            self.flushed.entry(from).and_modify(|known| *known = flushed.max(*known)).or_insert(flushed);
        }
    }

    fn add_notice(&mut self, from: NodeId, notice: &FlushNotice, readers: Vec<NodeId>) {
        self.add(from, notice.leader, notice.flushed);
        if from == notice.leader.leader_id.node_id && self.announced() == Some(notice.flushed) {
            self.readers = readers;
        }
    }

    /// The last entry that the leader's read index is known to cover.
    fn announced(&self) -> Option<LogId> {
        self.flushed.get(&self.leader?.leader_id.node_id).copied()
    }

    /// The last entry up to `limit` that a quorum and all readers have flushed. `membership` is the newest in a log
    /// that has `limit`.
    fn committed(&self, limit: LogId, membership: &StoredMembership) -> Option<LogId> {
        let limit = self.readers.iter().try_fold(limit, |limit, reader| Some(limit.min(*self.flushed.get(reader)?)))?;
        let has_quorum = |entry: &LogId| {
            let holders = self.flushed.iter().filter(|(_, flushed)| *flushed >= entry);
            is_quorum(membership, &holders.map(|(id, _)| *id).collect())
        };
        let entry = self.flushed.values().map(|flushed| limit.min(*flushed)).filter(has_quorum).max()?;
        let is_in_effect = membership.log_id().is_some_and(|change| change.index < entry.index);
        (is_in_effect && !is_joint(membership)).then_some(entry)
    }
}

impl EarlyCommit {
    /// A ticket for commands that this node is about to forward; `None` if they must wait for the leader's response.
    pub(in crate::raft) fn ticket(&self, commands: &[&Command]) -> Option<Ticket> {
        // After an admin command is acknowledged, the leader's own state is expected to show it.
        let are_txns = || commands.iter().all(|command| command.operation.txn().is_some());
        // Reads at the leader wait for the entry's commit, which may need this disk.
        let can_flush = || self.0.node.peers.contacts.own_disk() != DiskHealth::Stalled && !self.0.node.rejects_data();
        (self.0.node.peers.contacts.distances().leader >= RTT_MIN && can_flush() && are_txns())
            .then(|| self.0.node.state.outcomes.ticket(commands.len()))
    }

    /// The outcomes of a ticket's commands, once they are applied here. Never returns if that can't be relied on.
    pub(in crate::raft) async fn outcomes(&self, ticket: Option<Ticket>) -> EarlyOutcomes {
        if let Some(ticket) = ticket
            && let Some(early) = ticket.outcomes().await
        {
            let condition = self.0.node.state.integrity.condition();
            if !condition.is_out_of_service() && !condition.is_disputed() {
                self.0.commands.inc_by(early.outcomes.len() as u64);
                return early;
            }
        }
        std::future::pending().await
    }

    /// Handles a flush notice from another member.
    pub(in crate::raft) fn receive(&self, from: NodeId, notice: FlushNotice, readers: Vec<NodeId>) {
        if self.0.node.leadership.membership().membership().get_node(&from).is_none() {
            return;
        }
        // Record the placements before the flush, which may commit the entry. Applying it must find them.
        for placement in notice.placements.iter().filter(|placement| placement.entry.leader_id.node_id == from) {
            self.0.node.state.outcomes.place(placement);
        }
        self.0.received.send_modify(|received| received.add_notice(from, &notice, readers));
    }

    /// As a reader, notifies all followers of each flush, without waiting for the leader's notice.
    pub(super) async fn announce_as_reader(&self) {
        self.0.node.local.enabled().await;
        let mut progress = self.0.node.raft.watch_log_progress();
        while progress.changed().await.is_ok() {
            if self.0.node.peers.contacts.distances().farthest < RTT_MIN {
                continue;
            }
            let Some(point) = progress.get().filter(|point| Some(point.vote) == self.0.node.local.grantor()) else {
                continue;
            };
            let Some(flushed) = point.last_log_id else { continue };
            let leader = point.vote;
            let membership = self.0.node.leadership.membership();
            let excluded = [self.0.node.leadership.me(), leader.leader_id.node_id];
            let followers = data_members(&membership).filter(|(id, _)| !excluded.contains(id));
            let recipients = followers.map(|(id, member)| (*id, member.clone())).collect();
            self.0.notifier.announce(Announcement { leader, flushed, recipients, readers: Vec::new() });
        }
    }

    /// Commits entries as notices arrive and this node's log is flushed.
    pub(super) async fn complete_quorums(&self) {
        let mut received = self.0.received.subscribe();
        let mut progress = self.0.node.raft.watch_log_progress();
        let mut relayed = None;
        let mut committed = None;
        loop {
            let mut notices = received.borrow_and_update().clone();
            let point = progress.get();
            let announced = notices.announced();
            let waits_for_flush = point.as_ref().and_then(|point| point.last_log_id) < announced;
            // openraft would commit an entry that it has merely accepted, so the flush is checked here.
            let flushed = point.filter(|point| Some(point.vote) == notices.leader).and_then(|point| point.last_log_id);
            if let (Some(leader), Some(own)) = (notices.leader, flushed.min(announced))
                && own.leader_id == leader.leader_id
                && Some(own) > committed
            {
                let membership = self.0.node.raft.with_raft_state(|state| state.membership_state.effective().clone());
                let Ok(membership) = membership.await else { return };
                if relayed.replace(own) < Some(own) && self.0.node.local.grantor() != Some(leader) {
                    let me = self.0.node.leadership.me();
                    let recipients = recipients(&self.0.node.peers.contacts, &membership, me, leader.leader_id.node_id);
                    self.0.notifier.announce(Announcement { leader, flushed: own, recipients, readers: Vec::new() });
                }
                notices.add(self.0.node.leadership.me(), leader, own);
                let entry = notices.committed(own, &membership);
                if entry > committed {
                    committed = entry;
                    let commit = AppendEntriesRequest {
                        vote: leader,
                        prev_log_id: entry,
                        entries: vec![],
                        leader_commit: entry,
                    };
                    if submit_append(&self.0.node.raft, commit).await.is_err() {
                        return;
                    }
                }
            }
            tokio::select! {
                biased;
                changed = received.changed() => if changed.is_err() { return },
                changed = progress.changed(), if waits_for_flush => if changed.is_err() { return },
            }
        }
    }
}

/// A path counts as earlier only if it is shorter by a tenth, and by [`RTT_MIN`]. Similar paths all carry notices,
/// because reports differ in age, and do not show a member that lags.
const MARGIN_DIVISOR: u32 = 10;

/// The followers that may need this follower's notice: those that are distant from the leader, and do not learn of a
/// quorum sooner from others.
///
/// Each notice costs CPU time at both ends. A missing one only makes its recipient wait for the leader's commit.
pub(super) fn recipients(
    contacts: &Contacts,
    membership: &StoredMembership,
    me: NodeId,
    leader: NodeId,
) -> BTreeMap<NodeId, Member> {
    let mut followers = voters(membership);
    followers.retain(|(id, _)| *id != me && *id != leader);
    let is_distant = |to| contacts.reported_rtt(to, leader).is_none_or(|rtt| rtt >= RTT_MIN);
    let has_earlier_quorum = |to| {
        let path = |via, onward: Option<Duration>| contacts.reported_rtt(leader, via)?.checked_add(onward?);
        let limit = path(me, contacts.rtt(to)).and_then(|own| own.checked_sub(RTT_MIN.max(own / MARGIN_DIVISOR)));
        let is_earlier = |via| path(via, contacts.reported_rtt(via, to)).is_some_and(|other| Some(other) <= limit);
        let earlier = followers.iter().map(|(id, _)| *id).filter(|id| is_earlier(*id) && contacts.has_fast_disk(*id));
        is_quorum(membership, &earlier.chain([leader, to]).collect())
    };
    let recipients = followers.iter().filter(|(id, _)| is_distant(*id) && !has_earlier_quorum(*id));
    recipients.map(|(id, member)| (*id, (*member).clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::raft::health::report::{DiskHealth, HealthReport};
    use crate::raft::types::Membership;
    use crate::types::{Member, Term};

    fn leader(node: u64) -> Vote {
        Vote::new_committed(Term::new(3), NodeId::new(node))
    }

    fn entry(node: u64, index: u64) -> LogId {
        LogId { leader_id: leader(node).leader_id, index }
    }

    /// Members 1 to 6, as of entry 5.
    fn membership(configs: &[&[u64]]) -> StoredMembership {
        let ids = |config: &&[u64]| config.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let member = |id: u64| (NodeId::new(id), Member::default());
        let members: BTreeMap<_, _> = (1..=6).map(member).collect();
        StoredMembership::new(Some(entry(1, 5)), Membership::new(configs.iter().map(ids).collect(), members).unwrap())
    }

    /// The index that member 1 commits early, given the last index that each member has reported as flushed.
    fn committed(configs: &[&[u64]], flushed: &[(u64, u64)], limit: u64) -> Option<u64> {
        let mut notices = ReceivedNotices::default();
        flushed.iter().for_each(|(id, index)| notices.add(NodeId::new(*id), leader(1), entry(1, *index)));
        notices.committed(entry(1, limit), &membership(configs)).map(|entry| entry.index)
    }

    #[test]
    fn an_entry_is_committed_once_a_majority_of_the_voters_has_flushed_it() {
        assert_eq!(committed(&[&[1, 2, 3]], &[(1, 9), (2, 8)], 8), Some(8));
        assert_eq!(committed(&[&[1, 2, 3, 4, 5]], &[(1, 9), (2, 9)], 9), None);
        assert_eq!(committed(&[&[1, 2, 3, 4, 5]], &[(1, 9), (2, 9), (5, 7)], 9), Some(7));
        assert_eq!(committed(&[&[1, 2, 3, 4, 5]], &[(1, 8), (2, 9), (4, 9), (5, 9)], 8), Some(8), "not announced");
    }

    #[test]
    fn learners_and_a_demoted_leader_do_not_count_towards_an_early_commit_quorum() {
        assert_eq!(committed(&[&[1, 2, 3]], &[(1, 9), (6, 9)], 9), None);
        assert_eq!(committed(&[&[2, 3, 4]], &[(1, 9), (2, 9)], 9), None);
    }

    #[test]
    fn early_commit_requires_a_non_joint_membership_and_an_entry_after_the_membership_entry() {
        assert_eq!(committed(&[&[1, 2, 3], &[1, 2, 4]], &[(1, 9), (2, 9)], 9), None);
        assert_eq!(committed(&[&[1, 2, 3]], &[(1, 5), (2, 5)], 5), None);
    }

    #[test]
    fn early_commit_waits_for_the_readers_in_the_leaders_newest_notice() {
        let mut notices = ReceivedNotices::default();
        let membership = membership(&[&[1, 2, 3]]);
        let mut committed_after = |from, index, readers: &[u64]| {
            let notice = FlushNotice { leader: leader(1), flushed: entry(1, index), placements: Vec::new() };
            notices.add_notice(NodeId::new(from), &notice, readers.iter().copied().map(NodeId::new).collect());
            notices.committed(entry(1, 9), &membership).map(|entry| entry.index)
        };
        assert_eq!(committed_after(1, 9, &[6]), None);
        assert_eq!(committed_after(2, 9, &[]), None, "a follower's notice names no readers");
        assert_eq!(committed_after(1, 7, &[]), None, "a late notice from before the grant");
        assert_eq!(committed_after(6, 8, &[]), Some(8));
        assert_eq!(committed_after(1, 10, &[]), Some(9), "the grant has expired");
    }

    #[test]
    fn flush_notices_for_different_leaders_of_one_term_are_not_combined() {
        let mut notices = ReceivedNotices::default();
        notices.add(NodeId::new(4), leader(1), entry(1, 9));
        notices.add(NodeId::new(2), leader(2), entry(2, 9));
        notices.add(NodeId::new(5), leader(1), entry(1, 9));
        notices.add(NodeId::new(3), leader(2), entry(1, 8));
        assert_eq!(notices.flushed, BTreeMap::from([(NodeId::new(2), entry(2, 9))]));
    }

    /// Sites {1, 2} and {3, 4} are 40 ms apart, and member 5 is 90 ms from both. Members 3 and 4 are 2 ms apart.
    fn rtt(from: u64, to: u64) -> Duration {
        match (from.div_ceil(2), to.div_ceil(2)) {
            (1, 1) => Duration::from_micros(200),
            (2, 2) => Duration::from_millis(2),
            (3, _) | (_, 3) => Duration::from_millis(90),
            _ => Duration::from_millis(40),
        }
    }

    fn healthy(id: u64) -> Option<HealthReport> {
        let rtts = (1..=5).filter(|to| *to != id).map(|to| (NodeId::new(to), rtt(id, to))).collect();
        Some(HealthReport { rtts, ..HealthReport::default() })
    }

    fn notified(report: impl Fn(u64) -> Option<HealthReport>, voters: u64, me: u64, leader: u64) -> Vec<u64> {
        let contacts = Contacts::default();
        for id in (1..=voters).filter(|id| *id != me) {
            contacts.probed(NodeId::new(id), rtt(me, id), report(id));
        }
        let members: BTreeMap<_, _> = (1..=voters).map(|id| (NodeId::new(id), Member::default())).collect();
        let membership = Membership::new(vec![members.keys().copied().collect()], members).unwrap();
        let membership = StoredMembership::new(None, membership);
        recipients(&contacts, &membership, NodeId::new(me), NodeId::new(leader)).keys().map(|id| id.get()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_sends_flush_notices_to_other_sites_only_if_it_is_in_the_leaders_site() {
        assert_eq!(notified(healthy, 5, 2, 1), [3, 4, 5]);
        assert_eq!(notified(healthy, 5, 3, 1), [4]);
        assert_eq!(notified(healthy, 5, 3, 5), [4]);
        assert!(notified(healthy, 5, 5, 1).is_empty());
        assert!(notified(healthy, 3, 2, 1).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_sends_flush_notices_in_place_of_one_with_a_slow_disk_or_failing_calls() {
        let sound = healthy(2).unwrap();
        for impaired in [
            HealthReport { disk: DiskHealth::Slow, ..sound.clone() },
            HealthReport { unconnectable: [NodeId::new(5)].into(), ..sound.clone() },
            HealthReport { rtts: [(NodeId::new(1), rtt(2, 1))].into(), ..sound },
        ] {
            let report = |id| if id == 2 { Some(impaired.clone()) } else { healthy(id) };
            assert_eq!(notified(report, 5, 3, 1), [4, 5], "{impaired:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_reports_all_followers_get_flush_notices_unless_two_voters_are_a_quorum() {
        assert_eq!(notified(|_| None, 5, 5, 1), [2, 3, 4]);
        assert!(notified(|_| None, 3, 2, 1).is_empty());
    }
}
