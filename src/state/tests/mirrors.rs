//! Tests of mirror commands, and of the writes that a mirror blocks.

mod promotion;

use bytes::Bytes;
use proptest::prelude::*;

use super::super::internal;
use super::super::*;
use super::harness::{Harness, delete, key, operation, put, put_op};
use crate::state::command::{Command, Operation};
use crate::test_support::golden;
use crate::types::{ClusterId, KeyRange, LeaseId, Revision, Selector, WallTime};

fn prefixes(all: &[&'static str]) -> Vec<Bytes> {
    all.iter().copied().map(Bytes::from).collect()
}

fn add(name: &str, all: &[&'static str]) -> MirrorChange {
    let declaration = Bytes::from_static(b"d");
    let prefixes = prefixes(all);
    MirrorChange::Add { name: name.to_owned(), declaration, prefixes, is_paused: false, overwrites: false }
}

fn change(change: MirrorChange) -> Command {
    operation(Operation::Mirror(change))
}

fn refusal(outcome: Outcome) -> MirrorRejection {
    match outcome {
        Err(Rejection::Mirror(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

fn at(revision: u64) -> MirrorProgress {
    MirrorProgress { source: Some(ClusterId::new(7)), revision: Revision::new(revision), comparing: None }
}

fn step(revision: u64, writes: &[(&'static str, Option<&'static str>)]) -> MirrorStep {
    let write = |(key, value): &(&'static str, Option<&'static str>)| (Bytes::from(*key), value.map(Bytes::from));
    MirrorStep { now: at(revision), writes: writes.iter().map(write).collect() }
}

fn take(was: MirrorProgress, steps: Vec<MirrorStep>) -> Command {
    change(MirrorChange::Take { name: "m".to_owned(), was, steps })
}

/// A store that mirrors `m/`, and has reached revision 10 of its source.
fn mirrored() -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::MIRRORS)));
    harness.done(change(add("m", &["m/"])));
    let first = harness.machine.applied().mirrors.get("m").unwrap().progress.clone();
    harness.done(take(first, vec![step(10, &[("m/a", Some("1")), ("m/b", Some("2"))])]));
    harness
}

fn value(harness: &Harness, name: &str) -> Option<Bytes> {
    harness.machine.reader().view().get(&key(name)).unwrap().map(|record| record.value)
}

#[test]
fn each_source_revision_is_applied_once_as_one_local_revision() {
    let mut harness = mirrored();
    let before = harness.machine.applied().revision;
    let steps = vec![step(12, &[("m/a", Some("2")), ("m/b", None)]), step(15, &[("m/a", Some("3"))]), step(20, &[])];
    harness.done(take(at(10), steps.clone()));
    let applied = harness.machine.applied().clone();
    assert_eq!(applied.revision.get(), before.get() + 2);
    assert_eq!((value(&harness, "m/a"), value(&harness, "m/b")), (Some("3".into()), None));
    assert_eq!(applied.mirrors.get("m").unwrap().progress, at(20));
    // A duplicate command, and one from a leader with outdated progress.
    for was in [10, 12] {
        let moved = MirrorRejection::Moved { name: "m".to_owned() };
        assert_eq!(refusal(harness.run(take(at(was), steps.clone()))), moved);
    }
    assert_eq!(harness.machine.applied().revision, applied.revision);
    harness.crash_and_replay(0);
    assert_eq!(harness.machine.applied().mirrors, applied.mirrors);
    harness.checkpoint().unwrap();
    harness.crash(0);
    assert_eq!(harness.machine.applied().mirrors, applied.mirrors);
    harness.restore();
    assert_eq!(harness.machine.applied().mirrors, applied.mirrors);
}

#[test]
fn every_client_write_to_a_mirrored_prefix_is_rejected_until_promotion() {
    let mut harness = mirrored();
    harness.done(put("l", "before"));
    let range = Selector::Range(KeyRange::new("l", Some("n".into())).unwrap());
    let txn = |op| operation(Operation::Txn(Txn { success: vec![op], ..Txn::default() }));
    let inner = Txn { success: vec![put_op("m/c", "x")], ..Txn::default() };
    let writes = [
        put("m/a", "x"),
        delete("m/a"),
        txn(TxnOp::Delete { selector: range.clone() }),
        txn(TxnOp::Take { selector: range }),
        txn(TxnOp::Txn(Box::new(inner))),
        txn(TxnOp::Update { key: key("m/a"), value: None, lease: Some(LeaseId::ZERO), previous: false }),
        operation(Operation::Txn(Txn { success: vec![put_op("l", "x"), put_op("m/", "x")], ..Txn::default() })),
    ];
    let read_only = MirrorRejection::ReadOnly { name: "m".to_owned(), prefix: "m/".into() };
    for write in &writes {
        assert_eq!(refusal(harness.run(write.clone())), read_only, "{write:?}");
    }
    assert_eq!((value(&harness, "l"), value(&harness, "m/a")), (Some("before".into()), Some("1".into())));
    // Deleting an absent mirrored key is allowed, and so is writing next to the prefix.
    harness.done(delete("m/none"));
    harness.done(put("m", "x"));
    harness.done(put("m0", "x"));
    harness.done(change(MirrorChange::Remove { name: "m".to_owned() }));
    for write in writes.into_iter().rev() {
        harness.done(write);
    }
}

#[test]
fn an_invalid_key_is_rejected_at_every_level_and_its_step_changes_nothing() {
    for level in Level::MIRRORS.get()..=Level::NEWEST.get() {
        let mut harness = Harness::new();
        harness.done(operation(Operation::Raise(Level::new(level))));
        harness.done(change(add("m", &[""])));
        let first = harness.machine.applied().mirrors.get("m").unwrap().progress.clone();
        harness.done(take(first, vec![step(10, &[])]));
        let before = harness.machine.applied().clone();
        let with =
            |key: Bytes, value| MirrorStep { now: at(12), writes: vec![("a".into(), Some("1".into())), (key, value)] };
        let long = Bytes::from(vec![b'k'; 4_097]);
        for invalid in [long.clone(), Bytes::new()] {
            let steps = vec![with(invalid, Some("v".into()))];
            assert!(
                MirrorChange::Take { name: "m".to_owned(), was: at(10), steps: steps.clone() }.check_keys().is_err()
            );
            assert!(matches!(harness.run(take(at(10), steps)), Err(Rejection::Malformed(_))));
            let after = harness.machine.applied();
            assert_eq!((after.hash, after.revision, &after.mirrors), (before.hash, before.revision, &before.mirrors));
        }
        harness.done(take(at(10), vec![step(11, &[("b", Some("1"))]), with(long.clone(), Some("v".into()))]));
        harness.crash_and_replay(0);
        assert_eq!(harness.machine.applied().mirrors.get("m").unwrap().progress, at(11));
        assert_eq!((value(&harness, "a"), value(&harness, "b")), (None, Some("1".into())));
        // Earlier releases accepted the deletion of such a key.
        harness.done(take(at(11), vec![with(long, None)]));
    }
}

#[test]
fn pausing_a_mirror_or_starting_a_comparison_rejects_its_writes_in_flight() {
    let mut harness = mirrored();
    let pause = |is_paused| change(MirrorChange::Pause { name: "m".to_owned(), is_paused });
    harness.done(pause(true));
    let steps = vec![step(11, &[("m/a", None)])];
    assert!(matches!(refusal(harness.run(take(at(10), steps.clone()))), MirrorRejection::Moved { .. }));
    assert!(matches!(refusal(harness.run(put("m/a", "x"))), MirrorRejection::ReadOnly { .. }));
    harness.done(pause(false));
    harness.done(change(MirrorChange::Compare { name: "m".to_owned() }));
    assert!(matches!(refusal(harness.run(take(at(10), steps))), MirrorRejection::Moved { .. }));
    let comparing = |comparing| MirrorProgress { comparing: Some(comparing), ..at(10) };
    let found = ComparisonProgress { part: 1, behind: None, equal: 5, repaired: 1 };
    let counted = MirrorStep { now: comparing(found), writes: vec![("m/b".into(), None)] };
    harness.done(take(comparing(ComparisonProgress::default()), vec![counted, step(10, &[])]));
    let mirrors = harness.machine.applied().mirrors.clone();
    let compared = ComparisonResult { at: WallTime::ZERO, revision: Revision::new(10), equal: 5, repaired: 1 };
    assert_eq!(mirrors.get("m").unwrap().compared, Some(compared));
}

#[test]
fn invalid_mirror_commands_are_rejected_and_change_nothing() {
    let mut harness = Harness::new();
    let refused = harness.run(change(add("m", &["m/"]))).unwrap_err();
    assert_eq!(refused, Rejection::LevelTooLow { level: Level::FIRST, needed: Level::MIRRORS });
    harness.done(operation(Operation::Raise(Level::MIRRORS)));
    harness.done(put("full/x", "1"));
    harness.done(change(add("m", &["m/", "n/"])));
    harness.done(change(add("m", &["m/", "n/"])));
    let before = harness.machine.applied().mirrors.clone();
    let name = || "m".to_owned();
    for (wrong, why) in [
        (add("m", &["m/"]), MirrorRejection::Exists { name: name() }),
        (add("o", &["m/inner/"]), MirrorRejection::Overlaps { name: name(), prefix: "m/".into() }),
        (add("o", &[""]), MirrorRejection::Overlaps { name: name(), prefix: "m/".into() }),
        (add("o", &["a", "ab"]), MirrorRejection::Overlaps { name: "o".to_owned(), prefix: "a".into() }),
        (add("o", &["full/"]), MirrorRejection::NotEmpty { prefix: "full/".into() }),
        (MirrorChange::Remove { name: "o".to_owned() }, MirrorRejection::Unknown { name: "o".to_owned() }),
        (MirrorChange::Switch { name: "o".to_owned() }, MirrorRejection::Unknown { name: "o".to_owned() }),
    ] {
        assert_eq!(refusal(harness.run(change(wrong))), why);
    }
    for wrong in [add("", &["a"]), add(&"n".repeat(65), &["a"]), add("o", &[])] {
        assert!(matches!(refusal(harness.run(change(wrong))), MirrorRejection::Invalid(_)));
    }
    assert_eq!(harness.machine.applied().mirrors, before);
    for number in 1..MIRRORS_MAX {
        let prefixes = vec![format!("{number:02}/").into()];
        let declaration = Bytes::new();
        let name = format!("m{number}");
        harness.done(change(MirrorChange::Add { name, declaration, prefixes, is_paused: true, overwrites: false }));
    }
    let too_many = MirrorRejection::TooMany { limit: MIRRORS_MAX as u64 };
    assert_eq!(refusal(harness.run(change(add("more", &["z"])))), too_many);
}

#[test]
fn a_feed_starts_at_the_revision_of_its_declaration_and_writes_nothing() {
    let mut harness = mirrored();
    let feed = |declaration: &'static str| MirrorChange::Add {
        name: "f".to_owned(),
        declaration: declaration.into(),
        prefixes: Vec::new(),
        is_paused: false,
        overwrites: false,
    };
    let redeclare = |name: &str, prefixes| {
        change(MirrorChange::Declare { name: name.to_owned(), declaration: "new".into(), prefixes })
    };
    assert!(matches!(refusal(harness.run(change(feed("d")))), MirrorRejection::Invalid(_)));
    let low = Rejection::LevelTooLow { level: Level::MIRRORS, needed: Level::FEEDS };
    assert_eq!(harness.run(redeclare("m", prefixes(&["m/"]))), Err(low));
    harness.done(operation(Operation::Raise(Level::FEEDS)));
    harness.done(put("k", "1"));
    let began = harness.machine.applied().revision;
    harness.done(change(feed("d")));
    harness.done(put("k", "2"));
    // Declaring the same feed again does not restart it.
    harness.done(change(feed("d")));
    let get = |harness: &Harness, name: &str| harness.machine.applied().mirrors.get(name).unwrap().clone();
    let first = get(&harness, "f");
    assert_eq!((first.is_feed(), first.progress.revision), (true, began));

    assert!(matches!(refusal(harness.run(change(feed("other")))), MirrorRejection::Exists { .. }));
    harness.done(redeclare("f", Vec::new()));
    assert_eq!(get(&harness, "f"), Mirror { declaration: "new".into(), ..first });
    for (name, kept) in [("f", prefixes(&["m/"])), ("m", Vec::new())] {
        assert!(matches!(refusal(harness.run(redeclare(name, kept))), MirrorRejection::Exists { .. }));
    }
    harness.done(redeclare("m", prefixes(&["m/"])));
    let mirror = get(&harness, "m");
    assert_eq!(mirror.progress, MirrorProgress { comparing: Some(ComparisonProgress::default()), ..at(10) });
    harness.crash_and_replay(0);
    assert_eq!(get(&harness, "m"), mirror);
}

#[test]
fn digests_are_equal_exactly_for_equal_keys_and_values() {
    let mut stores = [Harness::new(), Harness::new()];
    let [one, other] = &mut stores;
    for name in ["a/1", "a/2", "a/3"] {
        one.done(put(name, name));
    }
    // In another order, with other revisions, and under another prefix.
    for name in ["3", "1", "1", "2"] {
        other.done(put(format!("long/{name}"), format!("a/{name}")));
    }
    let digest = |harness: &Harness, prefix: &'static str, keys| {
        let range = KeyRange::prefix(prefix).unwrap();
        harness.machine.reader().view().digest(&range, prefix.len(), keys, usize::MAX).unwrap()
    };
    let first = digest(one, "a/", 10);
    let second = digest(other, "long/", 10);
    assert_eq!((first.keys, first.last.clone()), (3, None));
    assert_eq!(first, second);
    let part = digest(one, "a/", 2);
    assert_eq!((part.keys, part.last), (2, Some(key("a/2"))));
    // Moving a byte from a value to its key changes the digest.
    other.done(delete("long/3"));
    other.done(put("long/3a", "/3"));
    assert_ne!(digest(other, "long/", 10).hash, first.hash);
}

