//! Handlers for single keys and range deletes.
//!
//! A write with a precondition is one transaction, decided when it is applied. Values are not copied.
//!
//! A feed puts a URL with `dataref` in an event whose value is too large for its sink. Such a read returns the value
//! written at a compacted revision as long as the store still has it. With `dataref=data`, the response is the `data`
//! of the event.

use std::time::Duration;

use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method};

use crate::api::coordination::leases;
use crate::api::prelude::*;
use crate::api::request::accept::{VARY, preference};
use crate::api::request::call::{DURABILITY, mismatched_response, only};
use crate::api::request::freshness;
use crate::api::request::path::key_of;
use crate::api::request::precondition::{Form, GuardedWrite, Precondition, ReadVerdict, etag};
use crate::api::request::query::shown;
use crate::node::ReadError;
use crate::service::{Freshness, ServiceError, is_counted};
use crate::state::{self, KeySpan, OpReply, RecordMeta, TxnOp};
use crate::types::{self, Key, KeyRange, LeaseId};
use crate::wire::{DeleteReply, PutReply, RawBytes, Record, Selector, WatchEvent};

const CREATE_REVISION: HeaderName = HeaderName::from_static("quorate-create-revision");
const VERSION: HeaderName = HeaderName::from_static("quorate-version");
const LEASE: HeaderName = HeaderName::from_static("quorate-lease");
const OCTET_STREAM: &str = "application/octet-stream";
const OCTETS: HeaderValue = HeaderValue::from_static(OCTET_STREAM);

/// The usual number of headers in a response with a value.
const VALUE_HEADERS: usize = 8;

/// Keys and values of up to so many bytes are encoded as JSON on the serving thread. Escapes can make them six times as
/// long.
pub(super) const ENCODE_INLINE_BYTES_MAX: usize = 64 * 1024;

/// The parameters that choose a range.
const RANGE: &[&str] = &["prefix", "start", "end", DURABILITY];

/// The parameters of a read of one key.
const GET: &[&str] = &{
    let [consistency, max_staleness, min_revision, revision] = freshness::PARAMETERS;
    [consistency, max_staleness, min_revision, revision, "dataref", "as"]
};

/// The parameters of a put.
const PUT: &[&str] = &[DURABILITY, "lease", "ttl"];

/// The parameters of a delete of one key.
const DELETE: &[&str] = &[DURABILITY];

/// Read one key
///
/// Returns the raw value, or the record if `Accept` prefers `application/json`. The entity tag is the key's mod
/// revision, with a leading zero for the record. `If-Match` accepts both.
#[utoipa::path(get, path = "/v1/kv/{key}", tag = "keys", params(
    KeyPath, ReadConsistency, MaxStaleness, MinRevision, AtRevision,
    ("dataref" = Option<String>, Query, description = "in URLs from a feed: value, or data for the event's data; a \
        value that is still current is returned even if the revision is compacted"),
    ("as" = Option<String>, Query, description = "with dataref=data: the key to report instead of the stored one"),
    ("If-None-Match" = Option<String>, Header, description = "304 if the key still has this entity tag"),
    ("If-Match" = Option<String>, Header, description = "412 if the key is not at this mod revision"),
    PreferLocal, Timeout,
), responses(
    InvalidKey, RevisionCompacted, PreconditionFailed, TooManyRequests, UnavailableOrStale,
    // Only the default media type is listed: given both, a generated client parses the raw value as a record.
    (status = 200, description = "the value; with `Accept: application/json`, a `Record` instead", body = RawBytes,
        content_type = "application/octet-stream"),
    (status = 304, description = "the key has not changed"),
    (status = 404, description = "key_not_found"),
))]
pub(in crate::api) async fn get_key(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let key = key_of(call.head.uri.path())?;
    let (freshness, dataref) = {
        let query = call.query(GET)?;
        (freshness::parse(&query, call.prefers("local"))?, Dataref::parse(&query)?)
    };
    let precondition = Precondition::parse(call.headers())?;
    let record = if dataref.is_some() {
        Box::pin(read(api, call, &key, freshness)).await?
    } else {
        let deadline = call.deadline(api)?;
        let view = call.read(api, freshness, KeySpan::one(key.as_ref())).await?;
        api.service().keys.get(view, key, deadline).await?
    };
    let record = record.ok_or(HttpError::KeyNotFound)?;
    let meta = record.meta;
    let form = form_of(call.headers());
    let has_tag = !matches!(dataref, Some(Dataref::Data { .. }));
    let verdict = precondition.evaluate_read(meta.mod_revision, has_tag.then_some(form));
    if verdict == ReadVerdict::Answer
        && let Some(Dataref::Data { key }) = dataref
    {
        return Box::pin(data_response(api, call, record, key)).await;
    }
    let mut response = match verdict {
        ReadVerdict::Answer if form == Form::Record && record.value.len() > ENCODE_INLINE_BYTES_MAX => {
            // The value stays in memory while the request waits for a blocking thread, so reserve memory now.
            call.budget(api).require(2 * record.value.len())?;
            Box::pin(scanned_json(api, call, move |budget| encode(budget, &Record::from_state(record, false)))).await?
        }
        ReadVerdict::Answer => record_response(api, call, record, form)?,
        ReadVerdict::NotModified => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            response
        }
        ReadVerdict::Failed => {
            let had_weak_tag = precondition.has_weak_tag();
            return Err(HttpError::PreconditionFailed { current: Some(meta.mod_revision), had_weak_tag }.into());
        }
    };
    set_meta(response.headers_mut(), meta, form);
    Ok(response)
}

