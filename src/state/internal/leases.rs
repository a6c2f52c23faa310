//! Leases: groups of keys that are deleted together unless a client keeps the lease alive.
//!
//! A lease is an internal record, and so is each attachment of a key. A single-key lease is renewed when its key is put
//! again, and ends with the key. From [`Level::LEASES`] on, no key refers to a lease that does not exist. The keys of a
//! lease that one command deletes share one revision. The leader detects expiry (`node::kv::leases`).

mod revoke;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

pub use self::revoke::Expiry;
use super::internal_keys::{self, InternalChanges, InternalKey};
use crate::codec::binary;
use crate::state::access::caller::Principal;
use crate::state::access::users::LeaseLookup;
use crate::state::apply::write_counts::LeaseCounts;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::{Txn, TxnOp};
use crate::state::internal;
use crate::state::level::Level;
use crate::state::mvcc::record::Change;
use crate::state::mvcc::schema::{Applied, stored_key};
use crate::state::mvcc::space::RecordSpace;
use crate::state::mvcc::store::Store;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::{InternalRevision, Key, LeaseId, Revision};

/// The most keys of a lease that one command deletes. A lease with more keys stays until the next command. Tests use a
/// small limit.
pub(in crate::state) const KEYS_AT_ONCE: usize = if cfg!(test) { 16 } else { 10_000 };

/// From [`Level::SMALL_REVOCATIONS`] on, each command deletes only this many keys of a lease that had more than
/// [`KEYS_AT_ONCE`]. That revocation is not atomic anyway, and other writes wait for each command.
const PART_KEYS: usize = if cfg!(test) { 8 } else { 250 };

/// A lease in the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The TTL in milliseconds. 0 marks a lease that has ended but had too many keys for one command.
    pub ttl_ms: u64,
    /// The key of a single-key lease.
    pub key: Option<Key>,
    /// The user who granted it, if authentication was enabled. Other users may use it only if they share leases.
    /// Encoded after the other fields, and only from [`Level::USERS`] on.
    #[serde(skip)]
    pub owner: Option<String>,
}

impl Lease {
    /// Whether the lease has ended, and only remains until its keys are deleted.
    pub(crate) fn is_ending(&self) -> bool {
        self.ttl_ms == 0
    }

    pub(in crate::state) fn encode(&self) -> Bytes {
        let plain = postcard::to_vec(self).expect("plain data is always serialized");
        match &self.owner {
            Some(owner) => {
                postcard::serialize_with_flavor(owner, plain).expect("plain data is always serialized").into()
            }
            None => plain.into(),
        }
    }

    pub(in crate::state) fn decode(value: &[u8]) -> Result<Self, Error> {
        let corrupt = |error| Error::Damaged(format!("a lease: {error}"));
        let (lease, rest) = binary::decode_prefix::<Self>(value).map_err(corrupt)?;
        let owner = (!rest.is_empty()).then(|| binary::decode(rest)).transpose().map_err(corrupt)?;
        Ok(Self { owner, ..lease })
    }
}

/// Reads a lease at an internal revision.
fn stored(internal: &RecordSpace, lease: LeaseId, at: InternalRevision) -> Result<Option<Lease>, Error> {
    internal::get(internal, InternalKey::Lease(lease), at)?.map(|value| Lease::decode(&value)).transpose()
}

/// The leases and their keys at one revision, for authorizing a transaction.
pub(in crate::state) struct LeaseState<'a> {
    pub(in crate::state) store: &'a Store,
    pub(in crate::state) revision: Revision,
    pub(in crate::state) internal_revision: InternalRevision,
}

impl LeaseState<'_> {
    /// Up to `limit` keys of a lease, in the order in which a revocation deletes them.
    pub(in crate::state) fn first_keys(&self, id: LeaseId, limit: usize) -> Result<Vec<Bytes>, Error> {
        let Some(lease) = stored(&self.store.internal, id, self.internal_revision)? else { return Ok(Vec::new()) };
        keys_of(&self.store.internal, id, &lease, self.internal_revision, limit)
    }
}

