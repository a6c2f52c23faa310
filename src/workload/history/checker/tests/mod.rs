//! Injects anomalies into valid histories. Each must be reported, and the history without it must pass.

mod brute;
mod random;
mod recorded;
mod store;
mod unseen;

use super::super::*;
use super::*;

const fn ms(at: u64) -> Nanos {
    at * 1_000_000
}

/// A builder of histories. Times are in milliseconds.
#[derive(Debug, Clone, Default)]
pub(super) struct Script(pub(super) Vec<Operation>);

impl Script {
    fn push(mut self, called: u64, returned: Option<u64>, action: Action, outcome: Outcome) -> Self {
        let id = self.0.len() as u64;
        let called = ms(called);
        let returned = returned.map(ms);
        self.0.push(Operation { id, client: id as u32, node: 0, called, returned, action, outcome });
        self
    }

    fn done(self, called: u64, returned: u64, action: Action, answer: Response) -> Self {
        self.push(called, Some(returned), action, Outcome::Done(answer))
    }

    fn unknown(self, called: u64, action: Action) -> Self {
        self.push(called, None, action, Outcome::Unknown(FailureCause { code: "timeout".into() }))
    }

    fn refused(self, called: u64, returned: u64, action: Action) -> Self {
        self.push(called, Some(returned), action, Outcome::Refused(FailureCause { code: "no_leader".into() }))
    }

    fn put(self, times: (u64, u64), key: &str, value: &str, meta: (u64, u64, u64)) -> Self {
        let revision = Some(meta.0);
        let create_revision = Some(meta.1);
        let version = Some(meta.2);
        self.done(times.0, times.1, put(key, value), Response::Put(PutResponse { revision, create_revision, version }))
    }

    fn delete(self, times: (u64, u64), key: &str, revision: u64, deleted: bool) -> Self {
        let answer = Response::Delete(DeleteResponse { revision: Some(revision), deleted });
        self.done(times.0, times.1, delete(key), answer)
    }

    fn get(self, times: (u64, u64), key: &str, revision: u64, found: Option<Record>) -> Self {
        self.get_as(times, get(key), revision, found)
    }

    fn get_as(self, times: (u64, u64), get: Get, revision: u64, record: Option<Record>) -> Self {
        let answer = GetResponse { revision: Some(revision), staleness_ms: None, record };
        self.done(times.0, times.1, Action::Get(get), Response::Get(answer))
    }
}

fn put(key: &str, value: &str) -> Action {
    Action::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
}

fn delete(key: &str) -> Action {
    Action::Delete(Delete { key: key.into(), if_revision: None })
}

fn get(key: &str) -> Get {
    Get { key: key.into(), ..Get::default() }
}

fn record(value: &str, mod_revision: u64, create_revision: u64, version: u64) -> Option<Record> {
    let mod_revision = Some(mod_revision);
    let create_revision = Some(create_revision);
    let version = Some(version);
    Some(Record { value: value.into(), mod_revision, create_revision, version })
}

/// Asserts that `right` passes, and that `wrong` has a violation of this kind that names these operations.
fn assert_detects(right: Script, wrong: Script, kind: ViolationKind, operations: &[u64]) {
    let result = check_history(&right.0);
    assert_eq!(result.verdict, Verdict::Right, "{:#?}", result.violations);
    assert_violation(&wrong, kind, operations);
}

fn assert_violation(wrong: &Script, kind: ViolationKind, operations: &[u64]) {
    let result = check_history(&wrong.0);
    let first = result.violations.first().unwrap_or_else(|| panic!("expected {kind:?}, but found no violation"));
    assert_eq!((first.kind, &first.operations[..]), (kind, operations), "{first}");
    // The order of the operations in the history does not matter.
    let mut reversed = wrong.0.clone();
    reversed.reverse();
    assert!(!check_history(&reversed).violations.is_empty());
}

#[test]
fn a_malformed_response_to_a_read_or_write_is_a_violation() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1));
    for action in [Action::Get(get("k")), put("k", "b")] {
        let answered =
            |code: &str| base().push(20, None, action.clone(), Outcome::Unknown(FailureCause { code: code.into() }));
        assert_detects(answered("timeout"), answered(MALFORMED_ANSWER), ViolationKind::MalformedAnswer, &[1]);
        assert_eq!(check_history(&answered(MALFORMED_ANSWER).0).verdict, Verdict::Violated);
    }
}

