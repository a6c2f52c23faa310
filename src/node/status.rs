//! The status of this node, and the types that describe the cluster and its members.
//!
//! Reading the node's status never waits for the network.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Node;
use super::alarms::Alarm;
use super::cluster::format_level::FormatLevels;
use super::cluster::probes::PeerLatency;
use super::datadir::fullest_disk;
use super::kv::read::barrier_error;
use super::request::ReadError;
use crate::clock::{self, Instant};
use crate::host;
use crate::raft::{BarrierError, Leader, RaftNode, RaftRole, RaftStatus, SnapshotHandle};
use crate::state::Quota;
use crate::types::{ClusterId, LogIndex, LogPosition, Member, NodeId, Revision, Term, WallTime};

/// The current role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Appends writes to the log and replicates them.
    Leader,
    /// Follows a leader and votes.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// It is starting: the cluster is not bootstrapped yet, or the log is being replayed.
    Starting,
    /// Stopped.
    Shutdown,
    /// Removed from the cluster.
    Removed,
}

/// One node's view of itself.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    /// Its id.
    pub id: NodeId,
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// Its name and addresses.
    pub member: Member,
    /// Its role.
    pub role: Role,
    /// The leader it knows.
    pub leader: Option<(NodeId, Member)>,
    /// Its term.
    pub term: Term,
    /// Last entry in its log.
    pub last_log_index: Option<LogIndex>,
    /// Last entry it knows to be committed.
    pub committed_index: Option<LogIndex>,
    /// Last entry it has applied.
    pub applied_index: Option<LogIndex>,
    /// Last entry covered by its newest snapshot.
    pub snapshot_index: Option<LogIndex>,
    /// Last entry removed from its log.
    pub purged_index: Option<LogIndex>,
    /// Revision of its store.
    pub revision: Revision,
    /// History below this revision is gone.
    pub compacted_revision: Revision,
    /// The format level of the cluster.
    pub levels: FormatLevels,
    /// The hash of its state at `applied_index`, 32 hexadecimal digits.
    pub state_hash: String,
    /// Its disk and memory usage.
    pub sizes: Sizes,
    /// Whether it serves linearizable reads, and if not, why.
    pub readiness: Result<(), String>,
    /// The timers in force, in milliseconds: heartbeat, least and greatest election timeout.
    pub timers_ms: (u64, u64, u64),
    /// The round-trip time that the timers were derived from, in milliseconds.
    pub timers_rtt_ms: u64,
    /// The round-trip time to each other member.
    pub neighbours: Vec<PeerLatency>,
    /// The recent latency of an fsync of the log.
    pub sync_time: Option<Duration>,
    /// The wall clock here.
    pub wall: WallTime,
    /// Its active alarms.
    pub alarms: Vec<Alarm>,
    /// Quotas that are nearly full.
    pub quotas: Vec<Quota>,
}

/// Sizes in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sizes {
    /// The Raft log on disk.
    pub log_bytes: u64,
    /// The state engine on disk.
    pub state_bytes: u64,
    /// Applied records not yet moved to the engine, in memory.
    pub overlay_bytes: u64,
    /// The snapshot files.
    pub snapshot_bytes: u64,
}

/// Whose view of the cluster is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViewSource {
    /// The leader's view. Lag is measured against the leader's log.
    Leader,
    /// The view of the queried node, because no leader responded.
    Local,
}

/// The status of the cluster.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    /// Its id.
    pub cluster_id: ClusterId,
    /// The term.
    pub term: Term,
    /// The leader, where known.
    pub leader: Option<NodeId>,
    /// Whose view this is.
    pub source: ViewSource,
    /// The members, by id.
    pub members: Vec<MemberStatus>,
}

/// The status of one member.
#[derive(Debug, Clone)]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Its name and addresses.
    pub member: Member,
    /// Whether it votes.
    pub voter: bool,
    /// Whether the member responded recently to the node whose view this is.
    pub reachable: bool,
    /// The last entry known to be in its log.
    pub matched_index: Option<LogIndex>,
    /// How many entries the member lags behind the longest log seen; `None` if `matched_index` is unknown.
    pub lag_entries: Option<u64>,
    /// The round-trip time to the member, in milliseconds; `None` if none was measured.
    pub rtt_ms: Option<f64>,
    /// The member's Quorate version; `None` if it did not respond.
    pub version: Option<String>,
}

