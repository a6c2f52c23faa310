//! Checks that a repository has every object needed to restore the newest state.
//!
//! The check takes two listings and a few lookups, and one more for each object that a listing lacks. Objects that were
//! removed from the chain concurrently are also reported as missing, so the caller must read the chain again. `verify`
//! checks object contents.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::backup::format::catalogue::{self, Catalogue};
use crate::backup::format::manifest::Object;
use crate::backup::format::marker;
use crate::backup::store::repository::{Repository, StoreError};
use crate::types::ClusterId;

/// The objects that a restore of the newest state reads.
pub(in crate::backup) struct RequiredObjects {
    cluster: ClusterId,
    manifests: RangeInclusive<u64>,
    full: Option<String>,
    /// The names of the log segments after the newest snapshot, sorted.
    log: Vec<String>,
}

impl RequiredObjects {
    /// The objects that a restore from the snapshot `full` needs, according to `chain`.
    pub(in crate::backup) fn of(chain: &Catalogue, full: Option<&Object>) -> Self {
        let segments = full.map(|full| chain.follow(full.last.into()).1).unwrap_or_default();
        let mut log: Vec<String> = segments.into_iter().map(|segment| segment.name.clone()).collect();
        log.sort_unstable();
        let full = full.map(|full| full.name.clone());
        Self { cluster: chain.cluster(), manifests: chain.manifests(), full, log }
    }

    /// The name of the first missing manifest or data object.
    pub(in crate::backup) async fn missing(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        match catalogue::missing(repository, self.cluster, self.manifests.clone()).await? {
            Some(name) => Ok(Some(name)),
            None => self.missing_data(repository).await,
        }
    }

    /// The name of the first missing data object. Recreates a missing marker if the snapshot exists.
    pub(in crate::backup) async fn missing_data(&self, repository: &Repository) -> Result<Option<String>, StoreError> {
        if let Some(name) = marker::missing(repository, self.full.as_slice()).await? {
            return Ok(Some(name));
        }
        let Some((folder, first)) = self.log.first().and_then(|first| Some((first.rsplit_once('/')?.0, first))) else {
            return Ok(None);
        };
        // A listing starts after the given name, so pass the first name without its last character.
        let listed = repository.list(folder, first.get(..first.len() - 1)).await?;
        let mut listed: BTreeMap<_, _> = listed.into_iter().map(|object| (object.name.clone(), object)).collect();
        repository.add_unlisted(&mut listed, self.log.clone()).await?;
        Ok(self.log.iter().find(|name| !listed.contains_key(*name)).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::faults::{Fault, Faults};

    #[tokio::test]
    async fn a_log_object_is_missing_only_if_a_lookup_confirms_it() {
        let (repository, faults) = Faults::repository();
        let log = vec!["log/1.zst".to_owned(), "log/2.zst".to_owned()];
        repository.create(&log[0], "x".into()).await.unwrap();
        faults.set(Fault::Unlisted(".zst"));
        let required = RequiredObjects { cluster: ClusterId::new(7), manifests: 1..=1, full: None, log };
        assert_eq!(required.missing_data(&repository).await.unwrap().as_deref(), Some("log/2.zst"));
    }
}
