//! How a node becomes a running member: start, bootstrap, disaster recovery and restore.

pub(super) mod bootstrap;
pub(super) mod config;
pub(super) mod etcd_origin;
pub(super) mod recover;
pub(super) mod restore;
mod start;
pub(super) mod start_error;
pub(super) mod takeover;
mod token;
