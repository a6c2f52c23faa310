//! Handlers for `/v1/locks` and `/v1/elections/{name}`.
//!
//! An election is a lock whose holder publishes a value. Both use the same keys as etcd.

use std::time::Duration;

use super::leases;
use crate::api::keys::watch::{self, MessageSource};
use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::api::request::path::key_in;
use crate::node::{ChangeBatch, Consistency};
use crate::service::{
    Caller, Claim, Freshness, HeldLock, ListLocks, ListedClaim, ListedLock, Watch, WatchStatus, WatchUpdate, Watcher,
    new_lease_id,
};
use crate::state::Permission;
use crate::types::{KeyRange, LeaseId, Selector};
use crate::wire::size::Encoding;
use crate::wire::{
    CampaignRequest, DeleteReply, LockClaim, LockDetails, LockReply, LockRequest, LocksPage, WatchMessage,
};

const LOCKS: &str = "/v1/locks/";
const ELECTIONS: &str = "/v1/elections/";

const LOCK_EXAMPLE: &str = "{\"ttl_seconds\": 30, \"wait_seconds\": 10}";
const ELECTION_EXAMPLE: &str = "{\"value\": \"10.0.0.7:80\", \"ttl_seconds\": 30, \"wait_seconds\": 10}";

/// The longest wait for a lock, in seconds.
const WAIT_MAX: u64 = 60;

impl From<HeldLock> for LockReply {
    fn from(held: HeldLock) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            lease: held.lease.get(),
            fencing_token: held.token.get(),
            key: text(held.key.as_ref()),
            value: text(&held.value),
        }
    }
}

/// Get the holder of a lock
///
/// Requires the `read` permission on the keys of the lock.
#[utoipa::path(get, path = "/v1/locks/{name}", tag = "leases", params(LockName, Timeout), responses(
    InvalidKey, LockNotHeld, TooManyRequests, Unavailable,
    (status = 200, description = "the holder", body = LockReply),
))]
pub(in crate::api) async fn get_lock(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    holder(api, call, LOCKS).await
}

/// Acquire a lock
///
/// The lock uses a new lease or an existing one. Keep the lease alive as long as the lock is needed. Waiters get the
/// lock in arrival order. With an existing lease, a waiter that times out keeps its position until it asks again,
/// releases the lock, or the lease ends. A lease can expire while its holder is paused, so services that the holder
/// calls should check the fencing token.
#[utoipa::path(post, path = "/v1/locks/{name}", tag = "leases", params(LockName), request_body(content = LockRequest),
    responses(
    BodyErrors, InvalidKey, LeaseNotFound, OutcomeUnknown, QuotaExceeded,
    (status = 200, description = "the lock is held", body = LockReply),
    (status = 409, description = "lock_held; conflict: a key under this name is not a lock key"),
))]
pub(in crate::api) async fn post_lock(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let request: LockRequest = body::read_json(api, call, body, LOCK_EXAMPLE).await?;
    acquire(api, call, LOCKS, request, None).await
}

/// Release a lock
#[utoipa::path(delete, path = "/v1/locks/{name}", tag = "leases", params(
    LockName,
    ("lease" = String, Query, description = "the lease that it is held with"),
), responses(
    InvalidKey, LockNotHeld, TooManyRequests, Unavailable, OutcomeUnknown,
    (status = 200, description = "released", body = DeleteReply),
))]
pub(in crate::api) async fn delete_lock(api: &Api, call: &Call) -> Result<Response, Failure> {
    release(api, call, LOCKS).await
}

/// Get the leader of an election
///
/// With `watch=true`, the response is a stream like that of `GET /v1/watch`. It has a `leader` message at the start and
/// at each change of leader. Requires the `read` permission on the keys of the election.
#[utoipa::path(get, path = "/v1/elections/{name}", tag = "leases", params(
    ElectionName,
    ("watch" = Option<bool>, Query, description = "watch for changes of the leader"),
    Timeout,
), responses(
    InvalidKey, TooManyRequests, Unavailable,
    (status = 200, description = "the leader",
        content((LockReply = "application/json"), (WatchMessage = "text/event-stream"),
            (WatchMessage = "application/x-ndjson"))),
    (status = 404, description = "lock_not_held: the election has no leader"),
))]
pub(in crate::api) async fn get_election(api: &Api, call: &Call) -> Result<Response, Failure> {
    if !call.query(&["watch"])?.flag("watch")? {
        return holder(api, call, ELECTIONS).await;
    }
    let name = name(call, ELECTIONS)?;
    let range = KeyRange::prefix([&name[..], b"/"].concat()).map_err(Invalid::key)?;
    let selector = Selector::Range(range);
    let progress = api.config().idle_timeout / 4;
    let permissions = &[Permission::Read];
    let watch = Watch { selector, permissions, after_revision: None, previous: false, deletes: None, progress };
    let watcher = api.service().watches.open(call.request(api, watch)?, api.shutdown_token()).await?;
    let form = watch::form_of(call.headers());
    let caller = call.caller.clone();
    Ok(watch::response(form, ElectionWatch { api: api.clone(), caller, name, watcher, form, last_sent: None }))
}

