//! Starts a [`RaftNode`]: opens the log, the snapshots and the state, replays the log, and spawns the background tasks.
//!
//! Opening fails with a reason rather than serve doubtful data. A new cluster then gets its first membership here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::future::join3;
use openraft::RaftMetrics;
use openraft::error::{InitializeError, RaftError};
use openraft::raft::AppendEntriesRequest;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

use super::{Inner, RaftNode};
use crate::clock;
use crate::host::tasks::{Task, Tasks};
use crate::host::{self, io_fault};
use crate::raft::batching::ServingRuntime;
use crate::raft::config::{RaftConfig, Timers};
use crate::raft::context::RaftContext;
use crate::raft::early_commit::EarlyCommit;
use crate::raft::election::failover::Failover;
use crate::raft::election::votes::VoteGate;
use crate::raft::health::contacts::Contacts;
use crate::raft::health::disk::DiskRejections;
use crate::raft::leader_transfer::LeaderTransfer;
use crate::raft::leadership::Leadership;
use crate::raft::log_store::{LogError, LogMedium, LogStore};
use crate::raft::metrics::{LatencyMetrics, ProposerMetrics, RaftCollector};
use crate::raft::peer::address_book::AddressBook;
use crate::raft::peer::compression::{CompressionMetrics, MessageCompressor, MessageDecompressor};
use crate::raft::peer::messages::is_misdirected;
use crate::raft::peer::peers::Peers;
use crate::raft::peer::server::PeerServer;
use crate::raft::proposer::Proposer;
use crate::raft::read::ReadIndexSource;
use crate::raft::read::barrier::ReadBarrier;
use crate::raft::read::lease::ReadLease;
use crate::raft::read::local::LocalReads;
use crate::raft::replication::network::NetworkFactory;
use crate::raft::replication::snapshot_transfer::{LogHolds, OutgoingTransfers, Receiver, TransferMetrics};
use crate::raft::replication::voter_logs::VoterLogs;
use crate::raft::rollback::findings::Findings;
use crate::raft::rollback::lost_entries::AckTracker;
use crate::raft::runtime::supervised;
use crate::raft::store::startup;
use crate::raft::store::startup::{StartupError, UncheckedState, open_machine};
use crate::raft::store::state_store::{Raft, StateAccess, StateStore};
use crate::raft::types::{Entry, LeaderId, LogId, Membership, Payload, TypeConfig, Vote};
use crate::raft::{health, maintenance, witness};
use crate::replica::fatal::Fatal;
use crate::replica::generations::Generations;
use crate::replica::metrics::StateMetrics;
use crate::replica::preload::Preloader;
use crate::replica::snapshot_store::{SnapshotStore, SnapshotStoreError};
use crate::telemetry::Metrics;
use crate::transport::Transport;
use crate::types::{ClusterId, Member, NodeId, Term};

/// Why consensus can't start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log can't be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshot directory can't be opened.
    #[error(transparent)]
    Snapshots(#[from] SnapshotStoreError),
    /// The state can't be opened or rebuilt.
    #[error(transparent)]
    State(#[from] StartupError),
    /// Another I/O error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// openraft rejected the configuration or the stored data.
    #[error("Raft can't start: {0}")]
    Raft(String),
}

impl OpenError {
    /// Whether the cause is corrupt data or a failed machine, as opposed to a usage error.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_damage(),
            Self::Snapshots(SnapshotStoreError::OtherCluster { .. }) => false,
            Self::State(StartupError::Shortage(_) | StartupError::Unread { .. }) => false,
            Self::State(StartupError::Storage(error)) => !error.is_resource_error(),
            Self::Snapshots(_) | Self::State(_) | Self::Raft(_) => true,
            Self::Io(_) => false,
        }
    }

    /// Whether the disk has no free bytes or inodes.
    pub(crate) fn is_no_space(&self) -> bool {
        match self {
            Self::Log(LogError::Io { source, .. }) | Self::Io(source) => io_fault::is_no_space(source),
            Self::State(StartupError::Shortage(error) | StartupError::Storage(error)) => error.is_no_space(),
            _ => false,
        }
    }

    /// Whether data that this node had acknowledged is permanently lost from its disk.
    pub(crate) fn is_loss(&self) -> bool {
        match self {
            Self::Log(error) => error.is_damage(),
            Self::State(error) => matches!(error, StartupError::Unrecoverable { .. }),
            Self::Snapshots(_) | Self::Raft(_) | Self::Io(_) => false,
        }
    }
}

