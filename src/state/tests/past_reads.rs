//! Reads that happen before a write is proposed: its ranges at past revisions, and the size of its response.

use super::super::apply::txn::KEYS_MAX;
use super::super::internal::responses::RESPONSE_BYTES_MAX;
use super::super::*;
use super::harness::{Entry, Harness, command, delete, key, operation, put, put_op};
use crate::state::command::{Command, Operation};
use crate::types::{KeyRange, Revision, Selector, WallTime};

const DELETED: u64 = 400;

/// A state in which `q/` had three keys at the returned revision. Many keys were put and deleted since; one remains.
fn churned() -> (Harness, Revision) {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::NEWEST)));
    let name = |number: u64| format!("q/{number:04}");
    harness.enter(Entry::Commands([(0, "b"), (200, "ccc"), (399, "a")].map(|(at, value)| put(name(at), value)).into()));
    let revision = harness.machine.reader().applied().revision;
    harness.enter(Entry::Commands((0..DELETED).map(|number| put(name(number), "v")).collect()));
    harness.enter(Entry::Commands((1..DELETED).map(|number| delete(name(number))).collect()));
    harness.checkpoint().unwrap();
    harness.sweep();
    (harness, revision)
}

fn query(revision: Revision, limit: u32) -> Query {
    Query { revision, ..Query::plain(Selector::Range(KeyRange::prefix("q/").unwrap()), limit, false) }
}

fn read(query: Query) -> TxnOp {
    TxnOp::Query(Box::new(query))
}

/// A transaction that runs the branch `used`, and has `unused` as its other branch.
fn choose(succeeds: bool, used: Vec<TxnOp>, unused: Vec<TxnOp>) -> Txn {
    let target = CompareTarget::Version(u64::from(!succeeds));
    let compares = vec![Compare { key: key("absent"), target, operator: CompareOperator::Equal }];
    let (success, failure) = if succeeds { (used, unused) } else { (unused, used) };
    Txn { compares, success, failure }
}

/// Runs a write as the service does. Also returns the rows that `apply` has read.
fn run_with_past_reads(harness: &mut Harness, mut txn: Txn, request: Option<RequestId>) -> (Outcome, u64) {
    let reader = harness.machine.reader();
    let caller = (&Principal::Anonymous, WallTime::ZERO);
    let reads = reader.read_past_ranges(&mut txn, request.is_some(), caller, &mut || true).unwrap().unwrap();
    let request = request.map(|request| reads.clone().attach(request));
    let reads = if request.is_some() { PastReads::default() } else { reads };
    let before = harness.engine.rows_read();
    let outcome =
        harness.run(Command { request, ..command(txn) }).map_err(PastReads::explain).map(|reply| match reply {
            Reply::Txn(reply) => Reply::Txn(reads.complete(reply)),
            Reply::Done => reply,
        });
    (outcome, harness.engine.rows_read() - before)
}

fn stored_response(harness: &Harness, name: &str) -> Option<(WallTime, TxnReply)> {
    harness
        .machine
        .reader()
        .view()
        .stored_response_for(&Users::default(), &Principal::Anonymous, name)
        .unwrap()
        .unwrap()
}

fn request(name: impl ToString) -> Option<RequestId> {
    Some(RequestId::new(name.to_string(), 7))
}

#[test]
fn historical_ranges_read_before_apply_give_the_same_outcome_without_a_tombstone_scan_in_apply() {
    past_ranges_are_read_before_apply(|_| None);
}

#[test]
fn historical_ranges_read_before_apply_store_the_same_response_for_an_idempotency_key() {
    past_ranges_are_read_before_apply(request);
}

