//! This node's part in off-site backups: choosing the archiving node, sharing status, and waiting for writes to be
//! archived.
//!
//! A node can archive to the backup targets in its configuration and to those declared to the cluster. Nodes exchange
//! their status once a second and whenever something is archived, and each works out by itself which node archives
//! (`selection`). `backup::archiver` does the work on a dedicated thread (`thread`). `backup` defines the archive
//! itself.
//!
//! Consensus never waits for an object store. A write that asks to be off-site is reported as such only once it is in
//! the archive. The log is kept until it is archived, up to a limit (`replica::retention`).

mod alarms;
mod audit;
mod context;
mod declared;
mod directories;
mod drills;
mod locations;
mod messages;
mod metrics;
mod offsite;
mod plaintext;
mod selection;
mod source;
mod status_exchange;
mod target;
mod thread;
mod verdict;
mod window_requests;
mod windows;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::alarms::DifferingPeers;
use self::context::ArchiverContext;
use self::declared::IdleTarget;
pub use self::declared::{BackupChange, BackupChangeOptions, BackupChangeResult, BackupOrigin, DeclarationParser};
pub(super) use self::directories::Directories;
pub use self::drills::DrillSettings;
pub(crate) use self::locations::{ArchiveLocation, ConfiguredArchives};
pub use self::messages::{ArchivedPosition, ArchivedSnapshot, ArchivingFailure, VerificationStatus};
use self::messages::{PeerStatus, PeerTargetStatus, Request, Response};
use self::metrics::Exposure;
pub use self::offsite::OffsiteRule;
use self::selection::{Candidate, LogNeed};
pub(super) use self::source::DataProfile;
use self::source::RaftSource;
use self::target::BackupTarget;
pub(crate) use self::window_requests::{ArchivePoint, ArchiveWindows};
use super::alarms::{Alarm, AlarmSource, Board};
use super::context::Context;
use super::peer_call::{PeerRequest, Peers, Route};
use super::request::WriteError;
use super::verify::Verifier;
use crate::backup::settings::TargetSettings;
use crate::backup::store::target::StoreProvider;
use crate::clock::{self, Instant};
use crate::host::tasks::Task;
use crate::latest_value;
use crate::node::scrape::on_scrape;
use crate::raft::Leader;
use crate::state::Targets;
use crate::telemetry::Metrics;
use crate::types::{LogIndex, NodeId, Revision};

/// A peer whose last status is older than this counts as down.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest that a sole voter delays writes after its start, until it has compared itself with its archives.
const ROLLBACK_CHECK_WAIT: Duration = Duration::from_secs(3);

/// How often a request for a snapshot checks whether an archiving node was chosen.
const SELECTION_POLL: Duration = Duration::from_millis(250);

/// The backup settings in a node's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// The backup targets.
    pub places: Vec<TargetSettings>,
    /// Which writes wait until they are off-site.
    pub offsite: OffsiteRule,
    /// Parses the targets that are declared through the API.
    pub declare: DeclarationParser,
    /// Opens the object stores.
    pub stores: StoreProvider,
}

impl ArchiveConfig {
    /// The warnings for an encrypted node. Only the store can show whether an archive exists, so they are no errors.
    pub(crate) fn plaintext_warnings(&self) -> impl Iterator<Item = String> {
        self.places.iter().filter(|target| target.is_plaintext_by_omission()).map(|target| {
            format!(
                "[[backup]] {} has no recipients, so this encrypted node begins no archive there, and only continues a \
                 plaintext one; {}",
                target.name,
                verdict::ADVICE
            )
        })
    }
}

/// The off-site backups of one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Archiving(Arc<ArchivingState>);

