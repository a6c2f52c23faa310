//! Removes objects from an archive in two steps. First a manifest drops the object. A later run deletes it after a
//! grace period, so that a restore in progress still finds it.
//!
//! An object that belongs to the archive is never deleted. Nothing is dropped unless all retained objects exist with
//! the right size. The next run completes an interrupted one. Only one cluster's data objects, superseded manifests
//! (`trim`) and old reports are deleted. `retention` decides what is kept.
//!
//! An unlisted object is deleted once it is older than the grace period and was not dropped within it. The time of the
//! drop comes from the pruning reports or, for a merged log segment, from the upload time of its replacement. A writer
//! must list an object in a manifest within [`NAME_WITHIN`] or upload it again, so the grace period can't be shorter.
//!
//! Objects that predate the archive (`predating`) come from an earlier archive whose manifests are lost.
//! They are kept unless [`PruneOptions::lost`] is set, because they can be restored if the manifests are recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::catalogue::{Catalogue, CatalogueError};
use super::layout::Layout;
use super::marker::{self, MarkerError};
use super::report::{self, ReportKind, StoredReport};
use super::repository::{ObjectInfo, Repository, StoreError};
use super::retention::{self, RetentionPlan, RetentionPolicy};
use super::trim::{self, TrimError};
use super::{predating, verify};
use crate::clock;
use crate::types::{ClusterId, WallTime};

/// How long an object stays that belongs to nothing: longer than any restore, or upload, should take.
pub const GRACE: Duration = Duration::from_secs(24 * 60 * 60);

/// How long after it was stored an object may be named in a manifest, and the shortest grace.
pub const NAME_WITHIN: Duration = Duration::from_secs(60 * 60);

/// So many reports of a kind that passed stay, and as many that did not.
const REPORTS_MAX: usize = 100;

/// How often the manifest is tried again when others append at the same time.
const APPENDS_MAX: usize = 10;

/// So many objects are deleted at a time.
const DELETES_AT_ONCE: usize = 16;

/// The options of one pruning run.
#[derive(Debug, Clone, Copy)]
pub struct PruneOptions<'a> {
    /// The retention policy.
    pub keep: &'a RetentionPolicy,
    /// How long dropped and orphaned objects are kept: [`GRACE`] by default, and at least [`NAME_WITHIN`].
    pub grace: Duration,
    /// The node or command that does it.
    pub by: &'a str,
    /// Also delete objects that predate the archive, after the grace period.
    pub lost: bool,
    /// Report what would happen, and change nothing.
    pub dry_run: bool,
}

/// The result of a pruning run or a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PruneSummary {
    /// The retained objects with their reasons, and the objects that this run dropped.
    pub plan: RetentionPlan,
    /// What was deleted.
    pub deleted: Vec<ObjectInfo>,
    /// Unlisted objects that are still in their grace period, or wait for the archive's first snapshot to be deleted.
    pub waiting: Vec<ObjectInfo>,
    /// Objects that predate the archive, and were kept.
    pub lost: Vec<ObjectInfo>,
    /// How many old manifests were deleted.
    pub manifests: usize,
    /// How many old reports were deleted.
    pub proofs: usize,
}

/// Why an archive is not pruned (any further).
#[derive(Debug, thiserror::Error)]
pub enum PruneError {
    /// Objects that are about to belong to the archive could be deleted.
    #[error(
        "a grace period of {} is too short: an object may be stored for {} before a manifest lists it, and would be \
         deleted meanwhile; use at least that duration",
        humantime::format_duration(*.0), humantime::format_duration(NAME_WITHIN)
    )]
    Grace(Duration),
    /// Superseded manifests can't be removed.
    #[error(transparent)]
    Trim(#[from] TrimError),
    /// It is not a repository that this program reads.
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// The store refused.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The chain can't be read or continued.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// Something that would be kept is not there.
    #[error(
        "nothing was removed: {name}, which would be kept, {why}; run `quorate backup verify`, and prune once that \
         is fixed"
    )]
    Incomplete {
        /// What.
        name: String,
        /// What is wrong with it.
        why: String,
    },
}

