//! Options and errors of reads and writes.
//!
//! A definite rejection, such as [`WriteError::NoLeader`], and an unknown outcome ([`WriteError::OutcomeUnknown`]) are
//! always separate cases.

use std::time::Duration;

use crate::clock::Instant;
use crate::state::{Level, Rejection, StateView};
use crate::storage;
use crate::types::Revision;

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// Proven to be no older than this.
    Bounded {
        /// The oldest the answer may be.
        max_staleness: Duration,
    },
    /// Whatever this node has.
    Stale,
}

/// What a read asks for.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    /// How fresh.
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

/// A consistent view to read from.
#[derive(Debug)]
pub struct ReadView {
    /// The records, pinned at one revision.
    pub view: StateView,
    /// How old the view can be at most, where that is known: zero for a linearizable read.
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
    /// Nothing was proposed: more is waiting than this node takes.
    #[error("too many writes are waiting; nothing was changed")]
    Overloaded {
        /// When to try again.
        retry_after: Duration,
    },
    /// It may have been done, now or later, or not at all.
    #[error("the write was proposed, but its outcome is not known: {0}")]
    OutcomeUnknown(String),
    /// Nothing was proposed: it was to be off-site, and there are not enough eligible backup targets.
    #[error(
        "the write requires {wanted} off-site copies, but only {known} eligible backup targets are known; nothing was \
         changed. Write without durability=offsite, or configure a [[backup]] on the nodes"
    )]
    NoOffsite {
        /// How many there are.
        known: usize,
        /// How many it takes.
        wanted: usize,
    },
    /// It was done and is on the disks of a majority, but not off-site within the deadline.
    #[error(
        "the write was committed at revision {revision}, and a majority has it on disk, but only {copies} of {wanted} \
         backup targets received it within the deadline. It is archived as soon as they are reachable; don't repeat \
         it"
    )]
    NotOffsite {
        /// The revision it has.
        revision: Revision,
        /// How many archives have it.
        copies: usize,
        /// How many were to have it.
        wanted: usize,
    },
    /// Nothing was proposed: it could make the data grow, and disks are nearly full.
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
        /// The level that was to be reached.
        newest: Level,
        /// Who does not know it, or does not answer.
        why: String,
    },
    /// The state machine refused; nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl WriteError {
    /// Nothing was proposed, because what had to be read before could not be.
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
    /// This node can't serve it within the deadline.
    #[error("this node is not ready: {0}")]
    NotReady(String),
    /// The bound can't be proven.
    #[error("the data here may be older than the bound of {} ms", .bound.as_millis())]
    StaleBeyondBound {
        /// What was asked for.
        bound: Duration,
        /// What can be proven; `None` if nothing.
        proven: Option<Duration>,
    },
    /// The revision was compacted.
    #[error("revision {requested} is compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// What was asked for.
        requested: Revision,
        /// The oldest that can still be read.
        oldest: Revision,
    },
    /// The revision does not exist yet.
    #[error("revision {requested} does not exist yet; the newest here is {newest}")]
    FutureRevision {
        /// What was asked for.
        requested: Revision,
        /// The newest there is.
        newest: Revision,
    },
    /// The local disk failed.
    #[error("the local store failed: {0}")]
    Storage(#[from] storage::Error),
}