struct ArchivingState {
    peers: Peers,
    /// The targets from the configuration.
    configured: Vec<Arc<BackupTarget>>,
    /// The configured and the declared targets.
    targets: latest_value::Sender<Arc<Vec<Arc<BackupTarget>>>>,
    /// The declared targets that this node does not archive to.
    idle: Mutex<BTreeMap<String, IdleTarget>>,
    /// The declarations that `targets` was built from. Locked while it is rebuilt.
    applied_declarations: Mutex<Option<Targets>>,
    declare: DeclarationParser,
    stores: StoreProvider,
    directories: Directories,
    data: DataProfile,
    exposure: Exposure,
    offsite: OffsiteRule,
    received: Mutex<BTreeMap<NodeId, ReceivedStatus>>,
    /// Incremented when a status is received, and when this node's own status changes.
    changed: latest_value::Sender<u64>,
    /// The highest revision that an off-site write on this node is waiting for.
    wanted: Mutex<Revision>,
    /// Triggers an immediate status exchange.
    send_now: Notify,
    board: Board,
    /// Whether this node has received every peer's status, or waited long enough. Until then it does not archive.
    settled: AtomicBool,
    had_leader_at: Mutex<Option<Instant>>,
    started_at: Instant,
}

/// The last status received from a peer.
struct ReceivedStatus {
    at: Instant,
    reported: PeerStatus,
}

/// The status of a backup target, combined from the reports of all nodes.
#[derive(Debug, Clone, Default)]
pub struct BackupTargetStatus {
    /// Its name.
    pub name: String,
    /// The URL of the store, without secrets.
    pub url: String,
    /// Whether objects are encrypted.
    pub encrypted: bool,
    /// Whether it counts for writes that ask to be off-site.
    pub durable: bool,
    /// The node that archives.
    pub active: Option<NodeId>,
    /// The nodes that could archive.
    pub candidates: Vec<NodeId>,
    /// The position up to which everything is archived.
    pub archived: Option<ArchivedPosition>,
    /// The recovery point objective: writes of this period may not be archived yet. `None` if unknown.
    pub behind: Option<Duration>,
    /// The newest full snapshot.
    pub full: Option<ArchivedSnapshot>,
    /// Whether a full snapshot is being uploaded, or has been requested.
    pub full_under_way: bool,
    /// The number of objects in the archive, and their total size in bytes; `None` until a node has found any.
    pub objects: Option<(u64, u64)>,
    /// The ongoing failures, by node.
    pub troubles: Vec<(NodeId, ArchivingFailure)>,
    /// Whether the target is configured or declared.
    pub origin: BackupOrigin,
    /// The declaration as JSON; `None` for a target from the configuration.
    pub declared: Option<String>,
    /// Why no node archives to the target.
    pub idle: Option<String>,
    /// The results of verifications and drills; `None` until the reports were read.
    pub proofs: Option<VerificationStatus>,
    /// Failed archiving attempts on all reporting nodes, since each started.
    pub errors: u64,
    /// The number of log entries that the archiving node keeps until they are archived; `None` if the log is not
    /// archived.
    pub held_entries: Option<u64>,
}