fn past_ranges_are_read_before_apply(request: fn(usize) -> Option<RequestId>) {
    let (mut plain, past) = churned();
    let (mut split, _) = churned();
    let counts: Vec<_> = (1..=3).map(|at| read(query(Revision::new(at), 0))).collect();
    let sorted = read(Query { sort: SortBy::Value, descending: true, ..query(past, 2) });
    let filtered = read(Query { modified: Span { min: past, max: Revision::ZERO }, keys_only: true, ..query(past, 9) });
    let too_many = read(query(Revision::new(3 + 2 * KEYS_MAX as u64), 0));
    let future = read(query(Revision::new(1_000_000), 1));
    let nested = TxnOp::Txn(Box::new(choose(false, vec![sorted.clone()], vec![too_many.clone()])));
    let cases = [
        (counts, Vec::new()),
        (vec![sorted.clone(), sorted.clone(), filtered, read(query(Revision::ZERO, 9))], vec![future.clone()]),
        (vec![nested, read(query(past, 1))], vec![too_many.clone()]),
        (vec![too_many, sorted.clone()], Vec::new()),
        (vec![sorted; KEYS_MAX / 3 + 1], Vec::new()),
        (vec![future], Vec::new()),
    ];
    for (number, (used, unused)) in cases.into_iter().enumerate() {
        let txn = choose(number % 2 == 0, [vec![put_op("q/new", "v")], used].concat(), unused);
        let (outcome, rows) = run_with_past_reads(&mut split, txn.clone(), request(number));
        assert_eq!(outcome, plain.run(Command { request: request(number), ..command(txn) }), "case {number}");
        let stored = |harness: &Harness| stored_response(harness, &number.to_string());
        assert_eq!(stored(&split), stored(&plain), "case {number}");
        assert_eq!(outcome.is_ok(), number < 3, "case {number}: {outcome:?}");
        assert!(rows < DELETED / 4, "case {number}: {rows} rows");
    }
}

#[test]
fn a_past_range_with_too_large_a_response_rejects_the_write() {
    let (mut harness, _) = churned();
    harness.done(put("q/large", vec![0; TXN_REPLY_BYTES_MAX / 2]));
    let large = read(query(harness.machine.reader().applied().revision, 9));
    let txn = Txn { success: vec![large.clone(), large, put_op("k", "v")], ..Txn::default() };
    let limit_bytes = TXN_REPLY_BYTES_MAX as u64;
    assert_eq!(run_with_past_reads(&mut harness, txn, None).0, Err(Rejection::ReplyTooLarge { limit_bytes }));
}

#[test]
fn a_past_range_that_is_too_large_to_store_rejects_the_write_only_if_its_branch_runs() {
    let (mut harness, past) = churned();
    harness.done(put("q/large", vec![0; RESPONSE_BYTES_MAX]));
    let large = || vec![read(query(harness.machine.reader().applied().revision, 9))];
    let runs = choose(true, large(), Vec::new());
    let does_not_run = choose(true, vec![read(query(past, 1))], large());
    let too_large = Rejection::AnswerTooLarge { limit_bytes: RESPONSE_BYTES_MAX as u64 };
    assert_eq!(run_with_past_reads(&mut harness, runs, request(1)).0, Err(too_large));
    assert!(run_with_past_reads(&mut harness, does_not_run, request(2)).0.is_ok());
}

#[test]
fn large_results_in_untaken_branches_do_not_make_apply_scan_a_historical_range() {
    let (mut harness, past) = churned();
    harness.done(put("q/large", vec![0; RESPONSE_BYTES_MAX * 3 / 4]));
    let large = read(query(harness.machine.reader().applied().revision, 9));
    let unused = vec![TxnOp::Txn(Box::new(choose(true, Vec::new(), vec![large]))); 3];
    let txn = Txn { success: [unused, vec![read(query(past, 0))]].concat(), ..Txn::default() };
    let (outcome, rows) = run_with_past_reads(&mut harness, txn, request(1));
    assert!(outcome.is_ok() && rows < DELETED / 4, "{rows} rows: {outcome:?}");
}