/// This node's identity, and its transport to other members.
pub struct RaftIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub me: NodeId,
    /// This node's zone, until the membership provides one; empty if none is configured.
    pub zone: String,
    /// The transport to other members.
    pub transport: Arc<dyn Transport>,
}

impl RaftNode {
    /// Opens the log, the snapshots and the state, replays committed entries, and starts Raft. The log must already
    /// exist ([`LogStore::open`]), because a missing log means lost votes. `serving` is the runtime that requests
    /// come from, if it is not the current one.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(crate) async fn open(
        serving: Option<tokio::runtime::Handle>,
        config: &RaftConfig,
        identity: RaftIdentity,
        metrics: &Metrics,
        fatal: Fatal,
    ) -> Result<Self, OpenError> {
        let timers = config.timers;
        let (log, (store, state)) = open_or_repair_stores(config, identity.cluster, metrics, &fatal).await?;
        let findings = Arc::new(Findings::open(&config.data_dir)?);
        let holds = LogHolds::default();
        let transfers = metrics.register(TransferMetrics::register);
        let counters = metrics.register(LatencyMetrics::register);
        let rate = config.catchup_bytes_per_second;
        let network = NetworkFactory {
            peers: peers(identity, timers, &state, metrics),
            outgoing: Arc::new(OutgoingTransfers::new(rate, holds.clone(), transfers.clone(), state.integrity.clone())),
            refusals: Arc::default(),
            acknowledged: Arc::new(metrics.register(|registry| AckTracker::register(registry, findings.clone()))),
            findings,
            votes: VoteGate::new(log.voted_in().is_some()),
            lease: ReadLease::new(counters.lease_reads, timers),
            voter_logs: VoterLogs::default(),
            log: log.progress(),
        };
        let NetworkFactory { peers, refusals, findings, votes, lease, .. } = network.clone();
        let shutdown = store.shutdown.clone();
        let raft = supervised(fatal.supervisor(), start_openraft(config, network, log.clone(), store, &state)).await?;
        let node = Arc::new(RaftContext {
            leadership: Leadership::new(peers.me, raft.server_metrics(), findings),
            raft,
            peers,
            timers,
            log,
            state,
            votes,
            lease,
            local: LocalReads::new(counters.local_reads),
            disk_rejections: DiskRejections::default(),
            may_campaign: true.into(),
        });

        let tasks = TaskTracker::new();
        let serving = ServingRuntime::new(serving);
        let early_commit = EarlyCommit::new(node.clone(), counters.early_commit_commands);
        let read_index = ReadIndexSource { node: node.clone(), early_commit };
        let proposals = metrics.register(ProposerMetrics::register);
        let (proposer, proposer_loop) = Proposer::new(&read_index, proposals, serving.clone());
        let (barrier, barrier_loop) = ReadBarrier::new(read_index.clone(), serving.clone());
        let preloader = Preloader::new(generations(config), &tasks, &shutdown);
        let last_entry = node.last_log_id().map(Into::into);
        let receiver = Receiver::new(node.state.snapshots.dir(), last_entry, transfers, Some(preloader));
        let server = Arc::new(PeerServer {
            node: node.clone(),
            proposer,
            read_index,
            receiver: Arc::new(Mutex::new(receiver)),
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
            forwarded: TaskTracker::new(),
            refusals,
            decompressor: MessageDecompressor::default(),
            log_matches: 0.into(),
        });
        // Closing a tracker only makes `wait` return whenever it is empty.
        server.forwarded.close();
        // Only after all checks for lost data: if one fails, the node is opened again, and would register these twice.
        metrics.register(|registry| RaftCollector::register(&node, registry));

        let background = Tasks::new(tasks.clone(), shutdown, fatal.supervisor());
        background.spawn_until_stopped(Task::critical("proposer", proposer_loop.run()));
        background.spawn_until_stopped(Task::critical("read barrier", barrier_loop.run()));
        maintenance::spawn(&server, barrier.clone(), config.snapshot_log_bytes, holds, fatal.clone(), &background);
        spawn_leadership_tasks(&server.read_index, &background, serving, counters.fast_elections);
        tasks.close();
        let leader_transfer = metrics.register(LeaderTransfer::register);
        Ok(Self(Arc::new(Inner { node, barrier, leader_transfer, server, fatal })))
    }

    /// Whether this node has ever been part of a bootstrapped cluster: its log or its vote is not empty.
    ///
    /// # Errors
    /// Raft has stopped.
    pub(crate) async fn is_initialized(&self) -> Result<bool, OpenError> {
        self.0.node.raft.is_initialized().await.map_err(|error| OpenError::Raft(error.to_string()))
    }

    /// Waits until [`Self::is_initialized`] holds, or Raft has stopped.
    pub(crate) async fn wait_initialized(&self) {
        let mut metrics = self.0.node.raft.metrics();
        // Applies openraft's own condition to the metrics. Calling openraft would publish new metrics, and cause a busy
        // loop.
        let has_state = |metrics: &RaftMetrics<TypeConfig>| {
            let touched = metrics.last_log_index.is_some() || metrics.vote.leader_id.term != Term::default();
            touched || metrics.running_state.is_err()
        };
        while !has_state(&metrics.borrow_and_update()) && metrics.changed().await.is_ok() {}
    }

    /// Writes the first membership of a new cluster. Does nothing if the node is already initialized.
    ///
    /// # Errors
    /// Raft has stopped, or this node is not among the members.
    pub(crate) async fn initialize(&self, members: BTreeMap<NodeId, Member>) -> Result<(), OpenError> {
        match self.0.node.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(OpenError::Raft(error.to_string())),
        }
    }

    /// Waits until this node has an entry, or Raft has stopped. Until then, `on_term` gets the term of its vote.
    pub(crate) async fn wait_for_entry(&self, on_term: impl Fn(Term)) {
        let mut metrics = self.0.node.raft.metrics();
        let is_done = |metrics: &RaftMetrics<TypeConfig>| {
            on_term(metrics.vote.leader_id.term);
            metrics.last_log_index.is_some() || metrics.running_state.is_err()
        };
        while !is_done(&metrics.borrow_and_update()) && metrics.changed().await.is_ok() {}
    }

    /// As [`Self::initialize`], for members that have voted in terms up to `term`.
    ///
    /// They voted for this node before it lost its disk. It must not lead one of those terms again, because an append
    /// from back then may still arrive, with other content under the same log ids. openraft's own initialization
    /// campaigns in the first term, so the first entry is appended as if by a leader that does not exist.
    pub(crate) async fn initialize_after(
        &self,
        members: BTreeMap<NodeId, Member>,
        term: Term,
    ) -> Result<(), OpenError> {
        if term == Term::default() || self.last_entry().is_some() {
            return self.initialize(members).await;
        }
        let failed = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let voters: BTreeSet<NodeId> = members.keys().copied().collect();
        let membership = Membership::new(vec![voters], members).map_err(|error| failed(&error))?;
        let log_id = LogId { leader_id: LeaderId { term: Term::default(), node_id: self.id() }, index: 0 };
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(term.next(), NodeId::ZERO),
            prev_log_id: None,
            entries: vec![Entry { log_id, payload: Payload::Membership(membership) }],
            leader_commit: None,
        };
        let raft = &self.0.node.raft;
        raft.append_entries(append).await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        raft.trigger().elect(false).await.map_err(|error| failed(&error))
    }
}

