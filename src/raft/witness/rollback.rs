//! Finds evidence in the witness's record that this member's disk was rolled back, as by a VM snapshot (W11).

use super::record::Record;
use crate::raft::rollback::findings::Rollback;
use crate::raft::types::LogId;
use crate::types::{NodeId, Term};

/// What a member has on disk. Read it after the record, or the record may just be newer.
pub(super) struct LocalState {
    pub(super) me: NodeId,
    pub(super) term: Term,
    pub(super) last: Option<LogId>,
    /// Whether the data voters have no quorum without this member.
    pub(super) is_in_every_quorum: bool,
}

impl Rollback {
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
