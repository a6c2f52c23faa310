//! Archiver tests, with an in-memory or directory store and a fake node that has only a log and a state.
//!
//! However an archiver is stopped, replaced or disconnected, the archive must end up with every entry since the first
//! full snapshot, exactly as applied and with the node's state hashes. The tests read the archive with the restore code
//! and compare it with the log.

mod emptied;
mod outcomes;
mod snapshots;
mod stores;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use object_store::memory::InMemory;
use object_store::path::Path;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::*;
use crate::backup::format::layout::Kind;
use crate::backup::format::manifest::Object;
use crate::backup::format::seal::{Identities, OpenReader, Recipients};
use crate::backup::format::segment::{SegmentReader, StateMark};
use crate::backup::store::target;
use crate::backup::store::transfer::UploadFile;
use crate::backup::tests::faults::{Fault, Faults};
use crate::state::command::{Command, Operation};
use crate::state::snapshot::{self, SnapshotMeta};
use crate::state::{Batch, LogContent, LogEntry, PinnedState, Principal, StateConfig, StateMachine, Txn, TxnOp};
use crate::storage::MemoryEngine;
use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Revision, Term, WallTime};

const CLUSTER: ClusterId = ClusterId::new(7);

/// How long anything may take before a test fails.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A fake node: a log, its state machine, and the state hash after each entry.
struct Node {
    dir: TempDir,
    inner: Mutex<Inner>,
    /// Snapshots block while this is false.
    snapshots: latest_value::Sender<bool>,
}

struct Inner {
    machine: StateMachine,
    log: Vec<LogEntry>,
    purged: Option<LogPosition>,
    marks: BTreeMap<u64, StateMark>,
    bytes: u64,
    /// Whether reading entries hangs.
    stuck: bool,
}

impl Node {
    fn new() -> Arc<Self> {
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let inner = Inner { machine, log: Vec::new(), purged: None, marks: BTreeMap::new(), bytes: 0, stuck: false };
        let dir = tempfile::tempdir().unwrap();
        let inner = Mutex::new(inner);
        let snapshots = latest_value::Sender::new(true);
        Arc::new(Self { dir, inner, snapshots })
    }

    /// Appends and applies `entries` entries, including some blank and membership entries.
    fn write(&self, entries: u64) {
        let mut inner = self.inner.lock();
        for _ in 0..entries {
            let index = inner.log.len() as u64;
            let position =
                LogPosition { term: Term::new(1 + index / 50), leader: NodeId::new(1), index: LogIndex::new(index) };
            let content = match index % 10 {
                3 => LogContent::Blank,
                7 => LogContent::Membership(Bytes::from(format!("members of {index}"))),
                _ => LogContent::Commands(Batch::new(&[put(index), put(index + 1)])),
            };
            match &content {
                LogContent::Blank => inner.machine.apply_blank(position),
                LogContent::Membership(members) => inner.machine.apply_membership(position, members.clone()),
                LogContent::Commands(batch) => {
                    inner.machine.apply_entry(position, &batch.commands().unwrap()).unwrap();
                }
            }
            let applied = inner.machine.publish();
            inner.marks.insert(index, StateMark { revision: applied.revision, hash: applied.hash });
            inner.log.push(LogEntry { position, content });
            inner.bytes += 100;
        }
    }

    fn purge(&self, index: u64) {
        let mut inner = self.inner.lock();
        inner.purged = Some(inner.log[usize::try_from(index).unwrap()].position);
    }

    fn last(&self) -> u64 {
        self.inner.lock().log.len() as u64 - 1
    }
}

fn put(number: u64) -> Command {
    let key = Key::new(format!("key-{}", number % 40)).unwrap();
    let value = Bytes::from(format!("value {number}"));
    let success = vec![TxnOp::Put { key, value, lease: LeaseId::ZERO }];
    let operation = Operation::Txn(Txn { success, ..Txn::default() });
    Command { proposed_at: clock::wall(), principal: Principal::Anonymous, request: None, operation }
}

