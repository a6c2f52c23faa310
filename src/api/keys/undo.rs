//! `/v1/undo`: `GET` previews putting keys back to an earlier revision, and `POST` writes one batch of it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::service::{UndoRequest, UndoResult, UndoTarget};
use crate::state::{LiveLeases, UndoAction, UndoMode, UndoOptions, UndoPageKind};
use crate::types::limits::{JSON_INTEGER_MAX, TTL_SECONDS_MAX};
use crate::types::{Key, KeyRange, Revision, WallTime};
use crate::wire::{UndoItem, UndoReply};

/// The first three are allowed only in a preview.
const PARAMETERS: &[&str] = &[
    "to_unix_ms",
    "summary",
    "limit",
    "prefix",
    "key",
    "to_revision",
    "preview_revision",
    "lease_ttl",
    "cursor",
    "mode",
    "through_revision",
    "live_leases",
    "all_or_nothing",
];

const LEASE_WARNING: &str = "this undo changes or deletes keys that are on a live lease, such as a leader's key, \
    while their owners still rely on them; send live_leases=skip to leave them alone";

/// How many keys of each action a summary lists.
const SAMPLE_KEYS: u64 = 20;

/// Each mode has its own cursors, so that a request that forgets its mode does not rewind the remaining keys.
fn cursor_magic(mode: UndoMode) -> [u8; 4] {
    match mode {
        UndoMode::Rewind => *b"qund",
        UndoMode::Revert { .. } => *b"qunr",
        UndoMode::Undelete { .. } => *b"qunu",
    }
}

fn parse_mode(query: &Query<'_>, target: UndoTarget, preview: Option<Revision>) -> Result<UndoMode, Invalid> {
    let through = query.revision("through_revision", 1)?;
    if let Some(through) = through {
        let is_after_target = matches!(target, UndoTarget::Revision(target) if target < through);
        if !is_after_target || preview.is_some_and(|preview| through > preview) {
            return Err(Invalid::request(format!(
                "through_revision {through} must be after to_revision, and not after preview_revision"
            )));
        }
    }
    match (query.text("mode")?.unwrap_or("rewind"), through) {
        ("rewind", None) => Ok(UndoMode::Rewind),
        ("rewind", Some(_)) => Err(Invalid::request("through_revision needs mode=revert or mode=undelete")),
        ("revert", Some(through)) => Ok(UndoMode::Revert { through }),
        ("revert", None) => Err(Invalid::request("mode=revert needs through_revision, the change's last revision")),
        ("undelete", through) => Ok(UndoMode::Undelete { through }),
        _ => Err(Invalid::request("mode must be rewind, revert or undelete")),
    }
}

fn parse_options(query: &Query<'_>, mode: UndoMode) -> Result<UndoOptions, Invalid> {
    let live_leases = match query.text("live_leases")? {
        Some("write") if mode == UndoMode::Rewind => LiveLeases::Write,
        None | Some("skip") => LiveLeases::Skip,
        Some("reattach") => LiveLeases::Reattach,
        Some(_) => return Err(Invalid::request("live_leases must be skip or reattach; mode=rewind also allows write")),
    };
    let lease_ttl = query.duration("lease_ttl", Duration::from_secs(TTL_SECONDS_MAX))?;
    if lease_ttl.is_some_and(|ttl| ttl < Duration::from_secs(1)) {
        return Err(Invalid::request("lease_ttl must be at least 1s"));
    }
    let lease_ttl_ms = lease_ttl.map(|ttl| ttl.as_millis() as u64);
    let is_all_or_nothing = query.flag("all_or_nothing")?;
    Ok(UndoOptions { mode, live_leases, lease_ttl_ms, is_all_or_nothing })
}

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
    let options = parse_options(query, parse_mode(query, target, preview)?)?;
    let magic = cursor_magic(options.mode);
    let from = query.text("cursor")?.map(|text| cursor::open::<(Revision, Bytes)>(magic, text)).transpose()?;
    if from.as_ref().is_some_and(|(revision, key)| Some(*revision) != preview || !range.contains(key)) {
        return Err(Invalid::request("the cursor belongs to another undo; repeat its prefix and preview_revision"));
    }
    if from.is_some() && kind == UndoPageKind::Batch && options.is_all_or_nothing {
        return Err(Invalid::request("an all-or-nothing undo is written by one request; leave out the cursor"));
    }
    Ok(UndoRequest { range, from: from.map(|(_, key)| key), target, preview, options, kind })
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
        UndoAction::ChangedLater => "changed_later",
        UndoAction::Recreated => "recreated",
        UndoAction::LiveLease => "live_lease",
        UndoAction::Detached => "detached",
    }
}

