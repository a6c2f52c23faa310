//! Checks that a store can hold an archive, before the first upload.
//!
//! A store that ignores create-only writes is rejected, because two writers could overwrite each other's manifests. A
//! missing permission is named in the error. If it may delete, the probe leaves only the repository marker behind. It
//! is harmless on a store that misbehaves.

pub(crate) mod race;

use std::time::Duration;

use bytes::Bytes;

use super::repository::{Repository, StoreError};
use crate::backup::format::layout::{self, REPOSITORY};
use crate::backup::format::marker::{self, MarkerError};
use crate::clock;
use crate::types::ClusterId;

/// The name of a nonexistent object, which the probe deletes to test the delete permission.
const ABSENT_OBJECT: &str = "quorate-probe-of-delete";

/// The start of the names for which writers race.
const RACE_PREFIX: &str = "quorate-probe-of-create-";

/// How many listings may lack a new object, and the pause after each.
const LISTINGS_MAX: usize = 6;
const LISTING_PAUSE: Duration = Duration::from_millis(500);

const NOT_LISTED: &str = "the store accepts an object, but does not list it; if the option \
     aws_virtual_hosted_style_request is set, add the bucket to the endpoint's host name, or remove the option; if the \
     store's listings lag, try again later";

/// Clock skew between this machine and a store is reported above this many milliseconds.
pub const SKEW_MILLIS_MAX: u64 = 60_000;

/// The result of a successful test of an object store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    /// Whether the test initialized an empty location as a repository.
    pub made: bool,
    /// Whether the credentials allow deletes, which only pruning needs. Tested only in a new repository.
    pub can_delete: Option<bool>,
    /// The store's clock minus this machine's, in milliseconds. Measured only in a new repository.
    pub skew_millis: Option<i64>,
    /// The clusters that have an archive there.
    pub clusters: Vec<ClusterId>,
}

/// Why a store is not suitable for an archive.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProbeError {
    /// The credentials lack a permission.
    #[error(
        "the credentials lack the {right} permission at {url} ({why}); archiving needs list, get and put below the \
         prefix (S3: s3:ListBucket, s3:GetObject, s3:PutObject), pruning also delete"
    )]
    Right {
        /// The denied operation: list, get or put.
        right: &'static str,
        /// The URL of the backup target.
        url: String,
        /// The store's error.
        why: String,
    },
    /// The store overwrites objects on create-only writes.
    #[error(
        "{url} overwrites an existing object on a create-only request: writers could destroy each other's archive \
         there; use a store with conditional writes (for S3: If-None-Match on PutObject); on Ceph, try a bucket \
         without versioning"
    )]
    Replaces {
        /// The URL of the backup target.
        url: String,
    },
    /// The location is not a repository, or has a newer format.
    #[error(transparent)]
    Marker(MarkerError),
    /// The store does not answer, or refuses for another reason.
    #[error("{url}: {source}")]
    Store {
        /// The URL of the backup target.
        url: String,
        /// The underlying error.
        source: StoreError,
    },
}

/// Probes a store. An empty location becomes a repository.
///
/// # Errors
/// [`ProbeError`].
pub async fn probe(repository: &Repository) -> Result<ProbeResult, ProbeError> {
    // List first: without that permission, S3 answers a get of a missing object with "forbidden".
    let (folders, _) = repository.top().await.map_err(|error| probe_error(repository, "list", error))?;
    let found = marker::read(repository).await.map_err(|error| probe_error(repository, "get", error))?;
    let made = marker::ensure(repository).await.map_err(|error| match error {
        MarkerError::Store(error) => probe_error(repository, "put", error),
        error => ProbeError::Marker(error),
    })?;
    let had_marker = found.is_some();
    try_to_replace(repository, &found.unwrap_or_else(marker::content)).await?;
    let clusters: Vec<_> = folders.iter().filter_map(|folder| layout::cluster_of(folder)).collect();
    // An existing archive is continued: a race needs two archiving nodes, but a refusal would end all backups.
    if clusters.is_empty() {
        check_atomic(repository).await?;
    }
    // Only an object that exists shows whether reads are allowed.
    if !had_marker {
        marker::read(repository).await.map_err(|error| probe_error(repository, "get", error))?;
    }
    Ok(ProbeResult {
        made,
        // Test deletes only in a new repository: in a versioned bucket, every delete leaves a delete marker.
        can_delete: if made { Some(try_to_delete(repository).await?) } else { None },
        skew_millis: if made { skew(repository).await } else { None },
        clusters,
    })
}