/// Why a backup request failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// This node is not ready.
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// There is no such target.
    #[error("no backup target is named {name}; known targets: {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of the known targets.
        known: String,
    },
    /// No node archives to the target at present.
    #[error("no node can archive to {name} at present: {why}")]
    Nobody {
        /// The target.
        name: String,
        /// The reason, as far as it is known.
        why: String,
    },
    /// The declaration is malformed or not allowed.
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with the existing targets or the state of the cluster.
    #[error("{0}")]
    Conflict(String),
    /// The store failed this node's test.
    #[error("{0}; nothing was changed. Use force to declare the target anyway; the nodes then keep retrying it")]
    Unusable(String),
    /// The change was not carried out, or it is not known whether it was.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Archiving {
    pub(super) fn new(
        config: &ArchiveConfig,
        peers: Peers,
        directories: Directories,
        data: DataProfile,
        board: Board,
        metrics: &Metrics,
    ) -> Self {
        let exposure = metrics.register(Exposure::register);
        let target = |settings: &TargetSettings| BackupTarget::new(settings.clone(), exposure.of(&settings.name));
        let configured: Vec<_> = config.places.iter().map(|settings| Arc::new(target(settings))).collect();
        let archiving = Self(Arc::new(ArchivingState {
            peers,
            targets: latest_value::Sender::new(Arc::new(configured.clone())),
            configured,
            idle: Mutex::default(),
            applied_declarations: Mutex::default(),
            declare: config.declare.clone(),
            stores: config.stores.clone(),
            directories,
            data,
            exposure,
            offsite: config.offsite.clone(),
            received: Mutex::default(),
            changed: latest_value::Sender::new(0),
            wanted: Mutex::new(Revision::ZERO),
            send_now: Notify::new(),
            board,
            settled: AtomicBool::new(false),
            had_leader_at: Mutex::default(),
            started_at: clock::now(),
        }));
        archiving.apply_declarations();
        if !archiving.list().iter().any(|target| target.settings.log) {
            // If a target archives the log, the whole log is kept until the archived position is known.
            archiving.0.peers.raft.retain_log_after(None);
        }
        let exported = archiving.clone();
        on_scrape(metrics, move |scrape| self::metrics::write(scrape, &exported));
        archiving
    }

    /// Starts the archivers and the status exchange, which run until the node stops. The audit log, if any, is archived
    /// too. `scratch` is a directory that the archivers may create and remove.
    pub(super) fn spawn(&self, context: &Context, name: &str, scratch: &Path, verifier: Arc<Verifier>) {
        let tasks = &context.tasks;
        tasks.spawn_until_stopped(Task::restarting("backup status", self.clone(), status_exchange::run));
        let cluster = self.0.peers.cluster;
        let stores = self.0.stores.clone();
        let name = name.to_owned();
        let scratch = scratch.to_owned();
        let directories = self.0.directories.clone();
        let audit = context.audit.clone();
        let buffer_bytes = context.options.backup_buffer_bytes;
        let context = ArchiverContext { cluster, name, scratch, stores, directories, audit, buffer_bytes };
        let source = RaftSource::new(self.0.peers.raft.clone(), verifier, self.0.data);
        let targets = self.0.targets.subscribe();
        let inputs = (source, context, targets, tasks.clone());
        tasks.spawn(Task::restarting("backup targets", inputs, |(source, context, targets, tasks)| {
            thread::run(source, context, targets, tasks)
        }));
    }

    /// Whether writes must wait, because only an archive can show that a sole voter has started on an older copy.
    pub(super) fn awaits_rollback_check(&self) -> bool {
        let is_waiting = self.0.started_at.elapsed() < ROLLBACK_CHECK_WAIT
            && self.list().iter().any(|target| target.is_unread())
            && self.0.peers.raft.storing_roster().voters.len() == 1;
        if is_waiting {
            // Choose the archiver now, instead of at the next status exchange.
            self.0.send_now.notify_one();
        }
        is_waiting
    }

    /// The targets that this node could archive to, at present.
    fn list(&self) -> Arc<Vec<Arc<BackupTarget>>> {
        Arc::clone(&self.0.targets.borrow())
    }

    /// Answers another node; `None` if the message is malformed or not addressed to this node.
    pub(super) fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (Route { from, .. }, request) = self.0.peers.accept::<Request>(message)?;
        // Such a member gets no entries, so it must not be chosen to archive them. The response lets it give up that role.
        let is_outdated =
            self.0.peers.peer_addr(from).is_some_and(|address| self.0.peers.transport.is_outdated(&address));
        let answer = match request {
            Request::Status(_) if is_outdated => Response::Status(self.own_status()),
            Request::Status(reported) => {
                self.receive_status(from, reported);
                Response::Status(self.own_status())
            }
            Request::SendFull(name) => Response::SendFull(self.send_full_here(&name)),
        };
        Some(Request::encode_response(&answer))
    }

    #[cfg(test)]
    pub(super) fn has_status_of(&self, member: NodeId) -> bool {
        self.0.received.lock().contains_key(&member)
    }

    /// Records a peer's status, and selects the archiving nodes again.
    fn receive_status(&self, from: NodeId, reported: PeerStatus) {
        let wanted = reported.wanted;
        self.0.received.lock().insert(from, ReceivedStatus { at: clock::now(), reported });
        self.request_upload(wanted);
        self.select_archivers();
        self.0.changed.send_modify(|changes| *changes += 1);
    }

    /// Asks this node's active archivers to upload immediately, up to this revision.
    fn request_upload(&self, wanted: Revision) {
        for target in self.list().iter().filter(|target| *target.active.borrow()) {
            let archived = target.handle.status().borrow().archived.map(|archived| archived.revision);
            if archived < Some(wanted) {
                target.handle.request_revision(wanted);
            }
        }
    }

    /// The status that this node sends to its peers.
    fn own_status(&self) -> PeerStatus {
        // The reported targets must include every declaration up to the reported applied index.
        self.apply_declarations();
        self.update_verdicts();
        let purged = self.0.peers.raft.log_starts_after();
        let applied = self.0.peers.raft.applied().borrow().position.map_or(0, |position| position.index.get());
        let had_leader_at = self.had_leader_at();
        let mut targets: Vec<_> = self
            .list()
            .iter()
            .map(|target| target.peer_status(self.log_archived_until(target), purged, applied, had_leader_at))
            .collect();
        if self.0.peers.raft.integrity().is_out_of_service() {
            // A quarantined replica must not be chosen to archive.
            targets.iter_mut().for_each(|target: &mut PeerTargetStatus| target.healthy = false);
        }
        let wanted = *self.0.wanted.lock();
        let alarms = self.0.board.all();
        PeerStatus { leads: self.0.peers.raft.leads(), applied, wanted, targets, alarms }
    }

    /// When this node last knew of a leader. Each status exchange updates it.
    fn had_leader_at(&self) -> Option<Instant> {
        let Peers { raft, timers, .. } = &self.0.peers;
        let has_leader = !matches!(raft.leader_heard(timers.leader_silence()), Leader::None);
        let mut at = self.0.had_leader_at.lock();
        if has_leader {
            *at = Some(clock::now());
        }
        *at
    }

    /// The recent statuses of a backup target, each with its node, time of arrival, leadership and applied index.
    fn peer_statuses(&self, name: &str, url_hash: u64) -> Vec<(NodeId, Instant, bool, u64, PeerTargetStatus)> {
        let received = self.0.received.lock();
        let live = received.iter().filter(|(_, received)| received.at.elapsed() < PEER_TIMEOUT);
        let of_target = |(id, received): (&NodeId, &ReceivedStatus)| {
            let target =
                received.reported.targets.iter().find(|target| target.name == name && target.url_hash == url_hash)?;
            Some((*id, received.at, received.reported.leads, received.reported.applied, target.clone()))
        };
        live.filter_map(of_target).collect()
    }

    /// The highest archived position that any node has reported for a target.
    fn archived(&self, target: &BackupTarget) -> Option<ArchivedPosition> {
        let own = target.handle.status().borrow().archived;
        let own = own.map(|own| ArchivedPosition { position: own.position, revision: own.revision });
        let received = self.0.received.lock();
        let targets = received.values().flat_map(|received| &received.reported.targets);
        let same = targets.filter(|one| one.name == target.settings.name && one.url_hash == target.url_hash);
        same.filter_map(|one| one.archived).chain(own).max_by_key(|one| (one.position.index, one.revision))
    }

    /// The last entry that a target no longer needs, according to any node. If the target archives the log, a newer
    /// snapshot does not count: the entries before it would be lost.
    fn log_archived_until(&self, target: &BackupTarget) -> Option<LogIndex> {
        if !target.settings.log {
            return self.archived(target).map(|archived| archived.position.index);
        }
        let own = target.handle.status().borrow().shipped.map(|shipped| shipped.index);
        let received = self.0.received.lock();
        let targets = received.values().flat_map(|received| &received.reported.targets);
        let same = targets.filter(|one| one.name == target.settings.name && one.url_hash == target.url_hash);
        same.filter_map(|one| one.shipped).chain(own).max()
    }

    /// Decides for each target whether this node archives to it, and how much of the log must be kept.
    fn select_archivers(&self) {
        let raft = &self.0.peers.raft;
        let own = self.own_status();
        let targets = self.list();
        let needs =
            targets.iter().map(|target| LogNeed { log: target.settings.log, done: self.log_archived_until(target) });
        raft.retain_log_after(selection::purgeable_until(needs));
        if raft.disk().usage().is_some_and(|usage| usage.is_tight()) {
            // Unarchived entries may soon be purged, so they do not wait for the flush interval.
            self.request_upload(raft.reader().applied().revision);
        }
        let members = raft.roster().members;
        // A target has no status only if the targets have just changed, which triggers another selection.
        let own_status_of = |target: &BackupTarget| own.targets.iter().find(|reported| target.matches(reported));
        for (target, reported) in targets.iter().filter_map(|target| Some((target, own_status_of(target)?))) {
            let candidate = |id, leads, applied, reported: &PeerTargetStatus| Candidate {
                id,
                healthy: reported.healthy,
                continues: reported.continues,
                leads,
                active: reported.active,
                applied,
            };
            let mut candidates = vec![candidate(raft.id(), own.leads, own.applied, reported)];
            let received = self.peer_statuses(&reported.name, reported.url_hash);
            // A removed node that still runs keeps reporting, but gets no entries to archive.
            let of_members = received.iter().filter(|(id, ..)| members.contains_key(id));
            candidates.extend(of_members.map(|(id, _, leads, applied, peer)| Candidate {
                healthy: selection::is_eligible(peer, target.open_for()),
                ..candidate(*id, *leads, *applied, peer)
            }));
            let settled = self.0.settled.load(Ordering::Relaxed) && self.is_settled(target, received.len());
            // Before the first election nothing is applied. A node chosen then may become the leader, and lose the
            // archiving role in the middle of its first upload.
            let is_chosen = settled && own.applied > 0 && selection::choose(&candidates) == Some(raft.id());
            let active = is_chosen && target.allows_writes();
            target.active.send_if_modified(|before| std::mem::replace(before, active) != active);
        }
    }

    /// Whether this node has enough peer statuses to choose the archiving node. `reporting` is the number of peers that
    /// have reported on the target.
    fn is_settled(&self, target: &BackupTarget, reporting: usize) -> bool {
        let received = self.0.received.lock();
        let live = received.values().filter(|received| received.at.elapsed() < PEER_TIMEOUT).count();
        selection::is_settled(target.declared.is_some(), reporting, live, target.began.elapsed())
    }

    /// Raises and clears the backup alarms.
    fn update_alarms(&self) {
        let leads = self.0.peers.raft.leads();
        let list = self.list();
        let targets = list.iter().map(|target| {
            // Since its start, the cluster may never have reached the store. Nothing newer is archived then.
            let rpo = self.rpo(target).or_else(|| self.fails_everywhere(target).then(|| target.began.elapsed()));
            let rpo = rpo.filter(|_| leads);
            let other_store = self.peers_with_other_store(target);
            (&**target, rpo, DifferingPeers { other_store, plaintext: self.plaintext_peers(target) })
        });
        let idle: Vec<_> = self.0.idle.lock().iter().map(|(name, idle)| (name.clone(), idle.clone())).collect();
        self.0.board.update(AlarmSource::Backups, alarms::detect(targets, &idle));
    }

    /// Whether neither this node nor a live peer can use a target's store.
    fn fails_everywhere(&self, target: &BackupTarget) -> bool {
        let peers = self.peer_statuses(&target.settings.name, target.url_hash);
        !target.is_healthy(&target.status()) && peers.iter().all(|(.., peer)| !peer.healthy)
    }

    /// The names of the peers on which this target's name refers to a different store.
    fn peers_with_other_store(&self, target: &BackupTarget) -> Vec<String> {
        let members = self.0.peers.raft.roster().members;
        let received = self.0.received.lock();
        let elsewhere = received.iter().filter(|(_, received)| {
            let other = |one: &PeerTargetStatus| one.name == target.settings.name && one.url_hash != target.url_hash;
            received.at.elapsed() < PEER_TIMEOUT && received.reported.targets.iter().any(other)
        });
        elsewhere.filter_map(|(id, _)| members.get(id).map(|member| member.name.clone())).collect()
    }

    /// The recovery point objective: the shortest period such that all older writes are known to be archived.
    fn rpo(&self, target: &BackupTarget) -> Option<Duration> {
        let own = target.covered_at(self.had_leader_at()).map(|at| at.elapsed());
        let received = self.0.received.lock();
        let of_others = received.values().filter_map(|received| {
            let same = |one: &&PeerTargetStatus| one.name == target.settings.name && one.url_hash == target.url_hash;
            let behind = received.reported.targets.iter().find(same)?.behind_ms?;
            Some(Duration::from_millis(behind).saturating_add(received.at.elapsed()))
        });
        of_others.chain(own).min()
    }

    /// The status of every target that this node or a live peer knows.
    fn target_statuses(&self) -> Vec<BackupTargetStatus> {
        let own = self.own_status();
        let me = self.0.peers.raft.id();
        let mut all: BTreeMap<(String, u64), BackupTargetStatus> = BTreeMap::new();
        let received = self.0.received.lock();
        let others = received.iter().filter(|(_, received)| received.at.elapsed() < PEER_TIMEOUT);
        let others = others
            .flat_map(|(id, received)| received.reported.targets.iter().map(|one| (*id, received.at.elapsed(), one)));
        let own = own.targets.iter().map(|one| (me, Duration::ZERO, one));
        for (id, age, reported) in own.chain(others) {
            let status = all.entry((reported.name.clone(), reported.url_hash)).or_default();
            status.merge(id, age, reported);
        }
        drop(received);
        let mut all: Vec<_> = all.into_values().collect();
        self.add_origins(&mut all);
        all
    }

    fn send_full_here(&self, name: &str) -> Result<(), String> {
        let targets = self.list();
        let target = targets.iter().find(|target| target.settings.name == name);
        match target.filter(|target| *target.active.borrow()) {
            Some(target) => {
                target.handle.request_snapshot();
                Ok(())
            }
            None => Err("the chosen node has stopped archiving to it; try again".to_owned()),
        }
    }

    /// Asks the target's archiving node to upload a full snapshot, and returns that node's id.
    pub(super) async fn send_full(&self, name: &str, deadline: Instant) -> Result<NodeId, BackupError> {
        let no_archiver = |why: String| BackupError::Nobody { name: name.to_owned(), why };
        let mut changes = self.0.changed.subscribe();
        let active = loop {
            changes.borrow_and_update();
            let targets = self.target_statuses();
            let Some(target) = targets.iter().find(|target| target.name == name) else {
                let known: Vec<_> = targets.iter().map(|target| target.name.as_str()).collect();
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                return Err(BackupError::Unknown { name: name.to_owned(), known });
            };
            match (target.active, target.troubles.first(), &target.idle) {
                (Some(active), ..) => break active,
                (None, Some((_, trouble)), _) => return Err(no_archiver(trouble.error.clone())),
                (None, None, Some(why)) => return Err(no_archiver(why.clone())),
                (None, None, None) => {}
            }
            if clock::now() >= deadline {
                return Err(no_archiver("the nodes have not yet chosen which of them archives; try again".to_owned()));
            }
            // For a newly declared target, the nodes must exchange their statuses first.
            let _ = tokio::time::timeout_at(deadline.min(clock::now() + SELECTION_POLL), changes.changed()).await;
        };
        if active == self.0.peers.raft.id() {
            return self.send_full_here(name).map(|()| active).map_err(no_archiver);
        }
        match self.call(active, Request::SendFull(name.to_owned()), deadline).await {
            Some(Response::SendFull(answer)) => answer.map(|()| active).map_err(no_archiver),
            _ => Err(no_archiver(format!("the archiving node {active} does not respond"))),
        }
    }

    /// Sends a request to another node.
    async fn call(&self, to: NodeId, request: Request, deadline: Instant) -> Option<Response> {
        let response = self.0.peers.call(to, &self.0.peers.peer_addr(to)?, &request, deadline).await;
        response.inspect_err(|error| tracing::debug!(%error, "archiving request to a peer failed")).ok()?.ok()
    }
}

