//! Compares a mirror with its source: by digests of key ranges, and key by key where digests differ.
//!
//! Afterwards the mirror equals the source at one source revision, and each key was counted once. Later changes are
//! followed from that revision on (`mirror`).

use std::cmp::Ordering;

use bytes::Bytes;

use super::replicate::drop_invalid_keys;
use super::runner::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, Interrupt, SyncRunner, bound_after, local_read_failed, range};
use super::source::{Pager, Source};
use super::source_faults::{Fallback, PageDigest};
use crate::client::{Client, ListOptions, ReadOptions};
use crate::host;
use crate::state::{self, ComparisonProgress, MirrorProgress, MirrorStep};
use crate::types::{KeyRange, LeaseId, Revision};
use crate::wire::{Code, Record, SyncPart};

/// How many keys one digest covers.
const DIGEST_KEYS: usize = 10_000;

/// How many repaired keys a comparison logs.
const KEYS_LOGGED: u64 = 10;

/// The result of comparing the digests of a key range.
enum DigestComparison {
    /// The range is equal; holds the new progress.
    Equal(ComparisonProgress),
    /// The range differs. It ends at this key, given without its prefix, or else at the end of the prefix.
    Differs(Option<Bytes>),
}

impl SyncRunner {
    /// Compares everything with the source as it was at one revision, and repairs what differs.
    pub(super) async fn compare(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        mut at: MirrorProgress,
        newest: Revision,
    ) -> Result<(), Interrupt> {
        match self.compare_from(source, parts, &mut at).await {
            // Start again at a newer revision, so that every difference is found.
            Err(Interrupt::Compacted) if newest > at.revision => self.begin_comparing(&at, newest).await.map(drop),
            compared => compared,
        }
    }

    async fn compare_from(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        at: &mut MirrorProgress,
    ) -> Result<(), Interrupt> {
        // The prefix and the last key of the range that is compared key by key, because its digests differ.
        let mut by_key = None;
        let mut listing = None;
        let mut fallback = Fallback::default();
        while let Some(comparing) = at.comparing.clone() {
            let Some(part) = parts.get(comparing.part as usize) else {
                Box::pin(self.scan_leases(source, parts, at)).await?;
                let now = MirrorProgress { comparing: None, ..at.clone() };
                return self.save_progress(at, now).await;
            };
            let is_inside = |(part, until): &(u32, Option<Bytes>)| {
                *part == comparing.part && (until.is_none() || comparing.behind < *until)
            };
            if !by_key.as_ref().is_some_and(is_inside) {
                match self.compare_digests(&source.client, part, &comparing, at.revision).await? {
                    DigestComparison::Equal(now) => {
                        let now = MirrorProgress { comparing: Some(now), ..at.clone() };
                        self.save_progress(at, now).await?;
                    }
                    DigestComparison::Differs(until) => by_key = Some((comparing.part, until)),
                }
                continue;
            }
            let remote =
                source_page(&mut self.pager, &source.client, part, &comparing, at.revision, &mut listing).await?;
            let local = self.local_page(&part.into, comparing.behind.as_ref()).await?;
            let repaired = comparing.repaired;
            let mut page = remote.digest(range(&part.from, comparing.behind.as_ref())?, part.from.len());
            let steps = differences(at, comparing, remote, local, &part.into, self.is_first_copy());
            page.repairs = steps.iter().flat_map(|step| &step.now.comparing).any(|now| now.repaired > repaired);
            if at.revision > Revision::ZERO && steps.iter().any(|step| !step.writes.is_empty()) {
                Box::pin(self.confirm_page(source, page, at.revision, &mut fallback)).await?;
            }
            for mut step in steps {
                drop_invalid_keys(source, parts, &mut step).await?;
                let now = step.now.clone();
                self.log_repairs(at, &step);
                self.apply_steps(at, vec![step]).await?;
                *at = now;
            }
        }
        Ok(())
    }

    fn is_first_copy(&self) -> bool {
        self.node.mirrors().get(&self.name).is_none_or(|mirror| mirror.compared.is_none())
    }

