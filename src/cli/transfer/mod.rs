//! The commands that move data into and out of a cluster.

pub(super) mod export;
pub(super) mod import;
pub(super) mod migrate;
pub(super) mod sync;
