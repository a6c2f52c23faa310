//! The linearizability checker: could a single, sequential store have given these responses?
//!
//! The revision in each response gives the operation's position in the total order, so that order rarely has to be
//! searched for. It is checked against real time ([`order`]) and for consistency ([`chain`] for each key, [`pages`] for
//! listings). Operations without a known position, because their outcome is unknown and unobserved or the history comes
//! from elsewhere, are searched key by key ([`search`]).
//!
//! A valid history is never reported as a violation, and an undecided one is never reported as valid. Keys under the
//! history's prefix must be absent at the start and written only by its clients. Other writers may use up revisions.
//!
//! Three things are not checked: that an unobserved transaction with unknown outcome is atomic; that one of several
//! comparisons failed, if a compared key has unobserved changes; and that a change which no response reflects took
//! place.

mod chain;
mod index;
mod order;
mod pages;
mod search;
mod step;
mod steps;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use serde::Serialize;

use super::{Action, Operation, Outcome, Response};
use chain::Versions;
use index::{Index, keys_of};
use order::AcknowledgedPositions;
use search::SearchResult;
use steps::KeySteps;

/// The most violations that are reported in full. The first ones are the most informative.
pub const VIOLATIONS_MAX: usize = 20;

/// The checker's verdict on a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// A single, sequential store could have given these responses.
    Right,
    /// No single, sequential store could have given these responses.
    Violated,
    /// The checker can't decide.
    Undecided,
}

/// The result of checking a history.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct CheckResult {
    /// The verdict.
    pub verdict: Verdict,
    /// The first violations, at most [`VIOLATIONS_MAX`].
    pub violations: Vec<Violation>,
    /// The total number of violations.
    pub violations_total: usize,
    /// Statistics of the check.
    pub summary: Summary,
}

/// Statistics of a checked history.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Summary {
    /// The total number of operations.
    pub operations: usize,
    /// Operations that completed with a response.
    pub done: usize,
    /// Operations that were certainly not applied.
    pub refused: usize,
    /// Operations with unknown outcome.
    pub unknown: usize,
    /// Operations with unknown outcome whose effect was observed.
    pub unknown_seen: usize,
    /// The number of operations of each kind.
    pub by_kind: BTreeMap<&'static str, usize>,
    /// The number of clients.
    pub clients: usize,
    /// The number of keys in requests and responses.
    pub keys: usize,
    /// Keys that were checked by revisions alone.
    pub keys_by_revision: usize,
    /// Keys for which an order was searched.
    pub keys_by_search: usize,
    /// States that the searches visited.
    pub search_tried: usize,
    /// Keys without a linearizable read after their last acknowledged change, so that its loss would go unnoticed.
    pub keys_without_final_read: usize,
    /// From the first call to the last return, in seconds.
    pub span_seconds: f64,
}

/// Checks a history. Its operations may be in any order.
#[must_use]
pub fn check_history(operations: &[Operation]) -> CheckResult {
    let mut summary = count(operations);
    if let Some(invalid_operation) = invalid_operation(operations) {
        return conclude(vec![invalid_operation], summary);
    }
    let mut index = Index::new(operations);
    let mut violations = std::mem::take(&mut index.violations);
    // The keys that already have a violation. Follow-on violations on them are not reported.
    let broken: BTreeSet<String> = violations.iter().filter_map(|violation| violation.key.clone()).collect();
    let acknowledged = AcknowledgedPositions::new(&index);
    violations.extend(order::check(&index, &acknowledged));
    violations.extend(operations.iter().filter(|operation| operation.is_malformed()).map(malformed));
    let mut keys = steps::of_all_keys(&index);
    violations.extend(pages::split_into_steps(&index, &mut keys));
    let mut versions: Vec<Option<Versions<'_>>> = Vec::with_capacity(keys.len());
    for (key, steps) in keys.iter_mut().enumerate() {
        let name = index.name(key);
        let (of_key, found) = check_key(&index, &acknowledged, name, steps, &mut summary);
        // An unobserved operation may still have been applied, and changed the key for a while.
        versions.push(of_key.filter(|_| steps.unknown.is_empty()));
        violations.extend(found.filter(|_| !broken.contains(name)));
    }
    violations.extend(chain::compares(&index, &versions));
    let positioned = |at: &usize| index.known[*at].position.is_some();
    summary.unknown_seen = (0..operations.len())
        .filter(|at| matches!(operations[*at].outcome, Outcome::Unknown(_)))
        .filter(positioned)
        .count();
    summary.keys = index.keys.len();
    conclude(violations, summary)
}

