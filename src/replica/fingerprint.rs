//! Identifies a snapshot in a transfer to another member.

use crate::codec::sha256::Sha256;
use crate::state::snapshot::{SnapshotError, SnapshotMeta};

/// The SHA-256 by which a snapshot is announced to another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fingerprint {
    /// Of the whole file.
    File([u8; 32]),
    /// Of its header. It proves a file valid only after the records were verified against the header's state hash.
    Header([u8; 32]),
}

impl Fingerprint {
    /// Checks a received file, given its header and SHA-256. Returns the SHA-256 if it was compared.
    pub(crate) fn check(self, meta: &SnapshotMeta, sha256: [u8; 32]) -> Result<Option<[u8; 32]>, SnapshotError> {
        match self {
            Self::File(announced) if announced == sha256 => Ok(Some(sha256)),
            Self::Header(announced) if announced == header_sha256(meta) => Ok(None),
            _ => Err(SnapshotError::Damaged { at_byte: 0, what: "the file is not the announced one".into() }),
        }
    }
}

pub(crate) fn header_sha256(meta: &SnapshotMeta) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update(postcard::to_vec(meta).expect("a header always serializes"));
    hash.finalize()
}
