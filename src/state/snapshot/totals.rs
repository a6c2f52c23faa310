//! Totals and checks that the snapshot writer and reader share: record order, record count, state hash, and live keys
//! where the order allows counting them.
//!
//! Internal records come last, and count only for order and hash.

use super::SnapshotMeta;
use crate::state::apply::machine::may_lack_newest_record;
use crate::state::{Change, VersionedRecord};
use crate::types::{Key, Revision};

/// The order of the records in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordOrder {
    /// By key and revision: format version 1.
    Key,
    /// By revision and sub-revision.
    Revision,
}

/// The record that was counted last.
#[derive(Debug, Clone)]
pub(super) struct LastRecord {
    pub(super) key: Key,
    pub(super) revision: Revision,
    sub: u32,
    is_put: bool,
}

/// Totals of the records so far.
#[derive(Debug, Clone)]
pub(super) struct RecordTotals {
    order: RecordOrder,
    pub(super) records: u64,
    hash: u128,
    pub(super) last: Option<LastRecord>,
    /// The number of live keys that sort before the key of `last`.
    keys_before: u64,
    greatest: Revision,
    internal: InternalTotals,
}

/// Totals of the internal records.
#[derive(Debug, Clone, Default)]
struct InternalTotals {
    hash: u128,
    last: Option<LastRecord>,
    fault_revision: Revision,
}

impl RecordTotals {
    pub(super) fn new(order: RecordOrder) -> Self {
        let last = None;
        let greatest = Revision::ZERO;
        let internal = InternalTotals::default();
        Self { order, records: 0, hash: 0, last, keys_before: 0, greatest, internal }
    }

    /// The totals without the internal records.
    pub(super) fn without_internal(self) -> Self {
        Self { internal: InternalTotals::default(), ..self }
    }

    /// The sum of the hashes of all records.
    pub(super) fn hash(&self) -> u128 {
        self.hash.wrapping_add(self.internal.hash)
    }

    pub(super) fn order(&self) -> RecordOrder {
        self.order
    }

    /// Counts a record and returns its hash. If it is out of order, the error is the record before it.
    pub(super) fn add(&mut self, record: &VersionedRecord, hash: u128) -> Result<u128, LastRecord> {
        if let Some(last) = self.internal.last.as_ref().or(self.last.as_ref()) {
            let rises = match self.order {
                RecordOrder::Key => (&last.key, last.revision) < (&record.key, record.revision),
                RecordOrder::Revision => (last.revision, last.sub) < (record.revision, record.sub),
            };
            if !rises {
                return Err(last.clone());
            }
        }
        let is_put = matches!(record.change, Change::Put { .. });
        let this = LastRecord { key: record.key.clone(), revision: record.revision, sub: record.sub, is_put };
        if record.is_internal() {
            self.internal.hash = self.internal.hash.wrapping_add(hash);
            self.internal.last = Some(this);
            self.internal.fault_revision = record.fault_revision().unwrap_or(self.internal.fault_revision);
            return Ok(hash);
        }
        // In key order, the last version of a key is known only once the next key begins.
        if self.last.as_ref().is_some_and(|last| last.is_put && last.key != record.key) {
            self.keys_before += 1;
        }
        self.records += 1;
        self.hash = self.hash.wrapping_add(hash);
        self.greatest = self.greatest.max(record.revision);
        self.last = Some(this);
        Ok(hash)
    }

    /// The live keys among the records so far; `None` if their order does not allow counting them.
    pub(super) fn keys(&self) -> Option<u64> {
        let last = u64::from(self.last.as_ref().is_some_and(|last| last.is_put));
        (self.order == RecordOrder::Key).then_some(self.keys_before + last)
    }

    /// Checks that the records so far are exactly those that `meta` describes. The error says what differs.
    pub(super) fn check(&self, meta: &SnapshotMeta) -> Result<(), String> {
        let revision = meta.revision;
        let compacted = meta.compacted;
        let greatest = self.greatest;
        if compacted > revision {
            return Err(format!("it is compacted up to revision {compacted}, which is above its revision {revision}"));
        }
        let may_lack_newest = may_lack_newest_record(revision, compacted, self.internal.fault_revision, meta.level);
        if greatest > revision || (greatest < revision && !may_lack_newest) {
            return Err(format!("its revision is {revision}, but the newest record has revision {greatest}"));
        }
        let internal = &meta.internal;
        if let Some(last) = self.internal.last.as_ref().filter(|last| last.revision > internal.revision()) {
            return Err(format!(
                "its internal revision is {}, but an internal record has the later revision {}",
                internal.turn, last.revision
            ));
        }
        let found = self.hash().wrapping_add(meta.applied().removed_hash());
        if found != meta.hash {
            return Err(format!("its state hash is {:032x}, but the records give {found:032x}", meta.hash));
        }
        Ok(())
    }
}
