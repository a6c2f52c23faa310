//! Takes the steps of the plan, one at a time, until Raft is open or the start is refused.
//!
//! The existence of the log is recorded before the log can hold a vote, so a lost log is detected.

use std::io;
use std::time::Duration;

use super::plan::{Settings, Step, plan};
use super::rejoin::rejoin;
use super::search::Search;
use super::start_error::StartError;
use super::survey::Survey;
use super::takeover::take_over;
use super::{FirstMembership, PeerWait, Startup, discovery};
use crate::host;
use crate::host::data_files::QUARANTINED;
use crate::host::runtime_thread::run_on;
use crate::node::cluster::neighbours::Neighbours;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::requests::JoinRequest;
use crate::node::lifecycle::bootstrap::BootstrapError;
use crate::node::lifecycle::config::Origin;
use crate::node::lifecycle::etcd_origin::EtcdOrigin;
use crate::node::membership;
use crate::raft::{LogStore, OpenError, RaftIdentity, RaftNode, lack_at_start, mark_catch_up_reserve};
use crate::telemetry::Metrics;
use crate::types::limits::FIRST_IDS;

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

/// The first and the longest pause of a start that waits for disk space.
const SPACE_PAUSE_MIN: Duration = Duration::from_secs(1);
const SPACE_PAUSE_MAX: Duration = Duration::from_secs(16);

impl Startup<'_> {
    /// Waits for as long as the disk is too full to open the stores, because exiting would free nothing.
    async fn open_raft(&self, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
        let mut pause = SPACE_PAUSE_MIN;
        let mut waiting = None;
        loop {
            let lack = match lack_at_start(&self.config.raft.data_dir) {
                Some(lack) => lack,
                None => match Box::pin(self.try_open_raft(metrics)).await {
                    Err(StartError::Raft(error)) if error.is_no_space() => {
                        // Each attempt reads the whole log.
                        pause = (pause * 2).min(SPACE_PAUSE_MAX);
                        error.to_string()
                    }
                    opened => {
                        *self.context.start_obstacle.lock() = None;
                        return opened;
                    }
                },
            };
            if self.context.start_obstacle.lock().replace(lack.clone()).as_ref() != Some(&lack) {
                tracing::error!(reason = lack, "the start waits for disk space, and then continues by itself");
            }
            waiting.get_or_insert_with(|| PeerWait::begin(self.context));
            tokio::time::sleep(pause).await;
        }
    }

    async fn try_open_raft(&self, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
        let identity = self.create_log().await?;
        let raft_identity = RaftIdentity {
            cluster: identity.cluster,
            me: identity.id,
            zone: self.config.member.zone.clone(),
            transport: self.context.transport.clone(),
        };
        let config = self.config.raft.fitted_to_disk();
        let metrics = metrics.clone();
        let fatal = self.context.fatal.clone();
        let raft_runtime = self.context.options.raft_runtime.as_ref();
        let serving = raft_runtime.map(|_| tokio::runtime::Handle::current());
        // Raft's tasks run on the runtime that opens it.
        let opening = Box::pin(async move { RaftNode::open(serving, &config, raft_identity, &metrics, fatal).await });
        let ended = || OpenError::Io(io::Error::other("Raft's thread failed during the start; see the log"));
        let raft = match raft_runtime {
            Some(runtime) => run_on(runtime, opening).await.ok_or_else(ended)??,
            None => opening.await?,
        };
        Ok((identity, raft))
    }

    /// Creates the log, then records in the identity that it exists. In this order, a crash in between does not look
    /// like a lost log. Writing the identity also fsyncs the data directory, and with it the log's entry.
    pub(in crate::node) async fn create_log(&self) -> Result<Identity, StartError> {
        let config = self.config;
        let no_identity = || StartError::NoIdentity(config.data_dir.clone());
        let identity = self.context.local.identity().ok_or_else(no_identity)?;
        if !identity.has_log {
            let dir = config.raft.data_dir.join("log");
            let log = config.raft.log.clone();
            let is_new_with_peers = identity.id.get() <= FIRST_IDS
                && self.context.local.first_members().is_some_and(|first| first.len() > 1)
                && EtcdOrigin::read(&config.data_dir)?.is_none();
            let creating = host::blocking(move || {
                drop(LogStore::open(&dir, log)?);
                // A new cluster's first writes may come before a measurement has seen its state small. If this fails,
                // the measurements decide.
                if is_new_with_peers {
                    mark_catch_up_reserve(&dir);
                }
                Ok(())
            });
            creating.await.map_err(|error| OpenError::Io(error.into()))?.map_err(OpenError::Log)?;
        }
        self.context.local.mark_log()?.ok_or_else(no_identity)
    }
}
