//! How a node gets its identity and its data: bootstrap, disaster recovery and restore.

pub(super) mod bootstrap;
pub(super) mod config;
pub(super) mod etcd_origin;
pub(super) mod recover;
pub(super) mod restore;
mod token;
