//! Reads a prefix of the restored state, and splits it into key ranges that each fit in one transaction.
//!
//! The ranges cover the whole prefix without overlap. Only one range's keys are in memory at a time.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::state::{RangeRead, Record, StateView};
use crate::storage::{self, Order};
use crate::types::limits::{PAGE_BYTES_MAX, PAGE_RECORDS_DEFAULT, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use crate::types::{KeyRange, LeaseId};

/// The most keys in one transaction. One operation is reserved for the range delete of `--replace`.
const KEYS_MAX: usize = TXN_OPERATIONS_MAX - 1;

/// The size of a batch if several are needed. Small batches delay other writes less, and stay within the request size
/// limit even if JSON has to escape every byte.
const BATCH_BYTES: usize = 2 * 1024 * 1024;

/// The archived keys of one range.
#[derive(Default)]
pub(super) struct Batch {
    /// In key order.
    pub(super) records: Vec<Record>,
    /// The TTLs of their leases, in seconds.
    pub(super) ttls: BTreeMap<LeaseId, u64>,
    /// Lock and election claims, which are left out: their holders are gone, and their fencing tokens are outdated.
    skipped_claims: u64,
}

impl Batch {
    /// Reads all keys of a range. Blocks on the disk.
    pub(super) fn read(view: &StateView, range: &KeyRange) -> Result<Self, storage::Error> {
        let mut batch = Self::default();
        for_each_page(view, range, |page| batch.extend(view, page))?;
        Ok(batch)
    }

    fn extend(&mut self, view: &StateView, records: Vec<Record>) -> Result<(), storage::Error> {
        for record in records {
            let id = record.meta.lease;
            if id != LeaseId::ZERO
                && let Some(lease) = view.lease(id)?
            {
                if id.is_claim(record.key.as_bytes()) {
                    self.skipped_claims += 1;
                    continue;
                }
                self.ttls.insert(id, lease.ttl_ms.div_ceil(1_000));
            }
            self.records.push(record);
        }
        Ok(())
    }
}

fn for_each_page(
    view: &StateView,
    range: &KeyRange,
    mut visit: impl FnMut(Vec<Record>) -> Result<(), storage::Error>,
) -> Result<(), storage::Error> {
    let mut rest = Some(range.clone());
    while let Some(range) = rest {
        let (limit, bytes_max) = (PAGE_RECORDS_DEFAULT, PAGE_BYTES_MAX);
        let read = RangeRead { range, order: Order::Ascending, limit, bytes_max, keys_only: false };
        let page = view.range(&read)?;
        let next = page.records.last().filter(|_| page.more).map(|last| successor(last.key.as_bytes()));
        rest = next.and_then(|start| KeyRange::new(start, read.range.end().cloned()).ok());
        visit(page.records)?;
    }
    Ok(())
}

/// The smallest byte string that sorts after a key.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The size of a prefix, and where to split it.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) keys: u64,
    /// Bytes of keys and values.
    pub(super) bytes: u64,
    pub(super) skipped_claims: u64,
    key_bytes: u64,
    /// The first key of every batch but the first.
    boundaries: Vec<Bytes>,
    /// The keys and bytes in the last batch.
    last_batch: (usize, usize),
}

impl Survey {
    /// Scans a prefix. Blocks on the disk.
    pub(super) fn of(view: &StateView, prefix: &KeyRange) -> Result<Self, storage::Error> {
        let mut survey = Self::default();
        for_each_page(view, prefix, |page| {
            let mut batch = Batch::default();
            batch.extend(view, page)?;
            survey.skipped_claims += batch.skipped_claims;
            for record in &batch.records {
                survey.add(record.key.as_bytes(), record.value.len());
            }
            Ok(())
        })?;
        Ok(survey)
    }

    /// Adds the next key in order.
    fn add(&mut self, key: &[u8], value_bytes: usize) {
        // A transaction may name a key twice: in a comparison and in a put.
        let size = 2 * key.len() + value_bytes;
        let (keys, bytes) = self.last_batch;
        self.last_batch = if keys > 0 && (keys == KEYS_MAX || bytes + size > BATCH_BYTES) {
            self.boundaries.push(Bytes::copy_from_slice(key));
            (1, size)
        } else {
            (keys + 1, bytes + size)
        };
        self.keys += 1;
        self.key_bytes += key.len() as u64;
        self.bytes += (key.len() + value_bytes) as u64;
    }

    /// The range of each transaction, in key order. A prefix that fits in one transaction is not split.
    pub(super) fn ranges(&self, prefix: &KeyRange, replace: bool) -> Vec<KeyRange> {
        let delete_bytes = prefix.start().len() + prefix.end().map_or(0, Bytes::len);
        let overhead = if replace { delete_bytes as u64 } else { self.key_bytes };
        if self.keys <= KEYS_MAX as u64 && self.bytes + overhead <= TXN_BYTES_MAX as u64 {
            return vec![prefix.clone()];
        }
        let starts = std::iter::once(prefix.start()).chain(&self.boundaries);
        let ends = self.boundaries.iter().map(Some).chain([prefix.end()]);
        let range = |(start, end): (&Bytes, Option<&Bytes>)| {
            KeyRange::new(start.clone(), end.cloned()).expect("the boundaries are ascending keys within the prefix")
        };
        starts.zip(ends).map(range).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bounds of the ranges for the keys `p/0000`, `p/0001`, ... with values of these sizes.
    fn bounds(value_sizes: &[usize]) -> Vec<String> {
        let mut survey = Survey::default();
        for (number, size) in value_sizes.iter().enumerate() {
            survey.add(format!("p/{number:04}").as_bytes(), *size);
        }
        let ranges = survey.ranges(&KeyRange::prefix("p/").unwrap(), false);
        ranges.iter().map(|range| format!("{range:?}").replace('"', "")).collect()
    }

    #[test]
    fn a_prefix_that_fits_in_one_transaction_is_not_split() {
        assert_eq!(bounds(&[1; KEYS_MAX]), ["p/..p0"]);
        assert_eq!(bounds(&[BATCH_BYTES; 3]), ["p/..p0"]);
    }

    #[test]
    fn too_many_keys_for_one_transaction_are_split_into_ranges_that_cover_the_prefix() {
        assert_eq!(bounds(&[1; KEYS_MAX + 1]), ["p/..p/1023", "p/1023..p0"]);
        assert_eq!(bounds(&[1; 2 * KEYS_MAX + 1]), ["p/..p/1023", "p/1023..p/2046", "p/2046..p0"]);
    }

    #[test]
    fn a_value_larger_than_a_batch_gets_its_own_transaction() {
        let large = TXN_BYTES_MAX / 2;
        assert_eq!(bounds(&[large, 1, 1, large]), ["p/..p/0001", "p/0001..p/0003", "p/0003..p0"]);
    }
}
