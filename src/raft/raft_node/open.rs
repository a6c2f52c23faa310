//! Starts a [`RaftNode`]: opens the log, the snapshots and the state, replays the log, and spawns the background tasks.
//!
//! Opening fails with a reason rather than serve doubtful data.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::future::join3;
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;

use super::{Inner, RaftNode};
use crate::clock;
use crate::host::tasks::{Task, Tasks};
use crate::host::{self, io_fault};
use crate::raft::batching::ServingRuntime;
use crate::raft::collector::RaftCollector;
use crate::raft::config::{RaftConfig, Timers};
use crate::raft::early_commit::EarlyCommit;
use crate::raft::election::failover::Failover;
use crate::raft::election::votes::VoteGate;
use crate::raft::health;
use crate::raft::health::contacts::Contacts;
use crate::raft::idle;
use crate::raft::leader_transfer::{LeaderTransfer, TransferMetrics};
use crate::raft::leadership::Leadership;
use crate::raft::log_store::{LogError, LogMedium, LogStore};
use crate::raft::maintenance::{Maintenance, watch_leadership};
use crate::raft::metrics::{LatencyMetrics, ProposerMetrics};
use crate::raft::peer::address_book::AddressBook;
use crate::raft::peer::compression::{CompressionMetrics, MessageCompressor, MessageDecompressor};
use crate::raft::peer::messages::is_misdirected;
use crate::raft::peer::peers::Peers;
use crate::raft::peer::server::PeerServer;
use crate::raft::proposer::Proposer;
use crate::raft::read::barrier::{ReadBarrier, ReadIndexSource};
use crate::raft::read::lease::ReadLease;
use crate::raft::read::local::LocalReads;
use crate::raft::replication::network::NetworkFactory;
use crate::raft::replication::snapshot_transfer::{
    LogHolds, OutgoingTransfers, Receiver, TransferMetrics as SnapshotTransferMetrics,
};
use crate::raft::replication::voter_logs::VoterLogs;
use crate::raft::rollback::findings::Findings;
use crate::raft::rollback::lost_entries::AckTracker;
use crate::raft::runtime::supervised;
use crate::raft::store::corrupt_log;
use crate::raft::store::startup::{StartupError, UncheckedState, open_machine};
use crate::raft::store::state_store::{StateAccess, StateStore};
use crate::raft::types::TypeConfig;
use crate::raft::witness;
use crate::replica::fatal::Fatal;
use crate::replica::generations::Generations;
use crate::replica::metrics::StateMetrics;
use crate::replica::preload::Preloader;
use crate::replica::snapshot_store::{SnapshotStore, SnapshotStoreError};
use crate::telemetry::Metrics;
use crate::transport::Transport;
use crate::types::{ClusterId, NodeId};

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
    #[must_use]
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
    #[must_use]
    pub fn is_loss(&self) -> bool {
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
    /// exist ([`LogStore::open`]), because a missing log means lost votes.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(
        config: &RaftConfig,
        identity: RaftIdentity,
        metrics: &Metrics,
        fatal: Fatal,
    ) -> Result<Self, OpenError> {
        Self::open_for(None, config, identity, metrics, fatal).await
    }

    /// As [`Self::open`]. `serving` is the runtime that requests come from, if it is not the current one.
    pub(crate) async fn open_for(
        serving: Option<tokio::runtime::Handle>,
        config: &RaftConfig,
        identity: RaftIdentity,
        metrics: &Metrics,
        fatal: Fatal,
    ) -> Result<Self, OpenError> {
        let cluster = identity.cluster;
        let me = identity.me;
        let timers = config.timers;
        let (log, (store, state)) = open_or_repair_stores(config, cluster, metrics, &fatal).await?;
        let findings = Arc::new(Findings::open(&config.data_dir)?);

        let holds = LogHolds::default();
        let transfers = metrics.register(SnapshotTransferMetrics::register);
        let counters = metrics.register(LatencyMetrics::register);
        let votes = VoteGate::new(log.voted_in().is_some());
        let lease = ReadLease::new(counters.lease_reads.clone(), timers);
        let network =
            network(config, identity, (&state, &log), (&holds, &transfers), (&votes, &lease), &findings, metrics);
        let peers = network.peers.clone();
        let refusals = network.refusals.clone();
        let shutdown = store.shutdown.clone();
        let tasks = TaskTracker::new();
        let background = Tasks::new(tasks.clone(), shutdown.clone(), fatal.supervisor());
        let serving = ServingRuntime::new(serving);
        let raft = supervised(fatal.supervisor(), start_openraft(config, network, log.clone(), store, &state)).await?;

        let leadership = Leadership::new(me, raft.server_metrics(), findings);
        let source = read_index_source(&raft, &peers, &leadership, timers, &state, lease, &counters);
        let proposals = metrics.register(ProposerMetrics::register);
        let (proposer, proposer_loop) = Proposer::new(&source, &log, proposals, serving.clone(), shutdown.clone());
        let (barrier, barrier_loop) = ReadBarrier::new(source.clone(), &state, serving.clone(), shutdown.clone());
        let server = Arc::new(PeerServer {
            cluster,
            me,
            raft: raft.clone(),
            proposer: proposer.clone(),
            read_index: source,
            state: state.clone(),
            log: log.clone(),
            receiver: receiver(&state, &log, transfers, Preloader::new(generations(config), &tasks, &shutdown)),
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
            leadership: leadership.clone(),
            forwarded: forwarded(),
            refusals,
            votes,
            decompressor: MessageDecompressor::default(),
            log_matches: 0.into(),
        });
        register_collectors(&raft, &state, &log, (&leadership, timers), metrics);
        background.spawn(Task::critical("proposer", proposer_loop.run()));
        background.spawn(Task::critical("read barrier", barrier_loop.run()));
        maintenance(config, &server, &barrier, holds, &fatal).spawn(&background);
        idle::spawn(server.log.clone(), server.state.clone(), &background);
        watch_leadership(&leadership, timers, peers, &background);
        let may_campaign = spawn_latency_tasks(&server, &background, serving, &counters);
        tasks.close();
        Ok(Self(Arc::new(Inner {
            leader_transfer: leader_transfer(&raft, &leadership, metrics),
            raft,
            me,
            log,
            state,
            proposer,
            barrier,
            leadership,
            server,
            may_campaign,
            fatal,
            shutdown,
            tasks,
        })))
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
        Err(OpenError::Log(error)) if error.is_damage() && config.log.medium == LogMedium::Disk => error,
        opened => return opened,
    };
    let dir = config.data_dir.clone();
    let repairing = host::blocking(move || corrupt_log::repair(&dir, cluster, corruption));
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

