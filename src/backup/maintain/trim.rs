//! Removes manifests that are superseded by a later base manifest, which lists all objects of the archive.
//!
//! Each log segment adds a manifest, so a busy archive would collect tens of millions a year. The newest base manifest
//! that is at least [`GRACE`] old is kept with all later manifests, so concurrent readers find what they have listed.
//!
//! The chain is first checked from the oldest base manifest on. Nothing is removed if it has a gap (`catalogue::hole`)
//! or disagrees with the retained base manifest. Manifests are deleted oldest first, one at a time, so no manifest
//! outlives its successor. A paused writer relies on this to detect that it is stale (`catalogue`). Concurrent runs are
//! safe.

use std::time::Duration;

use crate::backup::format::catalogue::{
    BASE_EVERY, Catalogue, CatalogueError, from_beginning, hole, lists_all, newest_run,
};
use crate::backup::format::layout::Layout;
use crate::backup::format::manifest::Manifest;
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};
use crate::types::{ClusterId, WallTime};

/// How long manifests are kept after a base manifest supersedes them, so that concurrent readers can finish.
pub const GRACE: Duration = Duration::from_hours(1);

/// The most manifests that are checked before the first is deleted. This bounds the wasted work of a node without the
/// permission to delete.
const STEP_MAX: usize = 16 * BASE_EVERY as usize;

/// A run stops after the step in which it has deleted this many manifests. The next run continues.
const REMOVED_MAX: usize = 100_000;

/// The numbers of manifests that were deleted and that remain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrimSummary {
    /// The number of deleted manifests.
    pub removed: usize,
    /// The number of remaining manifests.
    pub left: usize,
}

/// Why superseded manifests were not removed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TrimError {
    /// The chain is unreadable or broken.
    #[error("superseded manifests were not removed: {0}")]
    Chain(#[source] CatalogueError),
    /// The store refused to delete a superseded manifest.
    #[error("{left} manifests are in the chain, of which {superseded} are superseded and can't be removed: {source}")]
    Refused {
        /// The number of remaining manifests.
        left: usize,
        /// How many of them are superseded.
        superseded: usize,
        /// The store's error.
        source: StoreError,
    },
}

/// A listing of a cluster's manifests.
struct Chain {
    /// Numbers and names, ascending.
    manifests: Vec<(u64, String)>,
    /// The consecutive numbers up to the base manifest that is kept; empty if no base manifest is old enough.
    walked: Vec<u64>,
    /// The number of a manifest that is missing before `walked`.
    hole: Option<u64>,
}

impl Chain {
    async fn list(
        repository: &Repository,
        cluster: ClusterId,
        object_lock: Duration,
        now: Option<WallTime>,
    ) -> Result<Self, StoreError> {
        let layout = Layout::new(cluster);
        let listed = repository.list(&layout.chain(), None).await?;
        let newest = listed.iter().map(|object| object.stored_at).max().unwrap_or_default();
        let now = now.unwrap_or(newest);
        let number = |object: &ObjectInfo| Some((layout.manifest_seq(&object.name)?, object.stored_at));
        let stored: Vec<(u64, WallTime)> = listed.iter().filter_map(number).collect();
        let hole = hole(repository, cluster, &stored).await?;
        let mut walked = newest_run(stored.into_iter().map(|(seq, _)| seq).collect());
        let age_min = GRACE.max(object_lock).as_millis();
        let is_old = |object: &ObjectInfo| u128::from(now.get().saturating_sub(object.stored_at.get())) >= age_min;
        let old = listed.iter().filter(|object| is_old(object)).filter_map(|object| layout.manifest_seq(&object.name));
        let kept_base = old.filter(|seq| lists_all(*seq) && walked.binary_search(seq).is_ok()).max();
        walked.retain(|seq| Some(*seq) <= kept_base);
        let numbered = listed.into_iter().filter_map(|object| Some((layout.manifest_seq(&object.name)?, object.name)));
        Ok(Self { manifests: numbered.collect(), walked: from_beginning(walked), hole })
    }

    /// The manifests before number `seq`.
    fn before(&self, seq: u64) -> &[(u64, String)] {
        &self.manifests[..self.manifests.partition_point(|(number, _)| *number < seq)]
    }

    /// Splits `walked` into steps. Each step is checked and then deleted, except for its last manifest, which starts
    /// the next step.
    fn steps(&self) -> Vec<&[u64]> {
        let mut steps = Vec::new();
        let mut rest = &self.walked[..];
        if self.walked.last().is_none_or(|kept_base| self.before(*kept_base).is_empty()) {
            return steps;
        }
        while rest.len() > 1 || steps.is_empty() {
            let most = &rest[..rest.len().min(STEP_MAX)];
            let end = most.iter().rposition(|seq| lists_all(*seq)).unwrap_or(most.len() - 1);
            steps.push(&rest[..=end]);
            rest = &rest[end..];
        }
        steps
    }
}

/// Removes a cluster's superseded manifests. Keeps those younger than `object_lock`, which the store would refuse to
/// delete. A dry run counts what repeated runs would remove.
///
/// `now` is by the store's clock. Without it, the upload time of the newest manifest is a lower bound, so the last
/// manifests of an idle archive never age.
///
/// # Errors
/// [`TrimError`]. Deleted manifests stay deleted, and the next run continues.
pub async fn run(
    repository: &Repository,
    cluster: ClusterId,
    object_lock: Duration,
    now: Option<WallTime>,
    dry_run: bool,
) -> Result<TrimSummary, TrimError> {
    let chain =
        Chain::list(repository, cluster, object_lock, now).await.map_err(|error| TrimError::Chain(error.into()))?;
    if let Some(seq) = chain.hole {
        return Err(TrimError::Chain(CatalogueError::Gap { seq }));
    }
    let all = chain.manifests.len();
    let mut removed = 0;
    for step in chain.steps() {
        let mut lists_all = false;
        let seen = |_: &Catalogue, manifest: &Manifest| lists_all = manifest.base.is_some();
        match Catalogue::walk_over(repository, cluster, step.to_vec(), seen).await {
            // Another node has trimmed these manifests meanwhile.
            Err(CatalogueError::Store(StoreError::Missing { .. })) => break,
            walked => drop(walked.map_err(TrimError::Chain)?),
        }
        if !lists_all {
            // Despite its number, this manifest has no object list, so it supersedes nothing.
            break;
        }
        let superseded = chain.before(step.last().copied().unwrap_or_default());
        for (_, name) in &superseded[removed..] {
            if !dry_run && let Err(source) = repository.delete(name).await {
                let all_superseded = chain.before(chain.walked.last().copied().unwrap_or_default()).len();
                return Err(TrimError::Refused { left: all - removed, superseded: all_superseded - removed, source });
            }
            removed += 1;
        }
        if removed >= REMOVED_MAX && !dry_run {
            break;
        }
    }
    Ok(TrimSummary { removed, left: all - removed })
}

#[cfg(test)]
mod tests;
