//! Restores only some keys of a prefix: for `--change`, `--only-deleted` and `--skip-leased`.
//!
//! The whole prefix is compared before the first write. A transaction fails if one of its keys has changed since.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use super::batches::{blocking, successor};
use super::difference::{Comparison, Difference, PlannedWrite};
use super::writer::Writer;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::recovery::undo_scope::{KeySample, UndoScope, warn_of_split_transaction};
use crate::cli::support::fields::Field;
use crate::cli::support::prompt::ask;
use crate::state::BatchSize;
use crate::types::{Key, KeyRange};
use crate::wire::{Compare, CompareOperator, CompareTarget, Selector, TxnDelete, TxnOp, TxnRequest};

/// Compares the prefix, one page of the running cluster at a time.
async fn compare(writer: &mut Writer, comparison: &Arc<Comparison>, prefix: &KeyRange) -> Result<Difference, Failure> {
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
        let range = KeyRange::new(start, end.clone()).map_err(|error| Failure::refused(error.to_string()))?;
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

async fn write(writer: &mut Writer, comparison: &Arc<Comparison>, part: &[PlannedWrite]) -> Result<(), Failure> {
    let mut base = TxnRequest::default();
    let mut put_keys = Vec::new();
    for PlannedWrite { key, value_bytes, mod_revision } in part {
        let target = CompareTarget::ModRevision(*mod_revision);
        base.compare.push(Compare { key: key.clone(), target, op: CompareOperator::Equal });
        match value_bytes {
            Some(_) => put_keys.push(Key::new(key.clone()).expect("the key was read from the archived state")),
            None => base.success.push(TxnOp::Delete(TxnDelete { selector: Selector::Key(key.clone()) })),
        }
    }
    let comparison = Arc::clone(comparison);
    let batch = blocking(move || Ok(comparison.read(&put_keys)?));
    writer.commit(&batch.await?, &base).await
}

/// The written keys, by action.
fn actions(writes: &[PlannedWrite]) -> [(&'static str, KeySample); 3] {
    let [mut created, mut changed, mut deleted] = <[KeySample; 3]>::default();
    for write in writes {
        match (write.value_bytes, write.mod_revision) {
            (None, _) => deleted.add(&write.key),
            (Some(_), 0) => created.add(&write.key),
            (Some(_), _) => changed.add(&write.key),
        }
    }
    [("create", created), ("change", changed), ("delete", deleted)]
}

/// Restores the selected keys, and returns the report. With `route`, which names the source and the destination, it
/// asks first.
pub(super) async fn restore(
    writer: &mut Writer,
    comparison: Comparison,
    prefix: &KeyRange,
    scope: UndoScope,
    route: Option<&str>,
) -> Result<Vec<Field>, Failure> {
    comparison.check_history()?;
    let comparison = Arc::new(comparison);
    let Difference { writes: planned, already_restored, changed_later, leased, detached, lease_ended } =
        compare(writer, &comparison, prefix).await?;
    let parts = split(&planned);
    let actions = actions(&planned);
    scope.warn_of_range(planned.iter().filter(|write| write.mod_revision != 0).count() as u64);
    for (keys, text) in [
        (&leased, "keys on live leases are skipped"),
        (&detached, "keys that had a lease are skipped; give --new-leases to restore them"),
        (&lease_ended, "keys whose lease began and ended within the change are skipped"),
        (&changed_later, "keys that were changed again can't be reverted"),
    ] {
        keys.names().iter().for_each(|keys| note(&format!("{text}: {keys}")));
    }
    // A revert must not write some keys of its change without the others.
    let left_out = [&already_restored, &leased, &detached].into_iter().find_map(KeySample::names);
    let conflicts = changed_later.names().or(left_out.filter(|_| scope.is_revert() && !planned.is_empty()));
    scope.check(conflicts, parts.len() <= 1)?;
    let states = Arc::clone(&comparison);
    let selected = prefix.clone();
    if !planned.is_empty() && blocking(move || Ok(states.splits_transaction(&selected)?)).await? {
        warn_of_split_transaction();
    }
    match parts.len() {
        0 => note("nothing to put back under this prefix; check that --to-revision, --to-time or --change is right"),
        1 => {}
        _ => note(&format!(
            "this restore of revision {} needs several transactions, so clients can see a partly restored prefix",
            comparison.old.revision()
        )),
    }
    if let Some(route) = route.filter(|_| !planned.is_empty()) {
        let line = |(action, keys): &(&str, KeySample)| Some(format!("\n  {action} {}: {}", keys.count, keys.names()?));
        ask(&format!("These keys {route}:{}", actions.iter().filter_map(line).collect::<String>())).await?;
    }
    for (done, part) in parts.iter().enumerate() {
        write(writer, &comparison, part).await.map_err(|failure| {
            let all = parts.len();
            failure.with(&format!("{done} of {all} transactions are confirmed; it is safe to run the restore again"))
        })?;
    }
    let skipped = [
        ("already_restored", already_restored),
        ("changed_later", changed_later),
        ("live_lease", leased),
        ("detached", detached),
        ("lease_ended", lease_ended),
    ];
    let mut report = vec![("keys", json!(planned.len()))];
    report.extend(actions.into_iter().chain(skipped).map(|(action, keys)| (action, json!(keys.count))));
    report.push(("transactions", json!(parts.len())));
    Ok(report)
}