    /// Logs the first keys that differ, unless this is the first copy, where all do.
    fn log_repairs(&self, at: &MirrorProgress, step: &MirrorStep) {
        if self.is_first_copy() {
            return;
        }
        let logged = at.comparing.as_ref().map_or(0, |comparing| comparing.repaired);
        for (key, value) in step.writes.iter().take(KEYS_LOGGED.saturating_sub(logged) as usize) {
            let by = if value.is_some() { "put" } else { "delete" };
            tracing::warn!(sync = self.name, key = %key.escape_ascii(), by, "repairing a key that differs from the source");
        }
    }

    /// Compares the digests of the next key range.
    async fn compare_digests(
        &self,
        source: &Client,
        part: &SyncPart,
        comparing: &ComparisonProgress,
        revision: Revision,
    ) -> Result<DigestComparison, Interrupt> {
        if revision == Revision::ZERO
            || self.local_page(&part.into, comparing.behind.as_ref()).await?.records.is_empty()
        {
            return Ok(DigestComparison::Differs(None));
        }
        let remote = range(&part.from, comparing.behind.as_ref())?;
        // Ask for a digest that a majority of the source confirms: this member may be the corrupt replica that the
        // local keys were copied from.
        let asked = source.confirmed_digest(&remote, (part.from.len(), DIGEST_KEYS), revision.get());
        let remote = match asked.await {
            Ok(response) => response.value,
            Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(Interrupt::Compacted),
            Err(error) => return Err(error.into()),
        };
        if remote.confirmed != Some(true) && comparing.behind.is_none() {
            tracing::info!(
                sync = self.name,
                prefix = part.from,
                "comparing with one unconfirmed replica of the source"
            );
        }
        let last = remote.last.map(|last| without_prefix(&last, &part.from));
        let mut own = range(&part.into, comparing.behind.as_ref())?;
        if let Some(last) = &last {
            match KeyRange::new(own.start().clone(), Some(bound_after(&part.into, last))) {
                Ok(range) => own = range,
                // Under the local prefix both bounds exceed the key length limit, so compare this range key by key.
                Err(_) => return Ok(DigestComparison::Differs(Some(last.clone()))),
            }
        }
        let view = self.view(None).await?;
        let skip = part.into.len();
        let local = host::blocking(move || view.digest(&own, skip, remote.keys as usize + 1, usize::MAX)).await;
        let local = local.map_err(|error| local_read_failed(&error))?.map_err(|error| local_read_failed(&error))?;
        // A local key with a lease would expire, so it counts as different and is written again.
        if local.is_leased || local.keys != remote.keys || local.to_hex() != remote.digest {
            return Ok(DigestComparison::Differs(last));
        }
        let equal = comparing.equal + local.keys;
        Ok(DigestComparison::Equal(match last {
            Some(last) => ComparisonProgress { behind: Some(last), equal, ..comparing.clone() },
            None => ComparisonProgress { part: comparing.part + 1, behind: None, equal, ..comparing.clone() },
        }))
    }

    /// A page of local keys. Only this mirror writes them.
    async fn local_page(&self, prefix: &str, behind: Option<&Bytes>) -> Result<KeyPage, Interrupt> {
        let page = self.page(range(prefix, behind)?, None).await?;
        // A key with a lease would expire, so it counts as different and is written again.
        let has_no_lease = |one: &state::Record| one.meta.lease == LeaseId::ZERO;
        let kept =
            |one: state::Record| (one.key.as_bytes().slice(prefix.len()..), has_no_lease(&one).then_some(one.value));
        Ok(KeyPage { records: page.records.into_iter().map(kept).collect(), more: page.more })
    }
}

/// A key of the source without its prefix. Does not panic on a key that the source should not have sent.
fn without_prefix(key: &Bytes, prefix: &str) -> Bytes {
    key.slice(prefix.len().min(key.len())..)
}

/// An unfinished listing at the source: its range, last key and cursor. A new listing would count all keys again.
type Listing = (KeyRange, Option<Bytes>, String);

