//! Builds the log, the snapshot and the state store of the recovered cluster's only member.
//!
//! The state is built in the engine that the member will start with. The snapshot is written at the same time: loaded
//! records are copied, and applied records are appended. A large state of long values gets a shared snapshot instead,
//! so that each value is written once. The member replaces it by an independent copy in the background.
//!
//! On success, everything is on disk and the snapshot has been verified. The engine's applied marker equals the
//! snapshot's last entry, or startup would not use the engine. After an error, the directory is unusable.
//! `node::lifecycle::recover` moves it into place.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage as _;

use super::access::Access;
use super::former_members::{FormerMembers, RecoveryRecord};
use super::source::{OpenSource, blocking, listed, unreadable, unusable};
use super::{InitialMember, RecoverError, Recovered, RevisionBump, Survey};
use crate::clock;
use crate::raft::log_store::{LogConfig, LogStore};
use crate::raft::membership::quorum::data_members;
use crate::raft::store::membership::{decode_membership, encode_membership};
use crate::raft::types::{Entry, Membership, StoredMembership, Vote};
use crate::raft::witness::record::WitnessLocation;
use crate::replica::generations::Generations;
use crate::replica::load::fill;
use crate::replica::snapshot_store::{file_name, file_name_at};
use crate::state::command::{Command, Operation};
use crate::state::snapshot::{self, Draft, SharedWriter, SnapshotMeta, SnapshotReader, SnapshotSummary};
use crate::state::{LoadError, LostValues, PinnedState, Principal, StateConfig, StateMachine};
use crate::storage::{self, Values as _};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{
    ClusterId, DesiredRole, FormerMember, Key, LogIndex, LogPosition, Member, NodeId, Revision, Term, WallTime,
};

/// The subdirectories for the state store and for snapshots.
const ENGINES: &str = "state";
const SNAPSHOTS: &str = "snapshots";

/// The snapshot's file name while it is written. Startup removes a leftover file with this name.
const DRAFT: &str = "new.snapshot.tmp";

/// The page cache of the state store during the build, in bytes, on top of the engine's minimum memory.
const ENGINE_CACHE_BYTES: usize = 64 * 1024 * 1024;

/// The old cluster's state, built in the new member's directory.
pub(crate) struct RecoveredState {
    pub(crate) machine: StateMachine,
    /// When the last known command was proposed.
    pub(crate) last_command_at: Option<WallTime>,
    /// The last known membership, encoded. It can be later than that of `machine`, which decides who may join.
    pub(crate) membership: Bytes,
    pub(crate) placeholders: Placeholders,
    pub(crate) record: RecoveryRecord,
    /// Whether the old members must not resume.
    pub(crate) replaces_parent: bool,
    /// Whether the old cluster stays in use.
    pub(crate) is_copy: bool,
    draft: Draft,
}

impl RecoveredState {
    pub(crate) fn new(machine: StateMachine, draft: Draft) -> Self {
        Self {
            membership: machine.applied().membership.clone(),
            machine,
            last_command_at: None,
            placeholders: Placeholders::default(),
            record: RecoveryRecord::default(),
            replaces_parent: false,
            is_copy: false,
            draft,
        }
    }

    /// The old cluster's last members, and whether each votes.
    pub(crate) fn members(&self) -> Vec<(NodeId, Member, bool)> {
        listed(decode_membership(&self.membership).unwrap_or_default().membership())
    }

    /// The old cluster's last witness.
    pub(crate) fn witness(&self) -> Option<WitnessLocation> {
        self.members().iter().find_map(|(_, member, _)| WitnessLocation::from_member(member))
    }

    /// Gives the new cluster the users, the backup targets and the barred members of later data.
    pub(crate) fn adopt_access(&mut self, later: &Access) -> Result<(), RecoverError> {
        let position = self.machine.applied().position.ok_or(RecoverError::Empty)?;
        let changes = later.target_changes(&Access::of(&self.machine)?);
        self.machine.adopt_users(&later.users, clock::wall())?;
        for change in changes {
            let command = Command::new(clock::wall(), Operation::Target(change));
            self.machine.apply_entry(position, &[Command { principal: Principal::System, ..command }])?;
        }
        self.machine.apply_membership(position, later.membership.clone());
        Ok(())
    }

