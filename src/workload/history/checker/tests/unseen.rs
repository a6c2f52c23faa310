//! Tests of unobserved operations with unknown outcome, which may have been applied and sometimes must have been.

use super::*;

fn put_op(key: &str, value: &str) -> TxnOp {
    TxnOp::Put { key: key.into(), value: value.into() }
}

fn get_op(key: &str) -> TxnOp {
    TxnOp::Get { key: key.into() }
}

fn compare(key: &str, target: Target, op: Comparison, value: Operand) -> Compare {
    Compare { key: key.into(), target, op, value }
}

/// From a recording with paused nodes: an old, unobserved put must be linearized between two writes. Directly before
/// the second is a transaction that read the key, but whose response was lost.
#[test]
fn an_unobserved_put_may_precede_a_transaction_whose_read_result_was_lost() {
    let base = || {
        let mut script = Script::default().unknown(1, put("k", "unseen"));
        for (revision, version) in (1780..=1783).zip(1..) {
            let at = 10 * version;
            script = script.put((at, at + 5), "k", &format!("v{version}"), (revision, 1780, version));
        }
        for revision in [1784, 1785, 1786, 1787, 1789, 1792, 1793, 1794] {
            script = script.put((50, 90), &format!("other{revision}"), "o", (revision, revision, 1));
        }
        let delete = TxnOp::Delete { key: "m".into() };
        let reads = txn(vec![put_op("l", "read"), delete, get_op("l"), get_op("k"), get_op("m")]);
        let script = script.unknown(60, reads).get((100, 110), "l", 1796, record("read", 1796, 1796, 1));
        script.unknown(60, txn(vec![get_op("k"), put_op("k", "late"), put_op("n", "late")]))
    };
    let seen = |version| base().get((120, 130), "k", 1797, record("late", 1797, 1780, version));
    assert_detects(seen(6), seen(7), ViolationKind::AppliedTwice, &[15, 16]);
    assert_eq!(check_history(&seen(5).0).verdict, Verdict::Right);
    // A read that returns the old value at that revision leaves no revision for the unobserved put.
    let stale = Get { consistency: Consistency::Stale, ..get("k") };
    let script = seen(6).get_as((140, 150), stale, 1796, record("v4", 1783, 1780, 4));
    assert_eq!(check_history(&script.0).verdict, Verdict::Violated);
}

#[test]
fn a_value_comparison_distinguishes_unobserved_puts() {
    let greater = |than: &str| {
        let compare = vec![compare("k", Target::Value, Comparison::Greater, Operand::Text(than.into()))];
        Action::Txn(Txn { compare, success: vec![put_op("l", "x")], failure: Vec::new() })
    };
    let history = |than| {
        let script = Script::default().put((0, 10), "k", "b", (1, 1, 1));
        let script = script.unknown(11, put("k", "a")).unknown(12, put("k", "z"));
        let responses = vec![TxnResponse::Put { create_revision: Some(3), version: Some(1) }];
        let answer = Response::Txn(TxnResult { revision: Some(3), succeeded: true, responses });
        script.done(20, 30, greater(than), answer)
    };
    assert_detects(history("m"), history("zz"), ViolationKind::WrongAnswer, &[0, 3]);
}

#[test]
fn an_unobserved_put_can_explain_a_failed_transaction_with_several_comparisons() {
    let version_one = |key| compare(key, Target::Version, Comparison::Equal, Operand::Number(1));
    let both = || Action::Txn(Txn { compare: vec![version_one("k"), version_one("l")], ..Txn::default() });
    let failed = Response::Txn(TxnResult { revision: Some(3), succeeded: false, responses: Vec::new() });
    let base = || Script::default().put((0, 5), "k", "a", (1, 1, 1)).put((6, 10), "l", "a", (2, 2, 1));
    let history = |script: Script| script.done(20, 30, both(), failed.clone()).delete((40, 50), "k", 4, true);
    assert_detects(
        history(base().unknown(11, put("k", "u"))),
        history(base().refused(11, 12, put("k", "u"))),
        ViolationKind::WrongAnswer,
        &[3],
    );
}

#[test]
fn an_unobserved_transaction_runs_at_most_one_branch() {
    let compare = vec![compare("k", Target::Version, Comparison::Equal, Operand::Number(1))];
    let branches = Txn { compare, success: vec![put_op("k", "yes")], failure: vec![put_op("k", "no")] };
    let base = || Script::default().put((0, 5), "k", "a", (1, 1, 1)).unknown(6, Action::Txn(branches.clone()));
    let with_version = |version| base().put((20, 30), "k", "b", (4, 1, version));
    assert_eq!(check_history(&with_version(2).0).verdict, Verdict::Right);
    assert_detects(with_version(3), with_version(4), ViolationKind::AppliedTwice, &[0, 2]);
}

#[test]
fn a_failed_conditional_put_that_reports_the_expected_mod_revision_is_a_violation() {
    let verdict = |if_revision| {
        let put_if = Put { key: "k".into(), value: "b".into(), if_revision: Some(if_revision), if_absent: false };
        let failed = Response::Failed(FailedResponse { revision: Some(3), mod_revision: Some(3) });
        check_history(&Script::default().unknown(0, put("k", "a")).done(10, 20, Action::Put(put_if), failed).0).verdict
    };
    assert_eq!((verdict(2), verdict(3)), (Verdict::Right, Verdict::Violated));
}
