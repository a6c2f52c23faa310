//! The commands that move data into and out of a cluster.

pub(super) mod export;
pub(super) mod import;
pub(super) mod migrate;
pub(super) mod snapshot_to_etcd;
pub(super) mod sync;
