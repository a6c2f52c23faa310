//! The methods of [`Node`]. Each forwards to the part that owns the state and the logic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::alarms::Alarm;
use super::auth::AuthState;
use super::changes::{WatchSet, WatchSpec, Watcher};
use super::cluster::format_level::FormatLevels;
use super::cluster::leader_transfer::{TransferError, TransferOutcome, Transfers};
use super::datadir::advertised::AdvertisedLocation;
use super::kv::leases::{LeaseManager, LeaseTime};
use super::lifecycle::config::NodeConfig;
use super::membership::{Change, ChangeOptions, ChangeOutcome, MemberError};
use super::request::{ReadError, ReadOptions, ReadView, WriteError};
use super::status::{ClusterStatus, SnapshotFile};
use super::{
    BackupChange, BackupChangeOptions, BackupChangeResult, BackupError, BackupTargetStatus, DigestScope, Node,
    ReplicaStatus, ScrubSpeed, kv,
};
use crate::clock::{self, Instant};
use crate::node::archiving::Archiving;
use crate::node::events::log::ClusterEvent;
use crate::node::kv::quotas::label;
use crate::node::startup::operator_bootstrap::{BootstrapStatus, NewBootstrap};
use crate::node::trends::exchange::ClusterSeries;
use crate::node::trends::requests::RequestStats;
use crate::node::verify::{Confirmation, Verifier};
use crate::raft::{Fatal, Roster, WitnessStatus};
use crate::state::{Digest, Level, Quotas, Txn, TxnReply};
use crate::transport::PeerHandler;
use crate::types::{AlarmName, LeaseId, Member, NodeId, Revision};

/// Setup, and the health of this node.
impl Node {
    /// The handler of peer RPCs. It responds as soon as the node is open.
    #[must_use]
    pub fn peer_handler(&self) -> Arc<dyn PeerHandler> {
        self.0.peer_router.clone()
    }

    /// Proves with a read barrier that linearizable reads can be served.
    ///
    /// # Errors
    /// The reason why they can't.
    pub async fn ready(&self, deadline: Instant) -> Result<(), String> {
        self.0.context.ready(deadline).await
    }

    /// Why this node serves no requests: it is starting, or was removed from the cluster. Cheap.
    pub(crate) fn unavailable_reason(&self) -> Option<String> {
        self.0.context.raft().err()
    }

    /// Reports a failure after which the process must exit.
    #[must_use]
    pub fn fatal(&self) -> &Fatal {
        &self.0.context.fatal
    }

    /// The active alarms of this node.
    #[must_use]
    pub fn local_alarms(&self) -> Vec<Alarm> {
        self.0.alarms.all()
    }

    /// How full the buffer of applied changes that wait for the disk is. Writes pause at 100. It is 0 during startup.
    pub(crate) fn apply_backlog_percent(&self) -> usize {
        self.0.context.raft().map_or(0, |raft| raft.reader().overlay_percent())
    }

    /// Above zero while writes of this size make the value files grow although the leader pauses.
    pub(crate) fn excess_garbage_lag(&self, write_bytes: usize) -> u32 {
        self.0.context.raft().map_or(0, |raft| raft.reader().excess_garbage_lag(write_bytes))
    }

    /// How long bulk work should pause between two of its parts, so that it yields to other writes.
    pub(crate) fn bulk_pause(&self) -> Duration {
        self.0.context.raft().map_or(Duration::ZERO, |raft| crate::raft::bulk_pause(raft.reader().write_backlog()))
    }

    /// The deadline that is `timeout` from now.
    #[must_use]
    pub fn deadline_in(timeout: Duration) -> Instant {
        clock::now() + timeout
    }
}

