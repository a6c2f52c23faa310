//! One member's copy of the state on disk: the state store, its checkpoints, the snapshot files, and their disk space.
//!
//! It knows neither Raft nor other members. docs/operate/disk.md lists the files, and says who deletes them.

pub(crate) mod checkpoint;
pub(crate) mod clocks;
pub(crate) mod condition;
pub(crate) mod copy_marker;
pub(crate) mod corrupt_values;
pub(crate) mod corruption_marker;
pub(crate) mod disks;
pub(crate) mod fatal;
pub(crate) mod fingerprint;
pub(crate) mod generations;
pub(crate) mod integrity;
pub(crate) mod load;
pub(crate) mod membership;
pub(crate) mod metrics;
pub(crate) mod policy;
pub(crate) mod preload;
pub(crate) mod retention;
pub(crate) mod snapshot_store;
pub(crate) mod space;
pub(crate) mod stall_timer;
pub(crate) mod throttle;
