//! `GET /v1/kv` with `delimiter` or `contains`: one level of the key tree, and a search for a part of a key.
//!
//! All pages of a cursor are read at one revision, and each page is authorized for the whole range.

use http::header;
use serde::{Deserialize, Serialize};

use super::list;
use crate::api::prelude::*;
use crate::api::request::accept::VARY;
use crate::api::request::{cursor, freshness};
use crate::node::ReadError;
use crate::service::{Freshness, ResponseBudget};
use crate::state::{self, RangeRead, StateView};
use crate::storage::Order;
use crate::types::limits::{JSON_INTEGER_MAX, KEY_BYTES_MAX, PAGE_BYTES_MAX};
use crate::types::{KeyRange, Revision};
use crate::wire::size::Encoding;
use crate::wire::{Record, SearchPage, TreePage};

const CURSOR_MAGIC: [u8; 4] = *b"qbrw";

/// The longest delimiter and the longest search text, in bytes.
const DELIMITER_BYTES_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 256;

/// About the most rows that one page of a search reads.
const SEARCH_ROWS_MAX: usize = 50_000;

/// Which keys of the range are listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Mode {
    /// Lists one level of the key tree under a prefix, splitting keys at this delimiter.
    Delimiter(Bytes),
    Contains(Bytes),
}

/// Everything that stays the same from page to page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Listing {
    mode: Mode,
    range: KeyRange,
    descending: bool,
    keys_only: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct BrowseCursor {
    listing: Listing,
    revision: Revision,
    /// The start of the rest of the range, or its end in descending order.
    edge: Bytes,
}

/// One page to read.
#[derive(Debug)]
pub(super) struct Browse {
    listing: Listing,
    /// `None` if nothing is left of the range.
    rest: Option<KeyRange>,
    limit: usize,
    freshness: Freshness,
    /// The revision of the cursor, if there is one.
    pinned: Option<Revision>,
}

impl Mode {
    fn parse(query: &Query<'_>) -> Result<Option<Self>, Invalid> {
        let bytes = |name| query.bytes(name).map(Bytes::copy_from_slice);
        let mode = match (bytes("delimiter"), bytes("contains")) {
            (None, None) => return Ok(None),
            (Some(delimiter), None) => Self::Delimiter(delimiter),
            (None, Some(text)) => Self::Contains(text),
            (Some(_), Some(_)) => return Err(Invalid::request("delimiter and contains are mutually exclusive")),
        };
        mode.check().map(|()| Some(mode))
    }

    fn check(&self) -> Result<(), Invalid> {
        let (name, len, most) = match self {
            Self::Delimiter(delimiter) => ("delimiter", delimiter.len(), DELIMITER_BYTES_MAX),
            Self::Contains(text) => ("contains", text.len(), TEXT_BYTES_MAX),
        };
        let wrong =
            || Invalid::request(format!("the query parameter \"{name}\" has {len} bytes; it must have 1 to {most}"));
        (1..=most).contains(&len).then_some(()).ok_or_else(wrong)
    }
}

impl Listing {
    /// The rest of the range from `edge` on, in the order of the listing.
    fn beyond(&self, edge: Bytes) -> Option<KeyRange> {
        let start = self.range.start().clone();
        let end = self.range.end().cloned();
        match self.descending {
            true => KeyRange::new(start, Some(end.map_or(edge.clone(), |end| end.min(edge)))).ok(),
            false => KeyRange::new(start.max(edge), end).ok(),
        }
    }

    /// The rest of the range after the key `after`, or after the whole subtree that contains it.
    fn after(&self, after: &[u8]) -> Result<Option<KeyRange>, Invalid> {
        let Mode::Delimiter(delimiter) = &self.mode else { return Err(after_needs_delimiter()) };
        let after = Bytes::copy_from_slice(after);
        let prefix = self.range.start();
        if !after.starts_with(prefix) || after.len() > KEY_BYTES_MAX {
            return Err(Invalid::request(format!(
                "the query parameter \"after\" must begin with the prefix, and have at most {KEY_BYTES_MAX} bytes"
            )));
        }
        let edge = match (state::subtree_of(&after, prefix.len(), delimiter), self.descending) {
            (subtree, true) => Some(subtree.unwrap_or(after)),
            (Some(subtree), false) => KeyRange::prefix(subtree).ok().and_then(|keys| keys.end().cloned()),
            (None, false) => Some([&after[..], b"\0"].concat().into()),
        };
        Ok(edge.and_then(|edge| self.beyond(edge)))
    }

    const fn order(&self) -> Order {
        if self.descending { Order::Descending } else { Order::Ascending }
    }
}

fn after_needs_delimiter() -> Invalid {
    Invalid::request("the query parameter \"after\" needs delimiter, and is not allowed with cursor")
}

