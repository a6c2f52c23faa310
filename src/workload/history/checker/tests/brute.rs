//! A brute-force reference checker. It tries every order that real time allows, with every operation of unknown outcome
//! applied or not, at every revision.
//!
//! It is written independently of the real checker, and is practical only for a handful of operations.

use std::collections::BTreeMap;

use super::super::super::*;
use super::super::order::is_fresh;

/// Key to value, mod revision, create revision and version.
type Store = BTreeMap<String, (String, u64, u64, u64)>;

/// Whether any order explains all responses.
pub(super) fn explained(operations: &[Operation]) -> bool {
    let relevant = |operation: &&Operation| match operation.outcome {
        Outcome::Done(_) => true,
        Outcome::Unknown(_) => operation.action.writes(),
        Outcome::Refused(_) => false,
    };
    let left: Vec<&Operation> = operations.iter().filter(relevant).collect();
    let reported: Vec<u64> = left.iter().filter_map(|operation| operation.response()?.revision()).collect();
    let most = reported.iter().max().copied().unwrap_or(0);
    let revisions_match = left.iter().all(|operation| has_requested_revision(operation));
    revisions_match && has_valid_order(&left, &Store::new(), 0, most)
}

/// Whether the revision of a read satisfies its `min_revision` and `at_revision`.
fn has_requested_revision(operation: &Operation) -> bool {
    let (Some(freshness), Some(Response::Get(answer))) = (operation.action.freshness(), operation.response()) else {
        return true;
    };
    let revision = answer.revision.unwrap();
    freshness.min_revision.is_none_or(|least| revision >= least)
        && freshness.at_revision.is_none_or(|at| revision == at)
}

/// The earliest time at which an operation can take effect.
fn called(operation: &Operation) -> u64 {
    match operation.action.freshness() {
        _ if is_fresh(operation) => operation.called,
        Some(Freshness { max_staleness_ms: Some(bound), .. }) => operation.called.saturating_sub(bound * 1_000_000),
        _ => 0,
    }
}

fn has_valid_order(left: &[&Operation], store: &Store, current: u64, most: u64) -> bool {
    if left.iter().all(|operation| operation.returned.is_none()) {
        return true;
    }
    let first_return = left.iter().filter_map(|operation| operation.returned).min().unwrap();
    (0..left.len()).any(|at| {
        let operation = left[at];
        if called(operation) > first_return {
            return false;
        }
        let rest: Vec<&Operation> = left.iter().filter(|other| other.id != operation.id).copied().collect();
        let reported = operation.response().and_then(Response::revision);
        // Writers outside the history may use up revisions in between.
        let revisions = reported.map_or_else(|| current + 1..=most, |reported| reported..=reported);
        revisions.into_iter().any(|revision| {
            let Some((after, changed)) = applied(operation, store, revision) else { return false };
            let fits = if changed { revision > current } else { revision >= current };
            fits && has_valid_order(&rest, &after, revision, most)
        })
    })
}

/// Applies an operation at a revision. Returns the new store and whether it changed; `None` if the response does not
/// fit.
fn applied(operation: &Operation, store: &Store, revision: u64) -> Option<(Store, bool)> {
    let mut after = store.clone();
    let answer = operation.response();
    let current = |key: &str| store.get(key);
    let at = |key: &str| current(key).map(|record| record.1);
    let done = match (&operation.action, answer) {
        (Action::Put(put), _) => {
            let holds = put.if_revision.is_none_or(|wanted| at(&put.key) == Some(wanted))
                && !(put.if_absent && current(&put.key).is_some());
            match answer {
                Some(Response::Failed(failed)) => !holds && failed.mod_revision == at(&put.key),
                Some(Response::Put(reported)) => {
                    set(&mut after, &put.key, &put.value, revision);
                    let (_, _, create, version) = after[&put.key];
                    holds && (reported.create_revision, reported.version) == (Some(create), Some(version))
                }
                _ => {
                    set(&mut after, &put.key, &put.value, revision);
                    holds
                }
            }
        }
        (Action::Delete(delete), _) => {
            let holds = delete.if_revision.is_none_or(|wanted| at(&delete.key) == Some(wanted));
            match answer {
                Some(Response::Failed(failed)) => !holds && failed.mod_revision == at(&delete.key),
                Some(Response::Delete(reported)) => holds && after.remove(&delete.key).is_some() == reported.deleted,
                // A delete with unknown outcome that deletes nothing equals one that was never applied.
                _ => holds && after.remove(&delete.key).is_some(),
            }
        }
        (Action::Get(get), Some(Response::Get(reported))) => {
            matches_record(current(&get.key), reported.record.as_ref())
        }
        (Action::Txn(txn), _) => return applied_txn(txn, answer, &after, revision),
        other => panic!("not generated by these tests: {other:?}"),
    };
    let changed = after != *store;
    done.then_some((after, changed))
}

fn applied_txn(txn: &Txn, answer: Option<&Response>, store: &Store, revision: u64) -> Option<(Store, bool)> {
    let mut after = store.clone();
    let holds = |compare: &Compare| {
        let record = store.get(&compare.key);
        let property = match compare.target {
            Target::ModRevision => record.map_or(0, |record| record.1),
            Target::Version => record.map_or(0, |record| record.3),
            other => panic!("not generated by these tests: {other:?}"),
        };
        let Operand::Number(operand) = compare.value else { panic!("not generated by these tests") };
        compare.op.holds(property.cmp(&operand))
    };
    let succeeded = txn.compare.iter().all(holds);
    let reported = match answer {
        Some(Response::Txn(reported)) => Some(reported),
        _ => None,
    };
    if reported.is_some_and(|reported| reported.succeeded != succeeded) {
        return None;
    }
    let branch = if succeeded { &txn.success } else { &txn.failure };
    for (at, op) in branch.iter().enumerate() {
        let response = reported.map(|reported| &reported.responses[at]);
        let fits = match (op, response) {
            (TxnOp::Put { key, value }, response) => {
                set(&mut after, key, value, revision);
                let (_, _, create, count) = after[key];
                match response {
                    Some(TxnResponse::Put { create_revision, version }) => {
                        (*create_revision, *version) == (Some(create), Some(count))
                    }
                    _ => true,
                }
            }
            (TxnOp::Delete { key }, Some(TxnResponse::Delete { deleted })) => after.remove(key).is_some() == *deleted,
            (TxnOp::Delete { key }, _) => {
                after.remove(key);
                true
            }
            (TxnOp::Get { key }, Some(TxnResponse::Get { record })) => matches_record(after.get(key), record.as_ref()),
            (TxnOp::Get { .. }, _) => true,
        };
        if !fits {
            return None;
        }
    }
    let changed = after != *store;
    Some((after, changed))
}

fn set(store: &mut Store, key: &str, value: &str, revision: u64) {
    let (create, version) = store.get(key).map_or((revision, 1), |record| (record.2, record.3 + 1));
    store.insert(key.to_owned(), (value.to_owned(), revision, create, version));
}

fn matches_record(record: Option<&(String, u64, u64, u64)>, reported: Option<&Record>) -> bool {
    match (record, reported) {
        (None, None) => true,
        (Some((value, modified, created, version)), Some(reported)) => {
            let numbers = (reported.mod_revision, reported.create_revision, reported.version);
            reported.value == *value && numbers == (Some(*modified), Some(*created), Some(*version))
        }
        _ => false,
    }
}
