//! `GET /v1/changes` and `GET /v1/audit/writers`: what changed under a prefix, and who changed it.

mod events;

use serde::{Deserialize, Serialize};

use self::events::{EventCollector, EventKind, Grouping, OpenDeletes, shown_time};
use crate::api::prelude::*;
use crate::api::request::cursor;
use crate::api::request::query::shown;
use crate::service::WriterSearch;
use crate::state::{ChangePosition, StateView};
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{KeyRange, Revision, WallTime};
use crate::wire::{ChangesPage, RevisionWriter, WritersPage};

const PARAMETERS: &[&str] =
    &["prefix", "view", "since_unix_ms", "until_unix_ms", "from_revision", "to_revision", "limit", "cursor"];
const CHANGES_MAGIC: [u8; 4] = *b"qchg";
const WRITERS_MAGIC: [u8; 4] = *b"qwrt";

/// The most revisions in a search for writers.
const REVISIONS_MAX: usize = 200;

/// A summary has about this many periods at most. Their length is one of `PERIOD_SECONDS`, or whole days.
const PERIODS_MAX: u64 = 60;
const PERIOD_SECONDS: [u64; 13] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600, 10_800, 43_200];

/// The requested span. All bounds are inclusive.
struct SpanBounds {
    times: [Option<u64>; 2],
    revisions: [Option<u64>; 2],
}

/// A span in revisions, and how far it has been read.
#[derive(Serialize, Deserialize)]
struct ChangesCursor {
    after: Revision,
    last: Revision,
    period_ms: u64,
    position: ChangePosition,
    open: OpenDeletes,
}

impl SpanBounds {
    fn parse(query: &Query<'_>) -> Result<Self, Invalid> {
        let pair =
            |from, to, read: &dyn Fn(&'static str) -> Result<Option<u64>, Invalid>| match [read(from)?, read(to)?] {
                [Some(first), Some(last)] if first > last => {
                    Err(Invalid::request(format!("{from} ({first}) is after {to} ({last}); swap them")))
                }
                pair => Ok(pair),
            };
        Ok(Self {
            times: pair("since_unix_ms", "until_unix_ms", &|name| query.time(name, JSON_INTEGER_MAX))?,
            revisions: pair("from_revision", "to_revision", &|name| query.number(name, 0..=JSON_INTEGER_MAX))?,
        })
    }

    /// The cursor of the first page. The span includes every revision that can have been written in it.
    fn start(&self, view: &StateView) -> ChangesCursor {
        let Self { times: [since, until], revisions: [from, to] } = *self;
        let before_since = since.map(|at| view.revision_surely_at(WallTime::new(at.saturating_sub(1))));
        let after = before_since.max(from.map(|from| Revision::new(from.saturating_sub(1)))).unwrap_or_default();
        let last = until.map_or(view.revision(), |at| view.revision_possibly_at(WallTime::new(at)));
        let last = to.map_or(last, |to| last.min(Revision::new(to)));
        let [begin, end] = [after.max(view.oldest_revision()).next(), last].map(|at| shown_time(view, at).unwrap_or(0));
        let least = end.saturating_sub(begin).div_ceil(PERIODS_MAX * 1_000);
        let seconds =
            PERIOD_SECONDS.into_iter().find(|round| *round >= least).unwrap_or(least.next_multiple_of(86_400));
        let position = ChangePosition::after(last);
        ChangesCursor { after, last, period_ms: seconds * 1_000, position, open: OpenDeletes::default() }
    }
}