#[test]
fn a_stale_read_is_detected_by_its_revision_or_by_its_value() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1)).put((20, 30), "k", "b", (2, 1, 2));
    let read = |times, revision, found| base().get(times, "k", revision, found);
    // While the second put is in flight, a read may return either value.
    assert_eq!(check_history(&read((25, 28), 1, record("a", 1, 1, 1)).0).verdict, Verdict::Right);
    let right = || read((31, 40), 2, record("b", 2, 1, 2));
    assert_detects(right(), read((31, 40), 1, record("a", 1, 1, 1)), ViolationKind::StaleRead, &[1, 2]);
    assert_detects(right(), read((31, 40), 2, record("a", 1, 1, 1)), ViolationKind::StaleRead, &[1, 2]);
    // A read of another key is also stale if it is older than an earlier read.
    let other = |revision| base().get((31, 40), "k", 2, record("b", 2, 1, 2)).get((50, 60), "l", revision, None);
    assert_detects(other(2), other(1), ViolationKind::StaleRead, &[2, 3]);
}

#[test]
fn a_lost_write_is_detected() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1));
    assert_detects(
        base().get((20, 30), "k", 1, record("a", 1, 1, 1)),
        base().get((20, 30), "k", 1, None),
        ViolationKind::LostWrite,
        &[0, 1],
    );
    // The response to the next put says that it created the key.
    assert_detects(
        base().put((20, 30), "k", "b", (2, 1, 2)),
        base().put((20, 30), "k", "b", (2, 2, 1)),
        ViolationKind::LostWrite,
        &[0, 1],
    );
    // Two writes get the same revision.
    assert_detects(
        base().put((20, 30), "l", "b", (2, 2, 1)),
        base().put((20, 30), "l", "b", (1, 1, 1)),
        ViolationKind::RevisionTwice,
        &[0, 1],
    );
}

#[test]
fn a_write_applied_twice_is_detected() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1));
    // The same value appears at another revision.
    assert_detects(
        base().get((20, 30), "k", 3, record("a", 1, 1, 1)),
        base().get((20, 30), "k", 3, record("a", 3, 1, 2)),
        ViolationKind::AppliedTwice,
        &[0, 1],
    );
    // Only the version reveals the second write.
    assert_detects(
        base().put((20, 30), "k", "b", (3, 1, 2)),
        base().put((20, 30), "k", "b", (3, 1, 3)),
        ViolationKind::AppliedTwice,
        &[0, 1],
    );
}

#[test]
fn a_write_with_unknown_outcome_may_be_applied_at_most_once() {
    let base = || Script::default().unknown(5, put("k", "u"));
    let right = [
        base().get((10, 20), "k", 0, None),
        base().get((10, 20), "k", 1, record("u", 1, 1, 1)),
        base().get((10, 20), "k", 0, None).get((30, 40), "k", 1, record("u", 1, 1, 1)),
        // No read saw the value, but the version shows that it was written.
        base().put((10, 20), "k", "b", (2, 1, 2)),
    ];
    for script in right {
        assert_eq!(check_history(&script.0).verdict, Verdict::Right, "{:#?}", check_history(&script.0).violations);
    }
    let twice = base().get((10, 20), "k", 1, record("u", 1, 1, 1)).put((30, 40), "k", "b", (2, 1, 2));
    let again = |found| twice.clone().get((50, 60), "k", 3, found);
    assert_detects(again(record("b", 2, 1, 2)), again(record("u", 3, 1, 3)), ViolationKind::AppliedTwice, &[0, 3]);
    assert_violation(&base().put((10, 20), "k", "b", (3, 1, 3)), ViolationKind::AppliedTwice, &[1]);
    // The write can't take effect before it was sent, at a revision that was already acknowledged.
    let early = |called| {
        let script = Script::default().unknown(called, put("k", "u"));
        script.get((10, 20), "k", 1, record("u", 1, 1, 1)).get((30, 40), "k", 1, record("u", 1, 1, 1))
    };
    assert_detects(early(15), early(25), ViolationKind::SeenTooEarly, &[0, 1]);
}

#[test]
fn a_delete_with_unknown_outcome_explains_a_missing_key_only_once() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1)).unknown(15, delete("k"));
    let gone = || base().get((20, 30), "k", 2, None);
    assert_detects(
        gone().put((40, 50), "k", "b", (3, 3, 1)),
        gone().put((40, 50), "k", "b", (3, 3, 1)).get((60, 70), "k", 4, None),
        ViolationKind::LostWrite,
        &[3, 4],
    );
    // No revision is left at which the delete could have been applied.
    assert_violation(&base().get((20, 30), "k", 1, None), ViolationKind::LostWrite, &[0, 2]);
}

