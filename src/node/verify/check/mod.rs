//! Finds faults in this replica.
//!
//! - `compare` compares the state hash with the other members' at equal log positions, and decides who is outvoted.
//! - `scrub` rereads the disk. It checks the records against the state hash, and compares the index of keys.
//! - `slices` narrows a difference down to key ranges.
//! - `confirm` has a majority confirm data before it leaves the cluster.

pub(super) mod compare;
pub(super) mod confirm;
pub(super) mod digest_scope;
mod scrub;
mod slices;
