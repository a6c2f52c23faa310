//! The sweep: a background scan that finds gaps before a request has to read their rows.
//!
//! One pass covers all keys after the state is opened, because the gap index is in memory only. Later passes cover the
//! interval in which keys were deleted outside any gap.
//!
//! Later passes read at most `ROWS_PER_DELETE` rows for each such delete. Each step is short, and nothing is written.
//! The thread is in `raft`.

use std::sync::Arc;

use super::scan::LiveScan;
use super::space::RecordSpace;
use super::store::Store;
use super::sweep_plan::{STEP_ROWS, SweepPlan};
use crate::state::disk::checkpoint::Checkpointer;
use crate::storage::Error;
use crate::types::Revision;

impl Store {
    pub(in crate::state) fn is_sweep_due(&self) -> bool {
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

/// Runs one sweep step, if one is due. `newest` returns the last applied revision, even if unpublished, so that the
/// scan sees the deletes that triggered the step.
fn step(store: &Arc<Store>, space: &RecordSpace, newest: fn(&Store) -> Revision) -> Result<bool, Error> {
    let Some(interval) = space.plan_sweep(SweepPlan::begin_step) else { return Ok(false) };
    let _read_epoch = store.read_epoch();
    let (rest, rows) = LiveScan::sweep(space, interval, newest(store), STEP_ROWS)?;
    space.plan_sweep(|plan| plan.end_step(rest, rows));
    Ok(true)
}
