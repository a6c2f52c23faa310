//! A watcher receives every change once, in order and with the previous value, or learns that history was compacted.
//!
//! Events are compared with the committed log. No change may be missing up to the revision that a watcher was reported
//! to have reached. Delivery time is checked only at the end of a run.

use quorate::internals::node::WatchSpec;
use quorate::internals::state::{Change, VersionedRecord};
use quorate::types::{Revision, Selector};

use super::Violation;
use super::reference::Reference;
use crate::sim::watchers::{Seen, WatchEvent};

fn wrong(what: String) -> Violation {
    Violation::new("every change is delivered once", what)
}

/// The matching changes up to `to` that a watcher has not received.
pub(super) fn undelivered(wanted: &WatchSpec, to: Revision, reference: &Reference) -> Vec<VersionedRecord> {
    let is_wanted = |change: &VersionedRecord| match &wanted.selector {
        Selector::Key(key) => *key == change.key,
        Selector::Range(range) => range.contains(change.key.as_bytes()),
    };
    let is_of_kind =
        |change: &VersionedRecord| wanted.deletes.is_none_or(|deletes| deletes == (change.change == Change::Delete));
    reference.changes(wanted.behind.next(), to).into_iter().filter(is_wanted).filter(is_of_kind).collect()
}

/// Checks a watcher's event. Returns the revision after which the watcher resumes.
pub(super) fn check(wanted: &WatchSpec, event: &WatchEvent, reference: &Reference) -> Result<Revision, Violation> {
    let after = wanted.behind;
    match event {
        WatchEvent::Changes(seen, upto) => {
            let delivered: Vec<_> = seen.iter().map(|(change, _)| change.clone()).collect();
            let expected = undelivered(wanted, *upto, reference);
            if delivered != expected {
                return Err(wrong(format!("after {after} and up to {upto}: got {delivered:?}, not {expected:?}")));
            }
            if let Some(change) = seen.iter().find(|change| !has_correct_previous(wanted, change, reference)) {
                return Err(wrong(format!("{change:?} has the wrong previous value")));
            }
            Ok(*upto)
        }
        WatchEvent::Compacted(oldest) if after < *oldest && *oldest <= reference.oldest() => Ok(*oldest),
        WatchEvent::Compacted(oldest) => {
            Err(wrong(format!("a watch after {after} got compaction at {oldest}, but it is at {}", reference.oldest())))
        }
        WatchEvent::Failed(_) => Ok(after),
    }
}

fn has_correct_previous(wanted: &WatchSpec, (change, previous): &Seen, reference: &Reference) -> bool {
    let before = Revision::new(change.revision.get() - 1);
    let expected = reference.at(before).and_then(|view| view.get(&change.key).expect("memory does not fail"));
    // A previous value may be missing if it was compacted.
    *previous == expected.filter(|_| wanted.previous) || (previous.is_none() && before < reference.oldest())
}
