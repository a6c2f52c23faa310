//! `GET /v1/kv`: listings, in pages or as a stream of lines.
//!
//! All pages of a cursor, and all lines of a stream, are read at one revision. A request holds at most one page in
//! memory, and a slow client pauses the reading. Disk reads run on a limited number of blocking threads.

use futures::stream;
use http::HeaderMap;
use http::header::{self, HeaderValue};

use super::browse::Browse;
use super::kv::range_of;
use crate::api::prelude::*;
use crate::api::request::accept::{VARY, preference};
use crate::api::request::cursor::Cursor;
use crate::api::request::freshness;
use crate::node::ReadError;
use crate::service::{Caller, Freshness, Permit, ResponseBudget};
use crate::state::{self, Page, RangeRead, StateView};
use crate::storage::Order;
use crate::types::limits::{PAGE_BYTES_MAX, PAGE_RECORDS_DEFAULT, PAGE_RECORDS_MAX};
use crate::types::{KeyRange, Revision};
use crate::wire::size::{ESCAPE_BYTES_MAX, Encoding, RECORD_OVERHEAD_BYTES};
use crate::wire::{AnyListing, Listing, Record};

pub(in crate::api) const PARAMETERS: &[&str] = &[
    "prefix",
    "start",
    "end",
    "limit",
    "cursor",
    "keys_only",
    "count_only",
    "order",
    "consistency",
    "max_staleness",
    "min_revision",
    "revision",
    "delimiter",
    "after",
    "contains",
];

const NDJSON_TYPE: &str = "application/x-ndjson";

/// The most bytes of JSON for the records of a page; a single record may take more. The rest of 16 MiB is for the
/// cursor.
const PAGE_JSON_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX - 64 * 1024;

/// The most records in one chunk of a stream.
const CHUNK_RECORDS_MAX: usize = 1_000;

/// A chunk of a stream ends once it holds this many bytes of keys and values.
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// What a listing asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(in crate::api) range: KeyRange,
    pub(in crate::api) order: Order,
    pub(in crate::api) limit: usize,
    pub(in crate::api) keys_only: bool,
    pub(in crate::api) count_only: bool,
    cursor: Option<Cursor>,
    pub(in crate::api) freshness: Freshness,
}

/// The error for a parameter that contradicts the cursor.
pub(super) fn contradicts_cursor(name: &str) -> Invalid {
    Invalid::request(format!(
        "{name} differs from the listing that the cursor belongs to; omit it or restart the listing"
    ))
}

impl Plan {
    /// Parameters that are given with a cursor must agree with it.
    fn parse(query: &Query<'_>, local_only: bool) -> Result<Self, Invalid> {
        let plan = Self::without_cursor(query, local_only)?;
        let Some(cursor) = query.text("cursor")?.map(Cursor::decode).transpose()? else { return Ok(plan) };
        plan.check_same(query, &cursor.range, cursor.order(), cursor.keys_only)?;
        if plan.freshness.at_revision.is_some_and(|revision| revision != cursor.revision) {
            return Err(contradicts_cursor("revision"));
        }
        if plan.count_only {
            return Err(Invalid::request(
                "count_only and cursor are mutually exclusive; every page already has the total count",
            ));
        }
        let range = cursor.range.clone();
        Ok(Self { range, order: cursor.order(), keys_only: cursor.keys_only, cursor: Some(cursor), ..plan })
    }

