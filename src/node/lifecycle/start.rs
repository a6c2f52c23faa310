//! Starts a node: opens the data directory, obtains an identity, opens Raft, and spawns the background tasks.
//!
//! Nothing is served before the node has an identity. The existence of the log is recorded before the log can hold a
//! vote, so a lost log is detected. A node with corrupt or missing data rejoins as a new member if the cluster has a
//! quorum without it (`rejoin`), and otherwise does not start.
//!
//! The caller's peer listener must serve [`Node::peer_handler`] before [`Node::start`] is called.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::bootstrap::{self, BootstrapError, FirstMembers, Formed, LocalIdentity};
use super::rejoin::QuarantineCollector;
use crate::host;
use crate::node::archiving::{ArchiveConfig, Archiving};
use crate::node::changes::Changes;
use crate::node::cluster::format_level;
use crate::node::cluster::leader_transfer::Transfers;
use crate::node::cluster::view::ViewHandler;
use crate::node::datadir::directory::{Directory, DirectoryError, Identity};
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::{cleanup, quarantine, swap};
use crate::node::membership::{self, Join, MemberPolicy};
use crate::node::{Node, kv};
use crate::raft::{LogStore, OpenError, RaftConfig, RaftIdentity, RaftNode};
use crate::telemetry::Metrics;
use crate::transport::Transport;
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, Member, NodeId};

/// What a node is started with.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// Its directory.
    pub data_dir: PathBuf,
    /// Its name and addresses, as others see them.
    pub member: Member,
    /// Where its identity comes from, if its directory has none yet.
    pub origin: Origin,
    /// Whether it asks to be taken in anew where its data is damaged or gone.
    pub rejoins: bool,
    /// What it does about the members when it leads.
    pub policy: MemberPolicy,
    /// Consensus and state.
    pub raft: RaftConfig,
    /// Off-site copies.
    pub archive: ArchiveConfig,
}

/// Where the identity of a node comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// From its directory; a node without one can't start.
    Directory,
    /// From the cluster that these first members form, this one among them.
    FirstMembers(FirstMembers),
    /// From the cluster that it joins.
    Join(Join),
}

impl Origin {
    fn first_members(&self) -> Option<&FirstMembers> {
        if let Self::FirstMembers(first) = self { Some(first) } else { None }
    }
}

impl NodeConfig {
    /// Where other members are, as far as this node was told when it was started.
    pub(in crate::node) fn addresses_of_others(&self) -> Vec<String> {
        let mut given: Vec<String> = match &self.origin {
            Origin::Directory => Vec::new(),
            Origin::FirstMembers(members) => members.values().cloned().collect(),
            Origin::Join(join) => join.addresses.clone(),
        };
        given.retain(|address| *address != self.member.peer_addr);
        given
    }
}

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// There is nothing to start from.
    #[error("{0} has no identity; give --initial-cluster to bootstrap a cluster, or --join to join one")]
    NoIdentity(PathBuf),
    /// The cluster can't be formed.
    #[error(transparent)]
    Forming(#[from] BootstrapError),
    /// Consensus can't start.
    #[error(transparent)]
    Raft(#[from] OpenError),
    /// What was there is damaged or gone, and the group did not take this node in anew.
    #[error("{lost}; {why}")]
    NotTakenAnew {
        /// What was found.
        lost: Box<StartError>,
        /// Why the group did not.
        why: String,
    },
}

impl StartError {
    /// For a node that may not come back as another member.
    pub(super) fn stays_out(lost: Self) -> Self {
        let why = "it does not rejoin automatically because of --rejoin=false: start it without that flag, or remove \
         this member, move its directory away, and let it join again";
        Self::NotTakenAnew { lost: Box::new(lost), why: why.into() }
    }

    /// Whether data is damaged, or this machine failed, rather than the way it is used being wrong.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Directory(error) => error.is_damage(),
            Self::Raft(error) => error.is_damage(),
            Self::NotTakenAnew { lost, .. } => lost.is_damage(),
            Self::NoIdentity(_) | Self::Forming(_) => false,
        }
    }

    /// The cluster that this node was in, where the error tells.
    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        if let Self::Forming(BootstrapError::Wiped { cluster, .. }) = self { Some(*cluster) } else { None }
    }
}

