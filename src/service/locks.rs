//! Locks and elections, granted in arrival order.
//!
//! The key layout is etcd's: a contender puts the *claim* `<name>/<lease in hexadecimal>`, and holds the lock once no
//! older claim exists. The claim's create revision is the fencing token, which grows with each holder. Keys with a
//! further `/` belong to other locks, and are ignored.
//!
//! In the order of writes, a lock never has two holders. Their actions elsewhere can still overlap, because a lease can
//! expire while its holder is paused. The fencing token guards against that.
//!
//! The `lock` permission discloses only the caller's own claim. Reading the holder needs the `read` permission.
//!
//! An observer of an election gets each leader, and each value that a leader publishes, in order. If the history is
//! compacted before it was read, the observer continues with the current leader.

pub(super) mod listing;
mod waiting;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::keys::KeyService;
use super::stream_access::StreamAccess;
use super::watch::WatchService;
use super::{Caller, Freshness, Request, ServiceError, TIMEOUT_MAX, Watch, WatchStatus, WatchUpdate, Watcher, Write};
use crate::clock::{self, Instant};
use crate::node::{Consistency, ReadError, WatchError, WatchSpec, WriteError};
use crate::state::{
    Compare, CompareOperator, CompareTarget, Denial, KeySpan, OpReply, Permission, Record, Rejection, StateView, Txn,
    TxnOp, TxnReply,
};
use crate::types::limits::TXN_KEYS_MAX;
use crate::types::units::format_duration;
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector};

/// A lease that a waiting request has created is renewed this many times per TTL.
const RENEWALS_PER_TTL: u32 = 3;

/// How long a read or write may take beyond the time that the request waits for the lock.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A request for a lock.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) caller: Caller,
    pub(crate) name: Bytes,
    /// The value of a candidate in an election. `None` leaves the value of an existing claim unchanged.
    pub(crate) value: Option<Bytes>,
    pub(crate) lease: LeaseId,
    /// The TTL of the lease, if this request creates it for the claim alone, and renews it while it waits.
    pub(crate) ttl: Option<Duration>,
    /// The TTL of the lease, if this request grants it as an ordinary lease. It is granted only together with the
    /// claim.
    pub(crate) grant: Option<Duration>,
    /// How long to wait for the lock.
    pub(crate) wait: Duration,
    /// Ends the wait.
    pub(crate) closing: CancellationToken,
}

/// A lock that is held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HeldLock {
    pub(crate) key: Key,
    pub(crate) lease: LeaseId,
    pub(crate) value: Bytes,
    /// The fencing token.
    pub(crate) token: Revision,
    pub(crate) mod_revision: Revision,
    pub(crate) version: u64,
}

/// Why a lock is not held.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    #[error("another client holds the lock, and did not release it within {}", format_duration(*.0))]
    Taken(Duration),
    #[error("the name is too long for a lock: {0}")]
    Name(String),
    /// A key under the lock's name is not a claim. `key` is only the lock's prefix if the caller may not read the key.
    #[error("a key that begins with '{key}' is under the name of this lock but is not a lock key; choose another name")]
    Mixed { key: Key },
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl From<WriteError> for LockError {
    fn from(error: WriteError) -> Self {
        Self::Service(error.into())
    }
}

/// The prefix of all claims to a lock.
fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

fn key_of(name: &[u8], lease: LeaseId) -> Result<Key, LockError> {
    Key::new([&prefix_of(name)[..], lease.to_hex().as_bytes()].concat())
        .map_err(|error| LockError::Name(error.to_string()))
}

/// Whether a key is a claim that lost its lease. Stored data has these from mirrors below format level 9, and
/// from `restore --prefix` of earlier releases. Such a claim has no holder and never expires, so it must not block the lock.
fn is_orphaned_claim(name: &[u8], key: &[u8], lease: LeaseId) -> bool {
    // A random lease id has 10 to 16 hexadecimal digits. A shorter suffix is more likely a client's own key.
    let is_id =
        |id: &[u8]| (10..=16).contains(&id.len()) && id.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    lease == LeaseId::ZERO && key.get(name.len() + 1..).is_some_and(is_id)
}

fn held(record: Record) -> HeldLock {
    let Record { key, value, meta } = record;
    HeldLock {
        key,
        lease: meta.lease,
        value,
        token: meta.create_revision,
        mod_revision: meta.mod_revision,
        version: meta.version,
    }
}