    /// Loads the surveyed snapshot, which verifies it, and applies the entries up to `until`. Without `may_link`, the
    /// new snapshot is always self-contained.
    pub(crate) async fn load(
        survey: &Survey,
        until: LogIndex,
        into: &Path,
        may_link: bool,
        config: LogConfig,
    ) -> Result<Self, RecoverError> {
        let mut source = OpenSource::reopen(survey, config).await?;
        source.replay.end = source.replay.end.min(until.next().get());
        let (mut machine, draft, mut placeholders) = load_initial_state(&source, into, may_link).await?;
        source.each_entry(|entry| replay(&mut machine, entry, &mut placeholders)).await?;
        machine.publish();
        Ok(Self { last_command_at: survey.last_command_at, placeholders, ..Self::new(machine, draft) })
    }

    /// Removes the values that were corrupt in the snapshot. Fails if one is needed, unless it `may_salvage`.
    pub(crate) fn remove_lost_values(
        &mut self,
        raise: RevisionBump,
        may_salvage: bool,
    ) -> Result<SalvageReport, RecoverError> {
        std::mem::take(&mut self.placeholders).remove(&mut self.machine, raise, may_salvage)
    }

    /// A revision above all that clients can have seen. `elsewhere` is the highest revision known outside this state.
    pub(crate) fn unseen_revision(&self, elsewhere: Revision) -> Revision {
        // This machine's clock may be behind the last leader's.
        let now = clock::wall().max(self.last_command_at.unwrap_or_default());
        self.machine.applied().revision.max(elsewhere).above_unseen(now)
    }

    /// Creates the new cluster's only member, in a term above `term` and that of the last entry.
    pub(crate) async fn finish(
        mut self,
        term: Term,
        initial_member: &InitialMember,
        raise: RevisionBump,
        into: &Path,
        config: LogConfig,
    ) -> Result<Recovered, RecoverError> {
        self.remove_lost_values(raise, false)?;
        let record = RecoveryRecord {
            // A copy must never fence or adopt the witness, which the serving cluster still needs.
            witness: self.record.witness.take().or_else(|| self.witness()).filter(|_| !self.is_copy),
            point: self.record.point.take(),
        };
        let Self { mut machine, membership, draft, .. } = self;
        let mut position = next_position(&machine, initial_member.id)?;
        position.term = position.term.max(term.next());
        let former = FormerMembers::of(&membership);
        set_membership(&mut machine, position, initial_member, &[])?;
        let recovered = finish_member(machine, draft, position, initial_member.cluster, raise, into, config).await?;
        former.write(record, into).map_err(RecoverError::io("record the former members in", into))?;
        Ok(recovered)
    }
}

/// The path at which to build the state store of a new member in `into`. Creates its parent directory.
///
/// # Errors
/// [`RecoverError::Io`].
pub fn first_engine(into: &Path) -> Result<PathBuf, RecoverError> {
    let folder = into.join(ENGINES);
    fs::create_dir(&folder).map_err(RecoverError::io("create", &folder))?;
    Ok(Generations::first_in(&folder))
}

/// Starts the snapshot of a new member in `into`, to which the caller adds the state's initial records.
///
/// # Errors
/// [`RecoverError::Io`].
pub fn begin_snapshot(into: &Path) -> Result<Draft, RecoverError> {
    let folder = into.join(SNAPSHOTS);
    fs::create_dir(&folder).map_err(RecoverError::io("create", &folder))?;
    let path = folder.join(DRAFT);
    Draft::create(&path).map_err(RecoverError::io("create", &path))
}

/// Creates a member in the directory `into` from a state that was built there in [`first_engine`]. Its oldest records
/// may be in the snapshot that [`begin_snapshot`] started there. `members` replace its membership, or else the
/// initial member alone. The others start with empty logs. If revisions are bumped, earlier history is compacted.
///
/// Blocks on the disk, for a time proportional to the size of the data. Drops the machine, which closes its engine.
///
/// # Errors
/// [`RecoverError`].
pub(crate) async fn create_cluster(
    mut machine: StateMachine,
    draft: Draft,
    initial_member: &InitialMember,
    members: &[(NodeId, Member, bool)],
    raise: RevisionBump,
    into: &Path,
) -> Result<Recovered, RecoverError> {
    let position = next_position(&machine, initial_member.id)?;
    set_membership(&mut machine, position, initial_member, members)?;
    finish_member(machine, draft, position, initial_member.cluster, raise, into, LogConfig::default()).await
}

fn next_position(machine: &StateMachine, leader: NodeId) -> Result<LogPosition, RecoverError> {
    let last = machine.applied().position.ok_or(RecoverError::Empty)?;
    Ok(LogPosition { term: last.term.next(), leader, index: last.index.next() })
}

