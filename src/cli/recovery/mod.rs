//! The commands that save snapshots, recover or restore a cluster, and put keys back.

pub(super) mod archive;
pub(super) mod next_steps;
pub(super) mod node;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod restore_prefix;
pub(super) mod restore_warnings;
pub(super) mod snapshot;
pub(super) mod snapshot_file;
pub(super) mod undo;
mod undo_scope;
