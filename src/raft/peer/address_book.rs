//! The members' peer addresses and zones, from the newest membership.
//!
//! A change takes effect as soon as its entry is in the local log. Until then, a member that was found at a new address
//! is called there.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::raft::leadership::Leadership;
use crate::transport::Transport;
use crate::types::limits::FIRST_IDS;
use crate::types::{Member, NodeId};

/// Peer addresses and zones by member. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::raft) struct AddressBook {
    locations: Arc<RwLock<BTreeMap<NodeId, MemberLocation>>>,
    found: Arc<RwLock<BTreeMap<NodeId, AddressOverride>>>,
    /// The highest id of any voter since this node started. Learners don't count, because the entry that adds one may
    /// be truncated, and appended again with the same id.
    newest_voter: Arc<AtomicU64>,
}

/// An address at which a member was found, and the outdated one in the membership.
struct AddressOverride {
    /// The address in the membership when the override was recorded.
    known: String,
    peer_addr: String,
}

/// A member's name, peer address and zone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::raft) struct MemberLocation {
    pub(in crate::raft) name: String,
    pub(in crate::raft) peer_addr: String,
    /// Empty if no zone is configured.
    pub(in crate::raft) zone: String,
}

impl AddressBook {
    /// The address at which a member is called; `None` for an unknown member.
    pub(in crate::raft) fn address(&self, id: NodeId) -> Option<String> {
        let known = self.locations.read().get(&id).map(|location| location.peer_addr.clone())?;
        let found = self.found.read();
        let found = found.get(&id).filter(|found| found.known == known).map(|found| found.peer_addr.clone());
        Some(found.unwrap_or(known))
    }

    /// Records that a member responds at `peer_addr` instead of its address in the membership.
    pub(in crate::raft) fn found_at(&self, id: NodeId, peer_addr: &str) {
        let Some(known) = self.locations.read().get(&id).map(|location| location.peer_addr.clone()) else { return };
        let found = AddressOverride { known, peer_addr: peer_addr.to_owned() };
        if self.address(id).as_deref() != Some(peer_addr) {
            tracing::info!(member = id.get(), instead_of = found.known, peer_addr, "found a member at a new address");
            self.found.write().insert(id, found);
        }
    }

    /// Whether two members are in different named zones. Each argument is a member id and a fallback zone, used while
    /// the membership has none for that member.
    pub(in crate::raft) fn are_in_different_zones(
        &self,
        (one, one_zone): (NodeId, &str),
        (other, other_zone): (NodeId, &str),
    ) -> bool {
        let locations = self.locations.read();
        let zone =
            |id, otherwise| locations.get(&id).map_or(otherwise, |location: &MemberLocation| location.zone.as_str());
        let one = zone(one, one_zone);
        let other = zone(other, other_zone);
        !one.is_empty() && !other.is_empty() && one != other
    }

    /// Returns why a caller with the certificate name `caller` must not send messages as member `id`; `None` if it may.
    ///
    /// With `may_be_new`, an id above all in the local membership is accepted: it may be a leader that is about to
    /// replicate the newer membership. An unknown id of an initial member or a former voter is never new; that member
    /// was removed.
    pub(in crate::raft) fn identity_mismatch(&self, id: NodeId, caller: &str, may_be_new: bool) -> Option<String> {
        let locations = self.locations.read();
        let may_be_new = may_be_new && id.get() > FIRST_IDS.max(self.newest_voter.load(Ordering::Relaxed));
        match locations.get(&id) {
            Some(location) if location.name == caller => None,
            Some(location) => {
                Some(format!("member {id} is {}, but the certificate belongs to {caller}", location.name))
            }
            None if locations.last_key_value().is_none_or(|(newest, _)| may_be_new && id > *newest) => None,
            None => Some(format!("{caller} claims to be member {id}, but this node knows no such member")),
        }
    }

    /// The member name that is expected at each address.
    pub(in crate::raft) fn expected(&self) -> HashMap<String, String> {
        let locations = self.locations.read();
        let found = self.found.read();
        // While two members swap addresses, the membership may briefly list both at the same one.
        let has_unique_address = |location: &&MemberLocation| {
            locations.values().filter(|other| other.peer_addr == location.peer_addr).count() == 1
        };
        let known = locations
            .values()
            .filter(has_unique_address)
            .map(|location| (location.peer_addr.clone(), location.name.clone()));
        let found = found.iter().filter_map(|(id, found)| {
            let location = locations.get(id).filter(|location| location.peer_addr == found.known)?;
            Some((found.peer_addr.clone(), location.name.clone()))
        });
        // The member that was found at an address takes precedence over the one that the membership has there.
        known.chain(found).collect()
    }