/// Checks that S3 lists a folder that has objects. If the endpoint lacks the bucket, S3 takes the prefix for a bucket.
/// Writes can then succeed, while a restore finds nothing.
async fn check_listing(repository: &Repository, folder: Option<&str>) -> Result<(), StoreError> {
    if !repository.url().starts_with("s3") {
        return Ok(());
    }
    for _ in 0..LISTINGS_MAX {
        // Callers report a failed listing themselves, and this one may time out on leftovers of races.
        if repository.lists_objects(folder).await.unwrap_or(true) {
            return Ok(());
        }
        tokio::time::sleep(LISTING_PAUSE).await;
    }
    Err(StoreError::Failed { why: NOT_LISTED.to_owned() })
}

/// Checks that only one of several concurrent create-only writes succeeds. Only S3 has many implementations, so other
/// stores are not tested.
pub(crate) async fn check_atomic(repository: &Repository) -> Result<(), ProbeError> {
    if !repository.url().starts_with("s3") {
        return Ok(());
    }
    let error = match race::run(repository, RACE_PREFIX, true).await {
        Ok(report) if report.is_atomic => return Ok(()),
        Ok(_) => StoreError::Failed { why: race::NOT_ATOMIC.to_owned() },
        Err(error) => error,
    };
    Err(probe_error(repository, "put", error))
}

/// Checks that a create-only write over the marker is rejected. The new content is equivalent, so an overwrite is
/// harmless. Tries twice, because the first write also succeeds if the marker was just deleted.
async fn try_to_replace(repository: &Repository, content: &Bytes) -> Result<(), ProbeError> {
    let text = content.trim_ascii_end();
    let ends: [&[u8]; 2] = if content.ends_with(b"\n\n") { [b"\n", b"\n\n"] } else { [b"\n\n", b"\n"] };
    for end in ends {
        match repository.create(REPOSITORY, [text, end].concat().into()).await {
            Err(StoreError::Exists { .. }) => return Ok(()),
            Ok(()) => {}
            Err(error) => return Err(probe_error(repository, "put", error)),
        }
    }
    Err(ProbeError::Replaces { url: repository.url().to_owned() })
}

async fn try_to_delete(repository: &Repository) -> Result<bool, ProbeError> {
    match repository.delete(ABSENT_OBJECT).await {
        Ok(()) => Ok(true),
        Err(StoreError::Forbidden { .. }) => Ok(false),
        Err(error) => Err(probe_error(repository, "delete", error)),
    }
}

/// The store's clock minus this machine's. Valid only right after the marker was created.
async fn skew(repository: &Repository) -> Option<i64> {
    let stored_at = repository.head(REPOSITORY).await.ok()?.stored_at;
    i64::try_from(stored_at.get()).ok()?.checked_sub(i64::try_from(clock::wall().get()).ok()?)
}

