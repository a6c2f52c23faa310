//! The commands that save snapshots, recover or restore a cluster, and put keys back.

mod next_steps;
pub(super) mod node;
pub(super) mod recover;
pub(super) mod restore;
mod restore_prefix;
mod safeguards;
pub(super) mod snapshot;
pub(super) mod undo;
