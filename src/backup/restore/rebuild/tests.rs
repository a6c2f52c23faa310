//! Tests that a restore to any point gives the state the cluster had, and that faults in an archive are reported.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::Kind;
use crate::backup::format::seal::{Identities, Recipients};
use crate::backup::restore::plan::{self, PlanError};
use crate::backup::restore::stage::{Progress, Stage, StageError, StagedFiles};
use crate::backup::store::repository::Repository;
use crate::backup::tests::history::{CLUSTER, EntrySpec, History, entries, put, repository};
use crate::state::Txn;
use crate::storage::{FaultPoint, MemoryEngine};
use crate::test_support::files::store_dir;
use crate::types::LogIndex;

/// A hash mismatch is an error unless a later hash matches.
fn replay(
    machine: &mut StateMachine,
    steps: impl Iterator<Item = Result<Step, StageError>> + Send,
    target: RestorePoint,
    seen: impl FnMut(usize),
) -> Result<ReplaySummary, RebuildError> {
    let (reached, mismatches) = replay_unchecked(machine, steps, target, seen)?;
    mismatches.check().map(|()| reached)
}

/// Downloads the objects for `target` into a temporary directory.
async fn stage(
    repository: &Repository,
    catalogue: &Catalogue,
    target: RestorePoint,
    keys: &Identities,
) -> Result<(TempDir, StagedFiles), StageError> {
    let folder = store_dir().unwrap();
    let plan = plan::plan(catalogue, target).unwrap();
    let staged = Stage::open(folder.path())?.fill(repository, &plan, keys, None, |_| ()).await?;
    Ok((folder, staged))
}