/// A watch of an election.
struct ElectionWatch {
    api: Api,
    caller: Caller,
    name: Bytes,
    watcher: Watcher,
    form: watch::Form,
    /// The leader in the last `leader` message, once one was sent.
    last_sent: Option<Option<LockReply>>,
}

impl MessageSource for ElectionWatch {
    async fn next(&mut self) -> Result<(Bytes, bool), String> {
        let message = self.message().await.map_err(|error| error.to_string())?;
        let mut out = Vec::new();
        let value = self.last_sent.iter().flatten().filter(|_| matches!(message, WatchMessage::Leader { .. }));
        let bytes = value.map(|leader| Encoding::Text.record_len(leader.key.as_bytes(), leader.value.as_bytes())).sum();
        let memory = self.api.admission().reserve_stream_part(bytes).await;
        let is_last = self.form.write(&message, &mut out)?;
        Ok((memory.answer(out), is_last))
    }
}

impl ElectionWatch {
    /// Whether the changes touch this election's keys. Keys under nested names belong to other elections.
    fn is_affected_by(&self, changes: &ChangeBatch) -> bool {
        changes.iter().any(|(change, _)| !change.record.key.as_bytes()[self.name.len() + 1..].contains(&b'/'))
    }

    async fn message(&mut self) -> Result<WatchMessage, Failure> {
        loop {
            match self.watcher.next().await? {
                WatchUpdate::Status(status)
                    if self.last_sent.is_some() || !matches!(status, WatchStatus::Progress { .. }) =>
                {
                    return Ok(status.into());
                }
                WatchUpdate::Changes(changes) if self.last_sent.is_some() && !self.is_affected_by(&changes) => {}
                // A stale read is enough, because this node has applied the change.
                WatchUpdate::Changes(_) | WatchUpdate::Status(_) => {
                    let freshness = Freshness { consistency: Consistency::Stale, ..Freshness::default() };
                    let deadline = self.api.service().deadline(None);
                    let (leader, revision) =
                        self.api.service().locks.holder(&self.caller, &self.name, freshness, deadline).await?;
                    let leader = leader.map(LockReply::from);
                    if self.last_sent.as_ref() != Some(&leader) {
                        self.last_sent = Some(leader.clone());
                        return Ok(WatchMessage::Leader { revision: revision.get(), leader });
                    }
                }
            }
        }
    }
}

/// Campaign in an election
///
/// Responds once this candidate is the leader. Campaigning again with the same lease replaces the value, and keeps the
/// position and the fencing token. Otherwise it behaves like a lock.
#[utoipa::path(post, path = "/v1/elections/{name}", tag = "leases", params(ElectionName),
    request_body(content = CampaignRequest), responses(
    BodyErrors, InvalidKey, LeaseNotFound, OutcomeUnknown, QuotaExceeded,
    (status = 200, description = "the candidate is the leader", body = LockReply),
    (status = 409,
        description = "lock_held: another candidate is the leader; conflict: a key under this name is not a lock key"),
))]
pub(in crate::api) async fn post_election(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let request: CampaignRequest = body::read_json(api, call, body, ELECTION_EXAMPLE).await?;
    let CampaignRequest { value, ttl_seconds, lease, wait_seconds } = request;
    acquire(api, call, ELECTIONS, LockRequest { ttl_seconds, lease, wait_seconds }, Some(value.into())).await
}

/// Resign, or withdraw a candidacy
#[utoipa::path(delete, path = "/v1/elections/{name}", tag = "leases", params(
    ElectionName,
    ("lease" = String, Query, description = "the lease of the candidate"),
), responses(
    InvalidKey, LockNotHeld, TooManyRequests, Unavailable, OutcomeUnknown,
    (status = 200, description = "the candidate has resigned", body = DeleteReply),
))]
pub(in crate::api) async fn delete_election(api: &Api, call: &Call) -> Result<Response, Failure> {
    release(api, call, ELECTIONS).await
}

/// The name of the lock or election in the request path.
fn name(call: &Call, route: &str) -> Result<Bytes, Invalid> {
    Ok(key_in(call.head.uri.path().strip_prefix(route).unwrap_or_default())?.into_bytes())
}

async fn holder(api: &Api, call: &Call, route: &str) -> Result<Response, Failure> {
    let name = name(call, route)?;
    let deadline = call.deadline(api)?;
    let (held, _) = api.service().locks.holder(&call.caller, &name, Freshness::default(), deadline).await?;
    counted_json(api, call, &LockReply::from(held.ok_or(HttpError::LockNotHeld { by_lease: false })?))
}