/// Writes all data of the new member except its identity. The entry at `position` has set the membership.
async fn finish_member(
    mut machine: StateMachine,
    draft: Draft,
    position: LogPosition,
    cluster: ClusterId,
    raise: RevisionBump,
    into: &Path,
    config: LogConfig,
) -> Result<Recovered, RecoverError> {
    let revision_before = machine.applied().revision;
    let base = match raise {
        // After a mirror's promotion or a migration, lost writes may have used revisions far above the store's last
        // one.
        RevisionBump::By(1..) => Revision::new(machine.applied().mirrors.next_revision(revision_before).get() - 1),
        RevisionBump::By(0) | RevisionBump::To(_) => revision_before,
    };
    let revision = bumped_revision(base, raise)?;
    machine.skip_to(revision);
    machine.pause_mirrors()?;
    machine.publish();
    let folder = into.join(SNAPSHOTS);
    let SnapshotSummary { keys, file_bytes, .. } =
        blocking(move || persist_state(&machine, draft, &folder, cluster)).await?;
    begin_log(&into.join("log"), position, config).await?;
    sync(&into.join(ENGINES))?;
    sync(into)?;
    Ok(Recovered { position, revision_before, revision, keys, snapshot_bytes: file_bytes })
}

/// Checkpoints the state to its engine, and completes the snapshot in parallel.
fn persist_state(
    machine: &StateMachine,
    draft: Draft,
    folder: &Path,
    cluster: ClusterId,
) -> Result<SnapshotSummary, RecoverError> {
    let checkpointer = machine.checkpointer();
    let pinned = machine.pin();
    thread::scope(|scope| {
        let moving = scope.spawn(|| checkpointer.run());
        let counting = scope.spawn(|| pinned.keys());
        let written = write_snapshot(&pinned, draft, folder, cluster, || joined(counting.join()));
        joined(moving.join())?;
        written
    })
}

impl Recovered {
    /// The state hash that the new cluster starts with. It differs from the source's hash if recovery has paused a
    /// sync.
    pub(crate) fn state_hash(&self, data_dir: &Path) -> Result<u128, snapshot::SnapshotError> {
        let name = file_name_at(Some(self.position));
        Ok(snapshot::inspect(&data_dir.join(SNAPSHOTS).join(name))?.hash)
    }

    /// The names of the backup targets and of the syncs in a new cluster that has not started. Blocks on the disk.
    pub(crate) fn suspended(data_dir: &Path) -> Result<[Vec<String>; 2], storage::Error> {
        let engine = Generations::new(&data_dir.join(ENGINES), ENGINE_CACHE_BYTES).open_newest()?;
        let applied = StateMachine::open(engine, StateConfig::default())?.applied().clone();
        let targets = applied.targets.iter().map(|(name, _)| name.to_owned()).collect();
        Ok([targets, applied.mirrors.iter().map(|(name, _)| name.to_owned()).collect()])
    }
}

