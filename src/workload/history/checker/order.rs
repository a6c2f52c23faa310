//! Checks real-time order: an operation must not take effect before anything that was acknowledged before it was sent.
//!
//! One pass over the responses gives the newest acknowledged position at each moment. Each operation is compared with
//! the position at its send time; for a bounded read, the staleness bound is subtracted from that time. Equal times
//! count as concurrent. The check is exact for operations with a known position, and takes O(n log n).

use super::super::{Action, Consistency, List, Nanos, Operation, Outcome, Response};
use super::index::{Index, keys_of};
use super::step::{Position, change_at, state_at};
use super::{Violation, ViolationKind};
use crate::workload::history::seconds;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The newest acknowledged position at each moment.
pub(super) struct AcknowledgedPositions {
    /// Response times in order, each with the newest position acknowledged so far and its operation.
    acked: Vec<(Nanos, Position, usize)>,
}

impl AcknowledgedPositions {
    pub(super) fn new(index: &Index<'_>) -> Self {
        let mut acked: Vec<(Nanos, Position, usize)> = Vec::with_capacity(index.operations.len());
        for (at, operation) in index.operations.iter().enumerate() {
            if let (Some(position), Some(returned), false) =
                (index.known[at].position, operation.returned, index.known[at].broken)
            {
                acked.push((returned, position, at));
            }
        }
        acked.sort_unstable();
        let mut newest = 0;
        let mut by = 0;
        for (_, position, at) in &mut acked {
            if *position > newest {
                newest = *position;
                by = *at;
            }
            *position = newest;
            *at = by;
        }
        Self { acked }
    }

    /// The newest position that was acknowledged before a moment, and its operation.
    pub(super) fn before(&self, moment: Nanos) -> Option<(Position, usize)> {
        let count = self.acked.partition_point(|(returned, _, _)| *returned < moment);
        let (_, position, at) = self.acked.get(count.checked_sub(1)?)?;
        Some((*position, *at))
    }
}

/// Whether an operation must see everything that was acknowledged before it was sent.
pub(super) fn is_fresh(operation: &Operation) -> bool {
    match &operation.action {
        Action::Put(_) | Action::Delete(_) | Action::Txn(_) => true,
        // Later pages are read at the revision of the first.
        Action::List(List { continues: Some(_), .. }) => false,
        Action::Get(_) | Action::List(_) => operation.action.freshness().is_some_and(|freshness| {
            freshness.consistency == Consistency::Linearizable && freshness.at_revision.is_none()
        }),
    }
}

/// Checks every position against real time.
pub(super) fn check(index: &Index<'_>, acknowledged: &AcknowledgedPositions) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, operation) in index.operations.iter().enumerate() {
        let known = index.known[at];
        let Some(position) = known.position.filter(|_| !known.broken) else { continue };
        violations.extend(check_one(index, acknowledged, operation, position));
    }
    violations
}

fn check_one(
    index: &Index<'_>,
    acknowledged: &AcknowledgedPositions,
    operation: &Operation,
    position: Position,
) -> Option<Violation> {
    let key = keys_of(operation).next();
    let changes = position.is_multiple_of(2);
    if is_fresh(operation)
        && let Some((acked, by)) = acknowledged.before(operation.called).filter(|(acked, _)| *acked > position)
    {
        let by = &index.operations[by];
        let (kind, message) = if changes {
            let message = format!(
                "{} created revision {}, but before it was sent {by} had seen revision {}; only a revision above that \
                 was allowed",
                named(operation),
                position / 2,
                acked / 2
            );
            (ViolationKind::SeenTooEarly, message)
        } else {
            let message = format!(
                "{operation} was answered from revision {}, but before it was sent {by} had seen revision {}; a \
                 state from before that was not allowed",
                position / 2,
                acked / 2
            );
            (ViolationKind::StaleRead, message)
        };
        return Some(Violation::new(kind, key, message, [operation, by]));
    }
    check_bounds(index, acknowledged, operation, position)
}

/// Checks a read against its `min_revision`, `at_revision` and staleness bound, and the staleness that its response
/// reports.
fn check_bounds(
    index: &Index<'_>,
    acknowledged: &AcknowledgedPositions,
    operation: &Operation,
    position: Position,
) -> Option<Violation> {
    let freshness = operation.action.freshness()?;
    let continues = matches!(operation.action, Action::List(List { continues: Some(_), .. }));
    let key = keys_of(operation).next();
    let revision = position / 2;
    if let Some(least) = freshness.min_revision.filter(|least| state_at(*least) > position) {
        let message =
            format!("{operation} was answered from revision {revision}, but required at least revision {least}");
        return Some(Violation::new(ViolationKind::WentBack, key, message, [operation]));
    }
    if let Some(wanted) = freshness.at_revision {
        let message = format!("{operation} was answered from revision {revision}, but requested revision {wanted}");
        return (state_at(wanted) != position)
            .then(|| Violation::new(ViolationKind::WrongAnswer, key, message, [operation]));
    }
    let reported = operation.response().and_then(Response::staleness_ms).filter(|_| !continues);
    for (bound, whose) in [(freshness.max_staleness_ms, "it allowed"), (reported, "its response reports")] {
        let Some(bound) = bound else { continue };
        let since = operation.called.saturating_sub(bound.saturating_mul(NANOS_PER_MILLI));
        if let Some((acked, by)) = acknowledged.before(since).filter(|(acked, _)| *acked > position) {
            let by = &index.operations[by];
            let message = format!(
                "{operation} was answered from revision {revision}, but {by} had seen revision {} more than {bound} \
                 ms before it was sent, which is as old as {whose}; a state from before {} s was not allowed",
                acked / 2,
                seconds(since)
            );
            return Some(Violation::new(ViolationKind::BeyondBound, key, message, [operation, by]));
        }
    }
    None
}

/// Names an operation, and says how its position is known if it had no response.
fn named(operation: &Operation) -> String {
    match operation.outcome {
        Outcome::Unknown(_) => format!("{operation}, whose value was seen later,"),
        Outcome::Done(_) | Outcome::Refused(_) => operation.to_string(),
    }
}

/// The lowest revision that a write sent at `called` can create.
pub(super) fn least_revision(acknowledged: &AcknowledgedPositions, called: Nanos) -> u64 {
    let acked = acknowledged.before(called).map_or(0, |(position, _)| position);
    debug_assert!(change_at(acked / 2 + 1) > acked, "the next revision comes after the acknowledged position");
    acked / 2 + 1
}