/// Opens the log, which must have been created before.
async fn open_log(config: &RaftConfig) -> Result<LogStore, OpenError> {
    let dir = config.data_dir.join("log");
    let log_config = config.log.clone();
    let opening = host::blocking(move || LogStore::open_existing(&dir, log_config));
    let log = opening.await.map_err(io::Error::other)??;
    log.mark_end();
    log.find_enabling_entries().await?;
    Ok(log)
}

async fn open_or_repair_stores(
    config: &RaftConfig,
    cluster: ClusterId,
    metrics: &Metrics,
    fatal: &Fatal,
) -> Result<(LogStore, (StateStore, StateAccess)), OpenError> {
    let corruption = match open_stores(config, cluster, metrics, fatal).await {
        Err(OpenError::Log(error)) if error.is_damage() && matches!(config.log.medium, LogMedium::Disk) => error,
        opened => return opened,
    };
    let dir = config.data_dir.clone();
    let repairing = host::blocking(move || startup::repair_log(&dir, cluster, corruption));
    repairing.await.map_err(io::Error::other)??;
    open_stores(config, cluster, metrics, fatal).await
}

/// Opens the log and the state. If necessary, rebuilds the state from the newest snapshot and the log.
async fn open_stores(
    config: &RaftConfig,
    cluster: ClusterId,
    metrics: &Metrics,
    fatal: &Fatal,
) -> Result<(LogStore, (StateStore, StateAccess)), OpenError> {
    let generations = generations(config);
    let opened_at = clock::now();
    let dir = config.data_dir.join("snapshots");
    let log_bytes = config.snapshot_log_bytes;
    let open_snapshots = move || SnapshotStore::open(&dir, cluster).map(|store| store.with_sharing(log_bytes));
    let (mut log, early, snapshots) = if UncheckedState::opens_early(&generations, &config.data_dir.join("log")) {
        let state = UncheckedState::open(&generations, &config.state);
        // All are awaited even if the log fails, because the caller may move their directories next.
        let (log, state, snapshots) = join3(open_log(config), state, host::blocking(open_snapshots)).await;
        (log?, Some(state), snapshots.map_err(io::Error::other)?)
    } else {
        (open_log(config).await?, None, open_snapshots())
    };
    let snapshots = Arc::new(snapshots?);
    // Remove leftover temporary states first, because loading a snapshot may need their disk space.
    generations.remove_temporary();
    generations.upgrade().await;
    let started = open_machine(early, generations.clone(), &snapshots, &mut log, config.state.clone()).await?;
    tracing::debug!(seconds = opened_at.elapsed().as_secs_f64(), "opened the log, the snapshots and the state");
    let state_metrics = metrics.register(StateMetrics::register);
    let state = StateStore::new(
        started,
        generations,
        log.origins(),
        config.state.clone(),
        snapshots,
        state_metrics,
        fatal.clone(),
    )?;
    Ok((log, state))
}

