//! Client calls for status, leadership and membership.
//!
//! [`Client::status`] describes the endpoint that responded, which need not be the first. Membership changes are safe
//! to repeat; a repeated removal reports that the member does not exist.

use http::{HeaderValue, Method, header};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::Call;
use super::{Answer, Client, Error};
use crate::types::{NodeId, Revision};
use crate::wire::{
    AddMemberRequest, ClusterReply, CompactReply, CompactRequest, LeaderReply, LeaderRequest, LevelReply, LevelRequest,
    MemberChangeReply, StatusReply, UpdateMemberRequest,
};

const JSON: HeaderValue = HeaderValue::from_static("application/json");

impl Client {
    /// How the node that answers sees itself.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn status(&self) -> Result<Answer<StatusReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/status".to_owned())).await?.json()
    }

    /// How the node that answers sees the group.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn cluster(&self) -> Result<Answer<ClusterReply>, Error> {
        self.call(Call::read(Method::GET, "/v1/cluster".to_owned())).await?.json()
    }

    /// Moves the leadership to a voter.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may have been moved or not.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<Answer<LeaderReply>, Error> {
        self.order("/v1/cluster/leader", &LeaderRequest { to: to.get() }).await
    }

    /// Raises the format level of the cluster; gives the one that it is at.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may have been raised or not.
    pub async fn raise_level(&self, level: u8) -> Result<Answer<LevelReply>, Error> {
        self.order("/v1/cluster/level", &LevelRequest { level }).await
    }

    /// Gives up history below a revision.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be given up or not.
    pub async fn compact(&self, revision: Revision) -> Result<Answer<CompactReply>, Error> {
        self.order("/v1/compact", &CompactRequest { revision: revision.get() }).await
    }

    async fn order<T: DeserializeOwned>(&self, target: &str, order: &impl Serialize) -> Result<Answer<T>, Error> {
        let body = serde_json::to_vec(order).map_err(|error| Error::Usage(error.to_string()))?;
        let call = Call::write(Method::POST, target.to_owned());
        self.call(call.header(header::CONTENT_TYPE, JSON).body(body.into())).await?.json()
    }

    /// Adds a node that runs and waits for it.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be a member or not.
    pub async fn add_member(
        &self,
        member: &AddMemberRequest,
        options: MemberOptions,
    ) -> Result<Answer<MemberChangeReply>, Error> {
        self.change_members(Method::POST, String::new(), options, Some(member)).await
    }

    /// Changes what is known of a member, or whether it votes.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be changed or not.
    pub async fn update_member(
        &self,
        id: NodeId,
        change: &UpdateMemberRequest,
        options: MemberOptions,
    ) -> Result<Answer<MemberChangeReply>, Error> {
        self.change_members(Method::PATCH, format!("/{id}"), options, Some(change)).await
    }

    /// Takes a member out.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be out or not.
    pub async fn remove_member(&self, id: NodeId, options: MemberOptions) -> Result<Answer<MemberChangeReply>, Error> {
        self.change_members(Method::DELETE, format!("/{id}"), options, None::<&()>).await
    }

    async fn change_members<T: Serialize>(
        &self,
        method: Method,
        member: String,
        options: MemberOptions,
        body: Option<&T>,
    ) -> Result<Answer<MemberChangeReply>, Error> {
        let MemberOptions { dry_run, force } = options;
        let target = format!("/v1/cluster/members{member}?dry_run={dry_run}&force={force}");
        let call = if dry_run { Call::read(method, target) } else { Call::write(method, target) };
        let call = match body.map(serde_json::to_vec).transpose().map_err(|error| Error::Usage(error.to_string()))? {
            Some(body) => call.header(header::CONTENT_TYPE, JSON).body(body.into()),
            None => call,
        };
        self.call(call).await?.json()
    }
}

/// How the members are to be changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemberOptions {
    /// Only report what would happen.
    pub dry_run: bool,
    /// Also where too few voters would be reachable.
    pub force: bool,
}
