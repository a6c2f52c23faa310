//! Off-site backups and restore. Committed log entries and snapshots go to an append-only archive, encrypted to public
//! keys whose private keys servers do not need.
//!
//! Objects are never overwritten. The archive holds the entries that every member applies, so replaying it gives the
//! same state, which the state hash confirms. An unavailable store stops only archiving.
//!
//! This module needs no running cluster. `node` chooses the archiving member and turns a restored state into a member.

pub mod address;
pub mod archiver;
mod aws_profile;
mod bucket;
pub mod catalogue;
pub(crate) mod catch_up;
mod cold;
mod connector;
pub mod copy;
pub mod credentials;
pub mod layout;
mod log_object;
pub mod maintenance;
pub mod manifest;
pub mod marker;
pub(crate) mod mismatches;
pub mod plan;
pub mod point_in_time;
mod predating;
pub mod probe;
pub mod prune;
pub mod rebuild;
pub mod report;
pub mod repository;
mod required;
pub mod retention;
pub mod schedule;
pub mod seal;
pub mod segment;
pub mod settings;
pub mod stage;
pub mod target;
#[cfg(test)]
pub(crate) mod tests;
mod text_file;
pub mod transfer;
pub mod trim;
pub mod verify;

#[cfg(test)]
use tests::{faults, sample};

#[doc(hidden)]
pub use crate::compat::names::backup::*;
