//! Searches for a valid order of one key's steps when some of their positions are unknown.
//!
//! The algorithm is Wing and Gong's, as improved by Lowe ("Testing for linearizability", 2017). It takes any step that
//! may come next (no remaining step returned before it was sent) and continues from the resulting state. It never
//! revisits a set of steps with the same state, nor tries more steps of unknown outcome where fewer already failed.
//!
//! Steps with known positions are taken in that order. A step with unknown outcome may happen at any time after it was
//! sent, or never. Where positions are known, it takes an unused revision above all those acknowledged before it was
//! sent.
//!
//! A valid key is never rejected. Work is limited by [`TRIED_MAX`], and reaching the limit is reported as such. The
//! search does not check that an unobserved transaction with unknown outcome is atomic, that two keys do not need the
//! same revision, or everything that responses imply about consecutive unobserved changes.

use std::collections::{HashMap, HashSet};

use super::super::{Compare, Comparison, Nanos, Operand};
use super::chain::Mismatch;
use super::index::Index;
use super::order::{AcknowledgedPositions, least_revision};
use super::step::{Change, Observation, ObservedRecord, RevisionBound, State, Step, Version, change_at};
use super::steps::KeySteps;

/// The most search states that are tried for one key. Tests use a smaller limit.
pub(super) const TRIED_MAX: usize = if cfg!(test) { 50_000 } else { 1_000_000 };

/// The most steps examined for one key, per search state that may be tried.
const EXAMINED_MAX: usize = 64;

/// The most groups of interchangeable steps that a step is compared with before it starts a new group.
const LISTS_MAX: usize = 64;

/// The most search states with the same [`Reached`] that are kept to prune later ones.
const FIRST_MAX: usize = 64;

/// The result of a search.
pub(super) enum SearchResult<'a> {
    /// A valid order exists.
    Explained,
    /// No valid order exists. Has the mismatch that ended the longest attempt, if any.
    Unexplained(Option<Box<Mismatch<'a>>>),
    /// The search reached its limit.
    LimitReached,
}

/// A search state: the steps taken, and the key's state.
#[derive(Debug, Clone)]
struct SearchState<'a> {
    /// How many positioned steps were taken.
    positioned: usize,
    /// A bit set of the steps taken: first the unpositioned steps, then those with unknown outcome.
    taken: Box<[u64]>,
    /// How many unpositioned steps were taken.
    unpositioned: usize,
    /// The length of the prefix of unpositioned steps, in call order, that were all taken.
    begun: usize,
    /// The length of the prefix of unpositioned steps, in return order, that were all taken.
    settled: usize,
    state: State<'a>,
    /// The highest revision that the steps taken have used.
    revision: u64,
    remover: Option<usize>,
}

/// How many positioned and unpositioned steps were taken, and the key's state.
type Reached<'a> = (usize, usize, State<'a>);

/// The bit set of the steps taken, and the highest revision used.
type Used = (Box<[u64]>, u64);

/// The search states that were visited.
#[derive(Debug, Default)]
struct VisitedStates<'a> {
    all: HashSet<(Reached<'a>, Used)>,
    /// The first states visited for each [`Reached`]. They have usually used the fewest steps and revisions.
    first: HashMap<Reached<'a>, Vec<Used>>,
}

impl<'a> VisitedStates<'a> {
    /// Records a search state. Returns `false` if a visited state dominates it, that is, has the same [`Reached`], took
    /// a subset of its steps, and used no higher revision.
    fn insert(&mut self, node: &SearchState<'a>) -> bool {
        let reached = (node.positioned, node.unpositioned, node.state);
        if !self.all.insert((reached, (node.taken.clone(), node.revision))) {
            return false;
        }
        let first = self.first.entry(reached).or_default();
        // Both took equally many unpositioned steps, so a subset has the same unpositioned steps.
        let within = |taken: &[u64]| taken.iter().zip(&node.taken).all(|(taken, all)| taken & !all == 0);
        if first.iter().any(|(taken, revision)| *revision <= node.revision && within(taken)) {
            return false;
        }
        if first.len() < FIRST_MAX {
            first.push((node.taken.clone(), node.revision));
        }
        true
    }
}

