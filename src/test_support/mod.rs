//! Helpers for unit tests: a fuzzer, golden fixtures, checks of generated documentation, and test sizes.

pub(crate) mod fuzz;
pub(crate) mod golden;
pub(crate) mod pages;
pub(crate) mod scale;
