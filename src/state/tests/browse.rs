//! Listings by delimiter, filtered listings, key histories, past changes and undo plans: random histories against a
//! list of changes, and their cost in rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use super::super::*;
use super::harness::{Entry, Harness, command, delete, key, operation, put};
use crate::state::command::{Command, Operation, Reply};
use crate::storage::Order;
use crate::types::{KeyRange, Revision, Selector, WallTime};

const SIZE: fn(&[u8], &[u8]) -> usize = |key, value| key.len() + value.len();

#[derive(Debug, Clone)]
enum Step {
    Put(Vec<u8>, usize),
    Delete(Vec<u8>),
    DeletePrefix(Vec<u8>),
    /// Compacts up to this many revisions before the newest.
    Compact(u64),
    Checkpoint,
    Remove,
    Sweep,
    Crash,
    Restore,
    /// Reads at this many revisions before the newest.
    Read(u64, Vec<u8>, usize),
}

fn bytes_of(len: std::ops::RangeInclusive<usize>) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(&b"a/0\xFF"[..]), len)
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (bytes_of(1..=4), 0_usize..20).prop_map(|(key, len)| Step::Put(key, len)),
        5 => (bytes_of(1..=1), 0_usize..20).prop_map(|(key, len)| Step::Put(key, len)),
        4 => bytes_of(1..=2).prop_map(Step::Delete),
        2 => bytes_of(1..=2).prop_map(Step::DeletePrefix),
        1 => (0_u64..8).prop_map(Step::Compact),
        3 => Just(Step::Checkpoint),
        3 => prop::sample::select(vec![Step::Remove, Step::Remove, Step::Sweep, Step::Crash, Step::Restore]),
        3 => (0_u64..6, bytes_of(0..=1), 1_usize..5).prop_map(|(back, prefix, limit)| Step::Read(back, prefix, limit)),
    ]
}

/// Every change that was ever made.
#[derive(Default)]
struct Model {
    changes: Vec<(u64, Bytes, Option<Bytes>)>,
    revision: u64,
    compacted: u64,
}

impl Model {
    fn at(&self, revision: u64) -> BTreeMap<Bytes, Bytes> {
        let mut keys = BTreeMap::new();
        for (_, key, value) in self.changes.iter().filter(|change| change.0 <= revision) {
            match value {
                Some(value) => keys.insert(key.clone(), value.clone()),
                None => keys.remove(key),
            };
        }
        keys
    }

    fn write(&mut self, changes: Vec<(Bytes, Option<Bytes>)>) {
        self.revision += u64::from(!changes.is_empty());
        self.changes.extend(changes.into_iter().map(|(key, value)| (self.revision, key, value)));
    }

    fn delete(&mut self, is_selected: impl Fn(&Bytes) -> bool) {
        self.write(self.at(self.revision).into_keys().filter(is_selected).map(|key| (key, None)).collect());
    }

    /// Applies a step to the model, and returns the equivalent command, if any.
    fn command(&mut self, step: &Step) -> Option<Command> {
        let command = match step {
            Step::Put(name, len) => {
                let value = Bytes::from(vec![self.revision as u8; *len]);
                self.write(vec![(name.clone().into(), Some(value.clone()))]);
                put(name, value)
            }
            Step::Delete(name) => {
                self.delete(|key| key == name);
                delete(name)
            }
            Step::DeletePrefix(prefix) => {
                self.delete(|key| key.starts_with(prefix));
                let selector = Selector::Range(KeyRange::prefix(prefix.clone()).unwrap());
                command(Txn { success: vec![TxnOp::Delete { selector }], ..Txn::default() })
            }
            Step::Compact(back) => {
                self.compacted = self.revision.checked_sub(*back).filter(|revision| *revision > self.compacted)?;
                operation(Operation::Compact(Revision::new(self.compacted)))
            }
            Step::Checkpoint | Step::Remove | Step::Sweep | Step::Crash | Step::Restore | Step::Read(..) => {
                return None;
            }
        };
        Some(Command { proposed_at: time_of(self.revision), ..command })
    }
}

fn time_of(revision: u64) -> WallTime {
    WallTime::new(1 + revision * 25_000)
}

