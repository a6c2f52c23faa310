//! Per-call options: consistency, revisions, preconditions and timeouts.
//!
//! The defaults are linearizable, unconditional, and the client's timeout. The server rejects contradictory options.

use std::time::Duration;

use crate::types::Revision;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// The data is guaranteed to be no older than `max_staleness`.
    Bounded {
        /// The maximum age of the data.
        max_staleness: Duration,
    },
    /// Reads the local state of the node, without a bound on its age.
    Stale,
}

/// The options of a read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// Wait until the node has applied this revision ("read your writes").
    pub min_revision: Option<Revision>,
    /// Read the store as it was at this revision.
    pub revision: Option<Revision>,
    /// How long the call may take with all its retries; the client's timeout if not given.
    pub timeout: Option<Duration>,
}

/// The condition of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Precondition {
    /// Write unconditionally.
    #[default]
    None,
    /// Only if the key was last changed by this revision.
    Match(Revision),
    /// Only if there is no such key.
    Absent,
}

/// The options of a write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    /// The condition of the write.
    pub precondition: Precondition,
    /// Wait until the write is archived off-site. After a timeout it is still committed: [`super::Error::Incomplete`].
    pub offsite: bool,
    /// How long the call may take with all its retries; the client's timeout if not given.
    pub timeout: Option<Duration>,
}

/// The options of a listing.
#[derive(Debug, Clone, Copy, Default)]
pub struct ListOptions {
    /// The consistency level and revision, and the timeout of each page.
    pub read: ReadOptions,
    /// Records in one page; the server's choice if not given.
    pub page_records: Option<u32>,
    /// Leave the values out.
    pub keys_only: bool,
    /// From the last key to the first.
    pub descending: bool,
}
