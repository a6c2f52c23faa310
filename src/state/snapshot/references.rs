//! The folder of value files beside a shared snapshot, and how references into it are resolved.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::SnapshotMeta;
use crate::state::VersionedRecord;
use crate::state::mvcc::rows::ShallowRecord;
use crate::state::mvcc::schema::owner;
use crate::storage::{Error, SharedValues};
use crate::types::LogIndex;

const SUFFIX: &str = ".values";

/// The header fields that describe a shared snapshot's folder, `<index>-<number>.values`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ValueFolder {
    /// Distinguishes the folders of snapshots at the same log index.
    pub(super) number: u32,
    /// An upper bound of the bytes of the referenced values.
    pub(crate) value_bytes: u64,
    /// Whether the files are copies, which are shared only between snapshots.
    pub(crate) is_copy: bool,
}

impl ValueFolder {
    /// The folder's path, given the snapshot's path and header.
    pub(crate) fn path(self, snapshot: &Path, meta: &SnapshotMeta) -> PathBuf {
        let index = meta.position.map_or(0, |position| position.index.get());
        snapshot.with_file_name(format!("{index}-{}{SUFFIX}", self.number))
    }
}

/// The log index in the name of a folder of value files; `None` for any other name.
pub(crate) fn folder_index(name: &str) -> Option<LogIndex> {
    let (index, number) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    number.parse::<u32>().and(index.parse()).ok().map(LogIndex::new)
}

/// Reads the value that a record refers to, and verifies the complete record against the hash in the reference.
pub(super) fn resolve(values: &mut SharedValues, shallow: ShallowRecord) -> Result<VersionedRecord, Error> {
    let Some(file_ref) = shallow.file_ref else { return Ok(shallow.record) };
    let value = values.read(&owner(shallow.id()), file_ref.location)?;
    let record = shallow.with_value(value);
    if record.hash() != file_ref.hash {
        let revision = record.revision;
        let folder = values.folder().display();
        return Err(Error::Damaged(format!("a value of revision {revision} in {folder} does not match its record")));
    }
    Ok(record)
}
