//! The archived state hashes that a replay did not reproduce.
//!
//! The archived log is authoritative: a member with a corrupt replica archives correct entries with wrong state hashes.
//! States that have diverged never get the same hash again, so a later hash that matches confirms the replay.

use std::fmt;

use super::rebuild::RebuildError;
use crate::types::LogIndex;

/// The number and range of state hash mismatches in one replay.
#[derive(Debug, Default)]
pub struct HashMismatches {
    count: u64,
    first: LogIndex,
    last: LogIndex,
    /// The first mismatch after the last hash that matched.
    unresolved: Option<RebuildError>,
}

impl HashMismatches {
    /// Records whether the replayed state matched the archived hash after entry `index`.
    pub(in crate::backup) fn record(&mut self, index: LogIndex, compared: Result<(), RebuildError>) {
        let Err(mismatch) = compared else {
            self.unresolved = None;
            return;
        };
        if self.count == 0 {
            self.first = index;
        }
        self.count += 1;
        self.last = index;
        self.unresolved.get_or_insert(mismatch);
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Whether the last hash that was compared has matched.
    pub(crate) fn is_resolved(&self) -> bool {
        self.unresolved.is_none()
    }

    /// Fails unless `is_resolved`.
    pub fn check(self) -> Result<(), RebuildError> {
        self.unresolved.map_or(Ok(()), Err)
    }
}

impl fmt::Display for HashMismatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, first, last, .. } = self;
        write!(f, "the replayed log does not match {count} of the archived state hashes, from entry {first} to {last}")
    }
}
