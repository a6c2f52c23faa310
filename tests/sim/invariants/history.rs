//! History is compacted only as an operator requested, and everything after that stays readable.
//!
//! Only a read of an older revision may be rejected as compacted. Once a compaction is acknowledged, no linearizable
//! read finds older history. At the end, every node is read at the oldest revision, the newest, and some between.
//! `World::remove_all` checks that compacted data leaves the disks.

use futures::FutureExt;
use quorate::internals::node::{Consistency, Node, ReadError, ReadOptions, WriteError};
use quorate::internals::state::{RangeRead, Record};
use quorate::types::{KeyRange, Revision};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::Violation;
use super::reference::Reference;
use crate::sim::clients::{End, Op, OpKind, everything};

const NAME: &str = "history is compacted only as requested";

/// Revisions at which each node is read in the end, beside the oldest and the newest.
const REVISIONS: usize = 6;

#[derive(Default)]
pub(super) struct History {
    /// The highest revision that a compaction has requested.
    ordered: Revision,
    /// The highest acknowledged compaction.
    acknowledged: Revision,
    /// The number of reads that were rejected as compacted.
    refused: u64,
}

fn wrong(what: impl Into<String>) -> Violation {
    Violation::new(NAME, what)
}

impl History {
    pub(super) fn acknowledged(&self) -> Revision {
        self.acknowledged
    }

    pub(super) fn refused(&self) -> u64 {
        self.refused
    }

    pub(super) fn ordered(&mut self, revision: Revision) {
        self.ordered = self.ordered.max(revision);
    }

    /// Checks the response to a compaction at revision `asked`. A feed may hold it back.
    pub(super) fn answered(
        &mut self,
        asked: Revision,
        answer: &Result<Revision, WriteError>,
        reference: &Reference,
        feed_begin: Option<Revision>,
    ) -> Result<(), Violation> {
        let begins = reference.oldest();
        let least = feed_begin.map_or(asked, |begin| begin.min(asked));
        match answer {
            Ok(oldest) if (least..=begins).contains(oldest) => self.acknowledged = self.acknowledged.max(*oldest),
            // A rejection is wrong too, because a client had already seen the revision.
            Ok(_) | Err(WriteError::Rejected(_)) => {
                return Err(wrong(format!(
                    "compaction to {asked} returned {answer:?}, but history begins at {begins}"
                )));
            }
            Err(_) => {}
        }
        Ok(())
    }

    /// Checks that history is compacted no further than requested.
    pub(super) fn check(&self, reference: &Reference) -> Result<(), Violation> {
        let (begins, ordered) = (reference.oldest(), self.ordered);
        if begins <= ordered { Ok(()) } else { Err(wrong(format!("it begins at {begins}, but {ordered} was ordered"))) }
    }

    pub(super) fn ended(&mut self, op: &Op, end: &End, reference: &Reference) -> Result<(), Violation> {
        let OpKind::Read { consistency, at, .. } = &op.what else { return Ok(()) };
        let is_before = |oldest: Revision| at.is_some_and(|at| at < oldest);
        match end {
            End::Found { .. } if *consistency == Consistency::Linearizable && is_before(op.oldest) => {
                Err(wrong(format!("{op:?} was answered")))
            }
            End::Compacted(oldest) if is_before(*oldest) && *oldest <= reference.oldest() => {
                self.refused += 1;
                Ok(())
            }
            End::Compacted(oldest) => {
                Err(wrong(format!("{op:?} got compaction at {oldest}, but it is at {}", reference.oldest())))
            }
            _ => Ok(()),
        }
    }
}

/// Checks that a node can read every revision from the oldest on, and none before.
pub(super) fn check_kept(node: &Node, reference: &Reference, random: &mut SmallRng) -> Result<(), Violation> {
    let status = node.status();
    let (oldest, newest) = (status.compacted_revision, status.revision);
    let between = (0..REVISIONS).map(|_| Revision::new(random.random_range(oldest.get()..=newest.get())));
    for revision in [oldest, newest].into_iter().chain(between) {
        let expected = reference.at(revision).map(|view| view.range(&all()).expect("memory does not fail").records);
        let found =
            read(node, revision).map_err(|error| wrong(format!("revision {revision} can't be read: {error}")))?;
        if Some(&found) != expected.as_ref() {
            return Err(wrong(format!("{found:?} is left of revision {revision}, where {expected:?} was")));
        }
    }
    match oldest.get().checked_sub(1).map(|before| read(node, Revision::new(before))) {
        None | Some(Err(ReadError::Compacted { .. })) => Ok(()),
        Some(answer) => Err(wrong(format!("before revision {oldest} there is {answer:?}"))),
    }
}

/// All keys and values of a revision, as the node has them.
fn read(node: &Node, revision: Revision) -> Result<Vec<Record>, ReadError> {
    let options = ReadOptions {
        consistency: Consistency::Stale,
        min_revision: None,
        at_revision: Some(revision),
        local_only: true,
        deadline: quorate::internals::clock::now(),
    };
    let view = node.read(options).now_or_never().expect("a local stale read does not wait")?.view;
    Ok(view.range(&all())?.records)
}

fn all() -> RangeRead {
    all_of(KeyRange::all())
}

/// A listing of all keys of a range.
pub(super) fn all_of(range: KeyRange) -> RangeRead {
    RangeRead { range, ..everything() }
}