/// Registers the log's metrics and those collected at each scrape. Call it only after all checks for lost data: if one
/// fails, the node is opened again, and would register the metrics twice.
fn register_collectors(
    raft: &openraft::Raft<TypeConfig, StateStore>,
    state: &StateAccess,
    log: &LogStore,
    (leadership, timers): (&Leadership, Timers),
    metrics: &Metrics,
) {
    let collector = RaftCollector {
        metrics: raft.metrics(),
        leadership: leadership.clone(),
        silence: timers.leader_silence(),
        state: state.clone(),
        log: log.clone(),
    };
    metrics.register(|registry| {
        log.register_metrics(registry);
        registry.register_collector(Box::new(collector));
    });
}

/// openraft's network: RPCs and snapshot transfers to other members.
fn network(
    config: &RaftConfig,
    identity: RaftIdentity,
    (state, log): (&StateAccess, &LogStore),
    (holds, transfers): (&LogHolds, &SnapshotTransferMetrics),
    (votes, lease): (&VoteGate, &ReadLease),
    findings: &Arc<Findings>,
    metrics: &Metrics,
) -> NetworkFactory {
    let RaftIdentity { cluster, me, zone, transport } = identity;
    transport.close_misdirected(is_misdirected);
    let compressor = MessageCompressor::new(metrics.register(CompressionMetrics::register));
    let outgoing = OutgoingTransfers::new(config.catchup_bytes_per_second, holds.clone(), transfers.clone());
    let outgoing = Arc::new(outgoing.with_integrity(state.integrity.clone()));
    let contacts = Contacts::new(config.timers);
    let book = AddressBook::default();
    let clocks = state.snapshots.clocks.clone();
    let peers = Peers {
        transport,
        cluster,
        me,
        book,
        clocks,
        zone: zone.into(),
        compressor,
        notices: Default::default(),
        contacts,
        witness: Arc::default(),
    };
    let acknowledged = Arc::new(metrics.register(|registry| AckTracker::register(registry, findings.clone())));
    let findings = findings.clone();
    let votes = votes.clone();
    let lease = lease.clone();
    let refusals = Arc::default();
    let voter_logs = VoterLogs::default();
    NetworkFactory { peers, outgoing, refusals, acknowledged, findings, votes, lease, voter_logs, log: log.progress() }
}

