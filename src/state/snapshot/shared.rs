//! Writes a shared snapshot: references instead of long values, and hard links to the store's value files.
//!
//! A reference is written only if it is verified. Either the previous snapshot has the same record and reference, and
//! links the same file; or the value is read through the new link, and matches the record's hash. Any other value is
//! read from the store and written into the snapshot. So the writer needs no lock: garbage collection may move values
//! and remove files at any time, and records may still be in the overlay.
//!
//! A lost value keeps its reference, so that the log can still be purged.
//!
//! The folder may hold copies instead. Each byte is then copied once, and later snapshots link the copy.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::format::put_shallow;
use super::references::{ValueFolder, resolve};
use super::writer::{RecordEncoder, failed, write_verified};
use super::{SnapshotMeta, SnapshotReader, SnapshotSummary, WriteError};
use crate::state::mvcc::history;
use crate::state::mvcc::rows::{ExternalValue, ShallowRecord};
use crate::state::mvcc::store::Store;
use crate::state::{Level, PinnedState, StateReader};
use crate::storage::{Error, Location, SharedValues, Values};

fn shareable_bytes(store: &Store, level: Level) -> u64 {
    if level >= Level::SHARED_SNAPSHOTS { store.compaction.lock().files.live_bytes() } else { 0 }
}

impl StateReader {
    /// The length of each value file by its number, garbage included. Blocks on the disk.
    pub(crate) fn value_files(&self) -> Result<BTreeMap<u64, u64>, Error> {
        self.store.engine.values().map_or(Ok(BTreeMap::new()), Values::files)
    }

    /// The bytes of values that a snapshot could refer to. May wait for a step of compaction.
    pub(crate) fn shareable_bytes(&self) -> u64 {
        shareable_bytes(&self.store, self.applied().level)
    }
}

impl PinnedState {
    /// See [`StateReader::shareable_bytes`].
    pub(crate) fn shareable_bytes(&self) -> u64 {
        shareable_bytes(&self.store, self.applied().level)
    }
}

/// The writer of one shared snapshot. If it is dropped before it has succeeded, it removes its folder.
pub(crate) struct SharedWriter<'a> {
    pinned: &'a PinnedState,
    meta: &'a SnapshotMeta,
    path: &'a Path,
    store_values: &'a dyn Values,
    folder: ValueFolder,
    linked_values: SharedValues,
    files: BTreeMap<u64, LinkStatus>,
    previous: Option<PreviousSnapshot>,
    is_written: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkStatus {
    Failed,
    New,
    /// The previous snapshot links the same file, which has this length.
    Inherited(u64),
}

impl<'a> SharedWriter<'a> {
    /// Creates the folder for a snapshot at `path`. `previous` is a verified snapshot whose references need not be
    /// verified again. Fails if value files can't be linked there; `pinned` can then still be written in full.
    pub(crate) fn begin(
        pinned: &'a PinnedState,
        meta: &'a SnapshotMeta,
        path: &'a Path,
        previous: Option<&Path>,
    ) -> io::Result<Self> {
        let store_values = pinned.store.engine.values().ok_or(io::ErrorKind::Unsupported)?;
        let mut folder = ValueFolder { number: 1, value_bytes: pinned.shareable_bytes(), is_copy: false };
        while let Err(error) = fs::create_dir(folder.path(path, meta)) {
            if error.kind() != io::ErrorKind::AlreadyExists {
                return Err(error);
            }
            folder.number += 1;
        }
        let linked_values = SharedValues::new(folder.path(path, meta));
        let files = BTreeMap::new();
        let previous = previous.and_then(PreviousSnapshot::open);
        let mut writer =
            Self { pinned, meta, path, store_values, folder, linked_values, files, previous, is_written: false };
        let live_files = pinned.store.compaction.lock().files.live_files();
        for file in live_files {
            match writer.link(file) {
                // Garbage collection has just removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                linked => return linked.map(|_| writer),
            }
        }
        Ok(writer)
    }

    /// Makes the snapshot independent of the store's files.
    pub(crate) fn copying(mut self) -> io::Result<Self> {
        self.folder.is_copy = true;
        self.previous.take_if(|previous| previous.reader.value_folder().is_some_and(|folder| !folder.is_copy));
        self.files.clear();
        fs::read_dir(self.linked_values.folder())?.try_for_each(|link| fs::remove_file(link?.path()))?;
        Ok(self)
    }

