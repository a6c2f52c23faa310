//! Locks and elections, granted in arrival order.
//!
//! The key layout is etcd's: a contender puts `<name>/<lease in hexadecimal>`, and holds the lock once no older key
//! exists under `<name>/`. The key's create revision is the fencing token, which grows with each holder.
//!
//! In the order of writes, a lock never has two holders. Their actions elsewhere can still overlap, because a lease can
//! expire while its holder is paused. The fencing token guards against that.

use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::watch::StreamAccess;
use super::{Caller, Freshness, Request, Service, ServiceError, Write};
use crate::clock::{self, Instant};
use crate::node::{WatchError, WatchSpec, WriteError};
use crate::state::{
    Compare, CompareOperator, CompareTarget, Keys, OpReply, Query, Record, Rejection, Right, SortBy, Span, Txn, TxnOp,
    TxnReply,
};
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector};

/// A lease that a waiting request has made is kept alive so many times while it lasts.
const KEPT_PARTS: u32 = 3;

/// How long a step of an order may take beyond the time that is waited.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Who asks for a lock.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) caller: Caller,
    pub(crate) name: Bytes,
    /// What is told of the holder.
    pub(crate) value: Bytes,
    pub(crate) lease: LeaseId,
    /// The time of the lease, if it is to be made for this.
    pub(crate) ttl: Option<Duration>,
    /// How long another holder is waited for.
    pub(crate) wait: Duration,
    /// Ends the waiting.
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
}

/// Why a lock is not held.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    #[error("another client holds the lock, and did not release it within {}", humantime::format_duration(*.0))]
    Taken(Duration),
    #[error("the name is too long for a lock: {0}")]
    Name(String),
    /// Holds only the prefix of the lock if the caller may not read the key.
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

/// What stands before the keys of all who want a lock.
fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

fn key_of(name: &[u8], lease: LeaseId) -> Result<Key, LockError> {
    Key::new([&prefix_of(name)[..], format!("{:x}", lease.get()).as_bytes()].concat())
        .map_err(|error| LockError::Name(error.to_string()))
}

/// Whether a key is a claim that lost its lease. A mirror below format level 9 leaves these, and so did `restore --prefix` of earlier
/// releases. Nobody holds such a claim, and it never expires, so it must not block the lock.
fn is_orphaned_claim(name: &[u8], key: &[u8], lease: LeaseId) -> bool {
    // The length of a random lease id. A shorter suffix is more likely a client's own key.
    let is_id =
        |id: &[u8]| (10..=16).contains(&id.len()) && id.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    lease == LeaseId::ZERO && key.get(name.len() + 1..).is_some_and(is_id)
}

fn held(record: Record) -> HeldLock {
    let Record { key, value, meta } = record;
    HeldLock { key, lease: meta.lease, value, token: meta.create_revision }
}

/// Who of those who want a lock came last before a revision.
fn last_claim(name: &[u8], until: Revision) -> Result<TxnOp, LockError> {
    let range = KeyRange::prefix(prefix_of(name)).map_err(|error| LockError::Name(error.to_string()))?;
    Ok(TxnOp::Query(Box::new(Query {
        selector: Selector::Range(range),
        limit: 1,
        keys_only: false,
        revision: Revision::ZERO,
        modified: Span::default(),
        created: Span { min: Revision::ZERO, max: until },
        sort: SortBy::CreateRevision,
        descending: true,
    })))
}

impl Service {
    async fn step(&self, caller: &Caller, txn: Txn, deadline: Instant) -> Result<TxnReply, ServiceError> {
        let operation = Write { txn, bytes: 0, offsite: false, name: None, keeps_level: false };
        self.write(Request { caller: caller.clone(), deadline, operation }).await
    }

    /// Takes a lock, once it is free and all who came before have had it.
    pub(crate) async fn lock(&self, claim: Claim) -> Result<HeldLock, LockError> {
        let _place = self.admission.waits.enter(1).map_err(ServiceError::from)?;
        let until = clock::now() + claim.wait;
        let outcome = self.wait_for_lock(&claim, until).await;
        if outcome.is_err() && claim.ttl.is_some() {
            // Nobody else knows this lease. What fails here ends with it.
            let _ = self.unlock(&claim.caller, &claim.name, claim.lease).await;
        }
        outcome
    }

