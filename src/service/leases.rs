//! Reading, renewing and revoking leases, and reading the stored response of an idempotency key.
//!
//! A caller sees only leases that it may use, and only keys that it may read.
//!
//! A lease with more keys than one revision may delete is revoked in several commands. The first is the caller's, and
//! ends the lease. Further commands only help the leader delete the remaining keys. Each depends on one of those keys
//! being unchanged, so none can reach a newer lease with the same id.

mod by_expiry;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::context::Context;
use super::keys::KeyService;
use super::keys::delete::Deletion;
use super::{Caller, Freshness, Request, ServiceError, TIMEOUT_MAX, Write};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::{ReadError, WriteError};
use crate::state::{
    Compare, CompareOperator, CompareTarget, Denial, KeySpan, Lease, OpReply, Permission, Principal, Rejection,
    RequestId, StateView, Txn, TxnOp, TxnReply, Users,
};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{Key, LeaseId, Revision, WallTime};

/// How many keys of a lease are searched for those that the caller may read.
pub(crate) const LEASE_KEYS_EXAMINED_MAX: usize = 100_000;

/// Other tasks run after keepalives have been authorized for this long. One lease can take over a hundred reads.
const WORK_TIME: Duration = Duration::from_millis(1);

/// Leases in the order of their ids.
pub(crate) struct LeasePage {
    pub(crate) revision: Revision,
    pub(crate) leases: Vec<(LeaseId, Lease)>,
    pub(crate) more: bool,
}

/// A lease with its remaining time and its keys.
pub(crate) struct LeaseStatus {
    pub(crate) revision: Revision,
    pub(crate) lease: Lease,
    pub(crate) left: Duration,
    pub(crate) keys: Vec<Bytes>,
    /// Whether there are more keys.
    pub(crate) more: bool,
}

/// The result of renewing several leases.
pub(crate) struct Renewals {
    /// The TTL of each lease, in order; `None` if it does not exist.
    pub(crate) ttls: Vec<Option<Duration>>,
    /// The denial that stopped the renewals, for the first lease that has no entry in `ttls`.
    pub(crate) denial: Option<ServiceError>,
}

/// A random lease id. It is below 2^53, so that every JSON parser reads it exactly.
pub(crate) fn new_lease_id() -> LeaseId {
    LeaseId::new((host::random() & JSON_INTEGER_MAX).max(1))
}

/// The keys whose values are in a response.
fn keys_returned(replies: &[OpReply]) -> Vec<&[u8]> {
    fn of_one(reply: &OpReply) -> Vec<&[u8]> {
        match reply {
            OpReply::Get { records, .. } | OpReply::Found { records, .. } | OpReply::Taken { records } => {
                records.iter().map(|record| record.key.as_ref()).collect()
            }
            OpReply::Updated { previous, .. } => vec![previous.key.as_ref()],
            OpReply::Txn { responses, .. } => keys_returned(responses),
            OpReply::Put { .. } | OpReply::Delete { .. } | OpReply::Granted { .. } | OpReply::Revoked { .. } => {
                Vec::new()
            }
        }
    }
    replies.iter().flat_map(of_one).collect()
}

/// The keys of a lease that a caller may read.
struct ReadableKeys {
    keys: Vec<Bytes>,
    /// Whether all keys of the lease were examined.
    is_all: bool,
    /// Whether the caller may not read one of the examined keys.
    has_hidden: bool,
    /// How many keys were read, and their bytes.
    examined: (usize, usize),
}

/// Reads the keys of a lease until more than `limit` are readable. Keys that the caller may not read must neither fill
/// a page nor count as more. Blocks on the disk.
fn readable_keys(
    view: &StateView,
    (id, lease): (LeaseId, &Lease),
    limit: usize,
    users: &Users,
    principal: &Principal,
) -> Result<ReadableKeys, ServiceError> {
    let mut examine = limit + 1;
    let mut examined = (0, 0);
    loop {
        let keys = view.lease_keys(id, lease, examine).map_err(ReadError::from)?;
        let is_all = keys.len() < examine;
        let found = keys.len();
        let mut keys: Vec<Bytes> = keys.into_iter().map(Key::into_bytes).collect();
        examined = (examined.0 + keys.len(), examined.1 + keys.iter().map(Bytes::len).sum::<usize>());
        keys.retain(|key| users.check(principal, Permission::Read, KeySpan::one(key)).is_ok());
        if is_all || keys.len() > limit || examine > LEASE_KEYS_EXAMINED_MAX {
            return Ok(ReadableKeys { has_hidden: keys.len() < found, keys, is_all, examined });
        }
        examine = (examine * 4).min(LEASE_KEYS_EXAMINED_MAX + 1);
    }
}

