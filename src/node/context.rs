//! What all components ("parts") of a node share: its identity, timers, transport and tasks, and Raft once it runs.
//!
//! The context refers to no part, so a part can reach only the parts that it was given.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::alarms::no_space::NoSpaceAlarm;
use super::cluster::split_guard::SplitGuard;
use super::datadir::lineage::Phase;
use super::lifecycle::bootstrap::LocalIdentity;
use super::options::NodeOptions;
use super::peer_call::Peers;
use super::request::{QUARANTINED, ReadError, UNLOADED};
use super::startup::search_state::SearchState;
use crate::audit::AuditLog;
use crate::clock::Instant;
use crate::host::tasks::Tasks;
use crate::raft::{BarrierError, Fatal, Leader, RaftNode, Timers};
use crate::transport::Transport;
use crate::types::{ClusterId, Member, NodeId};

/// Holds the reason once this node knows that it was removed from the cluster.
#[derive(Clone, Default)]
pub(super) struct Removal {
    reason: Arc<OnceLock<String>>,
    token: CancellationToken,
}

impl Removal {
    pub(super) fn get(&self) -> Option<&String> {
        self.reason.get()
    }

    /// Fails if there is a reason already.
    pub(super) fn set(&self, reason: String) -> Result<(), String> {
        self.reason.set(reason).map(|()| self.token.cancel())
    }

    /// Cancelled once there is a reason.
    pub(super) const fn token(&self) -> &CancellationToken {
        &self.token
    }
}

/// Holds the reason while the leader can't reach this node.
pub(super) type Unreached = Arc<Mutex<Option<String>>>;

/// The shared dependencies of a node's parts.
pub(super) struct Context {
    /// The name and addresses that this process was started with.
    pub(super) member: Member,
    pub(super) options: NodeOptions,
    pub(super) audit: Option<AuditLog>,
    pub(super) timers: Timers,
    pub(super) local: Arc<LocalIdentity>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) fatal: Fatal,
    /// Whether files of the log were deleted or moved while the node runs.
    pub(super) is_log_missing: AtomicBool,
    /// Whether the gate is known to be open (`cluster::level_gate`). Every request reads it.
    pub(super) is_level_reached: AtomicBool,
    pub(super) tasks: Tasks,
    pub(super) removal: Removal,
    pub(super) unreached: Unreached,
    pub(super) no_space: NoSpaceAlarm,
    pub(super) split_guard: SplitGuard,
    pub(super) search: SearchState,
    /// When startup began to wait, without a time limit, for other members to bootstrap or to admit this node.
    pub(super) waits_for_peers_since: Mutex<Option<Instant>>,
    /// What the disk lacks, while the start waits for that.
    pub(super) start_obstacle: Mutex<Option<String>>,
    raft: OnceLock<RaftNode>,
}

impl Context {
    pub(super) fn new(
        member: Member,
        options: NodeOptions,
        audit: Option<AuditLog>,
        timers: Timers,
        local: Arc<LocalIdentity>,
        transport: Arc<dyn Transport>,
    ) -> Self {
        let fatal = Fatal::default();
        Self {
            member,
            timers,
            split_guard: SplitGuard::new(local.clone()),
            search: SearchState::new(options.search.clone()),
            options,
            audit,
            local,
            transport,
            is_log_missing: AtomicBool::new(false),
            is_level_reached: AtomicBool::new(false),
            tasks: Tasks::new(TaskTracker::new(), CancellationToken::new(), fatal.supervisor()),
            fatal,
            removal: Removal::default(),
            unreached: Unreached::default(),
            no_space: NoSpaceAlarm::default(),
            waits_for_peers_since: Mutex::default(),
            start_obstacle: Mutex::default(),
            raft: OnceLock::new(),
        }
    }