#[test]
fn a_rejected_write_that_is_visible_is_detected() {
    let base = || Script::default().refused(0, 10, put("k", "a"));
    let seen = base().get((20, 30), "k", 1, record("a", 1, 1, 1));
    assert_detects(base().get((20, 30), "k", 1, None), seen, ViolationKind::Phantom, &[0, 1]);
    assert_violation(&Script::default().get((20, 30), "k", 1, record("x", 1, 1, 1)), ViolationKind::Phantom, &[0]);
}

#[test]
fn a_deleted_key_that_reappears_is_a_violation() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1)).delete((20, 30), "k", 2, true);
    assert_detects(
        base().get((40, 50), "k", 2, None),
        base().get((40, 50), "k", 2, record("a", 1, 1, 1)),
        ViolationKind::Resurrected,
        &[1, 2],
    );
}

fn txn(success: Vec<TxnOp>) -> Action {
    Action::Txn(Txn { success, ..Txn::default() })
}

fn two_puts() -> Action {
    let put = |key: &str| TxnOp::Put { key: key.into(), value: format!("t{key}") };
    txn(vec![put("k"), put("l")])
}

fn two_puts_response(revision: u64) -> Response {
    let response = TxnResponse::Put { create_revision: Some(revision), version: Some(1) };
    Response::Txn(TxnResult { revision: Some(revision), succeeded: true, responses: vec![response.clone(), response] })
}

#[test]
fn a_split_transaction_is_detected_whether_its_outcome_is_known_or_not() {
    let known =
        || Script::default().done(0, 10, two_puts(), two_puts_response(1)).get((20, 30), "k", 1, record("tk", 1, 1, 1));
    let unknown = || Script::default().unknown(0, two_puts()).get((20, 30), "k", 1, record("tk", 1, 1, 1));
    for base in [known(), unknown()] {
        assert_detects(
            base.clone().get((20, 30), "l", 1, record("tl", 1, 1, 1)),
            base.get((20, 30), "l", 1, None),
            ViolationKind::SplitTransaction,
            &[0, 2],
        );
    }
    // The two writes must not appear at different revisions either.
    let twice = unknown().get((20, 30), "l", 2, record("tl", 2, 2, 1));
    assert_violation(&twice, ViolationKind::AppliedTwice, &[0, 2]);
}

#[test]
fn a_comparison_is_checked_against_the_state_before_its_transaction() {
    let compare = |value| Compare {
        key: "k".into(),
        target: Target::ModRevision,
        op: Comparison::Equal,
        value: Operand::Number(value),
    };
    let guarded = |at: &[u64]| {
        let success = vec![TxnOp::Put { key: "k".into(), value: "b".into() }];
        Action::Txn(Txn { compare: at.iter().map(|at| compare(*at)).collect(), success, failure: Vec::new() })
    };
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1));
    let succeeded = || {
        let responses = vec![TxnResponse::Put { create_revision: Some(1), version: Some(2) }];
        Response::Txn(TxnResult { revision: Some(2), succeeded: true, responses })
    };
    let failed = || Response::Txn(TxnResult { revision: Some(1), succeeded: false, responses: Vec::new() });
    assert_detects(
        base().done(20, 30, guarded(&[1]), succeeded()),
        base().done(20, 30, guarded(&[7]), succeeded()),
        ViolationKind::WrongAnswer,
        &[0, 1],
    );
    for (no, yes) in [(&[7][..], &[1][..]), (&[1, 7][..], &[1, 1][..])] {
        let operations: &[u64] = if yes.len() == 1 { &[0, 1] } else { &[1] };
        assert_detects(
            base().done(20, 30, guarded(no), failed()),
            base().done(20, 30, guarded(yes), failed()),
            ViolationKind::WrongAnswer,
            operations,
        );
    }
}

