//! Compares archived keys with those of the running cluster, and selects the ones to write.
//!
//! The result holds no values. Keys on live leases and lock claims are never selected.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::batches::for_each_page;
use crate::cli::undo_scope::KeySample;
use crate::state::{Record, StateView};
use crate::storage::Error;
use crate::types::{KeyRange, LeaseId};
use crate::wire;

/// The write of one key.
pub(super) struct PlannedWrite {
    pub(super) key: Bytes,
    /// The size of the archived value; `None` deletes the key.
    pub(super) value_bytes: Option<usize>,
    /// The key's `mod_revision` in the running cluster; 0 if it is absent.
    pub(super) mod_revision: u64,
}

/// The keys to write, and those that are left alone.
#[derive(Default)]
pub(super) struct Difference {
    pub(super) writes: Vec<PlannedWrite>,
    /// Keys of the reverted change that have their old values again.
    pub(super) already_restored: KeySample,
    /// Keys of the reverted change that have a third value.
    pub(super) changed_later: KeySample,
    pub(super) leased: KeySample,
    /// Keys that had a lease. They may have expired, or their owner may have resigned.
    pub(super) detached: KeySample,
}

/// The archived states that the running cluster is compared with.
pub(super) struct Comparison {
    pub(super) old: StateView,
    /// The state after the one change to undo.
    pub(super) after_change: Option<StateView>,
    pub(super) only_deleted: bool,
    /// Whether keys that had a lease are restored.
    pub(super) new_leases: bool,
}

/// A key's value and whether it has a lease. Lease ids do not count, because a restore replaces leases.
fn content(record: &Record) -> (&[u8], bool) {
    (&record.value, record.meta.lease != LeaseId::ZERO)
}

impl Comparison {
    /// Compares a range, in which the running cluster has exactly the keys `live`. Blocks on the disk.
    pub(super) fn compare(
        &self,
        range: &KeyRange,
        live: Vec<wire::Record>,
        difference: &mut Difference,
    ) -> Result<(), Error> {
        let mut live: BTreeMap<_, _> = live.into_iter().map(|record| (record.key.clone(), record)).collect();
        for_each_page(&self.old, range, |page| {
            for old in page {
                let key = old.key.as_bytes();
                let changed = self.after_change.as_ref().map_or(Ok(None), |view| view.get(&old.key))?;
                self.decide(key, Some(&old), changed.as_ref(), live.remove(key).as_ref(), difference);
            }
            Ok(())
        })?;
        // The remaining keys were created after the old state.
        match &self.after_change {
            _ if self.only_deleted => {}
            None => live.iter().for_each(|(key, record)| self.decide(key, None, None, Some(record), difference)),
            Some(view) => for_each_page(view, range, |page| {
                for changed in page {
                    if self.old.get(&changed.key)?.is_none() {
                        let key = changed.key.as_bytes();
                        self.decide(key, None, Some(&changed), live.get(key), difference);
                    }
                }
                Ok(())
            })?,
        }
        Ok(())
    }

    fn decide(
        &self,
        key: &Bytes,
        old: Option<&Record>,
        changed: Option<&Record>,
        live: Option<&wire::Record>,
        difference: &mut Difference,
    ) {
        let has_change = self.after_change.is_some();
        let is_unaffected = has_change && old.map(content) == changed.map(content);
        let is_claim = old.or(changed).is_some_and(|record| record.meta.lease.is_claim(key));
        if is_unaffected || is_claim || self.only_deleted && (changed.is_some() || live.is_some()) {
            return;
        }
        let current = live.map(|live| (live.value.as_deref().unwrap_or_default(), live.lease != 0));
        if current == old.map(content) {
            if has_change {
                difference.already_restored.add(key);
            }
        } else if has_change && current != changed.map(content) {
            difference.changed_later.add(key);
        } else if live.is_some_and(|live| live.lease != 0) {
            difference.leased.add(key);
        } else if !self.new_leases && old.is_some_and(|old| old.meta.lease != LeaseId::ZERO) {
            difference.detached.add(key);
        } else {
            difference.writes.push(PlannedWrite {
                // Copy the key, which may be a slice of a large record.
                key: Bytes::copy_from_slice(key),
                value_bytes: old.map(|old| old.value.len()),
                mod_revision: live.map_or(0, |live| live.mod_revision),
            });
        }
    }
}
