//! Reads the values that a shared snapshot refers to, also if some of them are corrupt.

use std::io::{self, Read};
use std::path::PathBuf;

use bytes::Bytes;

use super::SnapshotReader;
use crate::state::disk::lost_values::{LostValues, placeholder};
use crate::state::mvcc::rows::{FileRef, ShallowRecord};
use crate::state::mvcc::schema::owner;
use crate::state::snapshot::SnapshotError;
use crate::state::snapshot::references::resolve;
use crate::state::{Change, VersionedRecord, WantedValue, WantedValues};
use crate::storage::{self, SharedValues};
use crate::types::{Key, Revision};

/// With more corrupt values than this, the whole snapshot counts as corrupt. One value file has fewer.
const LOST_MAX: usize = 100_000;

/// A key that does not keep its whole block in memory.
fn copy_of(key: &Key) -> Key {
    Key::new(key.as_bytes().to_vec()).unwrap_or_else(|_| key.clone())
}

impl<R: Read> SnapshotReader<R> {
    /// Returns a placeholder for each corrupt value that none of the `spare_folders` has at the same location. Such a
    /// record does not match its hash.
    pub(crate) fn with_placeholders(mut self, spare_folders: Vec<PathBuf>) -> Self {
        self.spare_folders = spare_folders;
        self.lost = self.values.as_ref().filter(|values| values.folder().is_dir()).map(|_| LostValues::default());
        self
    }

    pub(in crate::state) fn has_placeholders(&self) -> bool {
        self.lost.is_some()
    }

    /// The values for which placeholders were returned so far.
    pub(crate) fn lost_values(&self) -> LostValues {
        self.lost.clone().unwrap_or_default()
    }

    /// Verifies the whole file, and returns the records that would get placeholders.
    pub(crate) fn into_wanted_values(mut self) -> Result<WantedValues, SnapshotError> {
        let mut wanted = WantedValues::default();
        let lost = |reader: &Self| reader.lost.as_ref().map(LostValues::len);
        while let Some((shallow, _)) = self.read_shallow()? {
            let (Some(file_ref), before) = (shallow.file_ref, lost(&self)) else { continue };
            self.read_value(shallow.clone(), file_ref)?;
            if lost(&self) > before {
                let key = copy_of(&shallow.record.key);
                let record = VersionedRecord { key, ..shallow.with_value(Bytes::new()) };
                wanted.insert(WantedValue { shallow: record.into(), file_ref });
            }
        }
        Ok(wanted)
    }

    /// The next intact value of a wanted key. No other value is read.
    pub(crate) fn find_value(
        &mut self,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<Option<(Key, Revision, Bytes)>, SnapshotError> {
        while let Some((shallow, _)) = self.read_shallow()? {
            let record = match shallow.file_ref {
                _ if !is_wanted(&shallow.record.key) => continue,
                Some(file_ref) => self.read_value(shallow, file_ref),
                None => Ok(shallow.record),
            };
            match record {
                Ok(VersionedRecord { key, revision, change: Change::Put { value, .. }, .. }) => {
                    return Ok(Some((key, revision, value)));
                }
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    pub(super) fn read_value(
        &mut self,
        shallow: ShallowRecord,
        file_ref: FileRef,
    ) -> Result<VersionedRecord, SnapshotError> {
        let Some(values) = &mut self.values else {
            let why = "its values are in a folder beside it; give it by its path, or use 'quorate snapshot save'";
            return Err(self.source.failed(io::Error::other(why)));
        };
        let lost = self.lost.as_mut().filter(|lost| lost.len() < LOST_MAX).map(|lost| (lost, shallow.clone()));
        match (resolve(values, shallow).map_err(storage::Error::on_read), lost) {
            (Ok(record), _) => Ok(record),
            (Err(storage::Error::Io { action, source }), _) => Err(SnapshotError::Io { action, source }),
            (Err(_), Some((lost, shallow))) => {
                let copy_in = |folder: &PathBuf| resolve(&mut SharedValues::new(folder.clone()), shallow.clone()).ok();
                if let Some(record) = self.spare_folders.iter().find_map(copy_in) {
                    return Ok(record);
                }
                lost.insert(&copy_of(&shallow.record.key), owner(shallow.id()));
                Ok(shallow.with_value(placeholder(values.plain_len(file_ref.location))))
            }
            (Err(error), None) => {
                let what = format!("it needs the folder of value files beside it, which has {error}");
                Err(SnapshotError::damaged(self.block.at_byte, what))
            }
        }
    }
}
