//! Helpers for unit tests: a fuzzer, golden fixtures, and checks of generated documentation.

pub(crate) mod fuzz;
pub(crate) mod golden;
pub(crate) mod pages;
