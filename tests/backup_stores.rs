//! Archives in real object stores: S3, Azure, Google, and a local directory.
//!
//! Each store runs the same suite: the probe, competing writers, multipart snapshots, paged listings, verification with
//! a replay, `quorate restore`, copies, pruning, and the error for a missing bucket. `scripts/backup-stores` starts the
//! servers and sets the variables below. A store whose variable is not set is skipped, and the test prints that. Faults
//! are tested in `src/backup/`.
//!
//! | variable | meaning |
//! |---|---|
//! | `QUORATE_TEST_S3_URL`, `…_AZ_URL`, `…_GS_URL` | an empty prefix; options come from the cloud's usual variables |
//! | `QUORATE_TEST_LYING_GS_URL` | with `…_LYING_GS_BASE`: a server that ignores create-only conditions |
//! | `QUORATE_TEST_AGE` | the programs `age` and `zstd` are installed |

use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::internals::backup::format::catalogue::{Catalogue, CatalogueError};
use quorate::internals::backup::format::manifest::Object;
use quorate::internals::backup::format::marker;
use quorate::internals::backup::format::seal::{Identities, Recipients};
use quorate::internals::backup::format::segment::{SegmentHeader, SegmentWriter, StateMark};
use quorate::internals::backup::maintain::copy;
use quorate::internals::backup::maintain::prune::{self, PruneOptions};
use quorate::internals::backup::maintain::retention::RetentionPolicy;
use quorate::internals::backup::maintain::verify::{Level, Report, VerifyOptions, verify};
use quorate::internals::backup::store::probe::{ProbeError, probe};
use quorate::internals::backup::store::repository::{Repository, StoreError};
use quorate::internals::backup::store::target::{self, Options};
use quorate::internals::backup::store::transfer::{UploadFile, store_entries, store_snapshot};
use quorate::internals::clock;
use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::snapshot::{self, SnapshotMeta};
use quorate::internals::state::{Batch, LogContent, LogEntry, StateConfig, StateMachine, Txn, TxnOp};
use quorate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

use crate::storage::MemoryEngine;

const CLUSTER: ClusterId = ClusterId::new(0xC1);

/// The number of writers that append to one manifest chain concurrently, and the appends per writer.
const WRITERS: usize = 4;
const APPENDS: usize = 8;

/// More than one page of a listing.
const MANIFESTS: u64 = 1_050;

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    if value.is_none() {
        println!("{name} is not set (scripts/backup-stores sets it): this store was NOT tried");
    }
    value
}

/// A repository below `url` that is unique to this process.
fn below(url: &str, name: &str) -> Repository {
    let url = format!("{}/{name}-{:08x}", url.trim_end_matches('/'), std::process::id());
    target::open(&url, &Options::new()).unwrap()
}

struct History {
    machine: StateMachine,
    entries: Vec<LogEntry>,
    folder: tempfile::TempDir,
}

impl History {
    fn new() -> Self {
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        Self { machine, entries: Vec::new(), folder: tempfile::tempdir().unwrap() }
    }

    /// Writes incompressible values, and returns their entries.
    fn write(&mut self, entries: usize, value_bytes: usize) -> Vec<LogEntry> {
        let begin = self.entries.len();
        for index in begin..begin + entries {
            let index = index as u64;
            let value: Vec<u8> = (0..value_bytes).map(|_| rand::random()).collect();
            let key = Key::new(Bytes::from(format!("key-{index}"))).unwrap();
            let put = TxnOp::Put { key, value: value.into(), lease: LeaseId::new(0) };
            let txn = Txn { compares: vec![], success: vec![put], failure: vec![] };
            let command = Command::new(clock::wall(), Operation::Txn(txn));
            let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
            self.machine.apply_entry(position, std::slice::from_ref(&command)).unwrap();
            self.entries.push(LogEntry { position, content: LogContent::Commands(Batch::new(&[command])) });
        }
        self.entries[begin..].to_vec()
    }

    fn mark(&self) -> StateMark {
        let applied = self.machine.applied();
        StateMark { revision: applied.revision, hash: applied.hash }
    }

