//! Checks that a store can hold an archive, before the first upload.
//!
//! A store that ignores create-only writes is rejected, because two writers could overwrite each other's manifests. A
//! missing permission is named in the error. The probe leaves only the repository marker behind, and is harmless on a
//! store that misbehaves.

use bytes::Bytes;

use super::layout::{self, REPOSITORY};
use super::marker::{self, MarkerError};
use super::repository::{Repository, StoreError};
use crate::clock;
use crate::types::ClusterId;

/// A name that no object has.
const NOTHING: &str = "quorate-probe-of-delete";

/// The clocks of this machine and of a store may differ by so much without a word, in milliseconds.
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

/// Why a store can hold no archive.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProbeError {
    /// A right is missing.
    #[error(
        "the credentials lack the {right} permission at {url} ({why}); archiving needs list, get and put below the \
         prefix (S3: s3:ListBucket, s3:GetObject, s3:PutObject), pruning also delete"
    )]
    Right {
        /// What is not allowed: list, get or put.
        right: &'static str,
        /// Where.
        url: String,
        /// What the store says.
        why: String,
    },
    /// The store does not keep what it has.
    #[error(
        "{url} overwrites an existing object on a create-only request: writers could destroy each other's archive \
         there; use a store with conditional writes (for S3: If-None-Match on PutObject)"
    )]
    Replaces {
        /// Where.
        url: String,
    },
    /// It is not a repository, or a newer one.
    #[error(transparent)]
    Marker(MarkerError),
    /// The store does not answer, or refuses for another reason.
    #[error("{url}: {source}")]
    Store {
        /// Where.
        url: String,
        /// Why.
        #[source]
        source: StoreError,
    },
}

/// Tries a store; an empty location becomes a repository.
///
/// # Errors
/// [`ProbeError`].
pub async fn probe(repository: &Repository) -> Result<ProbeResult, ProbeError> {
    // First: without the right to list, S3 answers "forbidden" to a get of what is not there.
    let (folders, _) = repository.top().await.map_err(|error| refused(repository, "list", error))?;
    let found = marker::read(repository).await.map_err(|error| refused(repository, "get", error))?;
    let made = marker::ensure(repository).await.map_err(|error| match error {
        MarkerError::Store(error) => refused(repository, "put", error),
        error => ProbeError::Marker(error),
    })?;
    try_to_replace(repository, &found.unwrap_or_else(marker::content)).await?;
    Ok(ProbeResult {
        made,
        // Not each time: in a bucket with versions it leaves a mark.
        can_delete: if made { Some(try_to_delete(repository).await?) } else { None },
        skew_millis: if made { skew(repository).await } else { None },
        clusters: folders.iter().filter_map(|folder| layout::cluster_of(folder)).collect(),
    })
}

/// Puts another marker over the marker, which must be refused; it means the same if it is not. Once more where it was not: the
/// marker may have been gone.
async fn try_to_replace(repository: &Repository, content: &Bytes) -> Result<(), ProbeError> {
    let text = content.trim_ascii_end();
    let ends: [&[u8]; 2] = if content.ends_with(b"\n\n") { [b"\n", b"\n\n"] } else { [b"\n\n", b"\n"] };
    for end in ends {
        match repository.create(REPOSITORY, [text, end].concat().into()).await {
            Err(StoreError::Exists { .. }) => return Ok(()),
            Ok(()) => {}
            Err(error) => return Err(refused(repository, "put", error)),
        }
    }
    Err(ProbeError::Replaces { url: repository.url().to_owned() })
}

async fn try_to_delete(repository: &Repository) -> Result<bool, ProbeError> {
    match repository.delete(NOTHING).await {
        Ok(()) => Ok(true),
        Err(StoreError::Forbidden { .. }) => Ok(false),
        Err(error) => Err(refused(repository, "delete", error)),
    }
}

/// The store's clock less ours; only right behind the making of the marker.
async fn skew(repository: &Repository) -> Option<i64> {
    let stored_at = repository.head(REPOSITORY).await.ok()?.stored_at;
    i64::try_from(stored_at.get()).ok()?.checked_sub(i64::try_from(clock::wall().get()).ok()?)
}

fn refused(repository: &Repository, right: &'static str, error: StoreError) -> ProbeError {
    let url = repository.url().to_owned();
    match error {
        StoreError::Forbidden { why } => ProbeError::Right { right, url, why },
        source => ProbeError::Store { url, source },
    }
}

// Names from earlier releases.
#[doc(hidden)]
pub use self::ProbeResult as Probed;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::faults::{Fault, Faults};

    #[tokio::test]
    async fn a_store_that_keeps_its_promises_passes_again_and_again() {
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
    async fn a_store_that_replaces_although_it_should_create_is_refused_and_not_harmed() {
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
    async fn each_missing_right_is_named() {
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
    async fn a_marker_that_is_removed_while_a_store_is_tried_is_no_object_that_was_replaced() {
        let (repository, _) = Faults::repository();
        try_to_replace(&repository, &marker::content()).await.unwrap();
        marker::check(&repository).await.unwrap();
    }

    #[tokio::test]
    async fn a_store_that_is_away_is_no_missing_right() {
        let (repository, faults) = Faults::repository();
        faults.set(Fault::Unavailable);
        let error = probe(&repository).await.unwrap_err();
        assert!(matches!(&error, ProbeError::Store { source, .. } if source.is_transient()), "{error}");
    }
}
