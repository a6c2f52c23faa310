//! Test support for this module and for the restore tests in `node`: a store with fault injection, and generated
//! histories with their archives.

pub(super) mod faults;
pub(crate) mod history;
mod refusing;
pub(super) mod sample;
