//! Tests of startup: openraft's suite, and every way in which the state store, the log and the snapshots can disagree.
//!
//! Each test fills a directory as openraft would, then reverts or corrupts parts of it. It opens the result once with
//! the startup code alone and once with a whole node.

mod costly_entries;
mod long_values;
mod old_snapshots;

use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::{IOFlushed, RaftStateMachine as _};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use tempfile::TempDir;

use super::*;
use crate::codec::framed;
use crate::raft::log_store::LogConfig;
use crate::raft::store::state_store::{StateAccess, StateStore};
use crate::raft::types::{Entry, LeaderId, Payload, TypeConfig};
use crate::raft::{Fatal, RaftConfig, RaftIdentity, RaftNode};
use crate::replica::metrics::StateMetrics;
use crate::state::command::{Command, Operation};
use crate::state::{Batch, Principal, Txn, TxnOp};
use crate::storage::Engine as _;
use crate::storage::{Order, Scan, Write};
use crate::telemetry::Metrics;
use crate::test_support::files::store_dir;
use crate::transport::memory::Network;
use crate::types::{ClusterId, Key, LeaseId, NodeId, Revision, Term, WallTime};

const CLUSTER: ClusterId = ClusterId::new(7);

/// An open log store and state store.
struct Stores {
    log: LogStore,
    state: StateStore,
    access: StateAccess,
    generation: u64,
}

impl Stores {
    async fn open(dir: &Path) -> Result<Self, StartupError> {
        Self::open_with(dir, LogConfig::default()).await
    }

    async fn open_with(dir: &Path, log: LogConfig) -> Result<Self, StartupError> {
        let config = RaftConfig::small(dir);
        let mut log = LogStore::open(&dir.join("log"), log).unwrap();
        let snapshots = Arc::new(SnapshotStore::open(&dir.join("snapshots"), CLUSTER).unwrap());
        let generations = Generations::new(&dir.join("state"), config.engine_cache_bytes);
        let started = open_machine(None, generations.clone(), &snapshots, &mut log, config.state.clone()).await?;
        let generation = started.generation.number();
        let metrics = Metrics::new().register(StateMetrics::register);
        let (state, access) =
            StateStore::new(started, generations, log.origins(), config.state, snapshots, metrics, Fatal::default())
                .unwrap();
        Ok(Self { log, state, access, generation })
    }

    /// Appends entries and, up to `applied`, applies them.
    async fn write(&mut self, entries: impl IntoIterator<Item = Entry>, applied: u64) {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let (flushed, done) = TypeConfig::oneshot();
        self.log.append(entries.clone(), IOFlushed::signal(flushed)).await.unwrap();
        done.await.unwrap().unwrap();
        self.apply(entries.into_iter().filter(|entry| entry.log_id.index <= applied)).await;
    }

    async fn apply(&mut self, entries: impl Iterator<Item = Entry>) {
        let entries: Vec<_> = entries.map(|entry| Ok((entry, None))).collect();
        self.state.apply(futures::stream::iter(entries)).await.unwrap();
    }

    async fn snapshot(&mut self) -> PathBuf {
        let mut builder = self.state.get_snapshot_builder().await;
        builder.build_snapshot().await.unwrap().snapshot.path().to_owned()
    }

    fn applied(&self) -> Option<u64> {
        self.access.applied().borrow().position.map(|position| position.index.get())
    }

    fn revision(&self) -> Revision {
        self.access.reader().applied().revision
    }

    async fn close(self) {
        let Self { log, state, access, .. } = self;
        state.close().await;
        log.sync().await.unwrap();
        drop((log, access));
    }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term: Term::new(term), node_id: NodeId::new(1) }, index }
}

/// An entry that puts a unique key. The entry at index `i` creates revision `i + 1`.
fn entry(term: u64, index: u64) -> Entry {
    entry_to(term, index, &format!("key-{index}"))
}

fn entry_to(term: u64, index: u64, key: &str) -> Entry {
    let key = Key::new(Bytes::copy_from_slice(key.as_bytes())).unwrap();
    let value = Bytes::from(format!("value {index} of term {term}"));
    let txn = Txn { success: vec![TxnOp::Put { key, value, lease: LeaseId::ZERO }], ..Txn::default() };
    let command = Command {
        proposed_at: WallTime::ZERO,
        principal: Principal::Anonymous,
        request: None,
        operation: Operation::Txn(txn),
    };
    Entry { log_id: id(term, index), payload: Payload::Normal(Batch::new(&[command])) }
}