/// Keys, watches and history.
impl Node {
    /// The newest revision that this node has applied. Cheap.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.context.started().map_or(Revision::ZERO, |raft| raft.applied().borrow().revision)
    }

    /// The number of leases in the state that this node has applied. Cheap.
    pub(crate) fn lease_count(&self) -> u64 {
        self.0.context.started().map_or(0, |raft| raft.reader().lease_count())
    }

    /// Returns a view of the state that is as fresh as requested.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read(&self, options: ReadOptions) -> Result<ReadView, ReadError> {
        self.await_level(options.deadline).await?;
        kv::read::read(&self.0.context, options).await
    }

    /// Starts a watch.
    ///
    /// # Errors
    /// [`ReadError::NotReady`].
    pub fn watch(&self, spec: WatchSpec) -> Result<Watcher, ReadError> {
        Ok(self.0.context.running(&self.0.changes).map_err(ReadError::NotReady)?.watch(spec))
    }

    /// The newest revision that a write through this node has returned. A follower may not have applied it yet.
    pub(crate) fn acknowledged_revision(&self) -> Revision {
        self.1.acknowledged()
    }

    /// An empty set of watches that are read together.
    pub(crate) fn watch_set(&self) -> Result<WatchSet, ReadError> {
        Ok(WatchSet::new(self.0.context.running(&self.0.changes).map_err(ReadError::NotReady)?.clone()))
    }

    /// Returns a snapshot that contains at least everything applied before the call.
    ///
    /// # Errors
    /// [`ReadError`], also if the snapshot was not finished by `deadline`.
    pub async fn snapshot(&self, deadline: Instant) -> Result<SnapshotFile, ReadError> {
        SnapshotFile::take(self.0.context.raft().map_err(ReadError::NotReady)?, deadline).await
    }
}

/// Leases and quotas.
impl Node {
    /// Restarts the TTL of a lease.
    ///
    /// # Errors
    /// As [`Self::write`]. An expired or revoked lease is rejected.
    pub async fn keep_lease_alive(&self, lease: LeaseId, deadline: Instant) -> Result<LeaseTime, WriteError> {
        self.lease_manager(deadline).await?.ask_leader(lease, true, deadline).await
    }

    /// As [`Self::keep_lease_alive`], for several leases. The result of an expired or revoked lease is `None`.
    pub(crate) async fn keep_leases_alive(
        &self,
        leases: &[LeaseId],
        deadline: Instant,
    ) -> Result<Vec<Option<LeaseTime>>, WriteError> {
        self.lease_manager(deadline).await?.ask_leader_about(leases, true, deadline).await
    }

    async fn lease_manager(&self, deadline: Instant) -> Result<&LeaseManager, WriteError> {
        let context = &self.0.context;
        let raft = context.raft().map_err(WriteError::NotReady)?;
        context.resumed(raft, deadline).await.map_err(WriteError::before)?;
        context.member_part(&self.0.leases).map_err(WriteError::NotReady)
    }

    /// The remaining time of a lease.
    ///
    /// # Errors
    /// As [`Self::keep_lease_alive`].
    pub(crate) async fn lease_time(&self, lease: LeaseId, deadline: Instant) -> Result<LeaseTime, WriteError> {
        self.lease_manager(deadline).await?.ask_leader(lease, false, deadline).await
    }

    /// The quotas in the state that this node has applied.
    #[must_use]
    pub fn local_quotas(&self) -> Quotas {
        self.0.quotas.local()
    }
}

