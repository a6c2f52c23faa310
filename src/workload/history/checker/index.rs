//! Finds the revision at which each operation took effect, as far as the responses show.
//!
//! A successful operation names its revision. An operation with unknown outcome gets its revision from a read that saw
//! its value. Two changes at one revision, or one operation at two revisions, are a violation, and the offending
//! operation is excluded from later checks.

use std::collections::{HashMap, HashSet};

use super::super::{Action, DeleteResponse, Operation, Outcome, Put, Response, Txn, TxnOp, TxnResponse, TxnResult};
use super::step::{ObservedRecord, Position, change_at, state_at};
use super::{Violation, ViolationKind};

/// What the responses show about one operation.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OperationInfo {
    /// Its position in the total order.
    pub(super) position: Option<Position>,
    /// For a transaction, whether its success branch ran.
    pub(super) succeeded: bool,
    /// Its position contradicts another operation, so later checks skip it.
    pub(super) broken: bool,
}

/// Whether a value was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteStatus {
    Written,
    /// The outcome of the write is unknown.
    Unknown,
    /// The write was rejected, or its condition failed, or its branch did not run.
    NotWritten,
}

#[derive(Debug, Clone, Copy)]
struct ValueWriter {
    operation: usize,
    succeeded: bool,
    written: WriteStatus,
    /// Another operation writes the same value.
    is_duplicate: bool,
}

/// All operations with their positions.
pub(super) struct Index<'a> {
    pub(super) operations: &'a [Operation],
    /// All keys, in order.
    pub(super) keys: Vec<&'a str>,
    numbers: HashMap<&'a str, usize>,
    pub(super) known: Vec<OperationInfo>,
    /// For each revision whose writer is known, the index of that operation.
    pub(super) changes: HashMap<u64, usize>,
    writers: HashMap<(usize, &'a str), ValueWriter>,
    pub(super) violations: Vec<Violation>,
}

impl<'a> Index<'a> {
    pub(super) fn new(operations: &'a [Operation]) -> Self {
        let keys: HashSet<&str> = operations.iter().flat_map(keys_of).collect();
        let mut keys: Vec<&str> = keys.into_iter().collect();
        keys.sort_unstable();
        let numbers = keys.iter().enumerate().map(|(number, key)| (*key, number)).collect();
        let mut index = Self {
            operations,
            keys,
            numbers,
            known: vec![OperationInfo::default(); operations.len()],
            changes: HashMap::new(),
            writers: HashMap::new(),
            violations: Vec::new(),
        };
        for at in 0..operations.len() {
            index.locate_by_response(at);
            index.note_values(at);
        }
        for at in 0..operations.len() {
            index.locate_by_records(at);
        }
        index
    }

    pub(super) fn number(&self, key: &str) -> Option<usize> {
        self.numbers.get(key).copied()
    }

    /// Whether no operation is known to have this revision.
    pub(super) fn is_free(&self, revision: u64) -> bool {
        !self.changes.contains_key(&revision)
    }