fn range_of(name: &[u8]) -> Result<KeyRange, LockError> {
    KeyRange::prefix(prefix_of(name)).map_err(|error| LockError::Name(error.to_string()))
}

fn is_claim(record: &Record) -> bool {
    record.meta.lease.is_claim(record.key.as_ref())
}

fn read_failed(error: impl Into<ReadError>) -> LockError {
    ServiceError::Read(error.into()).into()
}

/// Visits the keys directly under a lock's name, without their values and without orphaned claims. Blocks on the disk.
fn each_direct_key(view: &StateView, name: &[u8], mut visit: impl FnMut(Record)) -> Result<(), LockError> {
    let unless_orphaned = |record: Record| {
        if !is_orphaned_claim(name, record.key.as_ref(), record.meta.lease) {
            visit(record);
        }
    };
    match view.each_child(&range_of(name)?, TXN_KEYS_MAX, unless_orphaned).map_err(read_failed)? {
        true => Ok(()),
        false => Err(WriteError::Rejected(Rejection::TooManyKeys { limit: TXN_KEYS_MAX as u64 }).into()),
    }
}

/// The position of a claim in the queue of its lock.
enum Position {
    Holding(HeldLock),
    /// Directly after the claim with this key.
    After(Key),
    /// After a key that is not a claim, and so will never be released.
    Blocked(Key),
}

/// Where a claim is in the queue. Fails if the claim is gone. Blocks on the disk.
fn position(view: &StateView, name: &[u8], own: &HeldLock) -> Result<Position, LockError> {
    let current = view.get(&own.key).map_err(read_failed)?.map(held);
    let Some(current) = current.filter(|current| (current.token, current.lease) == (own.token, own.lease)) else {
        if view.lease(own.lease).map_err(read_failed)?.is_none() {
            return Err(WriteError::Rejected(Rejection::NoSuchLease { lease: own.lease }).into());
        }
        let detail = "the lock's key was deleted while this request waited; request the lock again";
        return Err(WriteError::Rejected(Denial::Conflict(detail.to_owned()).into()).into());
    };
    let mut previous = None::<Record>;
    let mut foreign = None;
    each_direct_key(view, name, |record| {
        // One transaction can create several claims. They are ordered by key, which is also the order of this scan.
        let created = record.meta.create_revision;
        let is_earlier = (created, &record.key) < (own.token, &own.key);
        if is_earlier && !is_claim(&record) {
            foreign = Some(record.key);
        } else if is_earlier && previous.as_ref().is_none_or(|other| other.meta.create_revision <= created) {
            previous = Some(record);
        }
    })?;
    let previous = previous.map(|record| Position::After(record.key));
    Ok(foreign.map(Position::Blocked).or(previous).unwrap_or(Position::Holding(current)))
}

/// The holder of a lock. Blocks on the disk.
fn holder(view: &StateView, name: &[u8]) -> Result<Option<HeldLock>, LockError> {
    let mut first = None::<Record>;
    each_direct_key(view, name, |record| {
        if first.as_ref().is_none_or(|first| record.meta.create_revision < first.meta.create_revision) {
            first = Some(record);
        }
    })?;
    let Some(first) = first.filter(is_claim) else { return Ok(None) };
    Ok(view.get(&first.key).map_err(read_failed)?.map(held))
}

/// The operations on locks and elections.
pub(crate) struct LockService {
    pub(super) context: Arc<Context>,
    pub(super) keys: Arc<KeyService>,
    pub(super) watches: Arc<WatchService>,
}

impl LockService {
    async fn write_txn(&self, caller: &Caller, txn: Txn, deadline: Instant) -> Result<TxnReply, ServiceError> {
        let operation = Write { txn, bytes: 0, offsite: false, idempotency_key: None };
        self.keys.write(Request { caller: caller.clone(), deadline, operation }).await
    }

