//! [`RaftNode`]: the interface to consensus and the replicated state of a running member.
//!
//! Every call has a deadline. Stopping ends every task that the node started. `open` starts the node. Identity and
//! bootstrap are in `node`.

mod committed;
mod open;
mod outage;
mod repair;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};

use super::context::RaftContext;
use super::leader_transfer::{LeaderTransfer, LeaderTransferError};
use super::leadership::{Leader, LeadershipChanges};
use super::membership::change::{self as membership_change, ChangeError};
use super::membership::quorum::{Roster, data_members};
use super::peer::server::PeerServer;
use super::read::barrier::{BarrierError, ReadBarrier};
use super::read::grants::GrantPause;
use super::store::state_store::AppliedTo;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::log_store::LogError;
use crate::raft::proposer::ProposeError;
use crate::raft::types::TypeConfig;
use crate::replica::clocks::Clocks;
use crate::replica::fatal::Fatal;
use crate::replica::snapshot_store::SnapshotHandle;
use crate::replica::space::DiskGauge;
use crate::state::command::Command;
use crate::state::{Level, Mirrors, Outcome, Quotas, StateReader, Targets, Users};
use crate::transport::PeerHandler;
use crate::types::{InternalRevision, LogPosition, Member, NodeId, Term};

pub use self::committed::CommittedError;
pub use self::open::{OpenError, RaftIdentity};
pub(crate) use self::witness::WitnessStatus;

/// The interval at which a requested snapshot is polled for.
const SNAPSHOT_POLL: Duration = Duration::from_millis(100);

/// Consensus and the replicated state on this node. A cheap handle.
#[derive(Clone)]
pub struct RaftNode(Arc<Inner>);

struct Inner {
    node: Arc<RaftContext>,
    barrier: ReadBarrier,
    leader_transfer: LeaderTransfer,
    server: Arc<PeerServer>,
    fatal: Fatal,
}

impl RaftNode {
    /// The handler for RPCs from other members.
    pub fn handler(&self) -> Arc<dyn PeerHandler> {
        self.0.server.clone()
    }

    /// Lets this node serve linearizable reads under a read lease whenever it leads. That assumes that the members'
    /// clocks run at rates within 10 % of each other.
    pub(crate) fn enable_read_leases(&self) {
        self.0.node.lease.enable();
    }

    /// Lets this node serve linearizable reads under a grant whenever it follows a leader with a read lease.
    pub(crate) fn enable_local_reads(&self) {
        self.0.node.local.enable();
    }

    /// Returns once commits no longer wait for this node as a reader.
    pub(crate) async fn disable_local_reads(&self) {
        self.0.node.local.disable().await;
    }

    /// Outwaits the grants of local reads, as a leadership transfer does anyway. Call it before checking the target,
    /// so that the check is recent.
    pub(crate) async fn pause_grants(&self) -> GrantPause {
        self.0.node.lease.grants.pause().await
    }

    /// The readings of the members' clocks. As leader, this node uses them to timestamp commands.
    pub fn clocks(&self) -> &Clocks {
        &self.0.node.peers.clocks
    }

    /// Returns once everything acknowledged anywhere before the call is applied here.
    ///
    /// # Errors
    /// [`BarrierError`].
    pub(crate) async fn read_barrier(&self, deadline: Instant) -> Result<(), BarrierError> {
        self.0.barrier.wait(deadline).await
    }

    /// An upper bound for the age of the local data, measured on this node's clock alone; `None` if there is none yet.
    pub fn staleness(&self) -> Option<Duration> {
        self.0.barrier.freshness().staleness()
    }

    /// A reader of the local state.
    pub fn reader(&self) -> Arc<StateReader> {
        self.0.node.state.reader()
    }

    /// Notifies of applied entries.
    pub fn applied(&self) -> latest_value::Receiver<AppliedTo> {
        self.0.node.state.applied()
    }

    /// Notifies of changes to the backup targets.
    pub fn targets(&self) -> latest_value::Receiver<Targets> {
        self.0.node.state.targets.clone()
    }

    /// The format level of the cluster, as far as it is applied here.
    pub fn levels(&self) -> latest_value::Receiver<Level> {
        self.0.node.state.levels.clone()
    }

    /// The quotas as of their last declaration, count or removal. [`Self::reader`] has the current usage.
    pub fn quotas(&self) -> latest_value::Receiver<Quotas> {
        self.0.node.state.quotas.clone()
    }

    /// Notifies of changes to users, roles and tokens.
    pub fn users(&self) -> &latest_value::Receiver<Users> {
        &self.0.node.state.users
    }

