//! Compares a mirror with its source: by digests of key ranges, and key by key where digests differ.
//!
//! Afterwards the mirror equals the source at one source revision, and each key was counted once. Later changes are
//! followed from that revision on (`mirror`).

use std::cmp::Ordering;

use bytes::Bytes;

use super::follow::drop_invalid_keys;
use super::runner::{BYTES_AT_ONCE, KEYS_AT_ONCE, Stop, SyncRunner, bound_after, range, unread};
use super::source::Source;
use crate::client::{Client, ListOptions, ReadOptions};
use crate::host;
use crate::state::{self, Comparing, MirrorStep, Progress};
use crate::types::{KeyRange, LeaseId, Revision};
use crate::wire::{Code, Record, SyncPart};

/// So many keys are compared at once by what they come to.
const KEYS_ALIKE: u32 = 10_000;

/// So many of the keys that a comparison mends are named in the log.
const KEYS_NAMED: u64 = 10;

/// What a stretch of keys comes to on both sides.
enum Alike {
    /// The same; so far it has come.
    Equal(Comparing),
    /// Something else, up to a key without what it begins with, or to the end.
    Differs(Option<Bytes>),
}

impl SyncRunner {
    /// Compares everything with the source as it was at one revision, and mends what differs.
    pub(super) async fn compare(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        mut at: Progress,
        newest: Revision,
    ) -> Result<(), Stop> {
        // In which part, and up to where, all keys are looked at one by one, because something differs there.
        let (mut by_key, mut listing) = (None, None);
        while let Some(comparing) = at.comparing.clone() {
            let Some(part) = parts.get(comparing.part as usize) else {
                match Box::pin(self.scan_leases(source, parts, &at)).await {
                    Err(Stop::Compacted) if newest > at.revision => {
                        return self.begin_comparing(&at, newest).await.map(drop);
                    }
                    scanned => scanned?,
                }
                let now = Progress { comparing: None, ..at.clone() };
                return self.note(&mut at, now).await;
            };
            let is_behind = |(part, until): &(u32, Option<Bytes>)| {
                *part == comparing.part && (until.is_none() || comparing.behind < *until)
            };
            if !by_key.as_ref().is_some_and(is_behind) {
                match self.alike(&source.client, part, &comparing, at.revision).await {
                    Err(Stop::Compacted) if newest > at.revision => {
                        // What was compared until then is compared once more: each key that differs has to be found.
                        return self.begin_comparing(&at, newest).await.map(drop);
                    }
                    Err(stop) => return Err(stop),
                    Ok(Alike::Equal(now)) => {
                        let now = Progress { comparing: Some(now), ..at.clone() };
                        self.note(&mut at, now).await?;
                    }
                    Ok(Alike::Differs(until)) => by_key = Some((comparing.part, until)),
                }
                continue;
            }
            let there = match there(&source.client, part, &comparing, at.revision, &mut listing).await {
                Err(Stop::Compacted) if newest > at.revision => {
                    return self.begin_comparing(&at, newest).await.map(drop);
                }
                there => there?,
            };
            let here = self.here(&part.into, comparing.behind.as_ref()).await?;
            for mut step in differences(&at, comparing, there, here, &part.into) {
                drop_invalid_keys(source, parts, &mut step).await?;
                let now = step.now.clone();
                self.name_differing(&at, &step);
                self.take(&at, vec![step]).await?;
                at = now;
            }
        }
        Ok(())
    }

    /// Logs the first keys that differ, unless this is the first copy, where all do.
    fn name_differing(&self, at: &Progress, step: &MirrorStep) {
        if self.node.mirrors().get(&self.name).is_none_or(|mirror| mirror.compared.is_none()) {
            return;
        }
        let named = at.comparing.as_ref().map_or(0, |comparing| comparing.repaired);
        for (key, value) in step.writes.iter().take(KEYS_NAMED.saturating_sub(named) as usize) {
            let by = if value.is_some() { "put" } else { "delete" };
            tracing::warn!(sync = self.name, key = %key.escape_ascii(), by, "repairing a key that differs from the source");
        }
    }

    /// Compares the next keys by what they come to.
    async fn alike(
        &self,
        source: &Client,
        part: &SyncPart,
        comparing: &Comparing,
        revision: Revision,
    ) -> Result<Alike, Stop> {
        if revision == Revision::ZERO || self.here(&part.into, comparing.behind.as_ref()).await?.records.is_empty() {
            return Ok(Alike::Differs(None));
        }
        let read = ReadOptions { revision: Some(revision), ..ReadOptions::default() };
        let there = range(&part.from, comparing.behind.as_ref())?;
        let there = match source.digest(&there, part.from.len(), KEYS_ALIKE, read).await {
            Ok(there) => there.value,
            Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(Stop::Compacted),
            // An older program.
            Err(error) if error.code() == Some(Code::NotFound) => return Ok(Alike::Differs(None)),
            Err(error) => return Err(error.into()),
        };
        let last = there.last.map(|last| without_prefix(&last, &part.from));
        let mut own = range(&part.into, comparing.behind.as_ref())?;
        if let Some(last) = &last {
            match KeyRange::new(own.start().clone(), Some(bound_after(&part.into, last))) {
                Ok(range) => own = range,
                // Both bounds are too long to be keys here.
                Err(_) => return Ok(Alike::Differs(Some(last.clone()))),
            }
        }
        let (view, skip) = (self.view(None).await?, part.into.len());
        let here = host::blocking(move || view.digest(&own, skip, there.keys as usize + 1, usize::MAX)).await;
        let here = here.map_err(|error| unread(&error))?.map_err(|error| unread(&error))?;
        // A key here that has a lease is put anew.
        if here.is_leased || here.keys != there.keys || here.to_hex() != there.digest {
            return Ok(Alike::Differs(last));
        }
        let equal = comparing.equal + here.keys;
        Ok(Alike::Equal(match last {
            Some(last) => Comparing { behind: Some(last), equal, ..comparing.clone() },
            None => Comparing { part: comparing.part + 1, behind: None, equal, ..comparing.clone() },
        }))
    }

