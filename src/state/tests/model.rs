//! Tests random histories against a model: a map that is cloned at each revision.
//!
//! Across checkpoints, interruptions, crashes and replays, these must match the model: every response, reads at every
//! past revision, the change index, the copy of all records, and the hash. Internal records must be those of the newest
//! internal revision.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::super::mvcc::rows::PART_BYTES;
use super::super::*;
use super::harness::{Entry, Harness, command, declared, hash_of, key, operation, records};
use super::naive::{Leases, Map, Naive, select};
use crate::state::command::{Command, Operation};
use crate::storage::{FaultPoint, Order};
use crate::types::{KeyRange, LeaseId, Revision, Selector, WallTime};

/// The state at every revision, and what changed there.
pub(super) struct Model {
    pub(super) states: Vec<Map>,
    pub(super) records: Vec<VersionedRecord>,
    /// The compaction revision.
    pub(super) compacted: Revision,
    /// The last revision that was compacted below format level 9, which does not keep its changes for watches.
    compacted_before_watches: Revision,
    pub(super) level: Level,
    targets: Targets,
    pub(super) leases: Leases,
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            states: vec![Map::new()],
            records: Vec::new(),
            compacted: Revision::ZERO,
            compacted_before_watches: Revision::ZERO,
            level: Level::FIRST,
            targets: Targets::default(),
            leases: Leases::new(),
        }
    }

    pub(super) fn apply(&mut self, txn: &Txn) -> Outcome {
        if self.level < Level::EXTENDED_TXNS && txn.is_extended() {
            return Err(Rejection::LevelTooLow { level: self.level, needed: Level::EXTENDED_TXNS });
        }
        let mut naive = Naive::new(&self.states, self.compacted, self.leases.clone());
        let (succeeded, responses) = naive.run(txn)?;
        let next = naive.next();
        let leases = naive.leases();
        let work = naive.work;
        let touched = naive.touched;
        let revision = self.commit_effects(next, leases, work, touched);
        Ok(Reply::Txn(TxnReply { succeeded, revision, responses }))
    }

    /// Compacts to a revision that exists.
    pub(super) fn compact(&mut self, requested: Revision) -> Outcome {
        let oldest = self.compacted;
        if self.level >= Level::CHECKED_APPLY && oldest > Revision::ZERO && requested <= oldest {
            return Err(Rejection::Compacted { requested, oldest });
        }
        self.compacted = oldest.max(requested);
        if self.level < Level::CHECKED_APPLY {
            self.compacted_before_watches = self.compacted;
        }
        Ok(Reply::Done)
    }

    /// Expires leases like `Operation::Expire`, which takes no further lease once three keys are deleted.
    fn expire(&mut self, ended: &[LeaseId]) {
        let mut naive = Naive::new(&self.states, self.compacted, self.leases.clone());
        for lease in ended {
            if naive.touched.len() < 3 && self.leases.contains_key(lease) {
                naive.end(*lease);
            }
        }
        let next = naive.next();
        let leases = naive.leases();
        let work = naive.work;
        let touched = naive.touched;
        self.commit_effects(next, leases, work, touched);
    }

    fn commit_effects(&mut self, next: Revision, leases: Leases, work: Map, touched: BTreeSet<Bytes>) -> Revision {
        self.leases = leases;
        if touched.is_empty() {
            return self.revision();
        }
        for (sub, name) in (0..).zip(touched) {
            let change = match work.get(&name) {
                Some((RecordMeta { create_revision, version, lease, .. }, value)) => Change::Put {
                    create_revision: *create_revision,
                    version: *version,
                    lease: *lease,
                    value: value.clone(),
                },
                None => Change::Delete,
            };
            self.records.push(VersionedRecord { key: key(name), revision: next, sub, change });
        }
        self.states.push(work);
        next
    }

    /// Whether a view or a watch can still read this version.
    fn can_be_read(&self, record: &VersionedRecord) -> bool {
        self.is_kept(record, self.level >= Level::CHECKED_APPLY)
    }

    /// Whether this version must exist. Raising the level does not bring back what compaction has removed.
    fn must_exist(&self, record: &VersionedRecord) -> bool {
        self.is_kept(record, self.compacted > self.compacted_before_watches)
    }

    fn is_kept(&self, record: &VersionedRecord, for_watches: bool) -> bool {
        record.revision > self.compacted
            // A watch can start at the compaction revision.
            || (record.revision == self.compacted && for_watches)
            || (matches!(record.change, Change::Put { .. })
                && self.states[self.compacted.get() as usize]
                    .get(record.key.as_bytes())
                    .is_some_and(|(meta, _)| meta.mod_revision == record.revision))
    }

    /// Whether this is a delete that a readable version may link to as its predecessor.
    fn is_linked_delete(&self, record: &VersionedRecord) -> bool {
        let mut later = self.records.iter().filter(|other| other.key == record.key && other.revision > record.revision);
        matches!(record.change, Change::Delete) && later.next().is_some_and(|next| next.revision > self.compacted)
    }

    pub(super) fn revision(&self) -> Revision {
        Revision::new(self.states.len() as u64 - 1)
    }

    /// The backup targets that are stored as internal records.
    fn internal(&self) -> Targets {
        if self.level < Level::INTERNAL_RECORDS { Targets::default() } else { self.targets.clone() }
    }

    /// The number of live internal records: one per backup target, per lease, and per key of a multi-key lease.
    fn internal_records(&self) -> usize {
        let is_attached = |meta: &RecordMeta| self.leases.get(&meta.lease).is_some_and(|lease| lease.key.is_none());
        let attached = self.states.last().unwrap().values().filter(|(meta, _)| is_attached(meta));
        self.internal().iter().count() + self.leases.len() + attached.count()
    }
}