impl Node {
    /// Opens the directory and settles what can be settled without others. The node answers from now on, mostly with "not
    /// ready"; [`Node::start`] brings it up.
    ///
    /// # Errors
    /// [`StartError::Directory`] or [`StartError::NoIdentity`].
    pub fn open(config: &NodeConfig, transport: Arc<dyn Transport>) -> Result<Self, StartError> {
        let directory = Arc::new(Directory::open(&config.data_dir)?);
        quarantine::finish(&config.data_dir)?;
        let last = LastMembers::read(&config.data_dir);
        let (identity, lost) = match directory.identity(&config.member.name) {
            Ok(identity) => (identity, None),
            Err(error) if error.is_damage() && config.rejoins => (None, Some(error)),
            Err(error) if error.is_damage() => return Err(StartError::stays_out(error.into())),
            Err(error) => return Err(error.into()),
        };
        swap::remove_leftovers(&config.data_dir)?;
        let was_member = config.rejoins && last.is_some();
        if identity.is_none() && lost.is_none() && config.origin == Origin::Directory && !was_member {
            return Err(StartError::NoIdentity(config.data_dir.clone()));
        }
        let first_members = config.origin.first_members().cloned();
        let local = Arc::new(LocalIdentity::new(config.member.clone(), first_members, directory, identity));
        if lost.is_some() {
            // From the first question on: it must not be taken for a first member that has nothing yet.
            local.give_up(last.map(|last| last.cluster));
        }
        Ok(Self::assemble(config, transport, local, lost))
    }

