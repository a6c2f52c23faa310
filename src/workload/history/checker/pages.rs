//! Checks listings. A page states the value of every key in its range, and that no other key exists there.
//!
//! Consecutive pages must have the same revision, with no overlap and no gap. A page becomes a step for every known key
//! in its range, including keys that it omits. `chain` and `search` check those steps.

use std::collections::HashMap;

use super::super::{Action, List, ListResponse, Operation, Response};
use super::index::Index;
use super::step::Observation;
use super::steps::{KeySteps, empty_step};
use super::{Violation, ViolationKind};

/// The most pages of one listing.
const PAGES_MAX: usize = 1_000;

/// The state of a listing after one of its pages.
struct ListingState<'a> {
    /// The last key that was returned; `None` before the first page.
    last: Option<&'a str>,
    /// Records so far.
    records: u64,
    revision: Option<u64>,
}

/// Splits all pages into steps, and reports those that contradict themselves or the previous page.
pub(super) fn split_into_steps<'a>(index: &Index<'a>, keys: &mut [KeySteps<'a>]) -> Vec<Violation> {
    let by_id: HashMap<u64, usize> =
        index.operations.iter().enumerate().map(|(at, operation)| (operation.id, at)).collect();
    let mut violations = Vec::new();
    for (at, operation) in index.operations.iter().enumerate() {
        let (Action::List(list), Some(Response::List(page))) = (&operation.action, operation.response()) else {
            continue;
        };
        if index.known[at].broken {
            continue;
        }
        let before = match listing_state(index, &by_id, list) {
            Ok(before) => before,
            Err(why) => {
                let message = format!("{operation} can't be checked: {why}");
                violations.push(Violation::new(ViolationKind::Undecided, Some(&list.prefix), message, [operation]));
                continue;
            }
        };
        let other = list.continues.and_then(|id| by_id.get(&id)).map(|at| &index.operations[*at]);
        match contradiction(list, page, &before) {
            Some(why) => {
                let message = format!("{operation} {why}");
                let involved = std::iter::once(operation).chain(other);
                violations.push(Violation::new(ViolationKind::MixedPage, Some(&list.prefix), message, involved));
            }
            None => add_steps(index, at, list, page, before.last, keys),
        }
    }
    violations
}

/// The state of a listing after its earlier pages.
fn listing_state<'a>(
    index: &Index<'a>,
    by_id: &HashMap<u64, usize>,
    list: &List,
) -> Result<ListingState<'a>, &'static str> {
    let mut listing_state = ListingState { last: None, records: 0, revision: None };
    let mut next = list.continues;
    let mut steps = 0;
    while let Some(id) = next {
        let operation: Option<&'a Operation> = by_id.get(&id).map(|at| &index.operations[*at]);
        let Some((Action::List(before), Some(Response::List(page)))) =
            operation.map(|operation| (&operation.action, operation.response()))
        else {
            return Err("it continues an operation that is not a successfully read page");
        };
        if before.prefix != list.prefix {
            return Err("it continues a listing of another prefix");
        }
        if steps == 0 {
            if !page.more {
                return Err("it continues the last page of a listing");
            }
            listing_state.last = page.records.last().map(|record| record.key.as_str());
            listing_state.revision = Some(page.revision);
        }
        listing_state.records += page.records.len() as u64;
        next = before.continues;
        steps += 1;
        if steps > PAGES_MAX {
            return Err("it follows too many pages, or the pages form a cycle");
        }
    }
    Ok(listing_state)
}

/// Describes why a page is invalid regardless of the store's contents, if it is.
fn contradiction(list: &List, page: &ListResponse, before: &ListingState<'_>) -> Option<String> {
    if let Some(revision) = before.revision.filter(|revision| *revision != page.revision) {
        return Some(format!(
            "is of revision {}, and the page before it of revision {revision}; all pages must be of the same",
            page.revision
        ));
    }
    let mut last = before.last;
    for record in &page.records {
        if last.is_some_and(|last| last >= record.key.as_str()) {
            return Some(format!("returns the key {} after {}", record.key, last.unwrap_or_default()));
        }
        if !record.key.starts_with(&list.prefix) {
            return Some(format!("returns the key {}, which does not begin with {}", record.key, list.prefix));
        }
        last = Some(&record.key);
    }
    let records = page.records.len() as u64;
    if records > list.limit {
        return Some(format!("has {records} records, and {} were asked for at most", list.limit));
    }
    if page.more && records == 0 {
        return Some("is empty, and says that more follows".to_owned());
    }
    let so_far = before.records + records;
    let fits = if page.more { so_far < page.count } else { so_far == page.count };
    let all = if page.more { "and more follow" } else { "and those are all" };
    (!fits).then(|| format!("says that {} keys have the prefix, but {so_far} were returned so far, {all}", page.count))
}

/// Adds a step for each key in the page's range.
fn add_steps<'a>(
    index: &Index<'a>,
    at: usize,
    list: &'a List,
    page: &'a ListResponse,
    from: Option<&str>,
    keys: &mut [KeySteps<'a>],
) {
    let first = match from {
        Some(from) => index.keys.partition_point(|key| *key <= from),
        None => index.keys.partition_point(|key| *key < list.prefix.as_str()),
    };
    let last = page.records.last().filter(|_| page.more).map(|record| record.key.as_str());
    let mut records = page.records.iter().peekable();
    for (key, name) in index.keys.iter().enumerate().skip(first) {
        if !name.starts_with(&list.prefix) || last.is_some_and(|last| *name > last) {
            break;
        }
        let record = records.next_if(|record| record.key == **name);
        let mut step = empty_step(index, at);
        step.before.push(Observation::Is(record.map(Into::into)));
        keys[key].positioned.push(step);
    }
}
