//! A generated cluster history for tests: its entries, the state after each, and an archive of both.
//!
//! The same seed gives the same history.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::REPOSITORY;
use crate::backup::format::marker;
use crate::backup::format::seal::Recipients;
use crate::backup::format::segment::StateMark;
use crate::backup::store::repository::Repository;
use crate::backup::store::transfer::{UploadFile, store_entries, store_snapshot};
use crate::state::command::{Command, Operation};
use crate::state::snapshot::{self, SnapshotMeta};
use crate::state::{Batch, LogContent, LogEntry, Principal, StateConfig, StateMachine, Txn, TxnOp};
use crate::storage::MemoryEngine;
use crate::types::{ClusterId, Key, KeyRange, LeaseId, LogIndex, LogPosition, NodeId, Selector, Term, WallTime};

pub(crate) const CLUSTER: ClusterId = ClusterId::new(7);

/// When the first command was proposed, in milliseconds since the epoch; each entry is a second later.
pub(crate) const BEGAN: u64 = 1_700_000_000_000;

pub(crate) struct Sample {
    random: StdRng,
    machine: StateMachine,
    pub(crate) entries: Vec<LogEntry>,
    /// The state after each entry.
    pub(crate) marks: Vec<StateMark>,
    pub(crate) folder: TempDir,
}

pub(crate) fn position(index: u64) -> LogPosition {
    LogPosition { term: Term::new(1 + index / 50), leader: NodeId::new(1), index: LogIndex::new(index) }
}

impl Sample {
    /// Generates `entries` entries from `seed`.
    pub(crate) fn new(seed: u64, entries: u64) -> Self {
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut sample = Self {
            random: StdRng::seed_from_u64(seed),
            machine,
            entries: Vec::new(),
            marks: Vec::new(),
            folder: tempfile::tempdir().unwrap(),
        };
        sample.grow(entries);
        sample
    }

    /// Generates and applies more entries.
    pub(crate) fn grow(&mut self, entries: u64) {
        for _ in 0..entries {
            let position = position(self.entries.len() as u64);
            let content = self.content(position.index.get());
            match &content {
                LogContent::Blank => self.machine.apply_blank(position),
                LogContent::Membership(bytes) => self.machine.apply_membership(position, bytes.clone()),
                LogContent::Commands(batch) => {
                    self.machine.apply_entry(position, &batch.commands().unwrap()).unwrap();
                }
            }
            self.entries.push(LogEntry { position, content });
            let applied = self.machine.applied();
            self.marks.push(StateMark { revision: applied.revision, hash: applied.hash });
        }
    }

    fn content(&mut self, index: u64) -> LogContent {
        match self.random.random_range(0..10) {
            0 => LogContent::Blank,
            1 => LogContent::Membership(Bytes::from(format!("members at {index}"))),
            _ => {
                let commands: Vec<Command> = (0..self.random.random_range(1..4)).map(|_| self.command(index)).collect();
                LogContent::Commands(Batch::new(&commands))
            }
        }
    }

    fn command(&mut self, index: u64) -> Command {
        let success = (0..self.random.random_range(1..4)).map(|_| self.operation()).collect();
        Command {
            proposed_at: WallTime::new(BEGAN + index * 1000),
            principal: Principal::Anonymous,
            request: None,
            operation: Operation::Txn(Txn { compares: vec![], success, failure: vec![] }),
        }
    }

    fn operation(&mut self) -> TxnOp {
        let mut key = || Key::new(Bytes::from(format!("key-{:02}", self.random.random_range(0..40)))).unwrap();
        let one = key();
        let other = key();
        match self.random.random_range(0..8) {
            0 => TxnOp::Delete { selector: Selector::Key(one) },
            1 if one < other => {
                TxnOp::Delete { selector: Selector::Range(KeyRange::new(one, Some(other.into_bytes())).unwrap()) }
            }
            _ => {
                let value: Vec<u8> = (0..self.random.random_range(0..200)).map(|_| self.random.random()).collect();
                TxnOp::Put { key: one, value: value.into(), lease: LeaseId::new(0) }
            }
        }
    }

    /// The last index.
    pub(crate) fn last(&self) -> u64 {
        self.entries.len() as u64 - 1
    }

    /// A snapshot file of the state as it is now.
    pub(crate) fn snapshot(&self) -> (PathBuf, SnapshotMeta) {
        let pinned = self.machine.pin();
        let meta = SnapshotMeta::of(CLUSTER, pinned.applied(), WallTime::new(BEGAN + self.last() * 1000));
        let path = self.folder.path().join(format!("{}.snapshot", self.last()));
        snapshot::write(&path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
        (path, meta)
    }

    /// Archives the entries in `range` as one segment, and returns its name.
    pub(crate) async fn archive_log(&self, archive: &mut Archive, range: RangeInclusive<u64>) -> String {
        let first = *range.start() as usize;
        let last = *range.end() as usize;
        let previous = first.checked_sub(1).map(|index| self.entries[index].position);
        let entries = self.entries[first..=last].to_vec();
        let mark = Some(self.marks[last]);
        let object = store_entries(&archive.repository, CLUSTER, previous, entries, mark, &archive.recipients);
        let object = object.await.unwrap();
        let name = object.name.clone();
        archive.catalogue.append(&archive.repository, "n1", vec![object], vec![]).await.unwrap();
        name
    }

    /// Archives a snapshot of the current state, and returns its name.
    pub(crate) async fn archive_full(&self, archive: &mut Archive) -> String {
        let (path, meta) = self.snapshot();
        let object =
            store_snapshot(&archive.repository, UploadFile::at(&path), &meta, &archive.recipients, async |_| {});
        let object = object.await.unwrap();
        let name = object.name.clone();
        archive.catalogue.append(&archive.repository, "n1", vec![object], vec![]).await.unwrap();
        name
    }
}

/// An archive that is being filled.
pub(crate) struct Archive {
    pub(crate) repository: Repository,
    pub(crate) catalogue: Catalogue,
    pub(crate) recipients: Recipients,
}

impl Archive {
    pub(crate) async fn new(repository: Repository, recipients: Recipients) -> Self {
        repository.create(REPOSITORY, marker::content()).await.unwrap();
        Self { repository, catalogue: Catalogue::empty(CLUSTER), recipients }
    }

    /// A snapshot, four segments of ten entries, and another snapshot.
    pub(crate) async fn filled(repository: Repository, recipients: Recipients) -> (Self, Sample) {
        let mut archive = Self::new(repository, recipients).await;
        let mut sample = Sample::new(1, 30);
        sample.archive_full(&mut archive).await;
        for _ in 0..4 {
            let first = sample.last() + 1;
            sample.grow(10);
            sample.archive_log(&mut archive, first..=sample.last()).await;
        }
        sample.archive_full(&mut archive).await;
        (archive, sample)
    }
}
