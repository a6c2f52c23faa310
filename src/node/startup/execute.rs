//! Takes the steps of the plan, one at a time, until Raft is open or the start is refused.

use super::plan::{Settings, Step, plan};
use super::rejoin::rejoin;
use super::search::Search;
use super::start_error::StartError;
use super::survey::Survey;
use super::takeover::take_over;
use super::{FirstMembership, PeerWait, Startup, discovery};
use crate::host::data_files::QUARANTINED;
use crate::node::cluster::neighbours::Neighbours;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::requests::JoinRequest;
use crate::node::lifecycle::bootstrap::BootstrapError;
use crate::node::lifecycle::config::Origin;
use crate::node::membership;
use crate::raft::RaftNode;
use crate::telemetry::Metrics;

/// A node whose Raft is open.
pub(in crate::node) struct Started {
    pub(in crate::node) identity: Identity,
    pub(in crate::node) raft: RaftNode,
    /// Set if this node has coordinated a bootstrap.
    pub(in crate::node) first_membership: Option<FirstMembership>,
}

impl Startup<'_> {
    pub(in crate::node) async fn execute(
        &self,
        mut survey: Survey,
        neighbours: &Neighbours,
        metrics: &Metrics,
    ) -> Result<Started, StartError> {
        let config = self.config;
        let local = &self.context.local;
        let settings = Settings::of(config, &self.context.search.settings);
        let mut first_membership = None;
        let mut has_lost_log = false;
        // Another node may have assigned an identity since the survey.
        if let Some(identity) = local.identity() {
            survey.note_identity(Some(identity));
        }
        loop {
            let step = plan(survey.facts(), settings);
            match step {
                Step::Refuse(refusal) => return Err(survey.refuse(refusal, config)),
                Step::Rename => survey.rename(local.directory(), &config.member.name)?,
                Step::TakeOver => Box::pin(self.take_over(&mut survey)).await?,
                Step::Bootstrap => first_membership = Box::pin(self.bootstrap_listed(&mut survey)).await?,
                Step::Join => Box::pin(self.join(&mut survey)).await?,
                Step::Search | Step::JoinRequested => first_membership = Box::pin(self.search(&mut survey)).await,
                Step::ConfirmMembership => Box::pin(self.confirm_membership(&mut survey)).await,
                Step::Rejoin => {
                    let lost = survey.take_problem(config);
                    Box::pin(rejoin(self.context, config, lost)).await?;
                    survey.note_identity(local.identity());
                }
                Step::Resume => {
                    Box::pin(neighbours.check_before_serving()).await;
                    match self.open_raft(metrics).await {
                        Ok((identity, raft)) => {
                            self.remove_join_request(&survey);
                            return Ok(Started { identity, raft, first_membership });
                        }
                        Err(StartError::Raft(error)) if error.is_loss() && !has_lost_log => {
                            has_lost_log = true;
                            survey.note_loss(Some(error.into()));
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    }

    async fn take_over(&self, survey: &mut Survey) -> Result<(), StartError> {
        let _waiting = PeerWait::begin(self.context);
        if let Some(origin) = survey.unchosen_copy.take() {
            take_over(&self.context.local, &*self.context.transport, origin).await?;
        }
        survey.note_identity(self.context.local.identity());
        Ok(())
    }

    async fn bootstrap_listed(&self, survey: &mut Survey) -> Result<Option<FirstMembership>, StartError> {
        let first = self.context.local.first_members().unwrap_or_default();
        match self.bootstrap(&first).await {
            Ok(first_membership) => {
                survey.note_identity(self.context.local.identity());
                Ok(first_membership)
            }
            Err(wiped @ BootstrapError::Wiped { .. }) => {
                survey.note_loss(Some(wiped.into()));
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn join(&self, survey: &mut Survey) -> Result<(), StartError> {
        let Origin::Join(join) = &self.config.origin else { unreachable!("only this origin leads to a join") };
        tracing::info!(addresses = join.addresses.join(","), "asking to join the cluster");
        let _waiting = PeerWait::begin(self.context);
        let joined = membership::join(&self.context.local, &self.context.transport, std::slice::from_ref(join), None);
        joined.await.map_err(|error| StartError::Forming(error.into()))?;
        survey.note_identity(self.context.local.identity());
        Ok(())
    }

    async fn search(&self, survey: &mut Survey) -> Option<FirstMembership> {
        let local = &self.context.local;
        let request = survey.join_request.clone();
        // A request was followed from the beginning, unless the data seemed to be intact then.
        if let Some(request) = request.as_ref().filter(|_| !local.has_join_request()) {
            local.begin_requested_join(request.clone());
        }
        let _waiting = PeerWait::begin(self.context);
        let first_membership = Search::new(self.context.clone(), self.config, request).run().await;
        survey.note_identity(local.identity());
        first_membership
    }

    /// An identity is of no use if its member was removed, or its replica is quarantined. Both count only if a leader
    /// responds. So a request on a member that its cluster needs for a quorum changes nothing.
    async fn confirm_membership(&self, survey: &mut Survey) {
        survey.is_confirmed = true;
        let identity = survey.identity.clone().filter(|identity| identity.has_log);
        let (Some(identity), Some(request)) = (identity, survey.join_request.clone()) else { return };
        let addresses = Search::new(self.context.clone(), self.config, Some(request)).addresses();
        let Some(members) = discovery::members_at_leader(self.context, addresses, identity.cluster).await else {
            return;
        };
        if !members.contains(&identity.id) || QUARANTINED.at(&self.config.data_dir).exists() {
            tracing::warn!(id = identity.id.get(), "this member was removed or is quarantined; joining under a new id");
            survey.note_loss(None);
        }
    }

    /// A request that remains is only checked again at the next start.
    fn remove_join_request(&self, survey: &Survey) {
        let Some(request) = &survey.join_request else { return };
        match JoinRequest::remove(&self.config.data_dir) {
            Ok(()) => tracing::info!(cluster = request.cluster.get(), "this node has its id in the requested cluster"),
            Err(error) => tracing::warn!(%error, "can't remove the request to join a cluster"),
        }
    }
}
