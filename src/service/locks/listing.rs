//! Lists the locks and elections under a prefix, with their holders and waiters.
//!
//! Locks are not registered anywhere: a lock exists while it has claims. The claims of a small range are found by
//! reading its keys, and those of a large range through the leases, if these have few keys. Otherwise a page covers a
//! part of the range. The work for a page is bounded in all three cases.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{LockError, LockService, each_direct_key, is_claim, read_failed};
use crate::node::WriteError;
use crate::service::{Freshness, Request, ServiceError};
use crate::state::{Permission, RangeRead, Record, Rejection, StateView};
use crate::types::limits::TXN_KEYS_MAX;
use crate::types::{Key, KeyRange, LeaseId, Revision};

/// The most rows that are read in search of claims, and the most leases and leased keys that are read instead.
const ROWS_MAX: usize = 20_000;
const LEASED_MAX: usize = 10_000;

/// The most waiters that are listed for a lock.
const WAITERS_LISTED_MAX: usize = 10;

/// The longest value that is listed.
const VALUE_BYTES_MAX: u64 = 1_024;

/// A page ends once its claims have this many bytes, with [`CLAIM_OVERHEAD_BYTES`] for each.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;
const CLAIM_OVERHEAD_BYTES: usize = 256;

/// One page of a listing of locks.
pub(crate) struct ListLocks {
    /// The range of a prefix. A lock is listed if all its keys have that prefix.
    pub(crate) prefix: KeyRange,
    /// The part of `prefix` that earlier pages have not covered.
    pub(crate) rest: KeyRange,
    pub(crate) limit: usize,
}

/// The claim of a holder or a waiter.
pub(crate) struct ListedClaim {
    pub(crate) key: Key,
    pub(crate) lease: LeaseId,
    pub(crate) token: Revision,
    /// The claim's value; `None` if it is too long to be listed.
    pub(crate) value: Option<Bytes>,
    pub(crate) value_bytes: u64,
    pub(crate) ttl: Duration,
    /// The remaining TTL of the claim's lease; `None` if the leader did not report it.
    pub(crate) left: Option<Duration>,
}

/// A lock that is held.
pub(crate) struct ListedLock {
    pub(crate) name: Bytes,
    pub(crate) holder: ListedClaim,
    /// The first waiters, in queue order.
    pub(crate) waiters: Vec<ListedClaim>,
    pub(crate) waiter_count: u64,
}

/// Locks in the order of their holders' keys.
pub(crate) struct LockPage {
    pub(crate) revision: Revision,
    pub(crate) locks: Vec<ListedLock>,
    /// The key from which the next page searches; `None` on the last page.
    pub(crate) next: Option<Bytes>,
}

/// The front of a lock's queue. It is empty if nobody holds the lock.
#[derive(Default)]
struct Queue {
    claims: Vec<Record>,
    len: usize,
}

/// The name of the lock, if a key with this lease is a claim.
fn lock_name(key: &[u8], lease: LeaseId) -> Option<&[u8]> {
    if lease == LeaseId::ZERO {
        return None;
    }
    key.strip_suffix(lease.to_hex().as_bytes())?.strip_suffix(b"/")
}

/// All claims in a range, sorted; `None` if there are too many leases or leased keys.
fn claims_of_leases(view: &StateView, range: &KeyRange) -> Result<Option<Vec<(Key, LeaseId)>>, LockError> {
    let leases = view.leases(LeaseId::ZERO, LEASED_MAX).map_err(read_failed)?;
    let mut examined = leases.len();
    let mut claims = Vec::new();
    for (id, lease) in leases {
        if examined >= LEASED_MAX {
            break;
        }
        let keys = view.lease_keys(id, &lease, LEASED_MAX - examined).map_err(read_failed)?;
        examined += keys.len();
        let is_wanted = |key: &Key| range.contains(key.as_bytes()) && lock_name(key.as_bytes(), id).is_some();
        claims.extend(keys.into_iter().filter(is_wanted).map(|key| (key, id)));
    }
    claims.sort_unstable();
    Ok((examined < LEASED_MAX).then_some(claims))
}

