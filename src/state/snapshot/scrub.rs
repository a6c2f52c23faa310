//! Verifies a snapshot in bounded steps, without reading the shared values that the same scrub has already verified.

use std::path::Path;

use super::references::resolve;
use super::{SnapshotError, SnapshotReader};
use crate::storage::{self, SharedValues, VerifiedValues};

/// A step ends once it has read this many bytes or records.
const STEP_BYTES: u64 = 4 * 1024 * 1024;
const STEP_RECORDS: usize = 16_384;

/// The scrub of one snapshot. Opening it and its steps block on the disk.
pub(crate) struct SnapshotScrub {
    reader: SnapshotReader,
    /// `None` if the snapshot is self-contained.
    values: Option<SharedValues>,
    referenced_bytes: u64,
}

impl SnapshotScrub {
    pub(crate) fn open(path: &Path, verified: &mut VerifiedValues) -> Result<Self, SnapshotError> {
        let reader = SnapshotReader::open(path)?.without_sha256();
        let folder = reader.value_folder().map(|folder| folder.path(path, reader.meta()));
        let values = folder.inspect(|folder| verified.enter_folder(folder)).map(SharedValues::new);
        Ok(Self { reader, values, referenced_bytes: 0 })
    }

    /// Whether the whole snapshot was found intact.
    pub(crate) fn is_done(&self) -> bool {
        self.reader.summary().is_some()
    }

    /// The bytes of the file and of its values that are verified so far.
    pub(crate) fn checked_bytes(&self) -> u64 {
        self.reader.bytes_read() + self.referenced_bytes
    }

    /// Verifies the next records, and returns the bytes read. Do not call it after the last step, or after an error.
    pub(crate) fn step<E>(&mut self, verified: &mut VerifiedValues) -> Result<u64, E>
    where
        E: From<SnapshotError> + From<storage::Error>,
    {
        let before = self.reader.bytes_read();
        let mut value_bytes = 0;
        for _ in 0..STEP_RECORDS {
            let Some((shallow, _)) = self.reader.read_shallow()? else { break };
            if let Some((file_ref, values)) = shallow.file_ref.zip(self.values.as_mut()) {
                let at = file_ref.location;
                self.referenced_bytes += at.stored_bytes();
                if !verified.contains(at) {
                    resolve(values, shallow)?;
                    verified.insert(at);
                    value_bytes += at.stored_bytes();
                }
            }
            if self.reader.bytes_read() - before + value_bytes >= STEP_BYTES {
                break;
            }
        }
        Ok(self.reader.bytes_read() - before + value_bytes)
    }
}
