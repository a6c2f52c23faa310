//! A watcher receives every change once, in order and with the previous value, or learns that history was compacted.
//!
//! Events are compared with the committed log. No change may be missing up to the revision that a watcher was reported
//! to have reached. Delivery time is checked only at the end of a run.

use quorate::node::Wanted;
use quorate::state::{Change, VersionedRecord};
use quorate::types::{Revision, Selector};

use super::Violation;
use super::reference::Reference;
use crate::watchers::{Seen, WatchEvent};

fn wrong(what: String) -> Violation {
    Violation::new("every change is told once", what)
}

/// The changes that a watcher has not heard of.
pub(super) fn unheard(wanted: &Wanted, to: Revision, reference: &Reference) -> Vec<VersionedRecord> {
    let is_wanted = |change: &VersionedRecord| match &wanted.selector {
        Selector::Key(key) => *key == change.key,
        Selector::Range(range) => range.contains(change.key.as_bytes()),
    };
    let is_of_kind =
        |change: &VersionedRecord| wanted.deletes.is_none_or(|deletes| deletes == (change.change == Change::Delete));
    reference.changes(wanted.behind.next(), to).into_iter().filter(is_wanted).filter(is_of_kind).collect()
}

/// Judges what a watcher is told; gives where it goes on.
pub(super) fn check(wanted: &Wanted, news: &WatchEvent, reference: &Reference) -> Result<Revision, Violation> {
    let behind = wanted.behind;
    match news {
        WatchEvent::Changes(seen, upto) => {
            let told: Vec<_> = seen.iter().map(|(change, _)| change.clone()).collect();
            let expected = unheard(wanted, *upto, reference);
            if told != expected {
                return Err(wrong(format!("behind {behind} and up to {upto} {told:?} is told, not {expected:?}")));
            }
            if let Some(change) = seen.iter().find(|change| !is_right_about_before(wanted, change, reference)) {
                return Err(wrong(format!("{change:?} is told, which was not so before")));
            }
            Ok(*upto)
        }
        WatchEvent::Compacted(oldest) if behind < *oldest && *oldest <= reference.oldest() => Ok(*oldest),
        WatchEvent::Compacted(oldest) => {
            Err(wrong(format!("{oldest} is told to be the oldest behind {behind}, and {} is", reference.oldest())))
        }
        WatchEvent::Nothing(_) => Ok(behind),
    }
}

fn is_right_about_before(wanted: &Wanted, (change, previous): &Seen, reference: &Reference) -> bool {
    let before = Revision::new(change.revision.get() - 1);
    let expected = reference.at(before).and_then(|view| view.get(&change.key).expect("memory does not fail"));
    // What is given up can't be told.
    *previous == expected.filter(|_| wanted.previous) || (previous.is_none() && before < reference.oldest())
}
