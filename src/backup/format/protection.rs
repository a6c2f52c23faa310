//! Whether an archive is encrypted, judged by the names of its objects.

use super::catalogue::{Catalogue, CatalogueError};
use super::layout::is_encrypted;
use crate::backup::store::repository::Repository;
use crate::types::ClusterId;

/// How the newest data of an archive is stored. Older objects do not count, because they stay for months after an
/// operator has added or removed the recipients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protection {
    NoArchive,
    Plaintext,
    Encrypted,
}

impl Protection {
    pub(crate) fn of(chain: &Catalogue) -> Self {
        match chain.objects().map(|object| (object.last.index, is_encrypted(&object.name))).max() {
            None => Self::NoArchive,
            Some((_, false)) => Self::Plaintext,
            Some((_, true)) => Self::Encrypted,
        }
    }

    /// Like [`Self::of`], but a new archive inherits from that of `parent`, the cluster from which this one was
    /// recovered. Both have the same data.
    pub(crate) async fn inherited(
        repository: &Repository,
        chain: &Catalogue,
        parent: Option<ClusterId>,
    ) -> Result<Self, CatalogueError> {
        let own = Self::of(chain);
        let Some(parent) = parent.filter(|_| own == Self::NoArchive) else { return Ok(own) };
        match Catalogue::read(repository, parent).await {
            Ok(chain) => Ok(Self::of(&chain)),
            Err(error @ CatalogueError::Store(_)) => Err(error),
            // The old cluster's broken archive must not stop the new one.
            Err(_) => Ok(own),
        }
    }
}