/// All pages of a listing. A subtree has no value.
fn pages(
    range: &KeyRange,
    order: Order,
    limit: usize,
    read_page: impl Fn(&RangeRead) -> BrowsePage,
) -> Vec<(Bytes, Option<Bytes>)> {
    let mut rest = Some(range.clone());
    let mut all = Vec::new();
    while let Some(range) = rest {
        let page = read_page(&RangeRead { range: range.clone(), order, limit, bytes_max: 24, keys_only: false });
        let records = page.records.into_iter().map(|record| (record.key.into_bytes(), Some(record.value)));
        let mut entries: Vec<_> = records.chain(page.prefixes.into_iter().map(|prefix| (prefix, None))).collect();
        let bytes: usize = entries.iter().map(|(key, value)| SIZE(key, value.as_deref().unwrap_or_default())).sum();
        assert!(entries.len() <= limit && (bytes <= 24 || entries.len() == 1), "{entries:?}");
        assert_ne!(page.rest, Some(range), "no progress");
        entries.sort_by(|one, other| if order == Order::Ascending { one.cmp(other) } else { other.cmp(one) });
        all.extend(entries);
        rest = page.rest;
    }
    if order == Order::Descending {
        all.reverse();
    }
    all
}

fn check_listings(view: &StateView, model: &Model, prefix: &[u8], limit: usize) {
    let keys = model.at(view.revision().get());
    let range = KeyRange::prefix(prefix.to_vec()).unwrap();
    let below = || keys.iter().filter(|(key, _)| key.starts_with(prefix));
    for order in [Order::Ascending, Order::Descending] {
        for delimiter in [&b"/"[..], b"\xFF", b"aa"] {
            let entry = |(key, value): (&Bytes, &Bytes)| {
                let end = (prefix.len() + delimiter.len()..=key.len()).find(|end| key[..*end].ends_with(delimiter));
                end.map_or((key.clone(), Some(value.clone())), |end| (key.slice(..end), None))
            };
            let listed =
                pages(&range, order, limit, |read| view.tree_level(read, prefix.len(), delimiter, SIZE).unwrap());
            assert_eq!(listed, Vec::from_iter(below().map(entry).collect::<BTreeSet<_>>()), "{delimiter:?} {order:?}");
        }
        let found =
            pages(&range, order, limit, |read| view.filtered(read, 3, SIZE, |key, _| key.contains(&b'0')).unwrap());
        let expected = below().filter(|(key, _)| key.contains(&b'0'));
        assert_eq!(found, expected.map(|(key, value)| (key.clone(), Some(value.clone()))).collect::<Vec<_>>());
    }
    // A listing that skipped subtrees must not have recorded them as deleted keys.
    let plain = view.range(&RangeRead::keys(KeyRange::all())).unwrap().records;
    assert!(plain.iter().map(|record| record.key.as_bytes()).eq(keys.keys()));
}

/// Reads all pages of a key's history. Also returns what the last page reports about older versions.
fn history(harness: &Harness, name: &[u8], at: u64, read: HistoryRead) -> (Vec<KeyVersion>, OlderVersions) {
    let mut older = OlderVersions::Kept(Revision::new(at));
    let mut versions = Vec::new();
    while let OlderVersions::Kept(revision) = older {
        let view = harness.machine.reader().view_at(revision).unwrap();
        let page = view.key_history(&key(name), read, SIZE).unwrap();
        assert!(page.versions.len() <= read.limit && (!page.versions.is_empty() || versions.is_empty()));
        versions.extend(page.versions);
        older = page.older;
    }
    (versions, older)
}

