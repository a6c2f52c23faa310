//! Follows a scan, and reports the runs of deleted keys that it passes as gaps.
//!
//! A reported interval has no live key at the revision of the scan. A run that starts at a gap is reported from that
//! gap on, so that the two become one.

use bytes::Bytes;

use super::DELETED_MIN;
use crate::state::mvcc::interval::{edge_after, edge_before};
use crate::state::mvcc::space::RecordSpace;
use crate::storage::Order;
use crate::types::Revision;

/// A run of more deleted keys is added to the gap index in parts, because adding a gap blocks the writer.
const PART_KEYS: usize = if cfg!(test) { 5 } else { 4_096 };

/// The run of deleted keys that a scan is in.
pub(in crate::state) struct DeletedRun<'a> {
    space: &'a RecordSpace,
    at: Revision,
    order: Order,
    /// The edge at which the run starts; `None` outside a run.
    start: Option<Bytes>,
    starts_at_gap: bool,
    last: Option<Bytes>,
    keys: usize,
}

impl<'a> DeletedRun<'a> {
    pub(in crate::state) fn new(space: &'a RecordSpace, at: Revision, order: Order) -> Self {
        Self { space, at, order, start: None, starts_at_gap: false, last: None, keys: 0 }
    }

    /// The scan has passed a key that is not live.
    pub(in crate::state) fn extend(&mut self, key: Bytes) {
        if self.start.is_none() {
            self.start = Some(edge_before(&key, self.order));
        }
        self.keys += 1;
        if self.keys < PART_KEYS {
            self.last = Some(key);
        } else {
            let edge = edge_after(&key, self.order);
            self.end_at_gap(&edge);
            self.start_at_gap(edge);
        }
    }

    /// The scan has reached a live key, or its end.
    pub(in crate::state) fn end(&mut self) {
        let last = self.last.take().filter(|_| self.is_worth_adding());
        self.finish(last.map(|last| edge_after(&last, self.order)).as_ref());
    }

    /// The scan has reached a gap.
    pub(in crate::state) fn end_at_gap(&mut self, edge: &Bytes) {
        self.finish(self.is_worth_adding().then_some(edge));
    }

    /// The scan has left a gap.
    pub(in crate::state) fn start_at_gap(&mut self, edge: Bytes) {
        self.start = Some(edge);
        self.starts_at_gap = true;
    }

    /// Extending a gap takes no more memory, so even a short run is worth it.
    fn is_worth_adding(&self) -> bool {
        self.starts_at_gap || self.keys >= DELETED_MIN
    }

    /// Ends the run of deleted keys. If `edge` is given, adds the run up to there to the gap index.
    fn finish(&mut self, edge: Option<&Bytes>) {
        if let (Some(first), Some(second)) = (self.start.take(), edge) {
            let (start, end) = if self.order == Order::Ascending { (&first, second) } else { (second, &first) };
            if start < end {
                self.space.add_gap(start, end, self.at, self.keys);
            }
        }
        self.starts_at_gap = false;
        self.last = None;
        self.keys = 0;
    }
}