fn entries(term: u64, range: std::ops::Range<u64>) -> impl Iterator<Item = Entry> {
    range.map(move |index| entry(term, index))
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if file.file_type().unwrap().is_dir() {
            copy(&file.path(), &to.join(file.file_name()));
        } else {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

/// Keeps a copy of one of the directories, to put it back later.
fn keep(dir: &Path, part: &str) -> TempDir {
    let kept = store_dir().unwrap();
    copy(&dir.join(part), kept.path());
    kept
}

fn put_back(dir: &Path, part: &str, kept: &TempDir) {
    fs::remove_dir_all(dir.join(part)).unwrap();
    copy(kept.path(), &dir.join(part));
}

fn corrupt(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() * 2 / 3;
    bytes[middle] ^= 0x40;
    fs::write(file, bytes).unwrap();
}

/// Opens a whole node on the directory and returns how far it has applied, its revision and where its log ends.
async fn open_node(dir: &Path) -> (Option<u64>, Revision, Option<u64>) {
    let transport = Arc::new(Network::new().endpoint("n1"));
    let identity = RaftIdentity { cluster: CLUSTER, me: NodeId::new(1), zone: String::new(), transport };
    let node =
        RaftNode::open(None, &RaftConfig::small(dir), identity, &Metrics::new(), Fatal::default()).await.unwrap();
    let applied = *node.applied().borrow();
    let last = node.log().last().map(|position| position.index.get());
    node.stop().await;
    (applied.position.map(|position| position.index.get()), applied.revision, last)
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateStore, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateStore), openraft::StorageError<TypeConfig>> {
        let dir = store_dir().unwrap();
        let Stores { log, mut state, .. } = Stores::open(dir.path()).await.unwrap();
        state.allows_gaps = true;
        Ok((dir, log, state))
    }
}

#[tokio::test]
async fn openrafts_suite_passes_with_the_real_stores() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
#[should_panic(expected = "the state needs index 3 next")]
async fn an_entry_after_a_gap_is_not_applied() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..5), 2).await;
    stores.apply(entries(1, 4..5)).await;
}

#[tokio::test]
async fn a_purge_ends_at_the_highest_snapshot_that_was_ever_verified() {
    use futures::FutureExt as _;

    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..10), 5).await;
    stores.snapshot().await;
    stores.close().await;

    let mut stores = Stores::open(dir.path()).await.unwrap();
    let snapshots = Arc::clone(&stores.access.snapshots);
    stores.log.limit_purges(snapshots.verified.clone());
    stores.log.purge(id(1, 5)).await.unwrap();
    stores.apply(entries(1, 6..8)).await;
    stores.snapshot().await;
    snapshots.newest().unwrap().mark_corrupt(&"on purpose");
    stores.log.purge(id(1, 7)).await.unwrap();
    assert!(std::panic::AssertUnwindSafe(stores.log.purge(id(1, 8))).catch_unwind().await.is_err());
    assert_eq!(stores.log.purged(), Some(id(1, 7).into()));
    stores.close().await;
}

/// The temporary file of the first attempt is a symbolic link to `/dev/full`.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_snapshot_that_failed_on_a_full_disk_is_retried() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 19).await;
    let temporary = dir.path().join("snapshots/1-19.snapshot.tmp");
    std::os::unix::fs::symlink("/dev/full", &temporary).unwrap();
    let written = stores.snapshot().await;
    assert!(written.ends_with("1-19.snapshot"), "{}", written.display());
    assert!(!temporary.exists(), "the first attempt did not use the link");
    stores.close().await;
}

#[tokio::test]
async fn a_state_that_the_log_agrees_with_is_used_as_it_is() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 9).await;
    stores.state.checkpoint_now().await;
    let generation = stores.generation;
    stores.close().await;

    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision(), stores.generation), (Some(9), Revision::new(10), generation));
    stores.close().await;
}

#[tokio::test]
async fn a_state_that_is_opened_while_a_long_log_is_read_is_still_checked_against_it() {
    let dir = store_dir().unwrap();
    let config = RaftConfig::small(dir.path());
    let log_dir = dir.path().join("log");
    let generations = Generations::new(&dir.path().join("state"), config.engine_cache_bytes);
    let is_early = || UncheckedState::opens_early(&generations, &log_dir);
    let write = async |indexes: std::ops::Range<u64>| {
        let mut stores = Stores::open(dir.path()).await.unwrap();
        let last = indexes.end - 1;
        stores.write(indexes.map(|index| entry_to(1, index, &"k".repeat(4_000))), last).await;
        stores.log.save_committed(Some(id(1, last))).await.unwrap();
        stores.state.checkpoint_now().await;
        stores.close().await;
    };
    write(0..1).await;
    assert!(!is_early(), "the log is short");
    write(1..100).await;
    let old_log = keep(dir.path(), "log");
    write(100..110).await;
    put_back(dir.path(), "log", &old_log);
    assert!(is_early());
    assert_eq!(open_node(dir.path()).await, (Some(99), Revision::new(100), Some(99)));
}

