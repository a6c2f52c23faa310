//! Archive verification, in four levels. Each level includes the lower ones.
//!
//! | level | what it does | what it reads |
//! |---|---|---|
//! | 1 | every object exists and has the right size; a sample is not in a cold class | newest manifests, listings, one byte of each sampled object |
//! | 2 | the manifest chain is complete and consistent | manifests since the oldest full list, at most 8192 |
//! | 3 | every object is downloaded, matches its SHA-256, decrypts, and decodes to what the manifest says | everything |
//! | 4 | snapshots and log are replayed in a separate engine; the state hash matches the recorded one | everything |
//!
//! A fault in the archive is a finding, with advice on what to do. An error means that the check could not run (the
//! store is unavailable, the disk is full, a key is missing), and is never reported as corruption. Verification does
//! not change the repository; `report` stores its result.

mod chain;
mod content;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::backup::format::catalogue::{Catalogue, Head};
use crate::backup::format::layout::{self, Kind, Layout, is_encrypted};
use crate::backup::format::manifest::Object;
use crate::backup::format::marker::{self, MarkerError};
use crate::backup::format::predating;
use crate::backup::format::report::{ReportKind, StoredReport};
use crate::backup::format::seal::Identities;
use crate::backup::format::segment::StateMark;
use crate::backup::restore::rebuild::RebuildError;
use crate::backup::store::cold;
use crate::backup::store::repository::{ObjectInfo, Repository, StoreError};
use crate::types::{ClusterId, LogPosition, WallTime};

/// The verification level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Every object exists and has the right size.
    #[default]
    Exist = 1,
    /// The manifest chain is complete and consistent.
    Chain = 2,
    /// Every object is downloaded, decrypted and decoded.
    Content = 3,
    /// A replay reproduces the recorded state hashes.
    Replay = 4,
}

impl Level {
    /// From its number, 1 to 4.
    #[must_use]
    pub const fn of(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Exist),
            2 => Some(Self::Chain),
            3 => Some(Self::Content),
            4 => Some(Self::Replay),
            _ => None,
        }
    }

    /// 1 to 4.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }
}

/// The options of one verification.
#[derive(Debug, Clone, Copy)]
pub struct VerifyOptions<'a> {
    /// The verification level.
    pub level: Level,
    /// Private keys; needed from level 3 on where the archive is encrypted.
    pub identities: &'a Identities,
    /// A directory with free space for a few unpacked objects, and at level 4 for the state. Temporary files are
    /// removed afterwards.
    pub scratch: &'a Path,
}

/// The download progress of a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of objects that were fetched.
    pub bytes: u64,
    /// The total bytes to download.
    pub bytes_total: u64,
}

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Informational: restores are not affected.
    Note,
    /// A point that the archive lists can't be restored.
    Damage,
}

/// A problem or observation from a verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// The object it is about, if it is about one.
    pub object: Option<String>,
    /// A description of the problem.
    pub what: String,
    /// What to do about it.
    pub advice: &'static str,
}

impl Finding {
    fn damage(object: Option<&str>, what: impl Into<String>, advice: &'static str) -> Self {
        Self { severity: Severity::Damage, object: object.map(ToOwned::to_owned), what: what.into(), advice }
    }

    fn cold(object: &Object, class: &str) -> Self {
        Self::damage(
            Some(&object.name),
            format!("it is in the storage class {class}, which a restore can't read"),
            cold::ADVICE,
        )
    }

    /// The word that introduces the finding in a report.
    pub(crate) fn label(&self) -> &'static str {
        match self.severity {
            Severity::Note => "note",
            Severity::Damage if self.advice == cold::ADVICE => "COLD",
            Severity::Damage => "CORRUPT",
        }
    }

    fn note(object: Option<&str>, what: impl Into<String>, advice: &'static str) -> Self {
        Self { severity: Severity::Note, ..Self::damage(object, what, advice) }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(object) = &self.object {
            write!(f, "{object}: ")?;
        }
        write!(f, "{}: {}", self.what, self.advice)
    }
}

/// A range of the log in which every point can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorableRange {
    /// The snapshot it begins with.
    pub full: Object,
    /// The log segments after that snapshot, in order.
    pub segments: Vec<Object>,
    /// The last point.
    pub end: LogPosition,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The cluster.
    pub cluster: ClusterId,
    /// The verification level.
    pub level: Level,
    /// The newest manifest.
    pub head: Option<Head>,
    /// Manifests that were read, at level 2 and above.
    pub manifests: u64,
    /// The number of data objects in the archive.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The restorable ranges, oldest first. Points between two ranges can't be restored.
    pub runs: Vec<RestorableRange>,
    /// Objects that no manifest lists. Pruning removes them.
    pub orphans: Vec<ObjectInfo>,
    /// Objects of an earlier archive whose manifests are lost. Pruning keeps them.
    pub lost: Vec<ObjectInfo>,
    /// Entries that were decoded, from level 3 on.
    pub entries: u64,
    /// Records of snapshots that were decoded, from level 3 on.
    pub records: u64,
    /// How many replayed states were compared with recorded ones, at level 4.
    pub compared: u64,
    /// The last point that was replayed and compared, at level 4.
    pub reached: Option<(LogPosition, StateMark)>,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
}

