//! Zero-copy decoding of large byte strings, which can also report their offsets in the source.
//!
//! serde lends slices without their owner, so the source is kept in a thread-local during decoding. The result is the
//! same as with copying. A slice is shared only if it is nearly the whole source, so its length still accounts for the
//! memory that it holds.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

/// The shortest source that is shared. A shorter one may keep a larger buffer alive, and is quick to copy.
const SOURCE_BYTES_MIN: usize = 128 * 1024;

/// A slice is shared only if the rest of the source is at most the slice's length divided by this.
const WASTE_DIVISOR: usize = 16;

/// A decoded byte string, and its offset in the source.
pub(crate) type LocatedBytes = (Bytes, usize);

struct Source {
    bytes: Bytes,
    /// The shortest slice whose offset is reported.
    min_len: usize,
    found: Vec<LocatedBytes>,
}

thread_local! {
    static SOURCE: RefCell<Option<Source>> = const { RefCell::new(None) };
}

/// Releases the source, also after a panic.
struct SourceGuard;

impl Drop for SourceGuard {
    fn drop(&mut self) {
        SOURCE.set(None);
    }
}

/// Runs `decode`, which reads postcard from `source`.
pub(crate) fn from<T>(source: &Bytes, decode: impl FnOnce() -> T) -> T {
    with_offsets(source, usize::MAX, decode).0
}

/// Like [`from`], and returns the decoded slices of at least `min_len` bytes.
pub(crate) fn with_offsets<T>(source: &Bytes, min_len: usize, decode: impl FnOnce() -> T) -> (T, Vec<LocatedBytes>) {
    let is_long = source.len() >= SOURCE_BYTES_MIN.min(min_len);
    SOURCE.set(is_long.then(|| Source { bytes: source.clone(), min_len, found: Vec::new() }));
    let _guard = SourceGuard;
    (decode(), SOURCE.take().map(|source| source.found).unwrap_or_default())
}

/// A `deserialize_with` function for a `Bytes` field that may be long.
pub(crate) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    SOURCE.with_borrow_mut(|source| {
        let Some(Source { bytes: source, min_len, found }) = source else { return Bytes::deserialize(deserializer) };
        let slice = <&[u8]>::deserialize(deserializer)?;
        if !source.as_ptr_range().contains(&slice.as_ptr()) {
            return Ok(Bytes::copy_from_slice(slice));
        }
        let is_shared = source.len() >= SOURCE_BYTES_MIN && slice.len() + slice.len() / WASTE_DIVISOR >= source.len();
        let bytes = if is_shared { source.slice_ref(slice) } else { Bytes::copy_from_slice(slice) };
        if slice.len() >= *min_len {
            found.push((bytes.clone(), slice.as_ptr().addr() - source.as_ptr().addr()));
        }
        Ok(bytes)
    })
}

/// Like [`bytes()`], for an optional field.
pub(crate) fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    Ok(Option::<BytesVisitor>::deserialize(deserializer)?.map(|slice| slice.0))
}

#[derive(Deserialize)]
#[serde(transparent)]
struct BytesVisitor(#[serde(deserialize_with = "bytes")] Bytes);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slice_that_is_nearly_all_of_a_long_source_shares_its_memory() {
        const LONG: usize = SOURCE_BYTES_MIN;
        for (lengths, shared) in [([LONG, 9], [true, false]), ([LONG, LONG], [false; 2]), ([LONG / 2, 1], [false; 2])] {
            let slices = lengths.map(|length| (0..length).map(|at| at as u8).collect::<Bytes>());
            let source = Bytes::from(postcard::to_vec(&slices).unwrap());
            let decoded =
                from(&source, || postcard::from_bytes::<[BytesVisitor; 2]>(&source)).unwrap().map(|slice| slice.0);
            assert_eq!(decoded, slices);
            assert_eq!(decoded.map(|slice| source.as_ptr_range().contains(&slice.as_ptr())), shared);
            assert!(source.is_unique());
        }
    }
}
