//! Options and errors of reads and writes.
//!
//! A definite rejection, such as [`WriteError::NoLeader`], and an unknown outcome ([`WriteError::OutcomeUnknown`]) are
//! always separate cases.

use std::time::Duration;

use crate::clock::Instant;
use crate::state::{Level, Rejection, StateView};
use crate::storage;
use crate::types::Revision;

/// Why a quarantined member serves no requests.
pub(super) const QUARANTINED: &str =
    "its replica is corrupt or differs from the others, and is quarantined until it is repaired; try another node";

/// Why a member serves no requests after a start on a full disk.
pub(super) const UNLOADED: &str = "it has no disk space to load its state; free disk space on it, or try another node";

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// Sees a state whose age is proven to be within a bound.
    Bounded {
        /// The maximum age of the state.
        max_staleness: Duration,
    },
    /// Sees this node's state, however old it is.
    Stale,
}

/// The options of a read.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// Wait until this revision is applied here ("read your writes").
    pub min_revision: Option<Revision>,
    /// Read the store as it was at this revision.
    pub at_revision: Option<Revision>,
    /// A bounded read that can't be proven here is refused instead of asking the leader.
    pub local_only: bool,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

impl ReadOptions {
    /// A linearizable read of the newest revision, or of `at_revision`.
    pub(crate) fn linearizable(at_revision: Option<Revision>, deadline: Instant) -> Self {
        Self { consistency: Consistency::Linearizable, min_revision: None, at_revision, local_only: false, deadline }
    }
}

/// A consistent view to read from.
#[derive(Debug)]
pub struct ReadView {
    /// The records, pinned at one revision.
    pub view: StateView,
    /// An upper bound for the age of the view, if one is known. It is zero for a linearizable read.
    pub staleness: Option<Duration>,
}

/// Why a write failed, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// Nothing was proposed: no leader was known within the deadline.
    #[error("there is no leader at present; nothing was changed")]
    NoLeader,
    /// Nothing was proposed: the leader has lost its quorum.
    #[error("the leader can't reach a quorum; nothing was changed")]
    NoQuorum,
    /// Nothing was proposed: this node is not ready (starting, stopping, not a member).
    #[error("this node is not ready: {0}; nothing was changed")]
    NotReady(String),
    /// Nothing was proposed: this node's queue of writes is full.
    #[error("too many writes are waiting; nothing was changed")]
    Overloaded {
        /// When to try again.
        retry_after: Duration,
    },
    /// The write may have been committed, may be committed later, or may never be.
    #[error("the write was proposed, but its outcome is not known: {0}")]
    OutcomeUnknown(String),
    /// Nothing was proposed: the write requires off-site copies, and there are not enough eligible backup targets.
    #[error(
        "the write requires {wanted} off-site copies, but only {known} eligible backup targets are known; nothing was \
         changed. Write without durability=offsite, or configure a [[backup]] on the nodes"
    )]
    NoOffsite {
        /// The number of eligible backup targets.
        known: usize,
        /// The number of copies required.
        wanted: usize,
    },
    /// The write is committed on the disks of a majority, but was not archived off-site within the deadline.
    #[error(
        "the write was committed at revision {revision}, and a majority has it on disk, but only {copies} of {wanted} \
         backup targets received it within the deadline. Archiving continues unless 'quorate alarms' says otherwise; \
         don't repeat it"
    )]
    NotOffsite {
        /// The revision of the write.
        revision: Revision,
        /// The number of archives that contain the write.
        copies: usize,
        /// The number of copies required.
        wanted: usize,
    },
    /// Nothing was proposed: the write could add data, and disks are nearly full.
    #[error(
        "{members} have nearly full disks or are unreachable, so this write, which adds data, was rejected and nothing \
         was changed. Free disk space on them, or delete keys and then compact the history at a later revision \
         than the deletes: both are still accepted"
    )]
    NoRoom {
        /// The members that are nearly full or unreachable.
        members: String,
    },
    /// Nothing was proposed: the format level can't be raised yet.
    #[error(
        "the format level can't be raised to {newest}: {why}; nothing was changed. Upgrade or start those members first"
    )]
    LevelHeldBack {
        /// The requested level.
        newest: Level,
        /// The members that do not support the level, or do not respond.
        why: String,
    },
    /// The state machine refused; nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl WriteError {
    /// Converts the error of a read that precedes the proposal. Nothing was proposed.
    pub(super) fn before(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader => Self::NoLeader,
            ReadError::NoQuorum => Self::NoQuorum,
            ReadError::NotReady(why) => Self::NotReady(why),
            error => Self::NotReady(error.to_string()),
        }
    }
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// No leader was known within the deadline.
    #[error("there is no leader at present")]
    NoLeader,
    /// The leader could not confirm its leadership within the deadline.
    #[error("the leader can't reach a quorum")]
    NoQuorum,
    /// This node can't serve the read within the deadline.
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// This node can't prove that its state is within the staleness bound.
    #[error("the data here may be older than the bound of {} ms", .bound.as_millis())]
    StaleBeyondBound {
        /// The requested bound.
        bound: Duration,
        /// The smallest bound that this node can prove, if any.
        proven: Option<Duration>,
    },
    /// The revision was compacted.
    #[error("revision {requested} is compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest revision that can still be read.
        oldest: Revision,
    },
    /// The revision does not exist yet.
    #[error("revision {requested} does not exist yet; the newest here is {newest}")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// The newest revision on this node.
        newest: Revision,
    },
    /// The local disk failed.
    #[error("the local store failed: {0}")]
    Storage(#[from] storage::Error),
}