    /// Makes Raft available to all parts. A node is started only once.
    pub(super) fn set_raft(&self, raft: RaftNode) -> &RaftNode {
        if self.options.read_leases {
            raft.enable_read_leases();
        }
        if let Some(entry) = self.options.ignore_witness_floor {
            raft.ignore_witness_floor(entry);
        }
        if self.options.local_reads {
            raft.enable_local_reads();
        }
        self.raft.get_or_init(|| raft)
    }

    /// Raft once it has started, even if this node was removed since.
    pub(super) fn started(&self) -> Option<&RaftNode> {
        self.raft.get()
    }

    /// Raft if this node can serve requests, or else the reason why it can't.
    pub(super) fn raft(&self) -> Result<&RaftNode, String> {
        let raft = self.raft_at_any_level()?;
        self.check_level(raft).map(|()| raft)
    }

    /// Like [`Self::raft`], for the work that raises the format level or waits for it.
    pub(super) fn raft_at_any_level(&self) -> Result<&RaftNode, String> {
        let raft = self.member_raft()?;
        self.check_not_held_back()?;
        self.check_not_quarantined().map(|()| raft)
    }

    /// Whether a client has written to the cluster, or a member was added.
    pub(super) fn is_established(&self) -> bool {
        self.started().is_some_and(|raft| self.split_guard.phase(raft) == Phase::Established)
    }

    /// Fails while this node's cluster seems to be a second one that was created by mistake.
    pub(super) fn check_not_held_back(&self) -> Result<(), String> {
        let hold = self.started().and_then(|raft| self.split_guard.hold(raft));
        hold.map_or(Ok(()), |hold| Err(format!("{}; {}", hold.detail, hold.action)))
    }

    /// Waits until this member knows that no recovery has replaced its cluster. It waits only after a restart, or
    /// after it was cut off.
    pub(super) async fn resumed(&self, raft: &RaftNode, deadline: Instant) -> Result<(), ReadError> {
        let resumption = &self.split_guard.resumption;
        if resumption.is_confirmed() {
            return Ok(());
        }
        let waiting = async {
            tokio::select! {
                biased;
                () = resumption.decided() => {}
                () = raft.cut_off() => {}
                () = self.tasks.stopping().cancelled() => {}
                () = tokio::time::sleep_until(deadline) => {}
            }
        };
        Box::pin(waiting).await;
        self.check_not_held_back().map_err(ReadError::NotReady)?;
        match (resumption.is_confirmed(), raft.leader()) {
            (true, _) => Ok(()),
            (false, Leader::Me) => Err(ReadError::NoQuorum),
            (false, Leader::Other(..) | Leader::None) => Err(ReadError::NoLeader),
        }
    }

    /// Fails while this replica must serve nothing from its state.
    pub(super) fn check_not_quarantined(&self) -> Result<(), String> {
        match self.started().map(RaftNode::integrity).filter(|integrity| integrity.is_out_of_service()) {
            Some(integrity) if integrity.is_unloaded() => Err(UNLOADED.into()),
            Some(_) => Err(QUARANTINED.into()),
            None => Ok(()),
        }
    }

    /// Like [`Self::raft`], for work that does not use the state, and so continues during a quarantine.
    pub(super) fn member_raft(&self) -> Result<&RaftNode, String> {
        if let Some(why) = self.removal.get() {
            return Err(why.clone());
        }
        self.started().ok_or_else(|| self.why_not_started())
    }

    fn why_not_started(&self) -> String {
        let search_status = self.search.status.lock().clone();
        search_status.unwrap_or_else(|| match self.local.identity() {
            Some(_) => match &*self.start_obstacle.lock() {
                Some(lack) => format!("its start waits for disk space: {lack}"),
                None => "it is starting".into(),
            },
            None if let Some((why, _)) = self.local.refusal() => why,
            None if self.local.is_rejoining() => {
                "its data is corrupt or missing, and it is rejoining the cluster; see its log".into()
            }
            None => self.local.bootstrap_obstacle().unwrap_or_else(|| "the cluster is not bootstrapped yet".into()),
        })
    }