    /// Acquires a lock, after all earlier contenders have released it.
    pub(crate) async fn lock(&self, claim: Claim) -> Result<HeldLock, LockError> {
        let _permit = self.context.client_memory.lock_wait().map_err(ServiceError::from)?;
        let until = clock::now() + claim.wait;
        // If a withdrawal below fails, the claim ends with its lease.
        let own = match self.enqueue(&claim, until + STEP_TIMEOUT).await {
            Ok(own) => own,
            Err(error) => {
                if claim.ttl.is_some() {
                    let _ = self.unlock(&claim.caller, &claim.name, claim.lease).await;
                }
                return Err(error);
            }
        };
        let mut has_waited = false;
        let outcome = Box::pin(self.wait_for_lock(&claim, &own, until, &mut has_waited)).await;
        // A client with its own lease keeps its position, unless it can never get the lock. A holder keeps its lock.
        let is_forbidden = || !self.is_authorized(&claim, Permission::Lock, &own.key);
        let is_final = |error: &LockError| {
            claim.ttl.is_some() || matches!(error, LockError::Mixed { .. }) || (has_waited && is_forbidden())
        };
        if outcome.as_ref().is_err_and(is_final) {
            // Runs as the system, because the caller may have lost the permission. A claim that stayed would block
            // every later contender.
            let delete = TxnOp::Delete { selector: Selector::Key(own.key.clone()) };
            let txn = Txn { compares: vec![created_at(&own.key, own.token)], success: vec![delete], ..Txn::default() };
            let _ = self.write_txn(&Caller::SYSTEM, txn, clock::now() + STEP_TIMEOUT).await;
        }
        outcome
    }

    fn is_authorized(&self, claim: &Claim, permission: Permission, key: &Key) -> bool {
        self.context.node.users().check(&claim.caller.principal, permission, KeySpan::one(key.as_ref())).is_ok()
    }

    /// Puts the claim into the queue. An existing claim keeps its position and token, and takes the new value.
    async fn enqueue(&self, claim: &Claim, deadline: Instant) -> Result<HeldLock, LockError> {
        let key = key_of(&claim.name, claim.lease)?;
        let mut created = Revision::ZERO;
        // Repeats only if the claim is deleted or created again between two steps. The deadline ends it.
        loop {
            if let Some(own) = self.put_claim(claim, &key, created, deadline).await? {
                return Ok(own);
            }
            let view = self.view_for_claim(claim, &key, deadline).await?;
            let key = key.clone();
            let existing = self.context.scan(Some(deadline), move || view.get(&key).map_err(read_failed)).await?;
            created = match existing.map(held) {
                None => Revision::ZERO,
                Some(own) if own.lease != claim.lease => return Err(self.foreign_key(claim, own.key)),
                Some(own) if claim.value.as_ref().is_none_or(|value| *value == own.value) => return Ok(own),
                Some(own) => own.token,
            };
        }
    }

    /// Puts the claim if its key's create revision is `created` (zero: the key is absent). Otherwise returns `None`.
    async fn put_claim(
        &self,
        claim: &Claim,
        key: &Key,
        created: Revision,
        deadline: Instant,
    ) -> Result<Option<HeldLock>, LockError> {
        let value = claim.value.clone().unwrap_or_default();
        let lease = claim.lease;
        let grant = claim.grant.filter(|_| created == Revision::ZERO);
        let grant = grant.map(|ttl| TxnOp::Grant { lease, ttl_ms: ttl.as_millis() as u64 });
        let put = match claim.ttl {
            Some(ttl) => {
                TxnOp::PutFor { key: key.clone(), value: value.clone(), lease, ttl_ms: ttl.as_millis() as u64 }
            }
            None => TxnOp::Put { key: key.clone(), value: value.clone(), lease },
        };
        let compares = vec![created_at(key, created)];
        let success = grant.into_iter().chain([put]).collect();
        let mut reply = self.write_txn(&claim.caller, Txn { compares, success, failure: Vec::new() }, deadline).await?;
        match reply.responses.pop() {
            None => Ok(None),
            Some(OpReply::Put { key, meta }) => Ok(Some(held(Record { key, value, meta }))),
            Some(_) => Err(unexpected()),
        }
    }

    /// A linearizable view, for a caller with the `lock` permission on the key of the claim.
    async fn view_for_claim(&self, claim: &Claim, key: &Key, deadline: Instant) -> Result<StateView, ServiceError> {
        let request = Request { caller: claim.caller.clone(), deadline, operation: Freshness::default() };
        Ok(self.context.read(request, Some((&[Permission::Lock], KeySpan::one(key.as_ref())))).await?.view)
    }

