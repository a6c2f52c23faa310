//! Counts the voters in a stored membership, because a sole voter keeps a second copy of its values.
//!
//! `raft::store::membership` describes and writes the format.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;

use crate::codec::binary;
use crate::types::{LogPosition, Member, MemberV1, NodeId};

/// The newest format.
pub(crate) const MEMBERSHIP_VERSION: u8 = 2;

/// The previous format.
pub(crate) const MEMBERSHIP_VERSION_1: u8 = 1;

/// Why a membership can't be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// From a newer program.
    #[error("membership format {0} is newer than the newest this program knows ({MEMBERSHIP_VERSION})")]
    Newer(u8),
    /// Not a membership.
    #[error("the membership can't be decoded: {0}")]
    Malformed(String),
}

/// The entry that set a membership, its sets of voters, and its members.
type StoredFields<M> = (Option<LogPosition>, Vec<BTreeSet<NodeId>>, BTreeMap<NodeId, M>);

/// The number of voters, without a witness.
pub(crate) fn count_voters(membership: &[u8]) -> Result<usize, MembershipError> {
    match membership.split_first() {
        None => Ok(0),
        Some((&MEMBERSHIP_VERSION, body)) => count_in::<Member>(body),
        Some((&MEMBERSHIP_VERSION_1, body)) => count_in::<MemberV1>(body),
        Some((&version, _)) => Err(MembershipError::Newer(version)),
    }
}

fn count_in<M: DeserializeOwned + Into<Member>>(body: &[u8]) -> Result<usize, MembershipError> {
    let (_, sets, members): StoredFields<M> =
        binary::decode(body).map_err(|error| MembershipError::Malformed(error.to_string()))?;
    let voters = members.into_iter().filter(|(id, _)| sets.iter().any(|set| set.contains(id)));
    Ok(voters.map(|(_, member)| member.into()).filter(|member: &Member| !member.is_witness()).count())
}

#[cfg(test)]
pub(crate) fn with_voters(count: u64) -> bytes::Bytes {
    let members: BTreeMap<_, _> = (1..=count).map(|id| (NodeId::new(id), Member::default())).collect();
    let sets = Vec::from_iter((count > 0).then(|| members.keys().copied().collect()));
    let fields: StoredFields<Member> = (None, sets, members);
    postcard::serialize_with_flavor(&fields, vec![MEMBERSHIP_VERSION]).unwrap().into()
}