impl LeaseLookup for LeaseState<'_> {
    fn owner(&self, lease: LeaseId) -> Result<Option<String>, Error> {
        Ok(stored(&self.store.internal, lease, self.internal_revision)?.and_then(|lease| lease.owner))
    }

    fn keys(&self, id: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        let keys = self.first_keys(id, KEYS_AT_ONCE + 1)?;
        Ok((keys.len() <= KEYS_AT_ONCE).then_some(keys))
    }

    fn lease_of(&self, key: &[u8]) -> Result<Option<LeaseId>, Error> {
        Ok(self.store.users.find(key, self.revision)?.map(|live| live.meta.lease))
    }
}

/// Collects a transaction's changes to leases while it is executed.
pub(in crate::state) struct LeaseChanges<'a> {
    internal: &'a RecordSpace,
    internal_revision: InternalRevision,
    /// False below [`Level::LEASES`], where a lease id is only a number.
    has_leases: bool,
    /// The owner of the leases that the transaction grants.
    owner: Option<String>,
    /// Whether a put with a TTL renews the key's lease even if another user owns it, as below [`Level::CHECKED_APPLY`].
    renews_any_owner: bool,
    /// Whether comparisons order lease ids as signed numbers, as etcd does. From [`Level::CHECKED_APPLY`] on.
    pub(in crate::state) has_signed_ids: bool,
    /// The keys that one command deletes of a lease that is revoked in parts.
    part_keys: usize,
    /// The leases that the transaction grants, renews or revokes.
    changed: BTreeMap<LeaseId, Option<Lease>>,
    /// The previous leases of the keys that the transaction changes.
    before: BTreeMap<Bytes, LeaseId>,
    counts: LeaseCounts,
}

impl<'a> LeaseChanges<'a> {
    pub(in crate::state) fn new(store: &'a Store, applied: &Applied) -> Self {
        Self {
            internal: &store.internal,
            internal_revision: applied.internal.turn,
            has_leases: applied.level >= Level::LEASES,
            owner: None,
            renews_any_owner: applied.level < Level::CHECKED_APPLY,
            has_signed_ids: applied.level >= Level::CHECKED_APPLY,
            part_keys: if applied.level >= Level::SMALL_REVOCATIONS { PART_KEYS } else { KEYS_AT_ONCE },
            changed: BTreeMap::new(),
            before: BTreeMap::new(),
            counts: LeaseCounts::default(),
        }
    }

    /// Makes the caller the owner of leases granted from now on, if authentication is enabled.
    pub(in crate::state) fn set_owner(&mut self, principal: &Principal, applied: &Applied) {
        if let Some(name) = principal.user()
            && applied.users.auth_enabled()
        {
            self.owner = Some(name.to_owned());
        }
    }

    /// Records the current lease of a key. Call it once, before the transaction changes the key.
    pub(in crate::state) fn replaces(&mut self, key: &Bytes, lease: LeaseId) {
        if lease != LeaseId::ZERO {
            self.before.insert(key.clone(), lease);
        }
    }

    /// Rejects attaching a key to a lease that is missing or belongs to another key.
    pub(in crate::state) fn check(&self, key: &Key, lease: LeaseId) -> Result<(), TxnAbort> {
        if !self.has_leases || lease == LeaseId::ZERO {
            return Ok(());
        }
        let found = self.find(lease)?.filter(|found| !found.is_ending());
        match found.ok_or(Rejection::NoSuchLease { lease })?.key {
            Some(other) if other != *key => Err(Rejection::LeaseOfKey { lease, key: other }.into()),
            _ => Ok(()),
        }
    }

