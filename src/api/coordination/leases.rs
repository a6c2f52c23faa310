//! Handlers for `/v1/leases` and `/v1/outcomes/{key}`. A grant is an ordinary write, with the same retry rules.

use std::time::Duration;

use crate::api::prelude::*;
use crate::api::request::call::{mismatched_response, only};
use crate::api::request::path::key_in;
use crate::node::WriteError;
use crate::service::{ListedLease, ServiceError, new_lease_id};
use crate::state::{Lease, OpReply, Txn, TxnOp};
use crate::types::limits::TTL_SECONDS_MAX;
use crate::types::units::format_duration;
use crate::types::{Key, LeaseId};
use crate::wire::{
    AnyLeasesPage, DeleteReply, GrantLeaseRequest, LeaseDetails, LeaseDetailsPage, LeaseInfo, LeaseReply, LeasesReply,
    OutcomeReply, TxnReply,
};

const PATH_PREFIX: &str = "/v1/leases/";

const OUTCOME_PREFIX: &str = "/v1/outcomes/";

/// An example body, for error messages.
const EXAMPLE: &str = "{\"ttl_seconds\": 30}";

/// The shortest and the longest TTL of a lease.
pub(super) const TTL_MIN: Duration = Duration::from_secs(1);
pub(super) const TTL_MAX: Duration = Duration::from_secs(TTL_SECONDS_MAX);

/// The most leases in a page, and the most keys that are listed for one lease.
const PAGE_MAX: usize = 10_000;
const PAGE_DEFAULT: u64 = 1_000;

/// The most leases in a page that includes each lease's details.
const DETAILS_MAX: u64 = 1_000;
const DETAILS_DEFAULT: u64 = 100;

/// Validates a TTL, and converts it to milliseconds.
pub(in crate::api) fn ttl_ms(ttl: Duration) -> Result<u64, Invalid> {
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        let shown = format_duration(ttl);
        return Err(Invalid::request(format!("a lease of {shown} is not possible; 1s to 285years are allowed")));
    }
    Ok(ttl.as_millis() as u64)
}

fn details(ListedLease { id, lease, left, keys, key_count, more_keys }: ListedLease) -> LeaseDetails {
    let (keys, keys_base64) = LeaseDetails::split_keys(&keys);
    LeaseDetails {
        id: id.get(),
        id_string: id.signed().to_string(),
        ttl_seconds: lease.ttl_ms / 1_000,
        remaining_seconds: left.map(|left| left.as_secs()),
        owner: lease.owner,
        key_count: key_count as u64,
        more_keys,
        keys,
        keys_base64,
    }
}

/// List leases
#[utoipa::path(get, path = "/v1/leases", tag = "leases", params(
    ("after" = Option<String>, Query, description = "only leases after this id; negative ids come last"),
    ("limit" = Option<u64>, Query, description = "maximum number of leases, 1 to 10,000; 1,000 by default"),
    ("details" = Option<bool>, Query, description = "add the remaining time, the owner and the first keys of each \
        lease; limit is then at most 1,000, and 100 by default"),
    Timeout,
), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "leases in the order of their ids", body = AnyLeasesPage),
))]
pub(in crate::api) async fn list_leases(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(&["after", "limit", "details"])?;
    let after = query.lease_id("after")?.unwrap_or_default();
    let _listing = api.admission().listing(call.deadline(api)?).await?;
    if query.flag("details")? {
        let limit = query.number("limit", 1..=DETAILS_MAX)?.unwrap_or(DETAILS_DEFAULT) as usize;
        let (leases, revision, more) = api.service().leases.lease_details(call.request(api, (after, limit))?).await?;
        call.revision = Some(revision);
        let leases = leases.into_iter().map(details).collect();
        return counted_json(api, call, &LeaseDetailsPage { leases, more });
    }
    let limit = query.number("limit", 1..=PAGE_MAX as u64)?.unwrap_or(PAGE_DEFAULT) as usize;
    let page = api.service().leases.list(call.request(api, (after, limit))?).await?;
    call.revision = Some(page.revision);
    let reply = |(id, lease): (LeaseId, Lease)| LeaseReply { id: id.get(), ttl_seconds: lease.ttl_ms / 1_000 };
    counted_json(api, call, &LeasesReply { leases: page.leases.into_iter().map(reply).collect(), more: page.more })
}