/// Keeps a report that pruning is begun, and gives the time by the store's clock: by a clock that is wrong, what was stored
/// just now would be old.
///
/// # Errors
/// [`StoreError`].
pub async fn begin(repository: &Repository, cluster: ClusterId, by: &str) -> Result<WallTime, StoreError> {
    let now = clock::wall();
    let report = StoredReport::new(ReportKind::Prune, by, true, now, now);
    let name = report::write(repository, cluster, &report).await?;
    Ok(repository.head(&name).await?.stored_at)
}

/// Prunes the archive of a cluster; `now` is by the store's clock ([`begin`]).
///
/// # Errors
/// [`PruneError`]; what was removed until then stays removed.
pub async fn run(
    repository: &Repository,
    cluster: ClusterId,
    how: PruneOptions<'_>,
    now: WallTime,
) -> Result<PruneSummary, PruneError> {
    if how.grace < NAME_WITHIN {
        return Err(PruneError::Grace(how.grace));
    }
    marker::check(repository).await?;
    let mut catalogue = Catalogue::read(repository, cluster).await?;
    let mut listed = verify::listed(repository, cluster).await?;
    let dropped = report::dropped_objects(repository, cluster, |at| !is_older(at, how.grace, now)).await?;
    let mut pruned = PruneSummary {
        plan: drop_objects(repository, &mut catalogue, &mut listed, how, now).await?,
        ..PruneSummary::default()
    };
    let gone: BTreeSet<&str> = pruned.plan.drops.iter().map(|object| object.name.as_str()).collect();
    let spared = how.grace.max(how.keep.object_lock);
    let replaced = RecentMerges::of(cluster, listed.values().filter(|object| !is_older(object.stored_at, spared, now)));
    let predating = predating::objects(repository, &catalogue, &listed).await?;
    for (name, object) in listed {
        // In a dry run the catalogue still has what would be dropped.
        if catalogue.object(&name).is_some() && !gone.contains(name.as_str()) {
            continue;
        }
        let lately = dropped.contains(&name) || gone.contains(name.as_str()) || replaced.holds(&name);
        let is_retained = !how.lost && predating.retained.contains(&name);
        let free = is_older(object.stored_at, spared, now) && !lately && !is_retained;
        if !how.lost && !lately && predating.lost.contains(&name) {
            pruned.lost.push(object);
        } else if free {
            pruned.deleted.push(object);
        } else {
            pruned.waiting.push(object);
        }
    }
    // What was named since the listing belongs to the archive.
    catalogue.refresh(repository).await?;
    pruned.deleted.retain(|object| catalogue.object(&object.name).is_none());
    let names = pruned.deleted.iter().map(|object| object.name.clone()).collect();
    delete(repository, names, how.dry_run).await?;
    let lock = how.keep.object_lock;
    pruned.manifests = match how.dry_run {
        true => trim::look(repository, cluster, lock, now).await?.removed,
        false => trim::run(repository, cluster, lock, now).await?.removed,
    };
    let proofs = old_reports(repository, cluster, how.grace, now).await?;
    pruned.proofs = proofs.len();
    delete(repository, proofs, how.dry_run).await?;
    Ok(pruned)
}

