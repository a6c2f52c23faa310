//! Off-site backups and restore. Committed log entries and snapshots go to an append-only archive, encrypted to public
//! keys whose private keys servers do not need.
//!
//! Objects are never overwritten. The archive holds the entries that every member applies, so replaying it gives the
//! same state, which the state hash confirms. An unavailable store stops only archiving.
//!
//! This module needs no running cluster. `node` chooses the archiving member and turns a restored state into a member.

pub mod archiver;
mod format;
mod maintain;
mod restore;
pub mod settings;
mod store;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use format::protection;
pub use format::{catalogue, layout, manifest, marker, report, seal, segment};
pub use maintain::{copy, maintenance, prune, retention, schedule, trim, verify};
pub(crate) use restore::{catch_up, mismatches};
pub use restore::{plan, point_in_time, rebuild, stage};
pub use store::{address, credentials, probe, repository, target, transfer};
#[cfg(test)]
use tests::{faults, sample};
