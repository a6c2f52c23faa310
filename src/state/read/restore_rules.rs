//! The rules for writing old keys into a running cluster: from an archive (`restore --prefix`), or from the history
//! (`undo`).

use super::view::StateView;
use crate::state::internal::leases::Lease;
use crate::state::mvcc::record::Record;
use crate::state::mvcc::schema::stored_key;
use crate::state::mvcc::space::{LiveValue, RecordSpace};
use crate::storage::Error;
use crate::types::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use crate::types::{Key, KeyRange, LeaseId, Revision};

/// What its lease means for a key that is restored.
pub(crate) enum LeaseRule {
    /// The key does not expire.
    Permanent,
    /// A lock or election claim. It is left out: its holder may be gone, and its fencing token is outdated.
    Claim,
    /// The key must expire with the other keys of this lease. A replacement of the lease gets the same TTL.
    Expires(Lease),
    /// The lease no longer exists, so its TTL is unknown.
    Ended,
}

impl LeaseRule {
    /// The rule for a key with this lease. Blocks on the disk.
    pub(crate) fn of(view: &StateView, key: &[u8], lease: LeaseId) -> Result<Self, Error> {
        Ok(match lease {
            LeaseId::ZERO => Self::Permanent,
            _ if lease.is_claim(key) => Self::Claim,
            _ => view.lease(lease)?.map_or(Self::Ended, Self::Expires),
        })
    }
}

/// Whether a key needs no write, given the value and the presence of a lease in its old and its current version. Lease
/// ids do not count, because a restore can replace a lease.
pub(crate) fn is_restored(old: (&[u8], bool), current: (&[u8], bool)) -> bool {
    old == current
}

impl RecordSpace {
    /// The last version of a key that was deleted after the revision `after`, and is still absent at `through`.
    pub(super) fn deleted_version(
        &self,
        key: &[u8],
        after: Revision,
        through: Revision,
    ) -> Result<Option<LiveValue>, Error> {
        let Some(change) = self.last_change(key, through)? else { return Ok(None) };
        if change.revision <= after || self.find(key, through)?.is_some() {
            return Ok(None);
        }
        self.find(key, Revision::new(change.revision.get() - 1))
    }
}

impl StateView {
    /// The last record of an absent key that was deleted after a revision. `after` must not be below
    /// [`Self::oldest_revision`]. Blocks on the disk.
    pub(crate) fn deleted_record(&self, key: &Key, after: Revision) -> Result<Option<Record>, Error> {
        let space = &self.store.users;
        let Some(last) = space.deleted_version(key.as_bytes(), after, self.revision())? else { return Ok(None) };
        let meta = last.meta;
        Ok(Some(Record { key: key.clone(), value: space.value(key.as_bytes(), last)?, meta }))
    }

    /// Visits each [`Self::deleted_record`] of a range, in key order.
    pub(crate) fn each_deleted_record(
        &self,
        range: &KeyRange,
        after: Revision,
        mut visit: impl FnMut(Record) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut rest = Some(range.clone());
        while let Some(range) = rest {
            let (keys, next) = self.store.users.keys_changed_after(&range, after)?;
            for key in keys {
                if let Some(record) = self.deleted_record(&stored_key(key)?, after)? {
                    visit(record)?;
                }
            }
            rest = next;
        }
        Ok(())
    }
}

/// The size of one transaction of a restore.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BatchSize {
    pub(crate) operations: usize,
    pub(crate) bytes: usize,
}

impl BatchSize {
    /// The most operations, as the manual states it.
    pub(crate) const OPERATIONS_MAX: usize = TXN_OPERATIONS_MAX - 1;

    /// The size of a batch if several are needed. Small batches delay other writes less, and stay within the request
    /// size limit even if JSON has to escape every byte.
    pub(crate) const PART_BYTES: usize = 2 * 1024 * 1024;

    /// The size with one more key. A transaction may name it twice: in a comparison and in a put.
    pub(crate) fn with(self, key: &[u8], value_bytes: usize) -> Self {
        Self { operations: self.operations + 1, bytes: self.bytes + 2 * key.len() + value_bytes }
    }

    /// Whether a whole restore of this size is written atomically.
    pub(crate) fn fits_transaction(self) -> bool {
        self.operations <= Self::OPERATIONS_MAX && self.bytes <= TXN_BYTES_MAX
    }

    /// Whether this may be one of several batches. A larger value gets a batch of its own.
    pub(crate) fn fits_part(self) -> bool {
        self.operations <= Self::OPERATIONS_MAX && self.bytes <= Self::PART_BYTES
    }
}