/// Has the archive forget what is not kept; gives what that was.
async fn drop_objects(
    repository: &Repository,
    catalogue: &mut Catalogue,
    listed: &mut BTreeMap<String, ObjectInfo>,
    how: PruneOptions<'_>,
    now: WallTime,
) -> Result<RetentionPlan, PruneError> {
    for _ in 0..APPENDS_MAX {
        let plan = retention::plan(catalogue, how.keep, now);
        if plan.drops.is_empty() || how.dry_run {
            return Ok(plan);
        }
        for object in catalogue.objects().filter(|object| plan.kept.contains_key(&object.name)) {
            let why = match listed.get(&object.name) {
                Some(found) if found.bytes == object.bytes => continue,
                Some(found) => format!("has {} bytes instead of {}", found.bytes, object.bytes),
                None => "is missing".to_owned(),
            };
            return Err(PruneError::Incomplete { name: object.name.clone(), why });
        }
        let drops: Vec<String> = plan.drops.iter().map(|object| object.name.clone()).collect();
        // First, so that the grace is known even if nothing else comes to pass.
        let note = StoredReport {
            drops: drops.clone(),
            ..StoredReport::new(ReportKind::Prune, how.by, true, now, clock::wall())
        };
        report::write(repository, catalogue.cluster(), &note).await?;
        match catalogue.append(repository, how.by, Vec::new(), drops).await {
            Ok(()) => return Ok(plan),
            // A listing must be newer than the catalogue it is compared with.
            Err(CatalogueError::Overtaken) => *listed = verify::listed(repository, catalogue.cluster()).await?,
            Err(error) => return Err(error.into()),
        }
    }
    Err(CatalogueError::Overtaken.into())
}

fn is_older(at: WallTime, than: Duration, now: WallTime) -> bool {
    u128::from(now.get().saturating_sub(at.get())) >= than.as_millis()
}

/// The entry ranges of recently uploaded log objects, which may have replaced smaller ones.
struct RecentMerges {
    layout: Layout,
    /// First entries, ascending, each with the last one of all that begin there or before.
    reach: Vec<(u64, u64)>,
}

impl RecentMerges {
    fn of<'a>(cluster: ClusterId, lately: impl Iterator<Item = &'a ObjectInfo>) -> Self {
        let layout = Layout::new(cluster);
        let mut reach: Vec<(u64, u64)> = lately.filter_map(|object| layout.log_range(&object.name)).collect();
        reach.sort_unstable();
        let mut farthest = 0;
        for (_, last) in &mut reach {
            farthest = farthest.max(*last);
            *last = farthest;
        }
        Self { layout, reach }
    }

    /// Whether one of the new pieces holds all of this one.
    fn holds(&self, name: &str) -> bool {
        let Some((first, last)) = self.layout.log_range(name) else { return false };
        let begins = self.reach.partition_point(|(begin, _)| *begin <= first);
        begins.checked_sub(1).is_some_and(|at| self.reach[at].1 >= last)
    }
}

/// The names of the reports to delete. The newest passed and failed reports of each kind are kept, and so are those
/// that record a running grace period.
async fn old_reports(
    repository: &Repository,
    cluster: ClusterId,
    grace: Duration,
    now: WallTime,
) -> Result<Vec<String>, PruneError> {
    let mut old = Vec::new();
    let summaries = report::list(repository, cluster).await?;
    for kind in [ReportKind::Verify, ReportKind::Drill, ReportKind::Prune] {
        // Apart: what did not pass matters until something as deep did, however often something shallower has.
        for passed in [true, false] {
            let alike = summaries.iter().rev().filter(|summary| summary.kind == kind && summary.passed == passed);
            let over = alike.skip(REPORTS_MAX).filter(|summary| is_older(summary.at, grace, now));
            old.extend(over.map(|summary| summary.name.clone()));
        }
    }
    Ok(old)
}

async fn delete(repository: &Repository, names: Vec<String>, dry_run: bool) -> Result<(), StoreError> {
    if dry_run {
        return Ok(());
    }
    let deleting = stream::iter(names).map(|name| async move { repository.delete(&name).await });
    deleting.buffer_unordered(DELETES_AT_ONCE).try_collect().await
}

// Names from earlier releases.
#[doc(hidden)]
pub use self::{PruneOptions as How, PruneSummary as Pruned};

#[cfg(test)]
mod tests;