fn probe_error(repository: &Repository, right: &'static str, error: StoreError) -> ProbeError {
    let url = repository.url().to_owned();
    match error {
        StoreError::Forbidden { why } => ProbeError::Right { right, url, why },
        source => ProbeError::Store { url, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::faults::{Fault, Faults};

    #[tokio::test]
    async fn a_correct_store_passes_repeated_probes() {
        let (repository, _) = Faults::repository();
        let first = probe(&repository).await.unwrap();
        assert!(first.made && first.can_delete == Some(true) && first.clusters.is_empty());
        assert!(first.skew_millis.unwrap().unsigned_abs() < SKEW_MILLIS_MAX);
        for _ in 0..3 {
            let again = probe(&repository).await.unwrap();
            assert!(!again.made && again.skew_millis.is_none());
        }
        assert_eq!(repository.top().await.unwrap(), (vec![], vec![REPOSITORY.to_owned()]), "nothing is left behind");
    }

    #[tokio::test]
    async fn a_store_that_ignores_create_only_is_rejected_and_keeps_a_valid_marker() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::IgnoreCreate);
        for _ in 0..4 {
            let error = probe(&repository).await.unwrap_err();
            assert!(matches!(error, ProbeError::Replaces { .. }), "{error}");
            marker::check(&repository).await.unwrap();
        }
        faults.clear();
        probe(&repository).await.unwrap();
    }

    #[tokio::test]
    async fn a_store_that_accepts_concurrent_creates_gets_no_new_archive_but_keeps_an_existing_one() {
        let (_, faults) = Faults::repository();
        let repository = Repository::new(faults.clone(), "prefix".into(), "s3://bucket/prefix");
        probe(&repository).await.unwrap();
        faults.set(Fault::RacyCreate);
        let error = probe(&repository).await.unwrap_err();
        assert!(error.to_string().contains("two concurrent create-only writes"), "{error}");
        assert_eq!(repository.top().await.unwrap(), (vec![], vec![REPOSITORY.to_owned()]));
        repository.create(&layout::Layout::new(ClusterId::new(7)).manifest(1), "x".into()).await.unwrap();
        probe(&repository).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_does_not_list_its_objects_is_rejected() {
        let (_, faults) = Faults::repository();
        let repository = Repository::new(faults.clone(), "prefix".into(), "s3://bucket/prefix");
        faults.set(Fault::Unlisted(""));
        let error = probe(&repository).await.unwrap_err();
        assert!(error.to_string().contains("does not list it"), "{error}");
        repository.create("witness/probe", "x".into()).await.unwrap();
        assert!(race::run(&repository, "witness/0-probe-", true).await.is_err());
        faults.clear();
        race::run(&repository, "witness/0-probe-", true).await.unwrap();
        probe(&repository).await.unwrap();
    }

    #[tokio::test]
    async fn a_denied_read_of_a_missing_object_passes_but_denied_reads_in_an_empty_store_do_not() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::ForbidMissing);
        assert!(probe(&repository).await.unwrap().made);
        let (repository, faults) = Faults::repository();
        faults.set(Fault::Forbid("get"));
        assert!(matches!(probe(&repository).await, Err(ProbeError::Right { right: "get", .. })));
    }

    #[tokio::test]
    async fn a_race_needs_the_permission_to_put_but_not_to_delete() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::Forbid("put"));
        assert!(matches!(race::run(&repository, "p", false).await, Err(StoreError::Forbidden { .. })));
        faults.set(Fault::Forbid("delete"));
        let report = race::run(&repository, "p", false).await.unwrap();
        assert_eq!(report, race::RaceReport { is_atomic: true, is_cleaned_up: false });
    }

    #[tokio::test]
    async fn each_missing_permission_is_named() {
        for right in ["list", "get", "put"] {
            let (repository, faults) = Faults::repository();
            if right == "get" {
                probe(&repository).await.unwrap();
            }
            faults.set(Fault::Forbid(right));
            let error = probe(&repository).await.unwrap_err();
            assert!(matches!(&error, ProbeError::Right { right: named, .. } if *named == right), "{error}");
        }
        let (repository, faults) = Faults::repository();
        faults.set(Fault::Forbid("delete"));
        assert_eq!(probe(&repository).await.unwrap().can_delete, Some(false));
    }

    #[tokio::test]
    async fn a_marker_deleted_during_the_probe_is_not_mistaken_for_an_overwrite() {
        let (repository, _) = Faults::repository();
        try_to_replace(&repository, &marker::content()).await.unwrap();
        marker::check(&repository).await.unwrap();
    }

    #[tokio::test]
    async fn an_outage_is_not_reported_as_a_missing_permission() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::Unavailable);
        let error = probe(&repository).await.unwrap_err();
        assert!(matches!(&error, ProbeError::Store { source, .. } if source.is_transient()), "{error}");
    }
}