fn generations(config: &RaftConfig) -> Generations {
    Generations::new(&config.data_dir.join("state"), config.engine_cache_bytes).with(config.engines.clone())
}

async fn start_openraft(
    config: &RaftConfig,
    network: NetworkFactory,
    mut log: LogStore,
    mut store: StateStore,
    state: &StateAccess,
) -> Result<Raft, OpenError> {
    if !store.replay(&mut log).await.map_err(|error| OpenError::Raft(error.to_string()))? {
        log.skip_replay().await?;
    }
    log.limit_purges(state.snapshots.verified.clone());
    store.deferred = Some(log.defer_reads());
    let raft_config = Arc::new(config.openraft().map_err(|error| OpenError::Raft(error.to_string()))?);
    let raft = openraft::Raft::new(network.peers.me, raft_config, network, log, store);
    raft.await.map_err(|error| OpenError::Raft(error.to_string()))
}

fn peers(identity: RaftIdentity, timers: Timers, state: &StateAccess, metrics: &Metrics) -> Peers {
    let RaftIdentity { cluster, me, zone, transport } = identity;
    transport.close_misdirected(is_misdirected);
    Peers {
        transport,
        cluster,
        me,
        book: AddressBook::default(),
        zone: zone.into(),
        compressor: MessageCompressor::new(metrics.register(CompressionMetrics::register)),
        clocks: state.snapshots.clocks.clone(),
        notices: Default::default(),
        contacts: Contacts::new(timers),
        witness: Arc::default(),
    }
}

/// Starts the tasks whose work depends on which member leads. `elections` counts the fast failovers.
fn spawn_leadership_tasks(source: &ReadIndexSource, tasks: &Tasks, serving: ServingRuntime, elections: Counter) {
    let ReadIndexSource { node, early_commit } = source;
    let RaftContext { peers, leadership, timers, .. } = &**node;
    for task in [
        Task::critical("address book", peers.book.clone().follow(leadership.clone(), peers.transport.clone())),
        Task::critical("leader log", leadership.clone().log_changes(timers.leader_silence())),
        Task::critical("leadership notices", leadership.clone().announce_changes()),
        Task::critical("health probes", health::peer_loop::run(node.clone())),
        Task::critical("health monitor", health::monitor::run(node.clone(), serving)),
        Task::critical("early commit", early_commit.clone().run()),
        Task::critical("read lease", source.clone().renew_lease()),
        Task::critical("read grant", source.clone().renew_grant()),
        Task::critical("failover", Failover { node: node.clone(), elections }.run()),
        Task::critical("witness", witness::task::run(node.clone())),
    ] {
        tasks.spawn_until_stopped(task);
    }
}
