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

use super::retention::{self, RetentionPlan, RetentionPolicy};
use super::trim::{self, TrimError};
use super::verify;
use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::layout::Layout;
use crate::backup::format::marker::{self, MarkerError};
use crate::backup::format::predating;
use crate::backup::format::report::{self, ReportKind, StoredReport};
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};
use crate::clock;
use crate::types::units::format_duration;
use crate::types::{ClusterId, WallTime};

/// How long an unlisted object is kept: longer than any restore or upload should take.
pub const GRACE: Duration = Duration::from_hours(24);

/// How long after its upload an object may still be listed in a manifest. Also the shortest grace period.
pub const NAME_WITHIN: Duration = Duration::from_hours(1);

/// How many passed reports of each kind are kept, and how many failed ones.
const REPORTS_MAX: usize = 100;

/// How many times an append is attempted when other writers keep appending first.
const APPENDS_MAX: usize = 10;

/// How many objects are deleted concurrently.
const DELETES_AT_ONCE: usize = 16;

/// The options of one pruning run.
#[derive(Debug, Clone, Copy)]
pub struct PruneOptions<'a> {
    /// The retention policy.
    pub keep: &'a RetentionPolicy,
    /// How long dropped and orphaned objects are kept: [`GRACE`] by default, and at least [`NAME_WITHIN`].
    pub grace: Duration,
    /// The node or command that prunes, recorded in reports and manifests.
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
    /// The deleted objects.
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

/// Why pruning failed.
#[derive(Debug, thiserror::Error)]
pub enum PruneError {
    /// The grace period is so short that objects could be deleted just before they are listed.
    #[error(
        "a grace period of {} is too short: an object may be stored for {} before a manifest lists it, and would be \
         deleted meanwhile; use at least that duration",
        format_duration(*.0), format_duration(NAME_WITHIN)
    )]
    Grace(Duration),
    /// Superseded manifests can't be removed.
    #[error(transparent)]
    Trim(#[from] TrimError),
    /// The location is not a repository, or has a newer format.
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The chain can't be read or continued.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// An object that would be kept is missing or has the wrong size.
    #[error(
        "nothing was removed: {name}, which would be kept, {why}; run `quorate backup verify`, and prune once that \
         is fixed"
    )]
    Incomplete {
        /// The object's name.
        name: String,
        /// What is wrong with it.
        why: String,
    },
}

/// Stores a report that pruning has started, and returns the time by the store's clock. A wrong local clock could make
/// new objects look old.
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
    options: PruneOptions<'_>,
    now: WallTime,
) -> Result<PruneSummary, PruneError> {
    if options.grace < NAME_WITHIN {
        return Err(PruneError::Grace(options.grace));
    }
    marker::check(repository).await?;
    let mut catalogue = Catalogue::read(repository, cluster).await?;
    let mut listed = verify::listed(repository, cluster).await?;
    let dropped = report::dropped_objects(repository, cluster, |at| !is_older(at, options.grace, now)).await?;
    let mut pruned = PruneSummary {
        plan: drop_objects(repository, &mut catalogue, &mut listed, options, now).await?,
        ..PruneSummary::default()
    };
    let gone: BTreeSet<&str> = pruned.plan.drops.iter().map(|object| object.name.as_str()).collect();
    let age_min = options.grace.max(options.keep.object_lock);
    let replaced =
        RecentMerges::of(cluster, listed.values().filter(|object| !is_older(object.stored_at, age_min, now)));
    let predating = predating::objects(repository, &catalogue, &listed).await?;
    for (name, object) in listed {
        // In a dry run the catalogue still has what would be dropped.
        if catalogue.object(&name).is_some() && !gone.contains(name.as_str()) {
            continue;
        }
        let recent = dropped.contains(&name) || gone.contains(name.as_str()) || replaced.holds(&name);
        let is_retained = !options.lost && predating.retained.contains(&name);
        let is_deletable = is_older(object.stored_at, age_min, now) && !recent && !is_retained;
        if !options.lost && !recent && predating.lost.contains(&name) {
            pruned.lost.push(object);
        } else if is_deletable {
            pruned.deleted.push(object);
        } else {
            pruned.waiting.push(object);
        }
    }
    // Keep the objects that a manifest has added since the listing.
    catalogue.refresh(repository).await?;
    pruned.deleted.retain(|object| catalogue.object(&object.name).is_none());
    let names = pruned.deleted.iter().map(|object| object.name.clone()).collect();
    delete(repository, names, options.dry_run).await?;
    let lock = options.keep.object_lock;
    pruned.manifests = trim::run(repository, cluster, lock, Some(now), options.dry_run).await?.removed;
    let proofs = old_reports(repository, cluster, options.grace, now).await?;
    pruned.proofs = proofs.len();
    delete(repository, proofs, options.dry_run).await?;
    Ok(pruned)
}

/// Appends a manifest that drops the objects outside the retention, and returns the plan.
async fn drop_objects(
    repository: &Repository,
    catalogue: &mut Catalogue,
    listed: &mut BTreeMap<String, ObjectInfo>,
    options: PruneOptions<'_>,
    now: WallTime,
) -> Result<RetentionPlan, PruneError> {
    for _ in 0..APPENDS_MAX {
        let plan = retention::plan(catalogue, options.keep, now);
        if plan.drops.is_empty() || options.dry_run {
            return Ok(plan);
        }
        let kept = catalogue.objects().filter(|object| plan.kept.contains_key(&object.name));
        let kept: Vec<String> = kept.map(|object| object.name.clone()).collect();
        repository.add_unlisted(listed, kept).await?;
        for object in catalogue.objects().filter(|object| plan.kept.contains_key(&object.name)) {
            let why = match listed.get(&object.name) {
                Some(found) if found.bytes == object.bytes => continue,
                Some(found) => format!("has {} bytes instead of {}", found.bytes, object.bytes),
                None => "is missing".to_owned(),
            };
            return Err(PruneError::Incomplete { name: object.name.clone(), why });
        }
        let drops: Vec<String> = plan.drops.iter().map(|object| object.name.clone()).collect();
        // Write the report first, so that the start of the grace period is recorded even if the run is interrupted.
        let note = StoredReport {
            drops: drops.clone(),
            ..StoredReport::new(ReportKind::Prune, options.by, true, now, clock::wall())
        };
        report::write(repository, catalogue.cluster(), &note).await?;
        match catalogue.append(repository, options.by, Vec::new(), drops).await {
            Ok(()) => return Ok(plan),
            // The catalogue now has another writer's objects. List the store again, or they would look missing.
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
    /// Each object's first entry, ascending, with the highest last entry of any object that starts there or earlier.
    reach: Vec<(u64, u64)>,
}

impl RecentMerges {
    fn of<'a>(cluster: ClusterId, recent: impl Iterator<Item = &'a ObjectInfo>) -> Self {
        let layout = Layout::new(cluster);
        let mut reach: Vec<(u64, u64)> = recent.filter_map(|object| layout.log_range(&object.name)).collect();
        reach.sort_unstable();
        let mut farthest = 0;
        for (_, last) in &mut reach {
            farthest = farthest.max(*last);
            *last = farthest;
        }
        Self { layout, reach }
    }

    /// Whether a recent object contains all entries of the segment `name`.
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
        // Passed and failed reports have separate limits, so that many low-level passes can't evict a failure at a
        // higher verification level.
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

#[cfg(test)]
mod tests;
