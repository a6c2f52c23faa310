//! Helpers for unit tests: directories, a fuzzer, golden fixtures, checks of generated documentation, and test sizes.

pub(crate) mod files;
pub(crate) mod fuzz;
pub(crate) mod golden;
pub(crate) mod pages;
pub(crate) mod scale;