    /// Writes the file and reads it back. On return, its contents and the folder are durable. `before_record` gets the
    /// size of each record and of each copied part of a file, and may abort.
    pub(crate) fn write(
        mut self,
        mut before_record: impl FnMut(usize) -> Result<(), Error>,
    ) -> Result<(SnapshotSummary, ValueFolder), WriteError<Error>> {
        let (keys, records) = self.pinned.shallow_records_once().map_err(WriteError::Records)?;
        let summary = write_verified(self.path, |out| {
            let mut encoder = RecordEncoder::new(out, self.meta, Some(self.folder))?;
            for shallow in records {
                let mut shallow = shallow.map_err(WriteError::Records)?;
                if let Some(new) = shallow.file_ref.filter(|file_ref| !self.files.contains_key(&file_ref.location.file))
                {
                    self.add_file(new.location.file, &mut before_record).map_err(WriteError::Records)?;
                }
                if let Some(file_ref) = shallow.file_ref.filter(|file_ref| !self.verify(&shallow, file_ref.location)) {
                    // If the value or the row is corrupt, this read or the check of the state hash reports it.
                    let engine = &*self.pinned.store.engine;
                    let has_file = self.files.get(&file_ref.location.file) != Some(&LinkStatus::Failed);
                    match history::external_value(engine, shallow.id(), ExternalValue::File(file_ref)) {
                        Err(error) if has_file && error.corrupt_value().is_some_and(|value| value.is_lost) => {}
                        value => shallow = shallow.with_value(value.map_err(WriteError::Records)?).into(),
                    }
                }
                let reference_bytes = shallow.file_ref.as_ref().map_or(0, size_of_val);
                before_record(shallow.record.payload_len() + reference_bytes).map_err(WriteError::Records)?;
                encoder.push(&shallow, shallow.hash())?;
            }
            encoder.finish(self.meta, keys)
        })?;
        let folder = self.linked_values.folder();
        sync_folder(folder).map_err(|source| failed("sync the folder", folder, source))?;
        self.is_written = true;
        Ok((summary, self.folder))
    }

    fn add_file(&mut self, file: u64, before_write: &mut impl FnMut(usize) -> Result<(), Error>) -> Result<(), Error> {
        if let Some(len) = self.link(file).ok().filter(|_| self.folder.is_copy) {
            let previous = self.previous.as_ref().map(|previous| &*previous.folder);
            let is_reused = self.linked_values.detach(file, previous, before_write)?;
            self.files.insert(file, if is_reused { LinkStatus::Inherited(len) } else { LinkStatus::New });
        }
        Ok(())
    }

    /// Links a file of the store, and returns its length.
    fn link(&mut self, file: u64) -> io::Result<u64> {
        self.files.insert(file, LinkStatus::Failed);
        self.store_values.share(file, self.linked_values.folder())?;
        let metadata = |folder: &Path| folder.join(file.to_string()).metadata();
        let new = metadata(self.linked_values.folder())?;
        let old = self.previous.as_ref().and_then(|previous| metadata(&previous.folder).ok());
        let is_same = old.is_some_and(|old| (old.dev(), old.ino()) == (new.dev(), new.ino()));
        let status = if is_same { LinkStatus::Inherited(new.len()) } else { LinkStatus::New };
        self.files.insert(file, status);
        Ok(new.len())
    }

    /// Whether a reference is valid in the snapshot's folder.
    fn verify(&mut self, shallow: &ShallowRecord, at: Location) -> bool {
        let status = self.files.get(&at.file).copied().unwrap_or(LinkStatus::Failed);
        let is_inherited = matches!(status, LinkStatus::Inherited(len) if at.end() <= len)
            && self.previous.as_mut().is_some_and(|previous| previous.contains(shallow));
        is_inherited || status != LinkStatus::Failed && resolve(&mut self.linked_values, shallow.clone()).is_ok()
    }
}

impl Drop for SharedWriter<'_> {
    fn drop(&mut self) {
        if !self.is_written {
            // Best effort: startup removes a folder without a snapshot.
            let _ = fs::remove_dir_all(self.linked_values.folder());
        }
    }
}

/// Fsyncs a folder, its name, and its files. Their link counts are new, and so may be values that were just moved.
fn sync_folder(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        File::open(entry?.path())?.sync_all()?;
    }
    folder.ancestors().take(2).try_for_each(|folder| File::open(folder)?.sync_all())
}

/// The previous shared snapshot, which is read along with the state.
struct PreviousSnapshot {
    reader: SnapshotReader,
    folder: PathBuf,
    /// The record that was decoded last. It may be ahead of the lookups.
    ahead: Option<ShallowRecord>,
    /// Whether the reader is at its end, or has failed.
    has_ended: bool,
    /// A reusable buffer for the record that is looked up.
    encoded: Vec<u8>,
}

impl PreviousSnapshot {
    fn open(path: &Path) -> Option<Self> {
        let reader = SnapshotReader::open(path).ok()?.without_sha256();
        let folder = reader.value_folder()?.path(path, reader.meta());
        Some(Self { reader, folder, ahead: None, has_ended: false, encoded: Vec::new() })
    }

    /// Records must be looked up in order.
    fn contains(&mut self, shallow: &ShallowRecord) -> bool {
        self.encoded.clear();
        put_shallow(&mut self.encoded, &shallow.record, shallow.file_ref);
        while !self.has_ended {
            if let Some(ahead) = self.ahead.as_ref().filter(|ahead| ahead.id() >= shallow.id()) {
                return ahead == shallow;
            }
            // Most records are unchanged, and comparing bytes is much faster than decoding them.
            if self.reader.skip_if(&self.encoded) {
                return true;
            }
            self.ahead = self.reader.read_shallow().ok().flatten().map(|(shallow, _)| shallow);
            self.has_ended = self.ahead.is_none();
        }
        false
    }
}