fn conclude(mut violations: Vec<Violation>, summary: Summary) -> CheckResult {
    let decided = |violation: &Violation| violation.kind != ViolationKind::Undecided;
    let verdict = match (violations.is_empty(), violations.iter().any(decided)) {
        (true, _) => Verdict::Right,
        (false, true) => Verdict::Violated,
        (false, false) => Verdict::Undecided,
    };
    violations.sort_by_key(|violation| !decided(violation));
    let violations_total = violations.len();
    violations.truncate(VIOLATIONS_MAX);
    CheckResult { verdict, violations, violations_total, summary }
}

/// Checks one key by the positions of its steps, and by a search if those do not explain it.
fn check_key<'a>(
    index: &Index<'a>,
    acknowledged: &AcknowledgedPositions,
    name: &str,
    steps: &mut KeySteps<'a>,
    summary: &mut Summary,
) -> (Option<Versions<'a>>, Option<Violation>) {
    chain::sort(&mut steps.positioned);
    chain::sort(&mut steps.unpositioned);
    let replayed = match steps.unpositioned.is_empty() {
        true => Some(chain::replay(&steps.positioned)),
        false => None,
    };
    let replay_mismatch = match replayed {
        Some(Ok(versions)) => {
            summary.keys_by_revision += 1;
            return (Some(versions), None);
        }
        Some(Err(mismatch)) if steps.unknown.is_empty() => {
            summary.keys_by_revision += 1;
            return (None, Some(mismatch.violation(index, name, steps)));
        }
        Some(Err(mismatch)) => Some(mismatch),
        None => None,
    };
    summary.keys_by_search += 1;
    let (found, tried) = search::search(index, acknowledged, steps);
    summary.search_tried += tried;
    let violation = match found {
        SearchResult::Explained => None,
        SearchResult::LimitReached => {
            let message =
                format!("the search for a valid order of its operations stopped after {tried} attempts; one may exist");
            Some(Violation::new(ViolationKind::Undecided, Some(name), message, []))
        }
        SearchResult::Unexplained(mismatch) => mismatch.or(replay_mismatch).map_or_else(
            || {
                let all =
                    steps.positioned.iter().chain(&steps.unpositioned).map(|step| &index.operations[step.operation]);
                let message = "no order of its operations explains the responses";
                Some(Violation::new(ViolationKind::NotLinearizable, Some(name), message, all))
            },
            |mismatch| Some(mismatch.violation(index, name, steps)),
        ),
    };
    (None, violation)
}

/// A malformed response is a violation, whatever the operation did.
fn malformed(operation: &Operation) -> Violation {
    let message = format!("{operation} got a response that is malformed or incomplete");
    Violation::new(ViolationKind::MalformedAnswer, None, message, [operation])
}

/// Finds an operation that is invalid in any history. Files get the same check when they are read.
fn invalid_operation(operations: &[Operation]) -> Option<Violation> {
    let mut ids = BTreeSet::new();
    operations.iter().find_map(|operation| {
        let why = match operation.validate() {
            Err(why) => why,
            Ok(()) if !ids.insert(operation.id) => "another operation has its id".to_owned(),
            Ok(()) => return None,
        };
        let message = format!("{operation} can't be checked: {why}");
        Some(Violation::new(ViolationKind::Undecided, None, message, [operation]))
    })
}

