//! The commands that save snapshots, and that recover or restore a cluster or a prefix.

pub(super) mod archive;
pub(super) mod next_steps;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod restore_prefix;
pub(super) mod restore_warnings;
pub(super) mod snapshot;
pub(super) mod snapshot_file;
