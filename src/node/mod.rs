//! One running member of the cluster: its data directory, lifecycle, membership, reads, writes and status.
//!
//! [`Node`] is the entry point. It can be called as soon as it is open, and returns "not ready" until it has started.
//! It refuses a data directory of another node. A node whose log is corrupt or missing never votes under its old id.
//!
//! This file creates the parts, which hold the state and share a `context`. A request with logic of its own is a method
//! of `Node` in the file of its subject. `facade` has those that only forward to a part.

mod access;
mod alarms;
mod archiving;
mod auth;
mod changes;
mod cluster;
mod context;
mod datadir;
mod events;
mod facade;
mod kv;
mod lifecycle;
mod membership;
mod mirrors;
mod options;
mod peer_call;
mod peer_query;
mod peer_rpc;
mod request;
mod scrape;
mod startup;
mod status;
mod trends;
mod verify;
mod witness_stores;

use std::sync::{Arc, OnceLock};

pub(crate) use crate::raft::WitnessStatus;
pub(crate) use access::{AccessPolicy, OpenTo};
pub use alarms::Alarm;
pub use archiving::{
    ArchiveConfig, ArchivedPosition, ArchivedSnapshot, ArchivingFailure, BackupChange, BackupChangeOptions,
    BackupChangeResult, BackupError, BackupOrigin, BackupTargetStatus, DeclarationParser, DrillSettings, OffsiteRule,
    VerificationStatus,
};
pub(crate) use archiving::{ArchiveLocation, ArchivePoint, ArchiveWindows, ConfiguredArchives};
pub(crate) use auth::admin_recovery;
pub use changes::{ChangeBatch, KeyChange, WatchError, WatchSpec, Watcher};
pub(crate) use changes::{ChangeFormat, EncodedChanges, EncodedPart, FormatSlot, SetUpdate, WatchSet};
#[cfg(test)]
pub(crate) use cluster::description::ListedMember;
pub(crate) use cluster::description::{MemberState, NodeDescription, describe_node};
pub use cluster::format_level::FormatLevels;
pub(crate) use cluster::leader_transfer::TransferPreview;
pub use cluster::leader_transfer::{TransferError, TransferOutcome};
pub use cluster::probes::{PeerLatency, advised_rtt};
pub(crate) use cluster::security::SecuritySettings;
pub use datadir::OpenFiles;
pub use datadir::advertised::{AdvertisedAddress, AdvertisedLocation};
pub use datadir::directory::{Directory, Identity};
pub use datadir::error::DirectoryError;
pub(crate) use datadir::etcd_guard::{guard_against_etcd, unretired_etcd_directory};
pub(crate) use datadir::forced_start::{FORCED_MARKER, record_forced_start};
pub(crate) use datadir::lineage::Ancestor;
pub(crate) use datadir::preflight::is_directory_in_use;
pub(crate) use datadir::requests::{request_join, requested_join};
pub(crate) use datadir::successor::{Relation, Successor};
pub(crate) use datadir::swap::has_unfinished_swap;
pub use datadir::unlocking::unlock;
pub(crate) use datadir::unlocking::{check_encryptable, unlock_held};
pub(crate) use events::log::ClusterEvent;
pub use kv::compaction::History;
pub use kv::leases::LeaseTime;
pub use lifecycle::bootstrap::{BootstrapError, FirstMembers};
pub use lifecycle::config::{NodeConfig, Origin};
pub(crate) use lifecycle::etcd_origin::{EtcdMember, EtcdOrigin};
pub(crate) use lifecycle::recover::PendingRecovery;
pub use lifecycle::recover::{NewCluster, RecoverError, RecoverOptions, RecoverySource, Survivor, UnfinishedRecovery};
pub use lifecycle::restore::{BuildMemory, Restorable, RestoreDirectory, RestoreError, RestoredCluster};
pub(crate) use lifecycle::restore::{
    BuiltRestore, ClusterBuilder, OverlappedRestore, access_at, state_of_snapshot, unchecked_state_at,
};
pub use membership::{
    Change, ChangeOptions, ChangeOutcome, Join, MEMBERS_MAX, MemberError, MemberPatch, MemberPolicy, MemberRef,
    NewMember, Quorums, VOTERS_MIN_DEFAULT, ZoneQuorum,
};
pub use mirrors::SourceStatus;
pub(crate) use mirrors::{StandbyWarning, SyncCheck};
pub use request::{Consistency, ReadError, ReadOptions, ReadView, WriteError};
pub(crate) use startup::open::check_directory;
pub(crate) use startup::operator_bootstrap::{BootstrapStatus, NewBootstrap};
pub(crate) use startup::search_state::SearchSettings;
pub use startup::start_error::StartError;
pub(crate) use startup::survey::{StoredMember, peek_member};
pub use status::{ClusterStatus, MemberStatus, NodeStatus, Role, Sizes, SnapshotFile, ViewSource};
pub(crate) use trends::exchange::ClusterSeries;
pub(crate) use trends::requests::{Protocol, RequestClass};
pub(crate) use trends::{POINTS_MAX as SERIES_POINTS_MAX, STEP as SERIES_STEP, Sample};
pub use verify::{
    DifferenceReport, DifferingRange, ReplicaState, ReplicaStatus, ScrubResult, ScrubSummary, VerifyPhase,
    VerifyProgress,
};
pub(crate) use verify::{DigestScope, ScrubSpeed};