impl BackupTargetStatus {
    /// Merges in the status that one node reported `age` ago.
    fn merge(&mut self, id: NodeId, age: Duration, reported: &PeerTargetStatus) {
        self.name.clone_from(&reported.name);
        self.url.clone_from(&reported.url);
        // The settings of a node that stays out of the archive say nothing about it.
        if self.active.is_none() && (reported.healthy || self.candidates.is_empty()) {
            self.encrypted = reported.encrypted;
        }
        self.durable = reported.durable;
        self.candidates.push(id);
        let farther = |one: Option<ArchivedPosition>| one.map(|one| (one.position.index, one.revision));
        if farther(reported.archived) > farther(self.archived) {
            self.archived = reported.archived;
        }
        let behind = reported.behind_ms.map(|ms| Duration::from_millis(ms).saturating_add(age));
        self.behind = [self.behind, behind].into_iter().flatten().min();
        // The archiving node has the most recent view of the archive.
        if reported.active || self.full.is_none() {
            self.full = reported.full;
            // A node reports zero until it has read the archive.
            self.objects = (reported.objects > 0).then_some((reported.objects, reported.object_bytes));
            self.held_entries = reported.held_entries;
        }
        self.errors = self.errors.saturating_add(reported.errors);
        // All nodes read the same reports, but at different times.
        let newest = |proofs: &Option<VerificationStatus>| proofs.as_ref().map(VerificationStatus::newest);
        if newest(&reported.proofs) > newest(&self.proofs) {
            self.proofs.clone_from(&reported.proofs);
        }
        if reported.active && reported.healthy {
            self.active = Some(id);
        }
        self.full_under_way |= reported.full_under_way;
        self.troubles.extend(reported.trouble.clone().map(|trouble| (id, trouble)));
    }
}

impl Archiving {
    /// The status of all backup targets, after asking the other members for theirs.
    pub(super) async fn current_statuses(&self) -> Vec<BackupTargetStatus> {
        status_exchange::refresh_statuses(self).await;
        self.target_statuses()
    }

    /// The alarms of all members, and the members that did not report theirs.
    pub(super) async fn cluster_alarms(&self, local: &Board) -> (Vec<(NodeId, Alarm)>, Vec<NodeId>) {
        let silent = status_exchange::poll_peers(self).await;
        let me = self.0.peers.raft.id();
        let mut alarms: Vec<_> = local.all().into_iter().map(|alarm| (me, alarm)).collect();
        let received = self.0.received.lock();
        let others =
            received.iter().filter(|(id, received)| received.at.elapsed() < PEER_TIMEOUT && !silent.contains(id));
        alarms.extend(
            others.flat_map(|(id, received)| received.reported.alarms.iter().map(|alarm| (*id, alarm.clone()))),
        );
        (alarms, silent)
    }
}