impl Browse {
    /// Reads the parameters; `None` if they are those of a plain listing.
    pub(in crate::api) fn parse(query: &Query<'_>, local_only: bool) -> Result<Option<Self>, Invalid> {
        let mode = Mode::parse(query)?;
        let after = query.bytes("after");
        let text = query.text("cursor")?;
        if after.is_some() && (mode.is_none() || text.is_some()) {
            return Err(after_needs_delimiter());
        }
        let cursor = match text.map(|text| cursor::open::<BrowseCursor>(CURSOR_MAGIC, text)).transpose() {
            Err(_) | Ok(None) if mode.is_none() => return Ok(None),
            cursor => cursor?,
        };
        let plan = list::Plan::without_cursor(query, local_only)?;
        if plan.count_only {
            return Err(Invalid::request("count_only is not allowed with delimiter or contains"));
        }
        let limit = plan.limit;
        let freshness = plan.freshness;
        if let Some(BrowseCursor { listing, revision, edge }) = cursor {
            if mode.is_some_and(|mode| mode != listing.mode) {
                return Err(list::contradicts_cursor("delimiter or contains"));
            }
            plan.check_same(query, &listing.range, listing.order(), listing.keys_only)?;
            if freshness.at_revision.is_some_and(|wanted| wanted != revision) {
                return Err(list::contradicts_cursor("revision"));
            }
            if listing.mode.check().is_err() || !(1..=JSON_INTEGER_MAX).contains(&revision.get()) {
                return Err(cursor::refused());
            }
            return Ok(Some(Self { rest: listing.beyond(edge), listing, limit, freshness, pinned: Some(revision) }));
        }
        let Some(mode) = mode else { return Ok(None) };
        if matches!(mode, Mode::Delimiter(_)) && query.bytes("start").or(query.bytes("end")).is_some() {
            return Err(Invalid::request(
                "delimiter needs a prefix instead of start and end; use after to start later",
            ));
        }
        let descending = plan.order == Order::Descending;
        let listing = Listing { mode, range: plan.range, descending, keys_only: plan.keys_only };
        let rest = after.map_or_else(|| Ok(Some(listing.range.clone())), |after| listing.after(after))?;
        Ok(Some(Self { listing, rest, limit, freshness, pinned: None }))
    }

    /// Reads the page.
    pub(in crate::api) async fn respond(self, api: &Api, call: &mut Call) -> Result<Response, Failure> {
        let asked = self.freshness;
        let freshness = self.pinned.map_or(asked, |revision| freshness::of_later_page(asked, revision));
        let view = call.read(api, freshness, (&self.listing.range).into()).await?;
        let staleness = call.staleness.take().flatten();
        call.note_read(asked, view.revision(), staleness);
        let mut response = scanned_json(api, call, move |budget| self.page_body(&view, budget)).await?;
        response.headers_mut().insert(header::VARY, VARY);
        Ok(response)
    }

    fn page_body(self, view: &StateView, budget: &ResponseBudget) -> Result<Bytes, Failure> {
        let Self { listing, rest, limit, .. } = self;
        let revision = view.revision();
        let keys_only = listing.keys_only;
        let order = listing.order();
        let read = rest.map(|range| RangeRead { range, order, limit, bytes_max: PAGE_BYTES_MAX, keys_only });
        let page = match (&read, &listing.mode) {
            (None, _) => Ok(state::BrowsePage::default()),
            (Some(read), Mode::Delimiter(delimiter)) => {
                view.tree_level(read, listing.range.start().len(), delimiter, json_size)
            }
            (Some(read), Mode::Contains(text)) => {
                let search = TextSearch::new(text);
                view.filtered(read, SEARCH_ROWS_MAX, json_size, |key, _| search.is_in(key))
            }
        };
        let page = page.map_err(ReadError::from)?;
        let edge = page.rest.and_then(|rest| if listing.descending { rest.end() } else { Some(rest.start()) }.cloned());
        let next_cursor =
            edge.map(|edge| cursor::seal(CURSOR_MAGIC, &BrowseCursor { listing: listing.clone(), revision, edge }));
        let items = page.records.into_iter().map(|record| Record::from_state(record, keys_only)).collect();
        match listing.mode {
            Mode::Delimiter(_) => encode(budget, &TreePage::new(revision, items, &page.prefixes, next_cursor)),
            Mode::Contains(_) => {
                encode(budget, &SearchPage { revision: revision.get(), items, examined: page.examined, next_cursor })
            }
        }
    }
}

/// The most bytes that a key and its value take in JSON.
pub(super) fn json_size(key: &[u8], value: &[u8]) -> usize {
    Encoding::Text.record_len(key, value)
}

/// Finds a text in keys, ignoring case. Bytes that are not UTF-8 match only themselves. The time is linear in the
/// length of the key (Knuth-Morris-Pratt).
struct TextSearch {
    /// In lower case, and not empty.
    text: Vec<u8>,
    /// For each length of a partial match, the length of the next shorter one that ends at the same byte.
    fallbacks: Vec<usize>,
    /// Whether the text is a sequence of whole characters.
    is_utf8: bool,
}

impl TextSearch {
    fn new(text: &[u8]) -> Self {
        let is_utf8 = std::str::from_utf8(text).is_ok();
        let text = if is_utf8 { lower_case(text) } else { text.to_ascii_lowercase() };
        let mut search = Self { text, fallbacks: vec![0, 0], is_utf8 };
        for at in 1..search.text.len() {
            let matched = search.advance(search.fallbacks[at], search.text[at]);
            search.fallbacks.push(matched);
        }
        search
    }

