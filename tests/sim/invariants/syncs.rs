//! A mirror holds what its source held, and a feed delivers every change.
//!
//! Guarantees: after each command that may change it, the mirror's prefix is compared with the source at the mirror's
//! revision. Each event of the feed is a committed change under its prefix, and follows the earlier changes of its key,
//! unless a gap covers them. Leaves out: how soon, except at the end of a run.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate::internals::state::command::Operation;
use quorate::internals::state::{Change, MirrorChange, VersionedRecord};
use quorate::types::{KeyRange, Revision};
use serde_json::Value;

use super::Violation;
use super::history::all_of;
use super::reference::{Accepted, Reference};
use crate::sim::syncs::{FEED, FEED_PREFIX, MIRROR, MIRROR_PREFIX, SOURCE_KEYS, source_write};

pub(crate) const MIRROR_IS_SOURCE: &str = "a mirror holds what its source held";
pub(crate) const FEED_DELIVERS: &str = "a feed delivers every change";

#[derive(Default)]
pub(super) struct Syncs {
    /// The revision at which the feed was declared.
    pub(super) feed_begin: Option<Revision>,
    /// The changes that the feed has still to deliver: key and revision.
    undelivered: BTreeSet<(Bytes, u64)>,
    /// The revision up to which changes were added to `undelivered`.
    noted: Revision,
    /// Events that were checked, and the revision of the source that the mirror has reached.
    pub(super) delivered: u64,
    pub(super) mirrored: u64,
}

impl Syncs {
    /// The state machine has accepted a committed command.
    pub(super) fn accepted(&mut self, accepted: &Accepted, reference: &Reference) -> Result<(), Violation> {
        if let Operation::Mirror(MirrorChange::Add { name, .. }) = &accepted.command.operation
            && name == FEED
            && self.feed_begin.is_none()
        {
            (self.feed_begin, self.noted) = (Some(accepted.revision), accepted.revision);
        }
        let mut changes = Vec::new();
        if self.noted < accepted.revision {
            changes = reference.changes(self.noted.next(), accepted.revision);
            self.noted = accepted.revision;
        }
        let under = |prefix: &'static str| {
            changes.iter().filter(move |change| change.key.as_bytes().starts_with(prefix.as_bytes()))
        };
        if self.feed_begin.is_some() {
            self.undelivered
                .extend(under(FEED_PREFIX).map(|change| (change.key.as_bytes().clone(), change.revision.get())));
        }
        // Until the mirror first applies a change, its prefix may hold keys that users wrote earlier.
        let Some(progress) = accepted.mirrors.get(MIRROR).map(|mirror| &mirror.progress) else { return Ok(()) };
        let reached = progress.revision.get();
        let has_moved = std::mem::replace(&mut self.mirrored, reached) != reached;
        if reached < SOURCE_KEYS || !(has_moved || under(MIRROR_PREFIX).next().is_some()) {
            return Ok(());
        }
        let writes = (reached + 1 - SOURCE_KEYS..=reached).map(source_write);
        let expected: BTreeSet<_> = writes.filter_map(|(key, value)| Some((key, value?))).collect();
        let all = all_of(KeyRange::prefix(MIRROR_PREFIX).expect("a prefix"));
        let records = reference
            .at(accepted.revision)
            .expect("it is committed")
            .range(&all)
            .expect("memory does not fail")
            .records;
        let found: BTreeSet<_> =
            records.into_iter().map(|record| (record.key.as_bytes().clone(), record.value)).collect();
        if found == expected {
            return Ok(());
        }
        let what =
            format!("after entry {} it is at revision {reached} with {found:?}, not {expected:?}", accepted.index);
        Err(Violation::new(MIRROR_IS_SOURCE, what))
    }

    /// The sink has received an event.
    pub(super) fn delivered(&mut self, event: &[u8], reference: &Reference) -> Result<(), Violation> {
        let event: Value = serde_json::from_slice(event).expect("an event is JSON");
        let wrong = |why: String| Err(Violation::new(FEED_DELIVERS, format!("{event} {why}")));
        let data = &event["data"];
        let number = |name: &str| data[name].as_u64().unwrap_or_default();
        let earlier = match event["type"].as_str().unwrap_or_default() {
            "quorate.gap" if number("revision") > reference.oldest().get() => {
                return wrong(format!("is sent, but history begins at {}", reference.oldest()));
            }
            "quorate.gap" => {
                self.undelivered
                    .retain(|(_, revision)| !(number("behind") + 1..=number("revision")).contains(revision));
                None
            }
            "quorate.progress" => self.undelivered.iter().find(|(_, revision)| *revision <= number("revision")),
            _ => {
                let (key, revision) = (data["key"].as_str().unwrap_or_default(), Revision::new(number("mod_revision")));
                let is_it = |change: &VersionedRecord| {
                    let value = if let Change::Put { value, .. } = &change.change { Some(&value[..]) } else { None };
                    change.key.as_bytes() == key.as_bytes() && value == data["value"].as_str().map(str::as_bytes)
                };
                let is_declared = key.starts_with(FEED_PREFIX) && self.feed_begin.is_some_and(|begin| begin < revision);
                if !is_declared || !reference.changes(revision, revision).iter().any(is_it) {
                    return wrong("is no committed change that the feed was declared for".into());
                }
                let key = Bytes::copy_from_slice(key.as_bytes());
                self.undelivered.remove(&(key.clone(), revision.get()));
                self.delivered += 1;
                self.undelivered.range((key.clone(), 0)..(key, revision.get())).next()
            }
        };
        earlier.map_or(Ok(()), |change| wrong(format!("is sent before {change:?}")))
    }

    /// Checks that the feed has delivered every change.
    pub(super) fn all_delivered(&self) -> Result<(), Violation> {
        match self.undelivered.first() {
            Some(change) => Err(Violation::new(FEED_DELIVERS, format!("{change:?} was never delivered"))),
            None => Ok(()),
        }
    }
}
