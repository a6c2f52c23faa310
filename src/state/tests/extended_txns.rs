//! Tests of the transaction rules of format level 4 that random histories rarely reach.

use bytes::Bytes;

use super::super::*;
use super::harness::{Harness, command, key, operation, put, put_op};
use crate::state::command::Operation;
use crate::types::limits::{TXN_OPERATIONS_CEILING, TXN_OPERATIONS_MAX};
use crate::types::{LeaseId, Revision, Selector};

fn at_extended_level() -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::EXTENDED_TXNS)));
    harness
}

fn run_txn(harness: &mut Harness, success: Vec<TxnOp>) -> Outcome {
    harness.run(command(Txn { success, ..Txn::default() }))
}

fn keep(name: &str) -> TxnOp {
    TxnOp::Update { key: key(name), value: None, lease: None, previous: false }
}

fn value_is(name: &str, value: &'static str) -> Compare {
    Compare { key: key(name), target: CompareTarget::Value(value.into()), operator: CompareOperator::Equal }
}

fn every_value_from(name: &str) -> Compare {
    let target = CompareTarget::Every { end: None, target: Box::new(CompareTarget::Value(Bytes::new())) };
    Compare { key: key(name), target, operator: CompareOperator::Greater }
}

#[test]
fn an_extended_transaction_is_rejected_below_its_level_and_changes_nothing() {
    let mut harness = Harness::new();
    harness.done(put("a", "1"));
    let refused = Rejection::LevelTooLow { level: Level::FIRST, needed: Level::EXTENDED_TXNS };
    assert_eq!(run_txn(&mut harness, vec![put_op("a", "2"), keep("a")]), Err(refused.clone()));
    let compares = vec![every_value_from("a")];
    assert_eq!(harness.run(command(Txn { compares, ..Txn::default() })), Err(refused));
    assert_eq!(harness.machine.applied().revision, Revision::new(1));
}

#[test]
fn an_ignore_value_put_of_an_absent_key_is_rejected() {
    let mut harness = at_extended_level();
    let refused = run_txn(&mut harness, vec![put_op("b", "1"), keep("a")]);
    assert_eq!(refused, Err(Rejection::NothingToKeep { key: key("a") }));
    assert_eq!(harness.machine.applied().revision, Revision::ZERO);
    // A key that the same transaction has put counts as existing.
    run_txn(&mut harness, vec![put_op("a", "1"), keep("a")]).unwrap();
    let record = harness.machine.reader().view().get(&key("a")).unwrap().unwrap();
    assert_eq!((&record.value[..], record.meta.version), (&b"1"[..], 1));
}

#[test]
fn an_ignore_lease_put_changes_only_the_value() {
    let mut harness = at_extended_level();
    let lease = LeaseId::new(7);
    let put = TxnOp::Put { key: key("a"), value: "1".into(), lease };
    run_txn(&mut harness, vec![TxnOp::Grant { lease, ttl_ms: 1 }, put]).unwrap();
    let update = TxnOp::Update { key: key("a"), value: Some("2".into()), lease: None, previous: true };
    let Ok(Reply::Txn(reply)) = run_txn(&mut harness, vec![update]) else { panic!("refused") };
    let [OpReply::Updated { meta, previous, .. }] = &reply.responses[..] else { panic!("{reply:?}") };
    assert_eq!((meta.lease, meta.version, &previous.value[..]), (lease, 2, &b"1"[..]));
}

#[test]
fn a_nested_transaction_compares_the_initial_state_and_reads_earlier_writes() {
    let mut harness = at_extended_level();
    harness.done(put("a", "old"));
    let read = TxnOp::Get { selector: Selector::Key(key("a")), limit: 1, keys_only: false };
    let inner = Txn { compares: vec![value_is("a", "old")], success: vec![read], ..Txn::default() };
    let Ok(Reply::Txn(reply)) = run_txn(&mut harness, vec![put_op("a", "new"), TxnOp::Txn(Box::new(inner))]) else {
        panic!("refused")
    };
    let OpReply::Txn { succeeded: true, responses } = &reply.responses[1] else { panic!("{reply:?}") };
    assert!(matches!(&responses[..], [OpReply::Get { records, .. }] if records[0].value == "new"), "{responses:?}");
}

#[test]
fn bytes_read_for_ignore_value_puts_and_range_comparisons_are_limited() {
    const LARGE: usize = 5 * 1024 * 1024;
    let mut harness = at_extended_level();
    for name in ["a", "b"] {
        harness.done(put(name, vec![b'x'; LARGE]));
    }
    run_txn(&mut harness, vec![keep("a")]).unwrap();
    let refused = Err(Rejection::TooMuchRead { limit_bytes: 8 * 1024 * 1024 });
    assert_eq!(run_txn(&mut harness, vec![keep("a"), keep("b")]), refused);
    let compares = |name| command(Txn { compares: vec![every_value_from(name)], ..Txn::default() });
    assert!(harness.run(compares("b")).is_ok());
    assert_eq!(harness.run(compares("a")), refused);
}

#[test]
fn more_operations_are_applied_only_from_the_level_of_large_transactions_on() {
    let mut harness = Harness::new();
    // The keys of the second transaction exceed the usual limit of a response.
    let put = put_op([b'k'; 100], "v");
    for (level, max) in [(Level::CHECKED_APPLY, TXN_OPERATIONS_MAX), (Level::LARGE_TXNS, TXN_OPERATIONS_CEILING)] {
        harness.done(operation(Operation::Raise(level)));
        assert!(run_txn(&mut harness, vec![put.clone(); max]).is_ok());
        assert!(matches!(run_txn(&mut harness, vec![put.clone(); max + 1]), Err(Rejection::Malformed(_))));
    }
}

#[test]
fn a_transaction_reads_a_large_value_a_limited_number_of_times() {
    let mut harness = at_extended_level();
    harness.done(put("a", vec![0; 9 * 1024 * 1024]));
    let gets = |count| vec![TxnOp::Get { selector: Selector::Key(key("a")), limit: 1, keys_only: false }; count];
    let differs = Compare { operator: CompareOperator::NotEqual, ..value_is("a", "") };
    let compares = |count| command(Txn { compares: vec![differs.clone(); count], ..Txn::default() });
    assert!(run_txn(&mut harness, gets(1)).is_err() && harness.run(compares(5)).is_ok());
    harness.done(operation(Operation::Raise(Level::LARGE_TXNS)));
    assert!(run_txn(&mut harness, gets(4)).is_ok() && harness.run(compares(4)).is_ok());
    let limit_bytes = LARGE_REPLY_BYTES_MAX as u64;
    assert_eq!(run_txn(&mut harness, gets(5)).err(), Some(Rejection::ReplyTooLarge { limit_bytes }));
    assert_eq!(harness.run(compares(5)).err(), Some(Rejection::TooMuchRead { limit_bytes }));
}
