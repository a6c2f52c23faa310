//! Handlers for `/v1/quotas` (the whole store) and `/v1/quotas/{prefix}`. A prefix is decoded like a key.

use crate::api::prelude::*;
use crate::api::request::path::key_in;
use crate::service::{Request, SetQuota};
use crate::wire::{QuotaInfo, QuotasReply, SetQuotaRequest};

const PATH_PREFIX: &str = "/v1/quotas/";

/// An example body, for error messages.
const EXAMPLE: &str = "{\"limit_bytes\": 1073741824}";

/// List quotas and total usage
///
/// Usage is the bytes of key and value of every existing key. If the whole store has no quota, its usage is counted for
/// this request, which takes about a second per million keys.
#[utoipa::path(get, path = "/v1/quotas", tag = "keys", params(Timeout), responses(
    (status = 200, description = "the usage of the whole store, and all quotas", body = QuotasReply),
    (status = 503, description = "no_leader, no_quorum, not_ready: also where counting takes longer than the deadline"),
))]
pub(in crate::api) async fn list_quotas(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (quotas, stored_bytes) = api.service().quotas.list(call.request(api, ())?).await?;
    let unlimited = || QuotaInfo { prefix: Bytes::new(), limit_bytes: None, used_bytes: stored_bytes, counting: false };
    let total = quotas.get(b"").map_or_else(unlimited, Into::into);
    json(StatusCode::OK, &QuotasReply { total, quotas: quotas.iter().map(Into::into).collect() })
}

/// Set the quota of the whole store
///
/// Works like a quota on a prefix.
#[utoipa::path(put, path = "/v1/quotas", tag = "keys", params(
    ("force" = Option<bool>, Query, description = "set the quota even if usage already exceeds it"),
    Timeout,
), request_body(content = SetQuotaRequest), responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "the quota is set", body = QuotaInfo),
    (status = 202, description = "the quota is set; it is enforced once existing keys are counted", body = QuotaInfo),
    (status = 409, description = "conflict: usage exceeds the limit"),
))]
pub(in crate::api) async fn put_total_quota(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    set(api, call, body, Bytes::new()).await
}

/// Remove the quota of the whole store
#[utoipa::path(delete, path = "/v1/quotas", tag = "keys", params(Timeout), responses(
    QuotaNotFound, Unavailable, OutcomeUnknown,
    (status = 200, description = "the quota was removed; its last status", body = QuotaInfo),
))]
pub(in crate::api) async fn delete_total_quota(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    remove(api, call, Bytes::new()).await
}

/// Get a quota
#[utoipa::path(get, path = "/v1/quotas/{prefix}", tag = "keys", params(QuotaPrefix, Timeout), responses(
    InvalidKey, QuotaNotFound, Unavailable,
    (status = 200, description = "the limit and the usage", body = QuotaInfo),
))]
pub(in crate::api) async fn get_quota(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let quota = api.service().quotas.get(call.request(api, prefix(call)?)?).await?;
    json(StatusCode::OK, &QuotaInfo::from(quota))
}

/// Set the quota of a prefix
///
/// A write that would raise the bytes of keys and values under the prefix above the limit is rejected entirely, with
/// 507 quota_exceeded. Other writes are unaffected. Quotas can be nested, and each is enforced. Existing keys are
/// counted while writes continue, and the response waits for the count until its deadline. Unless it is forced, a limit
/// below the usage is rejected, or removed again if the count ends after the deadline.
#[utoipa::path(put, path = "/v1/quotas/{prefix}", tag = "keys", params(
    QuotaPrefix,
    ("force" = Option<bool>, Query, description = "set the quota even if usage already exceeds it"),
    Timeout,
), request_body(content = SetQuotaRequest), responses(
    BodyErrors, InvalidKey, OutcomeUnknown,
    (status = 200, description = "the quota is set", body = QuotaInfo),
    (status = 202, description = "the quota is set; it is enforced once existing keys are counted", body = QuotaInfo),
    (status = 409, description = "conflict: usage exceeds the limit"),
))]
pub(in crate::api) async fn put_quota(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let prefix = prefix(call)?;
    set(api, call, body, prefix).await
}

/// Remove a quota
#[utoipa::path(delete, path = "/v1/quotas/{prefix}", tag = "keys", params(QuotaPrefix, Timeout), responses(
    InvalidKey, QuotaNotFound, Unavailable, OutcomeUnknown,
    (status = 200, description = "the quota was removed; its last status", body = QuotaInfo),
))]
pub(in crate::api) async fn delete_quota(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let prefix = prefix(call)?;
    remove(api, call, prefix).await
}

/// The prefix in the path.
fn prefix(call: &Call) -> Result<Bytes, Invalid> {
    match call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default() {
        "" => Err(Invalid::key("the prefix is empty; the quota of the whole store is at /v1/quotas, without a slash")),
        raw => Ok(key_in(raw)?.into_bytes()),
    }
}

async fn set(api: &Api, call: &Call, body: Body, prefix: Bytes) -> Result<Response, Failure> {
    let force = call.plain_query(&["force"])?.flag("force")?;
    let deadline = call.deadline(api)?;
    let buffered = body::read_audited(api, call, body, body::ADMIN_BODY_BYTES_MAX).await?;
    let SetQuotaRequest { limit_bytes } = body::object(&buffered.bytes, EXAMPLE)?;
    let operation = SetQuota { prefix, limit_bytes, force };
    let quota = api.service().quotas.set(Request { caller: call.caller.clone(), deadline, operation }).await?;
    let status = if quota.used_bytes.is_some() { StatusCode::OK } else { StatusCode::ACCEPTED };
    json(status, &QuotaInfo::from(quota))
}

async fn remove(api: &Api, call: &Call, prefix: Bytes) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    json(StatusCode::OK, &QuotaInfo::from(api.service().quotas.remove(call.request(api, prefix)?).await?))
}