async fn start_openraft(
    config: &RaftConfig,
    network: NetworkFactory,
    mut log: LogStore,
    mut store: StateStore,
    state: &StateAccess,
) -> Result<openraft::Raft<TypeConfig, StateStore>, OpenError> {
    if !store.replay(&mut log).await.map_err(|error| OpenError::Raft(error.to_string()))? {
        log.skip_replay().await?;
    }
    log.limit_purges(state.snapshots.verified.clone());
    store.deferred = Some(log.defer_reads());
    let raft_config = Arc::new(config.openraft().map_err(|error| OpenError::Raft(error.to_string()))?);
    let raft = openraft::Raft::new(network.peers.me, raft_config, network, log, store);
    raft.await.map_err(|error| OpenError::Raft(error.to_string()))
}

fn maintenance(
    config: &RaftConfig,
    server: &PeerServer,
    barrier: &ReadBarrier,
    holds: LogHolds,
    fatal: &Fatal,
) -> Maintenance {
    Maintenance {
        raft: server.raft.clone(),
        log: server.log.clone(),
        state: server.state.clone(),
        barrier: barrier.clone(),
        me: server.me,
        snapshot_log_bytes: config.snapshot_log_bytes,
        holds,
        receiver: server.receiver.clone(),
        fatal: fatal.clone(),
    }
}

fn read_index_source(
    raft: &openraft::Raft<TypeConfig, StateStore>,
    peers: &Peers,
    leadership: &Leadership,
    timers: Timers,
    state: &StateAccess,
    lease: ReadLease,
    counters: &LatencyMetrics,
) -> ReadIndexSource {
    let raft = raft.clone();
    let peers = peers.clone();
    let leadership = leadership.clone();
    let commands = counters.early_commit_commands.clone();
    let local = LocalReads::new(counters.local_reads.clone());
    let readers = (lease.grants.clone(), local.clone());
    let early_commit =
        EarlyCommit::new(raft.clone(), peers.clone(), leadership.clone(), timers, state.clone(), readers, commands);
    ReadIndexSource { raft, peers, leadership, timers, early_commit, lease, local }
}

/// Starts the notices of leadership changes, the health checks, early commit, the renewal of read leases and grants,
/// fast failover and the witness. Returns the flag that allows fast failover to campaign.
fn spawn_latency_tasks(
    server: &PeerServer,
    tasks: &Tasks,
    serving: ServingRuntime,
    counters: &LatencyMetrics,
) -> Arc<AtomicBool> {
    let source = &server.read_index;
    let may_campaign = Arc::new(AtomicBool::new(true));
    let failover = Failover {
        raft: source.raft.clone(),
        peers: source.peers.clone(),
        leadership: source.leadership.clone(),
        votes: server.votes.clone(),
        lease: source.lease.clone(),
        timers: source.timers,
        log: server.log.clone(),
        state: server.state.clone(),
        may_campaign: may_campaign.clone(),
        elections: counters.fast_elections.clone(),
    };
    for task in [
        Task::critical("leadership notices", source.leadership.clone().announce_changes()),
        Task::critical("health probes", health::peer_loop::run(failover.clone())),
        Task::critical("health monitor", health::monitor::run(failover.clone(), serving)),
        Task::critical("early commit", source.early_commit.clone().run()),
        Task::critical("read lease", source.clone().renew_lease(server.votes.clone())),
        Task::critical("read grant", source.clone().renew_grant(server.state.clone())),
        Task::critical("failover", failover.clone().run()),
        Task::critical("witness", witness::task::run(failover)),
    ] {
        tasks.spawn_until_stopped(task);
    }
    may_campaign
}

fn leader_transfer(
    raft: &openraft::Raft<TypeConfig, StateStore>,
    leadership: &Leadership,
    metrics: &Metrics,
) -> LeaderTransfer {
    LeaderTransfer::new(raft.clone(), leadership.clone(), metrics.register(TransferMetrics::register))
}

/// The receiver of snapshots from the leader, which knows the last entry that this node already has.
fn receiver(
    state: &StateAccess,
    log: &LogStore,
    transfers: SnapshotTransferMetrics,
    preloader: Preloader,
) -> Arc<Mutex<Receiver>> {
    let found = log.last().max(state.applied().borrow().position);
    Arc::new(Mutex::new(Receiver::new(state.snapshots.dir(), found, transfers).with_preloader(preloader)))
}

/// Tracks the requests that other members have forwarded. Closing the tracker only makes `wait` return whenever it is
/// empty.
fn forwarded() -> TaskTracker {
    let forwarded = TaskTracker::new();
    forwarded.close();
    forwarded
}