/// Check whether a key exists
///
/// Like `GET`, but returns only the headers.
#[utoipa::path(head, path = "/v1/kv/{key}", tag = "keys", params(KeyPath), responses(
    (status = 200, description = "the key exists"),
    (status = 404, description = "the key does not exist"),
))]
#[expect(dead_code, reason = "the document needs an operation of its own; get_key does the work")]
pub(in crate::api) fn head_key() {}

/// The representation that the client wants: the record only if JSON has a higher weight than raw bytes. Many clients
/// accept both equally by default (`application/json, text/plain, */*`).
fn form_of(headers: &HeaderMap) -> Form {
    let weight = |media_type| preference(headers, media_type).weight;
    let wants_record = headers.contains_key(header::ACCEPT) && weight("application/json") > weight(OCTET_STREAM);
    if wants_record { Form::Record } else { Form::Value }
}

fn record_response(api: &Api, call: &Call, record: state::Record, form: Form) -> Result<Response, Failure> {
    if form == Form::Record {
        return counted_json(api, call, &Record::from_state(record, false));
    }
    // A response to `HEAD` has no body, so it needs no memory.
    let mut value = record.value;
    if is_counted(value.len()) && call.head.method != Method::HEAD {
        call.budget(api).require(value.len())?;
        value = call.budget(api).answer(value);
    }
    let mut response = Response::new(Body::from(value));
    response.headers_mut().reserve(VALUE_HEADERS);
    response.headers_mut().insert(header::CONTENT_TYPE, OCTETS);
    Ok(response)
}

fn set_meta(headers: &mut HeaderMap, meta: RecordMeta, form: Form) {
    headers.insert(header::ETAG, etag(meta.mod_revision, form));
    headers.insert(header::VARY, VARY);
    headers.insert(CREATE_REVISION, meta.create_revision.get().into());
    headers.insert(VERSION, meta.version.into());
    headers.insert(LEASE, meta.lease.get().into());
}

/// The lease or TTL of a put.
#[derive(Debug, PartialEq, Eq)]
enum PutExpiry {
    /// An existing lease; zero for none.
    Lease(LeaseId),
    /// A new lease for this key alone.
    Ttl { ttl_ms: u64 },
}

fn lease_of(query: &Query<'_>) -> Result<PutExpiry, Invalid> {
    let lease = query.lease()?;
    match (query.duration("ttl", Duration::MAX)?, lease) {
        (Some(_), Some(_)) => Err(Invalid::request(
            "lease and ttl are mutually exclusive; give lease for an existing lease, or ttl for a new one",
        )),
        (Some(ttl), None) => Ok(PutExpiry::Ttl { ttl_ms: leases::ttl_ms(ttl)? }),
        (None, lease) => Ok(PutExpiry::Lease(lease.unwrap_or_default())),
    }
}

