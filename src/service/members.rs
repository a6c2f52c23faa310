//! Bootstrap, membership, leadership transfer and the format level.
//!
//! Listing and promotion follow the rules that etcd's clients expect. A member that is being removed is no longer
//! listed. A learner is promoted only if it has caught up.
//!
//! A node that waits for a bootstrap has no users yet, so only the setup secret authorizes that request. A node without
//! one never bootstraps.

use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::monitoring::MonitoringService;
use super::{Caller, Freshness, Request, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{
    BootstrapStatus, Change, ChangeOptions, ChangeOutcome, MemberError, MemberPatch, NewBootstrap, TransferError,
    TransferOutcome, TransferPreview,
};
use crate::state::Level;
use crate::types::{DesiredRole, Member, NodeId};

/// The pause before a change is tried again while another is in progress.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// A member, as this node knows it.
pub(crate) struct ListedMember {
    pub(crate) id: NodeId,
    pub(crate) member: Member,
    /// Whether it has no vote, and gets none unless it is promoted.
    pub(crate) is_learner: bool,
}

/// Why a member is not promoted.
pub(crate) enum PromoteError {
    UnknownMember,
    AlreadyVoter,
    Behind,
}

/// The operations on the members of the cluster.
pub(crate) struct MemberService {
    pub(super) context: Arc<Context>,
    pub(super) monitoring: Arc<MonitoringService>,
}

impl MemberService {
    /// The members. Without `is_linearizable` no other node is asked.
    pub(crate) async fn list(&self, request: Request<bool>) -> Result<Vec<ListedMember>, ServiceError> {
        let Request { caller, deadline, operation: is_linearizable } = request;
        if is_linearizable {
            self.context.node.read(Freshness::default().options(deadline)).await?;
        }
        self.local_members(&caller)
    }

    /// The scheme of the members' peer URLs.
    pub(crate) fn peer_scheme(&self) -> &'static str {
        self.context.node.peer_scheme()
    }

    fn local_members(&self, caller: &Caller) -> Result<Vec<ListedMember>, ServiceError> {
        let roster = self.context.node.roster()?;
        self.context.check_known(caller)?;
        let staying = roster.members.into_iter().filter(|(_, member)| member.wish != DesiredRole::Leave);
        let listed = |(id, member): (NodeId, Member)| {
            let is_learner = !roster.voters.contains(&id) && member.wish == DesiredRole::Stay;
            ListedMember { id, member, is_learner }
        };
        Ok(staying.map(listed).collect())
    }

    /// Changes a member, after any change in progress has ended. Returns its id, and the members after the change.
    pub(crate) async fn change_member(
        &self,
        request: Request<Change>,
    ) -> Result<(Option<NodeId>, Vec<ListedMember>), ServiceError> {
        let Request { caller, deadline, operation: change } = request;
        let before = self.local_members(&caller)?;
        let new_address = match &change {
            Change::Add(new) => Some(&new.peer_addr),
            Change::Update(_, patch) => patch.peer_addr.as_ref(),
            Change::Remove(_) => None,
        };
        if let Some(address) = new_address {
            self.await_removal_at(address, deadline).await?;
        }
        let force = self.context.etcd.member_updates && new_address.is_some() && matches!(change, Change::Update(..));
        let outcome = loop {
            let operation = (&change, ChangeOptions { force, ..ChangeOptions::default() });
            match self.change_members(Request { caller: caller.clone(), deadline, operation }).await {
                Err(ServiceError::Member(MemberError::Busy)) if clock::now() + 2 * BUSY_PAUSE < deadline => {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                outcome => break outcome?,
            }
        };
        // The change has succeeded, even if it removed this node, which then no longer knows the members.
        let mut members = self.local_members(&caller).unwrap_or(before);
        members.retain(|listed| change != Change::Remove(listed.id));
        // A node that is no longer called at its old address does not learn the new one.
        if let Some((listed, address)) =
            members.iter_mut().find(|listed| Some(listed.id) == outcome.id).zip(new_address)
        {
            listed.member.peer_addr.clone_from(address);
        }
        Ok((outcome.id, members))
    }

    /// Waits while a member that is being removed has this peer address. Such a member is no longer listed, so the
    /// client expects its address to be free.
    async fn await_removal_at(&self, address: &str, deadline: Instant) -> Result<(), ServiceError> {
        // Leave a quarter of the time to make the membership change, or to report its error.
        let wait_until = deadline - deadline.saturating_duration_since(clock::now()) / 4;
        let is_leaving = |member: &Member| member.wish == DesiredRole::Leave && member.peer_addr == address;
        loop {
            let is_taken = self.context.node.roster()?.members.values().any(is_leaving);
            if !is_taken || clock::now() >= wait_until {
                return Ok(());
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }

    /// Gives a learner a vote. Returns the members after the change.
    pub(crate) async fn promote_member(
        &self,
        request: Request<NodeId>,
    ) -> Result<Result<Vec<ListedMember>, PromoteError>, ServiceError> {
        let Request { caller, deadline, operation: id } = request;
        self.context.authorize_change(&caller, deadline).await?;
        match self.local_members(&caller)?.iter().find(|listed| listed.id == id) {
            None => return Ok(Err(PromoteError::UnknownMember)),
            Some(listed) if !listed.is_learner => return Ok(Err(PromoteError::AlreadyVoter)),
            Some(_) => {}
        }
        let due_index = self.context.node.due_index();
        let cluster = self.monitoring.cluster(&caller).await?;
        let learner = cluster.members.iter().find(|status| status.id == id && status.reachable);
        if !learner.is_some_and(|status| status.has_reached(due_index)) {
            return Ok(Err(PromoteError::Behind));
        }
        let operation = Change::Update(id, MemberPatch { votes: Some(true), ..MemberPatch::default() });
        Ok(Ok(self.change_member(Request { caller, deadline, operation }).await?.1))
    }

    /// Adds, changes or removes a member.
    pub(crate) async fn change_members(
        &self,
        request: Request<(&Change, ChangeOptions)>,
    ) -> Result<ChangeOutcome, ServiceError> {
        let Request { caller, deadline, operation: (change, options) } = request;
        Ok(self.context.authorize_change(&caller, deadline).await?.change_members(change, options, deadline).await?)
    }

    /// Transfers the leadership. Also returns the member that leads now.
    pub(crate) async fn transfer_leadership(
        &self,
        request: Request<NodeId>,
    ) -> Result<(TransferOutcome, Member), ServiceError> {
        let Request { caller, deadline, operation: target } = request;
        let moved =
            self.context.authorize_change(&caller, deadline).await?.transfer_leadership(target, deadline).await?;
        let leader = self.context.node.member(moved.leader);
        Ok((moved, leader))
    }

    /// Checks a leadership transfer, and changes nothing.
    pub(crate) async fn preview_transfer(&self, request: Request<NodeId>) -> Result<TransferPreview, ServiceError> {
        let Request { caller, deadline, operation: target } = request;
        let due_index = self.context.node.due_index();
        let cluster = self.context.authorize_change(&caller, deadline).await?.cluster().await;
        Ok(cluster.map_err(TransferError::NotReady)?.preview_transfer(target, due_index)?)
    }

    /// Raises the format level. Returns the level that the cluster is at.
    pub(crate) async fn raise_level(&self, request: Request<Level>) -> Result<Level, ServiceError> {
        let Request { caller, deadline, operation: level } = request;
        Ok(self.context.authorize_change(&caller, deadline).await?.raise_level(level, deadline).await?)
    }

    /// It reveals no more than the status of a node that is starting.
    pub(crate) fn bootstrap_status(&self) -> BootstrapStatus {
        self.context.node.bootstrap_status()
    }

    pub(crate) async fn bootstrap(&self, request: Request<NewBootstrap>) -> Result<BootstrapStatus, ServiceError> {
        let Request { caller, deadline, operation } = request;
        // Any other node refuses the request, and never begins to wait later.
        if self.bootstrap_status().is_waiting {
            self.context.check_may_bootstrap(&caller)?;
        }
        Box::pin(self.context.node.request_bootstrap(operation, deadline)).await?;
        Ok(self.bootstrap_status())
    }
}