fn check_history(replicas: &[Harness; 2], model: &Model, name: &[u8], at: u64, limit: usize) {
    let read = HistoryRead { limit, bytes_max: 24, keys_only: false };
    let (versions, older) = history(&replicas[0], name, at, read);
    assert_eq!(history(&replicas[1], name, at, read), (versions.clone(), older), "the replicas differ");
    let all = model.changes.iter().rev().filter(|(revision, key, _)| key == name && *revision <= at);
    let all: Vec<_> = all.map(|(revision, _, value)| (*revision, value.clone())).collect();
    let newer = all.iter().take_while(|(revision, _)| *revision > model.compacted).count();
    let kept = newer + usize::from(all.get(newer).is_some_and(|(_, value)| value.is_some()));
    let listed = versions.iter().map(|one| (one.revision.get(), one.put.as_ref().and_then(|put| put.value.clone())));
    assert_eq!(listed.collect::<Vec<_>>(), all[..kept]);
    let is_continued = kept > 0 && all.get(kept).is_some_and(|(_, value)| value.is_some());
    let expected = match (model.compacted, is_continued) {
        (0 | 1, _) => OlderVersions::None,
        (_, true) => OlderVersions::Compacted,
        (_, false) => OlderVersions::Unknown,
    };
    assert_eq!(older, expected);
    let (without_values, _) = history(&replicas[0], name, at, HistoryRead { keys_only: true, ..read });
    for (version, (revision, value)) in without_values.iter().zip(&all) {
        let put = version.put.as_ref();
        let time = time_of(*revision);
        assert_eq!(
            put.map(|put| (put.value_bytes, &put.value)),
            value.as_ref().map(|value| (value.len() as u64, &None))
        );
        assert!(version.time.earliest <= Some(time) && Some(time) <= version.time.latest, "{version:?}");
    }
}

fn check_past_changes(view: &StateView, model: &Model, prefix: &[u8], limit: usize) {
    let range = KeyRange::prefix(prefix.to_vec()).unwrap();
    let after = Revision::new(model.compacted);
    let mut next = Some(ChangePosition::after(view.revision()));
    let mut found = Vec::new();
    while let Some(from) = next {
        let full = found.len() + limit;
        let accept = |change: &PastChange| {
            let fits = found.len() < full;
            found.extend(fits.then(|| (change.revision().get(), change.key.clone(), change.is_delete)));
            fits
        };
        next = view.past_changes(&range, after, from, accept).unwrap();
    }
    let kept = model.changes.iter().rev().filter(|(at, key, _)| *at > model.compacted && key.starts_with(prefix));
    assert_eq!(found, kept.map(|(at, key, value)| (*at, key.clone(), value.is_none())).collect::<Vec<_>>());
}

fn undo_to(target: u64, view: &StateView, range: KeyRange) -> Undo {
    let target = Revision::new(target);
    let preview = view.revision();
    Undo {
        range,
        is_first_page: true,
        target,
        preview,
        options: UndoOptions::default(),
        principal: Principal::Anonymous,
    }
}

/// All pages of a preview.
fn preview_undo(view: &StateView, mut undo: Undo, limit: usize) -> Vec<(Bytes, UndoAction)> {
    let mut planned = Vec::new();
    loop {
        let page = view.plan_undo(&undo, UndoPageKind::Preview(limit)).unwrap();
        planned.extend(page.keys);
        let Some(next) = page.next else { return planned };
        undo.range = KeyRange::new(next, undo.range.end().cloned()).unwrap();
        undo.is_first_page = false;
    }
}

fn check_undo(view: &StateView, model: &Model, prefix: &[u8], target: u64, limit: usize) {
    let plan = |mode| {
        let mut undo = undo_to(target, view, KeyRange::prefix(prefix.to_vec()).unwrap());
        undo.options.mode = mode;
        preview_undo(view, undo, limit)
    };
    let old = model.at(target);
    let new = model.at(model.revision);
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).filter(|key| key.starts_with(prefix)).cloned().collect();
    let action = |key: Bytes| match (old.get(&key), new.get(&key)) {
        (None, _) => Some((key, UndoAction::Delete)),
        (_, None) => Some((key, UndoAction::Create)),
        (old, new) => (old != new).then_some((key, UndoAction::Change)),
    };
    let all: Vec<_> = keys.into_iter().filter_map(action).collect();
    assert_eq!(plan(UndoMode::Rewind), all);
    let missing: Vec<_> = all.iter().filter(|(_, action)| *action == UndoAction::Create).cloned().collect();
    assert_eq!(plan(UndoMode::Undelete { through: None }), missing);

    let through = target.midpoint(model.revision + 1).min(model.revision);
    let result = model.at(through);
    let mut reverted = plan(UndoMode::Revert { through: Revision::new(through) });
    reverted.retain(|(_, action)| action.is_write());
    assert_eq!(reverted, all.into_iter().filter(|(key, _)| result.get(key) == new.get(key)).collect::<Vec<_>>());
}