/// Write one key
///
/// The body is the value, byte for byte. With `ttl`, the key expires unless it is put again or its lease is kept alive
/// in time. Without `lease` and `ttl`, the key is detached from any lease and does not expire.
#[utoipa::path(put, path = "/v1/kv/{key}", tag = "keys", params(
    KeyPath,
    ("lease" = Option<String>, Query,
        description = "attach the key to this lease; the key is deleted when the lease ends"),
    ("ttl" = Option<String>, Query, description = "time to live, such as 30s; 1s to 285years"),
    Durability,
    ("If-Match" = Option<String>, Header,
        description = "write only if the key is at this mod revision; * if it exists"),
    ("If-None-Match" = Option<String>, Header, description = "* writes only if the key does not exist"),
    IdempotencyKey, PreferRedirect, Timeout,
), request_body(content = RawBytes, content_type = "application/octet-stream"), responses(
    BodyErrors, RedirectToLeader, InvalidKey, LeaseNotFound, PreconditionFailed, IdempotencyMismatch,
    UnknownOrNotOffsite,
    (status = 200, description = "updated", body = PutReply),
    (status = 201, description = "created", body = PutReply),
    (status = 409, description = "conflict: off-site durability is unavailable, or the lease belongs to another key"),
    (status = 507, description = "quota_exceeded: a quota is exceeded, or no majority has enough free disk space"),
))]
pub(in crate::api) async fn put_key(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    call.note_durability(PUT)?;
    let key = key_of(call.head.uri.path())?;
    let lease = lease_of(&call.query(PUT)?)?;
    let precondition = Precondition::parse(call.headers())?;
    call.deadline(api)?;
    if let Some(redirect) = call.redirect(api) {
        return Ok(redirect);
    }
    let config = api.config();
    let buffered = body::read(body, config.value_bytes_max, config.body_timeout, api.admission()).await?;
    let key_put = key.clone();
    let value = buffered.bytes.clone();
    let put = match lease {
        PutExpiry::Lease(lease) => TxnOp::Put { key: key_put, value, lease },
        PutExpiry::Ttl { ttl_ms } => {
            TxnOp::PutFor { key: key_put, value, lease: crate::service::new_lease_id(), ttl_ms }
        }
    };
    call.note_idempotency_key(&buffered.bytes)?;
    let guarded = precondition.guard(&key, put)?;
    match guarded_write(api, call, guarded, buffered.bytes.len()).await? {
        OpReply::Put { key, meta } => {
            let status = if meta.version == 1 { StatusCode::CREATED } else { StatusCode::OK };
            let mut response = json(status, &PutReply::from_state(key, meta))?;
            response.headers_mut().insert(header::ETAG, etag(meta.mod_revision, Form::Value));
            Ok(response)
        }
        _ => Err(mismatched_response()),
    }
}

/// Delete one key
#[utoipa::path(delete, path = "/v1/kv/{key}", tag = "keys", params(
    KeyPath, Durability,
    ("If-Match" = Option<String>, Header, description = "delete only if the key is at this mod revision"),
    IdempotencyKey, PreferRedirect, Timeout,
), responses(
    RedirectToLeader, InvalidKey, PreconditionFailed, TooManyRequests, Unavailable, IdempotencyMismatch,
    UnknownOrNotOffsite,
    (status = 200, description = "deleted", body = DeleteReply),
    (status = 404, description = "key_not_found"),
    (status = 409, description = "conflict: off-site durability is unavailable"),
))]
pub(in crate::api) async fn delete_key(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.note_durability(DELETE)?;
    let key = key_of(call.head.uri.path())?;
    let precondition = Precondition::parse(call.headers())?;
    call.deadline(api)?;
    if let Some(redirect) = call.redirect(api) {
        return Ok(redirect);
    }
    call.note_idempotency_key(b"")?;
    let delete = TxnOp::Delete { selector: types::Selector::Key(key.clone()) };
    let guarded = precondition.guard(&key, delete)?;
    match guarded_write(api, call, guarded, 0).await? {
        OpReply::Delete { deleted: 0 } => Err(HttpError::KeyNotFound.into()),
        OpReply::Delete { deleted } => deleted_response(call, deleted),
        _ => Err(mismatched_response()),
    }
}