#[tokio::test]
async fn entries_after_the_checkpoint_are_replayed() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 9).await;
    stores.state.checkpoint_now().await;
    stores.apply(entries(1, 10..15)).await;
    stores.log.save_committed(Some(id(1, 14))).await.unwrap();
    stores.close().await;
    assert_eq!(open_node(dir.path()).await, (Some(14), Revision::new(15), Some(19)));
}

#[tokio::test]
async fn a_state_from_before_the_purge_is_rebuilt_from_the_snapshot() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..10), 9).await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    let old_state = keep(dir.path(), "state");

    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 10..30), 24).await;
    stores.snapshot().await;
    stores.log.purge(id(1, 20)).await.unwrap();
    stores.log.save_committed(Some(id(1, 27))).await.unwrap();
    stores.close().await;
    put_back(dir.path(), "state", &old_state);

    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (Some(24), Revision::new(25)));
    stores.close().await;
    assert_eq!(open_node(dir.path()).await, (Some(27), Revision::new(28), Some(29)));
}

#[tokio::test]
async fn a_state_ahead_of_the_log_is_rebuilt_from_the_snapshot_and_the_log() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..100), 50).await;
    stores.snapshot().await;
    stores.log.purge(id(1, 50)).await.unwrap();
    stores.log.save_committed(Some(id(1, 80))).await.unwrap();
    stores.close().await;
    let cut_log = keep(dir.path(), "log");

    // A follower applies committed entries before it has flushed them. Then the power fails.
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.apply(entries(1, 51..100)).await;
    stores.write(entries(1, 100..106), 105).await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    put_back(dir.path(), "log", &cut_log);

    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (Some(50), Revision::new(51)));
    stores.close().await;
    assert_eq!(open_node(dir.path()).await, (Some(80), Revision::new(81), Some(99)));
}

#[tokio::test]
async fn a_state_whose_last_entry_conflicts_with_the_log_is_rebuilt() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 9).await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    {
        let mut log = LogStore::open(&dir.path().join("log"), LogConfig::default()).unwrap();
        let (flushed, done) = TypeConfig::oneshot();
        log.append(entries(2, 0..20), IOFlushed::signal(flushed)).await.unwrap();
        done.await.unwrap().unwrap();
        log.save_committed(Some(id(2, 4))).await.unwrap();
        log.sync().await.unwrap();
    }
    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (None, Revision::ZERO));
    stores.close().await;
    assert_eq!(open_node(dir.path()).await, (Some(4), Revision::new(5), Some(19)));
}

#[tokio::test]
async fn the_log_is_reset_to_a_snapshot_that_is_ahead_of_it() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..100), 99).await;
    stores.log.save_committed(Some(id(1, 98))).await.unwrap();
    stores.close().await;
    let cut_log = keep(dir.path(), "log");
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.apply(entries(1, 0..100)).await;
    stores.write(entries(1, 100..106), 105).await;
    stores.snapshot().await;
    stores.close().await;
    put_back(dir.path(), "log", &cut_log);
    assert_eq!(open_node(dir.path()).await, (Some(105), Revision::new(106), Some(105)));
    assert_eq!(open_node(dir.path()).await, (Some(105), Revision::new(106), Some(105)), "and again");
}

/// A new leader's entries replaced an old leader's tail, and were committed, applied and included in a snapshot. A
/// power cut lost the truncation and the new entries, but not the snapshot. A crash between installing a leader's
/// snapshot and truncating the log has the same result.
#[tokio::test]
async fn an_old_leaders_tail_that_conflicts_with_the_snapshot_is_discarded() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..104), 99).await;
    stores.log.save_committed(Some(id(1, 99))).await.unwrap();
    stores.close().await;
    let old_tail = keep(dir.path(), "log");
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.apply(entries(1, 0..100)).await;
    stores.log.truncate_after(Some(id(1, 99))).await.unwrap();
    stores.write(entries(2, 100..103), 102).await;
    stores.snapshot().await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    put_back(dir.path(), "log", &old_tail);
    assert_eq!(open_node(dir.path()).await, (Some(102), Revision::new(103), Some(102)));

    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(2, 103..110), 109).await;
    assert_eq!(stores.revision(), Revision::new(110), "the log continues after the snapshot");
    stores.close().await;
}

