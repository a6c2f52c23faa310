//! Scheduled archive maintenance: verification, pruning, and removal of superseded manifests.
//!
//! Every node that knows the target runs a [`Maintainer`], which reads the reports (`report`) of maintenance and of
//! restore drills. Only the archiving node verifies, prunes and removes.
//!
//! The time of the last run comes from the reports in the repository. A run is therefore not repeated after a failover,
//! and a missed run is made up once. No data object is removed unless [`MaintenanceSettings::keep`] sets a retention
//! policy. A removal that fails for lack of permission is retried daily, and reported once it matters.
//!
//! A remembered time in the future postpones nothing. Pruning waits while the clock has just jumped ahead.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::prune::{self, PruneError, PruneOptions};
use super::retention::RetentionPolicy;
use super::schedule::Schedule;
use super::trim::{self, TrimError};
use super::verify::{self, Level, VerifyError, VerifyOptions};
use crate::backup::format::layout::{self, Kind, Layout};
use crate::backup::format::marker::MarkerError;
use crate::backup::format::report::{self, ReportKind, ReportSummary};
use crate::backup::format::seal::{Identities, KeyError};
use crate::backup::store::repository::{Repository, StoreError};
use crate::clock::{self, SteadyClock};
use crate::types::{ClusterId, WallTime};
use crate::{host, latest_value};

/// How often the reports are read and the schedules are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// At least this many of the newest reports are read. Older ones are read back to the oldest failure, up to
/// [`REPORTS_MAX`].
const REPORTS_MIN: usize = 64;
const REPORTS_MAX: usize = 1_000;

/// A missed run starts only after this node has been the archiver for this long, so that a node in a crash loop does
/// not start it every time.
const LATE_AFTER: Duration = Duration::from_mins(5);

/// How often superseded manifests are removed, and how often that is retried without the permission to delete.
const TRIM_INTERVAL: Duration = Duration::from_hours(1);
const TRIM_RETRY_INTERVAL: Duration = Duration::from_hours(24);

/// A missing permission to delete is reported once the chain has more manifests than this, which is a few days' worth.
const MANIFESTS_MAX: usize = if cfg!(test) { 250 } else { 250_000 };

/// The schedules and options for verifying and pruning an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceSettings {
    /// When the archive is verified.
    pub verify: Schedule,
    /// The verification level.
    pub level: Level,
    /// A file of private keys, needed from verification level 3 on where the archive is encrypted.
    pub identity_file: Option<PathBuf>,
    /// The retention policy. Without one, no data object is ever deleted.
    pub keep: Option<RetentionPolicy>,
    /// When objects outside the retention are deleted.
    pub prune: Schedule,
}

/// The results of the latest verifications, drills and pruning runs of an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveHealth {
    /// When this cluster's archive began, as far as its snapshots and reports show.
    pub since: WallTime,
    /// When the last successful verification ended, at any level.
    pub verified: Option<WallTime>,
    /// When the last successful verification at level 3 or 4 ended.
    pub read: Option<WallTime>,
    /// The end of the last drill that passed.
    pub drilled: Option<WallTime>,
    /// The time and first finding of the last failed check, unless a verification at the same or a higher level has
    /// passed since. Only level 4 clears a failed drill, because the next drill restores a different point.
    pub failed: Option<(WallTime, String)>,
    /// Since when obsolete objects can't be deleted, and why. Only the archiving node knows this.
    pub unpruned: Option<(WallTime, String)>,
}

impl ArchiveHealth {
    /// Derives the archive's health from the reports in the repository.
    pub(crate) async fn read(repository: &Repository, cluster: ClusterId) -> Result<Self, StoreError> {
        Ok(MaintenanceState::default().read_health(repository, cluster).await?.0)
    }
}

