//! Checks that a repository has every object needed to restore the newest state.
//!
//! The check takes two listings and two lookups, whatever the size of the archive. Objects that were removed from the
//! chain concurrently are also reported as missing, so the caller must read the chain again. `verify` checks object
//! contents.

use std::ops::RangeInclusive;

use super::catalogue::{self, Catalogue};
use super::manifest::Object;
use super::marker;
use super::repository::{Repository, StoreError};
use crate::types::ClusterId;

/// The objects that a restore of the newest state reads.
pub(super) struct RequiredObjects {
    cluster: ClusterId,
    manifests: RangeInclusive<u64>,
    full: Option<String>,
    /// The names of the log segments after the newest snapshot, sorted.
    log: Vec<String>,
}

impl RequiredObjects {
    /// The objects that a restore from the snapshot `full` needs, according to `chain`.
    pub(super) fn of(chain: &Catalogue, full: Option<&Object>) -> Self {
        let segments = full.map(|full| chain.follow(full.last.into()).1).unwrap_or_default();
        let mut log: Vec<String> = segments.into_iter().map(|segment| segment.name.clone()).collect();
        log.sort_unstable();
        let full = full.map(|full| full.name.clone());
        Self { cluster: chain.cluster(), manifests: chain.manifests(), full, log }
    }

    /// The name of the first missing manifest or data object.
    pub(super) async fn missing(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        match catalogue::missing(repository, self.cluster, self.manifests.clone()).await? {
            Some(name) => Ok(Some(name)),
            None => self.missing_data(repository).await,
        }
    }

    /// The name of the first missing data object. Recreates a missing marker if the snapshot exists.
    pub(super) async fn missing_data(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        if let Some(name) = marker::missing(repository, self.full.as_slice()).await? {
            return Ok(Some(name));
        }
        let Some((folder, first)) = self.log.first().and_then(|first| Some((first.rsplit_once('/')?.0, first))) else {
            return Ok(None);
        };
        // A listing starts after the given name, so pass the first name without its last character.
        let listed = repository.list(folder, first.get(..first.len() - 1)).await?;
        let is_missing = |name: &&String| listed.binary_search_by(|object| object.name.cmp(name)).is_err();
        Ok(self.log.iter().find(is_missing).cloned())
    }
}
