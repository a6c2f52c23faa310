//! Chooses the node that archives to a backup target, and the index up to which the log may be purged.
//!
//! Nodes with the same information make the same choice. The archiving node keeps its role until another one is better
//! suited. A peer that is still testing a new target counts as able to archive. A node whose requests to the store fail
//! is never chosen. It is safe for two nodes to disagree for a while (see `backup`). Log entries are kept until they
//! are known to be archived, up to the limit that `replica::retention` sets.

use std::time::Duration;

use super::PEER_TIMEOUT;
use super::messages::PeerTargetStatus;
use crate::types::{LogIndex, NodeId};

/// A node that lags another candidate by more entries than this is passed over, because it would archive late.
const LAG_ENTRIES_MAX: u64 = 5_000;

/// A node that could archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    /// Whether its last request to the store succeeded.
    pub(super) healthy: bool,
    /// Whether its log reaches back to the last archived entry.
    pub(super) continues: bool,
    pub(super) leads: bool,
    pub(super) active: bool,
    /// The last entry it has applied.
    pub(super) applied: u64,
}

/// Chooses the archiving node; `None` while no candidate can use the store.
pub(super) fn choose(candidates: &[Candidate]) -> Option<NodeId> {
    let farthest = candidates.iter().map(|one| one.applied).max().unwrap_or(0);
    let rank = |one: &&Candidate| {
        let late = farthest.saturating_sub(one.applied) > LAG_ENTRIES_MAX;
        // Followers are preferred, to keep load off the leader.
        (!one.continues, late, one.leads, !one.active, one.id)
    };
    candidates.iter().filter(|one| one.healthy).min_by_key(rank).map(|one| one.id)
}

/// How much of the Raft log a backup target still needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogNeed {
    /// Whether the target archives the log.
    pub(super) log: bool,
    /// The last entry that the target no longer needs; `None` while unknown, as after a restart.
    pub(super) done: Option<LogIndex>,
}

/// The last entry that no target needs any more; `None` if no target archives the log.
pub(super) fn purgeable_until(targets: impl Iterator<Item = LogNeed>) -> Option<LogIndex> {
    targets.filter(|target| target.log).map(|target| target.done.unwrap_or(LogIndex::ZERO)).min()
}

/// Whether a node has enough peer statuses to choose the archiving node. `reporting` of the `live` peers have reported
/// on the target. `known` is the time since this node learned of the target.
///
/// Peers may not have reported on a newly declared target yet, and each would then think that it is the only candidate.
/// A configured target may exist on this node only, so there is nothing to wait for.
pub(super) fn is_settled(declared: bool, reporting: usize, live: usize, known: Duration) -> bool {
    !declared || reporting >= live || known >= PEER_TIMEOUT
}

/// Whether a peer counts as able to archive to a target. `known` is the time since this node opened its store.
///
/// At the start, all nodes test the store at once. If only those that have reported success counted, each would see
/// itself as the only candidate, and upload its own first snapshot.
pub(super) fn is_eligible(peer: &PeerTargetStatus, known: Duration) -> bool {
    let is_testing = peer.errors == 0 && peer.trouble.is_none();
    peer.healthy || (is_testing && known < PEER_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(targets: &[(bool, Option<u64>)]) -> Option<u64> {
        let need = |(log, done): &(bool, Option<u64>)| LogNeed { log: *log, done: done.map(LogIndex::new) };
        purgeable_until(targets.iter().map(need)).map(LogIndex::get)
    }

    #[test]
    fn the_log_is_kept_for_the_target_that_is_the_farthest_behind() {
        assert_eq!(held(&[(true, Some(90))]), Some(90));
        assert_eq!(held(&[(true, Some(90)), (true, Some(70)), (true, Some(80))]), Some(70));
        assert_eq!(held(&[(true, Some(90)), (false, Some(10)), (false, None)]), Some(90), "full snapshots need no log");
    }

    #[test]
    fn no_entry_is_purged_until_the_archived_position_is_known() {
        assert_eq!(held(&[(true, None)]), Some(0), "as after a start");
        assert_eq!(held(&[(true, Some(90)), (true, None)]), Some(0));
    }

    #[test]
    fn no_log_is_retained_if_no_target_archives_it() {
        assert_eq!(held(&[]), None);
        assert_eq!(held(&[(false, None), (false, Some(3))]), None);
    }

    #[test]
    fn a_peer_that_is_still_testing_the_store_is_waited_for_but_not_for_long() {
        let testing = PeerTargetStatus::default();
        let soon = Duration::from_millis(100);
        assert!(is_eligible(&testing, soon));
        assert!(!is_eligible(&testing, PEER_TIMEOUT), "its store may hang");
        assert!(!is_eligible(&PeerTargetStatus { errors: 1, ..testing.clone() }, soon));
        assert!(is_eligible(&PeerTargetStatus { healthy: true, errors: 1, ..testing }, PEER_TIMEOUT));
    }

    fn candidate(id: u64) -> Candidate {
        let id = NodeId::new(id);
        Candidate { id, healthy: true, continues: true, leads: false, active: false, applied: 100_000 }
    }

    fn chosen(candidates: &[Candidate]) -> Option<u64> {
        choose(candidates).map(NodeId::get)
    }

    #[test]
    fn followers_are_preferred_and_the_archiving_node_keeps_its_role() {
        let leader = Candidate { leads: true, ..candidate(1) };
        assert_eq!(chosen(&[]), None);
        assert_eq!(chosen(&[leader]), Some(1), "the leader is the only candidate");
        assert_eq!(chosen(&[leader, candidate(2), candidate(3)]), Some(2));
        let busy = Candidate { active: true, ..candidate(3) };
        assert_eq!(chosen(&[leader, candidate(2), busy]), Some(3));
        assert_eq!(
            chosen(&[candidate(2), Candidate { leads: true, ..busy }]),
            Some(2),
            "the archiving node became the leader"
        );
    }

    #[test]
    fn selection_for_a_newly_declared_target_waits_for_the_peers() {
        let soon = Duration::from_millis(100);
        assert!(!is_settled(true, 1, 2, soon));
        assert!(is_settled(true, 2, 2, soon) && is_settled(true, 0, 0, soon), "no status is missing");
        assert!(is_settled(true, 1, 2, PEER_TIMEOUT), "the wait for a peer times out");
        assert!(is_settled(false, 0, 2, soon), "others need not have it in their configuration");
    }

    #[test]
    fn a_candidate_that_is_unhealthy_lagging_or_missing_entries_is_passed_over() {
        let busy = Candidate { active: true, ..candidate(2) };
        assert_eq!(chosen(&[Candidate { healthy: false, ..busy }, candidate(3)]), Some(3));
        assert_eq!(chosen(&[Candidate { healthy: false, ..busy }]), None);
        let leader = Candidate { leads: true, ..candidate(1) };
        assert_eq!(chosen(&[leader, Candidate { continues: false, ..busy }]), Some(1));
        assert_eq!(chosen(&[leader, Candidate { applied: 94_999, ..busy }]), Some(1));
        assert_eq!(chosen(&[leader, Candidate { applied: 95_000, ..busy }]), Some(2));
    }
}