/// Delete a range of keys
///
/// The range must be named: `prefix` (the empty one is every key), or both `start` and `end` (an empty one is the end
/// of the key space). A range of more than 100,000 keys is refused; delete it in parts.
#[utoipa::path(delete, path = "/v1/kv", tag = "keys", params(
    RangePrefix, RangeStart,
    ("end" = Option<String>, Query, description = "the exclusive upper bound"),
    Durability, IdempotencyKey, PreferRedirect, Timeout,
), responses(
    RedirectToLeader, InvalidRange, TooManyRequests, Unavailable, IdempotencyMismatch, UnknownOrNotOffsite,
    (status = 200, description = "deleted", body = DeleteReply),
    (status = 409, description = "conflict: off-site durability is unavailable"),
))]
pub(in crate::api) async fn delete_keys(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.note_durability(RANGE)?;
    let query = call.query(RANGE)?;
    let selector = selector_of(&query, true)?.ok_or_else(|| {
        Invalid::request("a range delete needs prefix, or start and end; an empty prefix is every key")
    })?;
    let selector = selector.into_state()?;
    call.deadline(api)?;
    if let Some(redirect) = call.redirect(api) {
        return Ok(redirect);
    }
    call.note_idempotency_key(b"")?;
    let txn = state::Txn { success: vec![TxnOp::Delete { selector }], ..state::Txn::default() };
    let reply = call.write(api, txn, 0).await?;
    match only(reply)? {
        OpReply::Delete { deleted } => deleted_response(call, deleted),
        _ => Err(mismatched_response()),
    }
}

/// The range that a query names.
fn selector_of(query: &Query<'_>, both_bounds: bool) -> Result<Option<Selector>, Invalid> {
    let bytes = |name| query.bytes(name).map(bytes::Bytes::copy_from_slice);
    Selector::of_parts(None, bytes("prefix"), bytes("start"), bytes("end"), both_bounds).map_err(Invalid::request)
}

/// The range that a read names; all keys if it names none.
pub(super) fn range_of(query: &Query<'_>) -> Result<KeyRange, Invalid> {
    Ok(match selector_of(query, false)?.map(Selector::into_state).transpose()? {
        Some(types::Selector::Range(range)) => range,
        Some(types::Selector::Key(key)) => KeyRange::single(&key),
        None => KeyRange::all(),
    })
}

fn deleted_response(call: &Call, deleted: u64) -> Result<Response, Failure> {
    let revision = call.revision.unwrap_or_default().get();
    json(StatusCode::OK, &DeleteReply { deleted, revision })
}

/// Runs a conditional write. Returns its response, or fails if the precondition does not hold.
async fn guarded_write(api: &Api, call: &mut Call, guarded: GuardedWrite, bytes: usize) -> Result<OpReply, Failure> {
    let applied_if = guarded.applied_if;
    let had_weak_tag = guarded.had_weak_tag;
    let reply = call.write(api, guarded.txn, bytes).await?;
    let done = reply.succeeded == applied_if;
    match only(reply)? {
        response if done => Ok(response),
        OpReply::Get { records, .. } => {
            let current = records.first().map(|record| record.meta.mod_revision);
            Err(HttpError::PreconditionFailed { current, had_weak_tag }.into())
        }
        _ => Err(mismatched_response()),
    }
}

/// What a `dataref` URL asks for.
enum Dataref {
    /// The same response as a plain read.
    Value,
    /// The `data` field of the feed's event. `key` is the key's name in the event, if the feed renamed it.
    Data { key: Option<Bytes> },
}

impl Dataref {
    /// Reads the parameters `dataref` and `as`; `None` for a plain read.
    fn parse(query: &Query<'_>) -> Result<Option<Self>, Invalid> {
        match (query.bytes("dataref"), query.bytes("as")) {
            (None, None) => Ok(None),
            (Some(b"value"), None) => Ok(Some(Self::Value)),
            (Some(b"data"), key) => Ok(Some(Self::Data { key: key.map(Bytes::copy_from_slice) })),
            (None | Some(b"value"), Some(_)) => {
                Err(Invalid::request("the query parameter \"as\" is allowed only with dataref=data"))
            }
            (Some(other), _) => Err(Invalid::request(format!(
                "the query parameter \"dataref\" is \"{}\"; it must be value or data",
                shown(other)
            ))),
        }
    }
}

