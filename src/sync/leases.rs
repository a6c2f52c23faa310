//! Records the leases that a mirror's keys have at the source, so that a promotion can restore them.
//!
//! Watch events and listings carry only a lease's id, so its TTL is looked up. A scan of all keys covers what no event reported: the
//! first copy, a comparison, and keys that were copied below format level 9.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::runner::{BATCH_KEYS_MAX, Interrupt, SyncRunner, local_read_failed, range};
use super::source::{Source, local_keys, source_key};
use crate::client::{Client, Error, ListOptions, ReadOptions};
use crate::host;
use crate::state::{LeasedStep, MirrorChange, MirrorProgress, MirrorStep, SourceLease};
use crate::types::{Key, LeaseId, Revision};
use crate::wire::{Code, Record, SyncPart};

/// How many TTLs are looked up at a time.
const CONCURRENT_LOOKUPS: usize = 32;

/// The most keys of a lease that are tried when its TTL is looked up.
const KEYS_TRIED: usize = 4;

/// The keys in one page of a scan.
const SCAN_KEYS: u32 = 10_000;

/// The TTL for a key that has already expired at the source.
const EXPIRED_TTL_MS: u64 = 1_000;

/// The lease of a record, without its TTL.
pub(super) fn lease_of(record: &Record) -> Option<SourceLease> {
    (record.lease != 0).then(|| SourceLease {
        id: LeaseId::new(record.lease),
        ttl_ms: 0,
        create_revision: Revision::new(record.create_revision),
        mod_revision: Revision::new(record.mod_revision),
    })
}

impl SyncRunner {
    /// Whether [`Self::scan_leases`] is due.
    pub(super) fn lacks_leases(&self) -> bool {
        !self.node.mirrors().has_source_leases(&self.name)
    }

    /// Applies steps with the TTLs of their leases.
    pub(super) async fn apply_leased_steps(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        was: &MirrorProgress,
        mut steps: Vec<LeasedStep>,
    ) -> Result<(), Interrupt> {
        if steps.iter().all(|leased| leased.leases.is_empty()) {
            return self.apply_steps(was, steps.into_iter().map(|leased| leased.step).collect()).await;
        }
        look_up_ttls(&source.client, parts, &mut steps).await?;
        let name = self.name.clone();
        let was = was.clone();
        self.propose(MirrorChange::TakeLeased { name, was, steps, completes_leases: false }).await
    }

    /// Makes the recorded leases equal to those at the source at the mirror's revision.
    pub(super) async fn scan_leases(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        at: &MirrorProgress,
    ) -> Result<(), Interrupt> {
        let read = ReadOptions { revision: Some(at.revision), ..ReadOptions::default() };
        let options = ListOptions { read, page_records: Some(SCAN_KEYS), keys_only: true, ..ListOptions::default() };
        for part in parts.iter().filter(|_| at.revision != Revision::ZERO) {
            let keys = range(&part.from, None)?;
            let mut cursor = None;
            loop {
                let page = self.pager.page(&source.client, (&keys, cursor.as_deref()), options, false).await?;
                let outdated = self.outdated_leases(part, &page.items).await?;
                for leases in outdated.chunks(BATCH_KEYS_MAX) {
                    let step = MirrorStep { now: at.clone(), writes: Vec::new() };
                    self.apply_leased_steps(source, parts, at, vec![LeasedStep { step, leases: leases.to_vec() }])
                        .await?;
                }
                cursor = page.next_cursor;
                if cursor.is_none() {
                    break;
                }
            }
        }
        if self.lacks_leases() {
            let name = self.name.clone();
            let was = at.clone();
            self.propose(MirrorChange::TakeLeased { name, was, steps: Vec::new(), completes_leases: true }).await?;
        }
        Ok(())
    }

    /// The local keys whose recorded lease differs from the source's, or lacks its TTL.
    async fn outdated_leases(
        &self,
        part: &SyncPart,
        records: &[Record],
    ) -> Result<Vec<(Bytes, Option<SourceLease>)>, Interrupt> {
        let mut wanted = Vec::new();
        for record in records {
            let keys = local_keys(std::slice::from_ref(part), &record.key).filter(|key| Key::new(key.clone()).is_ok());
            wanted.extend(keys.map(|key| (key, lease_of(record))));
        }
        let view = self.view(None).await?;
        let name = self.name.clone();
        let compare = move || {
            let mut outdated = Vec::new();
            for (key, lease) in wanted {
                let recorded = view.source_lease(&name, &key).map_err(|error| error.to_string())?;
                let lacks_ttl = recorded.is_some_and(|recorded| recorded.ttl_ms == 0);
                if lacks_ttl || recorded.map(|recorded| SourceLease { ttl_ms: 0, ..recorded }) != lease {
                    outdated.push((key, lease));
                }
            }
            Ok::<_, String>(outdated)
        };
        host::blocking(compare)
            .await
            .map_err(|error| local_read_failed(&error))?
            .map_err(|error| local_read_failed(&error))
    }
}

/// Fills in the TTLs, with one lookup for each lease that is still in use after the steps.
async fn look_up_ttls(source: &Client, parts: &[SyncPart], steps: &mut [LeasedStep]) -> Result<(), Interrupt> {
    let mut last = BTreeMap::new();
    for leased in steps.iter() {
        for (key, _) in &leased.step.writes {
            last.remove(key);
        }
        last.extend(leased.leases.iter().filter_map(|(key, lease)| Some((key.clone(), (*lease)?))));
    }
    let mut by_id = BTreeMap::<LeaseId, Vec<(Key, SourceLease)>>::new();
    for (key, lease) in last {
        by_id.entry(lease.id).or_default().extend(source_key(parts, &key).map(|key| (key, lease)));
    }
    let lookups: Vec<_> = by_id.into_iter().map(|(id, keys)| ttl_ms(source, id, keys)).collect();
    let ttls: BTreeMap<LeaseId, Option<u64>> =
        stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS).try_collect().await?;
    for (_, slot) in steps.iter_mut().flat_map(|leased| &mut leased.leases) {
        if let Some(lease) = *slot
            && let Some(ttl_ms) = ttls.get(&lease.id)
        {
            *slot = ttl_ms.map(|ttl_ms| SourceLease { ttl_ms, ..lease });
        }
    }
    Ok(())
}

/// The TTL of a lease: 0 if the source does not reveal it, `None` if its keys do not expire there. The lookup must name
/// a key that is still attached to the lease, so several of `keys` are tried.
async fn ttl_ms(source: &Client, id: LeaseId, keys: Vec<(Key, SourceLease)>) -> Result<(LeaseId, Option<u64>), Error> {
    let mut deleted = 0;
    for (key, lease) in keys.iter().take(KEYS_TRIED) {
        let problem = match source.lease_ttl(id, key).await {
            Ok(seconds) => return Ok((id, Some(seconds.saturating_mul(1_000)))),
            Err(Error::Refused(problem)) => problem,
            Err(error) => return Err(error),
        };
        match source.get(key, ReadOptions::default()).await.map(|answer| answer.value) {
            Ok(None) => deleted += 1,
            // Before format level 4 a key could name a lease that never existed.
            Ok(Some(record)) if problem.code == Code::LeaseNotFound && lease_of(&record) == Some(*lease) => {
                return Ok((id, None));
            }
            // `Usage`: the key cannot be named in a URL.
            Ok(Some(_)) | Err(Error::Usage(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((id, Some(if deleted > 0 && deleted == keys.len() { EXPIRED_TTL_MS } else { 0 })))
}
