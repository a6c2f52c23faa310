//! The follower's side of early commit: collects flush notices, and commits an entry once a quorum has flushed it.

use std::collections::BTreeMap;

use openraft::raft::AppendEntriesRequest;

use super::notifier::Announcement;
use super::outcomes::{EarlyOutcomes, Ticket};
use super::{EarlyCommit, RTT_MIN, relays};
use crate::raft::health::report::DiskHealth;
use crate::raft::membership::quorum::{data_members, is_joint, is_quorum};
use crate::raft::peer::messages::FlushNotice;
use crate::raft::replication::heartbeat::submit_append;
use crate::raft::types::{LogId, StoredMembership, Vote};
use crate::state::command::Command;
use crate::types::NodeId;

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
                    let recipients =
                        relays::recipients(&self.0.node.peers.contacts, &membership, me, leader.leader_id.node_id);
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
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
}
