//! Reads a stopped member's files: opens, verifies and counts the input of a recovery.
//!
//! The starting snapshot is read to its end. The entries after it must continue it without a gap or a conflict, as at a
//! normal start.

use std::ops::Range;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;

use super::{DataSource, EntryCounts, RecoverError, Survey, SurveyedSnapshot};
use crate::raft::log_store::{LogConfig, LogStore, LostEnd, READ_BYTES_MAX, last_auth_switch};
use crate::raft::store::membership::decode_membership;
use crate::raft::store::startup;
use crate::raft::types::{Entry, Membership};
use crate::replica::snapshot_store::{EXTENSION, SnapshotHandle, SnapshotStoreError};
use crate::state::LostValues;
use crate::state::snapshot::{self, SnapshotError, SnapshotReader};
use crate::types::{ClusterId, LogIndex, LogPosition, Member, NodeId, WallTime};

/// The opened input of a recovery.
pub(super) struct OpenSource {
    /// The snapshot that recovery starts from.
    pub(super) snapshot: Option<SnapshotHandle>,
    pub(super) log: Option<LogStore>,
    /// What the log has lost at its end.
    lost_end: Option<LostEnd>,
    /// The corrupt values of the snapshot, if it was read.
    lost_values: LostValues,
    /// The entries that continue the snapshot.
    pub(super) replay: Range<u64>,
    /// The last entry of the snapshot and the log together.
    pub(super) last: LogPosition,
}

/// Reads and verifies the whole source, and summarizes its contents.
///
/// Reads only the header of the snapshot file `skipped`, because a recovery verifies it while it loads it. Also returns
/// the snapshot's corrupt values.
pub(crate) async fn survey(
    source: DataSource,
    skipped: Option<PathBuf>,
    config: LogConfig,
) -> Result<(Survey, LostValues), RecoverError> {
    let opened = OpenSource::open(&source, skipped, config).await?;
    let mut committed = opened.snapshot.as_ref().and_then(|file| file.meta().position);
    let mut term = opened.last.term;
    if let Some(log) = &opened.log {
        committed = committed.max(log.committed());
        term = term.max(log.voted_in().unwrap_or_default());
    }
    let mut tally = EntryCounter { committed, ..EntryCounter::default() };
    opened.each_entry(|entry| tally.add(&entry)).await?;
    let stored = opened.snapshot.as_ref().map(|file| decode_membership(&file.meta().membership)).transpose()?;
    let in_snapshot = stored.map(|stored| stored.membership().clone());
    let members = tally.membership.or(in_snapshot);
    let cluster = match (&source, &opened.snapshot) {
        (DataSource::Member { cluster, .. }, _) => *cluster,
        (DataSource::File(_), file) => file.as_ref().map_or(ClusterId::ZERO, |file| file.meta().cluster_id),
    };
    let survey = Survey {
        cluster,
        snapshot: opened.snapshot.as_ref().and_then(surveyed),
        committed,
        last: opened.last,
        lost_end: opened.lost_end,
        term,
        logged: tally.logged,
        doubtful: tally.doubtful,
        last_command_at: tally.last_command_at,
        members: members.as_ref().map(listed).unwrap_or_default(),
        source,
    };
    Ok((survey, opened.lost_values))
}

pub(super) fn unusable(path: &Path, error: SnapshotStoreError) -> RecoverError {
    match error {
        SnapshotStoreError::File(SnapshotError::Io { source, .. }) => RecoverError::io("read", path)(source),
        source => RecoverError::Snapshot { path: path.to_owned(), source },
    }
}

fn surveyed(file: &SnapshotHandle) -> Option<SurveyedSnapshot> {
    let meta = file.meta();
    Some(SurveyedSnapshot {
        path: file.path().to_owned(),
        position: meta.position?,
        revision: meta.revision,
        created_at: meta.created_at,
    })
}

pub(super) fn listed(membership: &Membership) -> Vec<(NodeId, Member, bool)> {
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let members = membership.nodes().filter(|(id, member)| !member.is_witness() || voters.contains(id));
    members.map(|(id, member)| (*id, member.clone(), voters.contains(id))).collect()
}

/// Counts entries as they pass.
#[derive(Default)]
struct EntryCounter {
    committed: Option<LogPosition>,
    logged: EntryCounts,
    doubtful: EntryCounts,
    last_command_at: Option<WallTime>,
    membership: Option<Membership>,
}

