//! Carries leases and fencing tokens across a promotion, from [`Level::CHECKED_APPLY`] on.
//!
//! A mirrored key has no lease, because only the source knows when it expires. An internal record next to the key holds
//! its lease at the source. Promotion turns these records into real leases with their full TTL, restores the fencing
//! tokens of lock claims, and moves the next revision above the source's. One command does a bounded part of this, and
//! the last one removes the mirror.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{ComparisonProgress, Mirror, SourceLease};
use crate::state::access::permissions::{KeySpan, Permission};
use crate::state::apply::txn::{TxnContext, TxnEffects, commit_effects};
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::internal;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey, RecordKey};
use crate::state::level::Level;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::limits::{JSON_INTEGER_MAX, TTL_SECONDS_MAX};
use crate::types::{Key, LeaseId, Revision, WallTime};

/// The kinds of internal records of this module: the first byte of their keys on disk.
const SOURCE_LEASE: u8 = 20;
const META: u8 = 21;

/// The most keys, and about the most bytes of values, that one command attaches leases to. Tests reach the limit with
/// few keys.
const KEYS_AT_ONCE: usize = if cfg!(test) { 3 } else { 1_000 };
const BYTES_AT_ONCE: usize = 4 * 1024 * 1024;

/// The highest revision that a promotion skips to, so that a faulty source can't exhaust the revisions.
pub(super) const REVISION_FLOOR_MAX: u64 = JSON_INTEGER_MAX / 2;

/// The TTL for a lease whose TTL the source does not report. At format level 9, longer TTLs are also cut to this.
const UNKNOWN_TTL_MS: u64 = 90 * 24 * 60 * 60 * 1_000;

/// The TTL of a lock claim whose TTL is unknown. A live holder keeps the lease alive.
const CLAIM_TTL_MS: u64 = 60_000;

/// How many lease ids are tried if an unrelated local lease has the source lease's id.
const ID_ATTEMPTS: usize = 64;

/// The key of the record that all mirrors share.
pub(super) struct MetaKey;

impl RecordKey for MetaKey {
    fn into_bytes(self) -> Bytes {
        Bytes::from_static(&[META])
    }
}

/// The key of a source lease: a mirror's name and a key. It holds a digest, because the key itself may be too long.
struct LeaseKey<'a>(&'a str, &'a [u8]);

impl RecordKey for LeaseKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&lease_prefix(self.0)[..], &xxh3_128(self.1).to_be_bytes()].concat().into()
    }
}

fn lease_prefix(name: &str) -> Vec<u8> {
    [&[SOURCE_LEASE, name.len() as u8][..], name.as_bytes()].concat()
}

/// Records the lease that a key has at the source.
pub(super) fn record(name: &str, key: Key, lease: Option<SourceLease>, changes: &mut InternalChanges) {
    let record_key = LeaseKey(name, key.as_bytes());
    match lease.filter(|lease| lease.id != LeaseId::ZERO) {
        Some(lease) => changes.put(record_key, &(key.clone(), lease)),
        None => changes.set(record_key, None),
    }
}

/// Deletes the recorded source lease of a key that is overwritten, if there is one.
pub(super) fn forget(
    store: &Store,
    applied: &Applied,
    name: &str,
    key: &[u8],
    changes: &mut InternalChanges,
) -> Result<(), Error> {
    if has_source_lease(store, applied, name, key)? {
        changes.set(LeaseKey(name, key), None);
    }
    Ok(())
}

pub(super) fn has_source_lease(store: &Store, applied: &Applied, name: &str, key: &[u8]) -> Result<bool, Error> {
    Ok(internal::get(&store.internal, LeaseKey(name, key), applied.internal.turn)?.is_some())
}

impl StateView {
    /// The lease that a key of a mirror has at the source. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn source_lease(&self, mirror: &str, key: &[u8]) -> Result<Option<SourceLease>, Error> {
        let found: Option<(Key, SourceLease)> =
            internal::get_as(&self.store.internal, LeaseKey(mirror, key), self.internal_revision)?;
        Ok(found.map(|(_, lease)| lease))
    }
}

/// Why a mirror becomes writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Promotion {
    /// The mirror has every write of its source.
    Switchover,
    /// The source may have later writes.
    SourceLost,
}

/// Attaches the next batch of mirrored keys to their leases. Removes the mirror after the last batch.
pub(super) fn promote(
    store: &Store,
    applied: &mut Applied,
    name: &str,
    promotion: Promotion,
    at: WallTime,
) -> Result<(), TxnAbort> {
    let mirror = applied.mirrors.known(name).map_err(Rejection::from)?.clone();
    // Work on a copy, so that a rejection leaves the revision floor unchanged.
    let mut next = applied.clone();
    if !mirror.is_feed() && mirror.progress.source.is_some() {
        let copied = mirror.progress.revision;
        let highest = match promotion == Promotion::SourceLost {
            true if applied.level >= Level::EXACT_PROMOTION => copied.above_unseen(at).get(),
            true => copied.get().saturating_add(UNSEEN_REVISIONS),
            false => copied.get(),
        };
        let floor = highest.saturating_add(1).min(REVISION_FLOOR_MAX);
        let meta = next.mirrors.meta_mut();
        meta.revision_floor = meta.revision_floor.max(Revision::new(floor));
    }
    let (mut effects, is_last) = attach_leases(store, &next, name)?;
    if is_last || promotion == Promotion::SourceLost {
        // Pause a partly promoted mirror, so that replication can't overwrite keys that already have their leases. If
        // the mirror is resumed, a full comparison undoes the partial promotion.
        let progress =
            super::MirrorProgress { comparing: Some(ComparisonProgress::default()), ..mirror.progress.clone() };
        let rest = (!is_last).then_some(Mirror { is_paused: true, is_switching: false, progress, ..mirror });
        match &rest {
            Some(rest) => effects.internal.put(InternalKey::Mirror(name), rest),
            None => effects.internal.set(InternalKey::Mirror(name), None),
        }
        next.mirrors.set(name.to_owned(), rest);
        next.mirrors.meta_mut().with_leases.remove(name);
    }
    if next.mirrors.0.meta != applied.mirrors.0.meta {
        effects.internal.put(MetaKey, &next.mirrors.0.meta);
    }
    applied.mirrors.clone_from(&next.mirrors);
    commit_effects(store, applied, effects, at)?;
    Ok(())
}

