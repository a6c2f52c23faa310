//! The nodes that were members, and whether each may return by itself.
//!
//! The list is part of the membership, so it changes in the same log entry. The first member's entry carries it. A
//! leader of 0.4.0 drops it, and nothing that replicas compare depends on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{DesiredRole, FormerMember, Member, NodeId};

/// The most former members that are remembered. So many fit into the header of a recovered cluster's snapshot.
const FORMER_MAX: usize = 128;

impl FormerMember {
    pub(crate) fn barred(member: &Member) -> Self {
        Self { name: member.name.clone(), returns_at: None }
    }

    pub(crate) fn returning(member: &Member) -> Self {
        Self { name: member.name.clone(), returns_at: Some(member.peer_addr.clone()) }
    }

    pub(crate) fn find<'a>(members: &'a BTreeMap<NodeId, Member>, name: &str) -> Option<&'a Self> {
        members.values().flat_map(|member| member.former.iter()).find(|former| former.name == name)
    }

    /// Completes the next membership: gives it the list of the `previous` one, and adds the records that are new in
    /// its entries. A name is forgotten once it belongs to a member again.
    pub(crate) fn carry_over<'a>(previous: impl Iterator<Item = &'a Member>, next: &mut BTreeMap<NodeId, Member>) {
        let known: Vec<&Self> = previous.flat_map(|member| member.former.iter()).collect();
        let mut list: Vec<Self> = known.iter().copied().cloned().collect();
        for member in next.values_mut() {
            for new in std::mem::take(&mut member.former).iter().filter(|former| !known.contains(former)) {
                list.retain(|former| former.name != new.name);
                list.push(new.clone());
            }
        }
        list.retain(|former| {
            !next.values().any(|member| member.name == former.name && member.wish != DesiredRole::Leave)
        });
        while list.len() > FORMER_MAX {
            // A forgotten return costs one command. A forgotten bar could let a node in.
            list.remove(list.iter().position(|former| former.returns_at.is_some()).unwrap_or(0));
        }
        if let Some(first) = next.values_mut().find(|member| !member.is_witness()) {
            first.former = Arc::from(list);
        }
    }
}

impl Member {
    /// Its entry once `successor` votes in its place. That bars its name, unless it has only rejoined under a new id.
    pub(crate) fn replaced_by(self, successor: &str) -> Self {
        let former = if self.name == successor { Arc::default() } else { [FormerMember::barred(&self)].into() };
        Self { wish: DesiredRole::Leave, former, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Members = BTreeMap<NodeId, Member>;

    fn member(number: u64) -> Member {
        Member { name: format!("n{number}"), peer_addr: format!("h{number}:1"), ..Member::default() }
    }

    fn change(members: &Members, edit: impl FnOnce(&mut Members)) -> Members {
        let mut next = members.clone();
        edit(&mut next);
        FormerMember::carry_over(members.values(), &mut next);
        next
    }

    fn leave(members: &Members, number: u64, record: fn(&Member) -> FormerMember) -> Members {
        let leaving = Member { wish: DesiredRole::Leave, former: [record(&member(number))].into(), ..member(number) };
        let marked = change(members, |next| drop(next.insert(NodeId::new(number), leaving)));
        change(&marked, |next| drop(next.remove(&NodeId::new(number))))
    }

    #[test]
    fn a_record_outlasts_the_entry_that_carries_it_and_ends_when_its_name_is_a_member_again() {
        let members = (1..=4).map(|number| (NodeId::new(number), member(number))).collect();
        let members = leave(&leave(&members, 1, FormerMember::barred), 2, FormerMember::returning);
        assert_eq!(FormerMember::find(&members, "n1"), Some(&FormerMember::barred(&member(1))));
        assert_eq!(FormerMember::find(&members, "n2"), Some(&FormerMember::returning(&member(2))));

        let members = change(&members, |next| drop(next.insert(NodeId::new(9), member(1))));
        assert_eq!(FormerMember::find(&members, "n1"), None);
        let members = leave(&members, 2, FormerMember::barred);
        assert_eq!(FormerMember::find(&members, "n2"), Some(&FormerMember::barred(&member(2))));
    }

    #[test]
    fn a_full_list_forgets_returning_members_before_barred_ones() {
        let mut members = leave(&[(NodeId::new(1), member(1))].into(), 2, FormerMember::barred);
        for number in 3..3 + FORMER_MAX as u64 {
            members = leave(&members, number, FormerMember::returning);
        }
        let is_known = |name| FormerMember::find(&members, name).is_some();
        assert_eq!([is_known("n2"), is_known("n3"), is_known("n4")], [true, false, true]);
    }
}
