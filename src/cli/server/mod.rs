//! The commands that run a node, or check its configuration.

pub(super) mod config;
pub(super) mod etcd;
pub(super) mod serve;
