//! A step: what one operation observed and changed at one key.
//!
//! All checks share this interpretation of requests and responses. Positions in the total order are numbers: the write
//! that creates revision R is at 2R, and a read of revision R is at 2R + 1.

use std::cmp::Ordering;

use super::super::{Compare, Comparison, ListedRecord, Nanos, Operand, Record, Target};

/// A position in the total order of the store.
pub(super) type Position = u64;

/// The position of the change that creates a revision.
pub(super) const fn change_at(revision: u64) -> Position {
    revision.saturating_mul(2)
}

/// The position of a read of a revision.
pub(super) const fn state_at(revision: u64) -> Position {
    revision.saturating_mul(2).saturating_add(1)
}

/// The part of an operation that is about one key.
#[derive(Debug, Clone)]
pub(super) struct Step<'a> {
    /// The index of the operation.
    pub(super) operation: usize,
    /// The earliest time at which the step can take effect; 0 for a read that may return an old revision.
    pub(super) called: Nanos,
    /// The latest time at which the step can take effect; `None` if the outcome is unknown.
    pub(super) returned: Option<Nanos>,
    /// Its position, if known.
    pub(super) position: Option<Position>,
    /// The observations before the change.
    pub(super) before: Vec<Observation<'a>>,
    /// The change, if any.
    pub(super) change: Option<Change<'a>>,
    /// The observations after the change.
    pub(super) after: Vec<Observation<'a>>,
}

/// A change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change<'a> {
    Put(&'a str),
    Delete,
}

/// A record that an operation observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ObservedRecord<'a> {
    pub(super) value: &'a str,
    pub(super) mod_revision: Option<u64>,
    pub(super) create_revision: Option<u64>,
    pub(super) version: Option<u64>,
}

impl<'a> From<&'a Record> for ObservedRecord<'a> {
    fn from(record: &'a Record) -> Self {
        let Record { value, mod_revision, create_revision, version } = record;
        Self { value, mod_revision: *mod_revision, create_revision: *create_revision, version: *version }
    }
}

impl<'a> From<&'a ListedRecord> for ObservedRecord<'a> {
    fn from(listed: &'a ListedRecord) -> Self {
        Self {
            value: &listed.value,
            mod_revision: Some(listed.mod_revision),
            create_revision: Some(listed.create_revision),
            version: Some(listed.version),
        }
    }
}

/// One fact that an operation observed about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Observation<'a> {
    /// This record, or no such key.
    Is(Option<ObservedRecord<'a>>),
    /// The create revision and version in a put's response, which constrain the key's state before the put.
    Before { create_revision: Option<u64>, version: Option<u64> },
    /// This mod revision, or no such key.
    At(Option<u64>),
    /// Any mod revision but this, or no such key.
    NotAt(u64),
    /// Whether the key exists.
    Exists(bool),
    /// Whether a comparison holds.
    Compared(&'a Compare, bool),
}

/// A revision that is known exactly, or only by a lower bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RevisionBound {
    Known(u64),
    /// Any unused revision above this one.
    Above(u64),
}

impl RevisionBound {
    /// Whether the bound allows `revision`. If so, the bound becomes exactly that revision.
    fn unify(&mut self, revision: u64, free: &impl Fn(u64) -> bool) -> bool {
        match *self {
            Self::Known(known) => known == revision,
            Self::Above(low) => {
                let can_be = revision > low && free(revision);
                if can_be {
                    *self = Self::Known(revision);
                }
                can_be
            }
        }
    }
}

/// One version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Version<'a> {
    pub(super) value: &'a str,
    /// Which operation wrote it.
    pub(super) writer: usize,
    pub(super) modified: RevisionBound,
    pub(super) created: RevisionBound,
    pub(super) version: u64,
}

impl Version<'_> {
    fn is_modified_at(&mut self, revision: u64, free: &impl Fn(u64) -> bool) -> bool {
        let fits = self.modified.unify(revision, free) && self.version_fits();
        fits && (self.version > 1 || self.created.unify(revision, &|_| true))
    }

    fn is_created_at(&mut self, revision: u64, free: &impl Fn(u64) -> bool) -> bool {
        let fits = self.created.unify(revision, free) && self.version_fits();
        fits && (self.version > 1 || self.modified.unify(revision, &|_| true))
    }

    /// Whether the revisions agree with the version: after version 1, the mod revision is above the create revision.
    fn version_fits(&self) -> bool {
        match (self.created, self.modified) {
            (RevisionBound::Known(created), RevisionBound::Known(modified)) if self.version > 1 => created < modified,
            _ => true,
        }
    }
}

