//! Fences the witness of a cluster that a recovery has replaced (W10).

use super::objects::{LONG_TIMEOUT, Objects, WitnessStore};
use super::record::{Record, WitnessLocation};
use crate::types::Term;

/// A fence's vote is this many terms after the record's, because a leader may not have written its vote yet. It is not
/// the highest term: members adopt it, and a cluster that was fenced by mistake must still hold elections.
const TERMS_AHEAD: u64 = 1_000_000;

/// How often the old cluster may take the fence's number first.
const ATTEMPTS_MAX: usize = 20;

impl WitnessLocation {
    /// Makes the witness refuse every vote, and deposes a leader that reads it. A dry run only reads the store.
    ///
    /// After an error, the fence may be stored or not. Repeating the call is safe.
    pub(crate) async fn fence(&self, store: &dyn WitnessStore, is_dry_run: bool) -> Result<(), String> {
        let objects = Objects { store, folder: &self.folder };
        let mut numbers = objects.list(0, LONG_TIMEOUT).await?;
        numbers.extend(objects.get(0).await?.map(|_| 0));
        if numbers.is_empty() {
            return Err(objects.missing(0));
        }
        // The old cluster may run an older version, which takes a gap for the end of the series. So each gap gets a fence.
        let ends = numbers.iter().rev().filter(|number| !numbers.contains(&number.saturating_add(1)));
        for end in ends.copied().collect::<Vec<_>>() {
            append_fence(&objects, end, is_dry_run).await?;
        }
        // The fence that was found may be one that a failed write has left under the mount point.
        if store.is_directory() && !is_dry_run {
            objects.check_first().await?;
        }
        Ok(())
    }
}

async fn append_fence(objects: &Objects<'_>, end: u64, is_dry_run: bool) -> Result<(), String> {
    for number in (end..u64::MAX).take(ATTEMPTS_MAX) {
        let record = objects.get(number).await?.ok_or_else(|| objects.missing(number))?;
        let term = record.vote().term;
        let fence = Record::fence(Term::new(term.get().saturating_add(TERMS_AHEAD)));
        if is_dry_run || record == Record::fence(term) || objects.append(number + 1, fence).await? {
            return Ok(());
        }
    }
    Err(format!("the old cluster keeps writing to {}; stop its members, and try again", objects.folder))
}