    /// The length of the partial match after one more byte.
    fn advance(&self, mut matched: usize, byte: u8) -> usize {
        while matched > 0 && self.text[matched] != byte {
            matched = self.fallbacks[matched];
        }
        matched + usize::from(self.text[matched] == byte)
    }

    fn is_in(&self, key: &[u8]) -> bool {
        let has_text = |key: &[u8]| {
            let mut matched = 0;
            key.iter().any(|byte| {
                matched = self.advance(matched, byte.to_ascii_lowercase());
                matched == self.text.len()
            })
        };
        if self.is_utf8 && !key.is_ascii() { has_text(&lower_case(key)) } else { has_text(key) }
    }
}

/// Converts each character by itself, so that the result does not depend on its neighbours.
fn lower_case(bytes: &[u8]) -> Vec<u8> {
    let mut lower = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        lower.extend(chunk.valid().chars().flat_map(char::to_lowercase).collect::<String>().bytes());
        lower.extend(chunk.invalid());
    }
    lower
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(raw: &str) -> Result<Option<Browse>, String> {
        let query = Query::parse(Some(raw), list::PARAMETERS).map_err(|invalid| invalid.detail)?;
        Browse::parse(&query, false).map_err(|invalid| invalid.detail)
    }

    fn cursor_of(raw: &str, edge: &'static str) -> String {
        let listing = parse(raw).unwrap().unwrap().listing;
        cursor::seal(CURSOR_MAGIC, &BrowseCursor { listing, revision: Revision::new(9), edge: edge.into() })
    }

    #[test]
    fn a_search_ignores_case_and_takes_any_bytes() {
        let is_found = |text: &[u8], key: &[u8]| TextSearch::new(text).is_in(key);
        assert!(is_found(b"DB", b"config/db/url") && is_found(b"db", b"\xFF/DB") && !is_found(b"db", b"d"));
        assert!(is_found("grÜ".as_bytes(), "a/GRüße".as_bytes()) && !is_found("ü".as_bytes(), b"u"));
        assert!(is_found(b"\xC3", "Ü".as_bytes()) && is_found(b"\xFFa", b"x\xFFA") && !is_found(b"\xFE", b"\xFF"));
    }

    proptest::proptest! {
        #[test]
        fn key_search_agrees_with_a_naive_substring_search(text in "[abA]{1,6}", key in "[abB]{0,24}") {
            let expected = key.to_lowercase().contains(&text.to_lowercase());
            proptest::prop_assert_eq!(TextSearch::new(text.as_bytes()).is_in(key.as_bytes()), expected);
        }
    }

    #[test]
    fn the_after_parameter_skips_a_key_or_its_whole_subtree_in_both_sort_orders() {
        let rest = |raw: &str| parse(&format!("prefix=a/&delimiter=/&{raw}")).unwrap().unwrap().rest;
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, Some(end.into())).ok();
        assert_eq!(rest("after=a/k"), range("a/k\0", "a0"));
        assert_eq!(rest("after=a/d/"), range("a/d0", "a0"));
        assert_eq!(rest("after=a/d/x/y"), range("a/d0", "a0"));
        assert_eq!(rest("after=a/k&order=desc"), range("a/", "a/k"));
        assert_eq!(rest("after=a/d/x&order=desc"), range("a/", "a/d/"));
        assert_eq!(rest("after=a/&order=desc"), None);
    }

    #[test]
    fn a_cursor_never_leaves_the_range_that_is_authorized() {
        for (order, edge) in [("asc", ""), ("desc", "z")] {
            let cursor = cursor_of(&format!("prefix=a/&delimiter=/&order={order}"), edge);
            assert_eq!(parse(&format!("cursor={cursor}")).unwrap().unwrap().rest, KeyRange::prefix("a/").ok());
        }
    }

    #[test]
    fn parameters_that_are_malformed_or_contradict_the_cursor_are_refused() {
        let cursor = cursor_of("prefix=a&delimiter=/", "ab");
        for same in ["prefix=a", "delimiter=/", "order=asc", "keys_only=false", "revision=9", "limit=3"] {
            assert_eq!(parse(&format!("cursor={cursor}&{same}")).unwrap().unwrap().pinned, Some(Revision::new(9)));
        }
        for other in ["prefix=b", "delimiter=:", "contains=a", "order=desc", "keys_only", "revision=8", "after=ab"] {
            assert!(parse(&format!("cursor={cursor}&{other}")).is_err(), "{other}");
        }
        for raw in [
            "delimiter=",
            "delimiter=12345678901234567",
            "contains=",
            "delimiter=/&contains=a",
            "delimiter=/&start=a",
            "delimiter=/&count_only",
            "delimiter=/&cursor=AAAA",
            "delimiter=/&prefix=a&after=b",
            "contains=a&after=a",
            "after=a",
        ] {
            assert!(parse(raw).is_err(), "{raw}");
        }
        assert!(parse("prefix=a&cursor=AAAA").unwrap().is_none());
    }
}