    /// Updates the book and the transport's expected names whenever the membership changes.
    pub(in crate::raft) async fn follow(self, leadership: Leadership, transport: Arc<dyn Transport>) {
        let mut changes = leadership.subscribe();
        loop {
            let roster = leadership.roster();
            self.newest_voter.fetch_max(roster.voters.last().map_or(0, |id| id.get()), Ordering::Relaxed);
            let members = roster.members.into_iter();
            let location = |(id, member): (_, Member)| {
                (id, MemberLocation { name: member.name, peer_addr: member.peer_addr, zone: member.zone })
            };
            if self.set(members.map(location).collect()) {
                transport.expect(self.expected());
            }
            changes.changed().await;
        }
    }

    /// Replaces the locations, and returns whether they changed.
    pub(in crate::raft) fn set(&self, new: BTreeMap<NodeId, MemberLocation>) -> bool {
        let changes = *self.locations.read() != new;
        if changes {
            *self.locations.write() = new;
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_must_be_a_known_member_or_have_a_newer_member_id() {
        let book = AddressBook::default();
        let id = NodeId::new;
        assert_eq!(book.identity_mismatch(id(3), "n3", false), None, "no membership is known yet");
        let location = |name: &str| MemberLocation { name: name.into(), ..MemberLocation::default() };
        book.set(BTreeMap::from([(id(1), location("n1")), (id(1_007), location("n4"))]));
        assert_eq!(
            (book.identity_mismatch(id(1), "n1", false), book.identity_mismatch(id(1_009), "n5", true)),
            (None, None)
        );
        let mismatch = |member, caller, may_be_new| book.identity_mismatch(id(member), caller, may_be_new).unwrap();
        assert_eq!(mismatch(1, "n4", true), "member 1 is n1, but the certificate belongs to n4");
        assert_eq!(mismatch(2, "n2", true), "n2 claims to be member 2, but this node knows no such member");
        assert_eq!(mismatch(1_009, "n5", false), "n5 claims to be member 1009, but this node knows no such member");
    }

    #[test]
    fn an_address_override_lasts_until_the_membership_changes_the_address() {
        let book = AddressBook::default();
        let id = NodeId::new(2);
        let set = |address: &str| {
            book.set(BTreeMap::from([(id, MemberLocation { peer_addr: address.into(), ..MemberLocation::default() })]));
        };
        book.found_at(id, "b:1");
        assert_eq!(book.address(id), None, "the member is unknown");
        set("a:1");
        assert_eq!(book.address(id).as_deref(), Some("a:1"));
        book.found_at(id, "b:1");
        assert_eq!(book.address(id).as_deref(), Some("b:1"));
        set("c:1");
        assert_eq!(book.address(id).as_deref(), Some("c:1"));
    }

    #[test]
    fn finding_a_member_at_a_new_address_updates_the_peer_name_expected_at_that_address() {
        let book = AddressBook::default();
        let id = NodeId::new;
        let location = |name: &str, address: &str| MemberLocation {
            name: name.into(),
            peer_addr: address.into(),
            ..MemberLocation::default()
        };
        book.set(BTreeMap::from([(id(1), location("n1", "a:1")), (id(2), location("n2", "b:1"))]));
        let expected =
            |pairs: [(&str, &str); 2]| HashMap::from(pairs.map(|(at, name)| (at.to_owned(), name.to_owned())));
        assert_eq!(book.expected(), expected([("a:1", "n1"), ("b:1", "n2")]));
        book.found_at(id(1), "b:1");
        book.found_at(id(2), "a:1");
        assert_eq!(book.expected(), expected([("a:1", "n2"), ("b:1", "n1")]));
        book.set(BTreeMap::from([(id(1), location("n1", "c:1")), (id(2), location("n2", "c:1"))]));
        assert_eq!(book.expected(), HashMap::new(), "either may be there");
    }
}
