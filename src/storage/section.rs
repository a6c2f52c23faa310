//! [`Section`]: a key prefix of an engine, used as an engine of its own.
//!
//! It has the guarantees of the underlying engine, and reads and writes only keys under its prefix. It does not keep
//! other users out of that prefix.

use std::ops::{Bound, Deref};

use bytes::Bytes;

use super::engine::{Batch, Engine, Error, Scan, Write};

/// The keys of an engine that have one prefix. `E` dereferences to the whole engine.
#[derive(Debug, Clone)]
pub struct Section<E> {
    whole: E,
    prefix: &'static [u8],
}

impl<E> Section<E> {
    /// The section with this prefix, whose last byte must be below 255.
    pub const fn new(whole: E, prefix: &'static [u8]) -> Self {
        Self { whole, prefix }
    }

    fn key(&self, key: &[u8]) -> Vec<u8> {
        [self.prefix, key].concat()
    }

    /// The first key after the section.
    fn end(&self) -> Vec<u8> {
        let mut end = self.prefix.to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        end
    }
}

impl<E: Deref<Target: Engine> + Send + Sync> Engine for Section<E> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.whole.get(&self.key(key))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let within = |bound: Bound<&[u8]>| bound.map(|key| self.key(key));
        let start = match within(scan.start) {
            Bound::Unbounded => Bound::Included(self.prefix.to_vec()),
            bound => bound,
        };
        let end = match within(scan.end) {
            Bound::Unbounded => Bound::Excluded(self.end()),
            bound => bound,
        };
        // The underlying engine counts the prefix towards `bytes_max`, but this section must not.
        let bytes_max = scan.bytes_max.saturating_add(scan.limit.saturating_mul(self.prefix.len()));
        let start = start.as_ref().map(|key| &key[..]);
        let end = end.as_ref().map(|key| &key[..]);
        let mut pairs = self.whole.scan(Scan { start, end, bytes_max, ..scan })?;
        let mut bytes = 0;
        let fits = pairs.iter_mut().take_while(|(key, value)| {
            let is_within_limit = bytes <= scan.bytes_max;
            bytes += key.len() - self.prefix.len() + value.len();
            is_within_limit
        });
        let fits = fits.map(|(key, _)| *key = key.slice(self.prefix.len()..)).count();
        pairs.truncate(fits);
        Ok(pairs)
    }

    fn commit(&self, batch: Batch) -> Result<(), Error> {
        let within = |write| match write {
            Write::Put(key, value) => Write::Put(self.key(&key).into(), value),
            Write::Delete(key) => Write::Delete(self.key(&key).into()),
        };
        self.whole.commit(batch.into_iter().map(within).collect())
    }

    fn flush(&self) -> Result<(), Error> {
        self.whole.flush()
    }

    /// The size of the whole engine, because that of the section is unknown.
    fn size_on_disk(&self) -> Result<u64, Error> {
        self.whole.size_on_disk()
    }
}