#[test]
fn a_wrongly_evaluated_precondition_is_detected() {
    let if_revision = |at| {
        let key = "k".to_owned();
        let value = "b".to_owned();
        Action::Put(Put { key, value, if_revision: Some(at), if_absent: false })
    };
    let answer = || Response::Put(PutResponse { revision: Some(3), create_revision: Some(1), version: Some(3) });
    let base = || Script::default().put((0, 5), "k", "a", (1, 1, 1)).put((6, 10), "k", "c", (2, 1, 2));
    assert_detects(
        base().done(20, 30, if_revision(2), answer()),
        base().done(20, 30, if_revision(1), answer()),
        ViolationKind::WrongAnswer,
        &[1, 2],
    );
    let failed = |at| Response::Failed(FailedResponse { revision: Some(2), mod_revision: at });
    assert_detects(
        base().done(20, 30, if_revision(1), failed(Some(2))),
        base().done(20, 30, if_revision(1), failed(None)),
        ViolationKind::LostWrite,
        &[1, 2],
    );
    // The put failed, although the mod revision in its response satisfies the condition.
    assert_detects(
        base().done(20, 30, if_revision(1), failed(Some(2))),
        base().done(20, 30, if_revision(2), failed(Some(2))),
        ViolationKind::WrongAnswer,
        &[1, 2],
    );
}

#[test]
fn a_bounded_read_beyond_its_bound_is_detected() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1)).put((20, 30), "k", "b", (2, 1, 2));
    let bounded = |called, bound| {
        let get = Get { consistency: Consistency::Bounded, max_staleness_ms: Some(bound), ..get("k") };
        base().get_as((called, called + 1), get, 1, record("a", 1, 1, 1))
    };
    assert_detects(bounded(130, 100), bounded(131, 100), ViolationKind::BeyondBound, &[1, 2]);
    // The staleness that the response reports is checked too.
    let reporting = |staleness_ms| {
        let action = Action::Get(Get { consistency: Consistency::Stale, ..get("k") });
        let answer = GetResponse { revision: Some(1), staleness_ms, record: record("a", 1, 1, 1) };
        base().done(131, 132, action, Response::Get(answer))
    };
    assert_detects(reporting(None), reporting(Some(100)), ViolationKind::BeyondBound, &[1, 2]);
}

#[test]
fn a_stale_read_must_return_a_past_state_at_an_allowed_revision() {
    let base = || Script::default().put((0, 10), "k", "a", (1, 1, 1)).put((20, 30), "k", "b", (2, 1, 2));
    let stale = |least, revision, found| {
        let get = Get { consistency: Consistency::Stale, min_revision: least, ..get("k") };
        base().get_as((90, 91), get, revision, found)
    };
    assert_detects(stale(None, 0, None), stale(Some(1), 0, None), ViolationKind::WentBack, &[2]);
    assert_detects(stale(None, 1, record("a", 1, 1, 1)), stale(None, 1, None), ViolationKind::LostWrite, &[0, 2]);
    // A stale read can't see the future: every write that it reflects was sent before it returned.
    let future = |called| {
        let get = Get { consistency: Consistency::Stale, ..get("l") };
        Script::default().get_as((0, 10), get, 1, None).put((called, 90), "k", "a", (1, 1, 1))
    };
    assert_detects(future(5), future(11), ViolationKind::SeenTooEarly, &[0, 1]);
    let past = |revision| {
        let get = Get { at_revision: Some(1), ..get("k") };
        base().get_as((90, 91), get, revision, record("a", 1, 1, 1))
    };
    assert_detects(past(1), past(2), ViolationKind::WrongAnswer, &[2]);
}

fn page(continues: Option<u64>) -> Action {
    Action::List(List { prefix: "p".into(), limit: 1, continues, ..List::default() })
}

fn listed(key: &str, revision: u64) -> ListedRecord {
    let value = format!("v{key}");
    let key = key.to_owned();
    ListedRecord { key, value, mod_revision: revision, create_revision: revision, version: 1 }
}

fn page_answer(revision: u64, count: u64, records: Vec<ListedRecord>, more: bool) -> Response {
    Response::List(ListResponse { revision, staleness_ms: None, count, records, more })
}