impl<'a> SearchState<'a> {
    fn has(&self, bit: usize) -> bool {
        self.taken[bit / 64] >> (bit % 64) & 1 == 1
    }

    fn set(&mut self, bit: usize) {
        self.taken[bit / 64] |= 1 << (bit % 64);
    }
}

struct Search<'s, 'a> {
    index: &'s Index<'a>,
    positioned: &'s [Step<'a>],
    unpositioned: &'s [Step<'a>],
    unknown: &'s [Step<'a>],
    /// For each positioned step, the earliest return time of it and all later ones.
    first_returns: Vec<Nanos>,
    /// The indexes of the unpositioned steps, in return order.
    unpositioned_returns: Vec<usize>,
    /// The least revision that each unknown step can have.
    least: Vec<u64>,
    /// For each unknown step, the step of the other branch of its transaction. At most one of the two was applied.
    other_branches: Vec<Option<usize>>,
    /// Groups of interchangeable unknown steps, each in call order. Only the first remaining step of a group is tried.
    interchangeable: Vec<Vec<usize>>,
}

/// Searches for a valid order of one key's steps, which must be sorted.
pub(super) fn search<'a>(
    index: &Index<'a>,
    acknowledged: &AcknowledgedPositions,
    steps: &KeySteps<'a>,
) -> (SearchResult<'a>, usize) {
    let KeySteps { positioned, unpositioned, unknown } = steps;
    let mut first_returns = vec![Nanos::MAX; positioned.len() + 1];
    for (at, step) in positioned.iter().enumerate().rev() {
        first_returns[at] = first_returns[at + 1].min(step.returned.unwrap_or(Nanos::MAX));
    }
    let mut unpositioned_returns: Vec<usize> = (0..unpositioned.len()).collect();
    unpositioned_returns.sort_by_key(|at| unpositioned[*at].returned);
    let least = unknown.iter().map(|step| least_revision(acknowledged, step.called)).collect();
    let other_branches: Vec<Option<usize>> = (0..unknown.len()).map(|at| other_branch(unknown, at)).collect();
    let interchangeable = interchangeable(steps, &other_branches);
    let search = Search {
        index,
        positioned,
        unpositioned,
        unknown,
        first_returns,
        unpositioned_returns,
        least,
        other_branches,
        interchangeable,
    };
    search.run()
}

