//! Reads a prefix of the restored state, and splits it into key ranges that each fit in one transaction.
//!
//! The ranges cover the whole prefix without overlap. Only one range's keys are in memory at a time.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::state::{BatchSize, LeaseRule, RangeRead, Record, StateView};
use crate::storage::{self, Order};
use crate::types::limits::{PAGE_BYTES_MAX, PAGE_RECORDS_DEFAULT};
use crate::types::{KeyRange, LeaseId};

/// The archived keys of one range.
#[derive(Default)]
pub(super) struct Batch {
    /// In key order.
    pub(super) records: Vec<Record>,
    /// The TTLs of their leases, in seconds.
    pub(super) ttls: BTreeMap<LeaseId, u64>,
    /// Lock and election claims, which are left out.
    skipped_claims: u64,
}

impl Batch {
    /// Reads all keys of a range. Blocks on the disk.
    pub(super) fn read(view: &StateView, range: &KeyRange) -> Result<Self, storage::Error> {
        let mut batch = Self::default();
        for_each_page(view, range, |page| batch.extend(view, page))?;
        Ok(batch)
    }

    /// Adds records, which must follow the earlier ones in key order.
    pub(super) fn extend(&mut self, view: &StateView, records: Vec<Record>) -> Result<(), storage::Error> {
        for record in records {
            let id = record.meta.lease;
            match LeaseRule::of(view, record.key.as_bytes(), id)? {
                LeaseRule::Claim => {
                    self.skipped_claims += 1;
                    continue;
                }
                LeaseRule::Expires(lease) => drop(self.ttls.insert(id, lease.ttl_ms.div_ceil(1_000))),
                // An archive lacks a key's lease only if the key is from a format level without leases.
                LeaseRule::Permanent | LeaseRule::Ended => {}
            }
            self.records.push(record);
        }
        Ok(())
    }
}

/// Visits the records of a range in order. Blocks on the disk.
pub(super) fn for_each_page(
    view: &StateView,
    range: &KeyRange,
    mut visit: impl FnMut(Vec<Record>) -> Result<(), storage::Error>,
) -> Result<(), storage::Error> {
    let mut rest = Some(range.clone());
    while let Some(range) = rest {
        let limit = PAGE_RECORDS_DEFAULT;
        let bytes_max = PAGE_BYTES_MAX;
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
    last_batch: BatchSize,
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
        if self.keys > 0 && !self.last_batch.with(key, value_bytes).fits_part() {
            self.boundaries.push(Bytes::copy_from_slice(key));
            self.last_batch = BatchSize::default();
        }
        self.last_batch = self.last_batch.with(key, value_bytes);
        self.keys += 1;
        self.key_bytes += key.len() as u64;
        self.bytes += (key.len() + value_bytes) as u64;
    }

    /// The range of each transaction, in key order. A prefix that fits in one transaction is not split.
    pub(super) fn ranges(&self, prefix: &KeyRange) -> Vec<KeyRange> {
        let whole = BatchSize { operations: self.keys as usize, bytes: (self.bytes + self.key_bytes) as usize };
        if whole.fits_transaction() {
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
    use crate::types::limits::TXN_BYTES_MAX;

    const KEYS_MAX: usize = BatchSize::OPERATIONS_MAX;
    const BATCH_BYTES: usize = BatchSize::PART_BYTES;

    /// The bounds of the ranges for the keys `p/0000`, `p/0001`, ... with values of these sizes.
    fn bounds(value_sizes: &[usize]) -> Vec<String> {
        let mut survey = Survey::default();
        for (number, size) in value_sizes.iter().enumerate() {
            survey.add(format!("p/{number:04}").as_bytes(), *size);
        }
        let ranges = survey.ranges(&KeyRange::prefix("p/").unwrap());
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
