//! Reads a chain up to a missing manifest. A replica of a bucket has such gaps, because objects arrive in any order.
//!
//! The result is only for reading. A writer would fork the chain, and pruning would delete the later data as orphans.

use super::{Catalogue, CatalogueError, lists_all, numbers, stored};
use crate::backup::format::layout::Layout;
use crate::backup::store::repository::Repository;
use crate::types::ClusterId;

/// Where the readable part of a chain ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChainGap {
    /// The name of the first manifest that is missing.
    pub(crate) missing: String,
    /// How many manifests exist after it.
    pub(crate) later: usize,
}

impl Catalogue {
    /// Like [`Self::read`], but stops at the first gap after the newest base manifest.
    pub(crate) async fn read_to_gap(
        repository: &Repository,
        cluster: ClusterId,
    ) -> Result<(Self, Option<ChainGap>), CatalogueError> {
        let error = match Self::read(repository, cluster).await {
            Err(error @ CatalogueError::Gap { .. }) => error,
            read => return read.map(|catalogue| (catalogue, None)),
        };
        let mut seqs = numbers(&stored(repository, cluster, None).await?);
        seqs.drain(..seqs.iter().rposition(|seq| *seq == 1 || lists_all(*seq)).ok_or(error)?);
        let readable = 1 + seqs.windows(2).take_while(|pair| pair[0] + 1 == pair[1]).count();
        let later = seqs.split_off(readable).len();
        // The manifest may have arrived since the first listing.
        let gap =
            (later > 0).then(|| ChainGap { missing: Layout::new(cluster).manifest(seqs[readable - 1] + 1), later });
        Ok((Self::walk_over(repository, cluster, seqs, |_, _| ()).await?, gap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::catalogue::BASE_EVERY;
    use crate::backup::tests::faults::Faults;

    #[tokio::test]
    async fn a_chain_is_read_up_to_its_first_gap_after_the_newest_base_manifest() {
        let repository = Faults::repository().0;
        let cluster = ClusterId::new(7);
        let mut written = Catalogue::empty(cluster);
        let layout = Layout::new(cluster);
        for _ in 0..BASE_EVERY + 9 {
            written.append(&repository, "n1", vec![], vec![]).await.unwrap();
        }
        let without = async |seq| {
            repository.delete(&layout.manifest(seq)).await.unwrap();
            let (catalogue, gap) = Catalogue::read_to_gap(&repository, cluster).await?;
            Ok::<_, CatalogueError>((catalogue.head().unwrap().seq, gap.map(|gap| (gap.missing, gap.later))))
        };
        let gap = |seq, later| (seq - 1, Some((layout.manifest(seq), later)));
        assert_eq!(without(100).await.unwrap(), (BASE_EVERY + 9, None), "the base manifest replaces it");
        assert_eq!(without(BASE_EVERY + 8).await.unwrap(), gap(BASE_EVERY + 8, 1));
        assert_eq!(without(BASE_EVERY + 3).await.unwrap(), gap(BASE_EVERY + 3, 5));
        assert_eq!(without(BASE_EVERY).await.unwrap(), gap(100, 162));
        assert!(matches!(without(1).await, Err(CatalogueError::Gap { .. })));
    }
}
