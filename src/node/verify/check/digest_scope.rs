//! The keys that a digest covers. Every member must compute the same digest for the same scope.

use serde::{Deserialize, Serialize};

use crate::state::{Digest, StateView};
use crate::storage;
use crate::types::{KeyRange, Revision};

/// A digest ends after this many bytes of keys and values. All members must use the same limit.
const DIGEST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The arguments of a digest of keys and values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DigestScope {
    pub(crate) at: Revision,
    pub(crate) range: KeyRange,
    pub(crate) skip: usize,
    pub(crate) keys: usize,
}

impl DigestScope {
    /// Blocks on the disk.
    pub(crate) fn read(&self, view: &StateView) -> Result<Digest, storage::Error> {
        view.digest(&self.range, self.skip, self.keys, DIGEST_BYTES_MAX)
    }
}