/// One step of a random history.
#[derive(Debug, Clone)]
enum Step {
    /// One log entry.
    Entry(Vec<Txn>),
    Blank,
    Membership(u8),
    Raise(u8),
    Target(TargetChange),
    /// The leader expires these leases.
    Expire(Vec<LeaseId>),
    /// An etcd client has sent a request, so an empty store takes revision 1.
    FirstRevision,
    Checkpoint,
    /// The background sweep looks for gaps.
    Sweep,
    /// The disk fails at the nth batch of a checkpoint. The node crashes with `keep` batches on disk, and replays the
    /// log.
    Interrupted {
        batch: u64,
        keep: usize,
    },
    /// The disk fails in the flush.
    FlushFails {
        keep: usize,
    },
    /// A crash between two checkpoints.
    Crash,
    /// The state is replaced by a copy of itself.
    Restore,
    /// Compacts to one of the existing revisions.
    Compact(prop::sample::Index),
    /// Physical compaction. With `without_readers`, it must remove every unreadable version.
    Remove {
        without_readers: bool,
    },
}

/// Few keys, so that operations collide. They contain bytes that a key encoding might mishandle.
pub(super) fn keys() -> impl Strategy<Value = Bytes> {
    prop::sample::select(
        [&b"a"[..], b"a\0", b"a\0\0", b"a\0\xFF", b"a\xFF", b"ab", b"b", b"\0", b"\xFF", b"\xFF\xFF", b"c", b"d"]
            .map(Bytes::from_static)
            .to_vec(),
    )
}

fn ranges() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        1 => Just(KeyRange::all()),
        1 => keys().prop_map(|key| KeyRange::prefix(key).unwrap()),
        3 => (keys(), prop::option::of(keys())).prop_map(|(start, end)| {
            KeyRange::new(start.clone(), end.clone()).unwrap_or_else(|_| KeyRange::new(end.unwrap(), None).unwrap())
        }),
    ]
}

fn selectors() -> impl Strategy<Value = Selector> {
    prop_oneof![keys().prop_map(|name| Selector::Key(key(name))), ranges().prop_map(Selector::Range)]
}

/// Most values are short. Some are stored outside their records, in parts or in files.
fn values() -> impl Strategy<Value = Bytes> {
    let len = prop_oneof![8 => 0..4usize, 1 => PART_BYTES - 1..3 * PART_BYTES];
    len.prop_flat_map(|len| prop::collection::vec(any::<u8>(), len)).prop_map(Bytes::from)
}

fn operations() -> impl Strategy<Value = TxnOp> {
    prop_oneof![
        5 => (keys(), values(), prop_oneof![3 => Just(LeaseId::ZERO), 1 => lease_ids()])
            .prop_map(|(name, value, lease)| TxnOp::Put { key: key(name), value, lease }),
        2 => (selectors(), 1..5u32, any::<bool>())
            .prop_map(|(selector, limit, keys_only)| TxnOp::Get { selector, limit, keys_only }),
        2 => selectors().prop_map(|selector| TxnOp::Delete { selector }),
    ]
}

