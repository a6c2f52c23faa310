//! Client calls for status, leadership, membership, bootstrap, verification, and the recent events and metrics.
//!
//! [`Client::status`] describes the endpoint that responded, which need not be the first. Membership changes are safe
//! to repeat; a repeated removal reports that the member does not exist.

use std::time::Duration;

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::Call;
use super::{Client, Error, Response};
use crate::types::{NodeId, Revision};
use crate::wire::{
    AddMemberRequest, AddWitnessRequest, BootstrapReply, BootstrapRequest, ClusterEventsReply, ClusterOverview,
    ClusterReply, CompactReply, CompactRequest, LeaderReply, LeaderRequest, LevelReply, LevelRequest,
    MemberChangeReply, SeriesReply, StatusReply, TransferPreview, UpdateMemberRequest, VerifyReply,
};

impl Client {
    /// The status of the node that responds.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn status(&self) -> Result<Response<StatusReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/status".to_owned())).await?.json()
    }

    /// The status of the cluster and its members.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster(&self) -> Result<Response<ClusterReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/cluster".to_owned())).await?.json()
    }

    /// [`Self::cluster`], with the zones and the witness.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster_overview(&self) -> Result<Response<ClusterOverview>, Error> {
        self.call(Call::read(Method::GET, "/v1/cluster".to_owned())).await?.json()
    }

    /// Transfers the leadership to a voter.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<Response<LeaderReply>, Error> {
        self.post_json("/v1/cluster/leader", &LeaderRequest { to: to.get() }).await
    }

    /// Checks a transfer of the leadership, and changes nothing.
    ///
    /// # Errors
    /// [`Error`], as the transfer would fail.
    pub async fn preview_leadership_transfer(&self, to: NodeId) -> Result<Response<TransferPreview>, Error> {
        let call = Call::read(Method::POST, "/v1/cluster/leader?dry_run=true".to_owned());
        self.call(call.json(&LeaderRequest { to: to.get() })?).await?.json()
    }

    /// Raises the format level of the cluster, and returns the current level.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn raise_level(&self, level: u8) -> Result<Response<LevelReply>, Error> {
        self.post_json("/v1/cluster/level", &LevelRequest { level }).await
    }

    /// Compacts the history below a revision.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn compact(&self, revision: Revision) -> Result<Response<CompactReply>, Error> {
        self.post_json("/v1/compact", &CompactRequest { revision: revision.get() }).await
    }

    async fn post_json<T: DeserializeOwned>(
        &self,
        target: &str,
        request: &impl Serialize,
    ) -> Result<Response<T>, Error> {
        self.call(Call::write(Method::POST, target.to_owned()).json(request)?).await?.json()
    }

    /// Adds a member. The node must be running, with an empty directory and `--join`.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn add_member(
        &self,
        member: &AddMemberRequest,
        options: MemberOptions,
    ) -> Result<Response<MemberChangeReply>, Error> {
        self.change_members(Method::POST, String::new(), options, Some(member)).await
    }

    /// Adds or replaces the witness. [`Self::remove_member`] removes it.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn add_witness(
        &self,
        witness: &AddWitnessRequest,
        dry_run: bool,
    ) -> Result<Response<MemberChangeReply>, Error> {
        self.post_json(&format!("/v1/cluster/witness?dry_run={dry_run}"), witness).await
    }

    /// Changes a member's name, addresses, zone, priority or role.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn update_member(
        &self,
        id: NodeId,
        change: &UpdateMemberRequest,
        options: MemberOptions,
    ) -> Result<Response<MemberChangeReply>, Error> {
        self.change_members(Method::PATCH, format!("/{id}"), options, Some(change)).await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] the change may have been applied.
    pub async fn remove_member(
        &self,
        id: NodeId,
        options: MemberOptions,
    ) -> Result<Response<MemberChangeReply>, Error> {
        self.change_members(Method::DELETE, format!("/{id}"), options, None::<&()>).await
    }

    async fn change_members<T: Serialize>(
        &self,
        method: Method,
        member: String,
        options: MemberOptions,
        body: Option<&T>,
    ) -> Result<Response<MemberChangeReply>, Error> {
        let MemberOptions { dry_run, force } = options;
        let target = format!("/v1/cluster/members{member}?dry_run={dry_run}&force={force}");
        let call = if dry_run { Call::read(method, target) } else { Call::write(method, target) };
        let call = if let Some(body) = body { call.json(body)? } else { call };
        self.call(call).await?.json()
    }
}

/// The options of a membership change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemberOptions {
    /// Only report what would happen.
    pub dry_run: bool,
    /// Make the change even if too few voters would be reachable.
    pub force: bool,
}

const PATH: &str = "/v1/cluster/bootstrap";

impl Client {
    /// Whether the node that responds waits for a bootstrap.
    pub(crate) async fn bootstrap_status(&self) -> Result<Response<BootstrapReply>, Error> {
        self.call(Call::read(Method::GET, PATH.to_owned())).await?.json()
    }

    /// Asks the node that responds to take part in a bootstrap. After [`Error::OutcomeUnknown`] it is safe to repeat.
    pub(crate) async fn request_bootstrap(
        &self,
        request: &BootstrapRequest,
    ) -> Result<Response<BootstrapReply>, Error> {
        self.post_json(PATH, request).await
    }

    /// The recent elections, membership changes and alarms, newest first. It needs no leader.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster_events(&self) -> Result<Response<ClusterEventsReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/cluster/events".to_owned())).await?.json()
    }

    /// The throughput, latency and disk usage of all members within `window`, which is at most an hour. `None` means an
    /// hour. It needs no leader.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster_series(&self, window: Option<Duration>) -> Result<Response<SeriesReply>, Error> {
        let query = window.map(|window| format!("?window={}ms", window.as_millis())).unwrap_or_default();
        self.call(Call::read(Method::GET, format!("/v1/cluster/series{query}"))).await?.json()
    }

    /// The verification status of all members.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn verify_status(&self) -> Result<Response<VerifyReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/verify".to_owned())).await?.json()
    }

    /// Starts a scrub on all members, at full speed unless `throttled`. Poll [`Self::verify_status`] until no member is
    /// `pending`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn start_verify(&self, throttled: bool) -> Result<Response<VerifyReply>, Error> {
        self.call(Call::read(Method::POST, format!("/v1/verify?throttled={throttled}"))).await?.json()
    }
}