impl Report {
    /// Whether nothing is corrupt.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity < Severity::Damage)
    }

    /// The report to store next to the archive, with `by` as its author.
    #[must_use]
    pub fn proof(&self, by: &str, began: WallTime, ended: WallTime) -> StoredReport {
        let figures = [
            ("objects", self.objects),
            ("read_bytes", if self.level >= Level::Content { self.bytes } else { 0 }),
            ("entries", self.entries),
            ("records", self.records),
            ("states_compared", self.compared),
        ];
        StoredReport {
            level: Some(self.level.number()),
            manifest: self.head.map(|head| head.seq),
            reached: self.reached.map(|(position, _)| position.into()),
            state: self.reached.map(|(_, mark)| mark.into()),
            figures: figures.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
            findings: self.findings.iter().map(ToString::to_string).collect(),
            ..StoredReport::new(ReportKind::Verify, by, self.passed(), began, ended)
        }
    }
}

/// Why an archive can't be checked.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The location is not a repository, or has a newer format.
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// The store does not answer, or refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// There is no archive of this cluster.
    #[error("the repository holds no archive of cluster {cluster}; it holds {there}")]
    NoArchive {
        /// The requested cluster.
        cluster: String,
        /// The clusters that the repository holds, as text.
        there: String,
    },
    /// Objects are encrypted, and there is no key.
    #[error("the archive is encrypted: levels 3 and 4 need a private key (--identity FILE); levels 1 and 2 don't")]
    NoIdentity,
    /// The given keys decrypt no object.
    #[error(
        "none of the given private keys opens any encrypted object of the archive: it was encrypted to other public \
         keys; pass the file of the key that was configured when it was archived (--identity FILE)"
    )]
    WrongIdentity,
    /// An object was written by a newer program.
    #[error("{name}: {why}; check it with the version of Quorate that wrote the archive, or a newer one")]
    Newer {
        /// The object's name.
        name: String,
        /// Which part has a newer format.
        why: String,
    },
    /// The scratch directory can't be used.
    #[error("can't use {} for the check: {source}", .path.display())]
    Scratch {
        /// The path that failed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The replay failed for a local reason.
    #[error("the replay stopped: {0}")]
    Replay(#[source] RebuildError),
}

/// Verifies the archive of a cluster. From level 3 on, `progress` receives the download progress.
///
/// # Errors
/// [`VerifyError`] if the check could not run. Corruption is a finding in the report.
pub async fn verify(
    repository: &Repository,
    cluster: ClusterId,
    scope: VerifyOptions<'_>,
    progress: &(dyn Fn(Progress) + Send + Sync),
) -> Result<Report, VerifyError> {
    exists(repository, cluster).await?;
    let mut report = Report { cluster, level: scope.level, ..Report::default() };
    let Some(catalogue) = chain::catalogue(repository, &mut report).await? else { return Ok(report) };
    report.head = catalogue.head();
    report.objects = catalogue.objects().count() as u64;
    // Sizes in manifests are untrusted, so the sum could overflow.
    report.bytes = catalogue.objects().fold(0_u64, |sum, object| sum.saturating_add(object.bytes));
    report.runs = runs(&catalogue);
    let mut listed = listed(repository, cluster).await?;
    let names: Vec<String> = catalogue.objects().map(|object| object.name.clone()).collect();
    repository.add_unlisted(&mut listed, names).await?;
    let predating = predating::objects(repository, &catalogue, &listed).await?;
    chain::existence(&catalogue, &listed, &predating.lost, &mut report);
    chain::clock(repository, &catalogue, &mut report).await?;
    if scope.level >= Level::Chain {
        chain::consistency(&catalogue, &mut report);
    }
    if scope.level >= Level::Content {
        if scope.identities.is_empty() && catalogue.objects().any(|object| is_encrypted(&object.name)) {
            return Err(VerifyError::NoIdentity);
        }
        content::check(repository, &catalogue, scope, &mut report, progress).await?;
    } else {
        chain::readability(repository, cold::sample(&catalogue, &listed), &mut report).await?;
    }
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    Ok(report)
}

/// Makes sure that there is an archive of this cluster.
async fn exists(repository: &Repository, cluster: ClusterId) -> Result<(), VerifyError> {
    let there = marker::clusters(repository).await?;
    if there.contains(&cluster) {
        return Ok(());
    }
    let names: Vec<String> = there.into_iter().map(layout::cluster_name).collect();
    let there = if names.is_empty() { "no archive".to_owned() } else { names.join(", ") };
    Err(VerifyError::NoArchive { cluster: layout::cluster_name(cluster), there })
}

/// All of a cluster's data objects in the store, by name, including those that no manifest lists.
///
/// # Errors
/// [`StoreError`].
pub(in crate::backup) async fn listed(
    repository: &Repository,
    cluster: ClusterId,
) -> Result<BTreeMap<String, ObjectInfo>, StoreError> {
    let layout = Layout::new(cluster);
    let mut found = BTreeMap::new();
    for kind in [Kind::Log, Kind::Full] {
        let listed = repository.list(&layout.data(kind), None).await?;
        found.extend(listed.into_iter().filter(|object| layout.is_data(&object.name)).map(|o| (o.name.clone(), o)));
    }
    Ok(found)
}

/// The restorable ranges, oldest first. Each is a snapshot and the log that follows it without a gap.
#[must_use]
pub fn runs(catalogue: &Catalogue) -> Vec<RestorableRange> {
    let mut runs: Vec<RestorableRange> = Vec::new();
    for full in catalogue.fulls() {
        if runs.last().is_some_and(|run| full.last.index <= run.end.index.get()) {
            continue;
        }
        let (end, segments) = catalogue.follow(full.last.into());
        runs.push(RestorableRange { full: full.clone(), segments: segments.into_iter().cloned().collect(), end });
    }
    runs
}