/// Grant a lease
///
/// Keys attached to the lease (`PUT /v1/kv/{key}?lease=`) are deleted together if it is not kept alive within its TTL.
/// The TTL restarts when the leader changes, so a lease never expires early.
#[utoipa::path(post, path = "/v1/leases", tag = "leases", params(IdempotencyKey, Timeout),
    request_body(content = GrantLeaseRequest), responses(
    BodyErrors, IdempotencyMismatch, OutcomeUnknown,
    (status = 201, description = "granted", body = LeaseReply),
    (status = 409, description = "conflict: the id is in use"),
    (status = 507, description = "quota_exceeded: no majority has enough free disk space"),
))]
pub(in crate::api) async fn post_lease(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    call.query(&[])?;
    call.deadline(api)?;
    let buffered = body::read(body, body::ADMIN_BODY_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let GrantLeaseRequest { ttl_seconds, id } = body::object(&buffered.bytes, EXAMPLE)?;
    let ttl_ms = ttl_ms(Duration::from_secs(ttl_seconds))?;
    if id == Some(0) {
        return Err(
            Invalid::request("lease id 0 is reserved and means no lease; omit `id` to have one generated").into()
        );
    }
    call.note_idempotency_key(&buffered.bytes)?;
    let grant = TxnOp::Grant { lease: id.map_or_else(new_lease_id, LeaseId::new), ttl_ms };
    match only(call.write(api, Txn { success: vec![grant], ..Txn::default() }, 0).await?)? {
        OpReply::Granted { lease } => json(StatusCode::CREATED, &LeaseReply { id: lease.get(), ttl_seconds }),
        _ => Err(mismatched_response()),
    }
}

/// Get a lease
#[utoipa::path(get, path = "/v1/leases/{id}", tag = "leases", params(
    LeasePath,
    ("key" = Option<String>, Query,
        description = "a key of the lease: permission to read it is then enough, and no other key is listed"),
    Timeout,
), responses(
    LeaseNotFound, TooManyRequests, Unavailable,
    (status = 200, description = "the lease's TTL and keys", body = LeaseInfo),
))]
pub(in crate::api) async fn get_lease(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let key = call.query(&["key"])?.bytes("key").map(|key| Key::new(key.to_vec())).transpose().map_err(Invalid::key)?;
    let id = id(call, "")?;
    let status = match key {
        Some(key) => api.service().leases.lease_of_key(call.request(api, (id, key))?).await?,
        None => api.service().leases.get(call.request(api, (id, PAGE_MAX))?).await?,
    };
    call.revision = Some(status.revision);
    let lease = LeaseReply { id: id.get(), ttl_seconds: status.lease.ttl_ms / 1_000 };
    let info = LeaseInfo::new(lease, status.left.as_secs(), &status.keys, status.more);
    counted_json(api, call, &info)
}

/// Revoke a lease
///
/// Deletes its keys; up to 10,000 of them at one revision.
#[utoipa::path(delete, path = "/v1/leases/{id}", tag = "leases", params(LeasePath, IdempotencyKey, Timeout), responses(
    LeaseNotFound, IdempotencyMismatch, TooManyRequests, Unavailable, OutcomeUnknown,
    (status = 200, description = "the lease was revoked", body = DeleteReply),
))]
pub(in crate::api) async fn delete_lease(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let lease = id(call, "")?;
    call.note_idempotency_key(b"")?;
    let request = call.request(api, lease)?;
    let has_deadline = call.timeout()?.is_some();
    let revoked = api.service().leases.revoke(request, call.idempotency_key.clone(), has_deadline).await;
    if let Err(ServiceError::Write(WriteError::NotOffsite { revision, .. })) = &revoked {
        call.revision = Some(*revision);
    }
    let revoked = revoked?;
    call.revision = Some(revoked.revision);
    json(StatusCode::OK, &DeleteReply { deleted: revoked.deleted, revision: revoked.revision.get() })
}

/// Keep a lease alive
///
/// Restarts its TTL. Nothing is written to the log.
#[utoipa::path(post, path = "/v1/leases/{id}/keepalive", tag = "leases", params(LeasePath, Timeout), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "the lease was renewed", body = LeaseReply),
    (status = 404, description = "lease_not_found: the lease expired or was revoked, and its keys are deleted"),
))]
pub(in crate::api) async fn keep_lease(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let id = id(call, "/keepalive")?;
    let ttl = api.service().leases.keep_lease(call.request(api, id)?).await?;
    json(StatusCode::OK, &LeaseReply { id: id.get(), ttl_seconds: ttl.as_secs() })
}

/// Get the outcome of a request
///
/// Looks up a request by its `Idempotency-Key`, for at least ten minutes. 404 means that it has not been applied so
/// far. It may still be applied until its deadline.
#[utoipa::path(get, path = "/v1/outcomes/{key}", tag = "keys", params(
    ("key" = String, Path, description = "the idempotency key, percent-encoded"),
    Timeout,
), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "the request was applied", body = OutcomeReply),
    (status = 404, description = "outcome_not_found"),
))]
pub(in crate::api) async fn get_outcome(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let raw = call.head.uri.path().strip_prefix(OUTCOME_PREFIX).unwrap_or_default();
    let key = String::from_utf8(key_in(raw)?.into_bytes().into()).ok();
    let key = key.ok_or_else(|| Invalid::request("an idempotency key is text; this one is not UTF-8"))?;
    let (revision, stored) = api.service().leases.stored_response(call.request(api, key.as_str())?).await?;
    call.revision = Some(revision);
    let (done, reply) = stored.ok_or(HttpError::OutcomeNotFound)?;
    let reply = OutcomeReply { key, done_unix_ms: done.get(), reply: TxnReply::from(reply) };
    counted_json(api, call, &reply)
}

/// The lease id in a path that ends with `suffix`.
fn id(call: &Call, suffix: &str) -> Result<LeaseId, Invalid> {
    let rest = call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default();
    let text = rest.strip_suffix(suffix).unwrap_or(rest);
    text.parse().map_err(|_| {
        Invalid::request(format!(
            "\"{}\" is not a lease id; it must be a whole number, as GET /v1/leases lists them",
            crate::api::request::query::shown(text.as_bytes())
        ))
    })
}