/// Few ids, so that operations collide.
fn lease_ids() -> impl Strategy<Value = LeaseId> {
    (1..5u64).prop_map(LeaseId::new)
}

fn lease_operations() -> impl Strategy<Value = TxnOp> {
    prop_oneof![
        2 => (lease_ids(), 1..5u64).prop_map(|(lease, ttl_ms)| TxnOp::Grant { lease, ttl_ms }),
        1 => lease_ids().prop_map(|lease| TxnOp::Revoke { lease }),
        2 => (keys(), values(), lease_ids(), 1..5u64)
            .prop_map(|(name, value, lease, ttl_ms)| TxnOp::PutFor { key: key(name), value, lease, ttl_ms }),
    ]
}

fn compares() -> impl Strategy<Value = Compare> {
    use CompareOperator::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let target = prop_oneof![
        values().prop_map(CompareTarget::Value),
        (0..4u64).prop_map(CompareTarget::Version),
        (0..9u64).prop_map(|n| CompareTarget::CreateRevision(Revision::new(n))),
        (0..9u64).prop_map(|n| CompareTarget::ModRevision(Revision::new(n))),
        (0..3u64).prop_map(|n| CompareTarget::Lease(LeaseId::new(n))),
    ];
    let operator = prop::sample::select(vec![Equal, NotEqual, Less, Greater, LessOrEqual, GreaterOrEqual]);
    (keys(), target, operator).prop_map(|(name, target, operator)| Compare { key: key(name), target, operator })
}

fn spans() -> impl Strategy<Value = Span> {
    let revision = || prop_oneof![2 => Just(0), 1 => 0..9u64].prop_map(Revision::new);
    (revision(), revision()).prop_map(|(min, max)| Span { min, max })
}

fn queries() -> impl Strategy<Value = TxnOp> {
    let sort = prop::sample::select(vec![
        SortBy::Key,
        SortBy::Version,
        SortBy::CreateRevision,
        SortBy::ModRevision,
        SortBy::Value,
    ]);
    let revision = prop_oneof![3 => Just(0), 1 => 0..9u64].prop_map(Revision::new);
    (selectors(), 0..5u32, any::<bool>(), revision, spans(), spans(), sort, any::<bool>()).prop_map(
        |(selector, limit, keys_only, revision, modified, created, sort, descending)| {
            let query = Query { selector, limit, keys_only, revision, modified, created, sort, descending };
            TxnOp::Query(Box::new(query))
        },
    )
}

fn updates() -> impl Strategy<Value = TxnOp> {
    let lease = prop::option::weighted(0.7, prop_oneof![3 => Just(LeaseId::ZERO), 1 => lease_ids()]);
    (keys(), prop::option::weighted(0.7, values()), lease, any::<bool>())
        .prop_map(|(name, value, lease, previous)| TxnOp::Update { key: key(name), value, lease, previous })
}

fn range_compares() -> impl Strategy<Value = Compare> {
    (compares(), ranges()).prop_map(|(Compare { target, operator, .. }, range)| {
        let start = if range.start().is_empty() { key("\0") } else { key(range.start()) };
        let end = range.end().filter(|end| *end > start.as_bytes()).cloned();
        Compare { key: start, target: CompareTarget::Every { end, target: Box::new(target) }, operator }
    })
}

/// Transactions with the features of [`Level::EXTENDED_TXNS`], including nesting.
pub(super) fn extended_txns() -> impl Strategy<Value = Txn> {
    let take = selectors().prop_map(|selector| TxnOp::Take { selector });
    let leaf = prop_oneof![3 => operations(), 3 => updates(), 2 => queries(), 1 => take, 3 => lease_operations()];
    let txn = |operations: BoxedStrategy<TxnOp>| {
        let compares = prop::collection::vec(prop_oneof![compares(), range_compares()], 0..2);
        let branch = || prop::collection::vec(operations.clone(), 0..4);
        (compares, branch(), branch()).prop_map(|(compares, success, failure)| Txn { compares, success, failure })
    };
    let inner = move |operations| txn(operations).prop_map(|txn| TxnOp::Txn(Box::new(txn)));
    txn(leaf.prop_recursive(3, 12, 4, inner).boxed())
}