    /// Notifies of changes to mirrors and feeds.
    pub fn mirrors(&self) -> latest_value::Receiver<Mirrors> {
        self.0.node.state.mirrors.clone()
    }

    /// Notifies of changes to internal records, such as leases.
    pub(crate) fn internal_revisions(&self) -> latest_value::Receiver<InternalRevision> {
        self.0.node.state.internal_revisions.clone()
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> Leader {
        self.0.node.leadership.leader()
    }

    /// Like [`Self::leader`], but reports no leader if this node leads without a quorum, or if the leader has been
    /// silent for longer than `silence`.
    pub(crate) fn leader_heard(&self, silence: Duration) -> Leader {
        self.0.node.leadership.leader_heard(silence)
    }

    /// The current term, at least as recent as the result of [`Self::leader`]. The term in [`Self::status`] may lag
    /// briefly.
    pub fn term(&self) -> Term {
        self.0.node.leadership.term()
    }

    /// Whether this node leads, and has a quorum as far as it knows.
    pub fn leads(&self) -> bool {
        self.0.node.leadership.leads()
    }

    /// Transfers leadership from this node to the voter `to`, and waits until a leader is elected or `deadline` passes.
    /// Returns the new leader, which is another member if `to` could not win. Writes wait meanwhile, so first check
    /// that `to` is reachable and caught up.
    ///
    /// # Errors
    /// [`LeaderTransferError`]; only [`LeaderTransferError::Unknown`] leaves open who leads.
    pub async fn transfer_leadership(&self, to: NodeId, deadline: Instant) -> Result<NodeId, LeaderTransferError> {
        self.0.leader_transfer.transfer(&self.0.node, to, deadline).await
    }

    /// The newest membership in this node's log.
    pub(crate) fn roster(&self) -> Roster {
        self.0.node.leadership.roster()
    }

    /// The newest membership that this node knows to be committed.
    pub(crate) fn committed_roster(&self) -> Roster {
        self.0.node.leadership.committed_roster()
    }

    /// Awaits changes of the leadership and of `roster` from now on.
    pub fn changes(&self) -> LeadershipChanges {
        self.0.node.leadership.subscribe()
    }

    /// Sets the members and the voters, if this node is the leader and the membership is still the one set at `seen`.
    /// Waits for the commit until `deadline`, and returns its position.
    ///
    /// # Errors
    /// [`ChangeError`]. Only after [`ChangeError::Unknown`] may the change still take effect.
    pub async fn change_members(
        &self,
        seen: Option<LogPosition>,
        members: BTreeMap<NodeId, Member>,
        voters: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<Option<LogPosition>, ChangeError> {
        tokio::select! {
            biased;
            result = membership_change::change(&self.0.node, &self.0.server.tasks, seen, members, voters, deadline) => result,
            () = self.cut_off() => Err(ChangeError::Unknown("the leader lost its quorum during the change".into())),
        }
    }

    /// Writes an empty entry and returns its index once it is committed. No other caller in this cluster ever gets that
    /// number.
    ///
    /// # Errors
    /// [`ChangeError`], all but `Unknown`.
    pub(crate) async fn fresh_index(&self, deadline: Instant) -> Result<u64, ChangeError> {
        tokio::select! {
            biased;
            result = membership_change::fresh_index(&self.0.node.raft, deadline) => result,
            () = self.cut_off() => Err(ChangeError::NotLeader),
        }
    }

    /// Stops this node from starting elections.
    pub(crate) fn stop_campaigning(&self) {
        self.0.node.may_campaign.store(false, Ordering::Relaxed);
        self.0.node.raft.runtime_config().elect(false);
    }

    /// Waits until this node has finished all commands that other members have forwarded to it.
    pub(crate) async fn forwarded_done(&self) {
        self.0.server.forwarded.wait().await;
    }

    /// Raft's state at this moment.
    pub fn status(&self) -> RaftStatus {
        RaftStatus { metrics: self.0.node.raft.metrics().borrow_watched().clone() }
    }

    /// The last entry that this member has, in its log or in its state.
    pub(crate) fn last_entry(&self) -> Option<LogPosition> {
        self.0.node.last_log_id().map(LogPosition::from)
    }

    /// Bytes of the Raft log on disk.
    pub fn log_bytes(&self) -> u64 {
        self.0.node.log.size_on_disk()
    }

    /// The number of the log's fsyncs since startup, and their total duration.
    pub(crate) fn fsync_totals(&self) -> (u64, Duration) {
        self.0.node.log.syncs()
    }

    /// How long the oldest flush of the log has waited. Call it once per `interval`.
    pub(crate) fn flush_wait(&self, interval: Duration) -> Duration {
        self.0.node.log.progress().flush_wait(interval)
    }

    /// The free disk space of this node, and what it reserves.
    pub(crate) fn disk(&self) -> &DiskGauge {
        &self.0.node.state.snapshots.disk
    }

    /// Bytes of the entries appended to the log since startup.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.0.node.log.metrics().appended_bytes.get()
    }

    /// [`Self::appended_bytes`], and the bytes that `apply` has copied from the state.
    pub(crate) fn added_bytes(&self) -> u64 {
        self.appended_bytes() + self.0.node.state.copied_bytes()
    }

    /// Bytes of the snapshot files on disk.
    pub fn snapshot_bytes(&self) -> u64 {
        self.0.node.state.snapshots.size_on_disk()
    }

    /// A snapshot that holds at least everything applied before the call.
    ///
    /// # Errors
    /// The snapshot was not built by `deadline`, or this node is stopping.
    pub async fn snapshot(&self, deadline: Instant) -> Result<SnapshotHandle, BarrierError> {
        let wanted = self.0.node.state.applied().borrow().position;
        self.snapshot_of(wanted, deadline).await
    }

    /// Like [`Self::snapshot`], but returns `None` before the deadline if the build is stuck or has no directory.
    pub(crate) async fn snapshot_unless_stuck(
        &self,
        deadline: Instant,
    ) -> Option<Result<SnapshotHandle, BarrierError>> {
        // A failed build ends the process, whose open files may be all that is left of a deleted directory.
        let dir = self.0.node.state.snapshots.dir().to_owned();
        if matches!(crate::host::blocking(move || dir.try_exists()).await, Ok(Ok(false))) {
            return None;
        }
        tokio::select! {
            biased;
            built = self.snapshot(deadline) => Some(built),
            () = self.0.node.state.snapshots.progress.stuck() => None,
        }
    }

    /// A snapshot that covers at least the position `wanted`.
    pub(crate) async fn snapshot_of(
        &self,
        wanted: Option<LogPosition>,
        deadline: Instant,
    ) -> Result<SnapshotHandle, BarrierError> {
        let covers = |file: &SnapshotHandle| file.meta().position >= wanted;
        let mut metrics = self.0.node.raft.metrics();
        let mut asked_at: Option<Instant> = None;
        loop {
            metrics.borrow_and_update();
            if let Some(newest) = self.0.node.state.snapshots.newest().filter(covers) {
                return Ok(newest);
            }
            // Trigger repeatedly: a trigger is ignored while a snapshot is being built, and that snapshot may be too
            // old. But not on every metrics update, because each trigger causes one.
            if asked_at.is_none_or(|asked| asked + SNAPSHOT_POLL <= clock::now()) {
                self.0.node.raft.trigger().snapshot().await.map_err(|_| BarrierError::Stopping)?;
                asked_at = Some(clock::now());
            }
            match tokio::time::timeout_at(deadline.min(clock::now() + SNAPSHOT_POLL), metrics.changed()).await {
                Ok(Err(_)) => return Err(BarrierError::Stopping),
                Ok(Ok(())) | Err(_) if clock::now() >= deadline => return Err(BarrierError::Lagging),
                Ok(Ok(())) | Err(_) => {}
            }
        }
    }

    /// The fatal error, after which this process must exit.
    pub fn fatal(&self) -> &Fatal {
        &self.0.fatal
    }

    /// Stops Raft and all its tasks. Acknowledged writes are already on disk.
    pub async fn stop(&self) {
        self.0.server.shutdown.cancel();
        self.0.node.state.integrity.corrupt_values().stop();
        if let Err(error) = self.0.node.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        self.0.server.tasks.wait().await;
        // Only the committed mark can still be unsynced. Without it, the next start replays fewer entries on its own.
        if let Err(error) = self.0.node.log.sync().await {
            tracing::warn!(%error, "can't sync the log during shutdown");
        }
    }

    /// The log store.
    #[cfg(test)]
    pub(super) fn log(&self) -> &super::LogStore {
        &self.0.node.log
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.0.node.peers.me
    }

    /// Whether an entry after `applied` in this node's log enables authentication. It may or may not be committed.
    pub(crate) fn enables_auth_after(&self, applied: Option<LogPosition>) -> bool {
        self.0.node.log.enables_auth_after(applied.map(|position| position.index))
    }

    /// Whether authentication is enabled, or may be: by an entry that is not applied yet, or in a state that this node
    /// can't use.
    pub(crate) fn may_have_auth(&self) -> bool {
        let applied = self.reader().applied();
        applied.users.auth_enabled()
            || self.enables_auth_after(applied.position)
            || self.integrity().is_out_of_service()
    }

    /// Returns once all entries of this node's log, and its committed mark, are on disk.
    pub(crate) async fn sync_log(&self) -> Result<(), LogError> {
        self.0.node.log.sync().await
    }

    /// Proposes one command, and waits for its outcome until `deadline`. A follower forwards it in one hop. If the
    /// leader or the connection fails meanwhile, a command with an idempotency key is sent once more.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] leaves open whether it was or will be applied.
    pub(crate) async fn submit(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        if command.request.is_none() {
            return self.propose_once(command, deadline).await;
        }
        Box::pin(self.propose_idempotent(command, deadline)).await
    }

    async fn propose_once(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let mut outcomes = self.0.server.proposer.submit(vec![command], true, deadline).await?;
        outcomes.pop().ok_or_else(|| ProposeError::Unknown("the outcome is missing".into()))
    }

    async fn propose_idempotent(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let leadership = &self.0.node.leadership;
        let leader = leadership.vote().leader_id;
        let began = clock::now();
        let first = self.propose_once(command.clone(), deadline).await;
        if !matches!(first, Err(ProposeError::Unknown(_))) {
            return first;
        }
        let timers = self.0.node.timers;
        let failed_at = clock::now();
        let retry_deadline = deadline.min(failed_at + timers.election_max);
        // A leader that has used up most of the time is slow, and a second attempt would add to its load.
        let has_time = deadline.saturating_duration_since(failed_at) > (deadline - began) / 4;
        let leader_is_heard = async {
            loop {
                tokio::time::sleep(timers.heartbeat / 4).await;
                if leadership.leader_heard(failed_at.elapsed()).id().is_some() {
                    return;
                }
            }
        };
        let may_repeat = tokio::select! {
            biased;
            () = tokio::time::sleep_until(retry_deadline) => false,
            () = self.0.server.shutdown.cancelled() => false,
            () = leadership.cut_off() => false,
            () = leadership.replaced(leader) => true,
            () = leader_is_heard, if has_time => true,
        };
        // Any failure of the second attempt says nothing about the first.
        match may_repeat {
            true => self.propose_once(command, deadline).await.ok().filter(Result::is_ok).map_or(first, Ok),
            false => first,
        }
    }
}

/// Raft's state at one moment.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// openraft's metrics.
    metrics: RaftMetrics<TypeConfig>,
}

