//! The attributes of a cluster member, which are replicated with the membership. The set of voters is stored
//! separately.
//!
//! A member is stored as a byte string of consecutive postcard fields:
//!
//! ```text
//! length | name | peer_addr | client_url | zone | priority (1) | wish | former, unless it is empty
//! ```
//!
//! Missing trailing fields get their defaults, and unknown trailing bytes are ignored, so that a later version can add
//! fields. The earlier format, [`MemberV1`], has no length, priority or wish.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::NodeId;

/// A member's name, advertised addresses, zone, leader priority and pending role change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Member {
    /// Unique in the cluster, chosen by the operator.
    pub name: String,
    /// `host:port` of its peer listener, as the other members dial it.
    pub peer_addr: String,
    /// URL of its client listener, as clients outside reach it. Empty until the member has published it.
    pub client_url: String,
    /// Its zone (data centre); empty if none is set.
    pub zone: String,
    /// Its leader priority. Among eligible voters, one with the highest priority should lead. 0 is the lowest.
    pub priority: u8,
    /// The pending change of its role.
    pub wish: DesiredRole,
    /// The cluster's former members. One entry of the membership carries them all.
    #[doc(hidden)]
    pub former: Arc<[FormerMember]>,
}

/// A node that has left the cluster, or was left out by a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    pub(crate) name: String,
    /// The peer address at which it may return. `None` if an operator has removed or replaced it, which bars its name.
    pub(crate) returns_at: Option<String>,
}

/// The beginning of the placeholder name of an unstarted member. No [`Name`](super::Name) has a parenthesis.
const UNSTARTED: &str = "(unstarted-";

impl Member {
    /// The name of a witness, which is a voter without a node. Its `client_url` describes its store.
    pub(crate) const WITNESS_NAME: &str = "(witness)";

    pub(crate) fn is_witness(&self) -> bool {
        self.name == Self::WITNESS_NAME
    }

    /// A member that is added before its node runs, as etcd's clients do it.
    pub(crate) fn unstarted(id: NodeId, peer_addr: String, wish: DesiredRole) -> Self {
        Self { name: format!("{UNSTARTED}{id})"), peer_addr, wish, ..Self::default() }
    }

    /// Whether no node has joined as this member yet. Such a member never votes.
    pub(crate) fn is_unstarted(&self) -> bool {
        self.name.starts_with(UNSTARTED)
    }
}

/// A pending change of a member's role. It is replicated, so that a new leader continues it after a failover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DesiredRole {
    /// No change is pending.
    #[default]
    Stay,
    /// The learner is promoted to a voter as soon as it has caught up.
    Vote {
        /// The member that it replaces, in the same change.
        replaces: Option<NodeId>,
    },
    /// The member is to be removed from the cluster.
    Leave,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.peer_addr)
    }
}

impl Serialize for Member {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { name, peer_addr, client_url, zone, priority, wish, former } = self;
        let fields = (name, peer_addr, client_url, zone, priority, wish);
        let bytes = if former.is_empty() { postcard::to_vec(&fields) } else { postcard::to_vec(&(fields, former)) };
        serializer.serialize_bytes(&bytes.map_err(S::Error::custom)?)
    }
}

impl<'de> Deserialize<'de> for Member {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Bytes::deserialize(deserializer)?;
        read(&bytes).ok_or_else(|| D::Error::custom("a member's fields are invalid"))
    }
}

fn read(bytes: &[u8]) -> Option<Member> {
    let rest = &mut &bytes[..];
    Some(Member {
        name: field(rest)?,
        peer_addr: field(rest)?,
        client_url: field(rest)?,
        zone: field(rest)?,
        priority: field(rest)?,
        wish: field(rest)?,
        former: field(rest)?,
    })
}

/// Decodes the next field, or returns its default at the end of the input.
fn field<'a, T: Deserialize<'a> + Default>(rest: &mut &'a [u8]) -> Option<T> {
    if rest.is_empty() {
        return Some(T::default());
    }
    let (value, remaining) = postcard::take_from_bytes(rest).ok()?;
    *rest = remaining;
    Some(value)
}

/// A member in membership format 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberV1 {
    name: String,
    peer_addr: String,
    client_url: String,
    zone: String,
}

