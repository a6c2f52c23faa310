//! What is stored about a witness: its location in the membership, and its record in the bucket.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::raft::membership::quorum::witness_of;
use crate::raft::types::{LeaderId, LogId, StoredMembership};
use crate::types::{LogIndex, LogPosition, Member, NodeId, Term};

/// Where a witness keeps its objects. It has no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WitnessLocation {
    pub(crate) url: String,
    /// The settings of the store, in the JSON form of a backup target.
    pub(crate) declaration: String,
    /// The folder below the URL. It is random, so that no two witnesses share one.
    pub(crate) folder: String,
}

impl WitnessLocation {
    pub(crate) fn to_member(&self) -> Member {
        let client_url = serde_json::to_string(self).expect("serializing strings can't fail");
        Member { name: Member::WITNESS_NAME.to_owned(), client_url, ..Member::default() }
    }

    /// `None` for a member that stores data.
    pub(crate) fn from_member(member: &Member) -> Option<Self> {
        member.is_witness().then(|| serde_json::from_str(&member.client_url).ok())?
    }

    /// The witness that votes in this membership.
    pub(in crate::raft) fn of(membership: &StoredMembership) -> Option<(NodeId, Self)> {
        let id = witness_of(membership)?;
        Some((id, Self::from_member(membership.membership().get_node(&id)?)?))
    }
}

/// The durable state of a witness.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The term and the member id of its vote.
    pub(super) vote: (Term, NodeId),
    /// A candidate's log must reach this entry.
    pub(super) floor: Option<LogPosition>,
    /// The members that have every entry which the witness acknowledges (R). Empty unless the witness is engaged.
    pub(super) replicas: BTreeSet<NodeId>,
}

/// No log reaches this floor, and no write lowers a floor.
const FENCE_FLOOR: LogPosition = LogPosition { term: Term::new(u64::MAX), leader: NodeId::ZERO, index: LogIndex::ZERO };

impl Record {
    /// A record that accepts no candidate (W10). Its replica is no member, so an older version without a leader
    /// reports that it can't be elected.
    pub(super) fn fence(term: Term) -> Self {
        Self { vote: (term, NodeId::ZERO), floor: Some(FENCE_FLOOR), replicas: [NodeId::ZERO].into() }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.floor == Some(FENCE_FLOOR)
    }

    pub(super) fn raise_floor(&mut self, entry: LogId) {
        self.floor = self.floor.max(Some(entry.into()));
    }

    pub(super) fn vote(&self) -> LeaderId {
        LeaderId { term: self.vote.0, node_id: self.vote.1 }
    }

    pub(super) fn is_engaged(&self) -> bool {
        !self.replicas.is_empty()
    }

    /// Whether the witness's vote counts for a candidate that is this member, or has this member's vote (W7).
    pub(super) fn trusts(&self, member: NodeId) -> bool {
        !self.is_engaged() || self.replicas.contains(&member)
    }

    /// Whether the witness may vote for a candidate whose log ends at `last` (W7).
    pub(super) fn accepts(&self, last: Option<LogId>) -> bool {
        last >= self.floor.map(LogId::from)
    }
}

/// What one member knows about the witness.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WitnessReport {
    /// The number of the newest object that the member has seen.
    pub(crate) number: Option<u64>,
    /// The members that are sure to have all acknowledged writes. Empty unless the witness is engaged.
    pub(crate) replicas: BTreeSet<NodeId>,
    /// Whether the member leads, and commits with the witness.
    pub(crate) is_counted: bool,
    pub(crate) error: Option<WitnessError>,
}

/// Why a member can't use the witness. Every release sends it as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "String", into = "String")]
pub(crate) enum WitnessError {
    /// The store fails, or its series must not be continued.
    #[error("{0}")]
    Store(String),
    /// The member gets no vote although the store works.
    #[error("{}", ROLLED_BACK)]
    RolledBack,
}

const ROLLED_BACK: &str = "the member was rolled back";

impl From<String> for WitnessError {
    fn from(text: String) -> Self {
        if text == ROLLED_BACK { Self::RolledBack } else { Self::Store(text) }
    }
}

impl From<WitnessError> for String {
    fn from(error: WitnessError) -> Self {
        error.to_string()
    }
}

impl WitnessReport {
    /// The error, if the store is its cause.
    pub(crate) fn store_error(&self) -> Option<&str> {
        match self.error.as_ref()? {
            WitnessError::Store(why) => Some(why.as_str()),
            WitnessError::RolledBack => None,
        }
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.number.is_some() && self.error.is_none()
    }

    /// Whether these members can count on the witness for a quorum.
    pub(crate) fn supports(&self, members: &BTreeSet<NodeId>) -> bool {
        self.supports_without_store(members)
            || (self.is_reachable() && (self.replicas.is_empty() || !self.replicas.is_disjoint(members)))
    }

    /// An engagement that is counted needs the store only when it changes.
    pub(crate) fn supports_without_store(&self, members: &BTreeSet<NodeId>) -> bool {
        self.is_counted && !self.replicas.is_empty() && self.replicas.is_subset(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_sent_as_the_text_that_releases_use() {
        for (text, error) in [
            ("the member was rolled back", WitnessError::RolledBack),
            ("timeout", WitnessError::Store("timeout".to_owned())),
        ] {
            let bytes = postcard::serialize_with_flavor(text, Vec::new()).unwrap();
            assert_eq!(postcard::from_bytes::<WitnessError>(&bytes).unwrap(), error);
            assert_eq!(postcard::serialize_with_flavor(&error, Vec::new()).unwrap(), bytes);
        }
    }
}