impl EntryCounter {
    fn add(&mut self, entry: &Entry) -> Result<(), RecoverError> {
        let position = LogPosition::from(entry.log_id);
        let mut commands = 0;
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => self.membership = Some(membership.clone()),
            EntryPayload::Normal(batch) => {
                let decoded = batch.commands().map_err(|error| unreadable(entry.log_id.index, &error))?;
                commands = decoded.len() as u64;
                self.last_command_at = decoded.last().map(|command| command.proposed_at).or(self.last_command_at);
            }
        }
        let one = EntryCounts { entries: 1, commands };
        self.logged.add(one);
        if Some(position) > self.committed {
            self.doubtful.add(one);
        }
        Ok(())
    }
}

impl EntryCounts {
    fn add(&mut self, more: Self) {
        self.entries += more.entries;
        self.commands += more.commands;
    }
}

pub(super) fn unreadable(index: u64, error: &dyn std::fmt::Display) -> RecoverError {
    RecoverError::Entry { index, reason: format!("can't be read: {error}") }
}

impl OpenSource {
    /// Reads the starting snapshot to its end, unless it is the file `verified`.
    pub(super) async fn open(
        source: &DataSource,
        verified: Option<PathBuf>,
        config: LogConfig,
    ) -> Result<Self, RecoverError> {
        match source.clone() {
            DataSource::File(path) => {
                let file = blocking(move || {
                    let open = || -> Result<(LostValues, SnapshotHandle), SnapshotStoreError> {
                        let cluster = snapshot::inspect(&path)?.cluster_id;
                        let file = SnapshotHandle::open(path.clone(), cluster)?;
                        Ok((verify_unless(&file, verified.as_deref())?, file))
                    };
                    open().map_err(|error| unusable(&path, error))
                });
                let (lost_values, file) = file.await?;
                let last = file.meta().position.ok_or(RecoverError::Empty)?;
                Ok(Self { snapshot: Some(file), log: None, lost_end: None, lost_values, replay: 0..0, last })
            }
            DataSource::Member { dir, cluster } => {
                let opening = move || {
                    let open = || LogStore::open_for_recovery(&dir.join("log"), config.clone());
                    let (log, lost_end) = match open() {
                        Err(error) if error.is_damage() => {
                            startup::repair_log(&dir, cluster, error).and_then(|()| open())
                        }
                        opened => opened,
                    }?;
                    let snapshot = snapshot_for(&dir, cluster, &log, verified.as_deref())?;
                    Ok((log, lost_end, snapshot))
                };
                let (mut log, lost_end, snapshot) = blocking(opening).await?;
                let (snapshot, lost_values) = snapshot.unzip();
                let snapshot_end = snapshot.as_ref().and_then(|file| file.meta().position);
                let replay = replay_range(snapshot_end, &mut log).await?;
                let last = if replay.is_empty() { snapshot_end } else { log.last() };
                let last = last.ok_or(RecoverError::Empty)?;
                Ok(Self {
                    snapshot,
                    log: Some(log),
                    lost_end,
                    lost_values: lost_values.unwrap_or_default(),
                    replay,
                    last,
                })
            }
        }
    }

    /// Opens data that was surveyed, without verifying its snapshot again.
    pub(super) async fn reopen(survey: &Survey, config: LogConfig) -> Result<Self, RecoverError> {
        let verified = survey.snapshot.as_ref().map(|file| file.path.clone());
        let source = Self::open(&survey.source, verified, config).await?;
        if source.last == survey.last { Ok(source) } else { Err(RecoverError::Changed) }
    }

    /// Calls `visit` for each entry that continues the snapshot, in order.
    pub(super) async fn each_entry(
        &self,
        mut visit: impl FnMut(Entry) -> Result<(), RecoverError>,
    ) -> Result<(), RecoverError> {
        let Some(log) = &self.log else { return Ok(()) };
        let missing = |index| RecoverError::Entry { index, reason: "is missing".into() };
        let mut next = self.replay.start;
        let end = self.replay.end;
        while next < end {
            let entries = log.read(LogIndex::new(next), LogIndex::new(end), READ_BYTES_MAX).await?;
            if entries.is_empty() {
                return Err(missing(next));
            }
            for entry in entries {
                if entry.log_id.index != next {
                    return Err(missing(next));
                }
                visit(entry)?;
                next += 1;
            }
        }
        Ok(())
    }
}

fn verify_unless(file: &SnapshotHandle, verified: Option<&Path>) -> Result<LostValues, SnapshotError> {
    if verified == Some(file.path()) { Ok(LostValues::default()) } else { file.find_lost_values() }
}

