//! Asks for the witness's vote when there has been no leader for a while.
//!
//! The store can take longer than openraft waits for a vote. So the vote is written first, and the campaign follows.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::raft::VoteRequest;

use super::record::Record;
use super::series::{Series, Version};
use crate::raft::config::TICK;
use crate::raft::context::RaftContext;
use crate::raft::election::failover::wins_pre_vote;
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::{is_voter, voters};
use crate::raft::rollback::findings::{Action, Rollback};
use crate::raft::types::{LeaderId, LogId, Vote};
use crate::types::{NodeId, Term};

pub(super) struct Candidate<'a> {
    pub(super) node: &'a RaftContext,
    pub(super) witness: NodeId,
    pub(super) series: &'a Series,
}

/// The time in which this node needs a leader.
#[derive(Debug, Clone, Copy, Default)]
struct LeaderlessPeriod {
    waited: Duration,
    /// Whether the last leader has yielded. It stays set through elections that fail.
    follows_yield: bool,
}

/// Moves this node to a later term, as a vote request would. The vote names no member, so it elects none.
pub(super) async fn adopt_term(node: &RaftContext, term: Term) {
    let vote = Vote::new(term, NodeId::ZERO);
    let last_log_id = Some(LogId { leader_id: vote.leader_id, index: 0 });
    // A transfer makes openraft ignore the current leader. The calls fail only if Raft has stopped.
    let leadership_transfer_from = node.raft.with_raft_state(|state| *state.vote_ref()).await.ok();
    let _ = node.raft.vote(VoteRequest { vote, last_log_id, leadership_transfer_from }).await;
}

fn local_state(node: &RaftContext) -> LocalState {
    LocalState {
        me: node.peers.me,
        term: node.log.voted_in().unwrap_or_default(),
        last: node.last_log_id(),
        is_in_every_quorum: voters(&node.leadership.membership()).len() <= 2,
    }
}

/// Whether this member reaches the store, could expect the witness's vote by itself, and shows no sign of a rollback.
pub(in crate::raft) fn has_witness_vote(node: &RaftContext) -> bool {
    let state = &node.peers.witness;
    let series = state.series.lock().1.upgrade().filter(|series| series.report().is_reachable());
    let Some(Version { record, .. }) = series.and_then(|series| series.cached()) else { return false };
    let local = local_state(node);
    let earlier = node.leadership.findings.rollback().filter(|known| known.is_certain);
    let is_intact = earlier.into_iter().chain(Rollback::find(&record, &local)).all(|found| found.is_repaired(&local));
    is_intact && record.trusts(local.me) && record.accepts(local.last)
}

/// Whether this record or an earlier one shows that this member has lost data, which it has not received again.
pub(super) fn is_rolled_back(node: &RaftContext, record: &Record) -> bool {
    let local = local_state(node);
    let is_ignored = record.floor.is_some_and(|floor| node.peers.witness.ignores(floor));
    let found = if is_ignored { None } else { Rollback::find(record, &local) };
    let findings = &node.leadership.findings;
    findings.report_rollback(found, |rollback| rollback.is_repaired(&local));
    findings.forbids(Action::UseWitness)
}

