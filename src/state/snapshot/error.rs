//! Errors from reading and writing snapshots.
//!
//! Each message says what is wrong, where in the file, and what to do. A truncated file ([`SnapshotError::Cut`]) is
//! distinguished from a corrupt one. For bad contents, the caller adds the file's path.

use std::io;

use super::format::{BLOCK_BYTES_MAX, HEADER_BYTES_MAX};
use crate::codec::bbolt;
use crate::types::{Key, Revision};

/// Why a snapshot can't be read. Offsets are in bytes from the beginning of the file.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O error from the operating system or the stream.
    #[error("{action}: {source}")]
    Io {
        /// The operation that failed, as a verb with its object.
        action: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The file is not a snapshot.
    #[error("{}", describe_foreign(.found))]
    NotASnapshot {
        /// Its first bytes.
        found: Vec<u8>,
    },
    /// Written by a newer program.
    #[error(
        "the snapshot has format version {found}, the newest this program reads is {newest}; it needs a newer program"
    )]
    Newer {
        /// The version that was found.
        found: u8,
        /// The newest version that this program can read.
        newest: u8,
    },
    /// The file has an unknown section that must not be skipped.
    #[error(
        "the snapshot has an unknown section {section} (flags {flags:#06x}) at byte {at_byte}, which cannot be \
         skipped; it needs a newer program"
    )]
    NewerSection {
        /// The kind of the section.
        section: u16,
        /// The flags of its block.
        flags: u16,
        /// Where the block begins.
        at_byte: u64,
    },
    /// The file is truncated, as after an interrupted copy.
    #[error(
        "the snapshot is incomplete: it ends at byte {at_byte}, before its footer; copy it again or use another one"
    )]
    Cut {
        /// The offset at which the file ends.
        at_byte: u64,
    },
    /// The file is corrupt.
    #[error("the snapshot is corrupt at byte {at_byte}: {what}; use another copy")]
    Damaged {
        /// The start of the smallest part whose checksum covers the corruption.
        at_byte: u64,
        /// What is wrong.
        what: String,
    },
}

fn describe_foreign(start: &[u8]) -> String {
    if bbolt::is_database(start) {
        "etcd wrote this snapshot; check it with 'quorate restore plan --from FILE'".to_owned()
    } else if start.starts_with(b"\x1f\x8b") {
        "the file is compressed with gzip; unpack it with 'gzip -dc FILE'".to_owned()
    } else {
        format!("not a snapshot: it begins with \"{}\"; check the path", start.escape_ascii())
    }
}

impl SnapshotError {
    /// Whether the file itself is bad, rather than unreadable at the moment or from a newer program.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } | Self::Cut { .. } | Self::NotASnapshot { .. } => true,
            Self::Io { .. } | Self::Newer { .. } | Self::NewerSection { .. } => false,
        }
    }
}

/// Why a snapshot can't be written. No new file has the requested name, and the temporary file was removed if possible.
/// An earlier file with that name is untouched, unless `Io` reports that the last step, syncing the directory, failed.
#[derive(Debug, thiserror::Error)]
pub enum WriteError<E> {
    /// The records could not be read.
    #[error("the records of the snapshot can't be read: {0}")]
    Records(E),
    /// An I/O error.
    #[error("{action}: {source}")]
    Io {
        /// The operation that failed, as a verb with its object.
        action: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// A record does not follow its predecessor.
    #[error(
        "records must be sorted by revision and sub-revision: {next} at revision {next_revision} came after {last} at \
         revision {last_revision}"
    )]
    Unsorted {
        /// Key of the record before.
        last: Key,
        /// Revision of the record before.
        last_revision: Revision,
        /// Key of the record that was refused.
        next: Key,
        /// Revision of the record that was refused.
        next_revision: Revision,
    },
    /// A record is larger than a block may be.
    #[error("the record of {key} at revision {revision} takes {bytes} bytes; at most {BLOCK_BYTES_MAX} are allowed")]
    RecordTooLarge {
        /// Its key.
        key: Key,
        /// Its revision.
        revision: Revision,
        /// Its encoded size, in bytes.
        bytes: usize,
    },
    /// The membership does not fit the header.
    #[error("the header of the snapshot takes {0} bytes; at most {HEADER_BYTES_MAX} are allowed")]
    HeaderTooLarge(usize),
    /// The records do not match the header.
    #[error("the records do not match the header of the snapshot: {0}")]
    Mismatch(String),
    /// What was written could not be read back.
    #[error("the snapshot that was just written can't be read back: {0}")]
    ReadBack(#[source] SnapshotError),
    /// Reading back found a valid but different snapshot.
    #[error("the snapshot that was just written reads back differently; is another process writing the same file?")]
    ReadBackDiffers,
}

impl SnapshotError {
    pub(super) fn damaged(at_byte: u64, what: impl Into<String>) -> Self {
        Self::Damaged { at_byte, what: what.into() }
    }
}
