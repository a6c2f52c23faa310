//! The sweep: a background scan that finds gaps before a request has to read their rows.
//!
//! One pass covers all keys after the state is opened, because the gap index is in memory only. Later passes cover the
//! interval in which keys were deleted outside any gap.
//!
//! Later passes read at most [`ROWS_PER_DELETE`] rows for each such delete. Each step is short, and nothing is written.
//! The thread is in `raft`.

use std::sync::Arc;

use bytes::Bytes;

use super::checkpoint::Checkpointer;
use super::interval::{Interval, successor};
use super::scan::LiveScan;
use super::store::{RecordSpace, Store};
use crate::storage::Error;
use crate::types::Revision;

/// A pass is due after this many deletes. Fewer rows than that are read in about a millisecond.
const DELETES_MIN: usize = if cfg!(test) { 4 } else { 4_096 };

/// Deletes that are scattered among many live keys must not keep the sweep running.
const ROWS_PER_DELETE: usize = 8;

/// The rows that one step reads. It may read more to finish its last chunk.
const STEP_ROWS: usize = if cfg!(test) { 8 } else { 8_192 };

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
    pub(super) fn new(revision: Revision) -> Self {
        Self { pass: (revision > Revision::ZERO).then(Interval::default), credit: usize::MAX, ..Self::default() }
    }

    /// There are deleted keys from `first` to `last` that no gap covers.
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

    pub(super) fn is_due(&self) -> bool {
        if self.pass.is_some() { self.credit >= STEP_ROWS } else { self.next_deletes >= DELETES_MIN }
    }

    /// Takes the interval at whose start the next step reads, if one is due.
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

impl Store {
    pub(super) fn is_sweep_due(&self) -> bool {
        self.spaces().iter().any(|space| space.layers().gaps.sweep.is_due())
    }
}

impl Checkpointer {
    /// Wakes the caller of [`Self::wait_for_work_or_sweep`] if a sweep is due. Otherwise it starts after the next
    /// checkpoint.
    pub(crate) fn wake_for_sweep(&self) {
        if self.store.is_sweep_due() {
            self.store.wake();
        }
    }

    /// Runs one step of the sweep in each space that has one due; returns whether any had.
    ///
    /// # Errors
    /// The local disk failed. The current pass is abandoned.
    pub(crate) fn sweep(&self) -> Result<bool, Error> {
        let users = step(&self.store, &self.store.users, |store| store.boundary.lock().revision)?;
        let internal = step(&self.store, &self.store.internal, |store| store.boundary.lock().internal.revision())?;
        Ok(users || internal)
    }
}

/// `newest` is the revision that is applied, published or not: it includes the deletes that made the step due.
fn step(store: &Arc<Store>, space: &RecordSpace, newest: fn(&Store) -> Revision) -> Result<bool, Error> {
    let Some(interval) = space.plan_sweep(SweepPlan::begin_step) else { return Ok(false) };
    let _read_epoch = store.read_epoch();
    let (rest, rows) = LiveScan::sweep(space, interval, newest(store), STEP_ROWS)?;
    space.plan_sweep(|plan| plan.end_step(rest, rows));
    Ok(true)
}
