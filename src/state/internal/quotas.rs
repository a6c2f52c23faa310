//! Quotas: limits on the bytes of keys and values under a prefix, and the current usage.
//!
//! Each transaction updates the usage. Data that existed before the quota is counted in the background
//! (`node::kv::quotas`), at the revision of the declaration, and added by a command ([`QuotaChange::Count`]). Until
//! then the quota rejects nothing.
//!
//! Usage is the same on every member after the same entry, and exact once counted. A transaction that would raise usage
//! above a limit is rejected as a whole; one that does not raise usage never is. Each changed key costs one search
//! among the prefixes, or nothing if there are no quotas. Quotas affect neither revisions nor the state hash, and are
//! bounded in number and size.

mod apply;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(in crate::state) use self::apply::UsageTracker;
use crate::state::command::rejection::Rejection;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Revision, prefixes_of};

/// The most quotas that can be declared.
pub const QUOTAS_MAX: usize = if cfg!(test) { 8 } else { 1_024 };

/// The maximum total length of all quota prefixes, in bytes.
pub const QUOTA_PREFIXES_BYTES_MAX: usize = 64 * 1024;

/// The most bytes that a quota takes in a header beside its prefix: five numbers and two flags.
const QUOTA_OVERHEAD_BYTES_MAX: usize = 5 * 10 + 2;

/// The most bytes that all quotas take in a header.
pub(in crate::state) const ENCODED_BYTES_MAX: usize =
    10 + QUOTA_PREFIXES_BYTES_MAX + QUOTAS_MAX * QUOTA_OVERHEAD_BYTES_MAX;

/// A quota and its usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// The key prefix; empty for the whole store.
    pub prefix: Bytes,
    /// The most bytes of keys and values.
    pub limit_bytes: u64,
    /// The usage; `None` while existing keys are being counted.
    pub used_bytes: Option<u64>,
}

impl Quota {
    /// The usage in percent of the limit; 0 while it is unknown.
    pub fn percent(&self) -> u64 {
        let used = u128::from(self.used_bytes.unwrap_or_default());
        u64::try_from(used * 100 / u128::from(self.limit_bytes.max(1))).unwrap_or(u64::MAX)
    }
}

/// A command that sets, removes or initializes a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuotaChange {
    /// Declares a quota, or changes its limit.
    Set {
        /// The key prefix.
        prefix: Bytes,
        /// The limit, in bytes of keys and values.
        limit_bytes: u64,
        /// Sets the quota even if usage exceeds it.
        force: bool,
    },
    /// Removes a quota.
    Remove {
        /// The key prefix.
        prefix: Bytes,
    },
    /// Adds the usage of the keys that existed when the quota was declared. Does nothing if it was already added.
    Count {
        /// The key prefix.
        prefix: Bytes,
        /// The revision at which the keys were counted.
        since: Revision,
        /// The size of the counted keys and values. `None` if `since` was compacted, which restarts the count.
        bytes: Option<u64>,
    },
}

/// All quotas, sorted by prefix. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(QuotaRule, i64)>", into = "Vec<(QuotaRule, i64)>")]
pub struct Quotas {
    declared: Arc<Vec<QuotaRule>>,
    /// The usage of each quota, or its change so far while existing keys are being counted. It is separate because
    /// every write changes it.
    bytes: Arc<Vec<i64>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct QuotaRule {
    prefix: Bytes,
    limit_bytes: u64,
    /// Set until existing keys have been counted.
    counting: Option<PendingCount>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct PendingCount {
    /// Changes after this revision are tracked.
    since: Revision,
    /// Whether to keep the quota even if the counted usage exceeds its limit.
    force: bool,
}

impl From<Vec<(QuotaRule, i64)>> for Quotas {
    fn from(rows: Vec<(QuotaRule, i64)>) -> Self {
        let (declared, bytes) = rows.into_iter().unzip();
        Self { declared: Arc::new(declared), bytes: Arc::new(bytes) }
    }
}

impl From<Quotas> for Vec<(QuotaRule, i64)> {
    fn from(quotas: Quotas) -> Self {
        quotas.declared.iter().cloned().zip(quotas.bytes.iter().copied()).collect()
    }
}

/// A transaction's change in usage, by the index of the quota.
pub(in crate::state) type UsageDelta = BTreeMap<usize, i64>;

impl Quotas {
    /// Whether there are no quotas.
    pub fn is_empty(&self) -> bool {
        self.declared.is_empty()
    }

    /// All quotas, sorted by prefix.
    pub fn iter(&self) -> impl Iterator<Item = Quota> {
        (0..self.declared.len()).map(|at| self.at(at))
    }

    /// The quota of a prefix.
    pub fn get(&self, prefix: &[u8]) -> Option<Quota> {
        self.find(prefix).ok().map(|at| self.at(at))
    }

    /// The quotas whose existing keys are being counted, each with the revision to count at.
    pub fn uncounted(&self) -> impl Iterator<Item = (&Bytes, Revision)> {
        self.declared.iter().filter_map(|declared| Some((&declared.prefix, declared.counting?.since)))
    }

    /// Whether both share their declarations, and so differ at most in usage. May be false for equal values.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.declared, &other.declared)
    }

    fn at(&self, at: usize) -> Quota {
        let QuotaRule { prefix, limit_bytes, counting } = &self.declared[at];
        let used_bytes = counting.is_none().then(|| non_negative(self.bytes[at]));
        Quota { prefix: prefix.clone(), limit_bytes: *limit_bytes, used_bytes }
    }

    fn find(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.declared.binary_search_by(|declared| declared.prefix[..].cmp(prefix))
    }

    /// The indexes of the quotas that cover a key, longest prefix first.
    fn of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
        prefixes_of(key, |sought| {
            let at = self.declared.partition_point(|declared| declared.prefix[..] <= *sought).checked_sub(1)?;
            Some((&self.declared[at].prefix[..], at))
        })
    }

