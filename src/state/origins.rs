//! The locations of one entry's long values in this node's log, for `long_values`.
//!
//! A value is identified by its memory address, which its record shares with its command. A location is returned only
//! for the bytes that were decoded from it, and only once. It affects no outcome and no hash.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::shared::LocatedBytes;
use crate::storage::Origin;

/// By address and length. The values are held, so that no others come to lie there.
#[derive(Debug, Default)]
pub(crate) struct ValueOrigins(BTreeMap<(usize, usize), (Bytes, Origin)>);

fn memory(value: &[u8]) -> (usize, usize) {
    (value.as_ptr().addr(), value.len())
}

impl ValueOrigins {
    /// Of what was found in the batch that stands there.
    pub(super) fn new(batch: &Origin, found: Vec<LocatedBytes>) -> Self {
        let origin = |at| Origin { offset: batch.offset + at as u64, ..batch.clone() };
        Self(found.into_iter().map(|(value, at)| (memory(&value), (value, origin(at)))).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn take(&mut self, value: &[u8]) -> Option<Origin> {
        self.0.remove(&memory(value)).map(|(_, origin)| origin)
    }
}