/// The operations on existing leases. A grant is an ordinary write.
pub(crate) struct LeaseService {
    pub(super) context: Arc<Context>,
    pub(super) keys: Arc<KeyService>,
}

impl LeaseService {
    /// Up to `limit` of the caller's leases with an id above `after`.
    pub(crate) async fn list(&self, request: Request<(LeaseId, usize)>) -> Result<LeasePage, ServiceError> {
        let view = self.newest_view(&request.caller, request.deadline).await?;
        self.leases_in(&view, request).await
    }

    async fn leases_in(&self, view: &StateView, request: Request<(LeaseId, usize)>) -> Result<LeasePage, ServiceError> {
        let Request { caller, deadline, operation: (mut after, limit) } = request;
        let users = self.context.node.users();
        let mut leases = Vec::new();
        let mut more = true;
        // One more than the limit, so that `more` does not count other users' leases.
        while more && leases.len() <= limit {
            let view = view.clone();
            let read = move || view.leases(after, limit + 1).map_err(|error| ServiceError::Read(error.into()));
            let page = self.context.scan(Some(deadline), read).await?;
            more = page.len() > limit;
            after = page.last().map_or(after, |(id, _)| *id);
            let may_use = |(id, lease): &(LeaseId, Lease)| {
                users.check_lease(&caller.principal, *id, lease.owner.as_deref()).is_ok()
            };
            leases.extend(page.into_iter().filter(may_use));
        }
        let more = leases.len() > limit;
        leases.truncate(limit);
        Ok(LeasePage { revision: view.revision(), leases, more })
    }

    /// A lease, with up to `limit` of its keys.
    pub(crate) async fn get(&self, request: Request<(LeaseId, usize)>) -> Result<LeaseStatus, ServiceError> {
        let Request { caller, deadline, operation: (id, limit) } = request;
        let left = self.context.node.lease_time(id, deadline).await?.left;
        let view = self.newest_view(&caller, deadline).await?;
        let source = view.clone();
        let read = move || Ok(source.lease(id).map_err(ReadError::from)?);
        let lease = self.context.point_reads.run(deadline, read).await?;
        let lease = lease.ok_or(WriteError::Rejected(Rejection::NoSuchLease { lease: id }))?;
        self.context.node.users().check_lease(&caller.principal, id, lease.owner.as_deref())?;
        let revision = view.revision();
        let listed = lease.clone();
        let users = self.context.node.users();
        let principal = caller.principal.clone();
        let read = move || readable_keys(&view, (id, &listed), limit, &users, &principal);
        let ReadableKeys { mut keys, is_all, has_hidden, .. } = self.context.scan(Some(deadline), read).await?;
        // etcd's clients take the list for complete.
        if has_hidden && limit > 0 && caller.principal.shares_leases() {
            let user = caller.user().unwrap_or_default().to_owned();
            let what = format!("the keys of the lease {id}");
            return Err(Denial::NotAllowed { user, right: Permission::Read, what }.into());
        }
        let more = !is_all || keys.len() > limit;
        keys.truncate(limit);
        // Also records these reads in the audit log.
        keys.retain(|key| self.context.check(&caller, &[Permission::Read], KeySpan::one(key)).is_ok());
        Ok(LeaseStatus { revision, lease, left, keys, more })
    }

    /// The lease that a key is attached to, without its other keys. Permission to read the key is enough, so that a
    /// mirror can learn when its keys expire.
    pub(crate) async fn lease_of_key(&self, request: Request<(LeaseId, Key)>) -> Result<LeaseStatus, ServiceError> {
        let Request { caller, deadline, operation: (id, key) } = request;
        let view = self.newest_view(&caller, deadline).await?;
        self.context.check(&caller, &[Permission::Read], KeySpan::one(key.as_ref()))?;
        let revision = view.revision();
        let keys = vec![key.as_bytes().clone()];
        let find = move || match view.get(&key)? {
            Some(record) if record.meta.lease == id => view.lease(id),
            _ => Ok(None),
        };
        let lease =
            self.context.scan(Some(deadline), move || find().map_err(|error| ServiceError::Read(error.into()))).await?;
        let lease = lease.ok_or(WriteError::Rejected(Rejection::NoSuchLease { lease: id }))?;
        let left = match self.context.node.lease_time(id, deadline).await {
            // The lease has expired, and the key is about to be deleted.
            Err(WriteError::Rejected(Rejection::NoSuchLease { .. })) => Duration::ZERO,
            time => time?.left,
        };
        Ok(LeaseStatus { revision, lease, left, keys, more: false })
    }

    /// Renews a lease, and returns its TTL.
    pub(crate) async fn keep_lease(&self, request: Request<LeaseId>) -> Result<Duration, ServiceError> {
        let Request { caller, deadline, operation: lease } = request;
        let Renewals { mut ttls, denial } =
            self.keep_leases(Request { caller, deadline, operation: vec![lease] }).await?;
        let missing = || WriteError::Rejected(Rejection::NoSuchLease { lease }).into();
        ttls.pop().flatten().ok_or_else(|| denial.unwrap_or_else(missing))
    }

