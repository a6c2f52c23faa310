//! What `undo` and `restore --prefix` share: which changes are undone, how strictly, and samples of keys.

use bytes::Bytes;

use super::error::Error;
use super::observer::Observer;
use crate::types::escape::readable;

/// How many keys of one kind a message names.
const NAMED_KEYS: usize = 10;

/// Introduces the keys that are left to the holders of their leases.
pub(super) const LIVE_LEASES_SKIPPED: &str =
    "keys on live leases are skipped; only a rewind with --include-leased writes them";

/// The revisions of one change. Both ends are included, and `first` is at least 1.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChangeSpan {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// Which changes are undone, and how strictly.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Scope {
    /// The one change to revert. Without it, all later changes are undone.
    pub(crate) change: Option<ChangeSpan>,
    pub(crate) only_deleted: bool,
    /// Whether a rewind also writes keys on live leases. Lock claims are never written.
    pub(crate) include_leased: bool,
    /// Whether one transaction or nothing is written. By default, only a revert is atomic.
    pub(crate) all_or_nothing: Option<bool>,
}

impl Scope {
    /// Whether both the puts and the deletes of one change are undone.
    pub(crate) fn is_revert(&self) -> bool {
        self.change.is_some() && !self.only_deleted
    }

    /// Whether only some of the later changes are undone.
    pub(crate) fn keeps_other_changes(&self) -> bool {
        self.change.is_some() || self.only_deleted
    }

    pub(crate) fn is_all_or_nothing(&self) -> bool {
        self.all_or_nothing.unwrap_or_else(|| self.is_revert())
    }

    /// Rejects a plan that would be written in part, unless that is allowed.
    pub(super) fn check(&self, conflicts: Option<String>, is_single_transaction: bool) -> Result<(), Error> {
        let option = if self.is_revert() { "give --partial" } else { "leave out --all-or-nothing" };
        match conflicts {
            _ if !self.is_all_or_nothing() => Ok(()),
            Some(keys) => Err(Error::refused(format!(
                "these keys have later changes, a lease or a mirror: {keys}; nothing was changed. \
                 To put back only the other keys, {option}"
            ))),
            None if !is_single_transaction => Err(Error::refused(format!(
                "these keys do not fit in one transaction, so nothing was changed; to write several, {option}"
            ))),
            None => Ok(()),
        }
    }

    /// Warns if a range is reverted that has more than deletes: other clients write during a mass delete.
    pub(super) fn warn_of_range(&self, overwritten_keys: u64, observer: &dyn Observer) {
        if let Some(ChangeSpan { first, last }) = self.change
            && first < last
            && overwritten_keys > 0
        {
            observer.warn(&format!(
                "this also reverts the puts of all clients in revisions {first} to {last}; to undo a mass \
                 delete, give --only-deleted"
            ));
        }
    }
}

/// A number of keys, and the names of the first ones.
#[derive(Default)]
pub(crate) struct KeySample {
    pub(crate) count: u64,
    named: Vec<String>,
}

impl KeySample {
    /// Counts and names a key.
    pub(crate) fn add(&mut self, key: &Bytes) {
        self.count += 1;
        self.name(key);
    }

    /// Names a key that is counted separately.
    pub(crate) fn name(&mut self, key: &Bytes) {
        if self.named.len() < NAMED_KEYS {
            self.named.push(readable(key));
        }
    }

    /// The list for a message; `None` if it is empty.
    pub(crate) fn names(&self) -> Option<String> {
        (!self.named.is_empty()).then(|| match self.count.saturating_sub(self.named.len() as u64) {
            0 => self.named.join(", "),
            more => format!("{} and {more} more", self.named.join(", ")),
        })
    }
}

/// Warns that these keys are written although they are on live leases.
pub(super) fn warn_of_leased(keys: &KeySample, observer: &dyn Observer) {
    if let Some(keys) = keys.names() {
        observer.warn(&format!(
            "this changes or deletes keys on live leases, so a lock or a leadership can get a second holder; \
             leave out --include-leased to skip them: {keys}"
        ));
    }
}

/// Warns that only a part of one transaction is reverted.
pub(super) fn warn_of_split_transaction(observer: &dyn Observer) {
    observer.warn("this revision also changed other keys; to revert all of it, give a shorter --prefix");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_that_would_be_written_in_part_is_refused_only_if_it_must_be_atomic() {
        let revert = Scope { change: Some(ChangeSpan { first: 4, last: 4 }), ..Scope::default() };
        let atomic = Scope { all_or_nothing: Some(true), ..Scope::default() };
        for (scope, advice) in [
            (Scope::default(), None),
            (revert, Some("give --partial")),
            (Scope { all_or_nothing: Some(false), ..revert }, None),
            (Scope { only_deleted: true, ..revert }, None),
            (atomic, Some("leave out --all-or-nothing")),
        ] {
            assert_eq!(scope.check(None, true), Ok(()), "{scope:?}");
            for checked in [scope.check(Some("a".to_owned()), true), scope.check(None, false)] {
                match (checked, advice) {
                    (Ok(()), None) => {}
                    (Err(error), Some(advice)) if error.message.ends_with(advice) => {}
                    other => panic!("{other:?} for {scope:?}"),
                }
            }
        }
    }
}