use self::auth::AuthState;
use self::cluster::format_level::FormatLevel;
use self::cluster::probes::Prober;
use self::cluster::view::ClusterView;
use self::context::Context;
use self::datadir::DataDir;
use self::events::EventExchange;
use self::events::log::EventLog;
use self::kv::compaction::ManualCompaction;
use self::kv::leases::LeaseManager;
use self::kv::quotas::QuotaManager;
use self::kv::space::SpaceCheck;
use self::kv::submit::Submitter;
use self::lifecycle::bootstrap::LocalIdentity;
pub(crate) use self::options::NodeOptions;
pub use self::options::VerifyConfig;
use self::peer_rpc::PeerRouter;
use self::startup::open::PendingStart;
use self::startup::operator_bootstrap::OperatorBootstrap;
use self::trends::Trends;
use self::trends::exchange::SeriesExchange;
use crate::audit::AuditLog;
use crate::clock::Instant;
use crate::host::tasks::{Supervisor, Task};
use crate::state::Principal;
use crate::transport::Transport;
use crate::types::{ClusterId, NodeId, Term};

/// One running member of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Node(
    Arc<Inner>,
    /// Proposes the commands of this handle, on behalf of its caller.
    Submitter,
);

/// The parts of a node. Each owns its state and its tasks, and holds only the parts that it needs.
struct Inner {
    context: Arc<Context>,
    pending_start: PendingStart,
    operator_bootstrap: OperatorBootstrap,
    datadir: Arc<DataDir>,
    peer_router: Arc<PeerRouter>,
    prober: Arc<Prober>,
    level: Arc<FormatLevel>,
    view: ClusterView,
    trends: Arc<Trends>,
    series: Arc<SeriesExchange>,
    compactions: Arc<ManualCompaction>,
    quotas: Arc<QuotaManager>,
    auth: Arc<AuthState>,
    mirrors: Arc<mirrors::MirrorManager>,
    alarms: alarms::Board,
    events: Arc<EventExchange>,
    // These need Raft, so `start` creates them.
    membership: OnceLock<membership::Membership>,
    archiving: OnceLock<archiving::Archiving>,
    leases: OnceLock<LeaseManager>,
    changes: OnceLock<changes::Changes>,
}

