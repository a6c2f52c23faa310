//! Decoding that leaves a long run of bytes where it is, instead of copying it, and tells where it has found such runs.
//!
//! serde hands no owner along with what it lends, so the bytes that are decoded are kept by the thread meanwhile. Guarantees: what is
//! decoded is the same either way; a run is shared only where it is nearly all of its source, so that who counts its length has
//! counted the memory that it holds. Leaves out: encoding.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

/// Shorter sources may be parts of larger buffers, and are quick to copy.
const SOURCE_BYTES_MIN: usize = 128 * 1024;

/// What stands around a run that is shared is at most this part of it.
const AROUND_PART: usize = 16;

/// A run of bytes that was decoded, and its offset in the source.
pub(crate) type Found = (Bytes, usize);

struct Source {
    bytes: Bytes,
    /// From which length on runs are told.
    told_from: usize,
    found: Vec<Found>,
}

thread_local! {
    static SOURCE: RefCell<Option<Source>> = const { RefCell::new(None) };
}

/// Lets go of the source, also behind a panic.
struct Lent;

impl Drop for Lent {
    fn drop(&mut self) {
        SOURCE.set(None);
    }
}

/// Runs `decode`, which reads postcard from `source`.
pub(crate) fn from<T>(source: &Bytes, decode: impl FnOnce() -> T) -> T {
    finding(source, usize::MAX, decode).0
}

/// As [`from`], and tells the runs of at least so many bytes.
pub(crate) fn finding<T>(source: &Bytes, told_from: usize, decode: impl FnOnce() -> T) -> (T, Vec<Found>) {
    let is_long = source.len() >= SOURCE_BYTES_MIN.min(told_from);
    SOURCE.set(is_long.then(|| Source { bytes: source.clone(), told_from, found: Vec::new() }));
    let _lent = Lent;
    (decode(), SOURCE.take().map(|source| source.found).unwrap_or_default())
}

/// For `deserialize_with`, of a field that may be long.
pub(crate) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    SOURCE.with_borrow_mut(|source| {
        let Some(Source { bytes: source, told_from, found }) = source else { return Bytes::deserialize(deserializer) };
        let run = <&[u8]>::deserialize(deserializer)?;
        if !source.as_ptr_range().contains(&run.as_ptr()) {
            return Ok(Bytes::copy_from_slice(run));
        }
        let is_most = source.len() >= SOURCE_BYTES_MIN && run.len() + run.len() / AROUND_PART >= source.len();
        let bytes = if is_most { source.slice_ref(run) } else { Bytes::copy_from_slice(run) };
        if run.len() >= *told_from {
            found.push((bytes.clone(), run.as_ptr().addr() - source.as_ptr().addr()));
        }
        Ok(bytes)
    })
}

/// As [`bytes()`], of one that may be absent.
pub(crate) fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    Ok(Option::<Run>::deserialize(deserializer)?.map(|run| run.0))
}

#[derive(Deserialize)]
#[serde(transparent)]
struct Run(#[serde(deserialize_with = "bytes")] Bytes);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_that_is_nearly_all_of_a_long_source_holds_on_to_it() {
        const LONG: usize = SOURCE_BYTES_MIN;
        for (lengths, shared) in [([LONG, 9], [true, false]), ([LONG, LONG], [false; 2]), ([LONG / 2, 1], [false; 2])] {
            let runs = lengths.map(|length| (0..length).map(|at| at as u8).collect::<Bytes>());
            let source = Bytes::from(postcard::to_stdvec(&runs).unwrap());
            let decoded = from(&source, || postcard::from_bytes::<[Run; 2]>(&source)).unwrap().map(|run| run.0);
            assert_eq!(decoded, runs);
            assert_eq!(decoded.map(|run| source.as_ptr_range().contains(&run.as_ptr())), shared);
            assert!(source.is_unique());
        }
    }
}