    pub(super) fn name(&self, key: usize) -> &'a str {
        self.keys.get(key).copied().unwrap_or_default()
    }

    fn locate_by_response(&mut self, at: usize) {
        let operation = &self.operations[at];
        let Some(answer) = operation.response() else { return };
        self.known[at].succeeded = matches!(answer, Response::Txn(TxnResult { succeeded: true, .. }));
        let Some(revision) = answer.revision() else { return };
        if !changed(answer) {
            self.known[at].position = Some(state_at(revision));
            return;
        }
        if let Some(other) = self.changes.insert(revision, at) {
            self.changes.insert(revision, other);
            self.known[at].broken = true;
            let other = &self.operations[other];
            let message = format!(
                "{operation} and {other} both reported creating revision {revision}; each change has its own \
                 revision, so one of the two is lost"
            );
            let key = keys_of(operation).next();
            self.violations.push(Violation::new(ViolationKind::RevisionTwice, key, message, [operation, other]));
        } else {
            self.known[at].position = Some(change_at(revision));
        }
    }

    /// Records the operation as the writer of its values.
    fn note_values(&mut self, at: usize) {
        let operation = &self.operations[at];
        let executed = |succeeded: bool| match &operation.outcome {
            Outcome::Done(Response::Failed(_)) | Outcome::Refused(_) => WriteStatus::NotWritten,
            Outcome::Done(Response::Txn(answer)) if answer.succeeded != succeeded => WriteStatus::NotWritten,
            Outcome::Done(_) => WriteStatus::Written,
            Outcome::Unknown(_) => WriteStatus::Unknown,
        };
        match &operation.action {
            Action::Put(Put { key, value, .. }) => self.note_value(at, key, value, true, executed(true)),
            Action::Txn(txn) => {
                for (succeeded, branch) in [(true, &txn.success), (false, &txn.failure)] {
                    for op in branch {
                        if let TxnOp::Put { key, value } = op {
                            self.note_value(at, key, value, succeeded, executed(succeeded));
                        }
                    }
                }
            }
            Action::Delete(_) | Action::Get(_) | Action::List(_) => {}
        }
    }

    fn note_value(&mut self, operation: usize, key: &'a str, value: &'a str, succeeded: bool, written: WriteStatus) {
        let Some(key) = self.number(key) else { return };
        let new = ValueWriter { operation, succeeded, written, is_duplicate: false };
        self.writers.entry((key, value)).and_modify(|writer| writer.is_duplicate = true).or_insert(new);
    }

    /// Derives the positions of writes from the records in an operation's response.
    fn locate_by_records(&mut self, at: usize) {
        let operation = &self.operations[at];
        match (&operation.action, operation.response()) {
            (Action::Get(get), Some(Response::Get(answer))) => {
                if let Some(record) = &answer.record {
                    self.locate_by_record(at, &get.key, record.into());
                }
            }
            (Action::List(_), Some(Response::List(answer))) => {
                answer.records.iter().for_each(|listed| self.locate_by_record(at, &listed.key, listed.into()));
            }
            (Action::Txn(txn), Some(Response::Txn(answer))) => {
                for (op, response) in executed_ops(txn, answer) {
                    if let TxnResponse::Get { record: Some(record) } = response {
                        self.locate_by_record(at, op.key(), record.into());
                    }
                }
            }
            _ => {}
        }
    }

    fn locate_by_record(&mut self, at: usize, key: &'a str, observed: ObservedRecord<'a>) {
        let (Some(number), Some(revision)) = (self.number(key), observed.mod_revision) else { return };
        if let Some(writer) = self.changes.get(&revision) {
            if !writes(&self.operations[*writer], self.known[*writer].succeeded, key, observed.value) {
                let reader = &self.operations[at];
                let other = &self.operations[*writer];
                let message = format!(
                    "{reader} found {:?} of revision {revision}, but that revision was created by {other}, which did not write \
                     it",
                    observed.value
                );
                self.broken(ViolationKind::Phantom, at, key, message, *writer);
            }
            return;
        }
        let reader = &self.operations[at];
        let found = format!("{reader} found {:?} of revision {revision}", observed.value);
        let Some(writer) = self.writers.get(&(number, observed.value)).copied() else {
            self.broken(ViolationKind::Phantom, at, key, format!("{found}, which no operation wrote"), at);
            return;
        };
        let other = &self.operations[writer.operation];
        let known = self.known[writer.operation];
        match (writer.written, known.position) {
            _ if writer.is_duplicate => {
                let message = format!("{found}, and more than one operation writes that value, like {other}");
                self.broken(ViolationKind::Undecided, at, key, message, writer.operation);
            }
            (WriteStatus::NotWritten, _) => {
                let message = format!("{found}, but its writer {other} was rejected, so the value must never appear");
                self.broken(ViolationKind::Phantom, at, key, message, writer.operation);
            }
            (WriteStatus::Written | WriteStatus::Unknown, Some(position)) => {
                let message = format!(
                    "{found}, but its writer {other} was applied at revision {}; a write may be applied only once",
                    position / 2
                );
                self.broken(ViolationKind::AppliedTwice, at, key, message, writer.operation);
            }
            (WriteStatus::Written | WriteStatus::Unknown, None) => {
                self.changes.insert(revision, writer.operation);
                self.known[writer.operation].position = Some(change_at(revision));
                self.known[writer.operation].succeeded = writer.succeeded;
            }
        }
    }

    /// Reports an operation whose response is impossible, and excludes it from later checks.
    fn broken(&mut self, kind: ViolationKind, at: usize, key: &str, message: String, other: usize) {
        self.known[at].broken = true;
        let involved = [&self.operations[at], &self.operations[other]];
        self.violations.push(Violation::new(kind, Some(key), message, involved));
    }
}

/// Whether a response reports a change.
fn changed(answer: &Response) -> bool {
    match answer {
        Response::Put(_) => true,
        Response::Delete(DeleteResponse { deleted, .. }) => *deleted,
        Response::Txn(answer) => answer.responses.iter().any(|response| match response {
            TxnResponse::Put { .. } => true,
            TxnResponse::Delete { deleted } => *deleted,
            TxnResponse::Get { .. } => false,
        }),
        Response::Failed(_) | Response::Get(_) | Response::List(_) => false,
    }
}

/// The operations of the branch that was taken, with their responses.
pub(super) fn executed_ops<'a>(
    txn: &'a Txn,
    answer: &'a TxnResult,
) -> impl Iterator<Item = (&'a TxnOp, &'a TxnResponse)> + use<'a> {
    let branch = if answer.succeeded { &txn.success } else { &txn.failure };
    branch.iter().zip(&answer.responses)
}

/// Whether an operation writes this value to this key.
fn writes(operation: &Operation, succeeded: bool, key: &str, value: &str) -> bool {
    match &operation.action {
        Action::Put(put) => put.key == key && put.value == value,
        Action::Txn(txn) => {
            let branch = if succeeded { &txn.success } else { &txn.failure };
            let writes = |op: &TxnOp| matches!(op, TxnOp::Put { key: k, value: v } if k == key && v == value);
            branch.iter().any(writes)
        }
        Action::Delete(_) | Action::Get(_) | Action::List(_) => false,
    }
}

/// The keys in an operation's request and response.
pub(super) fn keys_of(operation: &Operation) -> Box<dyn Iterator<Item = &str> + '_> {
    match &operation.action {
        Action::Put(put) => Box::new(std::iter::once(put.key.as_str())),
        Action::Delete(delete) => Box::new(std::iter::once(delete.key.as_str())),
        Action::Get(get) => Box::new(std::iter::once(get.key.as_str())),
        Action::List(_) => match operation.response() {
            Some(Response::List(answer)) => Box::new(answer.records.iter().map(|record| record.key.as_str())),
            _ => Box::new(std::iter::empty()),
        },
        Action::Txn(txn) => {
            let compared = txn.compare.iter().map(|compare| compare.key.as_str());
            let ops = txn.success.iter().chain(&txn.failure);
            Box::new(compared.chain(ops.map(TxnOp::key)))
        }
    }
}
