//! Narrows a difference down to key ranges, by comparing the state with one other member slice by slice.
//!
//! It compares the history in the order of revisions, which reads the disk sequentially, and then the keys. Only a
//! slice whose digest differs is transferred, as hashes of its entries. The search is bounded in time and memory,
//! because a repair waits for it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::host;
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{DifferingRange, Verifier, VerifyPhase};
use crate::state::{Slice, SliceContents, SliceEntry};
use crate::types::{NodeId, Revision};

/// The most attempts to compare a slice whose revision keeps being compacted.
pub(super) const RETRIES: usize = 5;

/// A member that has not reached the revision of a slice is asked this often, with this pause.
const ASKS_MAX: usize = 100;
const ASK_PAUSE: Duration = Duration::from_millis(20);

/// The search ends after this time, or with this many differing keys.
const NARROWING_TIME_MAX: Duration = Duration::from_secs(60);
const KEYS_MAX: usize = 100_000;

/// The most ranges in a report.
const RANGES_MAX: usize = 16;

pub(super) async fn retry_pause() {
    tokio::time::sleep(ASK_PAUSE).await;
}

/// A running search for the keys that differ from another member's.
struct Search<'a> {
    verifier: &'a Verifier,
    reference: NodeId,
    keys: BTreeSet<Bytes>,
    compared: u64,
}

impl Verifier {
    /// Like [`Self::ask`], but gives the member some time to apply the revision that the request names.
    pub(in crate::node::verify) async fn ask_with_retries(&self, member: NodeId, request: Request) -> Option<Response> {
        for _ in 0..ASKS_MAX {
            match self.ask(member, request.clone()).await {
                Some(Response::Unavailable) => retry_pause().await,
                response => return response,
            }
        }
        None
    }

    /// Finds the key ranges that differ, and adds them to the newest difference report.
    pub(in crate::node::verify) async fn narrow(&self) {
        let Some(report) = ({
            let mut state = self.state();
            state.needs_narrowing = false;
            state.report.clone()
        }) else {
            return;
        };
        let mut search = Search { verifier: self, reference: NodeId::ZERO, keys: BTreeSet::new(), compared: 0 };
        let searching = async {
            for reference in self.references() {
                search.reference = reference;
                let is_complete = search.run().await.is_some();
                if !search.keys.is_empty() {
                    return is_complete;
                }
            }
            false
        };
        // A quarantined member frees nothing, so writes use up the space for its refill meanwhile.
        let is_refill_urgent = async {
            let disk = self.raft.disk();
            disk.first_measurement.cancelled().await;
            if !self.is_out_of_service() || disk.usage().is_none_or(|usage| !usage.is_tight()) {
                std::future::pending::<()>().await;
            }
        };
        let is_complete = tokio::select! {
            biased;
            () = is_refill_urgent => false,
            searched = tokio::time::timeout(NARROWING_TIME_MAX, searching) => searched.unwrap_or(false),
        };
        tracing::warn!(keys = search.keys.len(), is_complete, "searched for the keys that differ");
        let mut state = self.state();
        if let Some(known) = state.report.as_mut().filter(|known| known.detected_at == report.detected_at) {
            known.ranges = ranges_of(&search.keys);
            known.are_ranges_complete = is_complete;
        }
        self.wake_comparison.notify_one();
    }

    /// The other members; first those that are known to differ.
    fn references(&self) -> Vec<NodeId> {
        let mut others = self.others();
        let state = self.state();
        let has_outvoted =
            |id: &NodeId| state.report.iter().flat_map(|report| &report.witnesses).any(|one| one.0 == *id);
        others.sort_by_key(|id| (!has_outvoted(id), !state.differing.contains(id)));
        others
    }
}

