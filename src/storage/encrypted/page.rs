//! Pages of the encrypted engine: adjacent rows that are encrypted together.
//!
//! ```text
//! page: rows in the order of their keys;   row: length of the key (4) | length of the value (4) | key | value
//! ```
//!
//! A page has at most [`PAGE_BYTES_MAX`], unless it is a single row. Pages are authenticated before they get here, so
//! they are not checked again.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The size limit of a page. Larger pages slow down reads, which decrypt a whole page; smaller ones need more memory,
/// about 100 bytes each. An encrypted page of this size fits in four sled values.
pub(super) const PAGE_BYTES_MAX: usize = 3_800;

/// A smaller page is merged into the previous one.
pub(super) const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;

const LENGTHS_BYTES: usize = 8;

/// The rows of a page while they are changed.
pub(super) type Rows = BTreeMap<Bytes, Bytes>;

/// Keys and values of a page, in order.
pub(super) fn rows(mut page: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (key_len, rest) = page.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_be_bytes(*key_len) as usize)?;
        let (value, rest) = rest.split_at_checked(u32::from_be_bytes(*value_len) as usize)?;
        page = rest;
        Some((key, value))
    })
}

/// The encoded size of the rows.
pub(super) fn bytes_of(rows: &Rows) -> usize {
    rows.iter().map(|(key, value)| LENGTHS_BYTES + key.len() + value.len()).sum()
}

/// Splits rows into one or more pages of similar size. Returns each with its lower bound; the first keeps its own.
pub(super) fn split(mut lower_bound: Bytes, rows: &Rows) -> Vec<(Bytes, Bytes)> {
    let total = bytes_of(rows);
    let even = total.div_ceil(total.div_ceil(PAGE_BYTES_MAX).max(1));
    let mut pages = Vec::new();
    let mut page = Vec::with_capacity(PAGE_BYTES_MAX);
    for (key, value) in rows {
        let is_full = page.len() >= even || page.len() + LENGTHS_BYTES + key.len() + value.len() > PAGE_BYTES_MAX;
        if is_full && !page.is_empty() {
            pages.push((
                std::mem::replace(&mut lower_bound, Bytes::copy_from_slice(key)),
                Bytes::copy_from_slice(&page),
            ));
            page.clear();
        }
        for part in [&(key.len() as u32).to_be_bytes()[..], &(value.len() as u32).to_be_bytes(), key, value] {
            page.extend_from_slice(part);
        }
    }
    pages.push((lower_bound, Bytes::copy_from_slice(&page)));
    pages
}