/// List past changes
///
/// Returns the changes under a prefix that are not compacted, newest first and without values. Keys that the caller is
/// not authorized to read are neither listed nor counted. Each page examines a bounded part of the history.
#[utoipa::path(get, path = "/v1/changes", tag = "keys", params(
    ("prefix" = Option<String>, Query, description = "all keys by default"),
    ("view" = Option<String>, Query, description = "revisions (default): one event for each revision; deleted: one for \
        each deleted key; summary: one for each mass delete, and puts and deletes by period"),
    ("since_unix_ms" = Option<u64>, Query, description = "only changes that can be from this time or later"),
    ("until_unix_ms" = Option<u64>, Query, description = "only changes that can be from this time or earlier"),
    ("from_revision" = Option<u64>, Query, description = "the first revision"),
    ("to_revision" = Option<u64>, Query, description = "the last revision"),
    ("limit" = Option<u64>, Query, description = "events per page, 1 to 1,000; 100 by default"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; repeat prefix and view"),
    Timeout,
), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "a page of changes", body = ChangesPage),
))]
pub(in crate::api) async fn list_changes(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(PARAMETERS)?;
    let range = KeyRange::prefix(query.bytes("prefix").unwrap_or_default().to_vec());
    let range = range.map_err(|error| Invalid::request(error.to_string()))?;
    let kind = match query.bytes("view") {
        None | Some(b"revisions") => EventKind::Revision,
        Some(b"deleted") => EventKind::DeletedKey,
        Some(b"summary") => EventKind::MassDelete,
        Some(other) => {
            let wrong = format!("the view is \"{}\"; it must be revisions, deleted or summary", shown(other));
            return Err(Invalid::request(wrong).into());
        }
    };
    let bounds = SpanBounds::parse(&query)?;
    let limit = query.number("limit", 1..=1_000)?.unwrap_or(100) as usize;
    let from = query.text("cursor")?.map(|text| cursor::open::<ChangesCursor>(CHANGES_MAGIC, text)).transpose()?;
    if from.as_ref().is_some_and(|from| from.period_ms < 1_000 || from.after.get() > JSON_INTEGER_MAX) {
        return Err(cursor::refused().into());
    }
    let prefix_len = range.start().len();
    let changes = api.service().keys.changes(call.request(api, range)?).await?;
    scanned_json(api, call, move |budget| {
        let view = &changes.view;
        let oldest = changes.view.oldest_revision();
        let ChangesCursor { after, last, period_ms, position, open } = from.unwrap_or_else(|| bounds.start(view));
        let mut collector = EventCollector::new(view, Grouping { kind, limit, prefix_len, period_ms }, open);
        let rest = changes.search(after.max(oldest), position, |change| collector.accept(change))?;
        let (events, periods, open) = collector.finish();
        let next_cursor =
            rest.map(|position| cursor::seal(CHANGES_MAGIC, &ChangesCursor { after, last, period_ms, position, open }));
        let revision = last.get();
        let compacted_revision = oldest.get();
        let truncated = after < oldest;
        encode(
            budget,
            &ChangesPage { revision, compacted_revision, truncated, events, periods, period_ms, next_cursor },
        )
    })
    .await
}

/// Find who wrote revisions
///
/// Searches the audit logs of all members that respond. They record only the writes that `--audit` selects.
#[utoipa::path(get, path = "/v1/audit/writers", tag = "keys", params(
    ("revisions" = Option<String>, Query, description = "up to 200 revisions, separated by commas"),
    ("cursor" = Option<String>, Query, description = "next_cursor of the previous page; it replaces revisions"),
    Timeout,
), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "the writers that this page found", body = WritersPage),
))]
pub(in crate::api) async fn find_writers(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let query = call.query(&["revisions", "cursor"])?;
    let wrong = || Invalid::request(format!("revisions must be 1 to {REVISIONS_MAX} numbers, separated by commas"));
    let search = if let Some(text) = query.text("cursor")? {
        cursor::open::<WriterSearch>(WRITERS_MAGIC, text)?
    } else {
        let numbers = query.text("revisions")?.unwrap_or_default().split(',');
        let revisions: Option<_> = numbers.map(|text| text.parse().ok().map(Revision::new)).collect();
        WriterSearch { revisions: revisions.ok_or_else(wrong)?, from: None }
    };
    if search.revisions.len() > REVISIONS_MAX {
        return Err(wrong().into());
    }
    let found = api.service().audit.writers(call.request(api, search)?).await?;
    let writers = found.records.into_iter().map(|(revision, record)| RevisionWriter {
        revision: revision.get(),
        user: record.user,
        client: record.client.map(|address| address.to_string()),
    });
    let next_cursor = (!found.rest.revisions.is_empty()).then(|| cursor::seal(WRITERS_MAGIC, &found.rest));
    counted_json(api, call, &WritersPage { writers: writers.collect(), silent: found.silent, next_cursor })
}