    /// Forms the cluster if that was not done yet (waiting for the other first members as long as it takes), then starts
    /// Raft.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(&self, config: &NodeConfig, metrics: &Metrics) -> Result<(), StartError> {
        cleanup::remove_quarantined_state(&self.0.tasks, &config.data_dir);
        let first = self.settle_identity(config).await?;
        let (identity, raft) = match self.open_raft(config, metrics).await {
            Err(StartError::Raft(error)) if error.is_loss() => {
                self.rejoin(config, error.into()).await?;
                self.open_raft(config, metrics).await?
            }
            opened => opened?,
        };
        // Known from here on, so that stopping ends it however far the start comes. Set once: a node is started once.
        let raft = self.0.raft.get_or_init(|| raft);
        let initialized = raft.is_initialized().await?;
        // One that did not form the group may have an id, and even a log, and be no member: the leader that gave it the id
        // may have failed before anybody else knew.
        let came_later = identity.id.get() > FIRST_IDS;
        let is_member = raft.committed_roster().members.contains_key(&identity.id);
        let belongs = if came_later { is_member || self.0.local.was_member() } else { initialized };
        self.0.local.set_initialized(belongs);
        let transport = self.0.transport.clone();
        let silence = config.raft.timers.leader_silence();
        let group = ViewHandler::new(identity.cluster, raft.clone(), transport.clone(), silence);
        let transfers = Transfers {
            cluster: identity.cluster,
            raft: raft.clone(),
            transport: transport.clone(),
            timers: config.raft.timers,
        };
        let membership = self.0.membership.open(transfers);
        let archiving = self.0.archiving.get_or_init(|| self.archiving_of(config, &identity, raft, metrics));
        let leases = self.0.kv.open_leases(identity.cluster, raft);
        self.0.peer_router.open(raft.handler(), group, membership.clone(), archiving.clone(), leases.clone());
        if came_later || initialized {
            self.0.cluster.mark_established();
        }
        if came_later && !is_member {
            self.go_on_joining(config, &identity, raft);
        } else if !came_later && !initialized {
            self.initialize(&transport, &config.origin, first, &identity, raft).await?;
        }
        if config.origin == Origin::Directory && !belongs && !came_later {
            tracing::warn!(
                "this node has an identity but no log entry yet; if no cluster adds it, start it with --join"
            );
        }
        let tasks = &self.0.tasks;
        cleanup::prune_quarantine(tasks, &config.data_dir, raft);
        metrics.register(|registry| {
            registry.register_collector(Box::new(QuarantineCollector(config.data_dir.clone())));
        });
        self.0.membership.spawn_tasks(tasks, &config.policy, &self.0.local);
        format_level::spawn_level_marker(tasks, raft, self.0.local.clone());
        self.keep_auth_current(raft);
        kv::spawn_tasks(self, raft, leases);
        self.0.changes.get_or_init(|| Changes::start(tasks, raft));
        self.spawn_probes(raft, config.data_dir.clone());
        self.watch_alarms(raft, &config.data_dir, metrics);
        let audit = self.0.audit.get().cloned();
        archiving.spawn((&identity.name, audit), &config.data_dir.join("verify"), tasks.tracker(), tasks.stopping());
        tracing::info!(cluster = identity.cluster.get(), id = identity.id.get(), name = identity.name, "node started");
        Ok(())
    }

    /// Sees to an identity: the one in the directory, or a new one from the first members or from the group. Returns the first
    /// members if this node is to write the first membership.
    async fn settle_identity(&self, config: &NodeConfig) -> Result<Option<BTreeMap<NodeId, Member>>, StartError> {
        let lost = self.0.datadir.take_open_error();
        if let Some(lost) = lost {
            return self.rejoin(config, lost.into()).await.map(|()| None);
        }
        if self.0.local.identity().is_some() {
            return Ok(None);
        }
        match &config.origin {
            // Nothing is left but what it knew of the others.
            Origin::Directory => {
                let cluster = LastMembers::read(&config.data_dir).map_or(ClusterId::ZERO, |last| last.cluster);
                let wiped = BootstrapError::Wiped { name: config.member.name.clone(), cluster };
                self.rejoin(config, wiped.into()).await.map(|()| None)
            }
            Origin::FirstMembers(members) => match self.form(&self.0.transport, members).await {
                Ok(formed) => Ok(formed.members),
                Err(StartError::Forming(wiped @ BootstrapError::Wiped { .. })) => {
                    self.rejoin(config, wiped.into()).await.map(|()| None)
                }
                Err(error) => Err(error),
            },
            Origin::Join(join) => {
                tracing::info!(addresses = join.addresses.join(","), "asking to join the cluster");
                membership::join(&self.0.local, &self.0.transport, std::slice::from_ref(join), None).await?;
                Ok(None)
            }
        }
    }

    async fn open_raft(&self, config: &NodeConfig, metrics: &Metrics) -> Result<(Identity, RaftNode), StartError> {
        let identity = self.settle_log(config).await?;
        let raft_identity = RaftIdentity {
            cluster: identity.cluster,
            me: identity.id,
            zone: config.member.zone.clone(),
            transport: self.0.transport.clone(),
        };
        let raft = RaftNode::open(&config.raft, raft_identity, metrics, self.0.fatal.clone()).await?;
        Ok((identity, raft))
    }

    fn archiving_of(&self, config: &NodeConfig, identity: &Identity, raft: &RaftNode, metrics: &Metrics) -> Archiving {
        let (raft, transport, timers) = (raft.clone(), self.0.transport.clone(), config.raft.timers);
        let board = self.0.alarms.clone();
        Archiving::new(&config.archive, identity.cluster, raft, transport, timers, board, metrics)
    }

    /// Creates the log and then records that there is one, in this order: a crash in between must not look like a loss.
    /// Recording syncs the node's directory, and with it the log's entry there.
    async fn settle_log(&self, config: &NodeConfig) -> Result<Identity, StartError> {
        let no_identity = || StartError::NoIdentity(config.data_dir.clone());
        if !self.0.local.identity().ok_or_else(no_identity)?.has_log {
            let (dir, log) = (config.raft.data_dir.join("log"), config.raft.log.clone());
            let creating = host::blocking(move || LogStore::open(&dir, log).map(drop));
            creating.await.map_err(|error| OpenError::Io(error.into()))?.map_err(OpenError::Log)?;
        }
        self.0.local.mark_log()?.ok_or_else(no_identity)
    }

    async fn form(&self, transport: &Arc<dyn Transport>, first: &FirstMembers) -> Result<Formed, StartError> {
        let formed = bootstrap::form(&self.0.local, transport, first).await?;
        tracing::info!(cluster = formed.identity.cluster.get(), id = formed.identity.id.get(), "identity assigned");
        Ok(formed)
    }

    /// Asks on until its own log says that it is a member: the order that gave it an identity may not have come to its end, or it
    /// may have been removed before it had caught up, which nobody sends it.
    fn go_on_joining(&self, config: &NodeConfig, identity: &Identity, raft: &RaftNode) {
        let (local, transport, raft) = (self.0.local.clone(), self.0.transport.clone(), raft.clone());
        let (removal, stopping, joins) =
            (self.0.membership.removal().clone(), self.0.tasks.stopping().clone(), self.joining(config, identity));
        self.0.tasks.spawn(async move {
            let is_member = || raft.committed_roster().members.contains_key(&raft.id());
            let asking = async {
                while !is_member() && removal.get().is_none() {
                    // One that a leader has called a member only asks whether it still is.
                    let was_member = local.was_member();
                    let ways = if was_member { &joins[..joins.len().min(1)] } else { &joins };
                    let refused = match ways {
                        [] => None,
                        ways => membership::join(&local, &transport, ways, None).await.err(),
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
    async fn initialize(
        &self,
        transport: &Arc<dyn Transport>,
        origin: &Origin,
        known: Option<BTreeMap<NodeId, Member>>,
        identity: &Identity,
        raft: &RaftNode,
    ) -> Result<(), StartError> {
        let first_members = origin.first_members().filter(|first| first.keys().next() == Some(&identity.name));
        if let Some(first_members) = first_members {
            let members = match known {
                Some(members) => Some(members),
                None => self.form(transport, first_members).await?.members,
            };
            raft.initialize(members.unwrap_or_default()).await?;
            self.0.local.set_initialized(true);
            return Ok(());
        }
        let (local, raft) = (self.0.local.clone(), raft.clone());
        // Ends with Raft: a stopped one counts as initialized, which is the cautious answer.
        self.0.tasks.spawn(async move {
            raft.wait_initialized().await;
            local.set_initialized(true);
        });
        Ok(())
    }
}

/// Pause before a node with an identity asks again to be taken in.
const JOIN_PAUSE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::memory::Network;
    use crate::types::ClusterId;

    #[tokio::test]
    async fn a_crash_right_behind_the_record_of_the_log_is_not_taken_for_its_loss() {
        let dir = tempfile::tempdir().unwrap();
        let member = Member { name: "n1".into(), ..Member::default() };
        let config = NodeConfig {
            data_dir: dir.path().to_owned(),
            member,
            origin: Origin::FirstMembers(BTreeMap::from([("n1".into(), "127.0.0.1:1".into())])),
            rejoins: true,
            policy: MemberPolicy::default(),
            raft: RaftConfig::small(dir.path()),
            archive: ArchiveConfig::default(),
        };
        let transport = || Arc::new(Network::new().endpoint("n1"));
        let node = Node::open(&config, transport()).unwrap();
        let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(1), name: "n1".into(), has_log: false };
        node.0.local.adopt(identity).unwrap();
        assert!(node.settle_log(&config).await.unwrap().has_log);
        // The crash.
        drop(node);
        assert!(Node::open(&config, transport()).is_ok());
    }
}
