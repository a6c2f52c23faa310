//! The counts of keys, leases and writes, for the metrics and the memory budget.

use std::sync::atomic::Ordering;

use super::reader::StateReader;
use crate::state::apply::write_counts::{LeaseCounts, WriteCounts};
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::store::Store;
use crate::storage::{Error, Order};
use crate::types::KeyRange;

impl Store {
    /// Only the writer calls it.
    pub(in crate::state) fn count_leases(&self, LeaseCounts { grants, revocations }: LeaseCounts) {
        let count = self.lease_count.load(Ordering::Relaxed) + grants;
        self.lease_count.store(count.saturating_sub(revocations), Ordering::Relaxed);
    }
}

impl StateReader {
    /// The number of leases. Does not read the disk.
    pub(crate) fn lease_count(&self) -> u64 {
        self.store.lease_count.load(Ordering::Relaxed)
    }

    /// The writes that were applied since the last call.
    pub(crate) fn take_write_counts(&self) -> WriteCounts {
        std::mem::take(&mut *self.store.write_counts.lock())
    }

    /// The number of live keys, if it is known. Does not read the disk.
    pub(crate) fn key_total(&self) -> Option<u64> {
        self.store.users.layers().total.known()
    }

    /// Makes [`Self::key_total`] known, unless it is cancelled or an entry is only partly applied. Blocks on the disk.
    pub(crate) fn count_key_total(&self, is_cancelled: impl Fn() -> bool) -> Result<(), Error> {
        let _read_epoch = self.store.read_epoch();
        // The total belongs to this revision only between two entries.
        let boundary = self.store.boundary.lock();
        let revision = boundary.revision;
        let total = self.store.users.layers().total.clone();
        if total.known().is_some() || !self.store.can_freeze() {
            return Ok(());
        }
        drop(boundary);
        let range = KeyRange::all();
        let mut keys = 0;
        let mut scan = LiveScan::new(&self.store.users, &range, revision, Order::Ascending, usize::MAX);
        while scan.next()?.is_some() {
            if is_cancelled() {
                return Ok(());
            }
            keys += 1;
        }
        total.get_or_count(|| Ok(keys)).map(drop)
    }
}