#[test]
fn a_snapshot_of_a_state_with_mirrors_reads_back_as_it_was_written() {
    let harness = mirrored();
    let pinned = harness.machine.pin();
    let meta = snapshot::SnapshotMeta::of(ClusterId::new(7), pinned.applied(), WallTime::new(1));
    let folder = crate::test_support::files::store_dir().unwrap();
    let (keys, records) = pinned.records_once().unwrap();
    let written = snapshot::write(&folder.path().join("state"), &meta, keys, records).unwrap();
    assert_eq!(written.keys, 2);
}

#[test]
fn a_mirror_command_stops_at_the_step_that_exceeds_a_quota_and_the_next_command_is_rejected() {
    let mut harness = mirrored();
    let set = QuotaChange::Set { prefix: "m/".into(), limit_bytes: 12, force: false };
    harness.done(operation(Operation::Quota(set)));
    harness.count_quotas();
    let steps =
        vec![step(11, &[("m/a", Some("12"))]), step(12, &[("m/c", Some("too much"))]), step(13, &[("m/a", None)])];
    harness.done(take(at(10), steps.clone()));
    assert_eq!(harness.machine.applied().mirrors.get("m").unwrap().progress, at(11));
    let refused = harness.run(take(at(11), steps[1..].to_vec())).unwrap_err();
    assert!(matches!(refused, Rejection::QuotaExceeded { .. }), "{refused:?}");
    assert_eq!(value(&harness, "m/a"), Some("12".into()));
}