/// Members, leadership and the format level.
impl Node {
    /// The leader, if this node has heard from it recently. Cheap.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, Member)> {
        self.0.context.leader()
    }

    /// A member's entry in the membership. An unknown member gets its id as its name.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Member {
        self.0.context.find_member(id)
    }

    /// The members in this node's log. Cheap.
    pub(crate) fn roster(&self) -> Result<Roster, ReadError> {
        Ok(self.0.context.raft().map_err(ReadError::NotReady)?.roster())
    }

    /// The leader's view of the cluster, or this node's own if no leader responds.
    ///
    /// # Errors
    /// The reason why this node is not a running member.
    pub async fn cluster(&self) -> Result<ClusterStatus, String> {
        self.0.view.status().await
    }

    /// A member whose log reaches this index is caught up. Call it before [`Self::cluster`].
    pub(crate) fn due_index(&self) -> u64 {
        self.0.context.started().map_or(0, |raft| raft.due_index())
    }

    /// The witness, as the members that responded for `cluster` see it.
    pub(crate) async fn witness(&self, cluster: &ClusterStatus) -> Option<WitnessStatus> {
        let responding =
            cluster.members.iter().filter(|member| member.version.is_some()).map(|member| member.id).collect();
        self.0.context.started()?.witness_status(&responding).await
    }

    /// Changes the membership. A slow change has only begun on return, and the leader completes it. A dry run
    /// ([`ChangeOptions::dry_run`]) changes nothing.
    ///
    /// # Errors
    /// [`MemberError`]. The outcome is unknown only with [`MemberError::Unknown`].
    pub async fn change_members(
        &self,
        change: &Change,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let membership = self.0.context.running(&self.0.membership).map_err(MemberError::NotReady)?;
        membership.change(&self.0.context, change, options, deadline).await
    }

    /// Publishes this node's advertised addresses and zone in the background. Call it once, after [`Self::start`].
    pub fn advertise(&self, config: &NodeConfig, here: AdvertisedLocation) {
        if let Some(membership) = self.0.membership.get() {
            membership.advertise(
                &self.0.context,
                here,
                config.addresses_of_others(&self.0.context.search.settings.peers),
            );
        }
    }

    /// Transfers the leadership to a voter, and waits until `deadline` for it to be elected.
    ///
    /// # Errors
    /// [`TransferError`]. The outcome is unknown only with [`TransferError::Unknown`].
    pub async fn transfer_leadership(
        &self,
        target: NodeId,
        deadline: Instant,
    ) -> Result<TransferOutcome, TransferError> {
        let transfers = Transfers::of(&self.0.context, &self.0.prober).map_err(TransferError::NotReady)?;
        transfers.transfer(target, deadline).await
    }

    /// If this node is the leader, transfers the leadership to another voter and waits until the members know. Call it
    /// before [`Self::stop`], while clients and peers are still served. It also ends local reads and engages a
    /// witness, so that writes do not wait for the stopped node.
    pub async fn step_down(&self) {
        if let Some(raft) = self.0.context.started() {
            raft.disable_local_reads().await;
        }
        if let Ok(transfers) = Transfers::of(&self.0.context, &self.0.prober) {
            transfers.step_down().await;
        }
        if let Some(raft) = self.0.context.started() {
            raft.announce_stop().await;
        }
    }

    /// The format level of the cluster, and the members that block a raise.
    #[must_use]
    pub fn format_levels(&self) -> FormatLevels {
        self.0.level.status()
    }

    /// Raises the format level, and returns the current level. The level never falls, so afterwards no member can be
    /// downgraded to a version that does not support it.
    ///
    /// # Errors
    /// As [`Self::write`]; [`WriteError::LevelHeldBack`] if a member does not support the level or does not respond.
    pub async fn raise_level(&self, to: Level, deadline: Instant) -> Result<Level, WriteError> {
        self.0.level.raise(&self.1, to, deadline).await
    }
}

/// Users and authentication.
impl Node {
    /// What this node knows about the status of authentication.
    pub(crate) fn auth(&self) -> &AuthState {
        &self.0.auth
    }

    /// Fails unless this node's permissions are recent enough to authorize a read that does not ask the leader. Cheap.
    pub(crate) fn check_permissions_current(&self) -> Result<(), ReadError> {
        self.check_not_quarantined()?;
        self.0.context.check_not_held_back().map_err(ReadError::NotReady)?;
        self.0.auth.check_permissions_current()
    }

    /// Whether the node may begin to hold back for another cluster, without being restarted or cut off first.
    pub(crate) fn may_hold_back(&self) -> bool {
        let guard = &self.0.context.split_guard;
        !self.0.context.is_established() || !guard.resumption.is_confirmed() || guard.has_just_bootstrapped_alone()
    }

    /// As [`Self::check_permissions_current`], but first tries to catch up, for one election timeout at most.
    pub(crate) async fn confirm_permissions(&self, deadline: Instant) -> Result<(), ReadError> {
        self.check_not_quarantined()?;
        self.0.auth.confirm_permissions(deadline).await
    }
}

/// For a node that has `peers`, and looks for its cluster or waits for a bootstrap.
impl Node {
    /// What this node waits for and what the operator can do, while it looks for its cluster.
    pub(crate) fn search_status(&self) -> Option<String> {
        let status = self.0.context.search.status.lock().clone();
        status.or_else(|| Some(self.0.context.local.refusal()?.0))
    }

    pub(crate) fn bootstrap_status(&self) -> BootstrapStatus {
        self.0.operator_bootstrap.status()
    }

    /// Makes this node take part in the bootstrap of a new cluster, unless a cluster exists. The bootstrap runs once all
    /// initial members have accepted the same request.
    pub(crate) async fn request_bootstrap(&self, request: NewBootstrap, deadline: Instant) -> Result<(), MemberError> {
        self.0.operator_bootstrap.request(request, deadline).await
    }
}

