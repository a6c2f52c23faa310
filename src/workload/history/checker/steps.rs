//! Splits operations into per-key steps.
//!
//! Everything that a response says about a key becomes part of a step for that key. Listings (`pages`) and failed
//! comparisons over several keys (`chain::compares`) are handled separately.

use super::super::{
    Action, Delete, DeleteResponse, FailedResponse, Operation, Outcome, Put, PutResponse, Response, Txn, TxnOp,
    TxnResponse, TxnResult,
};
use super::index::{Index, executed_ops};
use super::order::is_fresh;
use super::step::{Change, Observation, ObservedRecord, Step};

/// The steps of one key.
#[derive(Debug, Default)]
pub(super) struct KeySteps<'a> {
    /// Steps with a known position.
    pub(super) positioned: Vec<Step<'a>>,
    /// Steps that took effect at an unknown position.
    pub(super) unpositioned: Vec<Step<'a>>,
    /// Steps with unknown outcome that were never observed.
    pub(super) unknown: Vec<Step<'a>>,
}

/// The steps of all keys, by their numbers.
pub(super) fn of_all_keys<'a>(index: &Index<'a>) -> Vec<KeySteps<'a>> {
    let mut keys: Vec<KeySteps<'a>> = Vec::new();
    keys.resize_with(index.keys.len(), KeySteps::default);
    for (at, operation) in index.operations.iter().enumerate() {
        if index.known[at].broken {
            continue;
        }
        let unplaced = index.known[at].position.is_none();
        match &operation.outcome {
            Outcome::Refused(_) => {}
            Outcome::Unknown(_) if unplaced => unknown_steps(index, at, &mut keys),
            Outcome::Unknown(_) | Outcome::Done(_) => {
                for (key, step) in known_steps(index, at) {
                    let Some(key) = index.number(key) else { continue };
                    let steps = if unplaced { &mut keys[key].unpositioned } else { &mut keys[key].positioned };
                    steps.push(step);
                }
            }
        }
    }
    keys
}

/// A step without observations or a change.
pub(super) fn empty_step<'a>(index: &Index<'a>, at: usize) -> Step<'a> {
    let operation = &index.operations[at];
    let called = if is_fresh(operation) { operation.called } else { 0 };
    Step {
        operation: at,
        called,
        returned: operation.returned,
        position: index.known[at].position,
        before: Vec::new(),
        change: None,
        after: Vec::new(),
    }
}

/// The steps of an operation that took effect, as shown by its response or by a read of its value.
fn known_steps<'a>(index: &Index<'a>, at: usize) -> Vec<(&'a str, Step<'a>)> {
    let operation: &'a Operation = &index.operations[at];
    let mut step = empty_step(index, at);
    match (&operation.action, operation.response()) {
        (Action::Put(put), result) => {
            step.before.extend(condition(put.if_revision, put.if_absent, result));
            match result {
                Some(Response::Failed(_)) => {}
                Some(Response::Put(PutResponse { revision: Some(revision), create_revision, version })) => {
                    observe_put(&mut step, &put.value, *revision, *create_revision, *version);
                    step.change = Some(Change::Put(&put.value));
                }
                _ => step.change = Some(Change::Put(&put.value)),
            }
            vec![(&put.key, step)]
        }
        (Action::Delete(delete), result) => {
            step.before.extend(condition(delete.if_revision, false, result));
            if let Some(Response::Delete(DeleteResponse { deleted, .. })) = result {
                step.before.push(Observation::Exists(*deleted));
                step.change = deleted.then_some(Change::Delete);
            }
            vec![(&delete.key, step)]
        }
        (Action::Get(get), Some(Response::Get(result))) => {
            step.before.push(Observation::Is(result.record.as_ref().map(Into::into)));
            vec![(&get.key, step)]
        }
        (Action::Txn(txn), result) => {
            let result = match result {
                Some(Response::Txn(result)) => Some(result),
                _ => None,
            };
            txn_steps(txn, index.known[at].succeeded, result, &step)
        }
        // `pages` splits listings into steps, because that needs the earlier pages.
        (Action::Get(_) | Action::List(_), _) => Vec::new(),
    }
}

/// The record in a put's response also implies something about the previous record.
fn observe_put<'a>(
    step: &mut Step<'a>,
    value: &'a str,
    revision: u64,
    create_revision: Option<u64>,
    version: Option<u64>,
) {
    step.before.push(Observation::Before { create_revision, version });
    step.after.push(Observation::Is(Some(ObservedRecord {
        value,
        mod_revision: Some(revision),
        create_revision,
        version,
    })));
}