/// Finds the newest intact snapshot of a member that its log continues. If there is none, and the log is not complete,
/// finds the one with the fewest corrupt values.
fn snapshot_for(
    dir: &Path,
    cluster: ClusterId,
    log: &LogStore,
    verified: Option<&Path>,
) -> Result<Option<(SnapshotHandle, LostValues)>, RecoverError> {
    let purged = log.purged();
    let mut candidates = Vec::new();
    let mut read_error = None::<RecoverError>;
    let mut record_error = |error| read_error = read_error.take().filter(|other| !other.is_damage()).or(Some(error));
    for path in snapshot_files(&dir.join("snapshots"))? {
        match SnapshotHandle::open(path.clone(), cluster) {
            Ok(file) if file.meta().position.is_some() && file.meta().position >= purged => candidates.push(file),
            // Too old, or from another cluster.
            Ok(_) | Err(SnapshotStoreError::OtherCluster { .. }) => {}
            // Another snapshot may still be readable.
            Err(error) => record_error(unusable(&path, error)),
        }
    }
    candidates.sort_by_key(|file| std::cmp::Reverse(file.meta().position));
    let mut incomplete = Vec::new();
    for file in candidates {
        match verify_unless(&file, verified) {
            Ok(lost) if lost.is_empty() => return Ok(Some((file, lost))),
            Ok(lost) => incomplete.push((file, lost)),
            Err(error) => record_error(unusable(file.path(), error.into())),
        }
    }
    match (purged, read_error) {
        (None, _) => Ok(None),
        // The file may be intact, and unreadable only for this version or user. So do not report the member as
        // unrecoverable.
        (Some(_), Some(error)) if !error.is_damage() => Err(error),
        (Some(_), _) if !incomplete.is_empty() => Ok(incomplete.into_iter().min_by_key(|(_, lost)| lost.len())),
        (Some(purged), _) => Err(RecoverError::Unrecoverable { purged: purged.index.get() }),
    }
}

/// The complete snapshot files of a folder, which may be missing.
pub(super) fn snapshot_files(dir: &Path) -> Result<Vec<PathBuf>, RecoverError> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(RecoverError::io("list", dir)(error)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(RecoverError::io("list", dir))?.path();
        if path.extension().is_some_and(|extension| extension == EXTENSION) {
            files.push(path);
        }
    }
    Ok(files)
}

/// The entries that continue a snapshot. If the log holds another entry at the snapshot's index, that one and all later
/// ones were never committed, as startup also concludes (`store::startup`).
async fn replay_range(snapshot_end: Option<LogPosition>, log: &mut LogStore) -> Result<Range<u64>, RecoverError> {
    let end = log.last().map_or(0, |last| last.index.get() + 1);
    let Some(snapshot_end) = snapshot_end else { return Ok(0..end) };
    let at = snapshot_end.index.get();
    if end <= at + 1 {
        return Ok(0..0);
    }
    if log.purged().is_some_and(|purged| purged == snapshot_end) {
        return Ok(at + 1..end);
    }
    let there = log.read(snapshot_end.index, snapshot_end.index.next(), READ_BYTES_MAX).await?;
    let continues = there.first().is_some_and(|entry| LogPosition::from(entry.log_id) == snapshot_end);
    Ok(if continues { at + 1..end } else { 0..0 })
}

/// Runs disk I/O on Tokio's blocking pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RecoverError> + Send + 'static,
) -> Result<T, RecoverError> {
    let panicked = |error: tokio::task::JoinError| RecoverError::io("access", Path::new("the disk"))(error.into());
    tokio::task::spawn_blocking(work).await.map_err(panicked)?
}

/// Takes the last command in the log that enables or disables authentication, or else the newest snapshot. It can't
/// see whether that command was rejected. Blocks on the disk.
///
/// Reads from a member's files whether authentication is enabled. It opens neither the log nor the state store, so it
/// is safe beside a running node.
pub(crate) fn stored_auth_status(data_dir: &Path) -> Result<bool, RecoverError> {
    let mut snapshots = Vec::new();
    for path in snapshot_files(&data_dir.join("snapshots"))? {
        let reader = SnapshotReader::open(&path).map_err(|error| unusable(&path, error.into()))?;
        snapshots.push((reader.meta().position, reader, path));
    }
    let newest = snapshots.into_iter().max_by_key(|(position, ..)| *position);
    let after = newest.as_ref().and_then(|(position, ..)| *position);
    match (last_auth_switch(&data_dir.join("log"), after)?, newest) {
        (Some(is_enabled), _) => Ok(is_enabled),
        (None, Some((_, reader, path))) => {
            reader.without_sha256().auth_enabled().map_err(|error| unusable(&path, error.into()))
        }
        (None, None) => Ok(false),
    }
}