#[test]
fn a_small_change_in_a_prefix_of_many_pages_is_undone_in_one_transaction() {
    let mut harness = Harness::new();
    for number in 0..200 {
        harness.done(put(format!("{number:03}"), ""));
    }
    harness.done(delete("000"));
    harness.done(delete("199"));
    let view = harness.machine.reader().view();
    let mut undo = undo_to(200, &view, KeyRange::all());
    assert!(view.plan_undo(&undo, UndoPageKind::Batch).unwrap().next.is_some());
    undo.options.is_all_or_nothing = true;
    let page = view.plan_undo(&undo, UndoPageKind::Batch).unwrap();
    assert!(page.is_atomic() && page.txn.success.len() == 2, "{page:?}");
}

#[test]
fn a_planned_undo_fails_if_one_of_its_keys_changes_before_it_is_applied() {
    let compact = |revision| operation(Operation::Compact(Revision::new(revision)));
    for (meanwhile, succeeds) in [
        (vec![put("other", ""), compact(4)], true),
        (vec![put("changed", "")], false),
        (vec![delete("changed")], false),
        (vec![put("deleted", "")], false),
        (vec![put("deleted", ""), delete("deleted")], false),
        (vec![put("deleted", ""), delete("deleted"), put("other", ""), compact(7)], false),
    ] {
        for is_stored in [false, true] {
            let mut harness = at_level(Level::NEWEST);
            for command in [put("changed", "1"), put("deleted", "1"), put("changed", "2"), delete("deleted")] {
                harness.done(command);
            }
            let view = harness.machine.reader().view();
            let txn = view.plan_undo(&undo_to(2, &view, KeyRange::all()), UndoPageKind::Batch).unwrap().txn;
            drop(view);
            assert!(txn.check_at(Level::CHECKED_APPLY).is_err());
            meanwhile.iter().for_each(|command| harness.done(command.clone()));
            if is_stored {
                harness.checkpoint().and_then(|_| harness.compact()).unwrap();
            }
            let Ok(Reply::Txn(reply)) = harness.run(command(txn)) else { panic!("rejected after {meanwhile:?}") };
            assert_eq!(reply.succeeded, succeeds, "{meanwhile:?}");
        }
    }
}

fn at_level(level: Level) -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(level)));
    harness
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The second replica keeps everything in its overlay.
    #[test]
    fn listings_and_histories_match_the_model(
        steps in prop::collection::vec(step(), 1..120),
        level in prop::sample::select(vec![Level::COMPACTION, Level::NEWEST]),
    ) {
        let (mut replicas, mut model) = ([at_level(level), at_level(level)], Model::default());
        for step in steps.iter().chain([&Step::Read(0, Vec::new(), 2)]) {
            if let Some(command) = model.command(step) {
                replicas.iter_mut().for_each(|replica| replica.done(command.clone()));
            }
            let active = &mut replicas[0];
            match step {
                Step::Checkpoint => drop(active.checkpoint().unwrap()),
                Step::Remove => active.checkpoint().and_then(|_| active.compact()).unwrap(),
                Step::Sweep => active.sweep(),
                Step::Crash => active.crash_and_replay(0),
                Step::Restore => active.restore(),
                Step::Read(back, prefix, limit) => {
                    let at = model.revision.saturating_sub(*back).max(model.compacted);
                    check_listings(&active.machine.reader().view_at(Revision::new(at)).unwrap(), &model, prefix, *limit);
                    check_past_changes(&active.machine.reader().view(), &model, prefix, *limit);
                    check_undo(&active.machine.reader().view(), &model, prefix, at, *limit);
                    for name in b"a/0\xFF".chunks(1) {
                        check_history(&replicas, &model, name, at, *limit);
                    }
                }
                Step::Put(..) | Step::Delete(_) | Step::DeletePrefix(_) | Step::Compact(_) => {}
            }
        }
    }
}