/// A page of the source's keys at a revision.
async fn source_page(
    pager: &mut Pager,
    source: &Client,
    part: &SyncPart,
    comparing: &ComparisonProgress,
    revision: Revision,
    listing: &mut Option<Listing>,
) -> Result<KeyPage, Interrupt> {
    if revision == Revision::ZERO {
        // The source was empty, and revision 0 cannot be requested.
        return Ok(KeyPage { records: Vec::new(), more: false });
    }
    let read = ReadOptions { revision: Some(revision), ..ReadOptions::default() };
    let options = ListOptions { read, page_records: Some(BATCH_KEYS_MAX as u32), ..ListOptions::default() };
    let (range, cursor) = match listing.take().filter(|(_, behind, _)| *behind == comparing.behind) {
        Some((range, _, cursor)) => (range, Some(cursor)),
        None => (range(&part.from, comparing.behind.as_ref())?, None),
    };
    let page = pager.page(source, (&range, cursor.as_deref()), options, true).await?;
    let side = KeyPage::new(&part.from, page.items, page.next_cursor.is_some());
    *listing = page.next_cursor.map(|cursor| (range, side.end().cloned(), cursor));
    Ok(side)
}

/// A page of local or source keys, in order and without their prefix. A value of `None` never compares equal to the
/// source's.
struct KeyPage {
    records: Vec<(Bytes, Option<Bytes>)>,
    more: bool,
}

impl KeyPage {
    fn new(prefix: &str, items: Vec<Record>, more: bool) -> Self {
        let record = |item: Record| (without_prefix(&item.key, prefix), Some(item.value.unwrap_or_default()));
        Self { records: items.into_iter().map(record).collect(), more }
    }

    fn digest(&self, range: KeyRange, skip: usize) -> PageDigest {
        let records = self.records.iter().map(|(key, value)| (&key[..], value.as_deref().unwrap_or_default()));
        PageDigest { range, skip, digest: state::Digest::of(records), has_more: self.more, repairs: false }
    }

    /// The last key that the page covers; `None` if it is the last page.
    fn end(&self) -> Option<&Bytes> {
        self.records.last().filter(|_| self.more).map(|(key, _)| key)
    }
}

/// The writes that make the local keys equal to the source, in the range that both pages cover. Each step fits in a command.
fn differences(
    at: &MirrorProgress,
    mut comparing: ComparisonProgress,
    remote: KeyPage,
    local: KeyPage,
    prefix: &str,
    is_first_copy: bool,
) -> Vec<MirrorStep> {
    let end = match (remote.end(), local.end()) {
        (Some(remote), Some(local)) => Some(remote.min(local).clone()),
        (one, other) => one.or(other).cloned(),
    };
    let within = |(key, _): &(Bytes, Option<Bytes>)| end.as_ref().is_none_or(|end| key <= end);
    let mut remote = remote.records.into_iter().take_while(within).peekable();
    let mut local = local.records.into_iter().take_while(within).peekable();
    let mut steps = Vec::new();
    let mut writes = Vec::new();
    let mut bytes = 0;
    loop {
        let order = match (remote.peek(), local.peek()) {
            (Some((remote, _)), Some((local, _))) => remote.cmp(local),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => break,
        };
        let ours = if order == Ordering::Less { None } else { local.next() };
        let theirs = if order == Ordering::Greater { None } else { remote.next() };
        let key = theirs.as_ref().or(ours.as_ref()).map(|(key, _)| key.clone()).unwrap_or_default();
        if ours == theirs {
            comparing.equal += 1;
        } else {
            // Creating keys is the purpose of the first copy, not a repair.
            if is_first_copy && ours.is_none() {
                comparing.equal += 1;
            } else {
                comparing.repaired += 1;
            }
            let value = theirs.and_then(|(_, value)| value);
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            writes.push(([prefix.as_bytes(), &key].concat().into(), value));
        }
        comparing.behind = Some(key);
        if bytes >= BATCH_BYTES_MAX {
            let now = MirrorProgress { comparing: Some(comparing.clone()), ..at.clone() };
            steps.push(MirrorStep { now, writes: std::mem::take(&mut writes) });
            bytes = 0;
        }
    }
    let comparing = match end {
        Some(end) => ComparisonProgress { behind: Some(end), ..comparing },
        None => ComparisonProgress { part: comparing.part + 1, behind: None, ..comparing },
    };
    steps.push(MirrorStep { now: MirrorProgress { comparing: Some(comparing), ..at.clone() }, writes });
    steps
}

#[cfg(test)]
mod tests;