fn count(operations: &[Operation]) -> Summary {
    let mut summary = Summary { operations: operations.len(), ..Summary::default() };
    let mut clients = BTreeSet::new();
    let mut first = u64::MAX;
    let mut last = 0;
    // By key, when its last acknowledged change returned, and when its last linearizable read was sent.
    let mut ends: HashMap<&str, (u64, u64)> = HashMap::new();
    for operation in operations {
        match &operation.outcome {
            Outcome::Done(_) => summary.done += 1,
            Outcome::Refused(_) => summary.refused += 1,
            Outcome::Unknown(_) => summary.unknown += 1,
        }
        *summary.by_kind.entry(operation.action.kind()).or_default() += 1;
        clients.insert(operation.client);
        first = first.min(operation.called);
        last = last.max(operation.returned.unwrap_or(operation.called));
        match operation.response() {
            Some(Response::Put(_) | Response::Delete(_) | Response::Txn(_)) if operation.action.writes() => {
                for key in keys_of(operation) {
                    let end = ends.entry(key).or_default();
                    end.0 = end.0.max(operation.returned.unwrap_or_default());
                }
            }
            Some(Response::Get(_)) if order::is_fresh(operation) => {
                if let Action::Get(get) = &operation.action {
                    let end = ends.entry(&get.key).or_default();
                    end.1 = end.1.max(operation.called);
                }
            }
            _ => {}
        }
    }
    summary.clients = clients.len();
    summary.keys_without_final_read = ends.values().filter(|(changed, read)| changed > read).count();
    summary.span_seconds = last.saturating_sub(first) as f64 / 1e9;
    summary
}

/// The kind of a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ViolationKind {
    /// A read missed a write that was acknowledged before the read was sent.
    StaleRead,
    /// An acknowledged write is missing.
    LostWrite,
    /// A write was applied more than once.
    AppliedTwice,
    /// A value was read that no operation wrote, or whose write was rejected.
    Phantom,
    /// A deleted key has reappeared.
    Resurrected,
    /// One part of a transaction was seen without another.
    SplitTransaction,
    /// The pages of a listing, or the records of one page, are not of one revision.
    MixedPage,
    /// A read was staler than its bound, or than its response reported.
    BeyondBound,
    /// A write was visible before it was sent.
    SeenTooEarly,
    /// A read returned a revision below its `min_revision`.
    WentBack,
    /// Two writes reported the same revision.
    RevisionTwice,
    /// A response contradicts the state at its revision in another way.
    WrongAnswer,
    /// A response is malformed: a value is not text, or a required field is missing.
    MalformedAnswer,
    /// No order of the operations explains the responses.
    NotLinearizable,
    /// The checker can't decide: the search reached its limit, or the history has too little information.
    Undecided,
}

/// An anomaly in a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{}", self.line())]
pub struct Violation {
    /// The kind of anomaly.
    pub kind: ViolationKind,
    /// The affected key, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// What was seen, and what would have been allowed.
    pub message: String,
    /// The ids of the conflicting operations.
    pub operations: Vec<u64>,
}

impl Violation {
    fn new<'a>(
        kind: ViolationKind,
        key: Option<&str>,
        message: impl fmt::Display,
        operations: impl IntoIterator<Item = &'a Operation>,
    ) -> Self {
        let mut ids: Vec<u64> = operations.into_iter().map(|operation| operation.id).collect();
        ids.sort_unstable();
        ids.dedup();
        Self { kind, key: key.map(ToOwned::to_owned), message: message.to_string(), operations: ids }
    }

    fn line(&self) -> String {
        let key = self.key.as_ref().map_or_else(String::new, |key| format!("key {key}: "));
        format!("{}: {key}{}", serde_json::json!(self.kind).as_str().unwrap_or_default(), self.message)
    }
}

#[cfg(test)]
mod tests;
