//! The handlers that report the status of a node and of its cluster.

pub(super) mod cluster;
pub(super) mod ops;
pub(super) mod probes;
pub(super) mod series;