impl Search<'_> {
    /// Returns `None` if a part of the state could not be compared.
    async fn run(&mut self) -> Option<()> {
        let applied = self.verifier.raft.reader().applied();
        // Diverged replicas may have applied later transactions differently, and so be at different revisions.
        let theirs = match self.verifier.ask_with_retries(self.reference, Request::Mark(applied.position?.index)).await
        {
            Some(Response::Mark { mark, .. }) => mark.revision,
            _ => return None,
        };
        let upto = applied.revision.min(theirs);
        let history = self.compare_history(upto).await;
        let keys = self.compare_keys(upto).await;
        history.and(keys).filter(|()| theirs == applied.revision)
    }

    fn compacted(&self) -> Revision {
        self.verifier.raft.reader().applied().compacted
    }

    async fn compare_history(&mut self, upto: Revision) -> Option<()> {
        let mut after = Revision::ZERO;
        while after.max(self.compacted()) < upto {
            let slice = |compacted| Slice::Changes { after: after.max(compacted), upto: upto.max(compacted) };
            let Slice::Changes { upto: reached, .. } = self.compare(slice).await? else { return None };
            after = reached;
        }
        Some(())
    }

    async fn compare_keys(&mut self, at: Revision) -> Option<()> {
        // Without compaction the history has all values, and reading them by key is slow.
        let values = self.compacted() > Revision::ZERO;
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let slice = |compacted| Slice::Keys { at: at.max(compacted), start: start.clone(), end: None, values };
            let Slice::Keys { end, .. } = self.compare(slice).await? else { return None };
            next = end;
        }
        Some(())
    }

    /// Compares the start of a slice with the other member, and returns the part that was covered. `slice` builds the
    /// slice from the current compaction revision.
    async fn compare(&mut self, slice: impl Fn(Revision) -> Slice) -> Option<Slice> {
        for _ in 0..RETRIES {
            let compacted = self.compacted();
            match self.compare_once(slice(compacted)).await {
                None if self.compacted() != compacted => {}
                covered => return covered.filter(|_| self.keys.len() < KEYS_MAX),
            }
        }
        None
    }

    async fn compare_once(&mut self, slice: Slice) -> Option<Slice> {
        let verifier = self.verifier;
        let reader = self.verifier.raft.reader();
        verifier.set_progress(VerifyPhase::Narrowing, self.compared, 0);
        let mine: SliceContents = host::blocking(move || reader.read_slice(&slice)).await.ok()?.ok()?.ok()?;
        let digest = verifier.ask_with_retries(self.reference, Request::Digest(mine.covered.clone())).await?;
        if digest != Response::Digest(mine.digest()) {
            let Response::Entries(theirs) =
                verifier.ask(self.reference, Request::Entries(mine.covered.clone())).await?
            else {
                return None;
            };
            self.keys.extend(differing_keys(&mine.entries, &theirs));
        }
        self.compared += mine.entries.len() as u64;
        Some(mine.covered)
    }
}

/// The keys of the entries that only one replica has. Keys are copied, so that they don't keep whole records in memory.
fn differing_keys(mine: &[SliceEntry], theirs: &[SliceEntry]) -> Vec<Bytes> {
    let [mine, theirs] =
        [mine, theirs].map(|entries| entries.iter().map(|entry| (entry.hash, &entry.key)).collect::<BTreeSet<_>>());
    mine.symmetric_difference(&theirs).map(|(_, key)| Bytes::copy_from_slice(key)).collect()
}

/// At most [`RANGES_MAX`] ranges that cover the keys. They are split where neighbouring keys have least in common.
fn ranges_of(keys: &BTreeSet<Bytes>) -> Vec<DifferingRange> {
    let keys: Vec<&Bytes> = keys.iter().collect();
    let common = |at: &usize| keys[at - 1].iter().zip(keys[*at].iter()).take_while(|(one, next)| one == next).count();
    let mut starts: Vec<usize> = (1..keys.len()).collect();
    starts.sort_by_cached_key(common);
    starts.truncate(RANGES_MAX - 1);
    starts.extend([0, keys.len()]);
    starts.sort_unstable();
    starts.dedup();
    let text = |at: usize| keys[at].escape_ascii().to_string();
    let range = |pair: &[usize]| DifferingRange {
        first: text(pair[0]),
        last: text(pair[1] - 1),
        keys: (pair[1] - pair[0]) as u64,
    };
    starts.windows(2).map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_differing_keys_are_listed_individually_and_many_are_grouped_by_prefix() {
        assert_eq!(ranges_of(&BTreeSet::new()), []);
        let few = ranges_of(&[Bytes::from("a"), Bytes::from(&b"b\xff"[..])].into());
        assert_eq!(few.iter().map(|range| (&*range.first, range.keys)).collect::<Vec<_>>(), [("a", 1), ("b\\xff", 1)]);

        let many = (b'a'..=b'p').flat_map(|folder| (0..50).map(move |at| format!("{}/{at:02}", char::from(folder))));
        let ranges = ranges_of(&many.map(Bytes::from).collect());
        assert_eq!(ranges.len(), RANGES_MAX);
        assert_eq!(ranges[1], DifferingRange { first: "b/00".into(), last: "b/49".into(), keys: 50 });
    }

    #[test]
    fn comparing_replicas_reports_changed_missing_and_extra_keys() {
        let entries = |list: &[(&'static str, u128)]| -> Vec<SliceEntry> {
            list.iter().map(|(key, hash)| SliceEntry { key: Bytes::from(*key), hash: *hash }).collect()
        };
        let mine = entries(&[("a", 1), ("b", 2), ("c", 3)]);
        let theirs = entries(&[("a", 1), ("b", 9), ("d", 4)]);
        assert_eq!(BTreeSet::from_iter(differing_keys(&mine, &theirs)), ["b", "c", "d"].map(Bytes::from).into());
    }
}
