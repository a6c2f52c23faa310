//! Off-site backups and restore. Committed log entries and snapshots go to an append-only archive, encrypted to public
//! keys whose private keys servers do not need.
//!
//! Objects are never overwritten. The archive holds the entries that every member applies, so replaying it gives the
//! same state, which the state hash confirms. An unavailable store stops only archiving.
//!
//! This module needs no running cluster. `node` chooses the archiving member and turns a restored state into a member.

pub mod archiver;
pub mod format;
pub mod maintain;
pub mod restore;
pub mod settings;
pub mod store;
#[cfg(test)]
pub(crate) mod tests;
