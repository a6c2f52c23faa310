//! The handlers with which an administrator changes and audits the cluster.

pub(super) mod audit;
pub(super) mod backups;
pub(super) mod compaction;
pub(super) mod members;
pub(super) mod quotas;
pub(super) mod syncs;
pub(super) mod users;
pub(super) mod verify;