/// A snapshot file of this node.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    /// Its path, for messages. Only `reader` returns the content.
    pub path: PathBuf,
    /// Its size in bytes.
    pub size: u64,
    /// The revision it holds.
    pub revision: Revision,
    /// SHA-256 of the file.
    pub sha256: [u8; 32],
    /// Keeps the file from being removed.
    held: SnapshotHandle,
}

impl SnapshotFile {
    /// Returns a snapshot that contains at least everything applied before the call. Read it with [`Self::reader`]:
    /// the file at its path may be a shared snapshot.
    pub(super) async fn take(raft: &RaftNode, deadline: Instant) -> Result<Self, ReadError> {
        let stuck = "this node can't build a snapshot; check its free disk space and its log, or use another node";
        let built = raft.snapshot_unless_stuck(deadline).await.ok_or_else(|| ReadError::NotReady(stuck.into()))?;
        let handle = built.map_err(|error| match error {
            BarrierError::Lagging => {
                ReadError::NotReady("the snapshot was not finished within the deadline; allow more time".into())
            }
            error => barrier_error(error),
        })?;
        // For a shared snapshot, or one from before the last restart, computing the SHA-256 reads all data.
        let file = host::blocking(move || Self::open(handle)).await;
        file.map_err(|error| ReadError::NotReady(error.to_string()))?
    }

    /// Opens the file for reading its plaintext. Blocks on the disk.
    pub(crate) fn reader(&self) -> io::Result<Box<dyn io::Read + Send>> {
        self.held.export()
    }

    fn open(handle: SnapshotHandle) -> Result<Self, ReadError> {
        let (size, sha256) = handle.export_digest().map_err(|error| ReadError::NotReady(error.to_string()))?;
        Ok(Self { path: handle.path().to_owned(), size, revision: handle.meta().revision, sha256, held: handle })
    }
}

impl Node {
    /// Whether [`Self::leader`] would return a leader. Does not look up its entry in the membership.
    pub(crate) fn has_leader(&self) -> bool {
        let silence = self.0.context.timers.leader_silence();
        self.0.context.started().is_some_and(|raft| raft.leader_heard(silence) != Leader::None)
    }

