//! Scans of sled that report the leaves they load to sled's cache.
//!
//! A sled handle reports used leaves only in groups of 32. Each iterator has its own handle, and drops the remainder.
//! Unreported leaves are never evicted, so the short scans of snapshots and listings would load the whole store into
//! memory.
//!
//! Each leaf that a scan loads is therefore looked up again through the thread's long-lived handle. That happens only
//! once if possible, because the cache treats a leaf used twice as hot. A scan of cached leaves needs no lookup, unless
//! other threads load leaves meanwhile.

use std::io;
use std::ops::Bound;

use ::sled::InlineArray;
use bytes::Bytes;

use crate::storage::engine::{Order, Scan};

/// The fan-out of the row layout. It is part of the stored format.
pub(super) const LEAF_FANOUT: usize = 64;

pub(super) type Db = ::sled::Db<LEAF_FANOUT>;

/// A scan checks for newly loaded leaves after this many pairs, which is the size of a leaf after a split.
const REPORT_EVERY_PAIRS: usize = LEAF_FANOUT / 2;

/// Copies out of sled: a reference would keep memory of an evicted leaf, and most values are small.
pub(super) fn copied(array: &::sled::InlineArray) -> Bytes {
    Bytes::copy_from_slice(array)
}

/// Runs a scan, and returns its pairs.
pub(super) fn page(db: &Db, scan: &Scan<'_>) -> io::Result<Vec<(Bytes, Bytes)>> {
    match scan.order {
        _ if scan.limit == 0 => Ok(Vec::new()),
        Order::Ascending => take(db, db.range::<&[u8], _>((scan.start, Bound::Unbounded)), scan),
        Order::Descending => take(db, db.range::<&[u8], _>((scan.start, scan.end)).rev(), scan),
    }
}

/// Collects pairs up to the scan's limits. `pairs` must be in the scan's order, and begin at its starting bound.
fn take(
    db: &Db,
    mut pairs: impl Iterator<Item = io::Result<(InlineArray, InlineArray)>>,
    scan: &Scan<'_>,
) -> io::Result<Vec<(Bytes, Bytes)>> {
    let mut page = Vec::new();
    let mut bytes = 0_usize;
    let mut scanned = ScannedKeys { db, before: cache_counters(db), keys: Vec::with_capacity(REPORT_EVERY_PAIRS + 1) };
    scanned.add_bound(if scan.order == Order::Ascending { scan.start } else { scan.end });
    while page.len() < scan.limit && bytes <= scan.bytes_max {
        let Some((key, value)) = pairs.next().transpose()? else {
            if scan.order == Order::Descending {
                scanned.add_bound(scan.start);
            }
            break;
        };
        if is_beyond(&key, scan.end) {
            scanned.keys.push(key);
            break;
        }
        bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
        page.push((copied(&key), copied(&value)));
        scanned.keys.push(key);
        if page.len() % REPORT_EVERY_PAIRS == 1 {
            scanned.report_to_cache()?;
        }
    }
    scanned.report_to_cache()?;
    Ok(page)
}

fn is_beyond(key: &[u8], end: Bound<&[u8]>) -> bool {
    match end {
        Bound::Unbounded => false,
        Bound::Included(end) => key > end,
        Bound::Excluded(end) => key >= end,
    }
}

/// The cache misses and hits of all threads.
fn cache_counters(db: &Db) -> (u64, u64) {
    let cache = db.storage_stats().cache;
    (cache.cache_misses, cache.cache_hits)
}

/// The keys that a scan has passed since its last report to the cache.
struct ScannedKeys<'a> {
    db: &'a Db,
    before: (u64, u64),
    keys: Vec<InlineArray>,
}

impl ScannedKeys<'_> {
    /// Adds the key of a scan bound, because sled loads that key's leaf even if the scan returns no pair from it.
    fn add_bound(&mut self, bound: Bound<&[u8]>) {
        if let Bound::Included(key) | Bound::Excluded(key) = bound {
            self.keys.push(key.into());
        }
    }

    fn report_to_cache(&mut self) -> io::Result<()> {
        let Some(last) = self.keys.len().checked_sub(1) else { return Ok(()) };
        let (loaded, found) = cache_counters(self.db);
        // An iterator does not reveal its leaf boundaries. If it visited only one leaf, the last key is in that leaf.
        let keys = match (loaded - self.before.0, found - self.before.1) {
            (0, _) => &[],
            (1, 0) => &self.keys[last..],
            _ => &self.keys[..],
        };
        keys.iter().try_for_each(|key| self.db.get(key).map(drop))?;
        self.before = if keys.is_empty() { (loaded, found) } else { cache_counters(self.db) };
        self.keys.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::sled::RowEngine;
    use crate::storage::{Engine, SledConfig, Write};

    const KEYS: u32 = 200_000;

    /// Reads the whole store in short scans, and returns the number of leaves loaded.
    fn loads(engine: &RowEngine, order: Order, limit: usize) -> u64 {
        let loaded = || engine.store.call("count in", |db| Ok(cache_counters(db).0)).unwrap();
        let before = loaded();
        let mut last = None::<Bytes>;
        loop {
            let after = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let (start, end) =
                if order == Order::Ascending { (after, Bound::Unbounded) } else { (Bound::Unbounded, after) };
            match engine.scan(Scan { start, end, order, limit, bytes_max: usize::MAX }).unwrap().pop() {
                Some((key, _)) => last = Some(key),
                None => return loaded() - before,
            }
        }
    }

    #[test]
    fn leaves_loaded_by_short_scans_are_evicted() {
        let folder = crate::test_support::files::store_dir().unwrap();
        let config = SledConfig { cache_bytes: 1, ..SledConfig::default() };
        let open = || RowEngine::open(folder.path(), &config).unwrap();
        let put = |key: u32| Write::Put(Bytes::copy_from_slice(&key.to_be_bytes()), Bytes::new());
        let engine = open();
        for first in (0..KEYS).step_by(500) {
            engine.commit((first..first + 500).map(put).collect()).unwrap();
        }
        drop(engine);
        for (order, limit) in [(Order::Ascending, 512), (Order::Descending, 50)] {
            let engine = open();
            let cold = loads(&engine, order, limit);
            let again = loads(&engine, order, limit);
            // However small it is, the cache keeps two leaves in each of its 256 shards.
            assert!(cold > 3_000 && again + 600 > cold, "{order:?}: {cold} leaves, then {again}");
        }
    }
}
