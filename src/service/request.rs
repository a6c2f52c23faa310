//! Requests as typed values, the same for every front end and protocol.

use super::Caller;
use crate::clock::Instant;
use crate::node::{Consistency, ReadOptions};
use crate::state::{RequestId, Txn};
use crate::types::Revision;

/// Who asks, until when, and for what. How consistent the answer must be is part of the operation: reads and writes have
/// different choices.
#[derive(Debug)]
pub(crate) struct Request<O> {
    /// On whose behalf.
    pub(crate) caller: Caller,
    /// When the caller stops waiting.
    pub(crate) deadline: Instant,
    pub(crate) operation: O,
}

/// A read: how fresh it must be. What is read is then up to the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Freshness {
    pub(crate) consistency: Consistency,
    /// Wait until this revision is applied here.
    pub(crate) min_revision: Option<Revision>,
    /// Read the store as it was at this revision.
    pub(crate) at_revision: Option<Revision>,
    /// Refuse rather than ask the leader.
    pub(crate) local_only: bool,
}

impl Freshness {
    pub(super) fn options(self, deadline: Instant) -> ReadOptions {
        ReadOptions {
            consistency: self.consistency,
            min_revision: self.min_revision,
            at_revision: self.at_revision,
            local_only: self.local_only,
            deadline,
        }
    }
}

/// A write.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) txn: Txn,
    /// How much it carries.
    pub(crate) bytes: usize,
    /// Whether it is answered only once it is off-site.
    pub(crate) offsite: bool,
    /// How the client calls it, so that it is done once however often it comes.
    pub(crate) name: Option<RequestId>,
    /// Whether it is refused rather than done where that takes a higher format level.
    pub(crate) keeps_level: bool,
}