impl From<MemberV1> for Member {
    fn from(old: MemberV1) -> Self {
        let MemberV1 { name, peer_addr, client_url, zone } = old;
        Self { name, peer_addr, client_url, zone, ..Self::default() }
    }
}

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
    ///
    /// The list is part of the membership, so it changes in the same log entry. The first member's entry carries it. A
    /// leader of 0.4.0 drops it, and nothing that replicas compare depends on it.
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
    use proptest::prelude::*;

    use super::*;

    fn member() -> Member {
        Member {
            name: "n4".into(),
            peer_addr: "h4:7481".into(),
            client_url: "http://h4:7480".into(),
            zone: "dc2".into(),
            priority: 10,
            wish: DesiredRole::Vote { replaces: Some(NodeId::new(3)) },
            former: [FormerMember { name: "n9".into(), returns_at: None }].into(),
        }
    }

    #[test]
    fn a_member_round_trips() {
        for wish in [DesiredRole::Stay, DesiredRole::Vote { replaces: None }, member().wish, DesiredRole::Leave] {
            let member = Member { wish, ..member() };
            assert_eq!(postcard::from_bytes(&postcard::to_vec(&member).unwrap()), Ok(member));
        }
    }

    #[test]
    fn unknown_trailing_fields_are_ignored_and_missing_ones_get_defaults() {
        let mut bytes = postcard::to_vec(&member()).unwrap();
        let fields = bytes.split_off(1);
        let sealed = |fields: &[u8]| postcard::to_vec(&Bytes::copy_from_slice(fields)).unwrap();
        let later = [&fields[..], b"more"].concat();
        assert_eq!(postcard::from_bytes(&sealed(&later)), Ok(member()));
        // `priority` takes one byte, this `wish` three, and this `former` five.
        let earlier = &fields[..fields.len() - 9];
        let expected = Member { priority: 0, wish: DesiredRole::Stay, former: Arc::default(), ..member() };
        assert_eq!(postcard::from_bytes(&sealed(earlier)), Ok(expected));
        assert!(postcard::from_bytes::<Member>(&sealed(&fields[..fields.len() - 1])).is_err(), "cut within a field");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = postcard::from_bytes::<Member>(&bytes);
        }
    }

    type Members = BTreeMap<NodeId, Member>;

    fn listed_member(number: u64) -> Member {
        Member { name: format!("n{number}"), peer_addr: format!("h{number}:1"), ..Member::default() }
    }

    fn change(members: &Members, edit: impl FnOnce(&mut Members)) -> Members {
        let mut next = members.clone();
        edit(&mut next);
        FormerMember::carry_over(members.values(), &mut next);
        next
    }

    fn leave(members: &Members, number: u64, record: fn(&Member) -> FormerMember) -> Members {
        let leaving = Member {
            wish: DesiredRole::Leave,
            former: [record(&listed_member(number))].into(),
            ..listed_member(number)
        };
        let marked = change(members, |next| drop(next.insert(NodeId::new(number), leaving)));
        change(&marked, |next| drop(next.remove(&NodeId::new(number))))
    }

    #[test]
    fn a_record_outlasts_the_entry_that_carries_it_and_ends_when_its_name_is_a_member_again() {
        let members = (1..=4).map(|number| (NodeId::new(number), listed_member(number))).collect();
        let members = leave(&leave(&members, 1, FormerMember::barred), 2, FormerMember::returning);
        assert_eq!(FormerMember::find(&members, "n1"), Some(&FormerMember::barred(&listed_member(1))));
        assert_eq!(FormerMember::find(&members, "n2"), Some(&FormerMember::returning(&listed_member(2))));

        let members = change(&members, |next| drop(next.insert(NodeId::new(9), listed_member(1))));
        assert_eq!(FormerMember::find(&members, "n1"), None);
        let members = leave(&members, 2, FormerMember::barred);
        assert_eq!(FormerMember::find(&members, "n2"), Some(&FormerMember::barred(&listed_member(2))));
    }

    #[test]
    fn a_full_list_forgets_returning_members_before_barred_ones() {
        let mut members = leave(&[(NodeId::new(1), listed_member(1))].into(), 2, FormerMember::barred);
        for number in 3..3 + FORMER_MAX as u64 {
            members = leave(&members, number, FormerMember::returning);
        }
        let is_known = |name| FormerMember::find(&members, name).is_some();
        assert_eq!([is_known("n2"), is_known("n3"), is_known("n4")], [true, false, true]);
    }
}