    /// Adds a transaction's change in usage.
    pub(in crate::state) fn note(&mut self, usage: &UsageDelta) {
        if !usage.is_empty() {
            let bytes = Arc::make_mut(&mut self.bytes);
            usage.iter().for_each(|(at, change)| bytes[*at] = bytes[*at].saturating_add(*change));
        }
    }

    /// Rejects a change that would raise the usage above the limit.
    fn check(&self, at: usize, change: i64) -> Result<(), Rejection> {
        let Quota { prefix, limit_bytes, used_bytes: Some(used_bytes) } = self.at(at) else { return Ok(()) };
        let wanted_bytes = non_negative(self.bytes[at].saturating_add(change));
        if change <= 0 || wanted_bytes <= limit_bytes {
            return Ok(());
        }
        Err(Rejection::QuotaExceeded { prefix, limit_bytes, used_bytes, wanted_bytes })
    }

    /// Applies or rejects a change at the current `revision`.
    pub(in crate::state) fn apply(&mut self, change: &QuotaChange, revision: Revision) -> Result<(), Rejection> {
        match change {
            QuotaChange::Set { prefix, limit_bytes, force } => match self.find(prefix) {
                Ok(at) => self.change(at, *limit_bytes, *force),
                Err(at) => {
                    let counting = Some(PendingCount { since: revision, force: *force });
                    self.insert(at, QuotaRule { prefix: prefix.clone(), limit_bytes: *limit_bytes, counting })
                }
            },
            QuotaChange::Remove { prefix } => {
                let at = self.find(prefix).map_err(|_| Rejection::NoSuchQuota { prefix: prefix.clone() })?;
                self.remove(at);
                Ok(())
            }
            QuotaChange::Count { prefix, since, bytes } => match self.find(prefix) {
                Ok(at) => self.count(at, *since, *bytes, revision),
                Err(_) => Ok(()),
            },
        }
    }

    fn insert(&mut self, at: usize, declared: QuotaRule) -> Result<(), Rejection> {
        let taken: usize = self.declared.iter().map(|declared| declared.prefix.len()).sum();
        let limit = QUOTAS_MAX as u64;
        let limit_bytes = QUOTA_PREFIXES_BYTES_MAX as u64;
        let len = declared.prefix.len();
        if self.declared.len() >= QUOTAS_MAX || taken + len > QUOTA_PREFIXES_BYTES_MAX || len > KEY_BYTES_MAX {
            return Err(Rejection::TooManyQuotas { limit, limit_bytes });
        }
        Arc::make_mut(&mut self.declared).insert(at, declared);
        Arc::make_mut(&mut self.bytes).insert(at, 0);
        Ok(())
    }

    fn remove(&mut self, at: usize) {
        Arc::make_mut(&mut self.declared).remove(at);
        Arc::make_mut(&mut self.bytes).remove(at);
    }

    fn change(&mut self, at: usize, limit_bytes: u64, force: bool) -> Result<(), Rejection> {
        let Quota { prefix, limit_bytes: before, used_bytes } = self.at(at);
        if limit_bytes != before && !force {
            let used_bytes = used_bytes.ok_or_else(|| Rejection::QuotaUncounted { prefix: prefix.clone() })?;
            if used_bytes > limit_bytes {
                return Err(Rejection::QuotaTooLow { prefix, limit_bytes, used_bytes });
            }
        }
        let declared = &mut Arc::make_mut(&mut self.declared)[at];
        declared.limit_bytes = limit_bytes;
        if let Some(counting) = &mut declared.counting {
            counting.force |= force;
        }
        Ok(())
    }

    fn count(&mut self, at: usize, since: Revision, bytes: Option<u64>, now: Revision) -> Result<(), Rejection> {
        let Some(counting) = self.declared[at].counting.filter(|counting| counting.since == since) else {
            return Ok(());
        };
        let changed = &mut Arc::make_mut(&mut self.bytes)[at];
        let Some(bytes) = bytes else {
            *changed = 0;
            Arc::make_mut(&mut self.declared)[at].counting = Some(PendingCount { since: now, ..counting });
            return Ok(());
        };
        *changed = changed.saturating_add_unsigned(bytes);
        Arc::make_mut(&mut self.declared)[at].counting = None;
        match self.at(at) {
            Quota { prefix, limit_bytes, used_bytes: Some(used_bytes) }
                if used_bytes > limit_bytes && !counting.force =>
            {
                self.remove(at);
                Err(Rejection::QuotaTooLow { prefix, limit_bytes, used_bytes })
            }
            _ => Ok(()),
        }
    }
}

/// Converts a usage, which can't be negative.
fn non_negative(bytes: i64) -> u64 {
    u64::try_from(bytes).unwrap_or_default()
}