/// The state of a key; `None` if it does not exist.
pub(super) type State<'a> = Option<Version<'a>>;

impl<'a> Observation<'a> {
    /// Whether this observation fits the state. If it reveals an unknown revision, the state is updated. `free` says
    /// which revisions are possible.
    pub(super) fn holds(&self, state: &mut State<'a>, free: &impl Fn(u64) -> bool) -> bool {
        match (*self, state) {
            (Self::Is(None) | Self::At(None) | Self::Exists(false), state) => state.is_none(),
            (Self::Exists(true), state) => state.is_some(),
            (Self::Is(Some(_)) | Self::At(Some(_)), None) => false,
            (Self::Is(Some(observed)), Some(state)) => {
                state.value == observed.value
                    && observed.version.is_none_or(|version| version == state.version)
                    && observed.mod_revision.is_none_or(|revision| state.is_modified_at(revision, free))
                    && observed.create_revision.is_none_or(|revision| state.is_created_at(revision, free))
            }
            (Self::Before { version, .. }, None) => version.is_none_or(|version| version == 1),
            (Self::Before { create_revision, version }, Some(state)) => {
                version.is_none_or(|version| version == state.version + 1)
                    && create_revision.is_none_or(|revision| state.is_created_at(revision, free))
            }
            (Self::At(Some(revision)), Some(state)) => state.is_modified_at(revision, free),
            (Self::NotAt(_), None) => true,
            (Self::NotAt(revision), Some(state)) => state.modified != RevisionBound::Known(revision),
            // A successful equality comparison reveals the mod revision.
            (
                Self::Compared(
                    Compare {
                        op: Comparison::Equal,
                        target: Target::ModRevision,
                        value: Operand::Number(revision),
                        ..
                    },
                    true,
                ),
                Some(state),
            ) => state.is_modified_at(*revision, free),
            (Self::Compared(compare, expected), state) => match compared(compare, state, free) {
                Some(holds) => holds == expected,
                // The revision is not known well enough to contradict the observation.
                None => true,
            },
        }
    }

    /// Whether only one state of the key fits this observation. The search takes a read-only step with such an
    /// observation without trying alternatives.
    pub(super) const fn is_exact(&self) -> bool {
        match self {
            Self::Is(_) | Self::At(_) | Self::Exists(false) => true,
            Self::Before { .. } | Self::NotAt(_) | Self::Exists(true) | Self::Compared(..) => false,
        }
    }
}

/// Whether a comparison holds; `None` where that is not known.
pub(super) fn compared(compare: &Compare, state: &State<'_>, free: &impl Fn(u64) -> bool) -> Option<bool> {
    let by = |ordering: Ordering| Some(compare.op.holds(ordering));
    match (&compare.value, compare.target) {
        (Operand::Text(operand), _) => {
            let Some(state) = state else { return Some(false) };
            by(state.value.cmp(operand))
        }
        (Operand::Number(operand), Target::Version | Target::Value) => {
            by(state.map_or(0, |state| state.version).cmp(operand))
        }
        (Operand::Number(operand), target) => {
            let Some(state) = state else { return by(0.cmp(operand)) };
            match if target == Target::CreateRevision { state.created } else { state.modified } {
                RevisionBound::Known(revision) => by(revision.cmp(operand)),
                RevisionBound::Above(low)
                    if compare.op == Comparison::Equal && (*operand <= low || !free(*operand)) =>
                {
                    Some(false)
                }
                RevisionBound::Above(_) => None,
            }
        }
    }
}

impl<'a> Change<'a> {
    /// The state after the change, whose revision is `at`.
    pub(super) fn applied(self, state: &State<'a>, writer: usize, at: RevisionBound) -> State<'a> {
        match self {
            Self::Delete => None,
            Self::Put(value) => Some(match state {
                Some(before) => Version { value, writer, modified: at, version: before.version + 1, ..*before },
                None => Version { value, writer, modified: at, created: at, version: 1 },
            }),
        }
    }
}
