//! Detects members and leaders whose log has gone back, or is of another history.

pub(super) mod forked_leader;
mod history_check;
pub(super) mod lost_entries;
