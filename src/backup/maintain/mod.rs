//! Keeps an archive restorable and small: verification, retention, pruning and copies.

pub mod copy;
pub mod maintenance;
pub mod prune;
pub mod retention;
pub mod schedule;
pub mod trim;
pub mod verify;
