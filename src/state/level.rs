//! The format level: which data formats the members have agreed to write.
//!
//! | level | adds |
//! |---|---|
//! | 1 | everything that the first release writes |
//! | 2 | compaction, and the timeline that maps time and size to revisions |
//! | 3 | quotas; the value's length in each pointer; value files; internal records |
//! | 4 | transactions with range comparisons, nesting and previous values; leases; stored responses for retries |
//! | 5 | users, and owners of leases |
//! | 6 | mirrors of other clusters |
//! | 7 | feeds, which are mirrors without prefixes |
//! | 8 | long values that stay in the log file that they were written to |
//! | 9 | commands that carry their caller, and stricter checks when they are applied |
//! | 10 | `apply` lets a caller without the `read` permission read only their own lock claims; commands that carry the results of past ranges; large transactions; smaller parts of a large revocation; comparisons that see deletes |
//! | 11 | snapshots in etcd's format; transactions that keep the order of their writes |
//! | 12 | a record of the directories that the cluster has archived to; users that a mirror copies |
//!
//! The level is replicated state and only rises, by a command, so all members have the same level after the same entry.
//! Below level 2, every byte is written as the first release writes it. `node` decides when to raise it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A format level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u8);

impl Level {
    /// The level of the first release.
    pub(crate) const FIRST: Self = Self(1);
    /// The first level with compaction.
    pub const COMPACTION: Self = Self(2);
    /// The first level with quotas.
    pub const QUOTAS: Self = Self(3);
    /// The first level with value files.
    pub(crate) const VALUE_FILES: Self = Self(3);
    /// The first level with internal records.
    pub(crate) const INTERNAL_RECORDS: Self = Self(3);
    /// The first level with range comparisons, nested transactions, queries and previous values.
    pub(crate) const EXTENDED_TXNS: Self = Self(4);
    /// The first level with leases.
    pub const LEASES: Self = Self(4);
    /// The first level with stored responses for idempotency keys.
    pub(crate) const STORED_RESPONSES: Self = Self(4);
    /// The first level with users.
    pub const USERS: Self = Self(5);
    /// The first level with mirrors.
    pub(crate) const MIRRORS: Self = Self(6);
    /// The first level with feeds.
    pub(crate) const FEEDS: Self = Self(7);
    /// The first level whose value files may be chunks of the log.
    pub(crate) const LINKED_VALUES: Self = Self(8);
    /// The first level whose commands carry their caller, and are checked more strictly when they are applied.
    pub(crate) const CHECKED_APPLY: Self = Self(9);
    /// The first level whose `apply` lets a caller without the `read` permission read only their own lock claims.
    pub(crate) const OWN_CLAIMS: Self = Self(10);
    /// The first level whose commands carry the results of their ranges at past revisions, for the stored response.
    pub(crate) const CARRIED_READS: Self = Self(10);
    /// The first level at which promoting a mirror keeps TTLs above 90 days, and takes the next revision from the clock
    /// if the source is lost.
    pub(crate) const EXACT_PROMOTION: Self = Self(10);
    /// The first level that records that a replica has served wrong data, and skips the revisions that it served.
    pub(crate) const REPLICA_FAULTS: Self = Self(10);
    /// The first level with transactions of more than 1,024 operations, and with values and entries of 32 MiB.
    pub(crate) const LARGE_TXNS: Self = Self(10);
    /// The first level with extended session tokens, shared leases, etcd's names for users and roles, and
    /// administrators who have only a certificate.
    pub(crate) const ETCD_AUTH: Self = Self(10);
    /// The first level at which one command grants and revokes several permissions or roles.
    pub(crate) const USER_PATCHES: Self = Self(10);
    /// The first level at which a lease with too many keys for one revision is revoked in small parts.
    pub(crate) const SMALL_REVOCATIONS: Self = Self(10);
    /// The first level whose local snapshots may refer to value files.
    pub(crate) const SHARED_SNAPSHOTS: Self = Self(10);
    /// The first level that can compare the revision at which a key was deleted.
    pub(crate) const UNCHANGED_GUARDS: Self = Self(10);
    /// The first level whose transactions can keep the order of their writes.
    pub(crate) const ORDERED_TXNS: Self = Self(11);
    /// The first level that records that etcd's API has added the role `admin`.
    pub(crate) const ADDED_ADMIN_ROLE: Self = Self(11);
    /// The first level that records the directories that the cluster has archived to.
    pub(crate) const BACKUP_DIRECTORIES: Self = Self(12);
    /// The first level at which a mirror can copy the users of its source.
    pub(crate) const USER_COPIES: Self = Self(12);
    /// The lowest level at which a node serves clients. It raises older data to this level first.
    pub const LOWEST_SERVED: Self = Self(12);
    /// The newest level that this program knows.
    pub const NEWEST: Self = Self(12);

    /// Wraps a plain number.
    pub const fn new(level: u8) -> Self {
        Self(level)
    }

    /// The plain number.
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
