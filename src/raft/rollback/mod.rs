//! Detects members and leaders whose log has gone back, or is of another history.
//!
//! The detectors here and in `witness` report to `findings`, which decides what a member may still do.

pub(super) mod findings;
mod history_check;
pub(super) mod lost_entries;
