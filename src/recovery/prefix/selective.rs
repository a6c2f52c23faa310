//! Restores the keys of a prefix that differ: for `--replace`, `--change` and `--only-deleted`.
//!
//! The whole prefix is compared before the first write. A transaction fails if one of its keys has got a lease
//! since. Unless the whole prefix goes back to a point, any other change fails it too.

use std::sync::Arc;

use bytes::Bytes;

use super::batches::successor;
use super::difference::{Comparison, Difference, PlannedWrite};
use super::writer::Writer;
use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::recovery::replay::blocking;
use crate::recovery::scope::{KeySample, LIVE_LEASES_SKIPPED, Scope, warn_of_leased, warn_of_split_transaction};
use crate::state::BatchSize;
use crate::types::{Key, KeyRange};
use crate::wire::{Compare, CompareOperator, CompareTarget, Selector, TxnDelete, TxnOp, TxnRequest};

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