/// The observations that the precondition of a put or delete makes about the previous state.
fn condition<'a>(if_revision: Option<u64>, if_absent: bool, result: Option<&Response>) -> Vec<Observation<'a>> {
    let Some(Response::Failed(FailedResponse { revision, mod_revision })) = result else {
        let revision = if_revision.filter(|_| !if_absent).map(|revision| Observation::At(Some(revision)));
        return if_absent.then_some(Observation::Exists(false)).into_iter().chain(revision).collect();
    };
    // Check the response's mod revision first: it may fix an unknown revision that the failed condition depends on.
    let refused = if if_absent { Some(Observation::Exists(true)) } else { if_revision.map(Observation::NotAt) };
    revision.map(|_| Observation::At(*mod_revision)).into_iter().chain(refused).collect()
}

/// The steps of a transaction whose branch is known. `result` is `None` if only a read revealed that it was applied.
fn txn_steps<'a>(
    txn: &'a Txn,
    succeeded: bool,
    result: Option<&'a TxnResult>,
    empty: &Step<'a>,
) -> Vec<(&'a str, Step<'a>)> {
    let mut steps: Vec<(&'a str, Step<'a>)> = Vec::new();
    let step_index = |steps: &mut Vec<(&'a str, Step<'a>)>, key: &'a str| {
        let found = steps.iter().position(|(known, _)| *known == key);
        found.unwrap_or_else(|| {
            steps.push((key, empty.clone()));
            steps.len() - 1
        })
    };
    // If several comparisons do not all hold, it is unknown which one failed.
    if succeeded || txn.compare.len() == 1 {
        for compare in &txn.compare {
            let at = step_index(&mut steps, &compare.key);
            steps[at].1.before.push(Observation::Compared(compare, succeeded));
        }
    }
    let branch = if succeeded { &txn.success } else { &txn.failure };
    let responses = result.into_iter().flat_map(|result| executed_ops(txn, result)).map(|(_, response)| Some(response));
    for (op, response) in branch.iter().zip(responses.chain(std::iter::repeat(None))) {
        let at = step_index(&mut steps, op.key());
        let step = &mut steps[at].1;
        match (op, response) {
            (TxnOp::Get { .. }, Some(TxnResponse::Get { record })) => {
                let seen = Observation::Is(record.as_ref().map(Into::into));
                if step.change.is_some() { step.after.push(seen) } else { step.before.push(seen) }
            }
            (TxnOp::Put { value, .. }, response) => {
                if let (Some(TxnResponse::Put { create_revision, version }), Some(revision)) =
                    (response, result.and_then(|result| result.revision))
                {
                    observe_put(step, value, revision, *create_revision, *version);
                }
                step.change = Some(Change::Put(value));
            }
            (TxnOp::Delete { .. }, Some(TxnResponse::Delete { deleted })) => {
                step.before.push(Observation::Exists(*deleted));
                step.change = deleted.then_some(Change::Delete);
            }
            // The key may be absent, in which case the delete has no effect.
            (TxnOp::Delete { .. }, _) => step.change = Some(Change::Delete),
            (TxnOp::Get { .. }, _) => {}
        }
    }
    steps
}

/// The steps that an unobserved operation would have if it was applied. Each key is checked separately.
fn unknown_steps<'a>(index: &Index<'a>, at: usize, keys: &mut [KeySteps<'a>]) {
    let operation: &'a Operation = &index.operations[at];
    let mut add = |key: &str, step: Step<'a>| {
        if let Some(key) = index.number(key) {
            keys[key].unknown.push(step);
        }
    };
    let empty = empty_step(index, at);
    match &operation.action {
        Action::Put(Put { key, value, if_revision, if_absent }) => {
            let before = condition(*if_revision, *if_absent, None).into_iter().collect();
            add(key, Step { before, change: Some(Change::Put(value)), ..empty });
        }
        Action::Delete(Delete { key, if_revision }) => {
            let before = condition(*if_revision, false, None).into_iter().collect();
            add(key, Step { before, change: Some(Change::Delete), ..empty });
        }
        Action::Txn(txn) => {
            for succeeded in [true, false] {
                let steps = txn_steps(txn, succeeded, None, &empty);
                steps.into_iter().filter(|(_, step)| step.change.is_some()).for_each(|(key, step)| add(key, step));
            }
        }
        Action::Get(_) | Action::List(_) => {}
    }
}
