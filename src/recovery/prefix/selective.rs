//! Restores the keys of a prefix that differ: for `--replace`, `--change` and `--only-deleted`.
//!
//! The whole prefix is compared before the first write. A transaction fails if one of its keys has got a lease
//! since. Unless the whole prefix goes back to a point, any other change fails it too.
//!
//! The comparison holds no values. Lock claims are never selected, and keys on live leases only on request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::batches::{Batch, for_each_page, successor};
use super::writer::Writer;
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::recovery::replay::blocking;
use crate::recovery::scope::{KeySample, LIVE_LEASES_SKIPPED, Scope, warn_of_leased, warn_of_split_transaction};
use crate::state::{BatchSize, ChangePosition, LeaseRule, Record, StateView};
use crate::storage;
use crate::types::{Key, KeyRange, LeaseId};
use crate::wire::{self, Compare, CompareOperator, CompareTarget, Selector, TxnDelete, TxnOp, TxnRequest};

/// Compares the prefix, one page of the running cluster at a time.
async fn compare(writer: &mut Writer, comparison: &Arc<Comparison>, prefix: &KeyRange) -> Result<Difference, Error> {
    let mut difference = Difference::default();
    let mut start = prefix.start().clone();
    let mut cursor = None::<String>;
    loop {
        let page = writer.page(prefix, cursor.as_deref(), comparison.only_deleted).await?;
        cursor = page.next_cursor;
        let end: Option<Bytes> = match (&cursor, page.items.last()) {
            (None, _) => prefix.end().cloned(),
            (Some(_), Some(last)) => Some(successor(&last.key)),
            (Some(_), None) => continue,
        };
        let range = KeyRange::new(start, end.clone()).map_err(|error| Error::refused(error.to_string()))?;
        let comparison = Arc::clone(comparison);
        difference = blocking(move || {
            comparison.compare(&range, page.items, &mut difference)?;
            Ok(difference)
        })
        .await?;
        if cursor.is_none() {
            difference.writes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
            return Ok(difference);
        }
        start = end.unwrap_or_default();
    }
}

/// The writes of each transaction. Writes that fit in one are not split.
fn split(writes: &[PlannedWrite]) -> Vec<&[PlannedWrite]> {
    let add = |size: BatchSize, write: &PlannedWrite| size.with(&write.key, write.value_bytes.unwrap_or(0));
    let fits_whole = writes.iter().fold(BatchSize::default(), add).fits_transaction();
    let mut parts = Vec::new();
    let mut start = 0;
    let mut size = BatchSize::default();
    for (index, write) in writes.iter().enumerate() {
        if !fits_whole && index > start && !add(size, write).fits_part() {
            parts.push(&writes[start..index]);
            start = index;
            size = BatchSize::default();
        }
        size = add(size, write);
    }
    parts.extend((start < writes.len()).then(|| &writes[start..]));
    parts
}

async fn write(writer: &mut Writer, comparison: &Arc<Comparison>, part: &[PlannedWrite]) -> Result<(), Error> {
    let mut base = TxnRequest::default();
    let mut put_keys = Vec::new();
    for PlannedWrite { key, value_bytes, mod_revision } in part {
        // A return to a point overwrites any later change, so only a new lease protects a key.
        let target = match comparison.after_change.is_some() || comparison.only_deleted {
            true => Some(CompareTarget::ModRevision(*mod_revision)),
            false => (!comparison.include_leased).then_some(CompareTarget::Lease(0)),
        };
        base.compare.extend(target.map(|target| Compare { key: key.clone(), target, op: CompareOperator::Equal }));
        match value_bytes {
            Some(_) => put_keys.push(Key::new(key.clone()).expect("the key was read from the archived state")),
            None => base.success.push(TxnOp::Delete(TxnDelete { selector: Selector::Key(key.clone()) })),
        }
    }
    let comparison = Arc::clone(comparison);
    let batch = blocking(move || Ok(comparison.read(&put_keys)?));
    writer.commit(&batch.await?, &base).await
}

/// The keys that a selective restore writes, and those that it leaves alone.
pub(crate) struct SelectiveRestore {
    comparison: Arc<Comparison>,
    pub(crate) difference: Difference,
}

impl SelectiveRestore {
    /// Compares the prefix. Fails if the scope forbids the result.
    pub(super) async fn plan(
        writer: &mut Writer,
        comparison: Comparison,
        prefix: &KeyRange,
        scope: Scope,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        comparison.check_history()?;
        let comparison = Arc::new(comparison);
        let difference = compare(writer, &comparison, prefix).await?;
        let Difference {
            writes: planned,
            already_restored,
            changed_later,
            leased,
            leased_writes,
            detached,
            lease_ended,
        } = &difference;
        let parts = split(planned);
        scope.warn_of_range(difference.replaced(), observer);
        warn_of_leased(leased_writes, observer);
        for (keys, text) in [
            (leased, LIVE_LEASES_SKIPPED),
            (detached, "keys that had a lease are skipped; give --new-leases to restore them"),
            (lease_ended, "keys whose lease began and ended within the change are skipped"),
            (changed_later, "keys that were changed again can't be reverted"),
        ] {
            keys.names().iter().for_each(|keys| observer.note(&format!("{text}: {keys}")));
        }
        // A revert must not write some keys of its change without the others.
        let left_out = [already_restored, leased, detached].into_iter().find_map(KeySample::names);
        let conflicts = changed_later.names().or(left_out.filter(|_| scope.is_revert() && !planned.is_empty()));
        scope.check(conflicts, parts.len() <= 1)?;
        let states = Arc::clone(&comparison);
        let selected = prefix.clone();
        if !planned.is_empty() && blocking(move || Ok(states.splits_transaction(&selected)?)).await? {
            warn_of_split_transaction(observer);
        }
        match parts.len() {
            0 => observer.note(
                "nothing to put back under this prefix; check that --to-revision, --to-time or --change is right",
            ),
            1 => {}
            _ => observer.note(&format!(
                "this restore of revision {} needs several transactions, so clients can see a partly restored prefix",
                comparison.old.revision()
            )),
        }
        Ok(Self { comparison, difference })
    }

    /// The written keys, by action.
    pub(crate) fn actions(&self) -> [(&'static str, KeySample); 3] {
        let [mut created, mut changed, mut deleted] = <[KeySample; 3]>::default();
        for write in &self.difference.writes {
            match (write.value_bytes, write.mod_revision) {
                (None, _) => deleted.add(&write.key),
                (Some(_), 0) => created.add(&write.key),
                (Some(_), _) => changed.add(&write.key),
            }
        }
        [("create", created), ("change", changed), ("delete", deleted)]
    }

    pub(crate) fn transactions(&self) -> usize {
        split(&self.difference.writes).len()
    }

    pub(super) async fn write_all(&self, writer: &mut Writer) -> Result<(), Error> {
        let parts = split(&self.difference.writes);
        for (done, part) in parts.iter().enumerate() {
            write(writer, &self.comparison, part).await.map_err(|error| {
                let all = parts.len();
                error.with(&format!("{done} of {all} transactions are confirmed; it is safe to run the restore again"))
            })?;
        }
        Ok(())
    }
}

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
