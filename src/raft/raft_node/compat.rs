//! Former names of public methods, kept for programs that were written against a release.

use std::time::Duration;

use super::RaftNode;
use crate::latest_value;
use crate::types::InternalRevision;

impl RaftNode {
    #[doc(hidden)]
    #[must_use]
    pub fn turns(&self) -> latest_value::Receiver<InternalRevision> {
        self.internal_revisions()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn syncs(&self) -> (u64, Duration) {
        self.fsync_totals()
    }
}
