//! The methods of [`Node`] for replica verification. Each forwards to `verify`.

use crate::clock::Instant;
use crate::node::verify::Confirmation;
use crate::node::{DigestScope, Node, ReadError, ReplicaStatus, ScrubSpeed};
use crate::state::Digest;
use crate::types::NodeId;

/// Replica verification.
impl Node {
    /// The status of all members, after starting a scrub on each if `start` is set. `None` for one that does not
    /// answer.
    pub(crate) async fn verify_replicas(
        &self,
        start: Option<ScrubSpeed>,
    ) -> Result<Vec<(NodeId, Option<ReplicaStatus>)>, ReadError> {
        Ok(self.0.context.member_part(&self.0.verifier).map_err(ReadError::NotReady)?.cluster_status(start).await)
    }

    /// Returns `true` once a majority of the voters confirms the digest, and `false` if no other replica can be asked.
    /// Fails if the digest is disputed, or too few voters answer.
    pub(crate) async fn confirm_digest(
        &self,
        scope: DigestScope,
        digest: &Digest,
        deadline: Instant,
    ) -> Result<bool, ReadError> {
        let verifier = self.0.context.member_part(&self.0.verifier).map_err(ReadError::NotReady)?;
        let reason = match tokio::time::timeout_at(deadline, verifier.confirm_digest(scope, digest)).await {
            Ok(Confirmation::Confirmed) => return Ok(true),
            Ok(Confirmation::Impossible) => return Ok(false),
            Ok(Confirmation::Disputed) => "these keys differ between its replica and another; run 'quorate verify'",
            Ok(Confirmation::Unanswered) | Err(_) => "no majority of the voters has confirmed the digest; try again",
        };
        Err(ReadError::NotReady(reason.to_owned()))
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.0.context.started().is_some_and(|raft| raft.integrity().condition().is_quarantined())
    }

    /// Fails while this replica is quarantined, or its state is not loaded. Cheap.
    pub(crate) fn check_not_quarantined(&self) -> Result<(), ReadError> {
        self.0.context.check_not_quarantined().map_err(ReadError::NotReady)
    }

    /// As [`Self::confirm_permissions`], for a request that a quarantined node serves too.
    pub(crate) async fn confirm_permissions_in_quarantine(&self, deadline: Instant) -> Result<(), ReadError> {
        self.0.auth.confirm_permissions(deadline).await
    }
}
