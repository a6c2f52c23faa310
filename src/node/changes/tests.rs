//! Tests that each watcher receives exactly the changes of the state machine, once and in order, under any
//! interleaving.

mod compaction;
mod resuming;
mod sharing;

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::state::command::{Command, Operation};
use crate::state::{Change, Level, Principal, Record, StateConfig, StateMachine, Txn, TxnOp, VersionedRecord};
use crate::storage::MemoryEngine;
use crate::types::{Key, KeyRange, LeaseId, LogIndex, LogPosition, NodeId, Selector, Term, WallTime};

#[derive(Debug, Clone)]
enum Step {
    /// One revision: keys that are put, or deleted.
    Write(Vec<(u8, bool)>),
    /// Starts a watch `back` revisions in the past.
    Watch { selector: Selector, back: u64, previous: bool, deletes: Option<bool> },
    /// Every watcher reads all its pending changes.
    Read,
    /// Cancels one watch.
    Cancel(prop::sample::Index),
}

fn key(number: u8) -> Key {
    Key::new(vec![b'a' + number % 3, b'a' + number / 3]).unwrap()
}

fn selectors() -> impl Strategy<Value = Selector> {
    prop_oneof![
        (0..9_u8).prop_map(|number| Selector::Key(key(number))),
        (0..3_u8).prop_map(|first| Selector::Range(KeyRange::prefix(vec![b'a' + first]).unwrap())),
        Just(Selector::Range(KeyRange::all())),
        (0..9_u8).prop_map(|number| Selector::Range(KeyRange::new(key(number).into_bytes(), None).unwrap())),
    ]
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec((0..9_u8, any::<bool>()), 1..4).prop_map(Step::Write),
        2 => (selectors(), 0..5_u64, any::<bool>(), any::<Option<bool>>())
            .prop_map(|(selector, back, previous, deletes)| Step::Watch { selector, back, previous, deletes }),
        2 => Just(Step::Read),
        1 => any::<prop::sample::Index>().prop_map(Step::Cancel),
    ]
}

struct Source {
    machine: StateMachine,
    applied: latest_value::Sender<AppliedTo>,
    index: u64,
}

impl Source {
    fn new() -> Self {
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut source = Self { machine, applied: latest_value::Sender::new(AppliedTo::default()), index: 0 };
        source.apply(Operation::Raise(Level::NEWEST));
        source
    }

    fn apply(&mut self, operation: Operation) {
        let proposed_at = WallTime::ZERO;
        let principal = Principal::System;
        let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(self.index) };
        self.index += 1;
        let command = Command { proposed_at, principal, request: None, operation };
        self.machine.apply_entry(position, &[command]).unwrap()[0].clone().unwrap();
        self.applied.send_replace((&*self.machine.publish()).into());
    }

    fn revision(&self) -> Revision {
        self.machine.applied().revision
    }

    fn changes(&self) -> Changes {
        let reader = Arc::new(self.machine.reader());
        Changes::new(move || reader.clone(), self.applied.subscribe(), TaskTracker::new(), CACHE_BYTES_DEFAULT)
    }
}

/// Reads a watcher's changes up to `newest`.
async fn read_all(watcher: &mut Watcher, newest: Revision) -> Vec<Received> {
    let mut received = Vec::new();
    while watcher.delivered() < newest {
        tokio::select! {
            biased;
            found = watcher.next() => {
                let all = found.unwrap();
                received.extend(all.iter().map(|(change, previous)| (change.record.clone(), previous.cloned())));
            }
            () = tokio::time::sleep(Duration::from_millis(1)) => {}
        }
    }
    received
}

/// A change, and the key's previous record.
type Received = (VersionedRecord, Option<Record>);

