//! `/v1/undo`: `GET` previews putting keys back to an earlier revision, and `POST` writes one batch of it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;

use super::call::{Call, json};
use super::context::Api;
use super::counted::counted_json;
use super::cursor;
use super::problem::Failure;
use super::query::Query;
use crate::service::{UndoRequest, UndoResult, UndoTarget};
use crate::state::{UndoAction, UndoPageKind};
use crate::types::limits::{JSON_INTEGER_MAX, TTL_SECONDS_MAX};
use crate::types::{Key, KeyRange, Revision, WallTime};
use crate::wire::{Invalid, Problem, UndoItem, UndoReply};

/// The first three are allowed only in a preview.
const PARAMETERS: &[&str] =
    &["to_unix_ms", "summary", "limit", "prefix", "key", "to_revision", "preview_revision", "lease_ttl", "cursor"];
const CURSOR_MAGIC: [u8; 4] = *b"qund";

/// How many keys of each action a summary lists.
const SAMPLE_KEYS: u64 = 20;

fn parse(query: &Query<'_>, time: Option<u64>, kind: UndoPageKind) -> Result<UndoRequest, Invalid> {
    let range = match (query.bytes("prefix"), query.bytes("key")) {
        (Some(prefix), None) => {
            KeyRange::prefix(prefix.to_vec()).map_err(|error| Invalid::request(error.to_string()))?
        }
        (None, Some(key)) => KeyRange::single(&Key::new(key.to_vec()).map_err(Invalid::key)?),
        _ => return Err(Invalid::request("give either prefix or key; an empty prefix selects all keys")),
    };
    let preview = query.revision("preview_revision", 0)?;
    let target = match (query.revision("to_revision", 0)?, time, preview) {
        (Some(target), None, Some(preview)) if target > preview => {
            return Err(Invalid::request(format!(
                "revision {target} is after the preview at {preview}; go back further"
            )));
        }
        (Some(target), None, _) => UndoTarget::Revision(target),
        (None, Some(time), None) => UndoTarget::Time(WallTime::new(time)),
        _ => return Err(Invalid::request("give to_revision; only a new preview can have to_unix_ms instead")),
    };
    let from = query.text("cursor")?.map(|text| cursor::open::<(Revision, Bytes)>(CURSOR_MAGIC, text)).transpose()?;
    if from.as_ref().is_some_and(|(revision, key)| Some(*revision) != preview || !range.contains(key)) {
        return Err(Invalid::request("the cursor belongs to another undo; repeat its prefix and preview_revision"));
    }
    let lease_ttl = query.duration("lease_ttl", Duration::from_secs(TTL_SECONDS_MAX))?;
    if lease_ttl.is_some_and(|ttl| ttl < Duration::from_secs(1)) {
        return Err(Invalid::request("lease_ttl must be at least 1s"));
    }
    let lease_ttl_ms = lease_ttl.map(|ttl| ttl.as_millis() as u64);
    Ok(UndoRequest { range, from: from.map(|(_, key)| key), target, preview, lease_ttl_ms, kind })
}

fn name(action: UndoAction) -> &'static str {
    match action {
        UndoAction::Create => "create",
        UndoAction::Change => "change",
        UndoAction::Delete => "delete",
        UndoAction::AlreadyRestored => "already_restored",
        UndoAction::Conflict => "conflict",
        UndoAction::Claim => "lock_claim",
        UndoAction::LeaseEnded => "lease_ended",
        UndoAction::Mirrored => "mirrored",
    }
}

async fn run(api: &Api, call: &mut Call, request: UndoRequest, is_summary: bool) -> Result<UndoReply, Failure> {
    let is_first_page = request.from.is_none();
    let UndoResult { page, target, is_approximate, preview, revision } =
        api.service().keys.undo(call.request(api, request)?).await?;
    call.revision = Some(revision);
    let (mut counts, mut items) = (BTreeMap::<&str, u64>::new(), Vec::new());
    for (key, action) in page.keys {
        let count = counts.entry(name(action)).or_default();
        *count += 1;
        if !is_summary || *count <= SAMPLE_KEYS {
            items.push(UndoItem { action: name(action).to_owned(), key });
        }
    }
    Ok(UndoReply {
        to_revision: target.get(),
        approximate: is_approximate,
        preview_revision: preview.get(),
        revision: revision.get(),
        atomic: is_first_page && page.next.is_none() && page.size.fits_transaction(),
        counts: counts.into_iter().map(|(action, count)| (action.to_owned(), count)).collect(),
        items,
        next_cursor: page.next.map(|key| cursor::seal(CURSOR_MAGIC, &(preview, key))),
    })
}