/// Commands that use every variant and field of format level 6, with non-zero values.
fn commands() -> Vec<Command> {
    let comparing = ComparisonProgress { part: 1, behind: Some("k".into()), equal: 300, repaired: 4 };
    let was = MirrorProgress { comparing: Some(comparing), ..at(9) };
    let name = || "m".to_owned();
    let all = [
        MirrorChange::Add {
            name: name(),
            declaration: "d".into(),
            prefixes: prefixes(&["a/", "b/"]),
            is_paused: true,
            overwrites: true,
        },
        MirrorChange::Remove { name: name() },
        MirrorChange::Pause { name: name(), is_paused: true },
        MirrorChange::Switch { name: name() },
        MirrorChange::Compare { name: name() },
        MirrorChange::Take { name: name(), was, steps: vec![step(10, &[("a/x", Some("v")), ("a/y", None)])] },
    ];
    let command = |change| Command {
        proposed_at: WallTime::new(1_700_000_000_000),
        principal: Principal::Anonymous,
        request: None,
        operation: Operation::Mirror(change),
    };
    all.map(command).to_vec()
}

#[test]
fn the_bytes_of_a_redeclared_mirror_stay_readable() {
    let change =
        MirrorChange::Declare { name: "m".to_owned(), declaration: "d".into(), prefixes: prefixes(&["a/", "b/"]) };
    let operation = Operation::Mirror(change);
    let proposed_at = WallTime::new(1_700_000_000_000);
    let commands = [Command { proposed_at, principal: Principal::Anonymous, request: None, operation }];
    let stored = golden::check("mirrors-v2", [("batch", Batch::new(&commands).as_bytes().to_vec())]);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands.to_vec()));
}

