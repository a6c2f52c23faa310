//! Handlers for `/v1/audit`: the audit log of this node, and a search in the logs of all members.

use futures::stream;
use http::HeaderValue;

use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::audit::AuditFilter;
use crate::service::{AuditPage, AuditSearch, ResponseBudget};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::units::TIME_MS_MAX;
use crate::wire::AuditSearchPage;

const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

/// Read the audit log of this node
///
/// One record per line, oldest first. Admin requests, sign-ins and denials are always recorded; with `--audit`, so is
/// access to keys. Each node records only the requests that it receives.
#[utoipa::path(get, path = "/v1/audit", tag = "operations", params(
    ("after" = Option<u64>, Query, description = "only records after this record number"),
), responses(
    TooManyRequests, NotReady,
    (status = 200, description = "the records; a response that ends without its last chunk is incomplete",
        body = String, content_type = "application/x-ndjson"),
))]
pub(in crate::api) async fn get_audit(api: &Api, call: &Call) -> Result<Response, Failure> {
    let after = call.query(&["after"])?.number("after", 0..=JSON_INTEGER_MAX)?.unwrap_or_default();
    let reader = api.service().audit.read_audit_log(call.request(api, after)?).await?;
    let pages = stream::try_unfold(reader, |reader| reader.next_page());
    Ok(typed(LINES, Body::from_stream(pages)))
}

const CURSOR_MAGIC: [u8; 4] = *b"qaud";

const PARAMETERS: &[&str] = &["user", "key", "request", "refused", "since_unix_ms", "until_unix_ms", "limit", "cursor"];

/// The most records in a page, and the default.
const RECORDS_MAX: u64 = 1_000;
const RECORDS_DEFAULT: u64 = 100;

fn parse(query: &Query<'_>) -> Result<AuditSearch, Invalid> {
    let filter = AuditFilter {
        user: query.text("user")?.map(str::to_owned),
        key: query.bytes("key").map(<[u8]>::to_vec),
        request: query.text("request")?.map(str::to_owned),
        refused: query.flag("refused")?,
        since_ms: query.time("since_unix_ms", TIME_MS_MAX)?,
        until_ms: query.time("until_unix_ms", TIME_MS_MAX)?,
    };
    if filter.since_ms.zip(filter.until_ms).is_some_and(|(since, until)| since > until) {
        return Err(Invalid::request("since_unix_ms is later than until_unix_ms; swap them"));
    }
    let limit = query.number("limit", 1..=RECORDS_MAX)?.unwrap_or(RECORDS_DEFAULT) as usize;
    let from = query.text("cursor")?.map(|text| cursor::open(CURSOR_MAGIC, text)).transpose()?;
    Ok(AuditSearch { filter, limit, from })
}

fn page_body(AuditPage { lines, rest, silent }: AuditPage, budget: &ResponseBudget) -> Result<Bytes, Failure> {
    let records = lines.iter().map(|line| serde_json::from_str(line)).collect::<Result<_, _>>();
    let records = records.map_err(|error| HttpError::Internal(error.to_string()))?;
    let next_cursor = (!rest.positions.is_empty()).then(|| cursor::seal(CURSOR_MAGIC, &rest));
    encode(budget, &AuditSearchPage { records, next_cursor, silent })
}

/// Search the audit logs of all members
///
/// Returns the matching records, newest first. The work for a page is bounded, so a page can be empty although there is a
/// next one. A search does not verify the hash chains; `quorate audit verify` does.
#[utoipa::path(get, path = "/v1/audit/search", tag = "operations", params(
    ("user" = Option<String>, Query, description = "only requests by this user"),
    ("key" = Option<String>, Query, description = "only requests for this key, or for a range that includes it"),
    ("request" = Option<String>, Query, description = "only requests whose method and path contain this text"),
    ("refused" = Option<bool>, Query, description = "only requests that got status 401 or 403"),
    ("since_unix_ms" = Option<u64>, Query, description = "only records from this time on"),
    ("until_unix_ms" = Option<u64>, Query, description = "only records up to this time"),
    ("limit" = Option<u64>, Query, description = "maximum records per page, 1 to 1,000; 100 by default"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; repeat the filters with it"),
    Timeout,
), responses(
    TooManyRequests, NotReady,
    (status = 200, description = "a page of records", body = AuditSearchPage),
))]
pub(in crate::api) async fn search_audit(api: &Api, call: &Call) -> Result<Response, Failure> {
    let search = parse(&call.query(PARAMETERS)?)?;
    let page = api.service().audit.search(call.request(api, search)?).await?;
    scanned_json(api, call, move |budget| page_body(page, budget)).await
}