impl Candidate<'_> {
    pub(super) async fn run(&self) {
        let mut period = LeaderlessPeriod::default();
        let mut last_leader = NodeId::ZERO;
        loop {
            tokio::time::sleep(TICK).await;
            let vote = self.node.leadership.vote();
            if vote.committed {
                last_leader = vote.leader_id.node_id;
            }
            if self.needs_leader() {
                let silence = self.node.timers.failover_silence();
                period.waited += TICK;
                period.follows_yield |= self.node.peers.contacts.has_yielded_within(last_leader, silence);
            } else {
                period = LeaderlessPeriod::default();
            }
            let newest = self.series.cached().filter(|_| !period.waited.is_zero());
            let is_barred = newest.as_ref().is_some_and(|newest| is_rolled_back(self.node, &newest.record));
            self.node.peers.witness.is_barred.store(is_barred, Ordering::Relaxed);
            if newest.is_some_and(|newest| self.may_ask(&newest, period)) {
                self.campaign(period).await;
                tokio::time::sleep(self.node.timers.election_min).await;
            }
        }
    }

    fn needs_leader(&self) -> bool {
        let RaftContext { leadership, timers, peers, .. } = self.node;
        // A member that can't call the leader is cut off, but that leader still serves its own site.
        leadership.live_leader(timers.failover_silence()) == Leader::None
            && is_voter(&leadership.membership(), peers.me)
            && self.node.may_campaign.load(Ordering::Relaxed)
            && !self.node.rejects_data()
    }

    fn may_ask(&self, Version { record, seen_at, .. }: &Version, period: LeaderlessPeriod) -> bool {
        let timers = self.node.timers;
        let me = self.node.peers.me;
        let contacts = &self.node.peers.contacts;
        let wait = if record.is_engaged() {
            // The other site can't compete.
            timers.election_max
        } else if period.follows_yield {
            // A leader does not engage the witness while it yields. An election without the witness goes first.
            timers.election_min * 3
        } else {
            timers.ask_after()
        };
        // These voters ask last. They must ask, because they vote for no member with a shorter log.
        let asks_last =
            self.node.state.integrity.is_out_of_service() || contacts.own_health().is_unfit || !record.trusts(me);
        let wait = wait + timers.ask_last_delay() * u32::from(asks_last);
        // The writer of the record gets the same time to engage it, or the sites could depose each other forever.
        let is_settled = seen_at.elapsed() >= if record.vote().node_id == me { timers.election_max } else { wait };
        // An election without the witness may fail again and again on the other site's slow disks.
        let elections = &self.node.log.progress().elections;
        let has_witness = record.vote().term >= self.node.leadership.vote().leader_id.term;
        let is_voting = if has_witness { elections.is_pausing(timers) } else { elections.is_within_own_fsyncs(timers) };
        period.waited + timers.failover_silence() >= wait
            && is_settled
            && self.needs_leader()
            && !is_voting
            && record.accepts(self.node.last_log_id())
            && (record.trusts(me) || !self.intact_replicas(record).is_empty())
            && !is_rolled_back(self.node, record)
    }

    /// The replicas that respond, and have found no sign that they were rolled back.
    fn intact_replicas(&self, record: &Record) -> BTreeSet<NodeId> {
        let is_intact =
            |id: &NodeId| self.node.peers.contacts.report(*id).is_some_and(|report| report.has_witness_vote);
        record.replicas.iter().copied().filter(is_intact).collect()
    }

    async fn campaign(&self, period: LeaderlessPeriod) -> Option<()> {
        let node = self.node;
        let vote = self.node.leadership.vote();
        node.votes.promise_ended().await;
        let known = self.series.cached()?.record;
        // The write deposes an engaged leader, so a replica must agree that there is none.
        let trusted = if known.trusts(node.peers.me) { [node.peers.me].into() } else { self.intact_replicas(&known) };
        wins_pre_vote(node, vote, None, Some((self.witness, &trusted))).await.then_some(())?;
        let newest = self.series.read().await.ok().filter(|newest| self.may_ask(newest, period))?;
        (newest.record.replicas == known.replicas).then_some(())?;
        let candidate = LeaderId { term: vote.leader_id.term.next(), node_id: node.peers.me };
        if newest.record.vote() > candidate {
            adopt_term(node, newest.record.vote().term).await;
            return None;
        }
        let record = self.series.write(newest, candidate, |_| ()).await?;
        *node.peers.witness.granted_vote.lock() = Some((self.witness, record));
        if node.votes.campaign(&node.raft, vote).await.ok()? {
            tracing::info!(term = candidate.term.get(), "starting an election with the witness's vote");
        }
        Some(())
    }
}

