//! The handlers with which an administrator changes and audits the cluster.

pub(super) mod audit;
pub(super) mod audit_search;
pub(super) mod backups;
pub(super) mod bootstrap;
pub(super) mod compaction;
pub(super) mod members;
pub(super) mod quotas;
pub(super) mod settings;
pub(super) mod syncs;
pub(super) mod users;
pub(super) mod verify;
