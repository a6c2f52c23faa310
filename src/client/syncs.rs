//! Client calls for syncs: mirrors of another cluster, and feeds to a sink.
//!
//! Creating a sync is idempotent. A write to mirrored keys fails with [`Error::Refused`].

use http::Method;
use percent_encoding::percent_encode;

use super::call::Call;
use super::kv::SEGMENT;
use super::{Client, Error, Response};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{Key, LeaseId, Name, Revision};
use crate::wire::{LeaderSyncsReply, LeaseReply, LeasesReply, StandbyReply, SyncDeclaration, SyncInfo, SyncsReply};

/// An action on a mirror or feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncAction {
    /// Stop replicating until the sync is resumed.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Compare all keys with the source, and repair the differences.
    Verify,
    /// Switch roles: this cluster becomes the source, and the old source becomes its mirror.
    Switch,
    /// End the mirror at its current position, and make its keys writable.
    Promote,
}

impl SyncAction {
    fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Verify => "verify",
            Self::Switch => "switch",
            Self::Promote => "promote",
        }
    }
}

impl Client {
    /// All syncs.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn syncs(&self) -> Result<Response<SyncsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/syncs".to_owned())).await?.json()
    }

    /// All syncs, with the lag and the errors that only the leader knows. Any endpoint serves it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn syncs_at_leader(&self) -> Result<Response<LeaderSyncsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/syncs?view=leader".to_owned())).await?.json()
    }

    /// Creates a mirror of another cluster, or a feed to a sink. `overwrites` allows existing keys, and replaces a sync
    /// of this name for the same keys. `is_paused` creates it paused, so that it only blocks other writers.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn put_sync(
        &self,
        name: &Name,
        declaration: &SyncDeclaration,
        overwrites: bool,
        is_paused: bool,
    ) -> Result<Response<SyncInfo>, Error> {
        self.declare_sync(name, declaration, overwrites, is_paused, false).await
    }

    /// As [`Self::put_sync`]. With `copies_users`, the mirror also copies the users of its source.
    pub(crate) async fn declare_sync(
        &self,
        name: &Name,
        declaration: &SyncDeclaration,
        overwrites: bool,
        is_paused: bool,
        copies_users: bool,
    ) -> Result<Response<SyncInfo>, Error> {
        let query = format!("overwrite={overwrites}&paused={is_paused}&copy_users={copies_users}");
        let call = Call::write(Method::PUT, format!("/v1/syncs/{name}?{query}"));
        self.call(call.json(declaration)?).await?.json()
    }

    /// Deletes a sync and returns its last status.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn remove_sync(&self, name: &Name) -> Result<Response<SyncInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("/v1/syncs/{name}"))).await?.json()
    }

    /// Pauses, resumes, verifies, switches or promotes a sync.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn control_sync(&self, name: &Name, action: SyncAction) -> Result<Response<SyncInfo>, Error> {
        self.call(Call::write(Method::POST, format!("/v1/syncs/{name}/{}", action.as_str()))).await?.json()
    }

    /// Starts a switchover with `force=true`, which only a node with 0.4.0 below format level 12 needs.
    ///
    /// # Errors
    /// As [`Self::control_sync`].
    pub async fn force_switch(&self, name: &Name) -> Result<Response<SyncInfo>, Error> {
        self.call(Call::write(Method::POST, format!("/v1/syncs/{name}/switch?force=true"))).await?.json()
    }

    /// Makes a mirror copy the users of its source, or stop that.
    pub(crate) async fn set_copying_users(&self, name: &Name, copies: bool) -> Result<Response<SyncInfo>, Error> {
        let action = if copies { "copy-users" } else { "stop-copying-users" };
        self.call(Call::write(Method::POST, format!("/v1/syncs/{name}/{action}"))).await?.json()
    }

    /// Whether the applications of a mirror's source could use this cluster after a switchover or a failover.
    pub(crate) async fn standby(&self, name: &str) -> Result<StandbyReply, Error> {
        let target = format!("/v1/syncs/{}/standby", percent_encode(name.as_bytes(), SEGMENT));
        Ok(self.call(Call::read(Method::GET, target)).await?.json()?.value)
    }

    /// Checks that the cluster could run a sync, without adding it.
    pub(crate) async fn check_sync(
        &self,
        name: &Name,
        declaration: &SyncDeclaration,
        copies_users: bool,
    ) -> Result<(), Error> {
        let call = Call::read(Method::PUT, format!("/v1/syncs/{name}?dry_run=true&copy_users={copies_users}"));
        self.call(call.json(declaration)?).await.map(drop)
    }

    /// Removes a sync only if it is paused.
    pub(crate) async fn remove_paused_sync(&self, name: &Name) -> Result<(), Error> {
        self.call(Call::write(Method::DELETE, format!("/v1/syncs/{name}?if_paused=true"))).await.map(drop)
    }

    /// A linearizable read that needs no permission and reads no key. Returns the revision.
    pub(crate) async fn read_barrier(&self) -> Result<Revision, Error> {
        // List the leases after the largest id. Only the response's revision is used.
        let target = format!("/v1/leases?after={JSON_INTEGER_MAX}&limit=1");
        Ok(self.call(Call::read(Method::GET, target)).await?.json::<LeasesReply>()?.revision)
    }

    /// Makes the next call go to a member that has a leader, if there is one. For callers that poll a member's local state, which
    /// a member that is cut off still serves.
    pub(crate) async fn leave_leaderless_member(&self) {
        if self.inner.endpoints.len() > 1 && self.status().await.is_ok_and(|status| status.value.leader.is_none()) {
            let _ = self.read_barrier().await;
        }
    }

    /// The TTL in seconds of the lease that a key is attached to. Permission to read the key is enough.
    pub(crate) async fn lease_ttl(&self, lease: LeaseId, key: &Key) -> Result<u64, Error> {
        let target = format!("/v1/leases/{lease}?key={}", percent_encode(key.as_ref(), SEGMENT));
        Ok(self.call(Call::read(Method::GET, target)).await?.json::<LeaseReply>()?.value.ttl_seconds)
    }
}