/// What a member has on disk. Read it after the record, or the record may just be newer.
pub(super) struct LocalState {
    pub(super) me: NodeId,
    pub(super) term: Term,
    pub(super) last: Option<LogId>,
    /// Whether the data voters have no quorum without this member.
    pub(super) is_in_every_quorum: bool,
}

impl Rollback {
    /// Finds evidence in the witness's record that this member's disk was rolled back, as by a VM snapshot (W11).
    pub(super) fn find(record: &Record, local: &LocalState) -> Option<Self> {
        let vote = record.vote();
        // A candidate writes its vote for the next term before it saves that vote.
        if vote.node_id == local.me && vote.term > local.term.next() {
            let floor = record.floor.map(|floor| format!("requires entry {floor} and ")).unwrap_or_default();
            let evidence =
                format!("the witness {floor}has its vote of term {}, but it was in term {}", vote.term, local.term);
            return Some(Self { evidence, is_certain: true, vote });
        }
        let floor = record.floor.filter(|floor| !record.is_fenced() && local.last < Some(LogId::from(*floor)))?;
        // In a larger cluster, a leader can commit an entry before it has flushed it.
        let has_led = floor.leader == local.me && (local.term < floor.term || local.is_in_every_quorum);
        let is_certain = has_led || record.replicas.contains(&local.me);
        let evidence = format!("the witness requires entry {floor}, which its log lacked");
        (is_certain || (local.is_in_every_quorum && !record.is_engaged())).then_some(Self {
            evidence,
            is_certain,
            vote,
        })
    }

    /// Whether a leader that was elected since has brought the log up to date.
    pub(super) fn is_repaired(&self, local: &LocalState) -> bool {
        let leader = local.last.map(|last| last.leader_id);
        leader > Some(self.vote) || (leader == Some(self.vote) && self.vote.node_id != local.me)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;

    fn entry(term: u64, leader: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: Term::new(term), node_id: NodeId::new(leader) }, index }
    }

    fn record(term: u64, node: u64, floor: Option<LogId>, replicas: &[u64]) -> Record {
        let replicas = replicas.iter().copied().map(NodeId::new).collect();
        Record { vote: (Term::new(term), NodeId::new(node)), floor: floor.map(Into::into), replicas }
    }

    fn local(last: LogId, is_in_every_quorum: bool) -> LocalState {
        LocalState { me: NodeId::new(1), term: last.leader_id.term, last: Some(last), is_in_every_quorum }
    }

    #[test]
    fn a_rollback_is_distinguished_from_a_crash_and_from_lag() {
        // The certainty with 1+1 and with 2+2.
        for (record, expected) in [
            (record(3, 1, None, &[]), [None, None]),
            (record(4, 1, None, &[]), [Some(true), Some(true)]),
            (record(9, 2, None, &[]), [None, None]),
            (record(2, 1, Some(entry(2, 1, 9)), &[1]), [None, None]),
            (record(2, 1, Some(entry(2, 1, 10)), &[1]), [Some(true), Some(true)]),
            (record(2, 1, Some(entry(2, 1, 10)), &[]), [Some(true), None]),
            (record(3, 1, Some(entry(3, 1, 10)), &[]), [Some(true), Some(true)]),
            (record(3, 2, Some(entry(3, 2, 10)), &[2]), [None, None]),
            (record(3, 2, Some(entry(3, 2, 10)), &[]), [Some(false), None]),
            (Record::fence(Term::new(9)), [None, None]),
        ] {
            let find = |is_pair| Rollback::find(&record, &local(entry(2, 1, 9), is_pair)).map(|found| found.is_certain);
            assert_eq!([true, false].map(find), expected, "{record:?}");
        }
    }

    #[test]
    fn only_an_entry_of_a_later_leader_repairs_a_rollback() {
        let rollback = Rollback::find(&record(4, 1, None, &[]), &local(entry(2, 1, 9), true)).unwrap();
        let logs = [entry(3, 2, 50), entry(4, 1, 50), entry(5, 2, 50)];
        assert_eq!(logs.map(|last| rollback.is_repaired(&local(last, true))), [false, false, true]);
    }
}
