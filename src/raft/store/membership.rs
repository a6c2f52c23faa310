//! The stored encoding of a membership, which `state` and snapshot files keep as opaque bytes.
//!
//! ```text
//! version (1) | postcard of openraft's StoredMembership
//! ```
//!
//! In format 1, members have no priority and no pending change. Empty bytes mean that there is no membership yet. A
//! newer format is rejected.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::binary;
use crate::raft::types::{LeaderId, Membership, Snapshot, SnapshotMeta, StoredMembership};
use crate::replica::membership::{MEMBERSHIP_VERSION, MEMBERSHIP_VERSION_1, MembershipError};
use crate::replica::snapshot_store::SnapshotHandle;
use crate::types::{MemberV1, NodeId};

/// Encodes a membership.
pub(in crate::raft) fn encode_membership(membership: &StoredMembership) -> Bytes {
    let out = postcard::serialize_with_flavor(membership, vec![MEMBERSHIP_VERSION]);
    Bytes::from(out.expect("serializing plain data into a vector can't fail"))
}

/// Decodes a membership; empty bytes are the empty one.
///
/// # Errors
/// [`MembershipError`].
pub(in crate::raft) fn decode_membership(bytes: &[u8]) -> Result<StoredMembership, MembershipError> {
    let malformed = |error: binary::DecodeError| MembershipError::Malformed(error.to_string());
    match bytes.split_first() {
        None => Ok(StoredMembership::default()),
        Some((&MEMBERSHIP_VERSION, body)) => binary::decode(body).map_err(malformed),
        Some((&MEMBERSHIP_VERSION_1, body)) => {
            let old: openraft::StoredMembership<LeaderId, openraft::Membership<NodeId, MemberV1>> =
                binary::decode(body).map_err(malformed)?;
            Ok(StoredMembership::new(*old.log_id(), of_v1(old.membership())?))
        }
        Some((&version, _)) => Err(MembershipError::Newer(version)),
    }
}

/// A snapshot with its header, as openraft's type.
pub(in crate::raft) fn as_openraft(snapshot: SnapshotHandle) -> std::io::Result<Snapshot<SnapshotHandle>> {
    let last_membership = decode_membership(&snapshot.meta().membership).map_err(std::io::Error::other)?;
    let meta = SnapshotMeta { last_log_id: snapshot.meta().position.map(Into::into), last_membership };
    Ok(Snapshot { meta, snapshot })
}

/// Converts a membership of format 1 to the current format.
///
/// # Errors
/// [`MembershipError::Malformed`] if a voter is not a member.
pub(in crate::raft) fn of_v1(old: &openraft::Membership<NodeId, MemberV1>) -> Result<Membership, MembershipError> {
    let nodes: BTreeMap<_, _> = old.nodes().map(|(id, member)| (*id, member.clone().into())).collect();
    let new = Membership::new(old.get_joint_config().clone(), nodes);
    new.map_err(|error| MembershipError::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LogId;
    use crate::types::{Member, Term};

    fn membership() -> StoredMembership {
        let member = |name: &str| Member { name: name.into(), peer_addr: format!("{name}:7481"), ..Member::default() };
        let nodes = BTreeMap::from([(NodeId::new(1), member("a")), (NodeId::new(2), member("b"))]);
        let voters = nodes.keys().copied().collect();
        let leader_id = LeaderId { term: Term::new(3), node_id: NodeId::new(1) };
        let membership = Membership::new(vec![voters], nodes).unwrap();
        StoredMembership::new(Some(LogId { leader_id, index: 9 }), membership)
    }

    #[test]
    fn a_membership_round_trips() {
        assert_eq!(decode_membership(&encode_membership(&membership())).unwrap(), membership());
        assert_eq!(decode_membership(b"").unwrap(), StoredMembership::default());
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable() {
        let old = b"\x01\x01\x03\x01\x09\x01\x02\x01\x02\x02\x01\x01a\x06a:7481\0\0\x02\x01b\x06b:7481\0\0";
        assert_eq!(decode_membership(old).unwrap(), membership());
    }

    #[test]
    fn the_bytes_of_format_two_stay_readable() {
        let now =
            b"\x02\x01\x03\x01\x09\x01\x02\x01\x02\x02\x01\x0d\x01a\x06a:7481\0\0\0\0\x02\x0d\x01b\x06b:7481\0\0\0\0";
        assert_eq!(encode_membership(&membership()), &now[..]);
        assert_eq!(decode_membership(now).unwrap(), membership());
        assert!(matches!(decode_membership(b"\x09"), Err(MembershipError::Newer(9))));
    }
}
