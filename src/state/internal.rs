//! Internal records: replicated data that is not a client's key.
//!
//! They are versioned like clients' keys, in a separate [`RecordSpace`] with its own overlay and cache. Its section of
//! the engine precedes the clients' records. They have their own counter, the *internal revision* (`turn` in public
//! fields), because clients expect revisions to advance only when data changes. Only a record's value matters, so a
//! write does not read the previous version.
//!
//! A client cannot address an [`InternalKey`]. One applied marker covers both spaces, so a replay never sees a record
//! from its future. Old versions are removed as soon as they have no reader (`compaction`).

pub(super) mod backup_directories;
pub(super) mod backup_targets;
pub(super) mod internal_keys;
pub(super) mod leases;
pub(super) mod mirrors;
pub(super) mod quotas;
pub(super) mod responses;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::mvcc::record::{Change, VersionedRecord};
use super::mvcc::scan::{ChangeScan, LiveScan};
use super::mvcc::schema::{Applied, stored_key};
use super::mvcc::space::RecordSpace;
use crate::codec::binary;
use crate::storage::{Error, Order};
use crate::types::{InternalRevision, InvalidRange, KeyRange, LeaseId, Revision};
use backup_targets::Targets;
use internal_keys::{InternalChanges, InternalKey, RecordKey, TARGET, revision_of};

/// The key prefix of internal records in the engine.
pub(super) const SECTION: &[u8] = &[0, 0];

/// Applies changes to internal records, all at one internal revision.
pub(super) fn change(space: &RecordSpace, applied: &mut Applied, changes: InternalChanges) -> Result<(), Error> {
    let internal_revision = applied.internal.turn.next();
    let revision = revision_of(internal_revision);
    let mut records = Vec::with_capacity(changes.0.len());
    for (sub, (key, value)) in (0..).zip(changes.0) {
        let put = |value| Change::Put { create_revision: revision, version: 1, lease: LeaseId::ZERO, value };
        let change = value.map_or(Change::Delete, put);
        records.push(VersionedRecord { key: stored_key(key)?, revision, sub, change });
    }
    if !records.is_empty() {
        applied.internal.turn = internal_revision;
        applied.hash = applied.hash.wrapping_add(space.insert(records));
    }
    Ok(())
}

/// The value of a record at an internal revision.
pub(super) fn get(space: &RecordSpace, key: impl RecordKey, at: InternalRevision) -> Result<Option<Bytes>, Error> {
    let key = key.into_bytes();
    let live = space.find(&key, revision_of(at))?;
    live.map(|live| space.value(&key, live)).transpose()
}

/// Whether a record was written after the internal revision `after`, up to and including `to`.
pub(super) fn changed_after(
    space: &RecordSpace,
    key: InternalKey<'_>,
    after: InternalRevision,
    to: InternalRevision,
) -> Result<bool, Error> {
    let live = space.find(&key.encode(), revision_of(to))?;
    Ok(live.is_some_and(|live| live.meta.mod_revision > revision_of(after)))
}

/// Like [`get`], and decodes the record's value with postcard.
pub(super) fn get_as<T: DeserializeOwned>(
    space: &RecordSpace,
    key: impl RecordKey,
    at: InternalRevision,
) -> Result<Option<T>, Error> {
    get(space, key, at)?.map(|value| decode(&value)).transpose()
}

/// Reads what [`InternalChanges::put`] has written.
pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, Error> {
    binary::decode(value).map_err(|error| Error::Damaged(format!("an internal record: {error}")))
}

/// All backup targets at an internal revision.
pub(super) fn targets(space: &RecordSpace, at: InternalRevision) -> Result<Targets, Error> {
    let mut declared = Vec::new();
    for (key, declaration) in page(space, &[TARGET], None, at, usize::MAX)? {
        let name = String::from_utf8(key[1..].to_vec());
        declared.push((
            name.map_err(|error| Error::Damaged(format!("the name of a backup target: {error}")))?,
            declaration,
        ));
    }
    Ok(declared.into_iter().collect())
}

/// Up to `limit` records with a key prefix at an internal revision, in key order, starting after the key `after`.
pub(super) fn page(
    space: &RecordSpace,
    prefix: &[u8],
    after: Option<InternalKey<'_>>,
    at: InternalRevision,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, Error> {
    Ok(dated_page(space, prefix, after, at, limit)?.into_iter().map(|(key, value, _)| (key, value)).collect())
}

/// Like [`page`], with the revision at which each record was written.
pub(super) fn dated_page(
    space: &RecordSpace,
    prefix: &[u8],
    after: Option<InternalKey<'_>>,
    at: InternalRevision,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes, Revision)>, Error> {
    let corrupt = |error: InvalidRange| Error::Damaged(error.to_string());
    let mut range = KeyRange::prefix(prefix.to_vec()).map_err(corrupt)?;
    if let Some(after) = after {
        let start = [&after.encode()[..], &[0]].concat();
        range = KeyRange::new(start, range.end().cloned()).map_err(corrupt)?;
    }
    let mut scan = LiveScan::new(space, &range, revision_of(at), Order::Ascending, limit);
    let mut found = Vec::new();
    while found.len() < limit
        && let Some((key, live)) = scan.next()?
    {
        let written_at = live.meta.mod_revision;
        let value = space.value(&key, live)?;
        found.push((key, value, written_at));
    }
    Ok(found)
}

/// Whether more than `count` records have a key prefix at an internal revision. Reads none of their values.
pub(super) fn has_more_than(
    space: &RecordSpace,
    prefix: &[u8],
    at: InternalRevision,
    count: usize,
) -> Result<bool, Error> {
    Ok(count_up_to(space, prefix, at, count.saturating_add(1))? > count)
}

/// The number of records with a key prefix at an internal revision, or `limit` if there are more.
pub(super) fn count_up_to(
    space: &RecordSpace,
    prefix: &[u8],
    at: InternalRevision,
    limit: usize,
) -> Result<usize, Error> {
    let range = KeyRange::prefix(prefix.to_vec()).map_err(|error| Error::Damaged(error.to_string()))?;
    let mut scan = LiveScan::new(space, &range, revision_of(at), Order::Ascending, limit);
    let mut count = 0;
    while count < limit && scan.next()?.is_some() {
        count += 1;
    }
    Ok(count)
}

/// The changes to records of one kind after `after`, up to and including `to`. The newest change of each record is
/// always included.
pub(super) fn changes(
    space: &RecordSpace,
    kind: u8,
    after: InternalRevision,
    to: InternalRevision,
) -> Result<Vec<VersionedRecord>, Error> {
    ChangeScan::new(space, revision_of(after.next()), revision_of(to)).only(kind).collect()
}