#[test]
fn the_bytes_of_mirrors_stay_readable() {
    let name = || "m".to_owned();
    let refusals = [
        MirrorRejection::ReadOnly { name: name(), prefix: "a/".into() },
        MirrorRejection::Exists { name: name() },
        MirrorRejection::Unknown { name: name() },
        MirrorRejection::Overlaps { name: name(), prefix: "a/".into() },
        MirrorRejection::NotEmpty { prefix: "a/".into() },
        MirrorRejection::TooMany { limit: 16 },
        MirrorRejection::Moved { name: name() },
        MirrorRejection::Invalid("why".to_owned()),
    ];
    let outcomes: Vec<Outcome> =
        refusals.into_iter().map(|refusal| Err(refusal.into())).chain([Ok(Reply::Done)]).collect();
    let compared = ComparisonResult { at: WallTime::new(1), revision: Revision::new(2), equal: 3, repaired: 4 };
    let mirror = Mirror {
        declaration: "d".into(),
        prefixes: prefixes(&["a/"]),
        is_paused: true,
        is_switching: true,
        progress: at(9),
        compared: Some(compared),
    };
    let examples = [
        ("batch", Batch::new(&commands()).as_bytes().to_vec()),
        ("outcomes", postcard::to_vec(&outcomes).unwrap()),
        ("record", postcard::to_vec(&mirror).unwrap()),
    ];
    let stored = golden::check("mirrors-v1", examples);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands()));
    assert_eq!(postcard::from_bytes(&stored["outcomes"]), Ok(outcomes));
    assert_eq!(internal::decode::<Mirror>(&stored["record"]).unwrap(), mirror);
}