fn joined<T>(thread: thread::Result<T>) -> T {
    thread.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Loads the source's snapshot, if any, and copies its records into a draft of the new snapshot.
async fn load_initial_state(
    source: &OpenSource,
    into: &Path,
    may_link: bool,
) -> Result<(StateMachine, Draft, Placeholders), RecoverError> {
    let generations = Generations::new(&into.join(ENGINES), ENGINE_CACHE_BYTES);
    let mut draft = begin_snapshot(into)?;
    let snapshot = source.snapshot.clone();
    let loaded = blocking(move || {
        let config = StateConfig::default();
        let generation = generations.open_fresh()?;
        generation.begin_bulk_load();
        let Some(snapshot) = snapshot else {
            return Ok((StateMachine::open(generation, config)?, draft, Placeholders::default()));
        };
        let mut reader = snapshot.open_for_recovery().map_err(LoadError::Records)?;
        reader.copy_to(draft.unless_shareable(may_link));
        match fill(&generation, &mut reader, None, &|_| true) {
            Err(LoadError::Records(error)) if !matches!(error, snapshot::SnapshotError::Io { .. }) => {
                return Err(unusable(snapshot.path(), error.into()));
            }
            Err(LoadError::Records(error)) => {
                return Err(RecoverError::io("load", snapshot.path())(std::io::Error::other(error)));
            }
            filled => filled?,
        }
        let machine = StateMachine::open(generation, config).map_err(LoadError::<snapshot::SnapshotError>::Engine)?;
        let placeholders = Placeholders::new(reader.lost_values());
        draft = reader.into_draft().expect("the loaded snapshot was read to its end");
        Ok((machine, draft, placeholders))
    });
    loaded.await
}

/// Applies one entry, as a running node would. It may block, because no requests are served during recovery.
fn replay(machine: &mut StateMachine, entry: Entry, placeholders: &mut Placeholders) -> Result<(), RecoverError> {
    let position = LogPosition::from(entry.log_id);
    if !machine.has_capacity() {
        // A checkpoint writes only published records.
        machine.publish();
        machine.checkpointer().run()?;
    }
    match entry.payload {
        EntryPayload::Blank => machine.apply_blank(position),
        EntryPayload::Membership(membership) => {
            let stored = StoredMembership::new(Some(entry.log_id), membership);
            machine.apply_membership(position, encode_membership(&stored));
        }
        EntryPayload::Normal(batch) => {
            let commands = batch.commands().map_err(|error| unreadable(entry.log_id.index, &error))?;
            placeholders.apply_entry(machine, position, &commands)?;
        }
    }
    Ok(())
}

/// The initial member of a cluster that is recovered from a copy keeps the zone and priority of the old member with
/// its name, unless another zone is given.
fn with_old_zone(initial_member: &InitialMember, machine: &StateMachine) -> InitialMember {
    let mut initial_member = initial_member.clone();
    // An unreadable membership is ignored, and replaced anyway.
    let old = decode_membership(&machine.applied().membership).unwrap_or_default();
    let known = old.nodes().map(|(_, member)| member).find(|member| member.name == initial_member.member.name);
    let Member { zone, priority, .. } = &initial_member.member;
    if let Some(known) = known.filter(|known| zone.is_empty() || (*zone == known.zone && *priority == 0)) {
        initial_member.member.zone.clone_from(&known.zone);
        initial_member.member.priority = known.priority;
    }
    initial_member
}

/// Applies the membership as the entry at `position`. Without `members`, the initial member is the only voter. The
/// members in the old membership may return, and the names that it bars stay barred.
fn set_membership(
    machine: &mut StateMachine,
    position: LogPosition,
    initial_member: &InitialMember,
    members: &[(NodeId, Member, bool)],
) -> Result<(), RecoverError> {
    let alone = [(initial_member.id, with_old_zone(initial_member, machine).member, true)];
    let members = if members.is_empty() { &alone[..] } else { members };
    let mut nodes: BTreeMap<NodeId, Member> = members.iter().map(|(id, member, _)| (*id, member.clone())).collect();
    let old = decode_membership(&machine.applied().membership).unwrap_or_default();
    let old = || data_members(&old).map(|(_, member)| member);
    if let Some(first) = nodes.values_mut().next() {
        let staying = old().filter(|member| !member.is_unstarted() && member.wish != DesiredRole::Leave);
        first.former = staying.map(FormerMember::returning).collect();
    }
    FormerMember::carry_over(old(), &mut nodes);
    let voters: BTreeSet<NodeId> = members.iter().filter(|(.., votes)| *votes).map(|(id, ..)| *id).collect();
    let membership = Membership::new(vec![voters], nodes).map_err(|error| unreadable(position.index.get(), &error))?;
    machine.apply_membership(position, encode_membership(&StoredMembership::new(Some(position.into()), membership)));
    Ok(())
}

fn bumped_revision(revision: Revision, raise: RevisionBump) -> Result<Revision, RecoverError> {
    let bumped_revision = match raise {
        RevisionBump::By(skipped) => revision.get().checked_add(skipped),
        RevisionBump::To(bumped_revision) => Some(bumped_revision.max(revision).get()),
    };
    let allowed = bumped_revision.filter(|bumped_revision| *bumped_revision <= JSON_INTEGER_MAX);
    allowed.map(Revision::new).ok_or_else(|| {
        let skipped = bumped_revision.map_or(u64::MAX, |bumped_revision| bumped_revision - revision.get());
        RecoverError::Revision { revision, skipped }
    })
}

/// Completes the snapshot of a state, with the id of the new cluster.
fn write_snapshot(
    pinned: &PinnedState,
    mut draft: Draft,
    folder: &Path,
    cluster: ClusterId,
    keys: impl FnOnce() -> Result<u64, storage::Error>,
) -> Result<SnapshotSummary, RecoverError> {
    let meta = SnapshotMeta::of(cluster, pinned.applied(), clock::wall());
    let path = folder.join(file_name(&meta));
    if draft.is_abandoned() {
        drop(draft);
        return write_shared(pinned, &meta, &path, keys()?);
    }
    for record in pinned.records_from(draft.next_revision()) {
        draft.push::<storage::Error>(&record?)?;
    }
    Ok(draft.finish_with::<storage::Error>(&path, &meta, keys()?, SnapshotReader::without_sha256)?)
}

/// Writes a snapshot that links the state's value files, or a full one if they can't be linked.
fn write_shared(
    pinned: &PinnedState,
    meta: &SnapshotMeta,
    path: &Path,
    keys: u64,
) -> Result<SnapshotSummary, RecoverError> {
    // No temporary name is needed, because the whole directory is not in use yet.
    Ok(match SharedWriter::begin(pinned, meta, path, None) {
        Ok(writer) => writer.write(|_| Ok(()))?.0,
        Err(_) => snapshot::write(path, meta, keys, pinned.records())?,
    })
}

/// Creates a log that starts after `position`, in which its leader has voted for itself in that term.
async fn begin_log(dir: &Path, position: LogPosition, config: LogConfig) -> Result<(), RecoverError> {
    let mut log = {
        let dir = dir.to_owned();
        blocking(move || Ok(LogStore::open(&dir, config)?)).await?
    };
    let vote = Vote::new(position.term, position.leader);
    log.save_vote(&vote).await.map_err(RecoverError::io("write the log in", dir))?;
    log.reset_to(position).await?;
    drop(log);
    sync(dir)
}

/// Fsyncs a directory.
fn sync(folder: &Path) -> Result<(), RecoverError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(RecoverError::io("sync", folder))
}

