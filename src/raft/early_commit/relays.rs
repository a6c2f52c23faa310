//! Chooses the followers to which a follower sends its flush notices, by the round trips in the health reports.
//!
//! Each notice costs CPU time at both ends. A missing one only makes its recipient wait for the leader's commit.

use std::collections::BTreeMap;
use std::time::Duration;

use super::RTT_MIN;
use crate::raft::health::contacts::Contacts;
use crate::raft::membership::quorum::{is_quorum, voters};
use crate::raft::types::StoredMembership;
use crate::types::{Member, NodeId};

/// A path counts as earlier only if it is shorter by a tenth, and by [`RTT_MIN`]. Similar paths all carry notices,
/// because reports differ in age, and do not show a member that lags.
const MARGIN_DIVISOR: u32 = 10;

/// The followers that may need this follower's notice: those that are distant from the leader, and do not learn of a
/// quorum sooner from others.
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
    use super::*;
    use crate::raft::health::report::{DiskHealth, HealthReport};
    use crate::raft::types::Membership;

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
            match report(id) {
                Some(report) => contacts.probed(NodeId::new(id), rtt(me, id), report),
                None => contacts.responded(NodeId::new(id), rtt(me, id)),
            }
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