#[test]
fn ignore_value_puts_and_stored_responses_count_as_copied_bytes_before_and_after_apply() {
    let (mut harness, _) = churned();
    harness.done(put("k", vec![0; 200]));
    let keep = TxnOp::Update { key: key("k"), value: None, lease: None, previous: false };
    let get = TxnOp::Get { selector: Selector::Key(key("k")), limit: 1, keys_only: false };
    for (operation, request, expected) in [
        (TxnOp::Txn(Box::new(choose(false, vec![keep], Vec::new()))), None, 200..500),
        (get.clone(), request(1), 200..500),
        (get, None, 0..1),
        (put_op("k", "v"), request(2), 0..1),
    ] {
        let command = Command { request, ..command(Txn { success: vec![operation], ..Txn::default() }) };
        let before = harness.machine.reader().bytes_to_copy(&command).unwrap().current;
        harness.done(command);
        let after = harness.machine.reader().take_copied_bytes();
        assert!(expected.contains(&before) && expected.contains(&after), "{before}, {after}: {expected:?}");
    }
}

#[test]
fn the_disk_space_check_of_a_checkpoint_counts_each_ignore_value_put_and_can_defer_the_checkpoint() {
    let (mut harness, _) = churned();
    harness.done(put("k", "v"));
    let single = |operation| command(Txn { success: vec![operation], ..Txn::default() });
    let keep = single(TxnOp::Update { key: key("k"), value: None, lease: None, previous: false });
    let reader = harness.machine.reader();
    assert_eq!(reader.bytes_to_copy(&keep).unwrap().max, crate::types::limits::VALUE_BYTES_MAX as u64);
    harness.done(single(TxnOp::Put {
        key: key("k"),
        value: vec![0; 100_000].into(),
        lease: crate::types::LeaseId::ZERO,
    }));
    let checkpointer = harness.machine.checkpointer();
    assert!(checkpointer.run_within(0, &|_| None).is_err());
    checkpointer.run().unwrap();
    for _ in 0..3 {
        harness.done(keep.clone());
    }
    assert!(checkpointer.run_within(0, &|bytes| (bytes < 300_000).then_some(bytes)).is_err());
    assert_eq!(checkpointer.run_within(0, &|bytes| (bytes < 310_000).then_some(bytes)).unwrap().records, 3);
}

#[test]
fn the_disk_space_check_of_a_checkpoint_counts_the_records_in_a_stored_response() {
    let (mut harness, past) = churned();
    let checkpointer = harness.machine.checkpointer();
    let txn = Txn { success: vec![put_op("k", "v"), read(query(past, 9))], ..Txn::default() };
    harness.done(Command { request: request("once"), ..command(txn) });
    let charged = || {
        let total = std::cell::Cell::new(0);
        checkpointer.run_within(0, &|bytes| Some(bytes).inspect(|_| total.set(total.get() + bytes))).unwrap();
        total.get()
    };
    let with_response = charged();
    harness.done(put("k", "w"));
    assert!(with_response > charged() + 1000);
}

#[test]
fn a_retry_gets_the_past_range_of_its_first_attempt_after_a_compaction() {
    let (mut harness, past) = churned();
    let txn = Txn { success: vec![put_op("k", "v"), read(query(past, 9))], ..Txn::default() };
    let first = run_with_past_reads(&mut harness, txn.clone(), request("once")).0;
    let Ok(Reply::Txn(TxnReply { responses, revision, .. })) = &first else { panic!("{first:?}") };
    assert!(matches!(&responses[1], OpReply::Found { records, count: 3, .. } if records.len() == 3), "{responses:?}");
    harness.done(operation(Operation::Compact(*revision)));
    assert_eq!(run_with_past_reads(&mut harness, txn, request("once")).0, first);
}

