//! The methods of earlier releases in `state`. Each forwards to its replacement.

use crate::state::{
    CheckpointWork, Checkpointer, KeySpan, Level, Permission, PinnedState, StateMachine, StateReader, StateView,
    Targets, Token, Txn, TxnReply, Users, VersionedRecord, ViewError,
};
use crate::storage::Error;
use crate::types::{InternalRevision, Revision, WallTime};

impl Checkpointer {
    #[doc(hidden)]
    #[deprecated = "use `compaction_lag_percent`"]
    #[must_use]
    pub fn lateness(&self) -> u32 {
        self.compaction_lag_percent()
    }

    #[doc(hidden)]
    #[deprecated = "use `poll_work`"]
    #[must_use]
    pub fn work_now(&self) -> Option<Option<CheckpointWork>> {
        self.poll_work()
    }
}

impl PinnedState {
    #[doc(hidden)]
    #[deprecated = "use `records_once`"]
    pub fn hand_over(&self) -> Result<(u64, impl Iterator<Item = Result<VersionedRecord, Error>> + Send), Error> {
        self.records_once()
    }
}

impl StateMachine {
    #[doc(hidden)]
    #[deprecated = "use `has_capacity`"]
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.has_capacity()
    }

    #[doc(hidden)]
    #[deprecated = "use `wait_for_capacity`"]
    #[must_use]
    pub fn wait_for_room(&self) -> bool {
        self.wait_for_capacity()
    }
}

impl StateReader {
    #[doc(hidden)]
    #[deprecated = "use `internal_revision`"]
    #[must_use]
    pub fn turn(&self) -> InternalRevision {
        self.internal_revision()
    }

    #[doc(hidden)]
    #[deprecated = "use `changes_after`"]
    pub fn changes_behind(
        &self,
        after: Revision,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Result<(Vec<VersionedRecord>, Revision), ViewError>, Error> {
        self.changes_after(after, records_max, bytes_max)
    }
}

impl StateView {
    #[doc(hidden)]
    #[deprecated = "use `internal_revision`"]
    #[must_use]
    pub fn turn(&self) -> InternalRevision {
        self.internal_revision()
    }

    #[doc(hidden)]
    #[deprecated = "use `stored_response`"]
    pub fn answer(&self, name: &str) -> Result<Option<(WallTime, TxnReply)>, Error> {
        self.stored_response(name)
    }
}

impl Targets {
    #[doc(hidden)]
    #[deprecated = "use `declarations_only`"]
    #[must_use]
    pub fn alone(&self) -> Self {
        self.declarations_only()
    }
}

impl Txn {
    #[doc(hidden)]
    #[deprecated = "use `for_each_access`"]
    pub fn each_use(&self, visit: &mut dyn FnMut(Permission, KeySpan<'_>)) {
        self.for_each_access(visit);
    }

    #[doc(hidden)]
    #[deprecated = "use `is_extended`"]
    #[must_use]
    pub fn is_wide(&self) -> bool {
        self.is_extended()
    }

    #[doc(hidden)]
    #[deprecated = "use `uses_lease`"]
    #[must_use]
    pub fn names_lease(&self) -> bool {
        self.uses_lease()
    }
}

impl Token {
    #[doc(hidden)]
    #[deprecated = "use `is_valid_at`"]
    #[must_use]
    pub fn is_good(&self, at: WallTime) -> bool {
        self.is_valid_at(at)
    }
}

impl KeySpan<'_> {
    #[doc(hidden)]
    #[deprecated = "use `describe`"]
    #[must_use]
    pub fn shown(&self) -> String {
        self.describe()
    }
}

impl Level {
    #[doc(hidden)]
    #[deprecated = "use `EXTENDED_TXNS`"]
    pub const WIDE_TXNS: Self = Self::EXTENDED_TXNS;

    #[doc(hidden)]
    #[deprecated = "use `STORED_RESPONSES`"]
    pub const OUTCOMES: Self = Self::STORED_RESPONSES;
}

impl Users {
    #[doc(hidden)]
    #[deprecated = "use `auth_enabled`"]
    #[must_use]
    pub fn are_asked(&self) -> bool {
        self.auth_enabled()
    }
}