impl Node {
    /// Creates the parts of a node whose directory is open.
    fn assemble(
        config: &NodeConfig,
        transport: Arc<dyn Transport>,
        local: Arc<LocalIdentity>,
        pending_start: PendingStart,
        audit: Option<AuditLog>,
        options: NodeOptions,
    ) -> Self {
        let context =
            Arc::new(Context::new(config.member.clone(), options, audit, config.raft.timers, local, transport));
        let datadir = Arc::new(DataDir::default());
        let prober = Arc::new(Prober::new(context.clone()));
        let level = Arc::new(FormatLevel::new(context.clone(), prober.clone()));
        let compactions = Arc::new(ManualCompaction::default());
        let submitter = Submitter::new(context.clone(), SpaceCheck::new(prober.clone()));
        let trends = Arc::new(Trends::default());
        let series = Arc::new(SeriesExchange::new(context.clone(), prober.clone(), trends.clone()));
        let events = Arc::new(EventLog::new(config.member.name.clone()));
        let parts = Inner {
            peer_router: Arc::new(PeerRouter::new(
                context.clone(),
                datadir.clone(),
                compactions.clone(),
                series.clone(),
            )),
            view: ClusterView::new(context.clone()),
            compactions,
            quotas: Arc::new(QuotaManager::new(context.clone())),
            auth: Arc::new(AuthState::new(context.clone(), prober.clone())),
            mirrors: Arc::new(mirrors::MirrorManager::new(context.clone())),
            alarms: alarms::Board::new(events.clone()),
            events: Arc::new(EventExchange::new(events)),
            membership: OnceLock::new(),
            archiving: OnceLock::new(),
            leases: OnceLock::new(),
            changes: OnceLock::new(),
            operator_bootstrap: OperatorBootstrap::new(context.clone(), config.archive.clone()),
            pending_start,
            context,
            datadir,
            prober,
            trends,
            series,
            level,
        };
        if let Some(tls) = parts.context.options.tls.clone() {
            alarms::certificates::spawn(&parts.context, parts.alarms.clone(), tls);
        }
        Self(Arc::new(parts), submitter)
    }

    /// A handle whose admin commands carry `principal` and are authorized as that caller's.
    pub(crate) fn on_behalf_of(&self, principal: Principal) -> Self {
        Self(Arc::clone(&self.0), self.1.on_behalf_of(principal))
    }

    /// The cluster, this member and its term; zero before the node has started. Cheap.
    pub(crate) fn ids_and_term(&self) -> (ClusterId, NodeId, Term) {
        let context = &self.0.context;
        let (id, term) = context.started().map_or((NodeId::ZERO, Term::ZERO), |raft| (raft.id(), raft.term()));
        (context.cluster_id(), id, term)
    }

    /// Spawns a background task that is dropped when the node stops.
    pub(crate) fn spawn_until_stopped(&self, task: Task) {
        self.0.context.tasks.spawn_until_stopped(task);
    }

    /// For the tasks of higher layers, whose panics concern this node.
    pub(crate) fn supervisor(&self) -> &Supervisor {
        self.0.context.tasks.supervisor()
    }

    pub(crate) fn audit_log(&self) -> Option<&AuditLog> {
        self.0.context.audit.as_ref()
    }

    /// The scheme of the members' peer URLs.
    pub(crate) fn peer_scheme(&self) -> &'static str {
        self.0.context.options.peer_scheme()
    }

    /// Whether keys are served only while authentication is enabled.
    pub(crate) fn requires_auth(&self) -> bool {
        self.0.context.options.requires_auth
    }

    /// Whether this node requires authentication, and that is disabled. It then serves no keys and no hashes of them.
    pub(crate) fn awaits_auth(&self) -> bool {
        self.requires_auth() && !self.users().auth_enabled()
    }

    /// Waits until this node has applied the lowest format level at which it serves. Cheap from then on.
    pub(crate) async fn await_level(&self, deadline: Instant) -> Result<(), ReadError> {
        self.0.context.await_level(deadline).await
    }

    /// Stops Raft and all background tasks. Every acknowledged write is already on disk.
    pub async fn stop(&self) {
        let context = &self.0.context;
        context.tasks.stopping().cancel();
        if let Some(raft) = context.started() {
            raft.stop().await;
        }
        context.tasks.wait().await;
        if let Some(audit) = self.audit_log() {
            audit.close().await;
        }
    }
}