    /// Fails if the query gives another range, order or `keys_only` than the first page had.
    pub(super) fn check_same(
        &self,
        query: &Query<'_>,
        range: &KeyRange,
        order: Order,
        keys_only: bool,
    ) -> Result<(), Invalid> {
        let is_given = |names: &[&'static str]| names.iter().any(|name| query.bytes(name).is_some());
        let differences = [
            ("the range (prefix, start, end)", is_given(&["prefix", "start", "end"]) && self.range != *range),
            ("order", is_given(&["order"]) && self.order != order),
            ("keys_only", is_given(&["keys_only"]) && self.keys_only != keys_only),
        ];
        differences.iter().find(|(_, differs)| *differs).map_or(Ok(()), |(name, _)| Err(contradicts_cursor(name)))
    }

    /// Reads all parameters but the cursor.
    pub(super) fn without_cursor(query: &Query<'_>, local_only: bool) -> Result<Self, Invalid> {
        let freshness = freshness::parse(query, local_only)?;
        let order = match query.bytes("order") {
            None | Some(b"asc") => Order::Ascending,
            Some(b"desc") => Order::Descending,
            Some(_) => return Err(Invalid::request("the query parameter \"order\" must be asc or desc")),
        };
        let limit = query.number("limit", 1..=PAGE_RECORDS_MAX as u64)?.unwrap_or(PAGE_RECORDS_DEFAULT as u64) as usize;
        let range = range_of(query)?;
        let keys_only = query.flag("keys_only")?;
        Ok(Self { range, order, limit, keys_only, count_only: query.flag("count_only")?, cursor: None, freshness })
    }

    fn page_freshness(&self) -> Freshness {
        self.cursor.as_ref().map_or(self.freshness, |cursor| freshness::of_later_page(self.freshness, cursor.revision))
    }

    fn range_read(&self, range: KeyRange, limit: usize, bytes_max: usize) -> RangeRead {
        RangeRead { range, order: self.order, limit, bytes_max, keys_only: self.keys_only }
    }

    fn listing(&self, page: Page, revision: Revision, count: u64) -> Listing {
        let last = page.records.last().filter(|_| page.more).map(|record| record.key.clone());
        let next_cursor = last.map(|last| self.cursor_after(last, revision, count).encode());
        let items = page.records.into_iter().map(|record| Record::from_state(record, self.keys_only)).collect();
        Listing { revision: revision.get(), count, items, next_cursor }
    }

    fn cursor_after(&self, last: crate::types::Key, revision: Revision, count: u64) -> Cursor {
        Cursor {
            range: self.range.clone(),
            descending: self.order == Order::Descending,
            keys_only: self.keys_only,
            revision,
            count,
            last,
        }
    }
}

/// List keys
///
/// Returns a page of a range, or of all keys if no range is given. `count` covers the whole range. With `Accept:
/// application/x-ndjson`, streams the whole range, one record per line. A stream that ends without a connection error
/// is complete.
///
/// With `delimiter`, returns one level of the key tree: the keys directly under the prefix, and the prefixes of the
/// deeper ones. With `contains`, returns the keys that contain a text. Neither response has a `count`.
#[utoipa::path(get, path = "/v1/kv", tag = "keys", params(
    RangePrefix, RangeStart, RangeEnd,
    ("limit" = Option<u64>, Query, description = "maximum records per page, 1 to 10,000; 1,000 by default. A page of \
        large records may have fewer"),
    ("cursor" = Option<String>, Query,
        description = "next_cursor of the previous page; keeps range, order, keys_only and revision"),
    ("delimiter" = Option<String>, Query,
        description = "1 to 16 bytes, usually a slash: keys that have it after the prefix are grouped into `prefixes`"),
    ("after" = Option<String>, Query,
        description = "with delimiter, instead of cursor: start after this key or prefix, in the requested order"),
    ("contains" = Option<String>, Query, description = "only keys that contain these 1 to 256 bytes, ignoring case. A \
        request examines about 50,000 keys, so a page can be empty although there is a next one"),
    KeysOnly,
    ("count_only" = Option<bool>, Query, description = "only count"),
    ("order" = Option<String>, Query, description = "asc (default) or desc"),
    ReadConsistency, MaxStaleness, MinRevision, AtRevision, PreferLocal, Timeout,
), responses(
    InvalidRange, RevisionCompacted, TooManyRequests, UnavailableOrStale,
    (status = 200, description = "a page, or all records, one per line",
        content((AnyListing = "application/json"), (Record = "application/x-ndjson"))),
))]
pub(in crate::api) async fn list_keys(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let streamed = wants_stream(call.headers());
    let query = call.query(PARAMETERS)?;
    if !streamed && let Some(browse) = Browse::parse(&query, call.prefers("local"))? {
        return browse.respond(api, call).await;
    }
    let plan = Plan::parse(&query, call.prefers("local"))?;
    if streamed {
        for name in ["limit", "cursor", "count_only", "delimiter", "after", "contains"] {
            if query.bytes(name).is_some() {
                let detail = format!(
                    "the query parameter \"{name}\" is not allowed with {NDJSON_TYPE}, which streams the \
                        whole range"
                );
                return Err(Invalid::request(detail).into());
            }
        }
        let permit = api.admission().streams.enter(1)?;
        let view = call.read(api, plan.freshness, (&plan.range).into()).await?;
        let api = api.clone();
        let caller = call.caller.clone();
        let rest = Some(plan.range.clone());
        return Ok(stream_response(ListingStream { api, caller, plan, view, rest, _permit: permit }));
    }
    let view = call.read(api, plan.page_freshness(), (&plan.range).into()).await?;
    let staleness = call.staleness.take().flatten();
    call.note_read(plan.freshness, view.revision(), staleness);
    let mut response = scanned_json(api, call, move |budget| page_body(&plan, &view, budget)).await?;
    response.headers_mut().insert(header::VARY, VARY);
    Ok(response)
}