    pub(in crate::state) fn grant(&mut self, lease: LeaseId, ttl_ms: u64, key: Option<Key>) -> Result<(), TxnAbort> {
        if lease == LeaseId::ZERO || ttl_ms == 0 {
            return Err(Rejection::Malformed("the id and the TTL of a lease must not be zero".to_owned()).into());
        }
        // An id that this transaction has revoked can't be granted again: a key could belong to the old or the new
        // lease.
        if self.changed.contains_key(&lease) || self.stored(lease)?.is_some() {
            return Err(Rejection::LeaseExists { lease }.into());
        }
        self.changed.insert(lease, Some(Lease { ttl_ms, key, owner: self.owner.clone() }));
        self.counts.grants += 1;
        Ok(())
    }

    /// The lease for a put with a TTL. Renews the key's `current` lease if that is its single-key lease, and otherwise
    /// grants one with `id`.
    pub(in crate::state) fn renew(
        &mut self,
        key: &Key,
        current: LeaseId,
        id: LeaseId,
        ttl_ms: u64,
    ) -> Result<LeaseId, TxnAbort> {
        let own = if current == LeaseId::ZERO { None } else { self.find(current)? };
        let own = own.filter(|own| self.renews_any_owner || own.owner == self.owner);
        if let Some(own) = own.filter(|own| own.key.as_ref() == Some(key) && ttl_ms > 0) {
            self.changed.insert(current, Some(Lease { ttl_ms, ..own }));
            return Ok(current);
        }
        self.grant(id, ttl_ms, Some(key.clone()))?;
        Ok(id)
    }

    /// Writes a lease again, so that the leader restarts its TTL.
    pub(in crate::state) fn restart(&mut self, id: LeaseId, lease: Lease) {
        self.changed.insert(id, Some(lease));
    }

    pub(in crate::state) fn find(&self, lease: LeaseId) -> Result<Option<Lease>, Error> {
        match self.changed.get(&lease) {
            Some(lease) => Ok(lease.clone()),
            None => self.stored(lease),
        }
    }

    fn stored(&self, lease: LeaseId) -> Result<Option<Lease>, Error> {
        stored(self.internal, lease, self.internal_revision)
    }

    /// The changes to internal records that follow from the transaction's `changes`, and the counts for the metrics.
    pub(in crate::state) fn finish(
        mut self,
        changes: &BTreeMap<Bytes, Change>,
    ) -> Result<(InternalChanges, LeaseCounts), Error> {
        let mut internal = InternalChanges::default();
        if !self.has_leases {
            return Ok((internal, self.counts));
        }
        for (key, change) in changes {
            let before = self.before.get(key).copied().unwrap_or_default();
            let now = if let Change::Put { lease, .. } = change { *lease } else { LeaseId::ZERO };
            if before == now {
                continue;
            }
            if before != LeaseId::ZERO {
                match self.stored(before)? {
                    // A single-key lease ends when its key is detached.
                    Some(Lease { key: Some(_), .. }) => drop(self.changed.insert(before, None)),
                    Some(_) => internal.set(attached(before, key), None),
                    None => {}
                }
            }
            if now != LeaseId::ZERO && self.find(now)?.is_some_and(|lease| lease.key.is_none()) {
                internal.set(attached(now, key), Some(key.clone()));
            }
        }
        for (id, lease) in &self.changed {
            // A single-key lease exists only while its key is attached to it.
            let is_attached =
                |key: &Key| matches!(changes.get(key.as_ref()), Some(Change::Put { lease, .. }) if lease == id);
            let remaining = lease.as_ref().filter(|lease| lease.key.as_ref().is_none_or(is_attached));
            self.counts.revocations += u64::from(remaining.is_none());
            match remaining {
                Some(lease) => internal.set(InternalKey::Lease(*id), Some(lease.encode())),
                None => internal.set(InternalKey::Lease(*id), None),
            }
        }
        Ok((internal, self.counts))
    }
}

pub(in crate::state) fn attached(lease: LeaseId, key: &[u8]) -> InternalKey<'static> {
    InternalKey::Attached(lease, xxh3_128(key))
}

