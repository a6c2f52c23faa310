//! One running member of the cluster: its data directory, lifecycle, membership, reads, writes and status.
//!
//! [`Node`] is the entry point. It can be called as soon as it is open, and returns "not ready" until it has started.
//! It refuses a data directory of another node. A node whose log is corrupt or missing never votes under its old id.

mod alarms;
mod archiving;
mod auth;
mod changes;
mod cluster;
mod datadir;
mod kv;
mod lifecycle;
mod membership;
mod mirrors;
mod peer_rpc;
mod request;
mod status;
mod tasks;

use std::sync::{Arc, OnceLock};

pub use alarms::Alarm;
pub use archiving::{
    ArchiveConfig, Archived, BackupChange, BackupChangeOptions, BackupChanged, BackupError, BackupOrigin, Declare,
    DrillOrder, Full, OffsiteRule, PlaceStatus, Proofs, Tried, Trouble,
};
pub(crate) use auth::admin_recovery;
pub use changes::{ChangeBatch, KeyChange, WatchError, WatchSpec, Watcher};
pub use cluster::format_level::Levels;
pub use cluster::leader_transfer::{TransferError, TransferOutcome};
pub use cluster::probes::{PeerLatency, advised_rtt};
pub use datadir::advertised::{AdvertisedAddress, AdvertisedLocation};
pub use datadir::directory::{Directory, DirectoryError, Identity};
pub use datadir::open_files::OpenFiles;
pub use datadir::unlocking::unlock;
pub(crate) use datadir::unlocking::{check_encryptable, unlock_held};
pub use kv::compaction::{History, MirrorRetention};
pub use kv::leases::LeaseTime;
pub use lifecycle::bootstrap::{BootstrapError, FirstMembers};
pub use lifecycle::recover::{
    NewCluster, RecoverError, RecoverError as RefoundingError, RecoverOptions, RecoverySource, Survivor, Unfinished,
};
pub use lifecycle::restore::{BuildMemory, Restorable, RestoreDirectory, RestoreError, Restored, state_at};
pub use lifecycle::start::{NodeConfig, Origin, StartError};
pub use membership::{
    Change, ChangeOptions, ChangeOutcome, Join, MEMBERS_MAX, MemberError, MemberPatch, MemberPolicy, MemberRef,
    NewMember, Quorums, VOTERS_MIN_DEFAULT, ZoneQuorum,
};
pub use mirrors::SourceStatus;
pub(crate) use mirrors::SyncCheck;
pub use request::{Consistency, ReadError, ReadOptions, ReadView, WriteError};
pub use status::{ClusterStatus, MemberStatus, NodeStatus, Role, Sizes, SnapshotFile, Source};

// The names of earlier releases.
#[doc(hidden)]
pub use self::{
    AdvertisedAddress as Said, AdvertisedLocation as Whereabouts, BootstrapError as FormingError, ChangeBatch as Found,
    ChangeOutcome as Changed, MirrorRetention as Held, PeerLatency as Neighbour, RecoverOptions as Founding,
    RecoverySource as Opened, RestoreDirectory as Emptied, SourceStatus as SourceSeen, TransferOutcome as Moved,
    WatchError as Lost, WatchSpec as Wanted, Watcher as Follower,
};

use self::lifecycle::bootstrap::LocalIdentity;
use self::peer_rpc::PeerRouter;
use self::tasks::Tasks;
use crate::audit::AuditLog;
use crate::clock::{self, Instant};
use crate::host;
use crate::raft::{Fatal, Leader, RaftNode, SnapshotHandle, Timers};
use crate::state::Principal;
use crate::transport::{PeerHandler, Transport};
use crate::types::{Member, NodeId, Revision};

/// One running member of the group: a cheap handle.
#[derive(Clone)]
pub struct Node(
    Arc<Inner>,
    /// The caller that commands proposed through this handle carry; `None` for the node's own commands.
    Option<Arc<Principal>>,
);

/// The parts of a node. Each keeps its state private to its own module.
struct Inner {
    member: Member,
    timers: Timers,
    local: Arc<LocalIdentity>,
    peer_router: Arc<PeerRouter>,
    transport: Arc<dyn Transport>,
    fatal: Fatal,
    raft: OnceLock<RaftNode>,
    tasks: Tasks,
    membership: membership::LocalMembership,
    archiving: OnceLock<archiving::Archiving>,
    alarms: alarms::Board,
    datadir: datadir::DataDir,
    cluster: cluster::ClusterMonitor,
    mirrors: mirrors::MirrorState,
    changes: OnceLock<changes::Changes>,
    kv: kv::KvState,
    auth: auth::AuthState,
    audit: OnceLock<AuditLog>,
}

impl Node {
    /// Creates the parts of a node whose directory is open. `open_error` is the corruption found there, if any.
    fn assemble(
        config: &NodeConfig,
        transport: Arc<dyn Transport>,
        local: Arc<LocalIdentity>,
        open_error: Option<DirectoryError>,
    ) -> Self {
        let datadir = datadir::DataDir::new(open_error, config.raft.log.chunk_bytes);
        // An identity without a log may have been left by an older version, so only a node without identity counts as new.
        let cluster = cluster::ClusterMonitor::new(local.identity().is_none());
        Self::from_inner(Arc::new(Inner {
            member: config.member.clone(),
            timers: config.raft.timers,
            peer_router: Arc::new(PeerRouter::new(local.clone(), datadir.free_space().clone())),
            local,
            transport,
            fatal: Fatal::default(),
            raft: OnceLock::new(),
            tasks: Tasks::default(),
            membership: membership::LocalMembership::default(),
            archiving: OnceLock::new(),
            alarms: alarms::Board::default(),
            datadir,
            cluster,
            mirrors: mirrors::MirrorState::default(),
            changes: OnceLock::new(),
            kv: kv::KvState::default(),
            auth: auth::AuthState::new(),
            audit: OnceLock::new(),
        }))
    }