fn write_snapshot(pinned: &PinnedState, dir: &std::path::Path) -> (std::path::PathBuf, SnapshotMeta) {
    let meta = SnapshotMeta::of(CLUSTER, pinned.applied(), clock::wall());
    let path = dir.join(format!("{}.snapshot", rand::random::<u64>()));
    snapshot::write(&path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
    (path, meta)
}

impl LogSource for Node {
    async fn confirm(&self, _: AppliedState) -> bool {
        true
    }

    async fn catch_up(&self) -> bool {
        false
    }

    async fn skip_lost_revisions(&self, _: Revision, _: WallTime) -> bool {
        false
    }

    fn is_encrypted_at_rest(&self) -> bool {
        false
    }

    fn is_copy(&self) -> bool {
        false
    }

    fn parent_cluster(&self) -> Option<ClusterId> {
        None
    }

    fn reached(&self) -> Option<AppliedState> {
        let inner = self.inner.lock();
        let last = inner.log.last()?;
        Some(AppliedState { position: last.position, state: inner.marks[&last.position.index.get()] })
    }

    fn log_begins_behind(&self) -> Option<LogPosition> {
        self.inner.lock().purged
    }

    fn written_bytes(&self) -> u64 {
        self.inner.lock().bytes
    }

    async fn entries(
        &self,
        after: Option<LogPosition>,
        upto: LogIndex,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, SourceError> {
        tokio::task::yield_now().await;
        let stuck = self.inner.lock().stuck;
        if stuck {
            std::future::pending::<()>().await;
        }
        let inner = self.inner.lock();
        let first = after.map_or(0, |after| after.index.get() + 1);
        if let Some(purged) = inner.purged.filter(|purged| purged.index.get() >= first) {
            return Err(SourceError::Gone { purged });
        }
        let later = inner.log.iter().filter(|entry| (first..=upto.get()).contains(&entry.position.index.get()));
        Ok(later.take(usize::try_from(bytes_max / 100).unwrap().max(1)).cloned().collect())
    }

    async fn snapshot(&self) -> Result<SourceSnapshot, SourceError> {
        tokio::task::yield_now().await;
        self.snapshots.subscribe().wait_for(|done| *done).await.unwrap();
        let pinned = self.inner.lock().machine.pin();
        let (path, meta) = write_snapshot(&pinned, self.dir.path());
        Ok(SourceSnapshot { file: UploadFile::at(&path), meta })
    }
}

fn memory() -> Repository {
    Repository::new(Arc::new(InMemory::new()), Path::from("prefix"), "memory:")
}

fn settings() -> TargetSettings {
    TargetSettings { flush_interval: Duration::from_millis(5), ..TargetSettings::sample() }
}

/// A running archiver, which stops when this is dropped.
struct Running {
    handle: Arc<ArchiverHandle>,
    active: latest_value::Sender<bool>,
    _task: tokio::task::JoinSet<()>,
}

impl Running {
    fn start(node: &Arc<Node>, repository: &Repository, settings: TargetSettings, name: &str) -> Self {
        let handle = Arc::new(ArchiverHandle::default());
        let active = latest_value::Sender::new(true);
        let archiver =
            Archiver::new(CLUSTER, name.into(), settings, repository.clone(), Arc::clone(node), Arc::clone(&handle));
        let mut task = tokio::task::JoinSet::new();
        task.spawn(archiver.run(active.subscribe()));
        Self { handle, active, _task: task }
    }

    /// Waits until the archiver's status satisfies `holds`.
    async fn until(&self, what: &str, holds: impl FnMut(&ArchiverStatus) -> bool) -> ArchiverStatus {
        let mut status = self.handle.status();
        let reported = tokio::time::timeout(TIMEOUT, status.wait_for(holds)).await;
        match reported {
            Ok(reported) => reported.unwrap().clone(),
            Err(_) => panic!("not within {TIMEOUT:?}: {what}: {:?}", *self.handle.status().borrow()),
        }
    }

    async fn archived(&self, index: u64) -> ArchiverStatus {
        let reaches =
            |status: &ArchiverStatus| status.archived.is_some_and(|archived| archived.position.index.get() >= index);
        self.until(&format!("entry {index} is archived"), reaches).await
    }
}

async fn unpacked(repository: &Repository, object: &Object, keys: &Identities) -> Vec<u8> {
    let sealed = repository.get(&object.name, usize::MAX).await.unwrap();
    assert_eq!(sealed.len() as u64, object.bytes);
    let mut plain = Vec::new();
    let encrypted = crate::backup::format::layout::is_encrypted(&object.name);
    OpenReader::new(&sealed[..], encrypted, keys).unwrap().read_to_end(&mut plain).unwrap();
    plain
}

/// Reads the archive back. Asserts that it has every entry after the oldest full snapshot, and the node's state hashes.
async fn check(repository: &Repository, node: &Node, keys: &Identities) -> Catalogue {
    let chain = Catalogue::read(repository, CLUSTER).await.unwrap();
    let begin = LogPosition::from(chain.fulls().first().expect("a full snapshot").last);
    let (end, path) = chain.follow(begin);
    assert_eq!(end.index.get(), node.last(), "the archive ends early");
    assert_eq!(chain.end(), Some(end));
    let (log, marks) = {
        let inner = node.inner.lock();
        (inner.log.clone(), inner.marks.clone())
    };
    let mut next = begin.index.get() + 1;
    for object in path {
        let plain = unpacked(repository, object, keys).await;
        let mut reader = SegmentReader::new(&plain[..]).unwrap();
        while let Some(entry) = reader.next_entry().unwrap() {
            let index = entry.position.index.get();
            assert_eq!(entry, log[usize::try_from(index).unwrap()]);
            next = next.max(index + 1);
        }
    }
    assert_eq!(next, node.last() + 1);
    for object in chain.objects() {
        if let Some(state) = object.state {
            assert_eq!(StateMark::from(state), marks[&object.last.index], "{}", object.name);
        }
    }
    chain
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_snapshot_comes_first_and_then_every_entry_without_a_gap() {
    let node = Node::new();
    let repository = memory();
    let (private, public) = Identities::generate();
    node.write(25);
    let settings = TargetSettings { recipients: Recipients::parse(&[public]).unwrap(), ..settings() };
    let running = Running::start(&node, &repository, settings, "n1");
    running.archived(24).await;
    for _ in 0..10 {
        node.write(7);
        running.archived(node.last()).await;
    }
    // More entries than fit in one object.
    node.write(500);
    let status = running.archived(node.last()).await;
    assert_eq!(status.archived.unwrap().revision, node.reached().unwrap().state.revision);
    assert_eq!((status.sent_full.objects, status.errors, status.failing), (1, 0, None));
    let chain = check(&repository, &node, &private).await;
    assert_eq!(chain.fulls()[0].last.index, 24);
    assert!(chain.segments().len() >= 500 / 20 + 10);
    // The last object of each flush records the state after it.
    assert_eq!(chain.segments().last().unwrap().state.unwrap().revision, status.archived.unwrap().revision.get());
    assert!(chain.objects().all(|object| object.name.ends_with(".age")));
}

#[tokio::test(start_paused = true)]
async fn an_archiver_cancelled_at_any_point_leaves_an_archive_that_the_next_one_continues() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    for polls in 1..60_usize {
        node.write(30);
        let handle = Arc::new(ArchiverHandle::default());
        let active = latest_value::Sender::new(true);
        if polls % 7 == 0 {
            handle.request_snapshot();
        }
        let merging = TargetSettings { merge_interval: Duration::from_millis(20), ..settings() };
        let archiver =
            Archiver::new(CLUSTER, format!("n{polls}"), merging, repository.clone(), Arc::clone(&node), handle);
        let mut run = pin!(archiver.run(active.subscribe()));
        let mut left = polls * 2;
        std::future::poll_fn(|context| {
            left -= 1;
            if left == 0 || run.as_mut().poll(context).is_ready() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
    node.write(1);
    let running = Running::start(&node, &repository, settings(), "last");
    running.archived(node.last()).await;
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_archivers_leave_a_complete_archive() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let one = Running::start(&node, &repository, settings(), "n1");
    let two = Running::start(&node, &repository, settings(), "n2");
    let mut overtaken = 0;
    for _ in 0..40 {
        node.write(50);
        one.archived(node.last()).await;
        let of_one = one.handle.status().borrow().overtaken;
        let of_two = two.handle.status().borrow().overtaken;
        overtaken = of_one + of_two;
    }
    let status = two.archived(node.last()).await;
    assert_eq!(status.errors, 0);
    assert!(overtaken > 0, "the archivers never conflicted");
    check(&repository, &node, &Identities::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_continues_where_the_previous_archiver_stopped() {
    let node = Node::new();
    let repository = memory();
    node.write(10);
    let one = Running::start(&node, &repository, settings(), "n1");
    let two = Running::start(&node, &repository, settings(), "n2");
    two.active.send_replace(false);
    for turn in 0..10 {
        let (from, to) = if turn % 2 == 0 { (&one, &two) } else { (&two, &one) };
        node.write(20);
        from.archived(node.last()).await;
        from.active.send_replace(false);
        node.write(20);
        to.active.send_replace(true);
        to.archived(node.last()).await;
    }
    let chain = check(&repository, &node, &Identities::default()).await;
    assert_eq!(chain.fulls().len(), 1);
}