/// For recent events, the last hour's metric time series, and the counters that feed those.
impl Node {
    /// The recent events, newest first, and the members that did not respond; or the reason why this node is not ready.
    pub(crate) async fn cluster_events(&self) -> Result<(Vec<ClusterEvent>, Vec<String>), String> {
        let queries = self.0.context.member_part(&self.0.peer_router.queries)?;
        Ok(self.0.events.collect(queries).await)
    }

    /// Each member's metric time series for the last hour, or the reason why this node is not ready.
    pub(crate) async fn cluster_series(&self) -> Result<Arc<ClusterSeries>, String> {
        self.0.series.collect().await
    }

    /// The counters for the requests that this node serves.
    pub(crate) fn request_stats(&self) -> &RequestStats {
        &self.0.trends.requests
    }
}

/// Replica verification.
impl Node {
    fn verifier(&self) -> Result<&Arc<Verifier>, ReadError> {
        self.0.context.member_part(&self.0.peer_router.verifier).map_err(ReadError::NotReady)
    }

    /// The verification status of this replica; `None` while the node starts.
    #[must_use]
    pub fn local_verification(&self) -> Option<ReplicaStatus> {
        self.0.peer_router.verifier.get().map(|verifier| verifier.status())
    }

    /// The status of all members, after starting a scrub on each if `start` is set. `None` for one that does not
    /// answer.
    pub(crate) async fn verify_replicas(
        &self,
        start: Option<ScrubSpeed>,
    ) -> Result<Vec<(NodeId, Option<ReplicaStatus>)>, ReadError> {
        Ok(self.verifier()?.cluster_status(start).await)
    }

    /// Returns `true` once a majority of the voters confirms the digest, and `false` if no other replica can be asked.
    /// Fails if the digest is disputed, or too few voters answer.
    pub(crate) async fn confirm_digest(
        &self,
        scope: DigestScope,
        digest: &Digest,
        deadline: Instant,
    ) -> Result<bool, ReadError> {
        let reason = match tokio::time::timeout_at(deadline, self.verifier()?.confirm_digest(scope, digest)).await {
            Ok(Confirmation::Confirmed) => return Ok(true),
            Ok(Confirmation::Impossible) => return Ok(false),
            Ok(Confirmation::Disputed) => "these keys differ between its replica and another; run 'quorate verify'",
            Ok(Confirmation::Unanswered) | Err(_) => "no majority of the voters has confirmed the digest; try again",
        };
        Err(ReadError::NotReady(reason.to_owned()))
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.0.context.started().is_some_and(|raft| raft.integrity().condition().is_quarantined())
    }

    /// Fails while this replica is quarantined, or its state is not loaded. Cheap.
    pub(crate) fn check_not_quarantined(&self) -> Result<(), ReadError> {
        self.0.context.check_not_quarantined().map_err(ReadError::NotReady)
    }
}

/// Whether writes to all keys are, or are about to be, refused. One tenant's full prefix is no fault of a member.
fn is_store_full(alarm: &Alarm) -> bool {
    match AlarmName::parse(&alarm.name) {
        Some(AlarmName::DiskNearlyFull) => true,
        Some(AlarmName::QuotaFull) => alarm.subject == label(b""),
        _ => false,
    }
}

/// For the quota of the whole store, and for etcd's alarm `NOSPACE`.
impl Node {
    /// Whether `NOSPACE` is active on this member.
    pub(crate) fn has_no_space(&self) -> bool {
        self.0.context.no_space.is_active(&self.local_quotas()) || self.local_alarms().iter().any(is_store_full)
    }

    /// The reachable members on which `NOSPACE` is active.
    pub(crate) async fn members_without_space(&self) -> Result<BTreeSet<NodeId>, ReadError> {
        let queries = self.peer_queries()?;
        let (mut members, alarms) = futures::join!(queries.space_refusals(None, false), self.alarms());
        let (alarms, _silent) = alarms.map_err(|error| ReadError::NotReady(error.to_string()))?;
        let full: BTreeSet<_> = alarms.iter().filter(|(_, alarm)| is_store_full(alarm)).map(|(id, _)| *id).collect();
        // Any alarm makes `etcdctl endpoint health` fail at all members, and a minority's disks refuse no write.
        let voters = self.0.context.started().map(|raft| raft.roster().voters).unwrap_or_default();
        if full.intersection(&voters).count() * 2 >= voters.len() {
            members.extend(full);
        }
        Ok(members)
    }
}