    /// Removes the value of a claim that another user may have written: any user can use a lease without an owner.
    fn redact(&self, claim: &Claim, view: &StateView, lock: HeldLock) -> Result<HeldLock, LockError> {
        let is_readable = || self.is_authorized(claim, Permission::Read, &lock.key);
        if lock.value.is_empty() || claim.value.as_ref() == Some(&lock.value) || is_readable() {
            return Ok(lock);
        }
        let owner = view.lease(lock.lease).map_err(read_failed)?.and_then(|lease| lease.owner);
        let is_own = owner.is_some_and(|owner| claim.caller.principal.user() == Some(&owner));
        Ok(if is_own { lock } else { HeldLock { value: Bytes::new(), ..lock } })
    }

    fn foreign_key(&self, claim: &Claim, key: Key) -> LockError {
        let may_read = self.context.check(&claim.caller, &[Permission::Read], KeySpan::one(key.as_ref())).is_ok();
        let shown = if may_read { key.into_bytes() } else { prefix_of(&claim.name) };
        Key::new(shown).map_or_else(|_| unexpected(), |key| LockError::Mixed { key })
    }

    async fn wait_for_lock(
        &self,
        claim: &Claim,
        own: &HeldLock,
        until: Instant,
        has_waited: &mut bool,
    ) -> Result<HeldLock, LockError> {
        let caller = &claim.caller;
        let deadline = until + STEP_TIMEOUT;
        let mut access =
            StreamAccess::new(&self.context.node, caller.clone(), &[Permission::Lock], Selector::Key(own.key.clone()));
        // One future for the whole wait, so that a moving queue does not postpone the renewals.
        let mut renewing = pin!(self.renew_while_waiting(claim));
        loop {
            let view = self.view_for_claim(claim, &own.key, deadline).await?;
            let revision = view.revision();
            let name = claim.name.clone();
            let claimed = own.clone();
            let find = move || position(&view, &name, &claimed).map(|position| (position, view));
            let previous = match self.context.scan(Some(deadline), find).await? {
                (Position::Holding(lock), view) => return self.redact(claim, &view, lock),
                (Position::After(key), _) => key,
                (Position::Blocked(key), _) => return Err(self.foreign_key(claim, key)),
            };
            *has_waited = true;
            tokio::select! {
                biased;
                () = claim.closing.cancelled() => return Err(WriteError::NotReady("it is stopping".into()).into()),
                deleted = self.wait_until_deleted(previous, revision) => deleted?,
                deleted = self.wait_until_deleted(own.key.clone(), revision) => deleted?,
                () = tokio::time::sleep_until(until) => return Err(LockError::Taken(claim.wait)),
                // A member that is cut off from the leader would not learn of a release.
                () = self.context.node.cut_off() => return Err(WriteError::NoLeader.into()),
                error = &mut renewing => return Err(error.into()),
                error = access.revoked() => return Err(error.into()),
            }
        }
    }

    /// Returns once a key may have been deleted after a revision.
    async fn wait_until_deleted(&self, key: Key, after: Revision) -> Result<(), LockError> {
        let spec = WatchSpec { selector: Selector::Key(key), behind: after, previous: false, deletes: Some(true) };
        let mut watcher = self.context.node.watch(spec).map_err(ServiceError::Read)?;
        match watcher.next().await {
            Ok(_) | Err(WatchError::Compacted { .. }) => Ok(()),
            Err(WatchError::Failed(error)) => Err(ServiceError::Read(error).into()),
        }
    }

    /// Renews a lease that the request has created, which the client does not know yet. Returns once the lease is gone.
    async fn renew_while_waiting(&self, claim: &Claim) -> WriteError {
        let Some(ttl) = claim.ttl else { return std::future::pending().await };
        loop {
            tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
            if let Err(error @ WriteError::Rejected(_)) =
                self.context.node.keep_lease_alive(claim.lease, clock::now() + ttl).await
            {
                return error;
            }
        }
    }

    /// Releases a lock, or leaves its queue. Returns the revision, or `None` if there was no claim.
    pub(crate) async fn unlock(
        &self,
        caller: &Caller,
        name: &[u8],
        lease: LeaseId,
    ) -> Result<Option<Revision>, LockError> {
        let delete = TxnOp::Delete { selector: Selector::Key(key_of(name, lease)?) };
        let txn = Txn { success: vec![delete], ..Txn::default() };
        let reply = self.write_txn(caller, txn, clock::now() + STEP_TIMEOUT).await?;
        Ok(matches!(reply.responses[..], [OpReply::Delete { deleted: 1 }]).then_some(reply.revision))
    }