/// Up to `limit` keys that are attached to a lease at an internal revision.
fn keys_of(
    space: &RecordSpace,
    id: LeaseId,
    lease: &Lease,
    at: InternalRevision,
    limit: usize,
) -> Result<Vec<Bytes>, Error> {
    if let Some(key) = &lease.key {
        return Ok(vec![key.as_bytes().clone()]);
    }
    Ok(internal::page(space, &attached_prefix(id), None, at, limit)?.into_iter().map(|(_, key)| key).collect())
}

/// The prefix of the records that attach keys to a lease.
fn attached_prefix(id: LeaseId) -> Vec<u8> {
    let first = InternalKey::Attached(id, 0).encode();
    first[..first.len() - size_of::<u128>()].to_vec()
}

impl Txn {
    /// Whether the transaction grants a lease, or puts a key with a TTL.
    pub(crate) fn may_grant_lease(&self) -> bool {
        self.has(&|op| matches!(op, TxnOp::Grant { .. } | TxnOp::PutFor { .. }))
    }
}

impl StateView {
    /// The lease with this id, if it exists.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn lease(&self, id: LeaseId) -> Result<Option<Lease>, Error> {
        stored(&self.store.internal, id, self.internal_revision)
    }

    /// Up to `limit` keys of a lease, sorted. If it has more, the selection is arbitrary. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub(crate) fn lease_keys(&self, id: LeaseId, lease: &Lease, limit: usize) -> Result<Vec<Key>, Error> {
        let mut keys = keys_of(&self.store.internal, id, lease, self.internal_revision, limit)?;
        keys.sort_unstable();
        keys.into_iter().map(stored_key).collect()
    }

    /// Up to `limit` leases with ids above `after`, in order. Blocks on the disk.
    ///
    /// # Errors
    /// The local disk failed.
    pub fn leases(&self, after: LeaseId, limit: usize) -> Result<Vec<(LeaseId, Lease)>, Error> {
        Ok(self.numbered_leases(after, limit)?.into_iter().map(|(id, lease, _)| (id, lease)).collect())
    }

    /// Like [`Self::leases`], each with a number that orders leases by the time of their grant.
    pub(crate) fn numbered_leases(&self, after: LeaseId, limit: usize) -> Result<Vec<(LeaseId, Lease, u64)>, Error> {
        let space = &self.store.internal;
        let after = Some(InternalKey::Lease(after));
        let found = internal::dated_page(space, &[internal_keys::LEASE], after, self.internal_revision, limit)?;
        found.into_iter().map(|(key, lease, at)| Ok((lease_id(&key)?, Lease::decode(&lease)?, at.get()))).collect()
    }
}

/// The number of leases at an internal revision. Reads all their keys.
pub(in crate::state) fn count(space: &RecordSpace, at: InternalRevision) -> Result<u64, Error> {
    Ok(internal::count_up_to(space, &[internal_keys::LEASE], at, usize::MAX)? as u64)
}

/// The leases that were granted, renewed or ended after `after`, up to and including `to`. The newest state of each is
/// always included.
pub(in crate::state) fn changes(
    store: &Store,
    after: InternalRevision,
    to: InternalRevision,
) -> Result<Vec<(LeaseId, Option<Lease>)>, Error> {
    let changed = internal::changes(&store.internal, internal_keys::LEASE, after, to)?;
    let lease = |change| match change {
        Change::Put { value, .. } => Lease::decode(&value).map(Some),
        Change::Delete => Ok(None),
    };
    changed.into_iter().map(|record| Ok((lease_id(record.key.as_bytes())?, lease(record.change)?))).collect()
}

/// The id in the key of a lease's record.
fn lease_id(key: &[u8]) -> Result<LeaseId, Error> {
    let id = key[1..].try_into().map(u64::from_be_bytes);
    id.map(LeaseId::new).map_err(|_| Error::Damaged(format!("the key of a lease: {}", key.escape_ascii())))
}