/// How often a waiting write checks whether the archives were read.
const ROLLBACK_CHECK_POLL: Duration = Duration::from_millis(10);

/// Backups and off-site writes.
impl Node {
    fn archiving(&self) -> Result<&Archiving, String> {
        self.0.context.running(&self.0.archiving)
    }

    /// Delays a write while it could get a revision that was issued before a rollback.
    pub(in crate::node) async fn await_rollback_check(&self, deadline: Instant) -> Result<(), WriteError> {
        let is_starting = || self.0.context.started().is_some();
        while self.0.archiving.get().map_or_else(is_starting, Archiving::awaits_rollback_check) {
            if clock::now() + ROLLBACK_CHECK_POLL >= deadline {
                return Err(WriteError::NotReady("it is comparing its data with its archives".to_owned()));
            }
            Box::pin(tokio::time::sleep(ROLLBACK_CHECK_POLL)).await;
        }
        Ok(())
    }

    /// The status of all backup targets, as reported by this node and the members that it reaches.
    ///
    /// # Errors
    /// [`BackupError::NotReady`].
    pub async fn backups(&self) -> Result<Vec<BackupTargetStatus>, BackupError> {
        Ok(self.archiving().map_err(BackupError::NotReady)?.current_statuses().await)
    }

    /// Adds, changes or removes a declared backup target, and waits until this node has applied that.
    ///
    /// # Errors
    /// [`BackupError`]. Nothing was changed, unless the error says that the outcome is unknown.
    pub(crate) async fn change_backups(
        &self,
        change: BackupChange,
        options: BackupChangeOptions,
        deadline: Instant,
    ) -> Result<BackupChangeResult, BackupError> {
        let archiving = self.archiving().map_err(BackupError::NotReady)?;
        archiving.change_targets(&self.1, change, options, deadline).await
    }

    /// Requests a full backup to the target of this name, and returns the node that will upload it.
    ///
    /// # Errors
    /// [`BackupError`].
    pub(crate) async fn send_full(&self, name: &str, deadline: Instant) -> Result<NodeId, BackupError> {
        self.archiving().map_err(BackupError::NotReady)?.send_full(name, deadline).await
    }

    /// The alarms of all members, and the members that did not report theirs.
    ///
    /// # Errors
    /// [`BackupError::NotReady`].
    pub async fn alarms(&self) -> Result<(Vec<(NodeId, Alarm)>, Vec<NodeId>), BackupError> {
        let archiving = self.0.context.member_part(&self.0.archiving).map_err(BackupError::NotReady)?;
        Ok(archiving.cluster_alarms(&self.0.alarms).await)
    }

    /// Whether this node's `OffsiteRule` requires a transaction to be archived before it is acknowledged.
    pub(crate) fn must_be_offsite(&self, txn: &Txn) -> bool {
        self.0.archiving.get().is_some_and(|archiving| archiving.requires_offsite(txn))
    }

    /// Checks that enough backup targets are known for an off-site write. Call it before the write.
    ///
    /// # Errors
    /// [`WriteError::NoOffsite`] or [`WriteError::NotReady`].
    pub(crate) fn can_be_offsite(&self) -> Result<(), WriteError> {
        self.archiving().map_err(WriteError::NotReady)?.check_offsite_targets()
    }

    /// Waits until `deadline` for enough archives to contain the changes of a transaction.
    ///
    /// # Errors
    /// [`WriteError::NotOffsite`]: the write is committed, but not archived yet.
    pub async fn await_offsite(&self, reply: &TxnReply, deadline: Instant) -> Result<(), WriteError> {
        let Some(revision) = Archiving::written_revision(reply) else { return Ok(()) };
        self.await_revision_offsite(revision, deadline).await
    }

    /// Whether writes to this key wait until they are archived.
    pub(crate) fn is_offsite_key(&self, key: &[u8]) -> bool {
        self.0.archiving.get().is_some_and(|archiving| archiving.is_offsite_key(key))
    }

    /// Like [`Self::await_offsite`], for everything up to a revision.
    pub(crate) async fn await_revision_offsite(&self, revision: Revision, deadline: Instant) -> Result<(), WriteError> {
        self.archiving().map_err(WriteError::OutcomeUnknown)?.offsite(revision, deadline).await
    }
}