    /// Renews leases with one request to the leader, up to the first that the caller is not authorized to renew.
    pub(crate) async fn keep_leases(&self, request: Request<Vec<LeaseId>>) -> Result<Renewals, ServiceError> {
        let Request { caller, deadline, operation: mut leases } = request;
        let mut denial = None;
        if self.context.node.auth().auth_enabled(deadline).await? {
            let view = self.newest_view(&caller, deadline).await?;
            let users = self.context.node.applied_users()?;
            let mut resumed_at = clock::now();
            for index in 0..leases.len() {
                let authorized = view.authorize_keep_alive(&users, &caller.principal, leases[index]);
                if let Err(rejection) = authorized.map_err(ReadError::from)? {
                    denial = Some(WriteError::Rejected(rejection).into());
                    leases.truncate(index);
                    break;
                }
                if resumed_at.elapsed() >= WORK_TIME {
                    tokio::task::yield_now().await;
                    resumed_at = clock::now();
                }
            }
        }
        let times = self.context.node.keep_leases_alive(&leases, deadline).await?;
        Ok(Renewals { ttls: times.into_iter().map(|time| time.map(|time| time.ttl)).collect(), denial })
    }

    /// The revision that was read, and the time and response of the caller's request with this idempotency key.
    pub(crate) async fn stored_response(
        &self,
        request: Request<&str>,
    ) -> Result<(Revision, Option<(WallTime, TxnReply)>), ServiceError> {
        let Request { caller, deadline, operation: key } = request;
        let view = self.newest_view(&caller, deadline).await?;
        // A line feed separates the idempotency key from the user when it is stored. A header cannot contain one, so no
        // request had this key.
        if key.contains('\n') {
            return Ok((view.revision(), None));
        }
        let stored = view.stored_response_for(
            &self.context.node.applied_users()?,
            &caller.principal,
            &caller.scoped_idempotency_key(key),
        );
        let stored = stored.map_err(ReadError::from)??;
        // Also records these reads in the audit log.
        for key in stored.iter().flat_map(|(_, reply)| keys_returned(&reply.responses)) {
            self.context.check(&caller, &[Permission::Read], KeySpan::one(key))?;
        }
        Ok((view.revision(), stored))
    }

    /// A linearizable view, for a caller whose credential is valid.
    async fn newest_view(&self, caller: &Caller, deadline: Instant) -> Result<StateView, ServiceError> {
        let request = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        Ok(self.context.read(request, None).await?.view)
    }

    /// Up to `limit` of the caller's leases with an id above `after`, the revision that was read, and whether there are
    /// more.
    pub(crate) async fn lease_details(
        &self,
        request: Request<(LeaseId, usize)>,
    ) -> Result<(Vec<ListedLease>, Revision, bool), ServiceError> {
        let Request { caller, deadline, operation: (after, limit) } = request;
        let view = self.newest_view(&caller, deadline).await?;
        let page =
            self.leases_in(&view, Request { caller: caller.clone(), deadline, operation: (after, limit) }).await?;
        let users = self.context.node.applied_users()?;
        let principal = caller.principal.clone();
        let revision = page.revision;
        let read = move || -> Result<(Vec<ListedLease>, bool), ServiceError> {
            let mut listed = Vec::new();
            let mut count = 0;
            let mut bytes = 0;
            for (id, lease) in page.leases {
                if count >= LEASE_KEYS_EXAMINED_MAX || bytes >= KEY_BYTES_MAX {
                    return Ok((listed, true));
                }
                let ReadableKeys { mut keys, is_all, examined, .. } =
                    readable_keys(&view, (id, &lease), KEYS_COUNTED_MAX, &users, &principal)?;
                count += examined.0;
                bytes += examined.1;
                let key_count = keys.len().min(KEYS_COUNTED_MAX);
                let more_keys = !is_all || keys.len() > KEYS_COUNTED_MAX;
                keys.truncate(KEYS_LISTED_MAX);
                listed.push(ListedLease { id, lease, left: None, keys, key_count, more_keys });
            }
            Ok((listed, page.more))
        };
        let (mut listed, more) = self.context.scan(Some(deadline), read).await?;
        let ids: Vec<LeaseId> = listed.iter().map(|lease| lease.id).collect();
        let times = self.context.node.peer_queries()?.lease_times(&ids, deadline).await;
        for lease in &mut listed {
            lease.left = times.get(&lease.id).copied();
            // Also records these reads in the audit log.
            lease.keys.retain(|key| self.context.check(&caller, &[Permission::Read], KeySpan::one(key)).is_ok());
        }
        Ok((listed, revision, more))
    }

