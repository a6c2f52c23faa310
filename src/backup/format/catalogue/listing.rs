//! Finds a cluster's manifests, also those that a listing omits.
//!
//! Some stores list a new object late, or end a listing early. A restore would then stop before acknowledged writes,
//! and an archiver would take its own manifests for lost. Manifests have consecutive numbers, so lookups find the rest.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{READS_AT_ONCE, stored_at};
use crate::backup::format::layout::Layout;
use crate::backup::store::repository::{Repository, StoreError};
use crate::types::{ClusterId, WallTime};

/// The furthest lookup after the end of a listing. It limits the search in a store that claims to have every name.
const DISTANCE_MAX: u64 = 1 << 20;

/// The numbers of all stored manifests above `after`, ascending, and when each was stored.
pub(super) async fn stored(
    repository: &Repository,
    cluster: ClusterId,
    after: Option<u64>,
) -> Result<Vec<(u64, WallTime)>, StoreError> {
    let layout = Layout::new(cluster);
    let start_after = after.map(|seq| layout.manifest(seq));
    let listed = repository.list(&layout.chain(), start_after.as_deref()).await?;
    let mut found: BTreeMap<u64, WallTime> =
        listed.iter().filter_map(|object| Some((layout.manifest_seq(&object.name)?, object.stored_at))).collect();
    let after = after.unwrap_or(0);
    let last = found.last_key_value().map_or(after, |(seq, _)| *seq);
    // The distance doubles, so that the search ends even while a fast writer appends.
    let mut distance = 1_u64;
    while let Some(seq) = last.checked_add(distance).filter(|_| distance <= DISTANCE_MAX)
        && stored_at(repository, &layout.manifest(seq)).await?.is_some()
    {
        distance *= 2;
    }
    let unlisted = (1..distance).filter_map(|step| last.checked_add(step)).collect();
    found.extend(look_up(repository, cluster, unlisted).await?);
    // A gap counts only if a lookup confirms it.
    let newest = found.last_key_value().map_or(after, |(seq, _)| *seq);
    for seq in (after.saturating_add(1)..newest).rev() {
        if let Entry::Vacant(unlisted) = found.entry(seq) {
            let Some(at) = stored_at(repository, &layout.manifest(seq)).await? else { break };
            unlisted.insert(at);
        }
    }
    Ok(found.into_iter().collect())
}

/// Those of these manifests that exist.
async fn look_up(
    repository: &Repository,
    cluster: ClusterId,
    seqs: Vec<u64>,
) -> Result<Vec<(u64, WallTime)>, StoreError> {
    let lookups = stream::iter(seqs).map(|seq| async move {
        let at = stored_at(repository, &Layout::new(cluster).manifest(seq)).await?;
        Ok::<_, StoreError>(at.map(|at| (seq, at)))
    });
    let found: Vec<Option<(u64, WallTime)>> = lookups.buffered(READS_AT_ONCE).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::catalogue::{Catalogue, CatalogueError, missing};
    use crate::backup::tests::faults::{Fault, Faults};

    #[tokio::test]
    async fn manifests_that_a_listing_omits_are_found() {
        let (repository, faults) = Faults::repository();
        let cluster = ClusterId::new(7);
        let mut written = Catalogue::empty(cluster);
        for _ in 0..11 {
            written.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        for unlisted in [".json", "11.json", "05.json", "01.json"] {
            faults.set(Fault::Unlisted(unlisted));
            assert_eq!(Catalogue::read(&repository, cluster).await.unwrap().head(), written.head(), "{unlisted}");
            assert_eq!(written.refresh(&repository).await.unwrap(), 0, "{unlisted}");
            assert_eq!(missing(&repository, cluster, 1..=11).await.unwrap(), None, "{unlisted}");
        }
        repository.delete(&Layout::new(cluster).manifest(6)).await.unwrap();
        faults.set(Fault::Unlisted(".json"));
        assert!(matches!(Catalogue::read(&repository, cluster).await, Err(CatalogueError::Gap { seq: 6 })));
    }
}
