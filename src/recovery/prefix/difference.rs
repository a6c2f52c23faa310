//! Compares archived keys with those of the running cluster, and selects the ones to write.
//!
//! The result holds no values. Lock claims are never selected, and keys on live leases only on request.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::batches::{Batch, for_each_page};
use crate::recovery::error::Error;
use crate::recovery::scope::KeySample;
use crate::state::{ChangePosition, LeaseRule, Record, StateView};
use crate::types::{Key, KeyRange, LeaseId};
use crate::{storage, wire};

/// The write of one key.
pub(crate) struct PlannedWrite {
    pub(super) key: Bytes,
    /// The size of the archived value; `None` deletes the key.
    pub(super) value_bytes: Option<usize>,
    /// The key's `mod_revision` in the running cluster; 0 if it is absent.
    pub(super) mod_revision: u64,
}

/// The keys to write, and those that are left alone.
#[derive(Default)]
pub(crate) struct Difference {
    pub(crate) writes: Vec<PlannedWrite>,
    /// Keys of the reverted change that have their old values again.
    pub(crate) already_restored: KeySample,
    /// Keys of the reverted change that have a third value.
    pub(crate) changed_later: KeySample,
    pub(crate) leased: KeySample,
    /// Keys on live leases that are written on request.
    pub(super) leased_writes: KeySample,
    /// Keys that had a lease. They may have expired, or their owner may have resigned.
    pub(crate) detached: KeySample,
    /// Keys whose lease began and ended within the change, so that its TTL is unknown.
    pub(crate) lease_ended: KeySample,
}

impl Difference {
    /// How many existing keys are changed or deleted.
    pub(crate) fn replaced(&self) -> u64 {
        self.writes.iter().filter(|write| write.mod_revision != 0).count() as u64
    }
}

/// The archived states that the running cluster is compared with.
pub(super) struct Comparison {
    pub(super) old: StateView,
    /// The state after the one change to undo.
    pub(super) after_change: Option<StateView>,
    pub(super) only_deleted: bool,
    /// Whether keys that had a lease are restored.
    pub(super) new_leases: bool,
    /// Whether keys on live leases are written.
    pub(super) include_leased: bool,
}

/// A key's value and whether it has a lease. Lease ids do not count, because a restore replaces leases.
fn content(record: &Record) -> (&[u8], bool) {
    (&record.value, record.meta.lease != LeaseId::ZERO)
}

impl Comparison {
    /// The state whose history has the values to restore. Only the deletes of several revisions need it, because a put
    /// may precede them.
    fn history(&self) -> Option<&StateView> {
        self.after_change.as_ref().filter(|view| self.only_deleted && view.revision() > self.old.revision().next())
    }

    /// Fails if the values to restore were compacted before the change ended.
    pub(super) fn check_history(&self) -> Result<(), Error> {
        let Some(view) = self.history().filter(|view| view.oldest_revision() > self.old.revision()) else {
            return Ok(());
        };
        let first = self.old.revision().next();
        let last = view.revision();
        let middle = view.oldest_revision().get().min(last.get() - 1);
        Err(Error::refused(format!(
            "history was compacted during revisions {first} to {last}, so the last values of the deleted keys are \
             unknown; nothing was changed. Restore --change {}..{last} first, and then --change {first}..{middle}",
            middle + 1
        )))
    }

    /// Whether one revision is reverted that is known to have changed keys outside the prefix. Blocks on the disk.
    pub(super) fn splits_transaction(&self, prefix: &KeyRange) -> Result<bool, storage::Error> {
        let before = self.old.revision();
        let Some(view) = &self.after_change else { return Ok(false) };
        if self.only_deleted || view.revision() != before.next() || view.oldest_revision() > before {
            return Ok(false);
        }
        let end = ChangePosition::after(view.revision());
        Ok(view.past_changes(&KeyRange::all(), before, end, |change| prefix.contains(&change.key))?.is_some())
    }

    /// The first state that has the lease of a record, or any state if it needs none.
    fn state_with_lease(&self, record: &Record) -> Result<Option<&StateView>, storage::Error> {
        for view in std::iter::once(&self.old).chain(self.history()) {
            if !matches!(LeaseRule::of(view, record.key.as_bytes(), record.meta.lease)?, LeaseRule::Ended) {
                return Ok(Some(view));
            }
        }
        Ok(None)
    }

    /// Reads the records to restore for these sorted keys. Blocks on the disk.
    pub(super) fn read(&self, keys: &[Key]) -> Result<Batch, storage::Error> {
        let mut batch = Batch::default();
        for key in keys {
            let record = match self.history() {
                Some(view) => view.deleted_record(key, self.old.revision())?,
                None => self.old.get(key)?,
            };
            let Some(record) = record else { continue };
            let view = self.state_with_lease(&record)?.unwrap_or(&self.old);
            batch.extend(view, vec![record])?;
        }
        Ok(batch)
    }

    /// Compares a range, in which the running cluster has exactly the keys `live`. Blocks on the disk.
    pub(super) fn compare(
        &self,
        range: &KeyRange,
        live: Vec<wire::Record>,
        difference: &mut Difference,
    ) -> Result<(), storage::Error> {
        let mut live: BTreeMap<_, _> = live.into_iter().map(|record| (record.key.clone(), record)).collect();
        if let Some(view) = self.history() {
            return view.each_deleted_record(range, self.old.revision(), |last| {
                let key = last.key.as_bytes();
                if !live.contains_key(key) && self.state_with_lease(&last)?.is_none() {
                    difference.lease_ended.add(key);
                } else {
                    self.decide(key, Some(&last), None, live.get(key), difference);
                }
                Ok(())
            });
        }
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
        let live_lease = live.map(|live| LeaseId::new(live.lease)).filter(|lease| *lease != LeaseId::ZERO);
        let archived_lease = old.or(changed).map(|record| record.meta.lease);
        let is_claim = archived_lease.into_iter().chain(live_lease).any(|lease| lease.is_claim(key));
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
        } else if live_lease.is_some() && !self.include_leased {
            difference.leased.add(key);
        } else if !self.new_leases && old.is_some_and(|old| old.meta.lease != LeaseId::ZERO) {
            difference.detached.add(key);
        } else {
            if live_lease.is_some() {
                difference.leased_writes.add(key);
            }
            difference.writes.push(PlannedWrite {
                // Copy the key, which may be a slice of a large record.
                key: Bytes::copy_from_slice(key),
                value_bytes: old.map(|old| old.value.len()),
                mod_revision: live.map_or(0, |live| live.mod_revision),
            });
        }
    }
}