    /// Ends a lease, and returns once all its keys are deleted. `idempotency_key` is that of a [`Write`].
    /// Unless the client set the deadline, each part has the default timeout, up to [`TIMEOUT_MAX`] in all.
    pub(crate) async fn revoke(
        &self,
        request: Request<LeaseId>,
        idempotency_key: Option<RequestId>,
        has_client_deadline: bool,
    ) -> Result<Deletion, ServiceError> {
        let Request { caller, deadline, operation: lease } = request;
        let txn = Txn { success: vec![TxnOp::Revoke { lease }], ..Txn::default() };
        let operation = Write { txn, bytes: 0, offsite: false, idempotency_key: idempotency_key.clone() };
        let mut reply = self.keys.write(Request { caller: caller.clone(), deadline, operation }).await?;
        let mut revocation = Deletion::default();
        let mut part = 0_u64;
        let latest = self.context.deadline(Some(TIMEOUT_MAX));
        while revocation.add(&reply) {
            part += 1;
            let deadline = if has_client_deadline { deadline } else { self.context.deadline(None).min(latest) };
            tokio::time::sleep_until(deadline.min(clock::now() + self.context.node.bulk_pause())).await;
            // Each part has its own idempotency key, so that a retry reports the same count. The line feed keeps it
            // distinct from any key that a client can send.
            let idempotency_key = idempotency_key.as_ref().map(|id| {
                RequestId::new(caller.scoped_idempotency_key(&format!("{}\n{part}", id.key)), id.fingerprint)
            });
            match Box::pin(self.revoke_part(&caller, lease, idempotency_key, deadline)).await {
                Ok(Some(next)) => reply = next,
                Ok(None) => break,
                Err(_) => return Err(WriteError::OutcomeUnknown("a part of the keys is deleted".into()).into()),
            }
        }
        Ok(revocation)
    }

    /// Deletes more keys of a lease that has ended, or replays that step; `None` if no keys remain.
    async fn revoke_part(
        &self,
        caller: &Caller,
        lease: LeaseId,
        mut idempotency_key: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Option<TxnReply>, ServiceError> {
        let view = self.context.node.read(Freshness::default().options(deadline)).await?.view;
        let mut is_replay = false;
        if let Some(id) = &mut idempotency_key
            && let Some(stored) =
                view.stored_name(&self.context.node.applied_users()?, &caller.principal, id).map_err(ReadError::from)?
        {
            id.key = stored;
            is_replay = true;
        }
        let txn = if is_replay {
            Some(Txn::default())
        } else {
            self.context.scan(Some(deadline), move || next_part(&view, lease).map_err(ServiceError::Read)).await?
        };
        let Some(txn) = txn else { return Ok(None) };
        // The caller need not be authorized to read the key that the transaction compares.
        let operation = Write { txn, bytes: 0, offsite: false, idempotency_key };
        self.keys.write(Request { caller: Caller::SYSTEM, deadline, operation }).await.map(Some)
    }
}

/// The most keys of a lease that are counted, and the most that are listed.
const KEYS_COUNTED_MAX: usize = 100;
const KEYS_LISTED_MAX: usize = 3;

/// A page ends once it has read keys of this many bytes, or [`LEASE_KEYS_EXAMINED_MAX`] keys.
const KEY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A lease in a listing.
pub(crate) struct ListedLease {
    pub(crate) id: LeaseId,
    pub(crate) lease: Lease,
    /// The remaining TTL; `None` if the leader did not report it.
    pub(crate) left: Option<Duration>,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) key_count: usize,
    /// Whether it has more keys than were counted.
    pub(crate) more_keys: bool,
}

impl Deletion {
    /// Adds the reply to one command of a revocation, and returns whether keys may remain.
    fn add(&mut self, reply: &TxnReply) -> bool {
        self.revision = reply.revision;
        let [OpReply::Revoked { deleted, more }] = reply.responses[..] else { return true };
        self.deleted += deleted;
        more
    }
}

/// The transaction that deletes more keys of a lease that has ended; `None` if none remain. Blocks on the disk.
fn next_part(view: &StateView, id: LeaseId) -> Result<Option<Txn>, ReadError> {
    let Some(lease) = view.lease(id)?.filter(|lease| lease.is_ending()) else { return Ok(None) };
    let Some(key) = view.lease_keys(id, &lease, 1)?.pop() else { return Ok(None) };
    Ok(view.get(&key)?.map(|record| {
        let target = CompareTarget::ModRevision(record.meta.mod_revision);
        let unchanged = Compare { key, target, operator: CompareOperator::Equal };
        Txn { compares: vec![unchanged], success: vec![TxnOp::Revoke { lease: id }], failure: Vec::new() }
    }))
}
