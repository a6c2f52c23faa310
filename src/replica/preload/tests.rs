//! Tests of loading a snapshot during its transfer: success, corruption that is found late, and interruption.

use std::os::unix::fs::FileExt as _;

use tempfile::TempDir;

use super::*;
use crate::codec::sha256::Sha256;
use crate::encryption::{self, Keyring};
use crate::replica::membership::with_voters;
use crate::replica::snapshot_store::{SnapshotStore, header_sha256};
use crate::state::command::{Command, Operation};
use crate::state::{Level, Principal, Txn, TxnOp, VersionedRecord};
use crate::storage::MemoryEngine;
use crate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

/// A node with one generation, and the snapshot that it receives.
struct Fixture {
    generations: Generations,
    preloader: Preloader,
    snapshot: Vec<u8>,
    records: Vec<VersionedRecord>,
    dir: TempDir,
}

fn records_of(machine: &StateMachine) -> Vec<VersionedRecord> {
    machine.pin().records().map(Result::unwrap).collect()
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = Sha256::new();
    digest.update(bytes);
    digest.finalize()
}

/// Short and long values, with several versions of each key.
fn source() -> StateMachine {
    let position = |index| LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
    let command =
        |operation| Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
    let put = |at: usize| {
        let value: Vec<u8> = (0..[10, 100, 2_000][at % 3]).map(|_| rand::random()).collect();
        let op =
            TxnOp::Put { key: Key::new(format!("k{}", at % 5)).unwrap(), value: value.into(), lease: LeaseId::ZERO };
        command(Operation::Txn(Txn { success: vec![op], ..Txn::default() }))
    };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    machine.apply_membership(position(1), with_voters(0));
    machine.apply_entry(position(2), &[command(Operation::Raise(Level::NEWEST))]).unwrap();
    machine.apply_entry(position(3), &(0..12).map(put).collect::<Vec<_>>()).unwrap();
    machine.publish();
    machine
}

impl Fixture {
    fn new(is_encrypted: bool) -> Self {
        let dir = crate::test_support::files::store_dir().unwrap();
        let leader = crate::test_support::files::store_dir().unwrap();
        let source = source();
        let file = SnapshotStore::open(leader.path(), ClusterId::new(7)).unwrap().write(&source.pin()).unwrap();
        if is_encrypted {
            encryption::unlock(dir.path(), Keyring::ephemeral());
        }
        let generations = Generations::new(&dir.path().join("state"), 1024 * 1024);
        drop(generations.open_newest().unwrap());
        let preloader = Preloader::new(generations.clone(), &TaskTracker::new(), &CancellationToken::new());
        preloader.tasks.close();
        Self {
            generations,
            preloader,
            snapshot: std::fs::read(file.path()).unwrap(),
            records: records_of(&source),
            dir,
        }
    }

    /// Announces the snapshot, and receives `bytes`.
    fn receive(&self, bytes: &[u8]) -> Preload {
        self.receive_as(Fingerprint::File(sha256(&self.snapshot)), bytes)
    }

    fn receive_as(&self, announced: Fingerprint, bytes: &[u8]) -> Preload {
        let file = Arc::new(DataFile::create(&self.dir.path().join("incoming")).unwrap());
        let preload = self.preloader.start(&file, announced);
        for (offset, part) in (0..).step_by(1_000).zip(bytes.chunks(1_000)) {
            file.write_all_at(part, offset).unwrap();
            preload.extend_to(offset + part.len() as u64);
        }
        preload
    }