/// Whether the client wants NDJSON: it must name that type, with at least the weight of JSON.
fn wants_stream(headers: &HeaderMap) -> bool {
    let lines = preference(headers, NDJSON_TYPE);
    lines.named && lines.weight > 0 && lines.weight >= preference(headers, "application/json").weight
}

/// Reads and encodes one page.
fn page_body(plan: &Plan, view: &StateView, budget: &ResponseBudget) -> Result<Bytes, Failure> {
    let revision = view.revision();
    let listing = if plan.count_only {
        let count = view.count(&plan.range).map_err(ReadError::from)?;
        Listing { revision: revision.get(), count, items: Vec::new(), next_cursor: None }
    } else {
        let rest = plan.cursor.as_ref().map_or_else(|| Some(plan.range.clone()), Cursor::rest);
        let mut page = match rest {
            Some(range) => view.range(&plan.range_read(range, plan.limit, PAGE_BYTES_MAX)).map_err(ReadError::from)?,
            None => Page { records: Vec::new(), more: false },
        };
        limit_encoded_size(&mut page, PAGE_JSON_BYTES_MAX);
        let count = match &plan.cursor {
            Some(cursor) => cursor.count,
            None if page.more => view.count(&plan.range).map_err(ReadError::from)?,
            None => page.records.len() as u64,
        };
        plan.listing(page, revision, count)
    };
    encode(budget, &listing)
}

/// The most bytes that a record takes in JSON.
fn encoded_len(record: &state::Record) -> usize {
    Encoding::Text.record_len(record.key.as_bytes(), &record.value)
}

/// Ends a page before the record that would take its JSON over `bytes_max`. The first record always stays.
fn limit_encoded_size(page: &mut Page, bytes_max: usize) {
    let all_escaped = |record: &state::Record| {
        RECORD_OVERHEAD_BYTES + ESCAPE_BYTES_MAX * (record.key.as_bytes().len() + record.value.len())
    };
    if page.records.iter().map(all_escaped).sum::<usize>() <= bytes_max {
        return;
    }
    let mut bytes = 0;
    let fitting = page.records.iter().take_while(|record| {
        bytes += encoded_len(record);
        bytes <= bytes_max
    });
    let kept = fitting.count().max(1);
    page.more |= kept < page.records.len();
    page.records.truncate(kept);
}

/// The position of a streamed listing.
struct ListingStream {
    api: Api,
    caller: Caller,
    plan: Plan,
    view: StateView,
    /// What is still to be read; `None` at the end.
    rest: Option<KeyRange>,
    /// Counts the stream against the limit on streamed responses.
    _permit: Permit,
}

/// Streams a whole range. A chunk is read only after the client has taken the previous one. A manual compaction or a
/// loss of access aborts the stream; automatic compaction does not.
fn stream_response(start: ListingStream) -> Response {
    let chunks = stream::try_unfold(start, |mut streaming| async move {
        let Some(range) = streaming.rest.take() else { return Ok(None) };
        // The status has been sent, so only a broken connection can show that the stream is incomplete.
        let lines = streaming.chunk(range).await.map_err(|failure| std::io::Error::other(failure.to_string()))?;
        Ok::<_, std::io::Error>(Some((lines, streaming)))
    });
    let mut response = typed(HeaderValue::from_static(NDJSON_TYPE), Body::from_stream(chunks));
    response.headers_mut().insert(header::VARY, VARY);
    response
}

