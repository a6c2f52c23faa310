//! Reads ahead for listings. Neighbouring keys have their long values in unrelated places, which the disk can read in
//! parallel.

use crate::state::mvcc::rows::{FILE_VALUE_BYTES_MIN, Pointer, decode_file_ref};
use crate::state::mvcc::schema::StorageKey;
use crate::state::mvcc::version_chain::RecordId;
use crate::storage::Engine;

/// Reading ahead costs a second lookup of each record, so it stops if this many values in a row were in memory.
const CACHED_IN_A_ROW_MAX: usize = 16;

/// The most bytes of values that are read ahead at once.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Starts reading the long values of these pointers from the disk. The reads that follow report any error.
pub(in crate::state) fn start<'a>(engine: &dyn Engine, pointers: impl Iterator<Item = &'a Pointer>) {
    let Some(values) = engine.values() else { return };
    let long = pointers.filter(|pointer| pointer.value_len >= Some(FILE_VALUE_BYTES_MIN as u64));
    let locations = long.map_while(|pointer| {
        let record_id = RecordId { revision: pointer.meta.mod_revision, sub: pointer.sub };
        let body = engine.get(&StorageKey::Record(record_id).encode()).ok()??;
        Some(decode_file_ref(&body).ok()??.location)
    });
    let mut cached_in_a_row = 0;
    let mut bytes = 0;
    for location in locations {
        bytes += location.stored_bytes();
        if cached_in_a_row == CACHED_IN_A_ROW_MAX || bytes > BYTES_MAX {
            return;
        }
        cached_in_a_row = if values.read_ahead(location) { 0 } else { cached_in_a_row + 1 };
    }
}
