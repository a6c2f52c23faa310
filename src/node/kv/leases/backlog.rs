//! Catches up with many lease changes without blocking the serving thread.
//!
//! One range delete can end 100,000 leases. The lease table's internal revision advances only once all changes are in
//! it, so cancelling the caller is safe.

use super::LeaseManager;
use crate::clock;
use crate::host;
use crate::host::tasks::resume_panic;
use crate::types::{InternalRevision, Term};

/// The number of changes applied to the lease table before the task yields.
const STEP_CHANGES: usize = 4_096;

impl LeaseManager {
    /// Applies a large backlog of lease changes in steps, so that `LeaseTable::catch_up` has few to read under the
    /// lock. Disk errors are ignored here, because `catch_up` reports them.
    pub(super) async fn reduce_backlog(&self) {
        if self.backlog_start().is_none() {
            return;
        }
        let _only_one = self.reducing_backlog.lock().await;
        let Some((term, after)) = self.backlog_start() else { return };
        let reader = self.raft.reader();
        let to = reader.internal_revision();
        let changes = host::blocking(move || reader.lease_changes(after, to)).await;
        let Some(Ok(changes)) = resume_panic(changes) else { return };
        let mut steps = changes.chunks(STEP_CHANGES);
        loop {
            {
                let mut table = self.table.lock();
                if (table.term, table.internal_revision) != (Some(term), after) {
                    return;
                }
                let Some(step) = steps.next() else {
                    table.internal_revision = to;
                    return;
                };
                table.apply_changes(step, clock::now());
            }
            tokio::task::yield_now().await;
        }
    }

    /// The term and the internal revision of the lease table, if many internal records have changed since.
    fn backlog_start(&self) -> Option<(Term, InternalRevision)> {
        let table = self.table.lock();
        let term = table.term?;
        self.raft.reader().has_many_internal_changes(table.internal_revision).then_some((term, table.internal_revision))
    }
}
