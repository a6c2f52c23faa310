//! The locations of one entry's long values in this node's log, for `long_values`.
//!
//! A value is identified by its memory address, which its record shares with its command. A location is returned only
//! for the bytes that were decoded from it, and only once. It affects no outcome and no hash.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::shared::LocatedBytes;
use crate::storage::LogOrigin;

/// Log locations by the address and length of a value. The values are kept alive, so that their addresses are not
/// reused.
#[derive(Debug, Default)]
pub(crate) struct ValueOrigins(BTreeMap<(usize, usize), (Bytes, LogOrigin)>);

fn memory(value: &[u8]) -> (usize, usize) {
    (value.as_ptr().addr(), value.len())
}

impl ValueOrigins {
    /// The locations of the values `found` in the batch at `batch`.
    pub(in crate::state) fn new(batch: &LogOrigin, found: Vec<LocatedBytes>) -> Self {
        let origin = |at| LogOrigin { offset: batch.offset + at as u64, ..batch.clone() };
        Self(found.into_iter().map(|(value, at)| (memory(&value), (value, origin(at)))).collect())
    }

    pub(in crate::state) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::state) fn take(&mut self, value: &[u8]) -> Option<LogOrigin> {
        self.0.remove(&memory(value)).map(|(_, origin)| origin)
    }
}
