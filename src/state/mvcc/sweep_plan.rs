//! Decides which interval the sweep reads next, and how many rows it may read. The scan itself is in `sweep`.

use bytes::Bytes;

use super::interval::{Interval, successor};
use crate::types::Revision;

/// A pass is due after this many deletes. Fewer rows than that are read in about a millisecond.
const DELETES_MIN: usize = if cfg!(test) { 4 } else { 4_096 };

/// The rows that a pass may read per delete, so that deletes scattered among many live keys cause no long sweep.
const ROWS_PER_DELETE: usize = 8;

/// The rows that one step reads. It may read more to finish its last chunk.
pub(super) const STEP_ROWS: usize = if cfg!(test) { 8 } else { 8_192 };

/// What the sweep of one space has left to do.
#[derive(Debug, Default)]
pub(super) struct SweepPlan {
    /// The rest of the current pass.
    pass: Option<Interval>,
    /// How many more rows the current pass may read.
    credit: usize,
    /// The least and the greatest key for the next pass.
    next: Option<(Bytes, Bytes)>,
    next_deletes: usize,
}

impl SweepPlan {
    /// The plan for a space that was opened at `revision`.
    pub(in crate::state) fn new(revision: Revision) -> Self {
        Self { pass: (revision > Revision::ZERO).then(Interval::default), credit: usize::MAX, ..Self::default() }
    }

    /// Schedules a sweep from `first` to `last`, where keys were deleted outside any gap.
    pub(super) fn note_deleted(&mut self, first: &Bytes, last: &Bytes, deletes: usize) {
        let (least, greatest) = self.next.get_or_insert_with(|| (first.clone(), last.clone()));
        if *first < *least {
            least.clone_from(first);
        }
        if *last > *greatest {
            greatest.clone_from(last);
        }
        self.next_deletes = self.next_deletes.saturating_add(deletes);
        self.credit = self.credit.saturating_add(deletes.saturating_mul(ROWS_PER_DELETE));
    }

    pub(in crate::state) fn is_due(&self) -> bool {
        if self.pass.is_some() { self.credit >= STEP_ROWS } else { self.next_deletes >= DELETES_MIN }
    }

    /// Takes the interval that remains to be swept; `None` if no step is due.
    pub(super) fn begin_step(&mut self) -> Option<Interval> {
        if !self.is_due() {
            return None;
        }
        self.pass.take().or_else(|| {
            let (start, last) = self.next.take()?;
            self.credit = std::mem::take(&mut self.next_deletes).saturating_mul(ROWS_PER_DELETE);
            Some(Interval { start, end: Some(successor(&last)) })
        })
    }

    pub(super) fn end_step(&mut self, rest: Option<Interval>, rows: usize) {
        self.pass = rest;
        self.credit = self.credit.saturating_sub(rows);
    }
}