/// Reads a key at a revision. If the revision is compacted, returns the record written at it, if that still exists.
async fn read(api: &Api, call: &mut Call, key: &Key, freshness: Freshness) -> Result<Option<state::Record>, Failure> {
    let deadline = call.deadline(api)?;
    let get = |view| api.service().keys.get(view, key.clone(), deadline);
    let (oldest, compacted) = match call.read(api, freshness, KeySpan::one(key.as_ref())).await {
        Err(error @ Failure::Service(ServiceError::Read(ReadError::Compacted { oldest, .. }))) => (oldest, error),
        view => return Ok(get(view?).await?),
    };
    // A record that survived compaction is visible at the oldest readable revision. If another compaction removes that
    // revision meanwhile, read the newest one.
    for at_revision in [Some(oldest), None] {
        let view = match call.read(api, Freshness { at_revision, ..freshness }, KeySpan::one(key.as_ref())).await {
            Err(Failure::Service(ServiceError::Read(ReadError::Compacted { .. }))) => continue,
            view => view?,
        };
        // Accept only the record written at the event's revision. After a restore to an earlier point, the key may have
        // an older value.
        let record = get(view).await?;
        let record = record.filter(|record| Some(record.meta.mod_revision) == freshness.at_revision);
        return record.map(Some).ok_or(compacted);
    }
    Err(compacted)
}

/// The response with the `data` of the put event of a record.
async fn data_response(
    api: &Api,
    call: &mut Call,
    record: state::Record,
    key: Option<Bytes>,
) -> Result<Response, Failure> {
    // The value stays in memory while the request waits for a blocking thread, so reserve memory now.
    call.budget(api).require(2 * record.value.len())?;
    let record = Record::from_state(record, false);
    let record = Record { key: key.unwrap_or(record.key), ..record };
    scanned_json(api, call, move |budget| encode(budget, &WatchEvent::Put { record, prev: None })).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selector(raw: &str, both_bounds: bool) -> Result<Option<Selector>, String> {
        selector_of(&Query::parse(Some(raw), RANGE).unwrap(), both_bounds).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_get_returns_the_raw_value_unless_the_accept_header_asks_for_the_json_record() {
        for (client, accept, form) in [
            ("Go, .NET, OkHttp and Java's HttpClient", None, Form::Value),
            ("curl, wget, fetch and Python's requests", Some("*/*"), Form::Value),
            ("axios and Angular", Some("application/json, text/plain, */*"), Form::Value),
            ("Spring, for a string", Some("text/plain, application/json, application/*+json, */*"), Form::Value),
            ("Java's HttpURLConnection", Some("text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"), Form::Value),
            ("Firefox", Some("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"), Form::Value),
            (
                "Chrome",
                Some("text/html,application/xml;q=0.9,image/webp,*/*;q=0.8,application/signed-exchange;v=b3;q=0.7"),
                Form::Value,
            ),
            ("a client that prefers bytes", Some("application/octet-stream, application/json;q=0.9"), Form::Value),
            ("a client that wants an unsupported type", Some("image/png"), Form::Value),
            ("a client that refuses JSON", Some("application/json;q=0"), Form::Value),
            ("a client that accepts only JSON", Some("application/json"), Form::Record),
            ("Spring, for an object", Some("application/json, application/*+json"), Form::Record),
            ("jQuery's getJSON", Some("application/json, text/javascript, */*; q=0.01"), Form::Record),
            ("HTTPie with --json", Some("application/json, */*;q=0.5"), Form::Record),
        ] {
            let mut headers = HeaderMap::new();
            headers.extend(accept.map(|accept| (header::ACCEPT, HeaderValue::from_static(accept))));
            assert_eq!(form_of(&headers), form, "{client}");
        }
    }

    #[test]
    fn a_range_is_a_prefix_or_two_bounds() {
        assert_eq!(selector("prefix=a%ff", true), Ok(Some(Selector::Prefix(bytes::Bytes::from_static(b"a\xFF")))));
        assert_eq!(selector("prefix=", true), Ok(Some(Selector::Prefix(bytes::Bytes::new()))));
        assert_eq!(selector("", true), Ok(None));
        assert!(selector("start=a", false).is_ok() && selector("end=a", false).is_ok());
        assert!(selector("start=a", true).unwrap_err().contains("both"));
        assert!(selector("end=a", true).unwrap_err().contains("both"));
        assert!(selector("prefix=a&start=b", false).unwrap_err().contains("not several"));
        let open = selector("start=b&end=", true).unwrap().unwrap().into_state().unwrap();
        assert!(matches!(open, crate::types::Selector::Range(range) if range.end().is_none()));
        assert!(selector("start=b&end=a", true).unwrap().unwrap().into_state().is_err());
    }
}