/// The queue of a lock. Adds the keys that it reads to `examined`.
fn queue_of(view: &StateView, name: &[u8], examined: &mut usize) -> Result<Queue, LockError> {
    let mut keys = Vec::new();
    match each_direct_key(view, name, |record| keys.push(record)) {
        // No client can acquire a lock with this many keys under its name, so treat it as not held.
        Err(LockError::Service(ServiceError::Write(WriteError::Rejected(Rejection::TooManyKeys { .. })))) => {
            *examined += TXN_KEYS_MAX;
            return Ok(Queue::default());
        }
        visited => visited?,
    }
    *examined += keys.len();
    // The sort is stable, so claims of one revision stay in the order of their keys.
    keys.sort_by_key(|record| record.meta.create_revision);
    if !keys.first().is_some_and(is_claim) {
        return Ok(Queue::default());
    }
    keys.retain(is_claim);
    Ok(Queue { len: keys.len(), claims: keys.into_iter().take(1 + WAITERS_LISTED_MAX).collect() })
}

fn listed(view: &StateView, Record { key, meta, .. }: &Record) -> Result<ListedClaim, LockError> {
    let (value_bytes, value) = view.short_value(key, VALUE_BYTES_MAX).map_err(read_failed)?.unwrap_or_default();
    let ttl = Duration::from_millis(view.lease(meta.lease).map_err(read_failed)?.map_or(0, |lease| lease.ttl_ms));
    let key = key.clone();
    let lease = meta.lease;
    let token = meta.create_revision;
    Ok(ListedClaim { key, lease, token, value, value_bytes, ttl, left: None })
}

/// Reads one page, without the remaining times. Blocks on the disk.
fn read_page(view: &StateView, list: &ListLocks) -> Result<LockPage, LockError> {
    let read = RangeRead::keys(list.rest.clone());
    let scanned = view.filtered(&read, ROWS_MAX, |_, _| 0, |key, meta| lock_name(key, meta.lease).is_some());
    let scanned = scanned.map_err(read_failed)?;
    let mut next = scanned.rest.map(|rest| rest.start().clone());
    let mut claims: Vec<_> = scanned.records.into_iter().map(|record| (record.key, record.meta.lease)).collect();
    if next.is_some()
        && let Some(all) = claims_of_leases(view, &list.rest)?
    {
        claims = all;
        next = None;
    }
    let mut locks = Vec::new();
    let mut queues = BTreeMap::new();
    let mut examined = 0;
    let mut bytes = 0;
    for (key, lease) in &claims {
        // Skip a lock if the requested prefix covers only some of its claims: the caller may not be authorized to read
        // the others.
        let name = lock_name(key.as_bytes(), *lease).filter(|name| name.len() + 1 >= list.prefix.start().len());
        let Some(name) = name else { continue };
        if !queues.contains_key(name) && examined < TXN_KEYS_MAX {
            queues.insert(name, queue_of(view, name, &mut examined)?);
        }
        let queue = queues.get(name);
        if queue.is_some_and(|queue| queue.claims.first().is_none_or(|holder| holder.key != *key)) {
            continue;
        }
        let Some(queue) = queue.filter(|_| locks.len() < list.limit && bytes < PAGE_BYTES_MAX) else {
            next = Some(key.as_bytes().clone());
            break;
        };
        let mut waiters = queue.claims.iter().map(|claim| listed(view, claim)).collect::<Result<Vec<_>, _>>()?;
        for claim in &waiters {
            bytes += CLAIM_OVERHEAD_BYTES + claim.key.as_bytes().len() + claim.value.as_ref().map_or(0, Bytes::len);
        }
        let name = Bytes::copy_from_slice(name);
        let holder = waiters.remove(0);
        locks.push(ListedLock { name, holder, waiters, waiter_count: queue.len as u64 - 1 });
    }
    Ok(LockPage { revision: view.revision(), locks, next })
}

impl LockService {
    /// One page of the locks under a prefix. Permission to read a key includes the remaining time of its lease.
    pub(crate) async fn list(&self, request: Request<ListLocks>) -> Result<LockPage, LockError> {
        let Request { caller, deadline, operation: list } = request;
        let request = Request { caller, deadline, operation: Freshness::default() };
        let view = self.context.read(request, Some((&[Permission::Read], (&list.prefix).into()))).await?.view;
        let mut page = self.context.scan(Some(deadline), move || read_page(&view, &list)).await?;
        let mut claims: Vec<&mut ListedClaim> = Vec::new();
        for lock in &mut page.locks {
            claims.push(&mut lock.holder);
            claims.extend(&mut lock.waiters);
        }
        let leases: Vec<LeaseId> = claims.iter().map(|claim| claim.lease).collect();
        let times = self.context.node.peer_queries().map_err(read_failed)?.lease_times(&leases, deadline).await;
        for claim in claims {
            claim.left = times.get(&claim.lease).copied();
        }
        Ok(page)
    }
}