/// The Raft role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// Orders the writes.
    Leader,
    /// Follows and votes.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Stopped.
    Shutdown,
}

impl RaftStatus {
    /// This node's role.
    pub fn role(&self) -> RaftRole {
        match self.metrics.state {
            ServerState::Leader => RaftRole::Leader,
            ServerState::Follower => RaftRole::Follower,
            ServerState::Candidate => RaftRole::Candidate,
            ServerState::Learner => RaftRole::Learner,
            ServerState::Shutdown => RaftRole::Shutdown,
        }
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.metrics.current_term
    }

    /// The leader this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.metrics.current_leader
    }

    /// Index of the last log entry.
    pub fn last_log_index(&self) -> Option<u64> {
        self.metrics.last_log_index
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> Option<LogPosition> {
        self.metrics.local_committed.map(Into::into)
    }

    /// The last entry covered by a snapshot.
    pub fn snapshot(&self) -> Option<LogPosition> {
        self.metrics.snapshot.map(Into::into)
    }

    /// The last entry removed from the log.
    pub fn purged(&self) -> Option<LogPosition> {
        self.metrics.purged.map(Into::into)
    }

    /// Every member: its id, its details, and whether it is a voter.
    pub fn members(&self) -> Vec<(NodeId, Member, bool)> {
        let membership = self.metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        data_members(&self.metrics.membership_config)
            .map(|(id, member)| (*id, member.clone(), voters.contains(id)))
            .collect()
    }

    /// The last entry known to be replicated to a member; `None` unless this node is the leader.
    pub fn matched(&self, id: NodeId) -> Option<LogPosition> {
        self.metrics.replication.as_ref()?.get(&id)?.map(Into::into)
    }

    /// The time since a member last responded; `None` if it never has, or this node is not the leader.
    pub(crate) fn heard_from(&self, id: NodeId) -> Option<Duration> {
        self.metrics.heartbeat.as_ref()?.get(&id)?.as_ref().map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests;