#[test]
fn a_listing_whose_pages_mix_revisions_is_a_violation() {
    let base = || {
        let script = Script::default().put((0, 10), "p1", "vp1", (1, 1, 1)).put((11, 20), "p2", "vp2", (2, 2, 1));
        script.put((60, 70), "p3", "vp3", (3, 3, 1))
    };
    let first = || base().done(30, 40, page(None), page_answer(2, 2, vec![listed("p1", 1)], true));
    let right = || first().done(80, 90, page(Some(3)), page_answer(2, 2, vec![listed("p2", 2)], false));
    // The second page has another revision; a page has a key that was written later; a page omits an existing key.
    let other = first().done(80, 90, page(Some(3)), page_answer(3, 2, vec![listed("p2", 2)], false));
    assert_detects(right(), other, ViolationKind::MixedPage, &[3, 4]);
    let mixed = base().done(30, 50, page(None), page_answer(2, 2, vec![listed("p1", 1)], true));
    let later = mixed.clone().done(80, 90, page(Some(3)), page_answer(2, 2, vec![listed("p3", 3)], false));
    assert_violation(&later, ViolationKind::MixedPage, &[1, 4]);
    let missing = base().done(30, 40, page(None), page_answer(2, 1, vec![listed("p2", 2)], false));
    assert_violation(&missing, ViolationKind::MixedPage, &[0, 3]);
    // A repeated key, a wrong count, and a page that continues an operation other than a listing.
    let twice = first().done(80, 90, page(Some(3)), page_answer(2, 2, vec![listed("p1", 1)], false));
    assert_violation(&twice, ViolationKind::MixedPage, &[3, 4]);
    assert_violation(
        &base().done(30, 40, page(None), page_answer(2, 1, vec![listed("p1", 1)], true)),
        ViolationKind::MixedPage,
        &[3],
    );
    assert_violation(
        &base().done(30, 40, page(Some(0)), page_answer(2, 0, vec![], false)),
        ViolationKind::Undecided,
        &[3],
    );
}

#[test]
fn a_history_without_revisions_is_checked_by_searching_for_a_linearization() {
    let plain = |value: &str| Some(Record { value: value.into(), ..Record::default() });
    let put = |script: Script, times: (u64, u64), value: &str| {
        script.done(times.0, times.1, put("k", value), Response::Put(PutResponse::default()))
    };
    let get = |script: Script, times: (u64, u64), record| {
        script.done(
            times.0,
            times.1,
            Action::Get(get("k")),
            Response::Get(GetResponse { record, ..GetResponse::default() }),
        )
    };
    let base = || put(put(Script::default(), (0, 10), "a"), (5, 30), "b");
    let read = |second: &str| get(get(base(), (12, 20), plain("b")), (40, 50), plain(second));
    assert_detects(read("b"), read("a"), ViolationKind::WrongAnswer, &[1, 3]);
    // The put of unknown outcome explains one change, and no second one.
    let unknown = |last: &str| {
        let script = put(Script::default().unknown(0, self::put("k", "u")), (5, 10), "a");
        get(get(get(script, (12, 20), plain("a")), (30, 40), plain("u")), (50, 60), plain(last))
    };
    let judged = check_history(&unknown("a").0);
    assert_eq!(check_history(&unknown("u").0).verdict, Verdict::Right);
    assert_eq!(judged.verdict, Verdict::Violated, "{judged:#?}");
    assert!(judged.summary.keys_by_search == 1 && judged.summary.search_tried > 0);
}

#[test]
fn a_search_that_reaches_its_limit_is_undecided() {
    // Many concurrent writes without revisions, and a read of a value that none wrote: every order would have to be
    // tried.
    let mut script = Script::default();
    for value in 0..40 {
        script = script.done(0, 100, put("k", &value.to_string()), Response::Put(PutResponse::default()));
    }
    let answer =
        GetResponse { record: Some(Record { value: "x".into(), ..Record::default() }), ..GetResponse::default() };
    let script = script.done(0, 100, Action::Get(get("k")), Response::Get(answer));
    let result = check_history(&script.0);
    assert_eq!(result.verdict, Verdict::Undecided, "{:#?}", result.violations);
    assert!(result.summary.search_tried >= search::TRIED_MAX);
}

#[test]
fn an_ambiguous_or_invalid_history_is_undecided() {
    let doubled = Script::default().unknown(0, put("k", "a")).unknown(0, put("k", "a"));
    let seen = doubled.get((10, 20), "k", 1, record("a", 1, 1, 1));
    assert_violation(&seen, ViolationKind::Undecided, &[0, 2]);
    let mut twice = Script::default().unknown(0, put("k", "a")).unknown(0, put("k", "b"));
    twice.0[1].id = 0;
    assert_eq!(check_history(&twice.0).verdict, Verdict::Undecided);
    let mut backwards = Script::default().get((10, 20), "k", 1, None);
    backwards.0[0].returned = Some(ms(5));
    assert_eq!(check_history(&backwards.0).verdict, Verdict::Undecided);
}

#[test]
fn the_list_of_violations_is_truncated_but_all_are_counted() {
    let mut script = Script::default();
    for at in 0..50 {
        script = script.get((at * 10, at * 10 + 5), "k", 50 - at, None);
    }
    let result = check_history(&script.0);
    assert_eq!((result.violations.len(), result.violations_total), (VIOLATIONS_MAX, 49));
}