pub(super) fn txns() -> impl Strategy<Value = Txn> {
    let operations = || prop::collection::vec(operations(), 0..5);
    (prop::collection::vec(compares(), 0..2), operations(), operations()).prop_map(|(compares, success, failure)| Txn {
        compares,
        success,
        failure,
    })
}

const NAMES: [&str; 4] = ["a", "a\0", "b", "\u{ff}"];

fn target_changes() -> impl Strategy<Value = TargetChange> {
    let declaration = || prop::sample::select(vec!["1".to_owned(), "2".repeat(3 * PART_BYTES)]).prop_map(Bytes::from);
    (prop::sample::select(NAMES.to_vec()), 0..5, declaration(), declaration()).prop_map(
        |(name, kind, was, declaration)| {
            let name = name.to_owned();
            match kind {
                0 | 1 => TargetChange::Add { name, declaration },
                2 | 3 => TargetChange::Replace { name, was, declaration },
                _ => TargetChange::Remove { name },
            }
        },
    )
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => prop::collection::vec(prop_oneof![txns(), extended_txns()], 0..4).prop_map(Step::Entry),
        1 => Just(Step::Blank),
        2 => Just(Step::FirstRevision),
        1 => any::<u8>().prop_map(Step::Membership),
        1 => (1..=Level::NEWEST.get()).prop_map(Step::Raise),
        5 => target_changes().prop_map(Step::Target),
        2 => prop::collection::vec(lease_ids(), 0..3).prop_map(Step::Expire),
        2 => Just(Step::Checkpoint),
        1 => Just(Step::Sweep),
        3 => (1..12u64, 0..12usize).prop_map(|(batch, keep)| Step::Interrupted { batch, keep }),
        1 => (0..30usize).prop_map(|keep| Step::FlushFails { keep }),
        1 => Just(Step::Crash),
        1 => Just(Step::Restore),
        1 => any::<prop::sample::Index>().prop_map(Step::Compact),
        2 => any::<bool>().prop_map(|without_readers| Step::Remove { without_readers }),
    ]
}

/// The page that the model expects.
fn page(state: &Map, read: &RangeRead) -> Page {
    let mut found = select(state, &Selector::Range(read.range.clone()));
    if read.order == Order::Descending {
        found.reverse();
    }
    let mut page = Page { records: Vec::new(), more: false };
    let mut bytes = 0;
    for mut record in found {
        if page.records.len() >= read.limit || bytes > read.bytes_max {
            page.more = true;
            break;
        }
        if read.keys_only {
            record.value = Bytes::new();
        }
        bytes += record.key.as_bytes().len() + record.value.len();
        page.records.push(record);
    }
    page
}

fn check_view(view: &StateView, state: &Map, reads: &[RangeRead]) -> Result<(), TestCaseError> {
    for name in state.keys().map(key).chain([key("absent"), key("a"), key("b"), key("\0")]) {
        let expected = select(state, &Selector::Key(name.clone())).pop();
        prop_assert_eq!(view.get(&name).unwrap(), expected, "at {}", view.revision());
    }
    for read in reads {
        prop_assert_eq!(view.range(read).unwrap(), page(state, read), "{:?} at {}", read, view.revision());
        let count = select(state, &Selector::Range(read.range.clone())).len() as u64;
        prop_assert_eq!(view.count(&read.range).unwrap(), count);
    }
    Ok(())
}

