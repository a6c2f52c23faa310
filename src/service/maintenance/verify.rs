//! Replica verification, for administrators: its reports name keys.
//!
//! A quarantined node serves these requests too, so that an operator can follow its repair.

use super::MaintenanceService;
use crate::clock::Instant;
use crate::node::{DigestScope, ReplicaStatus, ScrubSpeed};
use crate::service::{Request, ServiceError};
use crate::state::Digest;
use crate::types::NodeId;

impl MaintenanceService {
    /// Has other replicas confirm a digest that the caller was authorized to read. `false` if there are none to ask.
    pub(crate) async fn confirm_digest(
        &self,
        scope: DigestScope,
        digest: &Digest,
        deadline: Instant,
    ) -> Result<bool, ServiceError> {
        Ok(self.context.node.confirm_digest(scope, digest, deadline).await?)
    }

    /// The members with their names and their status, after starting a scrub on each if a speed is given.
    pub(crate) async fn verify_replicas(
        &self,
        request: Request<Option<ScrubSpeed>>,
    ) -> Result<Vec<(NodeId, String, Option<ReplicaStatus>)>, ServiceError> {
        let Request { caller, deadline, operation: start } = request;
        self.context.node.confirm_permissions_in_quarantine(deadline).await?;
        self.context.check_admin(&caller)?;
        if start.is_some() {
            self.context.check_setup_secret(&caller)?;
        }
        let members = self.context.node.verify_replicas(start).await?;
        // The permission may have been revoked while the members were asked.
        self.context.check_admin(&caller)?;
        Ok(members.into_iter().map(|(id, status)| (id, self.context.node.member(id).name, status)).collect())
    }
}
