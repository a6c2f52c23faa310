//! A read matches the reference at the revision that it names, and that revision is as fresh as requested.
//!
//! A linearizable read is at least at the newest revision acknowledged before it was sent. A bounded read is at least
//! at the revision acknowledged that long before, and a read with `min_revision` at that. Writes are ordered by
//! revision, each above all revisions known when it was sent. Together this proves linearizability, and strict
//! serializability of transactions and listings, without a search. `workload::history` checks single keys again without
//! the revisions. The order among stale reads is not promised and not checked.

use quorate::internals::node::Consistency;
use quorate::internals::state::{Record, TxnOp};
use quorate::internals::workload::history::{
    self, Action, FailureCause, Get, GetResponse, Operation, Outcome, Put, PutResponse, Response, Verdict,
};
use quorate::types::Revision;

use super::Violation;
use super::acknowledged::Acknowledged;
use super::reference::Reference;
use crate::sim::clients::{End, Op, OpKind, PLAIN, ReadScope, everything, min_revision};

#[derive(Default)]
pub(super) struct Reads {
    count: u64,
    history: Vec<Operation>,
}

impl Reads {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn ended(
        &mut self,
        op: &Op,
        end: &End,
        reference: &Reference,
        known: &Acknowledged,
    ) -> Result<(), Violation> {
        let (OpKind::Read { consistency, at, of }, End::Found { revision, records }) = (&op.what, end) else {
            return Ok(());
        };
        self.count += 1;
        let least = match (at, consistency) {
            (Some(at), _) => *at,
            (None, Consistency::Linearizable) => op.floor,
            (None, Consistency::Bounded { max_staleness }) => {
                let millis = u64::try_from(max_staleness.as_millis()).unwrap_or(u64::MAX);
                // Allow one more step, since responses within a step are unordered. The bound is on the monotonic
                // clock.
                known.floor_at(op.called.saturating_sub(millis + 1 + op.suspended)).min(op.floor)
            }
            (None, Consistency::Stale) => Revision::ZERO,
        };
        let least = least.max(min_revision(op).unwrap_or(Revision::ZERO));
        if *revision < least {
            let what = format!("{op:?} found revision {revision}, but must see at least {least}");
            return Err(Violation::new("no stale read", what));
        }
        if at.is_some_and(|at| *revision != at) {
            return Err(Violation::new("a read returns the requested revision", format!("{op:?} found {revision}")));
        }
        let Some(view) = reference.at(*revision) else {
            let what = format!("{op:?} found revision {revision}, which is not committed");
            return Err(Violation::new("reads see what is committed", what));
        };
        let expected: Vec<Record> = match of {
            ReadScope::Key(key) => view.get(key).expect("memory does not fail").into_iter().collect(),
            ReadScope::All => view.range(&everything()).expect("memory does not fail").records,
        };
        if *records == expected {
            return Ok(());
        }
        let what = format!("{op:?} found {records:?} at revision {revision}, where {expected:?} is");
        Err(Violation::new("reads see what is committed", what))
    }

    /// Runs the black-box linearizability checker on the keys that are only put and read.
    pub(super) fn settled(&self) -> Result<(), Violation> {
        let judgement = history::check_history(&self.history);
        // Without revisions the search may be inconclusive. Then only the check in `ended` applies.
        match judgement.violations.first() {
            Some(violation) if judgement.verdict == Verdict::Violated => {
                Err(Violation::new("linearizable history", violation.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Records an operation for the linearizability checker. `end` is `None` if it will never get a response.
    pub(super) fn note(&mut self, op: &Op, end: Option<&End>, step: u64) {
        let Some((key, put)) = plain(op) else { return };
        let done = |answer| (Outcome::Done(answer), Some(step));
        let (outcome, returned) = match (&put, end) {
            (Some(_), Some(End::Written(_))) => done(Response::Put(PutResponse::default())),
            (Some(_), Some(End::Unknown(code))) => (Outcome::Unknown(FailureCause { code: code.clone() }), None),
            (Some(_), None) => (Outcome::Unknown(FailureCause { code: "crashed".to_owned() }), None),
            (None, Some(End::Found { records, .. })) => {
                let found = |found: &Record| history::Record { value: text(&found.value), ..Default::default() };
                done(Response::Get(GetResponse { record: records.first().map(found), ..GetResponse::default() }))
            }
            _ => return,
        };
        let action = match put {
            Some(value) => Action::Put(Put { key, value, ..Put::default() }),
            None => Action::Get(Get { key, ..Get::default() }),
        };
        let node = u32::try_from(op.place).unwrap_or(u32::MAX);
        // Within a step, calls precede responses.
        let (called, returned) = (2 * op.called, returned.map(|step| 2 * step + 1));
        self.history.push(Operation { id: op.id, client: 0, node, called, returned, action, outcome });
    }
}

/// For a put or linearizable read of a `PLAIN` key: the key and, for a put, the value.
fn plain(op: &Op) -> Option<(String, Option<String>)> {
    let (key, put) = match &op.what {
        OpKind::Write(txn) => match &txn.success[..] {
            [TxnOp::Put { key, value, .. }] => (key, Some(text(value))),
            _ => return None,
        },
        OpKind::Read { consistency: Consistency::Linearizable, at: None, of: ReadScope::Key(key) } => (key, None),
        OpKind::Read { .. } | OpKind::Keep(_) => return None,
    };
    let name = text(key.as_bytes());
    name.starts_with(PLAIN).then_some((name, put))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
