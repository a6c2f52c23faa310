//! Moves the state to and from the engine, and keeps it intact there: checkpoints, compaction, loads and scrubs.

pub(super) mod backlog;
pub(super) mod checkpoint;
pub(super) mod compaction;
pub(super) mod disk_budget;
pub(super) mod load;
pub(super) mod long_values;
pub(super) mod lost_values;
pub(super) mod pinned;
mod scrub;
pub(super) mod slice;
pub(super) mod value_origins;