#[tokio::test]
async fn an_engine_that_does_not_open_is_rebuilt() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 19).await;
    stores.snapshot().await;
    stores.state.checkpoint_now().await;
    let generation = stores.generation;
    stores.close().await;
    let engine = dir.path().join("state").join(generation.to_string());
    fs::remove_dir_all(&engine).unwrap();
    fs::write(&engine, "no engine").unwrap();
    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (Some(19), Revision::new(20)));
    assert!(stores.generation > generation);
    stores.close().await;
}

#[tokio::test]
async fn a_state_in_the_format_of_an_older_program_is_rebuilt() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 19).await;
    stores.snapshot().await;
    stores.state.checkpoint_now().await;
    let generation = stores.generation;
    stores.close().await;
    {
        let engine = Generations::new(&dir.path().join("state"), 1024 * 1024).open_newest().unwrap();
        let key = Bytes::from_static(b"\0applied");
        let marker = engine.get(&key).unwrap().unwrap();
        let (version, body) = framed::open(*b"QAPL", u8::MAX, &marker).unwrap();
        let older = framed::seal(*b"QAPL", version - 1, body);
        engine.commit(vec![Write::Put(key, older.into())]).unwrap();
        engine.flush().unwrap();
    }
    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (Some(19), Revision::new(20)));
    assert!(stores.generation > generation);
    stores.close().await;
}

#[tokio::test]
async fn a_non_empty_state_store_without_an_applied_marker_is_rebuilt() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 19).await;
    stores.snapshot().await;
    stores.state.checkpoint_now().await;
    let generation = stores.generation;
    stores.close().await;
    {
        let generations = Generations::new(&dir.path().join("state"), 1024 * 1024);
        let engine = generations.open_newest().unwrap();
        engine.commit(vec![Write::Delete(Bytes::from_static(b"\0applied"))]).unwrap();
        engine.flush().unwrap();
        assert!(!engine.is_empty().unwrap());
    }
    let stores = Stores::open(dir.path()).await.unwrap();
    assert_eq!((stores.applied(), stores.revision()), (Some(19), Revision::new(20)));
    assert!(stores.generation > generation);
    stores.close().await;
}

/// A store with 20 entries, whose keys can't be read from the state.
async fn with_corrupt_keys() -> TempDir {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..20), 19).await;
    stores.snapshot().await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    {
        let engine = Generations::new(&dir.path().join("state"), 1024 * 1024).open_newest().unwrap();
        let range = (Bound::Included(&[1_u8][..]), Bound::Excluded(&[2_u8][..]));
        let scan = Scan { start: range.0, end: range.1, order: Order::Ascending, limit: 100, bytes_max: usize::MAX };
        let pointers = engine.scan(scan).unwrap();
        assert!(!pointers.is_empty());
        engine.commit(pointers.into_iter().map(|(key, _)| Write::Put(key, Bytes::from("rot"))).collect()).unwrap();
        engine.flush().unwrap();
    }
    dir
}

/// A refill ends at the published position, and Raft continues after its own. Entries between them would be lost.
#[tokio::test]
async fn a_replay_that_finds_corruption_publishes_the_position_at_which_raft_continues() {
    let dir = with_corrupt_keys().await;
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write([entry(1, 20), entry_to(1, 21, "key-3"), entry(1, 22)], 19).await;
    stores.log.save_committed(Some(id(1, 22))).await.unwrap();
    stores.log.sync().await.unwrap();
    stores.state.replay(&mut stores.log).await.unwrap();
    assert!(stores.access.integrity.is_broken());
    assert_eq!((stores.applied(), stores.state.applied_state().await.unwrap().0), (Some(22), Some(id(1, 22))));
    stores.close().await;
}

#[tokio::test]
async fn corruption_found_at_runtime_takes_the_replica_out_of_service_and_causes_a_rebuild_at_the_next_start() {
    let dir = with_corrupt_keys().await;
    let mut stores = Stores::open(dir.path()).await.unwrap();
    let generation = stores.generation;
    stores.write([entry_to(1, 20, "key-3")], 20).await;
    let condition = stores.access.integrity.condition();
    assert!(
        condition.is_out_of_service() && format!("{condition:?}").contains("pointer can't be decoded"),
        "{condition:?}"
    );
    stores.close().await;
    let stores = Stores::open(dir.path()).await.unwrap();
    assert!(stores.generation > generation);
    assert_eq!((stores.applied(), stores.revision()), (Some(19), Revision::new(20)));
    stores.close().await;
}