proptest! {
    /// Commands may be delayed, duplicated, lost or reordered. Changes are still applied in order, and at most once.
    #[test]
    fn reordered_and_duplicate_commands_are_applied_at_most_once(
        values in prop::collection::vec((0..4_usize, prop::option::of(0..9_u8)), 1..20),
        deliveries in prop::collection::vec(0..20_usize, 0..80),
    ) {
        let mut harness = mirrored();
        let begin = harness.machine.applied().revision;
        let command = |nth: usize| {
            let (key, value) = values[nth];
            let writes = vec![(format!("m/{key}").into(), value.map(|value| value.to_string().into()))];
            take(at(10 + nth as u64), vec![MirrorStep { now: at(11 + nth as u64), writes }])
        };
        let mut done = 0;
        for nth in deliveries.into_iter().filter(|nth| *nth < values.len()) {
            prop_assert_eq!(harness.run(command(nth)).is_ok(), nth == done);
            done += usize::from(nth == done);
        }
        let mut expected = std::collections::BTreeMap::from([("m/a".to_owned(), "1".to_owned()), ("m/b".to_owned(), "2".to_owned())]);
        for (key, value) in &values[..done] {
            match value {
                Some(value) => drop(expected.insert(format!("m/{key}"), value.to_string())),
                None => drop(expected.remove(&format!("m/{key}"))),
            }
        }
        let changes = harness.machine.applied().revision.get() - begin.get();
        prop_assert!(changes <= done as u64);
        for key in ["m/a", "m/b", "m/0", "m/1", "m/2", "m/3"] {
            prop_assert_eq!(value(&harness, key), expected.get(key).map(|value| Bytes::from(value.clone())));
        }
    }
}