#[test]
fn logged_read_results_complete_the_stored_response_and_are_part_of_the_key_below_their_format_level() {
    // An applied operation, a count of 5, and a nested transaction with one applied operation in its second branch.
    const CARRYING: &str = "\0past reads\0AwABBAAFAAACAAEAAA==\0name";
    let placeholder = || TxnOp::Delete { selector: Selector::Key(key("absent")) };
    let txn = Txn { success: vec![placeholder(), placeholder()], ..Txn::default() };
    let stored_under = |level, logged_key: &str, name: &str| {
        let mut harness = Harness::new();
        harness.done(operation(Operation::Raise(level)));
        let logged = Batch::new(&[Command { request: request(logged_key), ..command(txn.clone()) }]);
        harness.run(logged.commands().unwrap().remove(0))?;
        Ok::<_, Rejection>(stored_response(&harness, name).unwrap().1.responses)
    };
    let deleted = || OpReply::Delete { deleted: 0 };
    let count = OpReply::Found { records: Vec::new(), count: 5, more: false, keys_only: false };
    assert_eq!(stored_under(Level::CARRIED_READS, CARRYING, "name"), Ok(vec![deleted(), count]));
    assert_eq!(stored_under(Level::CHECKED_APPLY, CARRYING, CARRYING), Ok(vec![deleted(), deleted()]));

    let truncated = "\0past reads\0AwAB\0name";
    assert!(matches!(stored_under(Level::CARRIED_READS, truncated, "name"), Err(Rejection::Malformed(_))));
    assert_eq!(stored_under(Level::CHECKED_APPLY, truncated, truncated), Ok(vec![deleted(), deleted()]));
}

#[test]
fn apply_reads_a_repeated_past_range_once() {
    let (mut harness, _) = churned();
    let mut rows = |times| {
        let success = [vec![read(query(Revision::new(1), 0)); times], vec![put_op("k", "v")]].concat();
        let before = harness.engine.rows_read();
        harness.done(command(Txn { success, ..Txn::default() }));
        harness.engine.rows_read() - before
    };
    let once = rows(1);
    let ten_times = rows(10);
    assert!(once >= DELETED && ten_times < 2 * once, "{once} rows, then {ten_times}");
}

#[test]
fn the_size_of_a_response_is_known_beforehand_and_only_for_keys_that_the_caller_may_read() {
    let (mut harness, past) = churned();
    harness.done(put("q/large", vec![0; 10_000]));
    let estimate = |harness: &Harness, txn: &Txn, rows_max, may_read: bool| {
        let limits = SizeLimits { bytes_max: 1_000_000, rows_max, has_time: &mut || true, may_read: &|_| may_read };
        harness.machine.reader().view().txn_bytes(txn, limits).unwrap()
    };
    let large = || Selector::Key(key("q/large"));
    let cases = [
        vec![TxnOp::Get { selector: large(), limit: 1, keys_only: false }],
        vec![read(query(past, 2))],
        vec![read(Query { sort: SortBy::Value, ..query(Revision::ZERO, 1) })],
        vec![TxnOp::Update { key: key("q/large"), value: None, lease: None, previous: true }],
        vec![put_op("q/new", vec![0; 20_000]), read(query(Revision::ZERO, 9))],
        vec![TxnOp::Take { selector: query(past, 0).selector }],
    ];
    let all = choose(false, vec![read(query(past, 9))], Vec::new());
    assert_eq!((estimate(&harness, &all, 10, true), estimate(&harness, &all, 10, false)), (1_000_000, 0));
    for (number, used) in cases.into_iter().enumerate() {
        let txn = choose(number % 2 == 0, used, Vec::new());
        let expected = estimate(&harness, &txn, usize::MAX, true);
        let Ok(Reply::Txn(reply)) = harness.run(command(txn)) else { panic!("case {number}") };
        let real: usize = reply.responses.iter().map(OpReply::memory_bytes).sum();
        assert!(real <= expected && expected <= real + 500, "case {number}: {real} bytes, {expected} expected");
    }
}