    /// Returns a component that startup creates, or the reason why this node can't serve requests.
    pub(super) fn running<'a, T>(&self, part: &'a OnceLock<T>) -> Result<&'a T, String> {
        self.raft()?;
        self.member_part(part)
    }

    /// Like [`Self::running`], for work that continues during a quarantine.
    pub(super) fn member_part<'a, T>(&self, part: &'a OnceLock<T>) -> Result<&'a T, String> {
        self.member_raft()?;
        part.get().ok_or_else(|| "it is starting".into())
    }

    /// The id of the cluster; zero while the node has no identity.
    pub(super) fn cluster_id(&self) -> ClusterId {
        self.local.identity_cluster().unwrap_or(ClusterId::ZERO)
    }

    /// A handle for calls to the other members. `raft` need not have been passed to [`Self::set_raft`] yet.
    pub(super) fn peers(&self, raft: &RaftNode) -> Peers {
        Peers { cluster: self.cluster_id(), raft: raft.clone(), transport: self.transport.clone(), timers: self.timers }
    }

    /// The leader, if this node has heard from it recently.
    pub(super) fn leader(&self) -> Option<(NodeId, Member)> {
        let raft = self.started()?;
        match raft.leader_heard(self.timers.leader_silence()) {
            Leader::Me => Some((raft.id(), self.find_member(raft.id()))),
            Leader::Other(id, member) => Some((id, member)),
            Leader::None => None,
        }
    }

    /// A member's entry in the membership. An unknown member gets its id as its name.
    pub(super) fn find_member(&self, id: NodeId) -> Member {
        let members = self.started().map(|raft| raft.status().members()).unwrap_or_default();
        let found = members.into_iter().find(|(member, ..)| *member == id).map(|(_, member, _)| member);
        found.unwrap_or_else(|| Member { name: id.get().to_string(), ..Member::default() })
    }

    /// Proves that linearizable reads can be served, and that the leader can replicate to this node.
    pub(super) async fn ready(&self, deadline: Instant) -> Result<(), String> {
        let raft = self.raft_at_any_level()?;
        if let Some(reason) = self.fatal.reason() {
            return Err(reason);
        }
        if raft.is_disk_hanging() {
            return Err("an fsync of the log has stalled; check this node's disk and the kernel log".into());
        }
        self.resumed(raft, deadline).await.map_err(|error| match error {
            ReadError::NotReady(reason) => reason,
            ReadError::NoQuorum => self.explain_not_ready(BarrierError::NoQuorum.to_string()),
            _ => self.explain_not_ready(BarrierError::NoLeader.to_string()),
        })?;
        raft.read_barrier(deadline).await.map_err(|error| self.explain_not_ready(error.to_string()))?;
        // The check below has the reason.
        let _ = self.await_level(deadline).await;
        self.check_level(raft)?;
        // The barrier proves only that this node reaches the leader. A rolling restart also needs the other direction.
        if raft.is_reached_by_leader(deadline).await {
            return Ok(());
        }
        let address = self.find_member(raft.id()).peer_addr;
        Err(self.explain_not_ready(format!("no call from the leader arrives at {address}; check DNS and firewalls")))
    }

    /// Adds the likely cause to a reason for not being ready: the leader can't reach this node, a member rejects it, or
    /// an upgrade is incomplete.
    pub(super) fn explain_not_ready(&self, reason: String) -> String {
        let reason = self.explain_upgrade(reason);
        if self.started().is_some_and(RaftNode::rejects_data) {
            return format!("{reason}; this node's disk is too full for the leader's entries: free disk space");
        }
        let unreached = self.unreached.lock().clone();
        match unreached.or_else(|| self.started().and_then(RaftNode::refusal)) {
            Some(why) => format!("{reason}; {why}"),
            None => reason,
        }
    }
}