async fn acquire(
    api: &Api,
    call: &mut Call,
    route: &str,
    request: LockRequest,
    value: Option<Bytes>,
) -> Result<Response, Failure> {
    let name = name(call, route)?;
    let (lease, ttl) = match (request.lease, request.ttl_seconds) {
        (Some(lease @ 1..), None) => (LeaseId::new(lease), None),
        (None, Some(seconds)) => {
            let ttl = Duration::from_secs(seconds);
            leases::ttl_ms(ttl)?;
            (new_lease_id(), Some(ttl))
        }
        _ => {
            let detail = "a lock needs a lease: give `ttl_seconds` for a new one, or `lease` for an existing one";
            return Err(Invalid::request(detail).into());
        }
    };
    let wait = request.wait_seconds.unwrap_or_default();
    if wait > WAIT_MAX {
        return Err(Invalid::request(format!("`wait_seconds` is {wait}; up to {WAIT_MAX} are allowed")).into());
    }
    // Release the in-flight permit: waiters must not fill the limit and block the request that releases the lock.
    call.permit = None;
    let caller = call.caller.clone();
    let claim = Claim {
        caller,
        name,
        value,
        lease,
        ttl,
        grant: None,
        wait: Duration::from_secs(wait),
        closing: api.shutdown_token(),
    };
    json(StatusCode::OK, &LockReply::from(api.service().locks.lock(claim).await?))
}

async fn release(api: &Api, call: &Call, route: &str) -> Result<Response, Failure> {
    let lease = call.query(&["lease"])?.lease()?;
    let lease =
        lease.ok_or_else(|| Invalid::request("the query parameter \"lease\" is missing; give the holder's lease"))?;
    let released = api.service().locks.unlock(&call.caller, &name(call, route)?, lease).await?;
    let revision = released.ok_or(HttpError::LockNotHeld { by_lease: true })?.get();
    json(StatusCode::OK, &DeleteReply { deleted: 1, revision })
}

const CURSOR_MAGIC: [u8; 4] = *b"qlck";

/// The most locks in a page, and the default.
const LOCKS_MAX: u64 = 1_000;
const LOCKS_DEFAULT: u64 = 100;

fn claim(claim: ListedClaim) -> LockClaim {
    LockClaim {
        key: claim.key.into_bytes(),
        lease: claim.lease.get(),
        lease_string: claim.lease.signed().to_string(),
        fencing_token: claim.token.get(),
        value: claim.value,
        value_bytes: claim.value_bytes,
        ttl_seconds: claim.ttl.as_secs(),
        remaining_seconds: claim.left.map(|left| left.as_secs()),
    }
}

fn lock(ListedLock { name, holder, waiters, waiter_count }: ListedLock) -> LockDetails {
    LockDetails { name, holder: claim(holder), waiter_count, waiters: waiters.into_iter().map(claim).collect() }
}

/// List locks and elections
///
/// Lists the locks that are held, also those of etcd's clients. It needs permission to read the whole prefix. The work for
/// a page is bounded, so a page can be empty although there is a next one. Each page is read at the newest revision.
#[utoipa::path(get, path = "/v1/locks", tag = "leases", params(
    ("prefix" = Option<String>, Query, description = "only locks whose name, followed by a slash, has this prefix"),
    ("limit" = Option<u64>, Query, description = "maximum locks per page, 1 to 1,000; 100 by default"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; repeat the prefix with it"),
    Timeout,
), responses(
    InvalidRange, TooManyRequests, Unavailable,
    (status = 200, description = "a page of locks", body = LocksPage),
))]
pub(in crate::api) async fn list_locks(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(&["prefix", "limit", "cursor"])?;
    let prefix = KeyRange::prefix(query.bytes("prefix").unwrap_or_default().to_vec()).map_err(Invalid::range)?;
    let limit = query.number("limit", 1..=LOCKS_MAX)?.unwrap_or(LOCKS_DEFAULT) as usize;
    let rest = match query.text("cursor")? {
        None => prefix.clone(),
        Some(text) => {
            let next: Bytes = cursor::open(CURSOR_MAGIC, text)?;
            let rest = KeyRange::new(next, prefix.end().cloned()).ok().filter(|rest| prefix.contains(rest.start()));
            rest.ok_or_else(|| {
                Invalid::request("the cursor belongs to another prefix; restart the listing without it")
            })?
        }
    };
    let _listing = api.admission().listing(call.deadline(api)?).await?;
    let page = api.service().locks.list(call.request(api, ListLocks { prefix, rest, limit })?).await?;
    call.revision = Some(page.revision);
    let next_cursor = page.next.map(|next| cursor::seal(CURSOR_MAGIC, &next));
    let locks = page.locks.into_iter().map(lock).collect();
    counted_json(api, call, &LocksPage { revision: page.revision.get(), locks, next_cursor })
}
