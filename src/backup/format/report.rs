//! Reports of verifications, restore drills and pruning, stored as small JSON objects next to the archive.
//!
//! A report records who did what, when, and with which result. The newest report of a kind is found without reading the
//! others.
//!
//! Reports are not part of the archive and may be deleted. They affect only reported ages, alarms, and how long a
//! dropped object is kept. They are not signed: anyone with write access to the repository can create one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::manifest::{ManifestPosition, ManifestState};
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};
use crate::types::{ClusterId, WallTime};
use crate::{clock, host};

/// The newest format, which is the one that is written.
pub const FORMAT_VERSION: u32 = 1;

/// The size limit for reading a report, in bytes.
const REPORT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The kind of run that a report describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportKind {
    /// The archive was checked.
    Verify,
    /// A restore drill: a point was restored, started as a node, and read from.
    Drill,
    /// Objects were dropped from the archive.
    Prune,
}

impl ReportKind {
    /// The kind as it appears in object names.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Verify => "verify",
            Self::Drill => "drill",
            Self::Prune => "prune",
        }
    }
}

/// The report of one verification, drill or pruning run, as stored in the repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReport {
    /// [`FORMAT_VERSION`].
    pub format: u32,
    /// The kind of run.
    pub kind: ReportKind,
    /// Whether the run succeeded.
    pub passed: bool,
    /// When the run ended, by its author's clock, in milliseconds since the Unix epoch.
    pub at: u64,
    /// How long it took, in milliseconds.
    pub took_ms: u64,
    /// The node or command that did it.
    pub by: String,
    /// The verification level, 1 to 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u8>,
    /// The newest manifest that the run saw.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<u64>,
    /// The last entry that the run reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<ManifestPosition>,
    /// The state after that entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<ManifestState>,
    /// Further measurements by name. A name ends with the unit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub figures: BTreeMap<String, u64>,
    /// The problems found, as text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<String>,
    /// For a pruning run: the objects that it dropped from the archive. A later run deletes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drops: Vec<String>,
}

impl StoredReport {
    /// A report without details, for a run from `began` to `ended`.
    #[must_use]
    pub fn new(kind: ReportKind, by: &str, passed: bool, began: WallTime, ended: WallTime) -> Self {
        Self {
            format: FORMAT_VERSION,
            kind,
            passed,
            at: ended.get(),
            took_ms: ended.get().saturating_sub(began.get()),
            by: by.to_owned(),
            level: None,
            manifest: None,
            reached: None,
            state: None,
            figures: BTreeMap::new(),
            findings: Vec::new(),
            drops: Vec::new(),
        }
    }
}

/// The metadata of a report, parsed from its object name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportSummary {
    /// The object name.
    pub name: String,
    /// When it ended.
    pub at: WallTime,
    /// The kind of run.
    pub kind: ReportKind,
    /// Whether the run succeeded.
    pub passed: bool,
    /// When it was uploaded, by the store's clock.
    pub stored_at: WallTime,
}

impl ReportSummary {
    /// When it ended, unless that is in the future.
    pub(crate) fn known_time(&self) -> Option<WallTime> {
        Some(self.at).filter(|at| !clock::is_future(*at))
    }

    fn of(object: &ObjectInfo) -> Option<Self> {
        let file = object.name.rsplit('/').next()?.strip_suffix(".json")?;
        let mut parts = file.split('-');
        let at = parts.next()?;
        let kind = parts.next()?;
        let passed = parts.next()?;
        let _random = parts.next()?;
        let kind = [ReportKind::Verify, ReportKind::Drill, ReportKind::Prune].into_iter().find(|k| k.name() == kind)?;
        let passed = match passed {
            "passed" => true,
            "failed" => false,
            _ => return None,
        };
        let name = object.name.clone();
        let at = WallTime::new(at.parse().ok()?);
        Some(Self { name, at, kind, passed, stored_at: object.stored_at })
    }
}

/// Stores a report, and returns its object name.
///
/// # Errors
/// [`StoreError`].
pub async fn write(repository: &Repository, cluster: ClusterId, report: &StoredReport) -> Result<String, StoreError> {
    let passed = if report.passed { "passed" } else { "failed" };
    let folder = Layout::new(cluster).proofs();
    let kind = report.kind.name();
    let random = host::random();
    let name = format!("{folder}/{:020}-{kind}-{passed}-{random:016x}.json", report.at);
    let mut bytes = serde_json::to_vec(report).expect("serializing plain data can't fail");
    bytes.push(b'\n');
    repository.create(&name, bytes.into()).await?;
    Ok(name)
}