/// The result of a read, and the rows that the engine or the scans read for it.
fn with_rows<T>(harness: &Harness, read: impl FnOnce(&StateView) -> T) -> (T, u64) {
    let view = harness.machine.reader().view();
    let engine = harness.engine.rows_read();
    let scans = view.rows_read();
    let result = read(&view);
    (result, (harness.engine.rows_read() - engine).max(view.rows_read() - scans))
}

fn names(folder: &str, count: u64) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("{folder}{number:04}"))
}

#[test]
fn listing_by_delimiter_reads_few_rows_per_entry_despite_nested_or_deleted_keys() {
    for is_checkpointed in [false, true] {
        let mut harness = at_level(Level::NEWEST);
        let all = ["a/", "b", "c/", "d/", "e/x/"].into_iter().flat_map(|folder| names(folder, 400));
        harness.enter(Entry::Commands(all.map(|name| put(name, "v")).collect()));
        // Delete all keys under `c/`, and all but one key each of `b` and `d/`.
        let deleted = names("c/", 400).chain(names("b", 399)).chain(names("d/", 399));
        harness.enter(Entry::Commands(deleted.map(delete).collect()));
        if is_checkpointed {
            harness.checkpoint().unwrap();
        }
        for order in [Order::Ascending, Order::Descending] {
            let read = RangeRead { order, ..RangeRead::keys(KeyRange::all()) };
            let list = || with_rows(&harness, |view| view.tree_level(&read, 0, b"/", SIZE).unwrap());
            // The first listing finds the runs of deleted keys, if the background sweep has not.
            list();
            let (page, rows) = list();
            assert_eq!((page.records.len(), page.prefixes.len(), page.rest), (1, 3, None));
            assert!(rows <= 40, "{rows} rows");
        }
    }
}

#[test]
fn a_filtered_page_reads_a_bounded_number_of_live_and_deleted_rows() {
    let mut harness = at_level(Level::NEWEST);
    harness.enter(Entry::Commands(names("k", 400).map(|name| put(name, "v")).collect()));
    harness.enter(Entry::Commands(names("k", 200).map(delete).collect()));
    harness.checkpoint().unwrap();
    let mut rest = Some(KeyRange::all());
    let mut examined = 0;
    while let Some(range) = rest {
        let read = RangeRead::keys(range);
        let (page, rows) = with_rows(&harness, |view| view.filtered(&read, 20, SIZE, |_, _| false).unwrap());
        assert!(rows <= 30, "{rows} rows");
        rest = page.rest;
        examined += page.examined;
    }
    assert_eq!(examined, 200);
}

#[test]
fn a_page_of_a_long_history_costs_few_rows_wherever_it_starts() {
    let mut harness = at_level(Level::NEWEST);
    let change = |number: u64| if number % 7 == 6 { delete("k") } else { put("k", "v") };
    harness.enter(Entry::Commands((0..2_000).map(change).collect()));
    harness.checkpoint().unwrap();
    let read = HistoryRead { limit: 10, bytes_max: usize::MAX, keys_only: false };
    for at in [2_000, 1_234, 15] {
        let view = harness.machine.reader().view_at(Revision::new(at)).unwrap();
        let (page, rows) = with_rows(&harness, |_| view.key_history(&key("k"), read, SIZE).unwrap());
        assert!(page.versions.iter().map(|version| version.revision.get()).eq((at - 9..=at).rev()));
        assert!(rows <= 11 * 30, "{rows} rows at revision {at}");
    }
}

#[test]
fn key_history_in_a_view_older_than_the_compaction_lists_the_version_at_the_views_revision() {
    let mut harness = at_level(Level::NEWEST);
    (0..3).for_each(|_| harness.done(put("k", "v")));
    let view = harness.machine.reader().view();
    harness.done(put("k", "v"));
    harness.done(operation(Operation::Compact(Revision::new(4))));
    harness.checkpoint().unwrap();
    let page = view.key_history(&key("k"), HistoryRead { limit: 9, bytes_max: 99, keys_only: false }, SIZE).unwrap();
    assert_eq!((page.versions.len(), page.versions[0].revision.get()), (1, 3));
    assert_eq!((page.compacted.get(), page.older), (3, OlderVersions::Compacted));
}