#[tokio::test]
async fn an_older_snapshot_is_used_if_the_newest_is_corrupt() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..50), 9).await;
    stores.snapshot().await;
    stores.apply(entries(1, 10..30)).await;
    let newest = stores.snapshot().await;
    stores.log.purge(id(1, 9)).await.unwrap();
    stores.log.save_committed(Some(id(1, 39))).await.unwrap();
    stores.close().await;
    corrupt(&newest);
    fs::remove_dir_all(dir.path().join("state")).unwrap();
    assert_eq!(open_node(dir.path()).await, (Some(39), Revision::new(40), Some(49)));
}

#[tokio::test]
async fn a_corrupt_snapshot_ahead_of_an_intact_state_is_skipped() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..50), 19).await;
    stores.state.checkpoint_now().await;
    stores.close().await;
    let intact = keep(dir.path(), "state");
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.apply(entries(1, 20..30)).await;
    let newest = stores.snapshot().await;
    stores.log.save_committed(Some(id(1, 39))).await.unwrap();
    stores.close().await;
    put_back(dir.path(), "state", &intact);
    corrupt(&newest);
    assert_eq!(open_node(dir.path()).await, (Some(39), Revision::new(40), Some(49)));
}

#[tokio::test]
async fn a_purged_log_without_an_intact_snapshot_is_unrecoverable() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..50), 29).await;
    let only = stores.snapshot().await;
    stores.log.purge(id(1, 29)).await.unwrap();
    stores.close().await;
    corrupt(&only);
    fs::remove_dir_all(dir.path().join("state")).unwrap();
    let error = Stores::open(dir.path()).await.map(drop).unwrap_err();
    assert!(matches!(error, StartupError::Unrecoverable { purged: 29 }));
    assert_eq!(
        error.to_string(),
        "the state can't be rebuilt: the log starts after entry 29, and no intact snapshot reaches that far"
    );
}

#[tokio::test]
async fn an_intact_state_gets_a_new_snapshot_if_the_only_one_is_unreadable() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..50), 29).await;
    let only = stores.snapshot().await;
    stores.state.checkpoint_now().await;
    stores.log.purge(id(1, 29)).await.unwrap();
    stores.close().await;
    fs::write(&only, "no snapshot").unwrap();
    assert_eq!(open_node(dir.path()).await, (Some(29), Revision::new(30), Some(49)));
    assert!(crate::state::snapshot::verify(&only).is_ok(), "rewritten at startup");
}

#[tokio::test]
async fn a_corrupt_newest_snapshot_is_quarantined_before_openraft_can_install_it() {
    for engine_is_lost in [false, true] {
        let dir = store_dir().unwrap();
        let mut stores = Stores::open(dir.path()).await.unwrap();
        stores.write(entries(1, 0..3), 2).await;
        stores.snapshot().await;
        stores.write(entries(1, 3..5), 4).await;
        let newest = stores.snapshot().await;
        stores.close().await;
        corrupt(&newest);
        fs::remove_dir_all(dir.path().join("state")).unwrap();
        if engine_is_lost {
            fs::create_dir_all(dir.path().join("state")).unwrap();
            fs::write(dir.path().join("state/1"), "not a directory").unwrap();
        }
        let quarantined = newest.with_extension("snapshot.damaged");
        for _ in 0..2 {
            let stores = Stores::open(dir.path()).await.unwrap();
            assert_eq!(stores.applied(), Some(2), "from the older one");
            stores.close().await;
            assert!(!newest.exists() && quarantined.exists(), "quarantined for inspection");
        }
    }
}

/// The file may be intact, and unreadable only for this version or user. That is not a loss of data.
#[tokio::test]
async fn an_unreadable_snapshot_is_not_reported_as_data_loss() {
    let dir = store_dir().unwrap();
    let mut stores = Stores::open(dir.path()).await.unwrap();
    stores.write(entries(1, 0..50), 29).await;
    let only = stores.snapshot().await;
    stores.log.purge(id(1, 29)).await.unwrap();
    stores.close().await;
    fs::remove_file(&only).unwrap();
    fs::create_dir(&only).unwrap();
    fs::remove_dir_all(dir.path().join("state")).unwrap();
    let error = Stores::open(dir.path()).await.map(drop).unwrap_err();
    assert!(matches!(error, StartupError::Unread { purged: 29, .. }), "{error}");
    assert!(!crate::raft::OpenError::from(error).is_loss());
}