fn build(staged: &StagedFiles, target: RestorePoint) -> Result<(StateMachine, ReplaySummary), RebuildError> {
    // A tiny write buffer forces checkpoints to the engine.
    let config = StateConfig { overlay_bytes_soft: 2_000, overlay_bytes_hard: 8_000, cache_bytes: 0 };
    let (mut machine, _) = load(Arc::new(MemoryEngine::new()), config, staged.cluster, &staged.snapshot, None)?;
    let reached = replay(&mut machine, staged.steps(), target, |_| ())?;
    assert_eq!((machine.applied().revision, machine.applied().hash), (reached.revision, reached.hash));
    Ok((machine, reached))
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Splits the entries `first` to `last` into segments as `cuts` directs. Some record their final state, and some are
/// repeated in an overlapping segment.
fn segments(first: u64, last: u64, cuts: &[(bool, bool, bool)]) -> Vec<(u64, u64, bool)> {
    let mut out = Vec::new();
    let mut begin = first;
    for index in first..=last {
        let (cut, marked, again) = cuts[usize::try_from(index).unwrap() % cuts.len()];
        if cut || index == last {
            out.push((begin, index, marked));
            if again && begin > first {
                out.push((begin - 1, index, !marked));
            }
            begin = index + 1;
        }
    }
    out
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn a_restore_to_any_point_gives_the_state_that_the_cluster_had(
        entries in entries(40),
        cuts in prop::collection::vec(any::<(bool, bool, bool)>(), 1..12),
        fulls in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        picks in prop::collection::vec(any::<prop::sample::Index>(), 6),
        encrypted in any::<bool>(),
    ) {
        let folder = store_dir().unwrap();
        let fulls: Vec<u64> = fulls.iter().map(|at| at.index(entries.len() + 1) as u64).collect();
        let history = History::new(folder.path(), &entries, &fulls);
        let begin = *fulls.iter().min().unwrap();
        let (keys, public) = Identities::generate();
        let recipients = Recipients::parse(if encrypted { std::slice::from_ref(&public) } else { &[] }).unwrap();
        runtime().block_on(async {
            let repository = repository();
            let catalogue = history.archive(&repository, &segments(begin, history.last(), &cuts), &recipients).await;
            let pick = |at: usize, of: std::ops::RangeInclusive<u64>| {
                of.start() + picks[at].index(usize::try_from(of.end() - of.start() + 1).unwrap()) as u64
            };
            let least = history.mark(begin).revision.get();
            let times: Vec<u64> = history.commands.iter().map(|(at, _)| at.get()).collect();
            let mut targets = vec![
                RestorePoint::Latest,
                RestorePoint::Index(LogIndex::new(pick(0, begin..=history.last()))),
                RestorePoint::Index(LogIndex::new(begin)),
                RestorePoint::Revision(Revision::new(pick(1, least..=history.mark(history.last()).revision.get()))),
                RestorePoint::Revision(Revision::new(pick(2, least..=history.mark(history.last()).revision.get()))),
            ];
            if !times.is_empty() {
                targets.extend([3, 4, 5].map(|at| RestorePoint::Time(WallTime::new(times[picks[at].index(times.len())]))));
            }
            for target in targets {
                // The plan rejects a time before the first snapshot, or after the last command, whose timestamp may be
                // early because a clock went back.
                let planned = plan::plan(&catalogue, target);
                let is_outside = matches!(planned, Err(PlanError::Outside { .. } | PlanError::Beyond { .. }));
                if matches!(target, RestorePoint::Time(_)) && is_outside {
                    continue;
                }
                let (_folder, staged) = stage(&repository, &catalogue, target, &keys).await.unwrap();
                let (_, reached) = build(&staged, target).unwrap();
                let expected = history.state_at(target);
                // If a clock went back, the snapshot may hold commands stamped after the time.
                let snapshot = planned.as_ref().unwrap().full.last.index;
                let holds_later =
                    |time| history.commands.iter().any(|(at, point)| *at > time && point.index <= snapshot);
                if matches!(target, RestorePoint::Time(time) if holds_later(time)) {
                    continue;
                }
                assert_eq!(Some((reached.revision, reached.hash)), expected, "{target}");
                let planned = planned.unwrap();
                let is_time = matches!(target, RestorePoint::Time(_));
                assert!(reached.position.index.get() <= *planned.index.end(), "{target}: {planned:?} {reached:?}");
                if !is_time {
                    assert!(planned.index.contains(&reached.position.index.get()), "{target}: {planned:?} {reached:?}");
                    assert!(planned.revision_min <= reached.revision, "{target}: {planned:?} {reached:?}");
                }
                assert!(planned.revision_max.is_none_or(|most| reached.revision <= most), "{target}: {planned:?}");
                assert!(planned.revision_archived_max >= history.mark(history.last()).revision);
            }
        });
    }
}

/// Twenty entries of three puts each, 10 ms apart.
fn regular() -> Vec<EntrySpec> {
    let one = |name: u8, value: u8| (10, Txn { success: vec![put(name, value)], ..Txn::default() });
    (0..20).map(|entry| EntrySpec::Commands(vec![one(1, entry), one(2, entry), one(3, entry)])).collect()
}

/// An archive of `regular`: a snapshot at entry 2, and segments of five entries with their final states.
async fn archived(folder: &std::path::Path, recipients: &Recipients) -> (Repository, History, Catalogue) {
    let history = History::new(folder, &regular(), &[2]);
    let repository = repository();
    let segments = [(1, 5, true), (6, 10, true), (11, 15, true), (16, 20, true)];
    let catalogue = history.archive(&repository, &segments, recipients).await;
    (repository, history, catalogue)
}

#[tokio::test]
async fn a_restore_to_a_revision_inside_a_log_entry_applies_only_the_commands_up_to_that_revision() {
    let folder = store_dir().unwrap();
    let (repository, history, catalogue) = archived(folder.path(), &Recipients::default()).await;
    // Entry 7 makes revisions 19 to 21.
    let target = RestorePoint::Revision(Revision::new(20));
    let (_folder, staged) = stage(&repository, &catalogue, target, &Identities::default()).await.unwrap();
    let (_, reached) = build(&staged, target).unwrap();
    assert_eq!((reached.position, reached.left_out), (history.position(7), 1));
    assert_eq!((reached.entries, reached.commands, reached.compared), (5, 14, 2));
    assert_eq!(Some((reached.revision, reached.hash)), history.state_at(target));
    assert_eq!(reached.last_command_at, Some(WallTime::new(1_000_200)));
    // A time inside the entry gives the same result.
    let target = RestorePoint::Time(WallTime::new(1_000_205));
    let (_folder, staged) = stage(&repository, &catalogue, target, &Identities::default()).await.unwrap();
    assert_eq!(build(&staged, target).unwrap().1, reached);
}

#[tokio::test]
async fn a_temporarily_wrong_clock_does_not_affect_points_outside_that_period() {
    // One put every ten seconds. Those of the entries 10 to 12 were stamped by a clock that was ten minutes off.
    for off in [600_000, -600_000] {
        let entries = (1..=40).map(|entry: u8| {
            let step = 10_000 + i64::from(entry == 10) * off - i64::from(entry == 13) * off;
            EntrySpec::Commands(vec![(step, Txn { success: vec![put(1, entry)], ..Txn::default() })])
        });
        let folder = store_dir().unwrap();
        let history = History::new(folder.path(), &entries.collect::<Vec<_>>(), &[2]);
        let cuts: [&[(u64, u64, bool)]; 3] = [
            &[(1, 9, true), (10, 12, true), (13, 40, true)],
            &[(1, 40, true)],
            &[(1, 5, true), (6, 11, true), (12, 20, true), (21, 30, true), (31, 40, true)],
        ];
        for segments in cuts {
            let repository = repository();
            let catalogue = history.archive(&repository, segments, &Recipients::default()).await;
            for entry in [5, 25] {
                let target = RestorePoint::Time(WallTime::new(1_000_000 + 10_000 * entry));
                let (_folder, staged) = stage(&repository, &catalogue, target, &Identities::default()).await.unwrap();
                let (_, reached) = build(&staged, target).unwrap();
                assert_eq!(reached.position.index.get(), entry, "{off} ms off, in pieces {segments:?}");
                assert_eq!((reached.revision, reached.hash), (history.mark(entry).revision, history.mark(entry).hash));
            }
        }
    }
}

#[tokio::test]
async fn a_resumed_restore_downloads_only_missing_or_corrupt_files() {
    let folder = store_dir().unwrap();
    let (repository, history, catalogue) = archived(folder.path(), &Recipients::default()).await;
    let plan = plan::plan(&catalogue, RestorePoint::Latest).unwrap();
    let stage = Stage::open(&folder.path().join("stage")).unwrap();
    let fetched = async || {
        let kept = std::cell::Cell::new(0);
        let seen = |progress| kept.set(kept.get() + usize::from(matches!(progress, Progress::Kept(_))));
        let staged = stage.fill(&repository, &plan, &Identities::default(), None, seen).await.unwrap();
        (kept.get(), staged)
    };
    assert_eq!(fetched().await.0, 0);
    let names = || {
        let entries = std::fs::read_dir(folder.path().join("stage")).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    };
    let files = names();
    assert_eq!(files.len(), 5);
    for (at, file) in files.iter().enumerate().take(4) {
        let whole = std::fs::read(file).unwrap();
        match at {
            // A missing, a truncated, an unfinished and a corrupt file.
            0 => std::fs::remove_file(file).unwrap(),
            1 => std::fs::write(file, &whole[..whole.len() / 2]).unwrap(),
            2 => std::fs::rename(file, file.with_extension("log.part")).unwrap(),
            _ => {
                let mut bad = whole;
                let middle = bad.len() / 2;
                bad[middle] ^= 4;
                std::fs::write(file, bad).unwrap();
            }
        }
    }
    std::fs::write(folder.path().join("stage/of-another-plan.log"), "x").unwrap();
    let (kept, staged) = fetched().await;
    assert_eq!((kept, names()), (1, files));
    let (_, reached) = build(&staged, RestorePoint::Latest).unwrap();
    assert_eq!((reached.revision, reached.hash), history.state_at(RestorePoint::Latest).unwrap());
}

/// The error of a restore to the latest point.
async fn failure(repository: &Repository, catalogue: &Catalogue, keys: &Identities) -> String {
    match stage(repository, catalogue, RestorePoint::Latest, keys).await {
        Ok((_folder, staged)) => {
            build(&staged, RestorePoint::Latest).map(|(_, reached)| reached).unwrap_err().to_string()
        }
        Err(error) => error.to_string(),
    }
}

/// Corrupts an object's bytes. An object that ends up empty is deleted.
type Corruption = fn(&mut Vec<u8>);

#[tokio::test]
async fn errors_name_the_faulty_object_or_the_key_problem() {
    let folder = store_dir().unwrap();
    let (key, public) = Identities::generate();
    let recipients = Recipients::parse(&[public]).unwrap();
    for kind in [Kind::Full, Kind::Log] {
        let damages: [(&str, Corruption); 3] = [
            ("corrupt", |bytes| {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
            }),
            ("bytes, not", |bytes| bytes.truncate(bytes.len() - 1)),
            ("is missing", Vec::clear),
        ];
        for (expected, damage) in damages {
            let (repository, _, catalogue) = archived(folder.path(), &recipients).await;
            let name = catalogue.objects().filter(|object| object.kind == kind).last().unwrap().name.clone();
            let mut bytes = repository.get(&name, 1 << 20).await.unwrap().to_vec();
            damage(&mut bytes);
            repository.delete(&name).await.unwrap();
            if !bytes.is_empty() {
                repository.create(&name, Bytes::from(bytes)).await.unwrap();
            }
            let error = failure(&repository, &catalogue, &key).await;
            assert!(error.contains(&name) && error.contains(expected), "{expected}: {error}");
        }
    }
    let (repository, _, catalogue) = archived(folder.path(), &recipients).await;
    let none = failure(&repository, &catalogue, &Identities::default()).await;
    assert!(none.contains("--identity"), "{none}");
    let wrong = failure(&repository, &catalogue, &Identities::generate().0).await;
    assert!(wrong.contains("encrypted to other public keys"), "{wrong}");
}

#[tokio::test]
async fn a_forged_log_fails_the_state_hash_check() {
    let folder = store_dir().unwrap();
    let history = History::new(folder.path(), &regular(), &[2]);
    // A forgery with valid checksums: one entry differs.
    let mut other = regular();
    other[8] = EntrySpec::Commands(vec![(10, Txn { success: vec![put(1, 99)], ..Txn::default() })]);
    let forged = History { entries: History::new(folder.path(), &other, &[]).entries, ..history };
    let repository = repository();
    let catalogue = forged.archive(&repository, &[(3, 8, true), (9, 12, true)], &Recipients::default()).await;
    let error = failure(&repository, &catalogue, &Identities::default()).await;
    assert!(error.contains("after entry") && error.contains("-12 the state hash is"), "{error}");
}

#[tokio::test]
async fn a_revision_beyond_the_log_is_reported_by_the_replay() {
    let folder = store_dir().unwrap();
    let history = History::new(folder.path(), &regular(), &[2]);
    let repository = repository();
    let catalogue = history.archive(&repository, &[(3, 9, false)], &Recipients::default()).await;
    let target = RestorePoint::Revision(Revision::new(40));
    let (_folder, staged) = stage(&repository, &catalogue, target, &Identities::default()).await.unwrap();
    let error = build(&staged, target).map(|(_, reached)| reached).unwrap_err();
    assert!(matches!(error, RebuildError::Short { index: 9, .. }), "{error}");
    assert!(error.to_string().contains("ends at revision 27, index 9"), "{error}");
}

#[tokio::test]
async fn objects_of_another_cluster_are_refused() {
    let folder = store_dir().unwrap();
    let (repository, _, catalogue) = archived(folder.path(), &Recipients::default()).await;
    let (_folder, staged) = stage(&repository, &catalogue, RestorePoint::Latest, &Identities::default()).await.unwrap();
    let other = StagedFiles { cluster: ClusterId::new(CLUSTER.get() + 1), ..staged };
    let error = build(&other, RestorePoint::Latest).map(|(_, reached)| reached).unwrap_err();
    assert!(matches!(error, RebuildError::OtherCluster { .. }), "{error}");
    let error = other.steps().next().unwrap().unwrap_err().to_string();
    assert!(error.contains("it belongs to cluster 171, not 172"), "{error}");
}

/// Gives the frame at offset `at` a far newer format version.
fn newer(file: &std::path::Path, at: usize, magic: [u8; 4]) {
    let mut bytes = std::fs::read(file).unwrap();
    let length = u32::from_le_bytes(bytes[8..12].try_into().unwrap()) as usize;
    let frame = bytes[at..at + length].to_vec();
    assert_eq!(frame[..4], magic);
    let frame = crate::codec::framed::seal(magic, 99, &frame[5..length - 4]);
    bytes.splice(at..at + length, frame);
    std::fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn a_newer_format_is_not_reported_as_corruption() {
    let folder = store_dir().unwrap();
    let (repository, _, catalogue) = archived(folder.path(), &Recipients::default()).await;
    for of_log in [true, false] {
        let (_folder, staged) =
            stage(&repository, &catalogue, RestorePoint::Latest, &Identities::default()).await.unwrap();
        if of_log {
            newer(&staged.segments[1].1, 12, *b"QLGH");
        } else {
            newer(&staged.snapshot, 16, *b"QSNH");
        }
        let error = build(&staged, RestorePoint::Latest).map(|(_, reached)| reached).unwrap_err();
        assert!(error.to_string().contains("newer") && !error.is_damage(), "{error}");
    }
    let commands = RebuildError::Commands { index: 1, source: BatchError::Newer(9) };
    assert!(!commands.is_damage());
}

#[test]
fn a_local_read_error_is_not_corruption() {
    let io = || std::io::Error::other("broken");
    let file = || PathBuf::from("x");
    let read = StageError::Io { action: "read", path: file(), source: io() };
    assert!(!RebuildError::Entries(Box::new(read)).is_damage());
    let damaged = StageError::Damaged { name: "x".into(), why: "it ends early".into() };
    assert!(RebuildError::Entries(Box::new(damaged)).is_damage());
    let source = Box::new(LoadError::Records(SnapshotError::Io { action: "read".into(), source: io() }));
    assert!(!RebuildError::Snapshot { path: file(), source }.is_damage());
}

#[tokio::test]
async fn a_huge_size_in_a_manifest_fails_the_space_check_without_overflow() {
    let folder = store_dir().unwrap();
    let (repository, _, catalogue) = archived(folder.path(), &Recipients::default()).await;
    let mut plan = plan::plan(&catalogue, RestorePoint::Latest).unwrap();
    plan.full.plain_bytes = u64::MAX;
    let stage = Stage::open(&folder.path().join("stage")).unwrap();
    let error = stage.fill(&repository, &plan, &Identities::default(), None, |_| ()).await.map(drop).unwrap_err();
    assert!(matches!(error, StageError::NoRoom { needed: u64::MAX, plain: u64::MAX, .. }), "{error}");
}

#[tokio::test]
async fn an_empty_replay_flushes_the_loaded_snapshot() {
    let folder = store_dir().unwrap();
    let (repository, _, catalogue) = archived(folder.path(), &Recipients::default()).await;
    let (_folder, staged) = stage(&repository, &catalogue, RestorePoint::Latest, &Identities::default()).await.unwrap();
    let loaded = || {
        let engine = Arc::new(MemoryEngine::new());
        let (machine, _) =
            load(engine.clone(), StateConfig::default(), staged.cluster, &staged.snapshot, None).unwrap();
        (engine, machine)
    };
    let (engine, mut machine) = loaded();
    assert!(engine.unflushed() > 0);
    replay(&mut machine, std::iter::empty(), RestorePoint::Latest, |_| ()).unwrap();
    assert_eq!(engine.unflushed(), 0);
    let (engine, mut machine) = loaded();
    engine.fail(FaultPoint::Flush, 1);
    let refused = replay(&mut machine, std::iter::empty(), RestorePoint::Latest, |_| ()).unwrap_err();
    assert!(matches!(refused, RebuildError::Storage(_)), "{refused}");
}

/// Steps for `count` blank entries.
fn blanks(from: u64, count: u64) -> impl Iterator<Item = Result<Step, StageError>> + Send {
    (from..from + count).map(|index| {
        let position = LogPosition { index: LogIndex::new(index), ..LogPosition::default() };
        Ok(Step::Entry(LogEntry { position, content: LogContent::Blank }))
    })
}

/// Runs a closure that must panic and not hang. Returns the panic message.
fn panics(does: impl FnOnce() + Send + 'static) -> String {
    let (ended, end) = mpsc::channel();
    thread::spawn(move || {
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(does)).unwrap_err();
        ended.send((*panic.downcast_ref::<&str>().unwrap()).to_owned()).unwrap();
    });
    end.recv_timeout(Duration::from_secs(30)).expect("it hangs")
}

#[test]
fn a_panic_while_entries_are_applied_ends_the_replay() {
    let message = panics(|| {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        drop(replay(&mut machine, blanks(1, 1_000), RestorePoint::Latest, |_| panic!("on purpose")));
    });
    assert_eq!(message, "on purpose");
}

/// An engine that panics on commit.
struct Panics(MemoryEngine);

impl Engine for Panics {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.0.get(key)
    }

    fn scan(&self, scan: storage::Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, storage::Error> {
        self.0.scan(scan)
    }

    fn commit(&self, _batch: storage::Batch) -> Result<(), storage::Error> {
        panic!("on purpose");
    }

    fn flush(&self) -> Result<(), storage::Error> {
        self.0.flush()
    }

    fn size_on_disk(&self) -> Result<u64, storage::Error> {
        self.0.size_on_disk()
    }
}

#[test]
fn a_panic_in_a_checkpoint_ends_the_replay() {
    let message = panics(|| {
        let folder = store_dir().unwrap();
        let one = |at: u8| (1, Txn { success: vec![put(at, 39)], ..Txn::default() });
        let entries: Vec<EntrySpec> = (0..200).map(|at| EntrySpec::Commands(vec![one(at)])).collect();
        let history = History::new(folder.path(), &entries, &[]);
        let config = StateConfig { overlay_bytes_soft: 500, overlay_bytes_hard: 1_000, cache_bytes: 0 };
        let mut machine = StateMachine::open(Arc::new(Panics(MemoryEngine::new())), config).unwrap();
        machine.apply_membership(history.position(0), Bytes::from_static(b"members"));
        let steps = history.entries[1..].iter().map(|entry| Ok(Step::Entry(entry.clone())));
        drop(replay(&mut machine, steps, RestorePoint::Latest, |_| ()));
    });
    assert_eq!(message, "on purpose");
}

/// Replays the log of a standby: three revisions in one command, the promotion, and a client's write.
fn replay_standby(is_leased: bool, target: RestorePoint) -> Result<ReplaySummary, RebuildError> {
    use crate::state::command::{Command, Operation};
    use crate::state::*;
    let name = || "dr".to_owned();
    let steps = [Some("m/a"), None, Some("m/b"), Some("m/c")].into_iter().zip(1..).map(|(key, revision)| MirrorStep {
        now: MirrorProgress { source: Some(CLUSTER), revision: Revision::new(revision), comparing: None },
        writes: key.map(|key| (key.into(), Some("v".into()))).into_iter().collect(),
    });
    let lease = SourceLease {
        id: crate::types::LeaseId::new(7),
        ttl_ms: 1_000,
        create_revision: Revision::ZERO,
        mod_revision: Revision::ZERO,
    };
    let leased = |step| LeasedStep { step, leases: vec![("m/a".into(), Some(lease))] };
    let was = MirrorProgress { comparing: Some(ComparisonProgress::default()), ..MirrorProgress::default() };
    let take = match is_leased {
        true => {
            MirrorChange::TakeLeased { name: name(), was, steps: steps.map(leased).collect(), completes_leases: true }
        }
        false => MirrorChange::Take { name: name(), was, steps: steps.collect() },
    };
    let declaration = Bytes::new();
    let prefixes = vec!["m/".into()];
    let operations = [
        Operation::Raise(Level::NEWEST),
        Operation::Mirror(MirrorChange::Add {
            name: name(),
            declaration,
            prefixes,
            is_paused: false,
            overwrites: true,
        }),
        Operation::Mirror(take),
        Operation::Mirror(MirrorChange::Remove { name: name() }),
        Operation::Txn(Txn { success: vec![put(1, 1)], ..Txn::default() }),
    ];
    let entries = operations.into_iter().zip(1..).map(|(operation, index)| {
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        let position = LogPosition { index: LogIndex::new(index), ..LogPosition::default() };
        Ok(Step::Entry(LogEntry { position, content: LogContent::Commands(Batch::new(&[command])) }))
    });
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    replay(&mut machine, entries, target, |_| ())
}

#[test]
fn a_standby_can_be_restored_to_each_revision_within_one_mirror_command() {
    for is_leased in [false, true] {
        for revision in (1..=3).map(Revision::new) {
            assert_eq!(replay_standby(is_leased, RestorePoint::Revision(revision)).unwrap().revision, revision);
        }
        let latest = replay_standby(is_leased, RestorePoint::Latest).unwrap();
        assert_eq!(replay_standby(is_leased, RestorePoint::Revision(latest.revision)).unwrap(), latest);
    }
}

#[test]
fn a_restore_to_a_revision_skipped_by_promotion_gives_the_prior_state_or_suggests_other_restore_points() {
    let skipped = RestorePoint::Revision(Revision::new(1_000));
    assert_eq!(replay_standby(false, skipped).unwrap().revision.get(), 3);
    let error = replay_standby(true, skipped).unwrap_err().to_string();
    assert!(error.contains("--to-index 3 ") && error.contains("--to-revision 1000000005 "), "{error}");
}
