//! Checks one key by replaying its steps in revision order, each against the state left by the earlier ones.
//!
//! The check is exact if every operation on the key has a known position, and takes O(n log n). Unobserved operations
//! with unknown outcome are assumed not to have happened. If that fails and such operations remain, `search` takes
//! over. `order` checks real-time order.

use super::super::{Action, Operation, Response};
use super::index::Index;
use super::step::{Change, Observation, ObservedRecord, Position, RevisionBound, State, Step, Version, compared};
use super::steps::KeySteps;
use super::{Violation, ViolationKind};

/// The states of a key, each with the position from which it holds.
pub(super) type Versions<'a> = Vec<(Position, State<'a>)>;

/// A step that contradicts the key's state at its position.
#[derive(Debug, Clone)]
pub(super) struct Mismatch<'a> {
    pub(super) step: Step<'a>,
    /// The observation that does not match.
    pub(super) seen: Option<Observation<'a>>,
    /// The actual state.
    pub(super) state: State<'a>,
    /// The operation that deleted the key, if it is absent.
    pub(super) remover: Option<usize>,
}

/// Sorts steps by position. Reads of the same state are ordered by send time.
pub(super) fn sort(steps: &mut [Step<'_>]) {
    steps.sort_by_key(|step| (step.position, step.called, step.operation));
}

/// Replays steps that are sorted by position.
///
/// # Errors
/// The first step whose observation does not match.
pub(super) fn replay<'a>(steps: &[Step<'a>]) -> Result<Versions<'a>, Box<Mismatch<'a>>> {
    let mut versions: Versions<'a> = Vec::new();
    let mut state: State<'a> = None;
    let mut remover: Option<usize> = None;
    // Every revision is known here, so none has to be chosen from the unused ones.
    let free = |_: u64| false;
    for step in steps {
        let position = step.position.unwrap_or_default();
        let find = |seen: &[Observation<'a>], state: &mut State<'a>| {
            seen.iter().copied().find(|seen| !seen.holds(state, &free))
        };
        let mismatch = |seen: Observation<'a>, state: State<'a>, remover: Option<usize>| {
            Box::new(Mismatch { step: step.clone(), seen: Some(seen), state, remover })
        };
        if let Some(seen) = find(&step.before, &mut state) {
            return Err(mismatch(seen, state, remover));
        }
        if let Some(change) = step.change {
            if change == Change::Delete && state.is_some() {
                remover = Some(step.operation);
            }
            state = change.applied(&state, step.operation, RevisionBound::Known(position / 2));
            versions.push((position, state));
        }
        if let Some(seen) = find(&step.after, &mut state) {
            return Err(mismatch(seen, state, remover));
        }
    }
    Ok(versions)
}

/// The state of a key at a position.
pub(super) fn state_at<'a>(versions: &Versions<'a>, position: Position) -> State<'a> {
    let count = versions.partition_point(|(from, _)| *from <= position);
    versions.get(count.checked_sub(1)?)?.1
}

/// Finds transactions that reported a failed comparison although all their comparisons hold. `versions` has the states
/// of the keys that could be replayed without a search.
pub(super) fn compares(index: &Index<'_>, versions: &[Option<Versions<'_>>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (at, operation) in index.operations.iter().enumerate() {
        let (Action::Txn(txn), Some(Response::Txn(response))) = (&operation.action, operation.response()) else {
            continue;
        };
        let Some(position) = index.known[at].position.filter(|_| !index.known[at].broken) else { continue };
        if response.succeeded || txn.compare.len() == 1 {
            continue;
        }
        let holds = txn.compare.iter().all(|compare| {
            let versions = index.number(&compare.key).and_then(|key| versions[key].as_ref());
            // A transaction that writes compares against the state before its own revision.
            let compared_at = if position.is_multiple_of(2) { position.saturating_sub(1) } else { position };
            versions
                .is_some_and(|versions| compared(compare, &state_at(versions, compared_at), &|_| false) == Some(true))
        });
        if holds {
            let message = format!("{operation} reported a failed comparison, but all comparisons hold at that point");
            violations.push(Violation::new(ViolationKind::WrongAnswer, None, message, [operation]));
        }
    }
    violations
}