fn check(
    harness: &Harness,
    model: &Model,
    reads: &[RangeRead],
    past: &[prop::sample::Index],
) -> Result<(), TestCaseError> {
    let reader = harness.machine.reader();
    let newest = model.revision();
    prop_assert_eq!(reader.view().revision(), newest);
    prop_assert_eq!(harness.machine.applied(), &*reader.applied());
    for revision in past.iter().map(|index| index.index(model.states.len())).chain([model.states.len() - 1]) {
        let requested = Revision::new(revision as u64);
        let oldest = model.compacted;
        if requested < oldest {
            prop_assert_eq!(reader.view_at(requested).unwrap_err(), ViewError::Compacted { requested, oldest });
        } else {
            check_view(&reader.view_at(requested).unwrap(), &model.states[revision], reads)?;
        }
    }
    prop_assert_eq!(reader.view_at(newest.next()).unwrap_err(), ViewError::Future { requested: newest.next(), newest });
    check_internal(&reader.view(), &model.internal())?;
    check_leases(&reader.view(), model)?;
    prop_assert_eq!(reader.lease_count(), model.leases.len() as u64);
    prop_assert_eq!(&harness.machine.applied().targets, &model.targets);
    let pinned = harness.machine.pin();
    let found = records(&pinned);
    let removed = pinned.applied().removed_hash();
    prop_assert_eq!(hash_of(&found).wrapping_add(removed), pinned.applied().hash);
    let found: Vec<_> = found.into_iter().filter(|record| !record.is_internal()).collect();
    prop_assert_eq!(&reader.changes(Revision::ZERO, newest.next(), usize::MAX).unwrap(), &found);
    let mut left = found.iter().peekable();
    for record in &model.records {
        let is_there = left.next_if_eq(&record).is_some();
        prop_assert!(is_there || !model.must_exist(record), "{:?} is gone", record);
    }
    prop_assert_eq!(left.next(), None);
    prop_assert_eq!(pinned.keys().unwrap(), model.states.last().unwrap().len() as u64);
    super::long_values::check_counts(&harness.engine);
    Ok(())
}

fn check_internal(view: &StateView, expected: &Targets) -> Result<(), TestCaseError> {
    for name in NAMES {
        prop_assert_eq!(declared(view, name), expected.get(name).cloned(), "{} at {}", name, view.revision());
    }
    Ok(())
}

fn check_leases(view: &StateView, model: &Model) -> Result<(), TestCaseError> {
    let found = view.leases(LeaseId::ZERO, usize::MAX).unwrap();
    prop_assert_eq!(&found, &model.leases.clone().into_iter().collect::<Vec<_>>());
    for (id, lease) in &found {
        let held = model.states.last().unwrap().iter().filter(|(_, (meta, _))| meta.lease == *id);
        let held: Vec<_> = held.map(|(name, _)| key(name)).collect();
        prop_assert_eq!(view.lease_keys(*id, lease, usize::MAX).unwrap(), held);
    }
    Ok(())
}

/// Removes the leases from puts below [`Level::LEASES`], where no client could use one.
pub(super) fn of_level(mut txns: Vec<Txn>, level: Level) -> Vec<Txn> {
    for op in txns.iter_mut().flat_map(|txn| txn.success.iter_mut().chain(&mut txn.failure)) {
        if let TxnOp::Put { lease, .. } = op
            && level < Level::LEASES
        {
            *lease = LeaseId::ZERO;
        }
    }
    txns
}

