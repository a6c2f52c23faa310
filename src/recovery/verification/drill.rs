//! `quorate backup drill`: a test restore of a random point in an archive.
//!
//! The temporary directory is always removed.

use std::path::Path;
use std::time::Duration;

use rand::RngExt as _;

use super::{ArchiveCheck, disk_space, trial_node};
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::report::{ReportKind, StoredReport};
use crate::backup::format::segment::StateMark;
use crate::backup::restore::plan::{self, Plan, RestorePoint, Window};
use crate::backup::restore::rebuild::ReplaySummary;
use crate::clock;
use crate::node::{BuildMemory, Restorable, RestoreDirectory};
use crate::recovery::catalogues;
use crate::recovery::error::{Error, ErrorKind};
use crate::recovery::files::scratch::scratch;
use crate::recovery::replay::{ArchiveSource, identities_for};
use crate::recovery::restore::revision_bump;
use crate::types::LogIndex;

/// The author that the report records.
const AUTHOR: &str = "quorate backup drill";

/// What a drill has restored, and how long each step took.
pub(crate) struct DrillResult {
    pub(crate) plan: Plan,
    pub(crate) reached: ReplaySummary,
    keys: u64,
    keys_read: usize,
    fetch_time: Duration,
    build_time: Duration,
    serve_time: Duration,
    read_time: Duration,
}

impl DrillResult {
    /// The size and the point of the restore, by their names in the stored report.
    pub(crate) fn extent(&self) -> [(&'static str, u64); 4] {
        [
            ("log_objects", self.plan.segments.len() as u64),
            ("bytes", self.plan.bytes()),
            ("index", self.reached.position.index.get()),
            ("revision", self.reached.revision.get()),
        ]
    }

    /// What was checked, and the time of each step, by their names in the stored report.
    pub(crate) fn metrics(&self) -> [(&'static str, u64); 7] {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        [
            ("states_compared", self.reached.compared),
            ("keys", self.keys),
            ("keys_read", self.keys_read as u64),
            ("fetch_ms", millis(self.fetch_time)),
            ("build_ms", millis(self.build_time)),
            ("serve_ms", millis(self.serve_time)),
            ("read_ms", millis(self.read_time)),
        ]
    }
}

impl ArchiveCheck<'_> {
    /// Restores `point`, or a random one instead of the latest, and stores the report. `by_node` is the node that has
    /// started the drill, to which it leaves disk space and memory.
    pub(crate) async fn drill(&self, point: RestorePoint, by_node: Option<&str>) -> Result<DrillResult, Error> {
        let begun_at = clock::wall();
        let report = |passed, manifest| StoredReport {
            manifest,
            ..StoredReport::new(ReportKind::Drill, by_node.unwrap_or(AUTHOR), passed, begun_at, clock::wall())
        };
        let failed = async |error: Error, doing: &str, manifest| {
            // Only corruption is stored as a failed drill. Other failures concern this machine or the store.
            if error.kind == ErrorKind::Corrupt {
                let findings = vec![format!("{doing}: {}", error.masked())];
                self.store_report(&StoredReport { findings, ..report(false, manifest) }).await;
            }
            Err(error)
        };
        let catalogue = match catalogues::read(&self.repository, self.cluster).await {
            Ok(catalogue) => catalogue,
            Err(error) => return failed(error, "reading the manifests", None).await,
        };
        let folder = scratch(self.scratch)?;
        // Half of the free space is left, because a node needs its reserve meanwhile.
        let fits = |plan: &Plan| {
            disk_space::check(folder.path(), plan.plain_bytes().saturating_mul(2), by_node.is_some()).is_ok()
        };
        let plan = match point {
            RestorePoint::Latest => plan::plan_within(&catalogue, random_point(&catalogue), fits)?,
            given => plan::plan(&catalogue, given)?,
        };
        let identities = identities_for(&plan, self.identity_files)?;
        let source = ArchiveSource {
            repository: &self.repository,
            catalogue: &catalogue,
            identities: &identities,
            observer: self.observer,
        };
        let manifest = catalogue.head().map(|head| head.seq);
        let doing = format!("restoring {}", plan.target);
        let result = match Box::pin(restore_and_serve(source, plan, folder.path(), by_node.is_some())).await {
            Ok(result) => result,
            Err(error) => return failed(error, &doing, manifest).await,
        };
        let DrillResult { plan, reached, .. } = &result;
        let figures = result.extent().into_iter().chain(result.metrics()).chain([("plain_bytes", plan.plain_bytes())]);
        let passed = StoredReport {
            reached: Some(reached.position.into()),
            state: Some(StateMark { revision: reached.revision, hash: reached.hash }.into()),
            figures: figures.map(|(name, value)| (name.to_owned(), value)).collect(),
            ..report(true, manifest)
        };
        self.store_report(&passed).await;
        Ok(result)
    }
}

async fn restore_and_serve(
    source: ArchiveSource<'_>,
    plan: Plan,
    folder: &Path,
    by_node: bool,
) -> Result<DrillResult, Error> {
    disk_space::check(folder, plan.plain_bytes(), by_node)?;
    let memory = if by_node { BuildMemory::SPARING } else { BuildMemory::AMPLE };
    let data_dir = folder.join("data");
    let Restorable::Empty(emptied) = RestoreDirectory::open(&data_dir)? else {
        return Err(Error::usage("the temporary directory is in use"));
    };
    let begun = clock::now();
    let staged = source.download(&plan, &emptied.stage(), None).await?;
    let fetched_at = clock::now();
    let raise = revision_bump(&plan, None);
    let restored = emptied.restore_within(memory, staged, plan.target, trial_node::member(), raise, |_| {}).await?;
    let built_at = clock::now();
    let (served_at, keys_read) = trial_node::run(data_dir, &restored, by_node).await?;
    Ok(DrillResult {
        plan,
        keys: restored.made.keys,
        reached: restored.reached,
        keys_read,
        fetch_time: fetched_at - begun,
        build_time: built_at - fetched_at,
        serve_time: served_at - built_at,
        read_time: served_at.elapsed(),
    })
}

/// A random restorable point. Every restorable entry is equally likely.
fn random_point(catalogue: &Catalogue) -> RestorePoint {
    let windows = plan::windows(catalogue);
    // Indexes in manifests are untrusted, so the sum saturates.
    let size = |window: &Window| window.to.index.get().saturating_sub(window.from.index.get()).saturating_add(1);
    let mut drawn = match windows.iter().map(size).fold(0, u64::saturating_add) {
        // Nothing is restorable. The restore planner reports the reason later.
        0 => 0,
        all => rand::rng().random_range(0..all),
    };
    for window in &windows {
        if drawn < size(window) {
            return RestorePoint::Index(LogIndex::new(window.from.index.get() + drawn));
        }
        drawn -= size(window);
    }
    RestorePoint::Latest
}
