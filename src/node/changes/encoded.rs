//! Keeps the binary encoding of each change, so that it is encoded once for all watchers.
//!
//! Large changes are not kept: encoding them is little more than copying them.

use std::sync::OnceLock;

use super::ChangeBatch;
use crate::state::{Record, VersionedRecord};

/// The most bytes of key, value and previous value of a change whose encoding is kept.
const CACHED_BYTES_MAX: usize = 64 * 1024;

/// What an encoding takes beside keys and values, by estimate.
const OVERHEAD_BYTES: usize = 128;

/// The encodings of one change: without and with its previous value.
#[derive(Debug, Default)]
pub(super) struct EncodedForms([OnceLock<Box<[u8]>>; 2]);

/// The memory that the encoding of so many bytes may take in the cache.
pub(super) const fn cached_bytes(payload: usize) -> usize {
    if payload <= CACHED_BYTES_MAX { payload + OVERHEAD_BYTES } else { 0 }
}

impl ChangeBatch {
    /// Appends the encoding of the change at this position of [`Self::iter`]. All callers must pass the same `encode`.
    pub(crate) fn write_encoded(
        &self,
        at: usize,
        out: &mut Vec<u8>,
        encode: fn(&VersionedRecord, Option<&Record>, &mut Vec<u8>),
    ) {
        let position = self.positions[at] as usize;
        let change = &self.segment.changes[position].record;
        let previous = self.previous.get(at).and_then(|previous| previous.record());
        let form = &self.segment.encoded[position].0[usize::from(previous.is_some())];
        if let Some(encoded) = form.get() {
            return out.extend_from_slice(encoded);
        }
        let start = out.len();
        encode(change, previous, out);
        // The size of the cache does not count previous values that were read on demand.
        let is_counted = previous.is_none() || self.segment.previous[position].kept.is_some();
        if is_counted && out.len() - start <= CACHED_BYTES_MAX {
            let _ = form.set(out[start..].into());
        }
    }
}