/// Lists a cluster's reports from their names alone, oldest first.
///
/// # Errors
/// [`StoreError`].
pub async fn list(repository: &Repository, cluster: ClusterId) -> Result<Vec<ReportSummary>, StoreError> {
    let listed = repository.list(&Layout::new(cluster).proofs(), None).await?;
    Ok(listed.iter().filter_map(ReportSummary::of).collect())
}

/// Like [`list`], for schedules and health. A report from the future gets the store's time. If that is in the future
/// too, it comes first, so that it hides no other report.
pub(crate) async fn list_corrected(
    repository: &Repository,
    cluster: ClusterId,
) -> Result<Vec<ReportSummary>, StoreError> {
    let mut summaries = list(repository, cluster).await?;
    for summary in summaries.iter_mut().filter(|summary| clock::is_future(summary.at)) {
        summary.at = summary.at.min(summary.stored_at);
    }
    summaries.sort_by_cached_key(ReportSummary::known_time);
    Ok(summaries)
}

/// Reads a report; `None` if it is not one that this program reads.
///
/// # Errors
/// [`StoreError`].
pub async fn read(repository: &Repository, name: &str) -> Result<Option<StoredReport>, StoreError> {
    let bytes = repository.get(name, REPORT_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&bytes).ok().filter(|report: &StoredReport| report.format <= FORMAT_VERSION))
}

/// The names of the objects that pruning runs have dropped. `counts` selects the reports by their upload time.
pub(in crate::backup) async fn dropped_objects(
    repository: &Repository,
    cluster: ClusterId,
    counts: impl Fn(WallTime) -> bool,
) -> Result<BTreeSet<String>, StoreError> {
    let mut dropped = BTreeSet::new();
    for summary in list(repository, cluster).await? {
        if summary.kind == ReportKind::Prune
            && counts(summary.stored_at)
            && let Some(report) = read(repository, &summary.name).await?
        {
            dropped.extend(report.drops);
        }
    }
    Ok(dropped)
}

/// The newest report of a kind. With `passed`, the newest successful one.
///
/// # Errors
/// [`StoreError`].
pub async fn newest(
    repository: &Repository,
    cluster: ClusterId,
    kind: ReportKind,
    passed: bool,
) -> Result<Option<StoredReport>, StoreError> {
    let summaries = list_corrected(repository, cluster).await?;
    let Some(newest) = summaries.iter().rfind(|summary| summary.kind == kind && (summary.passed || !passed)) else {
        return Ok(None);
    };
    read(repository, &newest.name).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::faults::Faults;

    const CLUSTER: ClusterId = ClusterId::new(7);

    fn report(kind: ReportKind, passed: bool, at: u64) -> StoredReport {
        StoredReport::new(kind, "n1", passed, WallTime::new(at - 5), WallTime::new(at))
    }

    #[tokio::test]
    async fn the_newest_report_and_the_newest_passed_report_are_found_by_kind() {
        let (repository, _) = Faults::repository();
        let newest = async |kind, passed| newest(&repository, CLUSTER, kind, passed).await.unwrap();
        assert_eq!(newest(ReportKind::Verify, false).await, None);
        let all = [
            report(ReportKind::Verify, true, 10),
            StoredReport { level: Some(3), ..report(ReportKind::Verify, true, 20) },
            report(ReportKind::Drill, true, 25),
            StoredReport { findings: vec!["x is missing".into()], ..report(ReportKind::Verify, false, 30) },
        ];
        for report in &all {
            write(&repository, CLUSTER, report).await.unwrap();
        }
        repository.create("0000000000000007/proof/notes.txt", "x".into()).await.unwrap();
        assert_eq!(newest(ReportKind::Verify, false).await.as_ref(), Some(&all[3]));
        assert_eq!(newest(ReportKind::Verify, true).await.as_ref(), Some(&all[1]));
        assert_eq!(newest(ReportKind::Drill, true).await.as_ref(), Some(&all[2]));
        assert_eq!(newest(ReportKind::Prune, false).await, None);
        assert_eq!(all[0].took_ms, 5);
    }

    #[test]
    fn the_report_encoding_is_stable() {
        let position = ManifestPosition { term: 1, leader: 2, index: 3 };
        let state = ManifestState { revision: 4, hash: [5; 16] };
        let full = StoredReport {
            level: Some(4),
            manifest: Some(9),
            reached: Some(position),
            state: Some(state),
            figures: [("fetched_bytes".to_owned(), 12)].into(),
            findings: vec!["a finding".into()],
            drops: vec!["a name".into()],
            ..report(ReportKind::Verify, false, 30)
        };
        let bytes = serde_json::to_vec(&full).unwrap();
        let stored = crate::test_support::golden::check("backup-proof-v1", [("proof", bytes)]);
        assert_eq!(serde_json::from_slice::<StoredReport>(&stored["proof"]).unwrap(), full);
    }
}
