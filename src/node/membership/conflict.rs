//! The refusals of a membership change that a caller must distinguish.
//!
//! Members send them as the text of `MemberError::Conflict`. Only this file writes and reads those texts.

use super::MemberError;
use crate::types::{ClusterId, NodeId};

const OTHER_CLUSTER: &str = "the request is for cluster";
const WAS_REMOVED: &str = "of this cluster and has been removed";

const NOT_ADMITTED: &str = "is not admitted to the cluster";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConflictKind {
    /// A node of another cluster has responded. That says nothing about the request.
    OtherCluster,
    /// The joining node has the id of a removed member.
    Removed,
    /// The joining node must wait for an operator.
    NotAdmitted,
}

impl ConflictKind {
    /// `None` for any other error.
    pub(super) fn of(error: &MemberError) -> Option<Self> {
        match error {
            MemberError::Conflict(why) if why.starts_with(OTHER_CLUSTER) => Some(Self::OtherCluster),
            MemberError::Conflict(why) if why.contains(WAS_REMOVED) => Some(Self::Removed),
            MemberError::Conflict(why) if why.contains(NOT_ADMITTED) => Some(Self::NotAdmitted),
            _ => None,
        }
    }
}

/// The text for [`ConflictKind::OtherCluster`].
pub(super) fn other_cluster(theirs: ClusterId, ours: ClusterId) -> String {
    format!("{OTHER_CLUSTER} {theirs}, this is cluster {ours}; nothing was changed")
}

/// The text for [`ConflictKind::Removed`].
pub(super) fn was_removed(name: &str, id: NodeId) -> String {
    format!("{name} was member {id} {WAS_REMOVED}; ids are never reused, so give it an empty directory")
}

/// The text for [`ConflictKind::NotAdmitted`].
pub(super) fn not_admitted(name: &str, why: &str) -> String {
    format!("{name} {NOT_ADMITTED}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conflict_with_the_released_words_has_a_kind() {
        let removed = was_removed("n3", NodeId::new(1_004));
        for (error, expected) in [
            (
                MemberError::Conflict(other_cluster(ClusterId::new(7), ClusterId::new(8))),
                Some(ConflictKind::OtherCluster),
            ),
            (MemberError::Conflict(removed.clone()), Some(ConflictKind::Removed)),
            (MemberError::Conflict("the directory of n3 belongs to cluster 8".to_owned()), None),
            (MemberError::Unreachable(removed), None),
        ] {
            assert_eq!(ConflictKind::of(&error), expected, "{error}");
        }
    }
}
