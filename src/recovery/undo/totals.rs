//! Adds up the pages of an undo's preview or result, by the API's actions.

use std::collections::BTreeMap;

use crate::recovery::error::Error;
use crate::recovery::observer::Observer;
use crate::recovery::scope::{KeySample, LIVE_LEASES_SKIPPED, Scope};
use crate::wire::{UndoItem, UndoReply};

/// The actions of the API that write a key.
pub(crate) const WRITING_ACTIONS: [&str; 3] = ["create", "change", "delete"];

/// The sum of the pages so far.
#[derive(Default)]
pub(crate) struct Totals {
    pub(super) actions: BTreeMap<String, KeySample>,
    /// The written keys that are on live leases.
    pub(super) leased: KeySample,
    pub(super) has_conflicts: bool,
    pub(super) is_single_transaction: bool,
    pub(super) is_approximate: bool,
    pub(crate) revision: u64,
}

impl Totals {
    /// Adds a page, and returns its cursor.
    pub(super) fn add(&mut self, page: UndoReply) -> Option<String> {
        for (action, count) in page.counts {
            self.actions.entry(action).or_default().count += count;
        }
        for UndoItem { action, key } in page.items {
            self.actions.entry(action).or_default().name(&key);
        }
        self.leased.count += page.leased_count;
        for item in &page.leased_items {
            self.leased.name(&item.key);
        }
        self.has_conflicts |= page.conflict_count > 0;
        self.is_single_transaction = page.single_transaction;
        self.revision = page.revision;
        self.is_approximate |= page.approximate;
        page.next_cursor
    }

    pub(crate) fn count(&self, action: &str) -> u64 {
        self.actions.get(action).map_or(0, |keys| keys.count)
    }

    pub(crate) fn writes(&self) -> u64 {
        WRITING_ACTIONS.iter().map(|action| self.count(action)).sum()
    }

    /// The keys that are left out because of their lease or a mirror.
    pub(super) fn skipped(&self) -> u64 {
        self.count("lease_ended") + self.count("mirrored")
    }

    /// The first keys of an action; `None` if it has none.
    pub(crate) fn names(&self, action: &str) -> Option<String> {
        self.actions.get(action)?.names()
    }

    /// The first keys that prevent an all-or-nothing undo.
    fn conflicts(&self) -> Option<String> {
        let reasons =
            ["conflict", "changed_later", "already_restored", "live_lease", "detached", "lease_ended", "mirrored"];
        let keys = reasons.into_iter().find_map(|action| self.names(action));
        keys.filter(|_| self.has_conflicts)
    }

    /// The existing keys that are written.
    pub(super) fn overwrites(&self) -> u64 {
        self.count("change") + self.count("delete")
    }

    /// Rejects a preview that must not be written.
    pub(super) fn check(&self, scope: Scope, observer: &dyn Observer) -> Result<(), Error> {
        scope.warn_of_range(self.overwrites(), observer);
        scope.check(self.conflicts(), self.is_single_transaction || self.writes() == 0)
    }

    pub(super) fn note_skipped(&self, observer: &dyn Observer) {
        for (action, reason) in [
            ("lock_claim", "lock and election claims are skipped"),
            ("mirrored", "mirrored keys are skipped; undo them in the source cluster"),
            ("lease_ended", "keys whose lease has ended are skipped; give --lease-ttl to restore them"),
            ("changed_later", "keys that were changed again can't be reverted"),
            ("recreated", "keys that were created again are skipped"),
            ("live_lease", LIVE_LEASES_SKIPPED),
            ("detached", "former keys of live leases are skipped; give --reattach to restore them"),
        ] {
            self.names(action).iter().for_each(|keys| observer.note(&format!("{reason}: {keys}")));
        }
    }
}