    /// Whether [`Self::cut_off`] would return at once, or this node has not started.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.context.started().is_none_or(RaftNode::is_cut_off)
    }

    /// Returns once this node has had no leader with a quorum, and seen no election, for several election timeouts.
    /// Never returns if it is called before the node has started.
    pub(crate) async fn cut_off(&self) {
        match self.0.context.started() {
            Some(raft) => raft.cut_off().await,
            None => std::future::pending().await,
        }
    }

    /// Whether this node knows that it was removed from its cluster. Cheap.
    pub(crate) fn is_removed(&self) -> bool {
        self.0.context.removal.get().is_some()
    }

    /// Cancelled once [`Self::is_removed`] holds, which is final. A node that rejoins with a new id is not removed.
    pub(crate) fn removal(&self) -> &CancellationToken {
        self.0.context.removal.token()
    }

    /// The free space of the fullest disk of the data directory.
    pub(crate) fn disk_free_bytes(&self) -> Option<u64> {
        fullest_disk(self.0.context.local.directory().path()).map(|space| space.free)
    }

    /// When startup began to wait, without a time limit, for other members to bootstrap or to admit this node.
    pub(crate) fn waits_for_peers_since(&self) -> Option<Instant> {
        let since = *self.0.context.waits_for_peers_since.lock();
        since.or_else(|| Some(self.0.context.local.refusal()?.1))
    }

    /// The status of this node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.status_with(|raft| {
            let reader = raft.reader();
            Sizes {
                log_bytes: raft.log_bytes(),
                state_bytes: reader.engine_bytes().unwrap_or(0),
                overlay_bytes: reader.overlay_bytes() as u64,
                snapshot_bytes: raft.snapshot_bytes(),
            }
        })
    }

    /// As [`Self::status`], with all sizes zero. Measuring them stats every file of the state, which is too slow for a
    /// request.
    pub(crate) fn status_without_sizes(&self) -> NodeStatus {
        self.status_with(|_| Sizes::default())
    }

    fn status_with(&self, sizes: fn(&RaftNode) -> Sizes) -> NodeStatus {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let context = &self.0.context;
        let timers = context.timers;
        let identity = context.local.identity();
        let mut status = NodeStatus {
            id: identity.as_ref().map_or(NodeId::ZERO, |identity| identity.id),
            cluster_id: identity.as_ref().map_or(ClusterId::ZERO, |identity| identity.cluster),
            member: context.member.clone(),
            role: Role::Starting,
            leader: None,
            term: Term::ZERO,
            last_log_index: None,
            committed_index: None,
            applied_index: None,
            snapshot_index: None,
            purged_index: None,
            revision: Revision::ZERO,
            compacted_revision: Revision::ZERO,
            levels: self.0.level.status(),
            state_hash: String::new(),
            sizes: Sizes::default(),
            readiness: Ok(()),
            timers_ms: (ms(timers.heartbeat), ms(timers.election_min), ms(timers.election_max)),
            timers_rtt_ms: ms(timers.rtt),
            neighbours: self.0.prober.peer_latencies(),
            sync_time: self.0.prober.fsync_latency(),
            wall: clock::wall(),
            alarms: self.0.alarms.all(),
            quotas: self.0.quotas.nearly_full(),
        };
        let raft = match (context.started(), context.raft()) {
            // A removed member still has its log and state.
            (Some(raft), _) | (None, Ok(raft)) => raft,
            (None, Err(reason)) => return NodeStatus { readiness: Err(reason), ..status },
        };
        let raft_status = raft.status();
        // Prefer the entry in the membership: the settings that this process was started with may be older.
        if let Some(member) = raft.roster().members.remove(&status.id) {
            status.member = member;
        }
        let index = |position: Option<LogPosition>| position.map(|position| position.index);
        let reader = raft.reader();
        let applied = reader.applied();
        status.role = match role(&raft_status) {
            // Raft keeps a leader that has lost its quorum in that role until it hears of the next leader.
            Role::Leader if !raft.leads() => Role::Follower,
            _ if self.0.context.removal.get().is_some() => Role::Removed,
            role => role,
        };
        status.leader = self.leader();
        status.term = raft_status.term();
        // Raft's metrics lag while it waits for the disk, but an applied entry is always in the log and committed.
        status.last_log_index = raft_status.last_log_index().map(LogIndex::new).max(index(applied.position));
        status.committed_index = index(raft_status.committed().max(applied.position));
        status.applied_index = index(applied.position);
        status.snapshot_index = index(raft_status.snapshot());
        status.purged_index = index(raft_status.purged());
        status.revision = applied.revision;
        status.compacted_revision = applied.compacted;
        status.state_hash = format!("{:032x}", applied.hash);
        status.sizes = sizes(raft);
        status.readiness = self.local_readiness(&status, &raft_status);
        status
    }

    /// Readiness according to local knowledge only. `/readyz` confirms it with the other members.
    fn local_readiness(&self, status: &NodeStatus, raft: &RaftStatus) -> Result<(), String> {
        if let Some(reason) = self.0.context.fatal.reason() {
            return Err(reason);
        }
        if let Some(reason) = self.0.context.removal.get() {
            return Err(reason.clone());
        }
        self.0.context.check_not_held_back()?;
        self.0.context.check_not_quarantined()?;
        if status.leader.is_none() && raft.role() == RaftRole::Leader {
            return Err("it can't reach a quorum and is no longer the leader".into());
        }
        if status.leader.is_none() {
            if let Some((why, _)) = self.0.context.local.refusal() {
                return Err(why);
            }
            return Err(self.0.context.explain_not_ready("there is no leader at present".into()));
        }
        self.0.context.raft().map(drop)
    }
}

fn role(raft: &RaftStatus) -> Role {
    match raft.role() {
        RaftRole::Leader => Role::Leader,
        RaftRole::Follower => Role::Follower,
        RaftRole::Candidate => Role::Candidate,
        RaftRole::Learner => Role::Learner,
        RaftRole::Shutdown => Role::Shutdown,
    }
}