impl Mismatch<'_> {
    /// Describes the mismatch. `unknown` has the operations with unknown outcome that could have changed the key but do
    /// not explain it.
    pub(super) fn violation(&self, index: &Index<'_>, key: &str, unknown: &KeySteps<'_>) -> Violation {
        let operation = &index.operations[self.step.operation];
        let writer = self.state.map(|state| state.writer).or(self.remover).map(|writer| &index.operations[writer]);
        let found = self.seen.map_or_else(|| "contradicts the state of the key".to_owned(), |seen| describe(&seen));
        let actual = match (self.state, writer) {
            (Some(state), Some(writer)) => format!("{} of {writer}", version(&state)),
            (None, Some(remover)) => format!("nothing, as {remover} removed the key"),
            _ => "nothing, as no operation had written the key".to_owned(),
        };
        let mut message = format!("{operation} {found}; the only valid result was: {actual}");
        let mut others: Vec<u64> = unknown.unknown.iter().map(|step| index.operations[step.operation].id).collect();
        others.sort_unstable();
        others.dedup();
        if !others.is_empty() {
            let some: Vec<String> = others.iter().take(8).map(|id| format!("#{id}")).collect();
            let dots = if others.len() > some.len() { ", …" } else { "" };
            message +=
                &format!("; no order of the operations with unknown outcome explains it: {}{dots}", some.join(", "));
        }
        Violation::new(self.kind(operation, writer), Some(key), message, std::iter::once(operation).chain(writer))
    }

    fn kind(&self, operation: &Operation, writer: Option<&Operation>) -> ViolationKind {
        if matches!(operation.action, Action::List(_)) {
            return ViolationKind::MixedPage;
        }
        let split = writer.is_some_and(|writer| matches!(&writer.action, Action::Txn(txn) if txn.success.len() > 1));
        match (self.seen, &self.state) {
            (Some(Observation::Is(None)), Some(_)) | (Some(Observation::Is(Some(_))), None) if split => {
                ViolationKind::SplitTransaction
            }
            (Some(Observation::Is(Some(observed))), Some(state)) => match (observed.mod_revision, state.modified) {
                (Some(seen), RevisionBound::Known(is)) if seen == is && observed.version > Some(state.version) => {
                    ViolationKind::AppliedTwice
                }
                (Some(seen), RevisionBound::Known(is)) if seen < is && split => ViolationKind::SplitTransaction,
                (Some(seen), RevisionBound::Known(is)) if seen < is => ViolationKind::StaleRead,
                _ => ViolationKind::WrongAnswer,
            },
            (Some(Observation::Is(Some(_)) | Observation::Exists(true) | Observation::At(Some(_))), None)
                if self.remover.is_some() =>
            {
                ViolationKind::Resurrected
            }
            (Some(Observation::Is(None) | Observation::Exists(false) | Observation::At(None)), Some(_)) => {
                ViolationKind::LostWrite
            }
            (Some(Observation::Before { version: Some(observed), .. }), state) => {
                let expected = state.map_or(1, |state| state.version + 1);
                match observed.cmp(&expected) {
                    std::cmp::Ordering::Greater => ViolationKind::AppliedTwice,
                    std::cmp::Ordering::Less => ViolationKind::LostWrite,
                    std::cmp::Ordering::Equal => ViolationKind::WrongAnswer,
                }
            }
            _ => ViolationKind::WrongAnswer,
        }
    }
}

fn version(state: &Version<'_>) -> String {
    let at = |at: RevisionBound| match at {
        RevisionBound::Known(revision) => revision.to_string(),
        RevisionBound::Above(low) => format!("one above {low}"),
    };
    let Version { value, modified, created, version, .. } = state;
    format!("{value:?} (mod revision {}, create revision {}, version {version})", at(*modified), at(*created))
}

/// Describes an observation for a message.
fn describe(seen: &Observation<'_>) -> String {
    match seen {
        Observation::Is(None) => "found nothing".to_owned(),
        Observation::Is(Some(ObservedRecord { value, mod_revision, create_revision, version })) => {
            let number = |number: &Option<u64>| number.map_or_else(|| "?".to_owned(), |number| number.to_string());
            format!(
                "found {value:?} (mod revision {}, create revision {}, version {})",
                number(mod_revision),
                number(create_revision),
                number(version)
            )
        }
        Observation::Before { version: Some(1), .. } => "observed that it created the key".to_owned(),
        Observation::Before { create_revision, version } => format!(
            "observed that it wrote version {} of the key created by revision {}",
            version.unwrap_or_default(),
            create_revision.unwrap_or_default()
        ),
        Observation::At(None) => "observed that there is no such key".to_owned(),
        Observation::At(Some(revision)) => format!("observed that the key is at mod revision {revision}"),
        Observation::NotAt(revision) => format!("observed that the key is not at mod revision {revision}"),
        Observation::Exists(true) => "observed that there is such a key".to_owned(),
        Observation::Exists(false) => "observed that there is no such key".to_owned(),
        Observation::Compared(compare, holds) => format!(
            "observed that {:?} {:?} {:?} {}",
            compare.target,
            compare.op,
            compare.value,
            if *holds { "holds" } else { "does not hold" }
        ),
    }
}
