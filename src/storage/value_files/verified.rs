//! The values that one scrub has verified, by inode, so that it reads a file with several hard links only once.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::NAME;
use super::linked::heads_of;
use crate::host::page_cache;
use crate::storage::values::Location;

/// Each bit stands for this many bytes of a file, so 10 GB of files take 2.5 MB. Shorter values could share a bit, and
/// are not recorded.
const SLOT_BYTES: u64 = 512;

/// A value file's number, and the device and inode of that file and of its heads file.
type FileIdentity = (u64, [Option<(u64, u64)>; 2]);

/// A set of values in files. Locations refer to the folder that was entered last. Lookups block on the disk.
#[derive(Default)]
pub(crate) struct VerifiedValues {
    folder: Option<PathBuf>,
    /// The files of that folder that were looked up; `None` for a missing one.
    identities: BTreeMap<u64, Option<FileIdentity>>,
    /// A bit is set if a verified value begins in its slot.
    bitmaps: BTreeMap<FileIdentity, Vec<u8>>,
}

impl VerifiedValues {
    /// Continues with the value files of the store in this directory.
    pub(crate) fn enter_store(&mut self, store: &Path) {
        self.enter_folder(&store.join(NAME));
    }

    /// Continues with the value files in this folder.
    pub(crate) fn enter_folder(&mut self, folder: &Path) {
        self.folder = Some(folder.to_owned());
        self.identities = BTreeMap::new();
    }

    /// The first lookup of an inode evicts it from the page cache, so that its values are then read from the disk.
    pub(crate) fn contains(&mut self, at: Location) -> bool {
        self.bit(at).is_some_and(|(bitmap, index, mask)| bitmap.get(index).is_some_and(|byte| byte & mask != 0))
    }

    pub(crate) fn insert(&mut self, at: Location) {
        if let Some((bitmap, index, mask)) = self.bit(at) {
            bitmap.resize(bitmap.len().max(index + 1), 0);
            bitmap[index] |= mask;
        }
    }

    /// The bitmap of a value's file, and the index and mask of its bit.
    fn bit(&mut self, at: Location) -> Option<(&mut Vec<u8>, usize, u8)> {
        let folder = self.folder.as_ref()?;
        let paths = || {
            let file = folder.join(at.file.to_string());
            [file.clone(), heads_of(&file)]
        };
        let identity = *self.identities.entry(at.file).or_insert_with(|| {
            let inodes = paths().map(|path| path.metadata().ok().map(|file| (file.dev(), file.ino())));
            inodes[0].map(|_| (at.file, inodes))
        });
        let bitmap = self.bitmaps.entry(identity?).or_insert_with(|| {
            paths().iter().for_each(|path| page_cache::evict(path));
            Vec::new()
        });
        let slot = usize::try_from(at.offset / SLOT_BYTES).ok().filter(|_| at.stored_bytes() >= SLOT_BYTES)?;
        Some((bitmap, slot / 8, 1 << (slot % 8)))
    }
}
