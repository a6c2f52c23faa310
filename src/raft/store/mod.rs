//! Storage of the state machine: the state store, checkpoints, snapshot files, log retention, disk space and startup.

pub(super) mod checkpoint;
pub(super) mod copy_marker;
pub(super) mod generations;
pub(super) mod membership;
pub(super) mod preload;
pub(super) mod retention;
pub(super) mod snapshot_store;
pub(super) mod space;
pub(super) mod startup;
pub(super) mod state_store;
pub(super) mod throttle;
