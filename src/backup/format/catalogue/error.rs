//! The errors of a manifest chain, and which of them mean that data is lost.

use crate::backup::format::manifest::ManifestError;
use crate::backup::store::repository::StoreError;

/// Why the chain can't be read or continued.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CatalogueError {
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A manifest can't be used.
    #[error("manifest {seq}: {source}")]
    Manifest {
        /// Its number.
        seq: u64,
        /// What is wrong with it.
        source: ManifestError,
    },
    /// A manifest is missing between others.
    #[error("manifest {seq} is missing, while later ones exist: the chain is broken")]
    Gap {
        /// Its number.
        seq: u64,
    },
    /// A manifest does not contain the hash of its predecessor.
    #[error("manifest {seq} does not continue the one before it: one of them was changed or replaced")]
    Unlinked {
        /// Its number.
        seq: u64,
    },
    /// A base manifest's object list differs from the result of the earlier manifests.
    #[error(
        "manifest {seq} does not list the objects that the earlier manifests add up to: one of them was changed or \
             replaced"
    )]
    Unequal {
        /// Its number.
        seq: u64,
    },
    /// A part of the archive is missing or has changed.
    #[error(
        "{name} is missing or has changed: the archive was emptied or replaced while it was in use; earlier data no \
         longer counts as archived"
    )]
    Replaced {
        /// The object's name, or a description of the missing data.
        name: String,
    },
    /// Another writer appended first. The catalogue now includes its manifests.
    #[error("another writer has continued the chain")]
    Overtaken,
}

impl CatalogueError {
    /// Whether archived data may be lost, so that retrying won't help.
    pub(crate) fn is_loss(&self) -> bool {
        match self {
            Self::Gap { .. } | Self::Unlinked { .. } | Self::Unequal { .. } | Self::Replaced { .. } => true,
            Self::Store(_) | Self::Manifest { .. } | Self::Overtaken => false,
        }
    }

    /// Whether the chain is corrupt, as opposed to a store that does not answer, or another writer.
    pub(crate) fn is_broken(&self) -> bool {
        self.is_loss() || self.is_unreadable()
    }

    /// Whether the stored chain is unreadable. It is neither continued nor replaced until an operator repairs or
    /// removes it.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        match self {
            Self::Gap { .. } | Self::Unlinked { .. } | Self::Unequal { .. } => true,
            Self::Manifest { source, .. } => !matches!(source, ManifestError::Newer(_)),
            Self::Store(_) | Self::Replaced { .. } | Self::Overtaken => false,
        }
    }
}