fn run(harness: &mut Harness, model: &mut Model, step: Step) -> Result<(), TestCaseError> {
    match step {
        Step::Entry(txns) => {
            let txns = of_level(txns, model.level);
            let expected: Vec<Outcome> = txns.iter().map(|txn| model.apply(txn)).collect();
            prop_assert_eq!(harness.enter(Entry::Commands(txns.into_iter().map(command).collect())), expected);
        }
        Step::FirstRevision => {
            if model.level >= Level::CHECKED_APPLY && model.revision() == Revision::ZERO {
                model.states.push(Map::new());
            }
            let outcome = harness.run(Command { principal: Principal::System, ..command(Txn::default()) });
            prop_assert_eq!(outcome, model.apply(&Txn::default()));
        }
        Step::Sweep => harness.sweep(),
        Step::Blank => drop(harness.enter(Entry::Blank)),
        Step::Membership(byte) => drop(harness.enter(Entry::Membership(Bytes::copy_from_slice(&[byte])))),
        Step::Raise(level) => {
            model.level = model.level.max(Level::new(level));
            prop_assert_eq!(harness.run(operation(Operation::Raise(Level::new(level)))), Ok(Reply::Done));
        }
        Step::Target(change) => {
            let expected = model.targets.apply(&change).map(|()| Reply::Done);
            prop_assert_eq!(harness.run(operation(Operation::Target(change))), expected);
        }
        Step::Expire(leases) => {
            model.expire(&leases);
            let term = super::harness::position(0).term;
            let turn = harness.machine.applied().internal.turn;
            prop_assert_eq!(harness.run(operation(Operation::Expire(Expiry { leases, term, turn }))), Ok(Reply::Done));
        }
        Step::Checkpoint => {
            let report = harness.checkpoint().unwrap();
            prop_assert_eq!(&*report.applied, harness.machine.applied());
            prop_assert_eq!(harness.machine.reader().overlay_bytes(), 0);
        }
        Step::Interrupted { batch, keep } => {
            harness.engine.fail(FaultPoint::Commit, batch);
            let _ = harness.checkpoint().and_then(|_| harness.compact());
            harness.crash_and_replay(keep);
        }
        Step::FlushFails { keep } => {
            harness.engine.fail(FaultPoint::Flush, 1);
            let _ = harness.checkpoint();
            harness.crash_and_replay(keep);
        }
        Step::Crash => harness.crash_and_replay(0),
        Step::Restore => harness.restore(),
        Step::Compact(index) => {
            let revision = Revision::new(index.index(model.states.len()) as u64);
            let outcome = harness.run(operation(Operation::Compact(revision)));
            if harness.machine.applied().level < Level::COMPACTION {
                let needed = Level::COMPACTION;
                prop_assert_eq!(outcome, Err(Rejection::LevelTooLow { level: Level::FIRST, needed }));
            } else {
                prop_assert_eq!(outcome, model.compact(revision));
                prop_assert_eq!(harness.machine.applied().compacted, model.compacted);
            }
        }
        Step::Remove { without_readers } => {
            harness.checkpoint().unwrap();
            harness.compact().unwrap();
            let before = Revision::new(model.compacted.get().saturating_sub(1));
            if let Ok((found, _)) = harness.machine.reader().kept_changes_after(before, usize::MAX, usize::MAX).unwrap()
            {
                let expected = model.records.iter().filter(|record| record.revision > before);
                prop_assert_eq!(found, expected.cloned().collect::<Vec<_>>(), "all changes or none");
            }
            if without_readers && harness.machine.applied().level >= Level::COMPACTION {
                let found = records(&harness.machine.pin());
                let (internal, found): (Vec<_>, Vec<_>) = found.into_iter().partition(VersionedRecord::is_internal);
                prop_assert_eq!(internal.len(), model.internal_records(), "only what can be read is left");
                let left = found.iter().filter(|record| !model.can_be_read(record) && !model.is_linked_delete(record));
                prop_assert_eq!(left.collect::<Vec<_>>(), Vec::<&VersionedRecord>::new());
            }
        }
    }
    Ok(())
}

/// Puts and deletes of many keys, so that gaps form, join, fill up and are evicted.
fn churn() -> impl Strategy<Value = Step> {
    let name = |number: u8| Bytes::from(vec![b'a' + number / 16, number % 16]);
    let put = (0..64u8, 1..8u8).prop_map(move |(first, count)| {
        let put = |number| TxnOp::Put { key: key(name(number)), value: "v".into(), lease: LeaseId::ZERO };
        (first..first + count).map(put).collect::<Vec<_>>()
    });
    let delete = (0..64u8, 1..20u8).prop_map(move |(first, count)| {
        let range = KeyRange::new(name(first), Some(name(first + count))).unwrap();
        vec![TxnOp::Delete { selector: Selector::Range(range) }]
    });
    let txn = prop_oneof![put, delete].prop_map(|success| Txn { success, ..Txn::default() });
    prop_oneof![
        12 => prop::collection::vec(txn, 1..4).prop_map(Step::Entry),
        2 => Just(Step::Checkpoint),
        2 => Just(Step::Sweep),
        1 => (1..12u64, 0..12usize).prop_map(|(batch, keep)| Step::Interrupted { batch, keep }),
        1 => any::<prop::sample::Index>().prop_map(Step::Compact),
        1 => Just(Step::Remove { without_readers: false }),
    ]
}

fn reads() -> impl Strategy<Value = RangeRead> {
    let order = prop_oneof![Just(Order::Ascending), Just(Order::Descending)];
    let bytes_max = prop_oneof![Just(usize::MAX), 0..12usize];
    let limit = prop_oneof![Just(usize::MAX), 0..7usize];
    (ranges(), order, limit, bytes_max, any::<bool>())
        .prop_map(|(range, order, limit, bytes_max, keys_only)| RangeRead { range, order, limit, bytes_max, keys_only })
}