    fn snapshot(&self) -> (PathBuf, SnapshotMeta) {
        let pinned = self.machine.pin();
        let applied = pinned.applied();
        let meta = SnapshotMeta {
            cluster_id: CLUSTER,
            position: applied.position,
            membership: Bytes::new(),
            revision: applied.revision,
            compacted: applied.compacted,
            hash: applied.hash,
            created_at: clock::wall(),
            ..SnapshotMeta::default()
        };
        let path = self.folder.path().join(format!("{}.snapshot", self.entries.len()));
        snapshot::write(&path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
        (path, meta)
    }
}

/// Appends a manifest as an archiver does, retrying whenever another writer wins the race.
async fn append(repository: &Repository, catalogue: &mut Catalogue, adds: Vec<Object>) {
    loop {
        match catalogue.append(repository, "test", adds.clone(), vec![]).await {
            Ok(()) => return,
            Err(CatalogueError::Overtaken) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

async fn check(repository: &Repository, identities: &Identities, scratch: &Path) -> Report {
    let scope = VerifyOptions { level: Level::Replay, identities, scratch };
    let report = verify(repository, CLUSTER, scope, &|_| {}).await.unwrap();
    assert!(report.passed(), "{:?}", report.findings);
    report
}

/// The suite that every store must pass.
async fn run_suite(url: &str) {
    let repository = below(url, "course");
    let first = probe(&repository).await.unwrap();
    assert!(
        first.made && first.can_delete == Some(true) && first.skew_millis.is_some_and(|skew| skew.abs() < 60_000),
        "{first:?}"
    );
    assert!(!probe(&repository).await.unwrap().made);
    writers_that_compete(url).await;

    let (mut history, mut catalogue) = (History::new(), Catalogue::empty(CLUSTER));
    let key = history.folder.path().join("key.txt");
    let recipients = Recipients::parse(&[Identities::generate_into(&key).unwrap()]).unwrap();
    let identities = Identities::from_file(&key).unwrap();
    // Large enough for a multipart upload, even after compression.
    history.write(20, 1_000_000);
    let (path, meta) = history.snapshot();
    let full = store_snapshot(&repository, UploadFile::at(&path), &meta, &recipients, async |_| {}).await.unwrap();
    assert!(full.bytes > 2 * 8 * 1024 * 1024);
    append(&repository, &mut catalogue, vec![full]).await;
    for size in [100, 1_000_000] {
        let previous = history.entries.last().map(|entry| entry.position);
        let entries = history.write(10, size);
        let stored = store_entries(&repository, CLUSTER, previous, entries, Some(history.mark()), &recipients);
        append(&repository, &mut catalogue, vec![stored.await.unwrap()]).await;
    }
    let report = check(&repository, &identities, history.folder.path()).await;
    assert_eq!((report.objects, report.compared, report.runs.len()), (3, 3, 1));
    assert_eq!(report.reached.unwrap().1, history.mark());

    restored(&repository, &key, &history);
    copy_round_trip(url, &repository, &identities, &history).await;
    many_manifests(&repository, &mut catalogue).await;
    let keep = RetentionPolicy {
        window: Duration::ZERO,
        hourly: 0,
        daily: 0,
        weekly: 0,
        monthly: 0,
        object_lock: Duration::ZERO,
    };
    let (path, meta) = history.snapshot();
    let full = store_snapshot(&repository, UploadFile::at(&path), &meta, &recipients, async |_| {}).await.unwrap();
    append(&repository, &mut catalogue, vec![full]).await;
    let how = PruneOptions { keep: &keep, grace: prune::NAME_WITHIN, by: "test", lost: false, dry_run: false };
    let later = WallTime::new(clock::wall().get() + 2 * 60 * 60 * 1000);
    assert_eq!(prune::run(&repository, CLUSTER, how, later).await.unwrap().plan.drops.len(), 3);
    let last = WallTime::new(later.get() + 2 * 60 * 60 * 1000);
    let pruned = prune::run(&repository, CLUSTER, how, last).await.unwrap();
    assert_eq!(pruned.deleted.len(), 3);
    let report = check(&repository, &identities, history.folder.path()).await;
    assert_eq!((report.objects, report.reached.unwrap().1), (1, history.mark()));
    assert!(report.manifests < 256 + 40, "old manifests are gone: {}", report.manifests);
}

async fn writers_that_compete(url: &str) {
    let repository = below(url, "writers");
    probe(&repository).await.unwrap();
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let repository = repository.clone();
        writers.spawn(async move {
            let mut catalogue = Catalogue::empty(CLUSTER);
            for number in 0..APPENDS {
                let position = LogPosition {
                    term: Term::new(1),
                    leader: NodeId::new(writer as u64),
                    index: LogIndex::new((number * WRITERS + writer) as u64),
                };
                let entry = LogEntry { position, content: LogContent::Blank };
                let keys = Recipients::default();
                let previous = position.index.get().checked_sub(1);
                let previous = previous.map(|index| LogPosition { index: LogIndex::new(index), ..position });
                let object = store_entries(&repository, CLUSTER, previous, vec![entry], None, &keys).await.unwrap();
                append(&repository, &mut catalogue, vec![object]).await;
            }
        });
    }
    writers.join_all().await;
    let all = Catalogue::walk(&repository, CLUSTER, |_, _| {}).await.unwrap();
    assert_eq!(all.objects().count(), WRITERS * APPENDS, "a writer's object was lost");
    assert_eq!(all.head().unwrap().seq, (WRITERS * APPENDS) as u64);
}

/// Runs `quorate restore` to the last index and to an earlier one.
fn restored(repository: &Repository, key: &Path, history: &History) {
    let last = history.entries.len() as u64 - 1;
    for index in [last, last - 3] {
        let data_dir = history.folder.path().join(format!("restored-{index}"));
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        // A directory can be given as a path or as a URL.
        let folder = target::folder_of(repository.url()).filter(|_| index == last);
        let from = folder.unwrap_or_else(|| repository.url().into());
        command.args(["restore", "--output", "json", "--yes", "--identity"]).arg(key).arg("--from").arg(from);
        command.args(["--name", "n1", "--peer-addr", "127.0.0.1:1", "--data-dir"]).arg(&data_dir);
        if index < last {
            command.args(["--to-index", &index.to_string()]);
        }
        let output = command.stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((report["index"].as_u64(), report["keys"].as_u64()), (Some(index), Some(index + 1)), "{report}");
        if index == last {
            assert_eq!(report["state_hash"], format!("{:032x}", history.mark().hash), "{report}");
        }
        assert!(data_dir.join("identity").exists());
    }
}

/// Copies the archive to a directory, and from there back to the store with a new key.
async fn copy_round_trip(url: &str, repository: &Repository, identities: &Identities, history: &History) {
    let folder = format!("file://{}", history.folder.path().join("copy").display());
    let local = target::open(&folder, &Options::new()).unwrap();
    let copied = copy::copy(repository, &local, CLUSTER, None, false, "test", |_, _| {}).await.unwrap();
    assert_eq!(copied.objects, 3);
    let back = below(url, "back");
    let (new, public) = Identities::generate();
    let recipients = Recipients::parse(&[public]).unwrap();
    let reseal = copy::ReencryptOptions { identities, recipients: &recipients, scratch: history.folder.path() };
    copy::copy(&local, &back, CLUSTER, Some(reseal), false, "test", |_, _| {}).await.unwrap();
    let report = check(&back, &new, history.folder.path()).await;
    assert_eq!(report.reached.unwrap().1, history.mark());
}

/// Appends more manifests than fit in one page of a listing.
async fn many_manifests(repository: &Repository, catalogue: &mut Catalogue) {
    let mut early = catalogue.clone();
    while catalogue.head().unwrap().seq < MANIFESTS {
        append(repository, catalogue, vec![]).await;
    }
    early.refresh(repository).await.unwrap();
    assert_eq!(early, *catalogue);
    assert_eq!(Catalogue::read(repository, CLUSTER).await.unwrap(), *catalogue);
}

/// Checks the probe's error for a bucket that does not exist.
async fn missing_bucket(url: &str) {
    let missing = target::open(url, &Options::new()).unwrap();
    let error = probe(&missing).await.unwrap_err();
    assert!(matches!(&error, ProbeError::Store { source: StoreError::NoBucket { .. }, .. }), "{error}");
    assert!(error.to_string().contains("does not exist"), "{error}");
}

#[apply(concurrent_test!)]
async fn backup_and_restore_work_with_an_s3_server() {
    let Some(url) = variable("QUORATE_TEST_S3_URL") else { return };
    run_suite(&url).await;
    missing_bucket("s3://quorate-no-such-bucket/x").await;
    let refused = Options::from([("endpoint".to_owned(), "http://127.0.0.1:9".to_owned())]);
    let error = probe(&target::open(&url, &refused).unwrap()).await.unwrap_err();
    assert!(matches!(&error, ProbeError::Store { source, .. } if source.is_transient()), "{error}");
}

#[apply(concurrent_test!)]
async fn backup_and_restore_work_with_an_azure_server() {
    let Some(url) = variable("QUORATE_TEST_AZ_URL") else { return };
    run_suite(&url).await;
    missing_bucket("az://quorate-no-such-container/x").await;
}

#[apply(concurrent_test!)]
async fn backup_and_restore_work_with_a_google_cloud_storage_server() {
    let Some(url) = variable("QUORATE_TEST_GS_URL") else { return };
    run_suite(&url).await;
    missing_bucket("gs://quorate-no-such-bucket/x").await;
}

#[apply(concurrent_test!)]
async fn a_server_that_ignores_create_only_conditions_is_refused() {
    let Some(url) = variable("QUORATE_TEST_LYING_GS_URL") else { return };
    let base = std::env::var("QUORATE_TEST_LYING_GS_BASE").unwrap();
    let options = Options::from([("google_base_url".to_owned(), base)]);
    let error = probe(&target::open(&url, &options).unwrap()).await.unwrap_err();
    assert!(matches!(error, ProbeError::Replaces { .. }), "{error}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn backup_and_restore_work_with_a_local_folder() {
    let folder = tempfile::tempdir().unwrap();
    run_suite(&format!("file://{}", folder.path().display())).await;
    marker::check(&below(&format!("file://{}", folder.path().display()), "writers")).await.unwrap();
}

#[apply(concurrent_test!)]
async fn archived_objects_can_be_decoded_with_the_age_and_zstd_tools() {
    if variable("QUORATE_TEST_AGE").is_none() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key.txt");
    let made = Process::new("age-keygen").arg("-o").arg(&key).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let identities = Identities::from_file(&key).unwrap();
    let url = format!("file://{}", folder.path().join("archive").display());
    let repository = target::open(&url, &Options::new()).unwrap();
    probe(&repository).await.unwrap();
    let mut history = History::new();
    let entries = history.write(30, 10_000);
    let mut plain = SegmentWriter::new(Vec::new(), &SegmentHeader { cluster: CLUSTER, previous: None }).unwrap();
    entries.iter().for_each(|entry| plain.push(entry).unwrap());
    let plain = plain.finish(Some(history.mark())).unwrap().1;
    let (path, meta) = history.snapshot();
    for recipients in [Recipients::parse(&identities.public()).unwrap(), Recipients::default()] {
        let mark = Some(history.mark());
        let log = store_entries(&repository, CLUSTER, None, entries.clone(), mark, &recipients).await.unwrap();
        let full = store_snapshot(&repository, UploadFile::at(&path), &meta, &recipients, async |_| {}).await.unwrap();
        for (object, expected) in [(log, plain.clone()), (full, std::fs::read(&path).unwrap())] {
            let file = folder.path().join("archive").join(&object.name);
            let mut zstd = Process::new("zstd");
            zstd.args(["-d", "-q", "-c"]).stdin(std::fs::File::open(&file).unwrap());
            if !recipients.is_empty() {
                let age = Process::new("age").arg("-d").arg("-i").arg(&key).arg(&file).stdout(Stdio::piped()).spawn();
                zstd.stdin(age.unwrap().stdout.unwrap());
            }
            let opened = zstd.output().unwrap();
            assert!(opened.status.success() && opened.stdout == expected, "{}", object.name);
        }
    }
}
