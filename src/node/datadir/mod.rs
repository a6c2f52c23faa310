//! The data directory: its lock and identity, its small metadata files, and the disk space and file descriptors it needs.
//!
//! The log, the state and the snapshots inside it belong to `raft`.

pub(super) mod advertised;
pub(super) mod directory;
pub(super) mod free_space;
pub(super) mod last_members;
pub(super) mod open_files;
pub(super) mod quarantine;
pub(super) mod swap;
pub(super) mod unlocking;