/// Deletes and puts the same keys in one transaction, in either order, so that their versions do not show whether they
/// existed.
fn rewrites() -> impl Strategy<Value = Step> {
    (0..64u8, any::<bool>()).prop_map(|(number, deletes_first)| {
        let key = key([b'a' + number / 16, number % 16]);
        let put = TxnOp::Put { key: key.clone(), value: "v".into(), lease: LeaseId::ZERO };
        let delete = TxnOp::Delete { selector: Selector::Key(key) };
        let success = if deletes_first { vec![delete, put] } else { vec![put, delete] };
        Step::Entry(vec![Txn { success, ..Txn::default() }])
    })
}

/// Ranges over the keys of [`churn`].
fn churned_ranges() -> impl Strategy<Value = KeyRange> {
    let name = |number: u8| Bytes::from(vec![b'a' + number / 16, number % 16]);
    let range =
        move |(first, count): (u8, Option<u8>)| KeyRange::new(name(first), count.map(|count| name(first + count)));
    let some = (0..64u8, prop::option::of(1..70u8)).prop_map(move |bounds| range(bounds).unwrap());
    prop_oneof![Just(KeyRange::all()), some]
}

/// Reads the first pages of a range as Kubernetes does, and checks the count of each.
fn check_pages(view: &StateView, state: &Map, mut range: KeyRange, limit: u32) -> Result<(), TestCaseError> {
    for _ in 0..3 {
        let selector = Selector::Range(range.clone());
        let mut expected = select(state, &selector);
        let page = view.query(&Query::plain(selector, limit, false), &mut |_| true).unwrap();
        prop_assert_eq!((page.count, page.more), (expected.len() as u64, expected.len() > limit as usize));
        expected.truncate(limit as usize);
        prop_assert_eq!(&page.records, &expected);
        let Some(last) = page.records.last().filter(|_| page.more) else { break };
        range = KeyRange::new([last.key.as_ref(), b"\0"].concat(), range.end().cloned()).unwrap();
    }
    Ok(())
}