    /// A page of what stands here. Only this mirror writes there.
    async fn here(&self, prefix: &str, behind: Option<&Bytes>) -> Result<Side, Stop> {
        let page = self.page(range(prefix, behind)?, None).await?;
        // One that is attached to a lease would go with it: it is put anew, as nothing there is equal to it.
        let is_free = |one: &state::Record| one.meta.lease == LeaseId::ZERO;
        let kept = |one: state::Record| (one.key.as_bytes().slice(prefix.len()..), is_free(&one).then_some(one.value));
        Ok(Side { records: page.records.into_iter().map(kept).collect(), more: page.more })
    }
}

/// A key of the source without its prefix. Does not panic on a key that the source should not have sent.
fn without_prefix(key: &Bytes, prefix: &str) -> Bytes {
    key.slice(prefix.len().min(key.len())..)
}

/// A listing at the source that can go on: of what, behind which key, and its cursor. Whoever begins one has all its keys counted.
type Listing = (KeyRange, Option<Bytes>, String);

/// A page of what stood at the source at a revision.
async fn there(
    source: &Client,
    part: &SyncPart,
    comparing: &Comparing,
    revision: Revision,
    listing: &mut Option<Listing>,
) -> Result<Side, Stop> {
    if revision == Revision::ZERO {
        // It was never written then, and there is no such revision to ask for.
        return Ok(Side { records: Vec::new(), more: false });
    }
    let read = ReadOptions { revision: Some(revision), ..ReadOptions::default() };
    let options = ListOptions { read, page_records: Some(KEYS_AT_ONCE as u32), ..ListOptions::default() };
    let (range, cursor) = match listing.take().filter(|(_, behind, _)| *behind == comparing.behind) {
        Some((range, _, cursor)) => (range, Some(cursor)),
        None => (range(&part.from, comparing.behind.as_ref())?, None),
    };
    match source.list_page(&range, cursor.as_deref(), options).await {
        Ok(page) => {
            let side = Side::new(&part.from, page.value.items, page.value.next_cursor.is_some());
            *listing = page.value.next_cursor.map(|cursor| (range, side.end().cloned(), cursor));
            Ok(side)
        }
        Err(error) if error.code() == Some(Code::RevisionCompacted) => Err(Stop::Compacted),
        Err(error) => Err(error.into()),
    }
}

/// A page of one side: keys without their prefix, in order, with values; without one where it can't be equal to any.
struct Side {
    records: Vec<(Bytes, Option<Bytes>)>,
    more: bool,
}

impl Side {
    fn new(prefix: &str, items: Vec<Record>, more: bool) -> Self {
        let record = |item: Record| (without_prefix(&item.key, prefix), Some(item.value.unwrap_or_default()));
        Self { records: items.into_iter().map(record).collect(), more }
    }

    /// Up to where it tells all; `None` for to the end.
    fn end(&self) -> Option<&Bytes> {
        self.records.last().filter(|_| self.more).map(|(key, _)| key)
    }
}

/// What makes this side the same as the other, as far as both pages tell all, in steps that fit a command.
fn differences(at: &Progress, mut comparing: Comparing, there: Side, here: Side, prefix: &str) -> Vec<MirrorStep> {
    let end = match (there.end(), here.end()) {
        (Some(there), Some(here)) => Some(there.min(here).clone()),
        (one, other) => one.or(other).cloned(),
    };
    let within = |(key, _): &(Bytes, Option<Bytes>)| end.as_ref().is_none_or(|end| key <= end);
    let mut there = there.records.into_iter().take_while(within).peekable();
    let mut here = here.records.into_iter().take_while(within).peekable();
    let (mut steps, mut writes, mut bytes) = (Vec::new(), Vec::new(), 0);
    loop {
        let order = match (there.peek(), here.peek()) {
            (Some((there, _)), Some((here, _))) => there.cmp(here),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => break,
        };
        let ours = if order == Ordering::Less { None } else { here.next() };
        let theirs = if order == Ordering::Greater { None } else { there.next() };
        let key = theirs.as_ref().or(ours.as_ref()).map(|(key, _)| key.clone()).unwrap_or_default();
        if ours == theirs {
            comparing.equal += 1;
        } else {
            comparing.repaired += 1;
            let value = theirs.and_then(|(_, value)| value);
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            writes.push(([prefix.as_bytes(), &key].concat().into(), value));
        }
        comparing.behind = Some(key);
        if bytes >= BYTES_AT_ONCE {
            let now = Progress { comparing: Some(comparing.clone()), ..at.clone() };
            steps.push(MirrorStep { now, writes: std::mem::take(&mut writes) });
            bytes = 0;
        }
    }
    let comparing = match end {
        Some(end) => Comparing { behind: Some(end), ..comparing },
        None => Comparing { part: comparing.part + 1, behind: None, ..comparing },
    };
    steps.push(MirrorStep { now: Progress { comparing: Some(comparing), ..at.clone() }, writes });
    steps
}

#[cfg(test)]
mod tests;