/// The step of a transaction's other branch, if that also changes the key. The two are adjacent.
fn other_branch(unknown: &[Step<'_>], at: usize) -> Option<usize> {
    let is_other = |other: &usize| unknown.get(*other).is_some_and(|step| step.operation == unknown[at].operation);
    [at.checked_sub(1), Some(at + 1)].into_iter().flatten().find(is_other)
}

/// Groups steps with unknown outcome that are interchangeable, so that the search tries only one order of them. Such
/// steps have no deadline, so among deletes with the same condition only the number applied matters. The same holds for
/// puts whose values no comparison, and no read without a revision, can distinguish. The two branches of a transaction
/// exclude each other, and are not grouped.
fn interchangeable(steps: &KeySteps<'_>, other_branches: &[Option<usize>]) -> Vec<Vec<usize>> {
    let KeySteps { positioned, unpositioned, unknown } = steps;
    let seen = positioned.iter().chain(unpositioned).chain(unknown).flat_map(|step| &step.before);
    let by_value = seen.filter_map(|seen| match seen {
        Observation::Compared(Compare { op, value: Operand::Text(operand), .. }, _) => Some((*op, operand.as_str())),
        Observation::Is(Some(ObservedRecord { value, mod_revision: None, .. })) => Some((Comparison::Equal, *value)),
        _ => None,
    });
    let by_value: HashSet<(Comparison, &str)> = by_value.collect();
    let comparison_results =
        |value: &str| -> Vec<bool> { by_value.iter().map(|(op, with)| op.holds(value.cmp(with))).collect() };
    // The equivalence class of a step; `None` if the step must not be grouped.
    let kind = |at: usize| match unknown[at].change {
        _ if other_branches[at].is_some() => None,
        Some(Change::Put(value)) => Some(Some(comparison_results(value))),
        Some(Change::Delete) | None => Some(None),
    };
    let mut lists: Vec<(_, Vec<usize>)> = Vec::new();
    for (at, step) in unknown.iter().enumerate() {
        let kind = kind(at);
        let is_alike = |(other, list): &&mut (_, Vec<usize>)| {
            kind.is_some() && *other == kind && step.before == unknown[list[0]].before
        };
        match lists.iter_mut().take(LISTS_MAX).find(is_alike) {
            Some((_, list)) => list.push(at),
            None => lists.push((kind, vec![at])),
        }
    }
    let mut lists: Vec<Vec<usize>> = lists.into_iter().map(|(_, list)| list).collect();
    lists.iter_mut().for_each(|list| list.sort_by_key(|at| unknown[*at].called));
    lists
}

impl<'a> Search<'_, 'a> {
    fn run(&self) -> (SearchResult<'a>, usize) {
        let words = (self.unpositioned.len() + self.unknown.len()).div_ceil(64);
        let taken = vec![0; words].into_boxed_slice();
        let start = SearchState {
            positioned: 0,
            taken,
            unpositioned: 0,
            begun: 0,
            settled: 0,
            state: None,
            revision: 0,
            remover: None,
        };
        let mut open = vec![start];
        let mut tried = VisitedStates::default();
        let mut examined = 0;
        let mut furthest: (usize, Option<Box<Mismatch<'a>>>) = (0, None);
        while let Some(node) = open.pop() {
            if node.positioned == self.positioned.len() && node.unpositioned == self.unpositioned.len() {
                return (SearchResult::Explained, tried.all.len());
            }
            if tried.all.len() == TRIED_MAX || examined > TRIED_MAX * EXAMINED_MAX {
                return (SearchResult::LimitReached, tried.all.len());
            }
            if !tried.insert(&node) {
                continue;
            }
            let depth = node.positioned + node.unpositioned;
            if (depth > furthest.0 || furthest.1.is_none())
                && let Some(mismatch) = self.mismatch(&node)
            {
                furthest = (depth, Some(Box::new(mismatch)));
            }
            examined += self.interchangeable.len() + self.expand(&node, &mut open);
        }
        (SearchResult::Unexplained(furthest.1), tried.all.len())
    }

    /// Pushes the successors of a search state, the most likely last. Returns how many unpositioned steps were
    /// examined.
    fn expand(&self, node: &SearchState<'a>, open: &mut Vec<SearchState<'a>>) -> usize {
        let first_return = self.first_return(node);
        let known = self.positioned.get(node.positioned).filter(|step| step.called <= first_return);
        let after_positioned = known.and_then(|step| self.take_positioned(node, step).ok());
        // A step that changes nothing and observes exactly the current state is taken without trying alternatives. This
        // excludes a step that observes nothing, such as one of a transaction without a response: it fits everywhere,
        // and would use up the revisions before it.
        let is_forced = |step: &Step<'a>, successor: &SearchState<'a>| {
            step.change.is_none() && step.before.iter().any(Observation::is_exact) && successor.state == node.state
        };
        if let (Some(step), Some(successor)) = (known, &after_positioned)
            && is_forced(step, successor)
        {
            open.extend(after_positioned);
            return 1;
        }
        let start = open.len();
        let mut examined = 1;
        for (bit, step) in self.unpositioned.iter().enumerate().skip(node.begun) {
            examined += 1;
            if step.called > first_return {
                break;
            }
            if node.has(bit) {
                continue;
            }
            let mut successor = self.with_unpositioned(node, bit);
            if self.take(&mut successor, step, RevisionBound::Above(node.revision)).is_err() {
                continue;
            }
            if is_forced(step, &successor) {
                open.truncate(start);
                open.push(successor);
                return examined;
            }
            open.push(successor);
        }
        for list in &self.interchangeable {
            let Some(at) = list.iter().copied().find(|at| !node.has(self.unpositioned.len() + at)) else { continue };
            let bit = self.unpositioned.len() + at;
            let step = &self.unknown[at];
            if step.called > first_return || self.is_noop(node, step) {
                continue;
            }
            let mut successor = node.clone();
            successor.set(bit);
            if let Some(other) = self.other_branches[at] {
                successor.set(self.unpositioned.len() + other);
            }
            // Without any known position, revisions carry no information.
            let revision = match self.positioned.is_empty() {
                true => 0,
                false => self.next_free(self.least[at].max(node.revision + 1)),
            };
            if self.take(&mut successor, step, RevisionBound::Above(revision.saturating_sub(1))).is_ok() {
                successor.revision = revision;
                open.push(successor);
            }
        }
        // `open` is a stack, so this order tries the positioned step first, then unpositioned ones, then unknown ones.
        open[start..].reverse();
        open.extend(after_positioned);
        examined
    }

    /// The search state with one more unpositioned step marked as taken.
    fn with_unpositioned(&self, node: &SearchState<'a>, bit: usize) -> SearchState<'a> {
        let mut successor = node.clone();
        successor.set(bit);
        successor.unpositioned += 1;
        while successor.begun < self.unpositioned.len() && successor.has(successor.begun) {
            successor.begun += 1;
        }
        while self.unpositioned_returns.get(successor.settled).is_some_and(|bit| successor.has(*bit)) {
            successor.settled += 1;
        }
        successor
    }

    /// Whether the step deletes an absent key, which has no effect.
    fn is_noop(&self, node: &SearchState<'a>, step: &Step<'a>) -> bool {
        step.change == Some(Change::Delete) && node.state.is_none()
    }

    fn first_return(&self, node: &SearchState<'a>) -> Nanos {
        let unpositioned = self.unpositioned_returns.get(node.settled);
        let unpositioned = unpositioned.and_then(|bit| self.unpositioned[*bit].returned).unwrap_or(Nanos::MAX);
        self.first_returns[node.positioned].min(unpositioned)
    }

    fn next_free(&self, from: u64) -> u64 {
        (from..).find(|revision| self.index.is_free(*revision)).unwrap_or(u64::MAX)
    }

    /// Takes the next positioned step.
    fn take_positioned(
        &self,
        node: &SearchState<'a>,
        step: &Step<'a>,
    ) -> Result<SearchState<'a>, Option<Observation<'a>>> {
        let position = step.position.unwrap_or_default();
        // No revision used so far may come after this step.
        if node.revision.saturating_mul(2) > position {
            return Err(None);
        }
        let mut successor = node.clone();
        successor.positioned += 1;
        self.take(&mut successor, step, RevisionBound::Known(position / 2)).map_err(Some)?;
        successor.revision = position / 2;
        Ok(successor)
    }

    /// Checks a step's observations against the state, and applies its change.
    fn take(&self, node: &mut SearchState<'a>, step: &Step<'a>, at: RevisionBound) -> Result<(), Observation<'a>> {
        let free = |revision: u64| self.index.is_free(revision);
        for seen in &step.before {
            if !seen.holds(&mut node.state, &free) {
                return Err(*seen);
            }
        }
        // A revision that this step has just revealed must not come after the step.
        if let (Some(position), Some(Version { modified: RevisionBound::Known(revision), .. })) =
            (step.position, node.state)
            && change_at(revision) > position
            && let Some(seen) = step.before.first()
        {
            return Err(*seen);
        }
        if let Some(change) = step.change {
            node.remover =
                (change == Change::Delete && node.state.is_some()).then_some(step.operation).or(node.remover);
            node.state = change.applied(&node.state, step.operation, at);
        }
        for seen in &step.after {
            if !seen.holds(&mut node.state, &free) {
                return Err(*seen);
            }
        }
        Ok(())
    }

    /// The mismatch that keeps this state from taking the next required step.
    fn mismatch(&self, node: &SearchState<'a>) -> Option<Mismatch<'a>> {
        let first_return = self.first_return(node);
        if let Some(step) = self.positioned.get(node.positioned) {
            let seen = self.take_positioned(node, step).err()?;
            return Some(Mismatch { step: step.clone(), seen, state: node.state, remover: node.remover });
        }
        // The unpositioned step that returned first must be taken eventually.
        let bit = self.unpositioned_returns.get(node.settled).copied()?;
        let step = self.unpositioned.get(bit).filter(|step| step.called <= first_return)?;
        let seen = self.take(&mut node.clone(), step, RevisionBound::Above(node.revision)).err()?;
        Some(Mismatch { step: step.clone(), seen: Some(seen), state: node.state, remover: node.remover })
    }
}
