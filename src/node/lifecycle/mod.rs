//! How a node becomes a running member: start, bootstrap, rejoin, disaster recovery and restore.

pub(super) mod bootstrap;
pub(super) mod config;
pub(super) mod etcd_origin;
mod identity;
pub(super) mod recover;
mod rejoin;
pub(super) mod restore;
mod start;
pub(super) mod start_error;
mod takeover;
mod token;
