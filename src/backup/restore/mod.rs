//! Restores the state at a point of an archive: plans, downloads and replays it.

pub mod mismatches;
pub mod plan;
pub mod point_in_time;
pub mod rebuild;
pub mod stage;