/// Why a maintenance run failed.
#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the archive can't be verified: {0}")]
    Verify(#[from] VerifyError),
    #[error("the archive can't be pruned: {0}")]
    Prune(#[from] PruneError),
    #[error(transparent)]
    Trim(#[from] TrimError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("{0}")]
    Local(#[from] io::Error),
}

impl MaintenanceError {
    /// Whether the error only means that nothing is archived yet.
    fn is_empty_archive(&self) -> bool {
        match self {
            Self::Store(StoreError::Missing { name }) => name == layout::REPOSITORY,
            Self::Verify(VerifyError::Marker(error)) => {
                matches!(error, MarkerError::Empty { .. } | MarkerError::Store(StoreError::Missing { .. }))
            }
            Self::Verify(VerifyError::NoArchive { .. }) => true,
            _ => false,
        }
    }
}

/// The task that verifies and prunes one cluster's archive on schedule, and publishes its health.
#[derive(Debug)]
pub struct Maintainer {
    /// The cluster.
    pub cluster: ClusterId,
    /// The name of this node, recorded in reports.
    pub author: String,
    /// The schedules and options.
    pub care: MaintenanceSettings,
    /// Where the archive is.
    pub repository: Repository,
    /// A temporary directory for downloads at verification levels 3 and 4. It is created and removed.
    pub scratch: PathBuf,
    /// Receives the health of the archive each time the reports are read.
    pub health: latest_value::Sender<Option<ArchiveHealth>>,
}

impl Maintainer {
    /// Runs forever. Verifies, prunes and trims only while `active` is true. The future can be cancelled at any point.
    pub async fn run(self, active: latest_value::Receiver<bool>) {
        let mut state = MaintenanceState::default();
        loop {
            if let Err(error) = self.run_due(&active, &mut state, clock::wall()).await
                && !error.is_empty_archive()
            {
                let at = layout::cluster_name(self.cluster);
                tracing::warn!(archive = at, url = self.repository.url(), %error, "archive maintenance failed");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_due(
        &self,
        active: &latest_value::Receiver<bool>,
        state: &mut MaintenanceState,
        now: WallTime,
    ) -> Result<(), MaintenanceError> {
        // A directory has the time of this machine, so all its objects would look old.
        let has_clock_jumped = clock::wall().is_future_at(state.steady.read(clock::wall()));
        state.forget_future(now);
        if !*active.borrow() {
            // This node is on standby. Only the archiving node reports pruning and trimming failures.
            state.active_since = None;
            state.unpruned = None;
            state.untrimmed = None;
            return self.read(state).await.map(drop);
        }
        let summaries = self.read(state).await?;
        let began = *state.active_since.get_or_insert(now);
        let last = |kind: ReportKind, tried: WallTime| {
            let reported_at =
                summaries.iter().rfind(|summary| summary.kind == kind).and_then(ReportSummary::known_time);
            let reported_at = reported_at.or(Some(state.since).filter(|at| !at.is_future_at(now))).unwrap_or_default();
            // Count a run that left no report too, so that an expensive verification is not retried at every poll.
            reported_at.max(tried)
        };
        let verify = is_due(&self.care.verify, last(ReportKind::Verify, state.verified), began, now);
        let prune = is_due(&self.care.prune, last(ReportKind::Prune, state.pruned), began, now);
        let keep = self.care.keep.as_ref().filter(|_| prune && !has_clock_jumped);
        let trim = state.trim_at <= now;
        if !verify && !trim && keep.is_none() {
            return Ok(());
        }
        let trimmed = if trim { self.trim(state, now).await } else { Ok(()) };
        let pruned = match keep {
            Some(keep) => {
                state.pruned = now;
                let pruned = self.prune(keep).await;
                state.unpruned = ongoing_failure(state.unpruned.take(), &pruned, now);
                pruned
            }
            None => Ok(()),
        };
        let verified = if verify {
            state.verified = now;
            self.verify(self.care.level).await
        } else {
            Ok(())
        };
        self.read(state).await?;
        trimmed.and(pruned).and(verified)
    }

    async fn prune(&self, keep: &RetentionPolicy) -> Result<(), MaintenanceError> {
        let options = PruneOptions { keep, grace: prune::GRACE, by: &self.author, lost: false, dry_run: false };
        let begun = prune::begin(&self.repository, self.cluster, &self.author).await?;
        let done = prune::run(&self.repository, self.cluster, options, begun).await?;
        let dropped = done.plan.drops.len();
        let deleted = done.deleted.len();
        tracing::info!(url = self.repository.url(), dropped, deleted, "an archive was pruned");
        if !done.lost.is_empty() {
            let url = self.repository.url();
            let objects = done.lost.len();
            tracing::warn!(
                url,
                objects,
                "objects stored before the archive began were kept: see 'quorate backup verify'"
            );
        }
        Ok(())
    }

    /// Removes superseded manifests, if this node's credentials allow it.
    async fn trim(&self, state: &mut MaintenanceState, now: WallTime) -> Result<(), MaintenanceError> {
        state.trim_at = after(now, TRIM_INTERVAL);
        let lock = self.care.keep.as_ref().map_or(Duration::ZERO, |keep| keep.object_lock);
        let trimmed = trim::run(&self.repository, self.cluster, lock, None, false).await;
        let refused = matches!(&trimmed, Err(TrimError::Refused { source: StoreError::Forbidden { .. }, .. }));
        let matters = match &trimmed {
            Err(TrimError::Refused { left, .. }) => refused && *left > MANIFESTS_MAX,
            Err(TrimError::Chain(error)) => error.is_broken(),
            Ok(_) => false,
        };
        state.untrimmed = match &trimmed {
            Err(error) if matters => Some((state.untrimmed.take().map_or(now, |(since, _)| since), error.to_string())),
            Err(_) => state.untrimmed.take(),
            Ok(_) => None,
        };
        match trimmed {
            Ok(trimmed) => {
                state.refused = false;
                if trimmed.removed > 0 {
                    let removed = trimmed.removed;
                    let left = trimmed.left;
                    tracing::info!(url = self.repository.url(), removed, left, "superseded manifests were removed");
                }
                Ok(())
            }
            Err(error) if refused => {
                state.trim_at = after(now, TRIM_RETRY_INTERVAL);
                if !std::mem::replace(&mut state.refused, true) {
                    tracing::warn!(url = self.repository.url(), %error, "can't remove superseded manifests");
                }
                Ok(())
            }
            // Verify once, so that the broken chain is recorded in a report and shows in the archive's health.
            Err(error) if matters && self.health.borrow().as_ref().is_none_or(|health| health.failed.is_none()) => {
                self.verify(Level::Chain).await?;
                Err(error.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the reports, and publishes the health.
    async fn read(&self, state: &mut MaintenanceState) -> Result<Vec<ReportSummary>, MaintenanceError> {
        let (health, summaries) = state.read_health(&self.repository, self.cluster).await?;
        self.health.send_replace(Some(health));
        Ok(summaries)
    }

    /// Runs `work` on the scratch directory, on a blocking thread.
    async fn in_scratch_dir(&self, work: fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let scratch = self.scratch.clone();
        host::blocking(move || work(&scratch)).await?
    }

    async fn verify(&self, level: Level) -> Result<(), MaintenanceError> {
        let identities = match &self.care.identity_file {
            Some(file) if level >= Level::Content => {
                // Reading a pipe or a device could block all maintenance of this target forever.
                if tokio::fs::metadata(file).await.is_ok_and(|meta| !meta.is_file()) {
                    let why = format!("{} is not a regular file; a node's identity_file must be one", file.display());
                    return Err(std::io::Error::other(why).into());
                }
                Identities::from_file(file)?
            }
            _ => Identities::default(),
        };
        self.in_scratch_dir(|scratch| fs::create_dir_all(scratch)).await?;
        let began = clock::wall();
        let scope = VerifyOptions { level, identities: &identities, scratch: &self.scratch };
        let report = verify::verify(&self.repository, self.cluster, scope, &|_| ()).await;
        self.in_scratch_dir(|scratch| fs::remove_dir_all(scratch)).await?;
        let proof = report?.proof(&self.author, began, clock::wall());
        report::write(&self.repository, self.cluster, &proof).await?;
        if proof.passed {
            tracing::info!(url = self.repository.url(), verify_level = proof.level, "an archive was verified");
        } else {
            tracing::error!(url = self.repository.url(), findings = ?proof.findings, "an archive failed its verification");
        }
        Ok(())
    }
}

/// The state that a [`Maintainer`] keeps between its runs.
#[derive(Debug, Default)]
struct MaintenanceState {
    /// When the repository was made.
    since: WallTime,
    /// The cached [`ArchiveHealth::since`].
    archive_start: Option<WallTime>,
    /// Since when this node archives.
    active_since: Option<WallTime>,
    /// When this node last started a verification.
    verified: WallTime,
    /// When this node last started pruning.
    pruned: WallTime,
    /// When superseded manifests are removed next.
    trim_at: WallTime,
    /// Whether the missing permission to delete manifests was already logged.
    refused: bool,
    /// Since when pruning fails, and why.
    unpruned: Option<(WallTime, String)>,
    /// Since when trimming fails, and why, if the failure is worth reporting.
    untrimmed: Option<(WallTime, String)>,
    /// The level of each verification, by the name of its report.
    levels: BTreeMap<String, u8>,
    steady: SteadyClock,
}

impl MaintenanceState {
    /// Forgets the times that a clock has left while it was ahead.
    fn forget_future(&mut self, now: WallTime) {
        self.archive_start.take_if(|at| at.is_future_at(now));
        self.active_since.take_if(|at| at.is_future_at(now));
        let latest_trim = after(now, TRIM_RETRY_INTERVAL);
        for (at, limit) in [(&mut self.verified, now), (&mut self.pruned, now), (&mut self.trim_at, latest_trim)] {
            if at.is_future_at(limit) {
                *at = WallTime::ZERO;
            }
        }
    }

    /// Reads the reports, and derives the health from them.
    async fn read_health(
        &mut self,
        repository: &Repository,
        cluster: ClusterId,
    ) -> Result<(ArchiveHealth, Vec<ReportSummary>), StoreError> {
        let summaries = report::list_corrected(repository, cluster).await?;
        self.since = repository.head(layout::REPOSITORY).await?.stored_at;
        let since = match self.archive_start {
            Some(start) => start,
            None => *self.archive_start.insert(archive_start(repository, cluster, &summaries).await?),
        };
        let unpruned = self.unpruned.clone().or_else(|| self.untrimmed.clone());
        let mut health = ArchiveHealth { since, unpruned, ..ArchiveHealth::default() };
        // Reports are read newest first. This is the highest verification level that passed in those read so far.
        let mut passed = 0;
        let checks: Vec<&ReportSummary> =
            summaries.iter().rev().filter(|summary| summary.kind != ReportKind::Prune).collect();
        let failed = checks.iter().rposition(|summary| !summary.passed).map_or(0, |at| at + 1);
        for (at, summary) in checks.into_iter().take(failed.clamp(REPORTS_MIN, REPORTS_MAX)).enumerate() {
            if at >= REPORTS_MIN && passed >= Level::Replay.number() {
                // A passed verification at the highest level clears all older failures.
                break;
            }
            let level = self.level(repository, summary).await?;
            match (summary.kind, summary.passed) {
                (ReportKind::Drill, true) => health.drilled = health.drilled.max(summary.known_time()),
                (_, true) => {
                    passed = passed.max(level);
                    health.verified = health.verified.max(summary.known_time());
                    if level >= Level::Content.number() {
                        health.read = health.read.max(summary.known_time());
                    }
                }
                // A pass at a lower level does not clear a failure at a higher one.
                (_, false) if health.failed.is_none() && passed < level => {
                    let proof = report::read(repository, &summary.name).await?;
                    let finding = proof.and_then(|proof| proof.findings.into_iter().next()).unwrap_or_default();
                    health.failed = Some((summary.at, format!("{}: {finding}", summary.kind.name())));
                }
                (_, false) => {}
            }
        }
        self.levels.retain(|name, _| summaries.iter().any(|summary| summary.name == *name));
        Ok((health, summaries))
    }

    /// The verification level of a report. A restore drill counts as level 4, because it replays the log.
    async fn level(&mut self, repository: &Repository, summary: &ReportSummary) -> Result<u8, StoreError> {
        if summary.kind == ReportKind::Drill {
            return Ok(Level::Replay.number());
        }
        if let Some(level) = self.levels.get(&summary.name) {
            return Ok(*level);
        }
        let proof = report::read(repository, &summary.name).await?;
        let level = proof.and_then(|proof| proof.level).unwrap_or(Level::Exist.number());
        self.levels.insert(summary.name.clone(), level);
        Ok(level)
    }
}

/// The time of the cluster's oldest snapshot or report. After a recovery or a restore, the repository is much older.
async fn archive_start(
    repository: &Repository,
    cluster: ClusterId,
    reports: &[ReportSummary],
) -> Result<WallTime, StoreError> {
    let snapshots = repository.list(&Layout::new(cluster).data(Kind::Full), None).await?;
    let times = snapshots.iter().map(|snapshot| snapshot.stored_at).chain(reports.iter().map(|report| report.at));
    Ok(times.min().unwrap_or_else(clock::wall))
}

/// Whether a scheduled time has passed since `last`. A run that was due before this node became the archiver at `began`
/// waits for [`LATE_AFTER`].
fn is_due(schedule: &Schedule, last: WallTime, began: WallTime, now: WallTime) -> bool {
    schedule.next_after(last).is_some_and(|due| due <= now && (due >= began || after(began, LATE_AFTER) <= now))
}

fn after(at: WallTime, span: Duration) -> WallTime {
    WallTime::new(at.get().saturating_add(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
}

/// Updates the start time and the reason of an ongoing failure with the result of another run.
fn ongoing_failure(
    before: Option<(WallTime, String)>,
    done: &Result<(), MaintenanceError>,
    now: WallTime,
) -> Option<(WallTime, String)> {
    let error = done.as_ref().err().filter(|error| !error.is_empty_archive())?;
    Some((before.map_or(now, |(since, _)| since), error.to_string()))
}

#[cfg(test)]
mod tests;
