//! The commands that measure a cluster, and check its consistency.

pub(super) mod bench;
pub(super) mod check_history;
pub(super) mod workload;
