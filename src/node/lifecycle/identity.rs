//! The steps of startup that give a node its identity and its log, and make it a member.
//!
//! The existence of the log is recorded before the log can hold a vote, so a lost log is detected.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::runtime::Handle;

use super::bootstrap::{self, BootstrapError, BootstrapOutcome, FirstMembers};
use super::config::{NodeConfig, Origin};
use super::etcd_origin::EtcdOrigin;
use super::rejoin::{join_requests, rejoin};
use super::start_error::StartError;
use super::takeover::take_over;
use crate::host::runtime_thread::run_on;
use crate::node::context::Context;
use crate::node::datadir::directory::Identity;
use crate::node::datadir::error::DirectoryError;
use crate::node::datadir::last_members::LastMembers;
use crate::node::membership;
use crate::raft::{LogStore, OpenError, RaftIdentity, RaftNode, lack_at_start, mark_catch_up_reserve};
use crate::telemetry::Metrics;
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Member, NodeId};
use crate::{clock, host};

/// The pause before a node that has an identity asks to join again.
const JOIN_PAUSE: Duration = Duration::from_secs(5);

/// The first and the longest pause of a start that waits for disk space.
const SPACE_PAUSE_MIN: Duration = Duration::from_secs(1);
const SPACE_PAUSE_MAX: Duration = Duration::from_secs(16);

/// A node that is starting.
pub(super) struct Startup<'a> {
    pub(super) context: &'a Context,
    pub(super) config: &'a NodeConfig,
    /// Where Raft runs; `None` for the caller's runtime.
    pub(super) raft_runtime: Option<&'a Handle>,
}

/// Marks the start as waiting for other members or for an operator, until it is dropped.
struct PeerWait<'a>(&'a Context);

impl<'a> PeerWait<'a> {
    fn begin(context: &'a Context) -> Self {
        *context.waits_for_peers_since.lock() = Some(clock::now());
        Self(context)
    }
}

impl Drop for PeerWait<'_> {
    fn drop(&mut self) {
        *self.0.waits_for_peers_since.lock() = None;
    }
}