/// Computes the puts that attach the next batch of keys to leases, and whether it is the last batch. Changes nothing.
fn attach_leases(store: &Store, applied: &Applied, name: &str) -> Result<(TxnEffects, bool), TxnAbort> {
    let records = internal::page(&store.internal, &lease_prefix(name), None, applied.internal.turn, KEYS_AT_ONCE + 1)?;
    let mut context = TxnContext::new(store, applied);
    let mut handled = Vec::new();
    let mut bytes = 0;
    for (_, record) in records.iter().take(KEYS_AT_ONCE) {
        if bytes >= BYTES_AT_ONCE {
            break;
        }
        let (key, lease): (Key, SourceLease) = internal::decode(record)?;
        if let Some(live) = context.find(key.as_bytes())? {
            let value = store.users.value(key.as_bytes(), live)?;
            bytes += value.len();
            attach(&mut context, applied, &key, &value, lease)?;
        }
        handled.push(key);
    }
    let mut effects = context.finish(true, Vec::new())?;
    for key in &handled {
        effects.internal.set(LeaseKey(name, key.as_bytes()), None);
    }
    Ok((effects, handled.len() == records.len()))
}

/// Writes a key again, with a lease.
fn attach(
    context: &mut TxnContext<'_>,
    applied: &Applied,
    key: &Key,
    value: &Bytes,
    lease: SourceLease,
) -> Result<(), TxnAbort> {
    let is_claim = match applied.level >= Level::EXACT_PROMOTION {
        true => lease.id.is_claim(key.as_bytes()),
        false => key.as_bytes().ends_with(format!("/{}", lease.id.to_hex()).as_bytes()),
    };
    let Some(id) = local_lease(context, applied, key, lease, is_claim)? else { return Ok(()) };
    context.put(key, value, id)?;
    // The holder keeps its fencing token, and the waiters keep their order.
    let is_past = lease.create_revision < applied.mirrors.next_revision(applied.revision);
    if is_claim
        && is_past
        && lease.create_revision != Revision::ZERO
        && let Some(Change::Put { create_revision, .. }) = context.changes.get_mut(key.as_bytes())
    {
        *create_revision = lease.create_revision;
    }
    Ok(())
}

/// Grants or renews the local lease for a mirrored key. The source's lease id is kept, so that the holder's keep-alives
/// work on this cluster, unless an unrelated lease has that id.
fn local_lease(
    context: &mut TxnContext<'_>,
    applied: &Applied,
    key: &Key,
    source: SourceLease,
    is_claim: bool,
) -> Result<Option<LeaseId>, TxnAbort> {
    let ttl_ms = match source.ttl_ms {
        0 if is_claim => CLAIM_TTL_MS,
        0 => UNKNOWN_TTL_MS,
        ttl_ms if applied.level >= Level::EXACT_PROMOTION => ttl_ms.min(TTL_SECONDS_MAX * 1_000),
        ttl_ms => ttl_ms.min(UNKNOWN_TTL_MS),
    };
    let permissions: &[Permission] =
        if is_claim { &[Permission::Lock, Permission::Write] } else { &[Permission::Write] };
    // The owner of a lease can delete its keys by revoking it.
    let may_delete =
        |owner: &String| applied.users.check_user(owner, permissions, KeySpan::one(key.as_bytes())).is_ok();
    let mut id = source.id;
    for _ in 0..ID_ATTEMPTS {
        let Some(mut local) = context.leases.find(id)? else {
            context.leases.grant(id, ttl_ms, None)?;
            return Ok(Some(id));
        };
        // The local lease may be the same lease: granted for an earlier key, or when this cluster was the source.
        let has_same_ttl = local.ttl_ms == ttl_ms || (is_claim && !local.is_ending());
        if has_same_ttl && local.key.is_none() && local.owner.as_ref().is_none_or(may_delete) {
            // A lock claim's key contains its lease id, so the id can't be remapped. Reuse the local lease with that
            // id, with the longer TTL.
            if source.ttl_ms != 0 {
                local.ttl_ms = local.ttl_ms.max(ttl_ms);
            }
            context.leases.restart(id, local);
            return Ok(Some(id));
        }
        id = LeaseId::new((xxh3_64(&id.get().to_le_bytes()) & JSON_INTEGER_MAX).max(1));
    }
    Ok(None)
}
