//! Changes of the membership, and the quorums of its voters.

pub(super) mod change;
pub(super) mod quorum;
pub(super) mod step;