    async fn wait_for_lock(&self, claim: &Claim, until: Instant) -> Result<HeldLock, LockError> {
        let Claim { caller, name, value, lease, ttl, wait, closing } = claim;
        let (lease, key, deadline) = (*lease, key_of(name, *lease)?, until + STEP_TIMEOUT);
        let absent = Compare {
            key: key.clone(),
            target: CompareTarget::CreateRevision(Revision::ZERO),
            operator: CompareOperator::Equal,
        };
        let (of_put, value) = (key.clone(), value.clone());
        let put = match ttl {
            Some(ttl) => TxnOp::PutFor { key: of_put, value, lease, ttl_ms: ttl.as_millis() as u64 },
            None => TxnOp::Put { key: of_put, value, lease },
        };
        let look = TxnOp::Get { selector: Selector::Key(key.clone()), limit: 1, keys_only: false };
        // Whoever asks again keeps its place.
        let register = Txn { compares: vec![absent], success: vec![put, look.clone()], failure: vec![look.clone()] };
        let mine = own(self.step(caller, register, deadline).await?, lease)?;
        let mut before = Revision::new(mine.token.get() - 1);
        loop {
            if before == Revision::ZERO {
                return Ok(mine);
            }
            let ask = Txn { success: vec![look.clone(), last_claim(name, before)?], ..Txn::default() };
            // Who else wants it is told to nobody.
            let mut reply = self.step(&Caller::SYSTEM, ask, deadline).await?;
            // The caller may have lost its credential or permission while it waited.
            self.check(caller, &[Right::Lock], Keys::one(key.as_ref()))?;
            let seen = reply.revision;
            let Some(OpReply::Found { records, .. }) = reply.responses.pop() else { return Err(unexpected()) };
            if own(reply, lease)?.token != mine.token {
                return Err(WriteError::Rejected(Rejection::NoSuchLease { lease }).into());
            }
            let Some(other) = records.into_iter().next() else { return Ok(mine) };
            if is_orphaned_claim(name, other.key.as_ref(), other.meta.lease) {
                before = Revision::new(other.meta.create_revision.get() - 1);
                continue;
            }
            if key_of(name, other.meta.lease)? != other.key {
                let may_read = self.check(caller, &[Right::Read], Keys::one(other.key.as_ref())).is_ok();
                let shown = if may_read { other.key.into_bytes() } else { prefix_of(name) };
                return Err(Key::new(shown).map_or_else(|_| unexpected(), |key| LockError::Mixed { key }));
            }
            let gone = self.wait_until_gone(other.key, seen, ttl.map(|ttl| (lease, ttl)), until, *wait);
            let mut access = StreamAccess::new(&self.node, caller.clone(), &[Right::Lock], Selector::Key(key.clone()));
            tokio::select! {
                biased;
                () = closing.cancelled() => return Err(WriteError::NotReady("it is stopping".into()).into()),
                gone = gone => gone?,
                error = access.lost() => return Err(error.into()),
            }
        }
    }

    /// Returns once a key is deleted, and keeps a lease alive meanwhile.
    async fn wait_until_gone(
        &self,
        key: Key,
        behind: Revision,
        kept: Option<(LeaseId, Duration)>,
        until: Instant,
        wait: Duration,
    ) -> Result<(), LockError> {
        let wanted = WatchSpec { selector: Selector::Key(key), behind, previous: false, deletes: Some(true) };
        let mut follower = self.node().follow(wanted).map_err(ServiceError::Read)?;
        let keeping = async {
            let Some((lease, ttl)) = kept else { return std::future::pending().await };
            loop {
                tokio::time::sleep(ttl / KEPT_PARTS).await;
                if let Err(error @ WriteError::Rejected(_)) = self.node().keep_lease(lease, clock::now() + ttl).await {
                    return error;
                }
            }
        };
        tokio::select! {
            biased;
            gone = follower.next() => match gone {
                // Given up history means that much has happened: it is looked at again.
                Ok(_) | Err(WatchError::Compacted { .. }) => Ok(()),
                Err(WatchError::Failed(error)) => Err(ServiceError::Read(error).into()),
            },
            () = tokio::time::sleep_until(until) => Err(LockError::Taken(wait)),
            error = keeping => Err(error.into()),
        }
    }

    /// Releases a lock, or gives up waiting for it; tells at which revision, or nothing if there was nothing to give up.
    pub(crate) async fn unlock(
        &self,
        caller: &Caller,
        name: &[u8],
        lease: LeaseId,
    ) -> Result<Option<Revision>, LockError> {
        let delete = TxnOp::Delete { selector: Selector::Key(key_of(name, lease)?) };
        let txn = Txn { success: vec![delete], ..Txn::default() };
        let reply = self.step(caller, txn, clock::now() + STEP_TIMEOUT).await?;
        Ok(matches!(reply.responses[..], [OpReply::Delete { deleted: 1 }]).then_some(reply.revision))
    }

    /// Who holds a lock, and as of which revision.
    pub(crate) async fn holder(
        &self,
        caller: &Caller,
        name: &[u8],
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<(Option<HeldLock>, Revision), LockError> {
        let range = KeyRange::prefix(prefix_of(name)).map_err(|error| LockError::Name(error.to_string()))?;
        let request = Request { caller: caller.clone(), deadline, operation: freshness };
        let view = self.read(request, Some((&[Right::Lock, Right::Read], (&range).into()))).await?.view;
        let revision = view.revision();
        let lock = name.to_vec();
        let is_orphan = move |key: &[u8], lease| is_orphaned_claim(&lock, key, lease);
        let read =
            move || view.first_created_except(&range, is_orphan).map_err(|error| ServiceError::Read(error.into()));
        let first = self.scan(Some(deadline), read).await?;
        // What else stands there is no claim, and nobody's to tell.
        let first = first.filter(|record| key_of(name, record.meta.lease).is_ok_and(|key| key == record.key));
        Ok((first.map(held), revision))
    }
}

/// The place of whoever asks, which is the last answer; it may have lost its lease.
fn own(mut reply: TxnReply, lease: LeaseId) -> Result<HeldLock, LockError> {
    match reply.responses.pop() {
        Some(OpReply::Get { mut records, .. }) => {
            let gone = || WriteError::Rejected(Rejection::NoSuchLease { lease }).into();
            records.pop().map(held).ok_or_else(gone)
        }
        _ => Err(unexpected()),
    }
}

fn unexpected() -> LockError {
    ServiceError::Internal("the response belongs to another transaction".to_owned()).into()
}
