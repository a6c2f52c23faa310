//! The methods of earlier releases in `backup`. Each forwards to its replacement.

use crate::backup::archiver::ArchiverHandle;
use crate::types::Revision;

impl ArchiverHandle {
    #[doc(hidden)]
    #[deprecated = "use `request_revision`"]
    pub fn want(&self, revision: Revision) {
        self.request_revision(revision);
    }

    #[doc(hidden)]
    #[deprecated = "use `request_snapshot`"]
    pub fn want_full(&self) {
        self.request_snapshot();
    }

    #[doc(hidden)]
    #[deprecated = "use `is_snapshot_requested`"]
    #[must_use]
    pub fn is_full_wanted(&self) -> bool {
        self.is_snapshot_requested()
    }
}