async fn run(script: Vec<Step>) -> Result<(), TestCaseError> {
    let mut source = Source::new();
    let changes = source.changes();
    let dispatcher = tokio::spawn(changes.clone().dispatch());
    // Each watcher with its spec and the changes that it has received.
    let mut watchers: Vec<(Watcher, WatchSpec, Vec<Received>)> = Vec::new();
    for step in script.into_iter().chain([Step::Read]) {
        match step {
            Step::Write(keys) => {
                let op = |(number, is_put)| {
                    let key = key(number);
                    let value = Bytes::from(vec![number]);
                    let selector = Selector::Key(key.clone());
                    if is_put { TxnOp::Put { key, value, lease: LeaseId::ZERO } } else { TxnOp::Delete { selector } }
                };
                let success = keys.into_iter().map(op).collect();
                source.apply(Operation::Txn(Txn { success, ..Txn::default() }));
            }
            Step::Watch { selector, back, previous, deletes } => {
                let behind = Revision::new(source.revision().get().saturating_sub(back));
                let spec = WatchSpec { selector, behind, previous, deletes };
                watchers.push((changes.watch(spec.clone()), spec, Vec::new()));
            }
            Step::Read => {
                for (watcher, _, received) in &mut watchers {
                    received.extend(read_all(watcher, source.revision()).await);
                }
            }
            Step::Cancel(which) if !watchers.is_empty() => drop(watchers.swap_remove(which.index(watchers.len()))),
            Step::Cancel(_) => {}
        }
    }
    dispatcher.abort();
    let reader = source.machine.reader();
    for (_, spec, received) in watchers {
        let all = reader.changes(spec.behind.next(), source.revision(), usize::MAX).unwrap();
        let is_watched = |record: &VersionedRecord| {
            let is_delete = record.change == Change::Delete;
            spec.deletes.is_none_or(|deletes| deletes == is_delete)
                && match &spec.selector {
                    Selector::Key(key) => *key == record.key,
                    Selector::Range(range) => range.contains(record.key.as_bytes()),
                }
        };
        let before = |record: &VersionedRecord| {
            let view = reader.view_at(Revision::new(record.revision.get() - 1)).unwrap();
            view.get(&record.key).unwrap()
        };
        let expected: Vec<_> = all.into_iter().filter(is_watched).collect();
        prop_assert_eq!(
            received.iter().map(|(record, _)| record).collect::<Vec<_>>(),
            expected.iter().collect::<Vec<_>>()
        );
        for (record, previous) in received.iter().filter(|_| spec.previous) {
            prop_assert_eq!(previous, &before(record));
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn each_watcher_receives_every_change_once_in_order(script in prop::collection::vec(steps(), 1..40)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(run(script))?;
    }
}

#[tokio::test]
async fn a_watch_that_starts_before_the_compaction_revision_fails() {
    let mut source = Source::new();
    for _ in 0..3 {
        let put = TxnOp::Put { key: key(0), value: Bytes::new(), lease: LeaseId::ZERO };
        source.apply(Operation::Txn(Txn { success: vec![put], ..Txn::default() }));
    }
    source.apply(Operation::Compact(Revision::new(2)));
    let changes = source.changes();
    let spec = |behind| {
        let selector = Selector::Key(key(0));
        WatchSpec { selector, behind: Revision::new(behind), previous: true, deletes: None }
    };
    let lost = changes.watch(spec(1)).next().await.unwrap_err();
    assert!(matches!(lost, WatchError::Compacted { oldest } if oldest == Revision::new(2)), "{lost}");
    let mut rest = changes.watch(spec(2));
    let found = rest.next().await.unwrap();
    let [(only, Some(previous))] = found.iter().collect::<Vec<_>>()[..] else { panic!("{found:?}") };
    assert_eq!((only.record.revision.get(), previous.meta.mod_revision.get()), (3, 2));
}

impl Source {
    fn write(&mut self, success: Vec<TxnOp>) {
        self.apply(Operation::Txn(Txn { success, ..Txn::default() }));
    }
}

fn put(number: u8, bytes: usize) -> TxnOp {
    TxnOp::Put { key: key(number), value: vec![b'v'; bytes].into(), lease: LeaseId::ZERO }
}

fn everything(after: u64, previous: bool) -> WatchSpec {
    WatchSpec { selector: Selector::Range(KeyRange::all()), behind: Revision::new(after), previous, deletes: None }
}

/// For each change the length of its previous value, and whether that is missing.
fn previous_lengths(found: &ChangeBatch) -> Vec<(Option<usize>, bool)> {
    let lengths = found.iter().map(|(_, previous)| previous.map(|record| record.value.len()));
    lengths.enumerate().map(|(at, length)| (length, found.is_previous_missing(at))).collect()
}

#[tokio::test]
async fn a_resumed_watch_reads_no_history_before_the_first_change_of_its_key() {
    let mut source = Source::new();
    for number in [0, 1, 2, 2, 2, 1, 2] {
        source.write(vec![put(number, 1)]);
    }
    let changes = source.changes();
    let resumed = |number| changes.watch(WatchSpec { selector: Selector::Key(key(number)), ..everything(2, false) });
    let was_read = |after| changes.cached_segment(Revision::new(after)).is_some();
    assert!(read_all(&mut resumed(0), source.revision()).await.is_empty());
    assert!(!(0..7).any(was_read));
    let received = read_all(&mut resumed(1), source.revision()).await;
    assert_eq!(Vec::from_iter(received.iter().map(|(record, _)| record.revision.get())), [6]);
    assert_eq!(Vec::from_iter((0..7).filter(|after| was_read(*after))), [5, 6]);
}

#[tokio::test]
async fn a_new_watch_does_not_replay_compacted_changes_from_the_cache() {
    let mut source = Source::new();
    source.write(vec![put(0, 1)]);
    source.write(vec![put(0, 2)]);
    let changes = source.changes();
    let mut open = changes.watch(everything(0, false));
    assert_eq!(changes.watch(everything(0, false)).next().await.unwrap().iter().count(), 2);
    source.apply(Operation::Compact(Revision::new(2)));
    changes.release_history(Revision::new(2));
    let mut late = changes.watch(everything(0, false));
    assert!(matches!(late.next().await, Err(WatchError::Compacted { oldest }) if oldest == Revision::new(2)));
    assert_eq!(late.delivered(), Revision::ZERO);
    assert_eq!(open.next().await.unwrap().iter().count(), 2, "an open watch loses nothing that is still cached");
}

#[tokio::test]
async fn a_live_watcher_gets_previous_values_although_a_compaction_follows_the_change() {
    let mut source = Source::new();
    source.write(vec![put(0, 1)]);
    let changes = source.changes();
    let mut slow = changes.watch(everything(1, true));
    let mut quick = changes.watch(everything(1, false));
    source.write(vec![put(0, 2), put(1, 1)]);
    source.write(vec![put(0, 3)]);
    let dispatcher = tokio::spawn(changes.clone().dispatch());
    quick.next().await.unwrap();
    source.apply(Operation::Compact(Revision::new(3)));
    changes.release_history(Revision::new(3));
    assert_eq!(previous_lengths(&slow.next().await.unwrap()), [(Some(1), false), (None, false), (Some(2), false)]);
    dispatcher.abort();
}

#[tokio::test]
async fn a_previous_value_that_is_compacted_is_marked_as_missing() {
    let mut source = Source::new();
    (1..=3).for_each(|bytes| source.write(vec![put(0, bytes)]));
    let changes = source.changes();
    let mut replaying = changes.watch(everything(1, true));
    changes.watch(everything(1, false)).next().await.unwrap();
    source.apply(Operation::Compact(Revision::new(2)));
    changes.release_history(Revision::new(2));
    assert_eq!(previous_lengths(&replaying.next().await.unwrap()), [(None, true), (Some(2), false)]);
}

#[tokio::test]
async fn previous_values_over_the_per_revision_size_limit_are_marked_as_missing() {
    let mut source = Source::new();
    source.write(vec![put(0, 600), put(3, 600), put(6, 600)]);
    source.write(vec![put(0, 1), put(3, 1), put(6, 1), put(1, 1)]);
    source.write(vec![put(0, 1)]);
    let found = source.changes().watch(everything(1, true)).next().await.unwrap();
    let expected = [(Some(600), false), (Some(600), false), (None, true), (None, false), (Some(1), false)];
    assert_eq!(previous_lengths(&found), expected);
}

/// If a watcher is added or removed while a segment is read, only some previous values of a key are read ahead.
#[test]
fn previous_values_are_the_same_whether_or_not_they_were_prefetched() {
    let mut source = Source::new();
    (1..=4).for_each(|bytes| source.write(vec![put(0, bytes)]));
    let history = source.machine.reader().hold_history();
    let audience = selection::Audience { resets: 0, group: 1, previous: true, deletes: None };
    for (first, end, after) in
        (0..3).flat_map(|first| (first..=3).flat_map(move |end| (1..4).map(move |after| (first, end, after))))
    {
        let mut segment = Segment::read(&history, Revision::new(1)).unwrap();
        segment.read_ahead(&history, std::iter::once(first..end).collect()).unwrap();
        let key = SelectionKey { audience, starts_compacted: false, after: Revision::new(after), until: segment.to };
        let selection = Selection::new(&segment, &KeyRange::all(), key, |change| Previous::read(&history, change));
        let selections = Arc::new(Selections::new(TaskTracker::new(), 128 << 20));
        let batch = ChangeBatch { selection: Arc::new(selection.unwrap()), selections };
        let expected: Vec<_> = (after as usize..4).map(|bytes| (Some(bytes), false)).collect();
        assert_eq!(previous_lengths(&batch), expected, "{first}..{end} after {after}");
    }
}

/// The changes that each watcher of a set has received, and the last progress notification.
#[derive(Default)]
struct SetLog {
    watchers: Vec<(WatchSpec, Vec<VersionedRecord>)>,
    synced: Option<Revision>,
}

impl SetLog {
    /// At each progress notification, every watcher must have exactly its changes up to that revision.
    fn note(&mut self, update: SetUpdate, source: &Source) {
        match update {
            SetUpdate::Changes { id, batches, .. } => {
                let records = batches.iter().flat_map(ChangeBatch::iter).map(|(change, _)| change.record.clone());
                self.watchers[id as usize].1.extend(records);
            }
            SetUpdate::Failed { error, .. } => panic!("{error}"),
            SetUpdate::Synced(revision) => {
                for (spec, given) in &self.watchers {
                    let mut all = source.machine.reader().changes(spec.behind.next(), revision, usize::MAX).unwrap();
                    all.retain(|record| match &spec.selector {
                        Selector::Key(key) => *key == record.key,
                        Selector::Range(range) => range.contains(record.key.as_bytes()),
                    });
                    assert_eq!(*given, all, "{spec:?} at {revision}");
                }
                self.synced = Some(revision);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]
    #[test]
    fn a_watch_set_reports_exact_progress_under_continuous_writes(
        rounds in prop::collection::vec((selectors(), 0..5_u64, any::<bool>(), 0..9_u8), 1..8),
        puts_back: bool,
    ) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            let (mut source, mut log) = (Source::new(), SetLog::default());
            let changes = source.changes();
            let mut set = WatchSet::new(changes.clone());
            tokio::spawn(changes.dispatch());
            for (id, (selector, back, previous, first)) in (0..).zip(rounds) {
                let behind = Revision::new(source.revision().get().saturating_sub(back));
                let spec = WatchSpec { selector, behind, previous, deletes: None };
                set.insert(id, spec.clone());
                log.watchers.push((spec, Vec::new()));
                source.write(vec![put(first, 1)]);
                let (asked, mut updates) = (source.revision(), 0);
                while log.synced < Some(asked) {
                    source.write(vec![put(updates % 9, 1), put((updates + 4) % 9, 1)]);
                    match set.next(Some(asked)).await {
                        SetUpdate::Changes { batches, revision, .. } if puts_back => {
                            set.put_back(batches);
                            source.write(vec![put(updates % 9, 1)]);
                            tokio::task::yield_now().await;
                            let Some(again) = set.read().await else { continue };
                            assert!(matches!(again, SetUpdate::Changes { revision: until, .. } if until <= revision));
                            log.note(again, &source);
                        }
                        update => log.note(update, &source),
                    }
                    updates += 1;
                    assert!(updates < 100, "no progress");
                }
            }
        });
    }
}
