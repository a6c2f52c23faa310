//! How things are written as bytes: an order-preserving encoding for composite keys ([`ordered`]), a frame with magic,
//! format version and checksum for everything that stays on a disk or crosses a wire ([`framed`]), and text that people
//! have saved ([`text`]).
//!
//! Guarantees: what was damaged or comes from a newer format is told apart and never decoded. Leaves out: the contents;
//! each room that has a format owns its versions.

pub mod framed;
pub mod ordered;
pub(crate) mod sha256;
pub(crate) mod shared;
pub mod text;

#[cfg(test)]
pub(crate) use crate::test_support::{fuzz, golden, pages};
