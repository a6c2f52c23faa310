//! Compaction, replica verification, and hashes of the whole store.
//!
//! The hashes are for administrators: the difference of two hashes confirms a guessed value.
//!
//! Verification is for administrators too, because its reports name keys. A quarantined node serves it, so that an
//! operator can follow its repair.

use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::context::Context;
use super::{Freshness, Request, ServiceError};
use crate::clock::Instant;
use crate::node::{DigestScope, ReadError, ReplicaStatus, ScrubSpeed};
use crate::state::Digest;
use crate::types::{KeyRange, NodeId, Revision};

/// A hash is computed in steps of at most this many keys and bytes, so that other scans get their turn.
const STEP_KEYS: usize = 10_000;
const STEP_BYTES: usize = 16 * 1024 * 1024;

/// The hash of all keys and values at one revision. It is the same on every member.
pub(crate) struct KeysHash {
    pub(crate) hash: u64,
    pub(crate) revision: Revision,
    /// History below this revision is compacted.
    pub(crate) compacted: Revision,
}

/// Compacts, hashes and verifies the store.
pub(crate) struct MaintenanceService {
    pub(super) context: Arc<Context>,
}

impl MaintenanceService {
    /// Authorizes an admin request that changes nothing.
    pub(crate) async fn authorize_maintenance(&self, request: Request<()>) -> Result<(), ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await
    }

    /// The hash of this node's whole state, with history and internal records, and the revision of that state.
    pub(crate) async fn state_hash(&self, request: Request<()>) -> Result<(u128, Revision), ServiceError> {
        let status = self.context.node.status_without_sizes();
        self.context.check_serves_keys()?;
        self.authorize_maintenance(request).await?;
        let hash = u128::from_str_radix(&status.state_hash, 16);
        Ok((hash.map_err(|_| ReadError::NotReady("it is starting".to_owned()))?, status.revision))
    }

    /// Hashes all keys and values at a revision; at the newest by default.
    pub(crate) async fn keys_hash(&self, request: Request<Option<Revision>>) -> Result<KeysHash, ServiceError> {
        let Request { caller, deadline, operation: at_revision } = request;
        let read = self.context.node.read(Freshness { at_revision, ..Freshness::default() }.options(deadline)).await;
        // Authorize before returning a read error, because the error discloses revisions.
        self.context.check_serves_keys()?;
        self.context.check_admin(&caller)?;
        let view = read?.view;
        let mut hasher = Box::new(Xxh3::new());
        let mut rest = Some(KeyRange::all());
        while let Some(range) = rest {
            let view = view.clone();
            let step =
                move || view.digest(&range, 0, STEP_KEYS, STEP_BYTES).map_err(|error| ReadError::from(error).into());
            let digest = self.context.scan::<_, ServiceError>(Some(deadline), step).await?;
            hasher.update(&digest.hash.to_le_bytes());
            rest = digest.last.and_then(|last| KeyRange::new([last.as_ref(), &[0_u8][..]].concat(), None).ok());
        }
        let compacted = self.context.node.status_without_sizes().compacted_revision;
        Ok(KeysHash { hash: hasher.digest(), revision: view.revision(), compacted })
    }

    /// Compacts the history below a revision. Returns the oldest revision that can be read.
    pub(crate) async fn compact(&self, request: Request<Revision>) -> Result<Revision, ServiceError> {
        let Request { caller, deadline, operation: revision } = request;
        Ok(self.context.authorize_change(&caller, deadline).await?.compact(revision, deadline).await?)
    }

    /// Like [`Self::compact`], but rejects a revision that is already compacted. Returns the newest revision.
    pub(crate) async fn compact_once(&self, request: Request<Revision>) -> Result<Revision, ServiceError> {
        let Request { caller, deadline, operation: revision } = request;
        self.context.authorize_change(&caller, deadline).await?.compact_once(revision, deadline).await?;
        Ok(self.context.node.revision().max(revision))
    }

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
        self.context.node.auth().confirm_permissions(deadline).await?;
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