/// Preview an undo
///
/// Lists the keys that would be created, changed and deleted to put a prefix or a key back to an earlier revision. For
/// the next page, send `to_revision`, `preview_revision` and the cursor of the response.
#[utoipa::path(get, path = "/v1/undo", tag = "keys", params(
    ("prefix" = Option<String>, Query, description = "the keys to put back; empty for all"),
    ("key" = Option<String>, Query, description = "one key, instead of a prefix"),
    ("to_revision" = Option<u64>, Query, description = "the revision to go back to"),
    ("to_unix_ms" = Option<u64>, Query, description = "go back to the last revision known to have existed at this time"),
    ("preview_revision" = Option<u64>, Query, description = "the revision to compare with; the newest by default"),
    ("lease_ttl" = Option<String>, Query, description = "also restore keys whose lease has ended, with this TTL"),
    ("summary" = Option<bool>, Query, description = "count many more keys per page, and list only 20 of each action"),
    ("limit" = Option<u64>, Query, description = "without summary: keys per page, 1 to 1,000 (default)"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page"),
    ("Quorate-Timeout" = Option<String>, Header, description = "how long to wait, such as 5s; at most 60s"),
), responses(
    (status = 200, description = "a page of the preview", body = UndoReply),
    (status = 400, description = "bad_request, invalid_key", body = Problem, content_type = "application/problem+json"),
    (status = 410, description = "revision_compacted", body = Problem, content_type = "application/problem+json"),
    (status = 429, description = "too_many_requests", body = Problem, content_type = "application/problem+json"),
    (status = 503, description = "no_leader, no_quorum, not_ready", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn preview_undo(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(PARAMETERS)?;
    let (is_summary, limit) = (query.flag("summary")? == Some(true), query.number("limit", 1..=1_000)?);
    let kind = UndoPageKind::Preview(if is_summary { usize::MAX } else { limit.unwrap_or(1_000) as usize });
    let request = parse(&query, query.number("to_unix_ms", 0..=JSON_INTEGER_MAX)?, kind)?;
    let reply = run(api, call, request, is_summary).await?;
    counted_json(api, call, &reply)
}

/// Write one batch of an undo
///
/// Writes the next keys of a preview in one transaction. Repeat the request with the cursor until there is none. A key
/// that changed after `preview_revision` is never written, so a repeat is safe without an idempotency key.
#[utoipa::path(post, path = "/v1/undo", tag = "keys", params(
    ("prefix" = Option<String>, Query, description = "as in the preview"),
    ("key" = Option<String>, Query, description = "as in the preview"),
    ("to_revision" = u64, Query, description = "from the preview's response"),
    ("preview_revision" = u64, Query, description = "from the preview's response"),
    ("lease_ttl" = Option<String>, Query, description = "as in the preview"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous batch"),
    ("Quorate-Timeout" = Option<String>, Header, description = "how long to wait, such as 5s; at most 60s"),
), responses(
    (status = 200, description = "the batch is committed", body = UndoReply),
    (status = 400, description = "bad_request, invalid_key", body = Problem, content_type = "application/problem+json"),
    (status = 409, description = "conflict", body = Problem, content_type = "application/problem+json"),
    (status = 410, description = "revision_compacted", body = Problem, content_type = "application/problem+json"),
    (status = 429, description = "too_many_requests", body = Problem, content_type = "application/problem+json"),
    (status = 503, description = "no_leader, no_quorum, not_ready", body = Problem, content_type = "application/problem+json"),
    (status = 504, description = "outcome_unknown, not_offsite", body = Problem, content_type = "application/problem+json"),
    (status = 507, description = "quota_exceeded", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn run_undo(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    call.reject_idempotency_key()?;
    let request = parse(&call.query(&PARAMETERS[3..])?, None, UndoPageKind::Batch)?;
    if request.preview.is_none() {
        return Err(Invalid::request("preview_revision is missing; get it from GET /v1/undo").into());
    }
    json(StatusCode::OK, &run(api, call, request, true).await?)
}