impl ListingStream {
    /// Reads the first lines of a range, and notes what is left of it.
    async fn chunk(&mut self, range: KeyRange) -> Result<Bytes, Failure> {
        let service = self.api.service();
        let revision = self.view.revision();
        let keys_only = self.plan.keys_only;
        let view = self.view.clone();
        let read = self.plan.range_read(range, CHUNK_RECORDS_MAX, CHUNK_BYTES_MAX);
        let measure = move || {
            let page = view.range(&read).map_err(ReadError::from)?;
            Ok::<_, Failure>((page.records.iter().map(encoded_len).sum::<usize>(), page))
        };
        let (bytes, Page { records, more }) = service.scan(None, measure).await?;
        let last = records.last().filter(|_| more).map(|record| record.key.clone());
        self.rest = last.and_then(|last| self.plan.cursor_after(last, revision, 0).rest());
        let memory = self.api.admission().reserve_stream_part(bytes).await;
        let lines = service.scan(None, move || lines(records, keys_only, bytes)).await?;
        service.keys.check_listing(&self.caller, &self.plan.range, revision)?;
        Ok(memory.answer(lines))
    }
}

/// One line for each record; they take at most `bytes`.
fn lines(records: Vec<state::Record>, keys_only: bool, bytes: usize) -> Result<Vec<u8>, Failure> {
    let mut lines = Vec::with_capacity(bytes);
    for record in records {
        serde_json::to_writer(&mut lines, &Record::from_state(record, keys_only))
            .map_err(|error| HttpError::Internal(error.to_string()))?;
        lines.push(b'\n');
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Key;

    fn plan(raw: &str) -> Result<Plan, String> {
        let query = Query::parse(Some(raw), PARAMETERS).map_err(|invalid| invalid.detail)?;
        Plan::parse(&query, false).map_err(|invalid| invalid.detail)
    }

    fn page(keys: &[&'static str], more: bool) -> Page {
        let record = |key: &&'static str| state::Record {
            key: Key::new(*key).unwrap(),
            value: Bytes::new(),
            meta: state::RecordMeta::default(),
        };
        Page { records: keys.iter().map(record).collect(), more }
    }

    #[test]
    fn a_listing_without_parameters_is_the_first_page_of_everything() {
        let plan = plan("").unwrap();
        assert_eq!(
            (plan.range, plan.limit, plan.keys_only, plan.order),
            (KeyRange::all(), 1_000, false, Order::Ascending)
        );
    }

    #[test]
    fn the_next_page_is_read_at_the_revision_of_the_first() {
        let first = plan("prefix=a&order=desc&keys_only&limit=2").unwrap();
        let listing = first.listing(page(&["ac", "ab"], true), Revision::new(9), 5);
        assert_eq!((listing.revision, listing.count, listing.items.len()), (9, 5, 2));
        let cursor = listing.next_cursor.unwrap();
        let next = plan(&format!("cursor={cursor}&limit=2")).unwrap();
        assert_eq!((&next.range, next.order, next.keys_only), (&first.range, Order::Descending, true));
        let freshness = next.page_freshness();
        assert_eq!((freshness.at_revision, freshness.min_revision), (Some(Revision::new(9)), Some(Revision::new(9))));
        let last = next.listing(page(&["aa"], false), Revision::new(9), 5);
        assert_eq!(last.next_cursor, None);
    }

    #[test]
    fn parameters_that_contradict_the_cursor_are_refused() {
        let first = plan("prefix=a&keys_only").unwrap();
        let cursor = first.listing(page(&["aa"], true), Revision::new(9), 5).next_cursor.unwrap();
        for same in ["prefix=a", "keys_only=true", "order=asc", "revision=9", "consistency=stale"] {
            assert!(plan(&format!("cursor={cursor}&{same}")).is_ok(), "{same}");
        }
        for other in ["prefix=b", "start=a", "keys_only=false", "order=desc", "revision=8", "count_only"] {
            assert!(plan(&format!("cursor={cursor}&{other}")).is_err(), "{other}");
        }
    }

    #[test]
    fn malformed_listings_are_refused() {
        let cases = [
            "limit=0",
            "limit=10001",
            "limit=x",
            "order=up",
            "cursor=",
            "cursor=AAAA",
            "cursor=%ff",
            "start=b&end=a",
            "start=a&end=a",
            "prefix=a&end=b",
            "keys_only=maybe",
            "key=a",
            "limit=1&limit=1",
        ];
        for raw in cases {
            assert!(plan(raw).is_err(), "{raw}");
        }
    }
}
