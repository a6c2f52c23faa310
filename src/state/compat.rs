//! Former names of public methods and constants, kept for programs that were written against a release.

use super::{
    CheckpointWork, Checkpointer, KeySpan, Level, Permission, PinnedState, StateMachine, StateReader, StateView,
    Targets, Token, Txn, TxnReply, VersionedRecord, ViewError,
};
use crate::storage::Error;
use crate::types::{InternalRevision, Revision, WallTime};

impl Checkpointer {
    #[doc(hidden)]
    #[must_use]
    pub fn lateness(&self) -> u32 {
        self.compaction_lag_percent()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn work_now(&self) -> Option<Option<CheckpointWork>> {
        self.poll_work()
    }
}

impl PinnedState {
    #[doc(hidden)]
    pub fn hand_over(&self) -> Result<(u64, impl Iterator<Item = Result<VersionedRecord, Error>> + Send), Error> {
        self.records_once()
    }
}

impl StateMachine {
    #[doc(hidden)]
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.has_capacity()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn wait_for_room(&self) -> bool {
        self.wait_for_capacity()
    }
}

impl StateReader {
    #[doc(hidden)]
    #[must_use]
    pub fn turn(&self) -> InternalRevision {
        self.internal_revision()
    }

    #[doc(hidden)]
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
    #[must_use]
    pub fn turn(&self) -> InternalRevision {
        self.internal_revision()
    }

    #[doc(hidden)]
    pub fn answer(&self, name: &str) -> Result<Option<(WallTime, TxnReply)>, Error> {
        self.stored_response(name)
    }
}

impl Targets {
    #[doc(hidden)]
    #[must_use]
    pub fn alone(&self) -> Self {
        self.declarations_only()
    }
}

impl Txn {
    #[doc(hidden)]
    pub fn each_use(&self, visit: &mut dyn FnMut(Permission, KeySpan<'_>)) {
        self.for_each_access(visit);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_wide(&self) -> bool {
        self.is_extended()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn names_lease(&self) -> bool {
        self.uses_lease()
    }
}

impl Token {
    #[doc(hidden)]
    #[must_use]
    pub fn is_good(&self, at: WallTime) -> bool {
        self.is_valid_at(at)
    }
}

impl KeySpan<'_> {
    #[doc(hidden)]
    #[must_use]
    pub fn shown(&self) -> String {
        self.describe()
    }
}

impl Level {
    #[doc(hidden)]
    pub const WIDE_TXNS: Self = Self::EXTENDED_TXNS;
    #[doc(hidden)]
    pub const OUTCOMES: Self = Self::STORED_RESPONSES;
}