proptest! {
    #[test]
    fn range_counts_stay_correct_in_old_and_new_views_during_puts_and_deletes(
        script in prop::collection::vec(
            (prop_oneof![5 => churn(), 1 => rewrites()], churned_ranges(), 1..6u32, any::<prop::sample::Index>()),
            1..50,
        ),
    ) {
        let (mut harness, mut model) = (Harness::new(), Model::new());
        run(&mut harness, &mut model, Step::Raise(Level::NEWEST.get()))?;
        let mut views: Vec<StateView> = Vec::new();
        for (step, range, limit, which) in script {
            if let Step::Interrupted { .. } = step {
                views.clear();
            }
            run(&mut harness, &mut model, step)?;
            views.push(harness.machine.reader().view());
            // Count on an older view first: the count buckets that it adds must be correct for the newest state too.
            for view in [which.get(&views[views.len().saturating_sub(6)..]), &views[views.len() - 1]] {
                let state = &model.states[view.revision().get() as usize];
                let expected = select(state, &Selector::Range(range.clone())).len() as u64;
                prop_assert_eq!(view.count(&range).unwrap(), expected, "{:?} at {}", range, view.revision());
                check_pages(view, state, range.clone(), limit)?;
            }
        }
    }

    #[test]
    fn a_read_only_transaction_gives_the_same_responses_on_a_view_as_through_the_raft_log(
        script in prop::collection::vec((txns(), prop::collection::vec(queries(), 1..4), extended_txns()), 1..12),
    ) {
        let mut harness = Harness::new();
        harness.done(operation(Operation::Raise(Level::NEWEST)));
        for (write, queries, Txn { compares, .. }) in script {
            let _ = harness.run(command(write));
            let txn = Txn { compares, success: queries.clone(), failure: queries };
            match (harness.machine.reader().view().query_txn(&txn, &mut |_| true), harness.run(command(txn))) {
                (Ok(read), Ok(Reply::Txn(reply))) => prop_assert_eq!(read, (reply.succeeded, reply.responses)),
                (Err(QueryError::Revision(ViewError::Future { .. })), Err(Rejection::NotWritten { .. })) => {}
                // The limit on scanned keys applies only to transactions that go through the log.
                (_, Err(Rejection::TooManyKeys { .. })) => {}
                different => prop_assert!(false, "{:?}", different),
            }
        }
    }

    #[test]
    fn random_histories_match_the_model(
        script in prop::collection::vec(
            (steps(), prop::collection::vec(reads(), 1..4), prop::collection::vec(any::<prop::sample::Index>(), 2)),
            1..40,
        ),
        level in 1..=Level::NEWEST.get(),
    ) {
        let (mut harness, mut model) = (Harness::new(), Model::new());
        run(&mut harness, &mut model, Step::Raise(level))?;
        // Views taken along the way, which must not change.
        let mut held: Vec<(StateView, usize, Targets)> = Vec::new();
        for (step, reads, past) in script {
            if let Step::Remove { without_readers: true } = step {
                held.clear();
            }
            let replaced = matches!(step, Step::Interrupted { .. } | Step::FlushFails { .. } | Step::Crash | Step::Restore);
            run(&mut harness, &mut model, step)?;
            if replaced {
                held.clear();
            }
            check(&harness, &model, &reads, &past)?;
            held.push((harness.machine.reader().view(), model.states.len() - 1, model.internal()));
            for (view, revision, internal) in &held {
                check_view(view, &model.states[*revision], &reads)?;
                check_internal(view, internal)?;
            }
        }
    }

    #[test]
    fn ranges_over_many_deleted_keys_match_the_model_in_old_and_new_views(
        script in prop::collection::vec((churn(), reads(), any::<prop::sample::Index>()), 1..40),
    ) {
        let (mut harness, mut model) = (Harness::new(), Model::new());
        run(&mut harness, &mut model, Step::Raise(Level::NEWEST.get()))?;
        let mut views: Vec<StateView> = Vec::new();
        for (step, read, which) in script {
            if let Step::Interrupted { .. } = step {
                views.clear();
            }
            run(&mut harness, &mut model, step)?;
            views.push(harness.machine.reader().view());
            // Read one view per step, usually a recent one, because a gap depends on the view that finds it first.
            let recent = &views[views.len().saturating_sub(4)..];
            let view = if read.keys_only && read.order == Order::Ascending { which.get(&views) } else { which.get(recent) };
            prop_assert_eq!(view.range(&read).unwrap(), page(&model.states[view.revision().get() as usize], &read));
        }
        for view in &views {
            prop_assert_eq!(view.count(&KeyRange::all()).unwrap(), model.states[view.revision().get() as usize].len() as u64);
        }
    }

    #[test]
    fn a_read_only_transaction_has_the_same_outcome_without_the_log(
        txns in prop::collection::vec(prop_oneof![txns(), extended_txns()], 1..12),
    ) {
        let mut harness = Harness::new();
        harness.done(operation(Operation::Raise(Level::NEWEST)));
        for txn in txns {
            let read = harness.machine.reader().read_txn(&txn, &Principal::Anonymous, WallTime::ZERO).unwrap();
            if txn.is_read_only() {
                prop_assert_eq!(read.map(Reply::Txn), harness.run(command(txn)));
            } else {
                prop_assert!(matches!(read, Err(Rejection::Malformed(_))));
                let _ = harness.run(command(txn));
            }
        }
    }

    #[test]
    fn changes_are_paged_by_whole_revisions(
        txns in prop::collection::vec(txns(), 1..30), checkpoints in any::<[bool; 30]>(), limit in 1..9usize,
    ) {
        let (mut harness, mut model) = (Harness::new(), Model::new());
        for (txn, checkpoint) in txns.into_iter().zip(checkpoints) {
            run(&mut harness, &mut model, Step::Entry(vec![txn]))?;
            if checkpoint {
                harness.checkpoint().unwrap();
            }
        }
        let reader = harness.machine.reader();
        let (mut from, mut all) = (Revision::ZERO, Vec::new());
        loop {
            let page = reader.changes(from, Revision::new(u64::MAX), limit).unwrap();
            let Some(last) = page.last() else { break };
            let (last, before_last) = (last.revision, page.iter().filter(|record| record.revision < last.revision).count());
            prop_assert!(before_last < limit, "no more than the limit needs");
            from = last.next();
            all.extend(page);
        }
        prop_assert_eq!(all, model.records);
    }
}
