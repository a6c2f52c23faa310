//! Lets a new leader skip openraft's search for the end of a voter's log.
//!
//! openraft tries its own end first, and then bisects. Each step takes a round trip, and no write commits
//! meanwhile. A granted vote names the voter's last entry, so the steps up to it are answered here.
//!
//! Only entries of earlier leaders are acknowledged this way, and Raft commits nothing by counting those. But openraft
//! also takes each answer as a confirmation of the leadership, so it must not be relied on for reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint, VoteResponse};
use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::types::{LeaderId, LogId, TypeConfig};
use crate::types::NodeId;

/// After this time, the log position in a vote is no longer trusted, because the voter may have lost its disk since.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(2);

/// The last entry of each member that has just voted for this node. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct VoterLogs {
    votes: Arc<Mutex<BTreeMap<NodeId, GrantedVote>>>,
}

#[derive(Clone, Copy)]
struct GrantedVote {
    candidate: LeaderId,
    /// The voter's last entry, which the candidate has too.
    last: LogId,
    is_shorter: bool,
    received_at: Instant,
}

impl VoterLogs {
    /// Records the response to a real vote request. After a pre-vote, the voter still follows the old leader.
    pub(in crate::raft) fn record(&self, voter: NodeId, request: &VoteRequest, response: &VoteResponse<TypeConfig>) {
        let (Some(candidates_last), Some(last)) = (request.last_log_id, response.last_log_id) else { return };
        // If two logs end in entries of the same leader, the shorter is a prefix of the longer.
        let is_prefix = last.leader_id == candidates_last.leader_id && last <= candidates_last;
        if response.vote_granted && is_prefix {
            let vote = GrantedVote {
                candidate: request.vote.leader_id,
                last,
                is_shorter: last < candidates_last,
                received_at: clock::now(),
            };
            self.votes.lock().insert(voter, vote);
        }
    }

    /// Whether the log position from a recent vote of `voter` is still available.
    pub(in crate::raft) fn has(&self, voter: NodeId) -> bool {
        self.votes.lock().get(&voter).is_some_and(|vote| vote.received_at.elapsed() < EVIDENCE_AGE_MAX)
    }

    /// The response to a step of the search, as far as the vote of `voter` shows it.
    pub(in crate::raft) fn respond(
        &self,
        voter: NodeId,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendResult<TypeConfig>> {
        let mut votes = self.votes.lock();
        let GrantedVote { candidate, last, is_shorter, received_at } = *votes.get(&voter)?;
        if candidate != request.vote.leader_id || received_at.elapsed() >= EVIDENCE_AGE_MAX {
            return None;
        }
        if let Some(log_id) = request.prev_log_id.filter(|prev| *prev > last) {
            // The voter gets its last entry again, and so notices if another history has reused that id.
            let before_last = LogId { index: last.index.checked_sub(1)?, ..last };
            let conflict = AppendError::Conflict { log_id, hint: Some(ConflictHint::new(vec![before_last])) };
            // A late vote may be older than the entries that the voter has received from this leader.
            let is_first_step = log_id.leader_id != candidate && request.entries.first()?.log_id.leader_id == candidate;
            return is_first_step.then_some(Err(conflict));
        }
        if is_shorter {
            votes.remove(&voter);
            return None;
        }
        let mut ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let matched = ids.rfind(|id| *id <= last)?;
        if matched == last {
            // If the voter has lost entries since, the next search must reach it.
            votes.remove(&voter);
        }
        Some(Ok(Some(matched)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Entry, Payload, Vote};
    use crate::types::Term;

    const VOTER: NodeId = NodeId::new(2);

    fn vote(term: u64) -> Vote {
        Vote::new(Term::new(term), NodeId::new(1))
    }

    fn id((term, index): (u64, u64)) -> LogId {
        LogId { leader_id: vote(term).leader_id, index }
    }

    /// The leader of term 3 has entries 1 to 10 from term 1, 11 to 20 from term 2, and its own from 21.
    fn append(from: u64, to: u64) -> AppendEntriesRequest<TypeConfig> {
        let at = |index: u64| id((index.div_ceil(10), index));
        let entries = (from..=to).map(|index| Entry { log_id: at(index), payload: Payload::Blank }).collect();
        AppendEntriesRequest { vote: vote(3), prev_log_id: Some(at(from - 1)), entries, leader_commit: None }
    }

    fn after_vote(term: u64, vote_granted: bool, last: (u64, u64)) -> VoterLogs {
        let logs = VoterLogs::default();
        let response = VoteResponse { vote: vote(term), vote_granted, last_log_id: Some(id(last)) };
        logs.record(VOTER, &VoteRequest::new(vote(term), Some(id((2, 20)))), &response);
        logs
    }

    impl VoterLogs {
        fn acknowledge(&self, voter: NodeId, request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
            self.respond(voter, request)?.unwrap()
        }
    }

    #[test]
    fn the_first_step_is_sent_back_to_resend_the_last_entry_of_a_shorter_log() {
        let logs = after_vote(3, true, (2, 17));
        let conflict = AppendError::Conflict { log_id: id((2, 20)), hint: Some(ConflictHint::new(vec![id((2, 16))])) };
        assert_eq!(logs.respond(VOTER, &append(21, 21)), Some(Err(conflict)));
        assert_eq!(logs.respond(VOTER, &append(22, 23)), None);
    }

    #[test]
    fn a_granted_vote_acknowledges_only_entries_that_voter_and_leader_share() {
        for (last, request, expected) in [
            ((2, 20), append(3, 6), Some(6)),
            ((2, 20), append(15, 21), Some(20)),
            ((2, 17), append(15, 21), None),
            ((2, 14), append(15, 21), None),
            ((2, 13), append(15, 21), None),
            // The voter's entries from 11 on are not the leader's.
            ((1, 15), append(8, 14), None),
        ] {
            let matched = after_vote(3, true, last).acknowledge(VOTER, &request);
            assert_eq!(matched.map(|id| id.index), expected, "{last:?}, {request:?}");
        }
    }

    #[test]
    fn a_denied_vote_or_a_vote_of_another_term_acknowledges_no_entries() {
        for logs in [after_vote(3, false, (2, 20)), after_vote(2, true, (2, 20))] {
            assert_eq!(logs.acknowledge(VOTER, &append(15, 21)), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_position_from_a_vote_is_used_for_one_match_index_search_and_expires() {
        let request = append(15, 21);
        let [used, old] = [(); 2].map(|()| after_vote(3, true, (2, 20)));
        assert_eq!([(); 2].map(|()| used.acknowledge(VOTER, &request)), [Some(id((2, 20))), None]);
        assert!(old.has(VOTER));
        tokio::time::advance(EVIDENCE_AGE_MAX).await;
        assert_eq!((old.has(VOTER), old.acknowledge(VOTER, &request)), (false, None));
    }
}