    /// The holder of a lock, and the revision that was read.
    pub(crate) async fn holder(
        &self,
        caller: &Caller,
        name: &[u8],
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<(Option<HeldLock>, Revision), LockError> {
        let range = range_of(name)?;
        let request = Request { caller: caller.clone(), deadline, operation: freshness };
        let view = self.context.read(request, Some((&[Permission::Read], (&range).into()))).await?.view;
        let revision = view.revision();
        let name = name.to_vec();
        Ok((self.context.scan(Some(deadline), move || holder(&view, &name)).await?, revision))
    }

    /// Waits for a leader or a value that the observer has not seen. Returns it with the revision that was read.
    pub(crate) async fn next_leader(&self, observer: &mut Observer) -> Result<(HeldLock, Revision), LockError> {
        loop {
            match self.observe_step(observer).await {
                Ok((Some(leader), revision)) if observer.last.as_ref() != Some(&leader) => {
                    observer.last = Some(leader.clone());
                    return Ok((leader, revision));
                }
                Ok(_) => {}
                Err(LockError::Service(ServiceError::Read(ReadError::Compacted { .. }))) => {
                    observer.watcher = None;
                    observer.changed.clear();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The leader after the next change of a claim; at first, the current leader.
    async fn observe_step(&self, observer: &mut Observer) -> Result<(Option<HeldLock>, Revision), LockError> {
        let Observer { caller, name, watcher, changed, .. } = observer;
        let Some(watcher) = watcher else {
            let deadline = self.context.deadline(None);
            let (leader, revision) = self.holder(caller, name, Freshness::default(), deadline).await?;
            let operation = Watch {
                selector: Selector::Range(range_of(name)?),
                permissions: &[Permission::Read],
                after_revision: Some(revision),
                previous: false,
                deletes: None,
                progress: TIMEOUT_MAX,
            };
            let request = Request { caller: caller.clone(), deadline, operation };
            *watcher = Some(self.watches.open(request, CancellationToken::new()).await?);
            return Ok((leader, revision));
        };
        while changed.is_empty() {
            match watcher.next().await.map_err(read_failed)? {
                WatchUpdate::Changes(batch) => {
                    // Keys under nested names belong to other elections.
                    let records = batch.iter().map(|(change, _)| &change.record);
                    let claims = records.filter(|record| !record.key.as_bytes()[name.len() + 1..].contains(&b'/'));
                    let mut revisions: Vec<Revision> = claims.map(|record| record.revision).collect();
                    revisions.dedup();
                    *changed = revisions.into();
                }
                WatchUpdate::Status(WatchStatus::Progress { .. }) => {}
                WatchUpdate::Status(WatchStatus::Compacted { oldest }) => {
                    return Err(read_failed(ReadError::Compacted { requested: oldest, oldest }));
                }
                WatchUpdate::Status(WatchStatus::End { why, .. }) => {
                    self.context.check(caller, &[Permission::Read], (&range_of(name)?).into())?;
                    return Err(read_failed(ReadError::NotReady(why)));
                }
            }
        }
        // This node has applied the change, so a stale read is enough.
        let at_revision = changed.pop_front();
        let freshness = Freshness { consistency: Consistency::Stale, at_revision, ..Freshness::default() };
        self.holder(caller, name, freshness, self.context.deadline(None)).await
    }
}

fn created_at(key: &Key, revision: Revision) -> Compare {
    Compare { key: key.clone(), target: CompareTarget::CreateRevision(revision), operator: CompareOperator::Equal }
}

fn unexpected() -> LockError {
    ServiceError::Internal("the response belongs to another transaction".to_owned()).into()
}

/// The state of one client's watch of an election.
pub(crate) struct Observer {
    caller: Caller,
    name: Bytes,
    /// `None` until the current leader is read.
    watcher: Option<Watcher>,
    /// The revisions that changed a claim, and whose leader was not read yet.
    changed: VecDeque<Revision>,
    last: Option<HeldLock>,
}

impl Observer {
    pub(crate) const fn new(caller: Caller, name: Bytes) -> Self {
        Self { caller, name, watcher: None, changed: VecDeque::new(), last: None }
    }
}
