//! The dry run of a leadership transfer: the checks of a transfer, on the leader's view of the cluster.

use super::leader_transfer::{TransferError, eligible};
use crate::node::status::{ClusterStatus, MemberStatus};
use crate::types::{Member, NodeId, Term};

/// What a leadership transfer would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransferPreview {
    pub(crate) leader: (NodeId, Member),
    pub(crate) target: (NodeId, Member),
    pub(crate) term: Term,
    /// How many log entries the target lacks.
    pub(crate) lag_entries: u64,
    pub(crate) warnings: Vec<String>,
}

impl MemberStatus {
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        self.matched_index.is_some_and(|matched| matched.get() >= index)
    }
}

impl ClusterStatus {
    /// Checks a transfer to `target`. Fails as the transfer would. `due_index` is from before this status.
    pub(crate) fn preview_transfer(&self, target: NodeId, due_index: u64) -> Result<TransferPreview, TransferError> {
        let find = |id| self.members.iter().find(|status| status.id == id);
        let leader = self.leader.and_then(find).ok_or(TransferError::NoLeader)?;
        let members: Vec<_> = self.members.iter().map(|one| (one.id, one.member.clone(), one.voter)).collect();
        let member = eligible(&members, target)?;
        let name = member.name.clone();
        let mut lag_entries = 0;
        let mut warnings = Vec::new();
        if target != leader.id {
            let status = find(target).filter(|status| status.reachable);
            let Some((status, lag)) = status.and_then(|status| Some((status, status.lag_entries?))) else {
                return Err(TransferError::Unreachable { name });
            };
            if !status.has_reached(due_index) {
                return Err(TransferError::Behind { name, entries: lag });
            }
            lag_entries = lag;
            warnings = self.transfer_warnings(leader, status);
        }
        let leader = (leader.id, leader.member.clone());
        Ok(TransferPreview { leader, target: (target, member), term: self.term, lag_entries, warnings })
    }

    fn transfer_warnings(&self, leader: &MemberStatus, target: &MemberStatus) -> Vec<String> {
        let name = &target.member.name;
        let mut warnings = Vec::new();
        if target.version.is_none() {
            warnings.push(format!("{name} did not respond to this node just now, so the transfer may fail"));
        }
        let voters = self.members.iter().filter(|status| status.voter && status.reachable);
        let preferred = voters.map(|status| &status.member).max_by_key(|member| member.priority);
        if let Some(preferred) = preferred.filter(|preferred| preferred.priority > target.member.priority) {
            let other = &preferred.name;
            warnings
                .push(format!("{other} has a higher priority than {name}, so leadership will move to {other} again"));
        }
        let from = &leader.member.zone;
        let to = &target.member.zone;
        if from != to && !from.is_empty() && !to.is_empty() {
            warnings.push(format!("the leader moves from {from} to {to}, so writes from {from} will take longer"));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ViewSource;
    use crate::types::{ClusterId, LogIndex};

    const DUE_INDEX: u64 = 100;

    /// Three healthy voters in two zones. Member 1 leads.
    fn cluster() -> ClusterStatus {
        let member = |id: u64| MemberStatus {
            id: NodeId::new(id),
            member: Member { name: format!("n{id}"), zone: format!("dc{}", id / 3), ..Member::default() },
            voter: true,
            reachable: true,
            matched_index: Some(LogIndex::new(DUE_INDEX)),
            lag_entries: Some(0),
            rtt_ms: None,
            version: Some("1".into()),
        };
        let leader = Some(NodeId::new(1));
        let members = (1..=3).map(member).collect();
        ClusterStatus { cluster_id: ClusterId::new(7), term: Term::new(1), leader, source: ViewSource::Leader, members }
    }

    fn preview(target: u64, change: impl FnOnce(&mut ClusterStatus)) -> Result<Vec<String>, TransferError> {
        let mut cluster = cluster();
        change(&mut cluster);
        cluster.preview_transfer(NodeId::new(target), DUE_INDEX).map(|preview| preview.warnings)
    }

    #[test]
    fn a_dry_run_returns_the_same_errors_as_a_leadership_transfer() {
        assert_eq!(preview(2, |cluster| cluster.members[1].lag_entries = Some(5_000)), Ok(Vec::new()));
        let lagging = preview(2, |cluster| cluster.members[1].matched_index = Some(LogIndex::new(DUE_INDEX - 1)));
        assert!(matches!(lagging, Err(TransferError::Behind { .. })));
        let down = preview(2, |cluster| cluster.members[1].reachable = false);
        assert!(matches!(down, Err(TransferError::Unreachable { .. })));
        assert!(matches!(preview(2, |cluster| cluster.members[1].voter = false), Err(TransferError::Learner { .. })));
        assert!(matches!(preview(9, |_| ()), Err(TransferError::UnknownMember { .. })));
        assert_eq!(preview(2, |cluster| cluster.leader = None), Err(TransferError::NoLeader));
    }

    #[test]
    fn a_preview_warns_of_priorities_and_of_another_zone() {
        let warnings = preview(3, |cluster| cluster.members[0].member.priority = 5).unwrap();
        assert!(warnings[0].starts_with("n1 has a higher priority than n3"), "{warnings:?}");
        assert!(warnings[1].starts_with("the leader moves from dc0 to dc1"), "{warnings:?}");
        assert_eq!(preview(1, |cluster| cluster.members[2].member.priority = 5), Ok(Vec::new()));
    }
}
