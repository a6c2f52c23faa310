//! Limits the depth of recursive fields while they are decoded, so that no input overflows the stack.

use std::cell::Cell;

use serde::{Deserialize, Deserializer};

use crate::types::limits::TXN_DEPTH_MAX;

/// The deepest nesting that is decoded. It exceeds the limit of `Txn::check`, so that `Txn::check` reports the error.
const DECODED_DEPTH_MAX: usize = 4 * TXN_DEPTH_MAX;

/// Decodes a recursive field, and limits the depth of the recursion.
pub(in crate::state) fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    thread_local!(static DEPTH: Cell<usize> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth >= DECODED_DEPTH_MAX {
        return Err(serde::de::Error::custom("the nesting is too deep"));
    }
    DEPTH.set(depth + 1);
    let value = T::deserialize(from);
    DEPTH.set(depth);
    value
}
