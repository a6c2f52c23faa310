//! The commands that run a node, or check its configuration.

pub(super) mod config;
pub(super) mod dev;
pub(super) mod etcd;
pub(super) mod etcd_data;
mod etcd_discovery;
mod etcd_restore;
pub(super) mod hangup;
pub(super) mod run_server;
pub(super) mod serve;
mod systemd;