async fn run(api: &Api, call: &mut Call, request: UndoRequest, is_summary: bool) -> Result<UndoReply, Failure> {
    let magic = cursor_magic(request.options.mode);
    let UndoResult { page, target, is_approximate, preview, revision } =
        api.service().keys.undo(call.request(api, request)?).await?;
    call.revision = Some(revision);
    let mut counts = BTreeMap::<&str, u64>::new();
    let mut items = Vec::new();
    let item = |(key, action): &(Bytes, UndoAction)| UndoItem { action: name(*action).to_owned(), key: key.clone() };
    for planned in &page.keys {
        let count = counts.entry(name(planned.1)).or_default();
        *count += 1;
        if !is_summary || *count <= SAMPLE_KEYS {
            items.push(item(planned));
        }
    }
    Ok(UndoReply {
        to_revision: target.get(),
        approximate: is_approximate,
        preview_revision: preview.get(),
        revision: revision.get(),
        atomic: page.is_atomic(),
        single_transaction: page.is_single_transaction,
        conflict_count: page.conflicts().count() as u64,
        leased_count: page.leased.len() as u64,
        leased_items: page.leased.iter().take(SAMPLE_KEYS as usize).map(item).collect(),
        warning: (!page.leased.is_empty()).then(|| LEASE_WARNING.to_owned()),
        counts: counts.into_iter().map(|(action, count)| (action.to_owned(), count)).collect(),
        items,
        next_cursor: page.next.map(|key| cursor::seal(magic, &(preview, key))),
    })
}

/// Preview an undo
///
/// Lists the keys that would be created, changed and deleted to put a prefix or a key back to an earlier revision. For
/// the next page, repeat the options, and send `to_revision`, `preview_revision` and the cursor of the response.
#[utoipa::path(get, path = "/v1/undo", tag = "keys", params(
    ("prefix" = Option<String>, Query, description = "the keys to put back; empty for all"),
    ("key" = Option<String>, Query, description = "one key, instead of a prefix"),
    ("to_revision" = Option<u64>, Query, description = "the revision to go back to"),
    ("to_unix_ms" = Option<u64>, Query,
        description = "go back to the last revision known to have existed at this time"),
    ("preview_revision" = Option<u64>, Query, description = "the revision to compare with; the newest by default"),
    ("mode" = Option<String>, Query,
        description = "rewind (default): all later changes; revert: one change; undelete: only deletes"),
    ("through_revision" = Option<u64>, Query,
        description = "the change's last revision; required for revert, optional for undelete"),
    ("live_leases" = Option<String>, Query,
        description = "skip their keys (default); reattach: skip, but put back their former keys; write (rewind only)"),
    ("all_or_nothing" = Option<bool>, Query, description = "plan one transaction of up to 10,000 keys"),
    ("lease_ttl" = Option<String>, Query, description = "also restore keys whose lease has ended, with this TTL"),
    ("summary" = Option<bool>, Query, description = "count many more keys per page, and list only 20 of each action"),
    ("limit" = Option<u64>, Query, description = "without summary: keys per page, 1 to 1,000 (default)"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page"),
    Timeout,
), responses(
    InvalidKey, RevisionCompacted, TooManyRequests, Unavailable,
    (status = 200, description = "a page of the preview", body = UndoReply),
))]
pub(in crate::api) async fn preview_undo(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(PARAMETERS)?;
    let is_summary = query.flag("summary")?;
    let limit = query.number("limit", 1..=1_000)?;
    let kind = UndoPageKind::Preview(if is_summary { usize::MAX } else { limit.unwrap_or(1_000) as usize });
    let request = parse(&query, query.time("to_unix_ms", JSON_INTEGER_MAX)?, kind)?;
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
    ("mode" = Option<String>, Query, description = "as in the preview"),
    ("through_revision" = Option<u64>, Query, description = "as in the preview"),
    ("live_leases" = Option<String>, Query, description = "as in the preview"),
    ("all_or_nothing" = Option<bool>, Query,
        description = "write nothing and return 409 if a key conflicts, or if one transaction is too small"),
    ("lease_ttl" = Option<String>, Query, description = "as in the preview"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous batch"),
    Timeout,
), responses(
    InvalidKey, RevisionCompacted, TooManyRequests, Unavailable, UnknownOrNotOffsite, QuotaExceeded,
    (status = 200, description = "the batch is committed", body = UndoReply),
    (status = 409, description = "conflict"),
))]
pub(in crate::api) async fn run_undo(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let request = parse(&call.plain_query(&PARAMETERS[3..])?, None, UndoPageKind::Batch)?;
    if request.preview.is_none() {
        return Err(Invalid::request("preview_revision is missing; get it from GET /v1/undo").into());
    }
    json(StatusCode::OK, &run(api, call, request, true).await?)
}