    /// A handle for the node's own work.
    const fn from_inner(inner: Arc<Inner>) -> Self {
        Self(inner, None)
    }

    /// A handle whose admin commands carry `principal` and are authorized as that caller's.
    pub(crate) fn on_behalf_of(&self, principal: Principal) -> Self {
        Self(Arc::clone(&self.0), Some(Arc::new(principal)))
    }

    /// The caller that admin commands proposed through this handle carry.
    fn principal(&self) -> Principal {
        self.1.as_deref().cloned().unwrap_or(Principal::System)
    }

    /// Raft, once it runs and as long as this is a member; otherwise why not.
    fn raft(&self) -> Result<&RaftNode, String> {
        if let Some(why) = self.0.membership.removal().get() {
            return Err(why.clone());
        }
        self.0.raft.get().ok_or_else(|| match self.0.local.identity() {
            Some(_) => "it is starting".into(),
            None if self.0.local.has_given_up() => {
                "its data is corrupt or missing, and it is rejoining the cluster; see its log".into()
            }
            None => "the cluster is not bootstrapped yet".into(),
        })
    }

    /// Has the node look after its audit log: copies beside its archives, an alarm where it can't be written, its end. To be called
    /// once, before [`Self::start`].
    pub fn audit_to(&self, log: AuditLog) {
        let _ = self.0.audit.set(log);
    }

    /// Other machines can reach its client port, whatever URL it tells.
    pub(crate) fn mark_exposed(&self) {
        self.0.auth.mark_exposed();
    }

    /// Answers the calls of other members, from the first moment on.
    #[must_use]
    pub fn peer_handler(&self) -> Arc<dyn PeerHandler> {
        self.0.peer_router.clone()
    }

    /// Whether linearizable reads can be served, proven now by a read barrier.
    ///
    /// # Errors
    /// Why not.
    pub async fn ready(&self, deadline: Instant) -> Result<(), String> {
        let raft = self.raft()?;
        if let Some(reason) = self.0.fatal.reason() {
            return Err(reason);
        }
        raft.read_barrier(deadline).await.map_err(|error| self.with_refusal(error.to_string()))
    }

    /// The newest revision applied here. Cheap.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.raft.get().map_or(Revision::ZERO, |raft| raft.applied().borrow().revision)
    }

    /// The leader, where known and heard from lately. Cheap.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, Member)> {
        let raft = self.0.raft.get()?;
        match raft.leader_heard(self.0.timers.leader_silence()) {
            Leader::Me => Some((raft.id(), self.member(raft.id()))),
            Leader::Other(id, member) => Some((id, member)),
            Leader::None => None,
        }
    }

    /// What the group knows of a member; nothing but its id as a name where it knows none.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Member {
        let members = self.0.raft.get().map(|raft| raft.status().members()).unwrap_or_default();
        let found = members.into_iter().find(|(member, ..)| *member == id).map(|(_, member, _)| member);
        found.unwrap_or_else(|| Member { name: id.get().to_string(), ..Member::default() })
    }

    /// A snapshot file that holds at least everything applied before the call.
    ///
    /// # Errors
    /// It was not built by `deadline`, or this node is not ready.
    pub async fn snapshot(&self, deadline: Instant) -> Result<SnapshotFile, ReadError> {
        let raft = self.raft().map_err(ReadError::NotReady)?;
        let handle = raft.snapshot(deadline).await.map_err(|error| match error {
            crate::raft::BarrierError::Lagging => {
                ReadError::NotReady("the snapshot was not finished within the deadline; allow more time".into())
            }
            error => kv::read::barrier_error(error),
        })?;
        // A file of an earlier life of the process is read whole for its digest.
        let file = host::blocking(move || snapshot_file(handle)).await;
        file.map_err(|error| ReadError::NotReady(error.to_string()))?
    }

    /// The failure after which this process must end.
    #[must_use]
    pub fn fatal(&self) -> &Fatal {
        &self.0.fatal
    }

    /// Stops. What was acknowledged is on disk already.
    pub async fn stop(&self) {
        self.0.tasks.stopping().cancel();
        if let Some(raft) = self.0.raft.get() {
            raft.stop().await;
        }
        self.0.tasks.wait().await;
        if let Some(audit) = self.0.audit.get() {
            audit.end().await;
        }
    }

    /// Now plus a duration, for callers that think in timeouts.
    #[must_use]
    pub fn deadline_in(timeout: std::time::Duration) -> Instant {
        clock::now() + timeout
    }
}

fn snapshot_file(handle: SnapshotHandle) -> Result<SnapshotFile, ReadError> {
    let sha256 = handle.sha256().map_err(|error| ReadError::NotReady(error.to_string()))?;
    Ok(SnapshotFile {
        path: handle.path().to_owned(),
        size: handle.file_bytes(),
        revision: handle.meta().revision,
        sha256,
        _held: handle,
    })
}
