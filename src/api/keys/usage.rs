//! `GET /v1/usage`: which prefixes hold the most bytes, and which take the most writes.
//!
//! Each page is authorized for the whole prefix. Pages are not pinned to a revision, so compaction can't fail a count.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::api::request::query::shown;
use crate::clock;
use crate::node::ReadError;
use crate::service::Freshness;
use crate::state::{StateView, UsageRead, UsageSum, UsageSums};
use crate::types::{KeyRange, Revision, WallTime};
use crate::wire::{UsageGroup, UsagePage, UsageTotal};

const CURSOR_MAGIC: [u8; 4] = *b"qusg";
const DELIMITER_BYTES_MAX: usize = 16;
const DEPTH_MAX: u64 = 16;
const ROWS_MAX: u64 = 50_000;
const WINDOW_DEFAULT: Duration = Duration::from_hours(1);
const WINDOW_MAX: Duration = Duration::from_hours(366 * 24);

/// The start of the next page.
#[derive(Serialize, Deserialize)]
enum UsageCursor {
    Key(Bytes),
    Revisions(RevisionSpan),
}

/// The revisions that are left to count, and the time at which the whole count begins.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct RevisionSpan {
    from: Revision,
    to: Revision,
    since: Option<WallTime>,
}

/// What a page sums.
enum Source {
    Keys(KeyRange),
    Window(Duration),
    Revisions(RevisionSpan),
}

/// Sum stored bytes or writes by prefix
///
/// Each page covers a bounded part of the keys or of the history. Repeat the request with `cursor`, and add up the
/// groups by name. The caller needs permission to read the whole prefix.
#[utoipa::path(get, path = "/v1/usage", tag = "keys", params(
    ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
    ("by" = Option<String>, Query, description = "bytes (default): the current keys; writes: puts and deletes"),
    ("window" = Option<String>, Query, description = "with by=writes: how far back to count; 1h by default"),
    ("delimiter" = Option<String>, Query, description = "separates the levels of a key; / by default"),
    ("depth" = Option<u64>, Query, description = "group this many levels below the prefix, 1 (default) to 16"),
    ("rows" = Option<u64>, Query, description = "about how many rows a page reads, 1 to 50,000 (default)"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; repeat the other parameters"),
), responses(
    InvalidRange, TooManyRequests, Unavailable,
    (status = 200, description = "the sums of one page", body = UsagePage),
))]
pub(in crate::api) async fn get_usage(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(&["prefix", "by", "window", "delimiter", "depth", "rows", "cursor"])?;
    let read = parse_grouping(&query)?;
    let range = KeyRange::prefix(read.prefix.clone()).map_err(Invalid::range)?;
    let source = parse_source(&query, &range)?;
    let view = call.read(api, Freshness::default(), (&range).into()).await?;
    let now = clock::wall();
    scanned_json(api, call, move |budget| encode(budget, &read_page(&view, &read, source, now)?)).await
}

fn parse_grouping(query: &Query<'_>) -> Result<UsageRead, Invalid> {
    let delimiter = query.bytes("delimiter").unwrap_or(b"/");
    if !(1..=DELIMITER_BYTES_MAX).contains(&delimiter.len()) {
        let len = delimiter.len();
        return Err(Invalid::request(format!(
            "the delimiter has {len} bytes; it must have 1 to {DELIMITER_BYTES_MAX}"
        )));
    }
    Ok(UsageRead {
        prefix: Bytes::copy_from_slice(query.bytes("prefix").unwrap_or_default()),
        delimiter: Bytes::copy_from_slice(delimiter),
        depth: query.number("depth", 1..=DEPTH_MAX)?.unwrap_or(1) as usize,
        rows_max: query.number("rows", 1..=ROWS_MAX)?.unwrap_or(ROWS_MAX) as usize,
    })
}

fn parse_source(query: &Query<'_>, range: &KeyRange) -> Result<Source, Invalid> {
    let window = query.duration("window", WINDOW_MAX)?;
    let position = query.text("cursor")?.map(|text| cursor::open::<UsageCursor>(CURSOR_MAGIC, text)).transpose()?;
    match (query.bytes("by").unwrap_or(b"bytes"), position) {
        (b"bytes", _) if window.is_some() => Err(Invalid::request("window is allowed only with by=writes")),
        (b"bytes", None) => Ok(Source::Keys(range.clone())),
        (b"bytes", Some(UsageCursor::Key(start))) if range.contains(&start) => {
            KeyRange::new(start, range.end().cloned()).map(Source::Keys).map_err(|_| cursor::refused())
        }
        (b"writes", None) => Ok(Source::Window(window.unwrap_or(WINDOW_DEFAULT))),
        (b"writes", Some(UsageCursor::Revisions(span))) => Ok(Source::Revisions(span)),
        (b"bytes" | b"writes", Some(_)) => {
            Err(Invalid::request("the cursor belongs to another request; repeat the parameters of the first page"))
        }
        (other, _) => Err(Invalid::request(format!(
            "the query parameter \"by\" is \"{}\"; it must be bytes or writes",
            shown(other)
        ))),
    }
}

fn read_page(view: &StateView, read: &UsageRead, source: Source, now: WallTime) -> Result<UsagePage, ReadError> {
    let span = match source {
        Source::Keys(range) => {
            let (sums, next) = view.stored_usage(read, &range)?;
            return Ok(page_of(sums, None, next.map(UsageCursor::Key)));
        }
        Source::Window(window) => {
            let (from, since) =
                view.window_start(WallTime::new(now.get().saturating_sub(window.as_millis() as u64))).unzip();
            RevisionSpan { from: from.unwrap_or(Revision::new(1)), to: view.revision(), since }
        }
        Source::Revisions(span) => span,
    };
    let (sums, next) = view.write_usage(read, span.from.max(Revision::new(1)), span.to)?;
    Ok(page_of(sums, span.since, next.map(|from| UsageCursor::Revisions(RevisionSpan { from, ..span }))))
}

fn page_of(sums: UsageSums, since: Option<WallTime>, next: Option<UsageCursor>) -> UsagePage {
    let total = |UsageSum { count, bytes, deletes }| UsageTotal { count, bytes, deletes };
    let group = |((name, is_key), sum)| UsageGroup { name, is_key, sum: total(sum) };
    UsagePage {
        groups: sums.groups.into_iter().map(group).collect(),
        total: total(sums.total),
        approximate: sums.is_approximate,
        compacted: sums.is_compacted,
        since_unix_ms: since.map(WallTime::get),
        next_cursor: next.map(|next| cursor::seal(CURSOR_MAGIC, &next)),
    }
}