/// The placeholders in a state that is being recovered.
///
/// Recovers from a snapshot in which some long values are corrupt.
///
/// They are loaded as placeholders. If they are only history, which a recovery compacts anyway, nothing is lost.
/// Otherwise the operator must ask for a salvage, which deletes the keys that have no value.
#[derive(Debug, Default)]
pub(crate) struct Placeholders {
    pub(crate) values: LostValues,
    /// The replayed commands from the first one on that may have read one. Its outcome can change all later revisions.
    doubtful_writes: u64,
}

/// What a salvage has lost.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct SalvageReport {
    pub(crate) deleted_keys: Vec<Key>,
    /// The writes that may have had another outcome in the old cluster.
    pub(crate) doubtful_writes: u64,
}

impl Placeholders {
    pub(super) fn new(values: LostValues) -> Self {
        Self { values, doubtful_writes: 0 }
    }

    /// Applies an entry, and counts the commands that may read a placeholder.
    pub(crate) fn apply_entry(
        &mut self,
        machine: &mut StateMachine,
        position: LogPosition,
        commands: &[Command],
    ) -> Result<(), storage::Error> {
        if self.values.is_empty() || commands.is_empty() {
            return machine.apply_entry(position, commands).map(drop);
        }
        for command in commands {
            machine.publish();
            let may_read = self.values.prepare_replay(command, &machine.reader()).unwrap_or(true);
            self.doubtful_writes += u64::from(may_read || self.doubtful_writes > 0);
            machine.apply_entry(position, std::slice::from_ref(command))?;
        }
        Ok(())
    }

    /// Removes the placeholders from the state. Fails if that loses anything, unless it `may_salvage`.
    pub(super) fn remove(
        self,
        machine: &mut StateMachine,
        raise: RevisionBump,
        may_salvage: bool,
    ) -> Result<SalvageReport, RecoverError> {
        let Self { values, doubtful_writes } = self;
        if values.is_empty() {
            return Ok(SalvageReport::default());
        }
        let deleted_keys = machine.keys_without_value(&values)?;
        let keeps_history = match raise {
            RevisionBump::By(skipped) => skipped == 0,
            RevisionBump::To(revision) => revision <= machine.applied().revision,
        };
        if !may_salvage && (!deleted_keys.is_empty() || doubtful_writes > 0 || keeps_history) {
            return Err(RecoverError::Storage(storage::Error::Damaged(format!(
                "these values are lost: {values} (current values: {}; later writes that may depend on them: \
                 {doubtful_writes}). Prefer another member or a backup. On a running member, 'quorate verify' \
                 may repair them. Otherwise give --salvage, which deletes the \
                 keys without a value and compacts the history",
                deleted_keys.len()
            ))));
        }
        machine.force_delete(&deleted_keys, clock::wall())?;
        machine.remove_history()?;
        Ok(SalvageReport { deleted_keys, doubtful_writes })
    }
}