impl Startup<'_> {
    /// Uses the identity in the directory, or gets one by bootstrap, join or rejoin. Returns the initial members if
    /// this node must write the first membership.
    pub(super) async fn obtain_identity(
        &self,
        lost: Option<DirectoryError>,
    ) -> Result<Option<BTreeMap<NodeId, Member>>, StartError> {
        let config = self.config;
        if let Some(origin) = EtcdOrigin::read(&config.data_dir)?.filter(|origin| origin.choice.is_none()) {
            let _waiting = PeerWait::begin(self.context);
            Box::pin(take_over(&self.context.local, &*self.context.transport, origin)).await?;
        } else if let Some(lost) = lost {
            return rejoin(self.context, config, lost.into()).await.map(|()| None);
        }
        if self.context.local.identity().is_some() {
            return Ok(None);
        }
        let origin = match &config.origin {
            Origin::FirstMembers(first) if first.len() == 1 && !self.context.local.bootstraps_alone() => {
                &Origin::Directory
            }
            origin => origin,
        };
        match origin {
            // Only the file with the other members' addresses is left.
            Origin::Directory => {
                let cluster = LastMembers::read(&config.data_dir).map_or(ClusterId::ZERO, |last| last.cluster);
                let wiped = BootstrapError::Wiped { name: config.member.name.clone(), cluster };
                rejoin(self.context, config, wiped.into()).await.map(|()| None)
            }
            Origin::FirstMembers(members) => match self.bootstrap(members).await {
                Ok(bootstrapped) => Ok(bootstrapped.members),
                Err(StartError::Forming(wiped @ BootstrapError::Wiped { .. })) => {
                    rejoin(self.context, config, wiped.into()).await.map(|()| None)
                }
                Err(error) => Err(error),
            },
            Origin::Join(join) => {
                tracing::info!(addresses = join.addresses.join(","), "asking to join the cluster");
                let _waiting = PeerWait::begin(self.context);
                membership::join(&self.context.local, &self.context.transport, std::slice::from_ref(join), None)
                    .await?;
                Ok(None)
            }
        }
    }

    /// Waits for as long as the disk is too full to open the stores, because exiting would free nothing.
    pub(super) async fn open_raft(&self, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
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
        let (config, metrics, fatal) = (self.config.raft.fitted_to_disk(), metrics.clone(), self.context.fatal.clone());
        let serving = self.raft_runtime.map(|_| tokio::runtime::Handle::current());
        // Raft's tasks run on the runtime that opens it.
        let opening =
            Box::pin(async move { RaftNode::open_for(serving, &config, raft_identity, &metrics, fatal).await });
        let ended = || OpenError::Io(io::Error::other("Raft's thread failed during the start; see the log"));
        let raft = match self.raft_runtime {
            Some(runtime) => run_on(runtime, opening).await.ok_or_else(ended)??,
            None => opening.await?,
        };
        Ok((identity, raft))
    }

    /// Creates the log, then records in the identity that it exists. In this order, a crash in between does not look
    /// like a lost log. Writing the identity also fsyncs the data directory, and with it the log's entry.
    pub(super) async fn create_log(&self) -> Result<Identity, StartError> {
        let config = self.config;
        let no_identity = || StartError::NoIdentity(config.data_dir.clone());
        let identity = self.context.local.identity().ok_or_else(no_identity)?;
        if !identity.has_log {
            let (dir, log) = (config.raft.data_dir.join("log"), config.raft.log.clone());
            let is_new_with_peers = identity.id.get() <= FIRST_IDS
                && config.origin.first_members().is_some_and(|first| first.len() > 1)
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

    async fn bootstrap(&self, first: &FirstMembers) -> Result<BootstrapOutcome, StartError> {
        let _waiting = PeerWait::begin(self.context);
        let bootstrapped = bootstrap::run_bootstrap(&self.context.local, &self.context.transport, first).await?;
        tracing::info!(
            cluster = bootstrapped.identity.cluster.get(),
            id = bootstrapped.identity.id.get(),
            "identity assigned"
        );
        Ok(bootstrapped)
    }

    /// Repeats the join request until the local log says that this node is a member. The change that assigned its
    /// identity may be incomplete, or the node may have been removed before it caught up.
    pub(super) fn continue_joining(&self, identity: &Identity, raft: &RaftNode) {
        let (local, transport, raft) = (self.context.local.clone(), self.context.transport.clone(), raft.clone());
        let (removal, stopping, joins) =
            (self.context.removal.clone(), self.context.tasks.stopping().clone(), join_requests(self.config, identity));
        self.context.tasks.spawn(async move {
            let is_member = || raft.committed_roster().members.contains_key(&raft.id());
            let asking = async {
                while !is_member() && removal.get().is_none() {
                    // A node that is known to have been a member only asks whether it still is one.
                    let was_member = local.was_member();
                    let requests = if was_member { &joins[..joins.len().min(1)] } else { &joins };
                    let refused = match requests {
                        [] => None,
                        requests => membership::join(&local, &transport, requests, None).await.err(),
                    };
                    if let Some(error) = refused.filter(|_| !is_member()) {
                        tracing::error!(%error, was_member, "this node has an identity, but the cluster refuses to add it");
                        if was_member {
                            let _ = removal.set(error.to_string());
                        }
                    }
                    tokio::time::sleep(JOIN_PAUSE).await;
                }
                local.set_initialized(true);
            };
            stopping.run_until_cancelled(asking).await;
        });
    }

    /// The coordinator's last step: the first membership. Repeated after a crash, with the same members.
    pub(super) async fn initialize(
        &self,
        known: Option<BTreeMap<NodeId, Member>>,
        identity: &Identity,
        raft: &RaftNode,
    ) -> Result<(), StartError> {
        let first_members =
            self.config.origin.first_members().filter(|first| first.keys().next() == Some(&identity.name));
        // A migrated cluster has its membership in the chosen copy.
        if let Some(first_members) = first_members
            && EtcdOrigin::read(&self.config.data_dir)?.is_none()
        {
            let members = match known {
                Some(members) => Some(members),
                None => self.bootstrap(first_members).await?.members,
            };
            raft.initialize(members.unwrap_or_default()).await?;
            self.context.local.set_initialized(true);
            return Ok(());
        }
        let (local, raft) = (self.context.local.clone(), raft.clone());
        // The task ends when Raft stops. A stopped Raft counts as initialized, which is the safe assumption.
        self.context.tasks.spawn(async move {
            raft.wait_initialized().await;
            local.set_initialized(true);
        });
        Ok(())
    }
}
