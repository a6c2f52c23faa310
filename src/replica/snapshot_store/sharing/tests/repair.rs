//! The repair of single values, and what continues until then.

use bytes::Bytes;

use super::*;
use crate::replica::corrupt_values::CorruptValues;
use crate::replica::integrity::Integrity;
use crate::state::{Compare, CompareOperator, CompareTarget, LostValues, WantedValue};
use crate::types::{KeyRange, Selector};

fn key(number: u64) -> Key {
    Key::new(format!("key-{number}")).unwrap()
}

fn command(txn: Txn) -> Command {
    Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation: Operation::Txn(txn) }
}

fn doing(operation: TxnOp) -> Command {
    command(Txn { success: vec![operation], ..Txn::default() })
}

fn keep_value(number: u64) -> Command {
    doing(TxnOp::Update { key: key(number), value: None, lease: None, previous: false })
}

/// A serving state that was rebuilt from a snapshot in which the value of `key-0` is corrupt. Also returns that value.
fn with_corrupt_value(open: fn(&Path) -> Arc<dyn Engine>) -> (Fixture, CorruptValues, WantedValue, Bytes) {
    let mut fixture = Fixture::with(Level::SHARED_SNAPSHOTS, open);
    fixture.put(0..20);
    let file = fixture.write().unwrap();
    let value = fixture.machine.reader().view().get(&key(0)).unwrap().unwrap().value;
    fixture.corrupt_value(0);
    let generations = Generations::new(&fixture.dir.path().join("rebuilt"), 1 << 20);
    let started = load(&generations, &file, OnCorruptValue::Repair);
    started.generation.report_to(&Integrity::default());
    fixture.machine = started.machine;
    let values = started.generation.corrupt_values.clone();
    let [owner] = values.pending()[..] else { panic!("{values:?}") };
    let wanted = fixture.machine.reader().check_value(owner).unwrap().unwrap();
    (fixture, values, wanted, value)
}

#[test]
fn only_the_original_value_is_written_back_and_that_repairs_the_snapshot_too() {
    for open in [on_disk, encrypted] {
        let (fixture, _, wanted, value) = with_corrupt_value(open);
        let reader = fixture.machine.reader();
        let file = fixture.store.newest().unwrap();
        let other = reader.view().get(&key(1)).unwrap().unwrap().value;
        reader.repair_value(&wanted, &other).unwrap_err();
        assert!(reader.view().get(&key(0)).unwrap_err().corrupt_value().is_some());
        assert_eq!(file.find_lost_values().unwrap().to_string(), format!("{} at revision 1", key(0)));
        reader.repair_value(&wanted, &value).unwrap();
        assert_eq!(reader.view().get(&key(0)).unwrap().unwrap().value, value);
        assert_eq!(records_in(file.path()), fixture.records());
    }
}

#[test]
fn an_entry_continues_after_a_repair_and_nothing_sees_a_part_of_it() {
    let (mut fixture, _, wanted, value) = with_corrupt_value(on_disk);
    let mut intact = Fixture::new();
    intact.put(0..20);
    let before = fixture.machine.applied().clone();
    let position = LogPosition { index: LogIndex::new(3), ..before.position.unwrap() };
    let commands =
        [doing(TxnOp::Delete { selector: Selector::Key(key(5)) }), keep_value(1), keep_value(0), keep_value(1)];
    for _ in 0..2 {
        assert!(fixture.machine.apply_entry(position, &commands).unwrap_err().corrupt_value().is_some());
        assert_eq!(fixture.machine.checkpointer().run().unwrap().records, 0);
        assert_eq!((&*fixture.machine.publish(), fixture.machine.pin().keys().unwrap()), (&before, 20));
    }
    fixture.machine.reader().repair_value(&wanted, &value).unwrap();
    let [repaired, expected] = [fixture, intact].map(|mut fixture| {
        let outcomes = fixture.machine.apply_entry(position, &commands).unwrap();
        (
            outcomes,
            fixture.machine.publish().hash,
            fixture.machine.checkpointer().run().unwrap().records,
            fixture.records(),
        )
    });
    assert_eq!(repaired, expected);
}

#[test]
fn a_snapshot_omits_a_corrupt_value_only_once_it_is_lost_and_collection_skips_its_file() {
    let (mut fixture, values, wanted, value) = with_corrupt_value(on_disk);
    fixture.store.newest().unwrap().mark_corrupt(&"a test");
    fixture.put(1..20);
    fixture.write().unwrap_err();
    values.mark_lost(wanted.owner());
    fixture.store.set_has_lost_values(true);
    let incomplete = fixture.write().unwrap();
    assert_eq!(incomplete.find_lost_values().unwrap().len(), 1);
    incomplete.mark_corrupt(&incomplete.announcement().unwrap_err());
    assert!(!fixture.measure().snapshots.is_corrupt, "a failed transfer does not start another snapshot");
    fixture.store.set_has_lost_values(false);
    assert!(fixture.measure().snapshots.is_corrupt);

    fixture.apply(Operation::Compact(fixture.machine.applied().revision));
    fixture.put(1..2);
    fixture.compact_while(|| true);
    let file = fixture.dir.path().join("rebuilt/1/values/1");
    assert!(file.exists());
    fixture.machine.reader().repair_value(&wanted, &value).unwrap();
    fixture.machine.reader().recheck_value_files();
    fixture.compact_while(|| true);
    assert!(!file.exists());
}

#[test]
fn exactly_the_commands_that_read_a_lost_value_need_it_until_it_is_overwritten() {
    let compare = |target| {
        command(Txn {
            compares: vec![Compare { key: key(0), target, operator: CompareOperator::Equal }],
            ..Txn::default()
        })
    };
    let get = |keys_only| TxnOp::Get { selector: Selector::Range(KeyRange::all()), limit: 9, keys_only };
    let update = |previous| TxnOp::Update { key: key(0), value: Some("new".into()), lease: None, previous };
    let value = || CompareTarget::Value("old".into());
    let cases = [
        (keep_value(0), true),
        (keep_value(1), false),
        (compare(value()), true),
        (compare(CompareTarget::Every { end: None, target: Box::new(value()) }), true),
        (compare(CompareTarget::Version(1)), false),
        (doing(TxnOp::Txn(Box::new(Txn { success: vec![get(false)], ..Txn::default() }))), true),
        (doing(get(true)), false),
        (doing(update(true)), true),
        (doing(update(false)), false),
        (doing(TxnOp::Take { selector: Selector::Key(key(0)) }), true),
        (doing(TxnOp::Delete { selector: Selector::Key(key(0)) }), false),
    ];
    let mut lost = LostValues::default();
    for (command, expected) in &cases {
        let (mut fixture, _, wanted, _) = with_corrupt_value(on_disk);
        lost.insert(wanted.key(), wanted.owner());
        let is_needed = lost.are_needed_by(command, &fixture.machine.reader());
        let waits = fixture.machine.apply_entry(LogPosition::default(), std::slice::from_ref(command)).is_err();
        assert_eq!((is_needed, waits), (*expected, *expected), "{command:?}");
    }
    let (mut fixture, ..) = with_corrupt_value(on_disk);
    fixture.put(0..1);
    assert!(cases.iter().all(|(command, _)| !lost.are_needed_by(command, &fixture.machine.reader())));
}