    fn states(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.path().join("state")).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort_by_key(String::len);
        names
    }

    async fn until_loading(&self) {
        let deadline = crate::clock::now() + std::time::Duration::from_secs(60);
        while self.states().len() < 2 {
            assert!(crate::clock::now() < deadline, "the load does not start before the transfer ends");
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test]
async fn a_snapshot_is_loaded_during_its_transfer_and_becomes_the_next_generation() {
    for is_encrypted in [false, true] {
        let fixture = Fixture::new(is_encrypted);
        let preload = fixture.receive(&fixture.snapshot);
        fixture.until_loading().await;
        let started = preload.finish().await.unwrap().open(&fixture.generations, &StateConfig::default()).unwrap();
        assert_eq!(fixture.states().len(), 2);
        assert_eq!(started.generation.number(), 2);
        assert!(records_of(&started.machine) == fixture.records);
        assert!(fixture.dir.path().join("state/2/values/1").exists(), "long values are in a file");
    }
}

#[tokio::test]
async fn corruption_found_late_in_a_snapshot_discards_the_preloaded_state() {
    let fixture = Fixture::new(false);
    let other = Fixture::new(false);
    let whole = &fixture.snapshot;
    let end = fixture.snapshot.len();
    let flipped = |at: usize| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat();
    let cases = [
        ("a block", flipped(end / 2)),
        ("the last byte", flipped(end - 1)),
        ("truncated", whole[..end - 1].to_vec()),
        ("a trailing byte", [whole, &[0][..]].concat()),
        ("a valid snapshot that was not announced", other.snapshot.clone()),
    ];
    let header = Fingerprint::Header(header_sha256(SnapshotReader::from_stream(&whole[..]).unwrap().meta()));
    let store = SnapshotStore::open(&fixture.dir.path().join("snapshots"), ClusterId::new(7)).unwrap();
    let adopt = || store.verify_and_adopt(&fixture.dir.path().join("incoming"), header);
    for (what, bytes) in cases {
        assert!(fixture.receive_as(header, &bytes).finish().await.is_none() && adopt().is_err(), "{what}");
        assert!(fixture.receive(&bytes).finish().await.is_none(), "{what}");
        assert_eq!(fixture.states(), ["1"], "{what}");
    }
    // The next transfer is still preloaded, and a state that is not installed is removed.
    drop(fixture.receive(whole).finish().await.unwrap());
    drop(fixture.receive_as(header, whole).finish().await.unwrap());
    assert_eq!(adopt().unwrap().sha256().unwrap(), sha256(whole));
    assert_eq!(fixture.states(), ["1"]);
}

#[tokio::test]
async fn an_abandoned_transfer_and_a_shutdown_end_the_load_and_remove_its_state() {
    let fixture = Fixture::new(false);
    let preload = fixture.receive(&fixture.snapshot[..fixture.snapshot.len() / 2]);
    fixture.until_loading().await;
    drop(preload);
    fixture.preloader.tasks.wait().await;
    assert_eq!(fixture.states(), ["1"]);

    let preload = fixture.receive(&fixture.snapshot);
    fixture.until_loading().await;
    fixture.preloader.shutdown.cancel();
    fixture.preloader.tasks.wait().await;
    assert_eq!(fixture.states(), ["1"]);
    assert!(preload.finish().await.is_none());
}

#[tokio::test]
async fn after_a_crash_a_preloaded_state_is_ignored_and_removed() {
    let fixture = Fixture::new(false);
    let _left_behind = fixture.receive(&fixture.snapshot).finish().await.unwrap();
    std::fs::create_dir(fixture.dir.path().join("state/notes.tmp")).unwrap();
    let current = fixture.generations.open_newest().unwrap();
    assert_eq!(current.number(), 1);
    fixture.generations.remove_temporary();
    fixture.generations.remove_others(&current);
    assert_eq!(fixture.states(), ["1", "notes.tmp"]);
}

#[tokio::test]
async fn a_preloaded_state_that_was_lost_is_not_installed() {
    let fixture = Fixture::new(false);
    let state = fixture.receive(&fixture.snapshot).finish().await.unwrap();
    let directory = fixture.dir.path().join("state").join(&fixture.states()[1]);
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::create_dir(&directory).unwrap();
    assert!(state.open(&fixture.generations, &StateConfig::default()).is_none());
    // The retired generation is removed on a thread of its own.
    let deadline = crate::clock::now() + std::time::Duration::from_secs(60);
    while fixture.states() != ["1"] {
        assert!(crate::clock::now() < deadline, "{:?}", fixture.states());
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}
