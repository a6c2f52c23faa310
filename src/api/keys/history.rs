//! `GET /v1/history/{key}`: the versions of a key that are not compacted.
//!
//! The key can also be a query parameter, because browsers remove the segments `.` and `..` from a path.

use super::browse::json_size;
use crate::api::prelude::*;
use crate::api::request::freshness;
use crate::api::request::path::key_in;
use crate::node::ReadError;
use crate::state::{HistoryRead, KeySpan};
use crate::types::Key;
use crate::types::limits::PAGE_BYTES_MAX;
use crate::wire::HistoryPage;

const PATH_PREFIX: &str = "/v1/history/";

/// `key` is allowed only if the path has no key.
const PARAMETERS: &[&str] = &["key", "limit", "keys_only", "consistency", "max_staleness", "min_revision", "revision"];

/// The most versions in a page, and the default.
const VERSIONS_MAX: u64 = 1_000;
const VERSIONS_DEFAULT: u64 = 100;

/// Get the history of a key
///
/// Returns the versions that can still be read, newest first, deletes included: every change after the compaction
/// revision, and the value that the key had at that revision. A key without such versions has an empty list. The store
/// records the time of only some revisions, so each version has an earliest and a latest time.
#[utoipa::path(get, path = "/v1/history/{key}", tag = "keys", params(
    ("key" = String, Path, description = "the key, percent-encoded"),
    ("limit" = Option<u64>, Query,
        description = "maximum versions per page, 1 to 1,000; 100 by default. A page of large values may have fewer"),
    KeysOnly,
    ("revision" = Option<u64>, Query,
        description = "start with the version in effect at this revision; next_revision of the previous page"),
    ReadConsistency, MaxStaleness, MinRevision, PreferLocal, Timeout,
), responses(
    InvalidKey, RevisionCompacted, TooManyRequests, UnavailableOrStale,
    (status = 200, description = "a page of versions", body = HistoryPage),
))]
pub(in crate::api) async fn get_history(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let key = key_in(call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default())?;
    respond(api, call, key, &PARAMETERS[1..]).await
}

/// Get the history of a key, with the key in the query
///
/// The same as `GET /v1/history/{key}`, for clients that would change the segments `.` and `..` in a path.
#[utoipa::path(get, path = "/v1/history", tag = "keys", params(
    ("key" = String, Query, description = "the key; a plus is `%2B`, `+` a space"),
    ("limit" = Option<u64>, Query, description = "maximum versions per page, 1 to 1,000; 100 by default"),
    KeysOnly,
    ("revision" = Option<u64>, Query, description = "start with the version in effect at this revision"),
    ReadConsistency, MaxStaleness, MinRevision, PreferLocal, Timeout,
), responses(
    InvalidKey, RevisionCompacted, TooManyRequests, UnavailableOrStale,
    (status = 200, description = "a page of versions", body = HistoryPage),
))]
pub(in crate::api) async fn get_history_by_query(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let key = call.query(PARAMETERS)?.bytes("key").map(<[u8]>::to_vec);
    let key = key.ok_or_else(|| Invalid::key("the key is missing; use /v1/history/KEY or /v1/history?key=KEY"))?;
    respond(api, call, Key::new(key).map_err(Invalid::key)?, PARAMETERS).await
}

async fn respond(api: &Api, call: &mut Call, key: Key, allowed: &'static [&'static str]) -> Result<Response, Failure> {
    let query = call.query(allowed)?;
    let freshness = freshness::parse(&query, call.prefers("local"))?;
    let limit = query.number("limit", 1..=VERSIONS_MAX)?.unwrap_or(VERSIONS_DEFAULT) as usize;
    let read = HistoryRead { limit, bytes_max: PAGE_BYTES_MAX, keys_only: query.flag("keys_only")? };
    let view = call.read(api, freshness, KeySpan::one(key.as_ref())).await?;
    scanned_json(api, call, move |budget| {
        let history = view.key_history(&key, read, json_size).map_err(ReadError::from)?;
        encode(budget, &HistoryPage::new(key, view.revision(), history))
    })
    .await
}
