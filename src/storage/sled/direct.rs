//! Reads entries from the files of a flushed store without sled, so that reads continue while sled is reopened.
//! Also frees the unused ends of its slab files; the header of `sled.rs` says why.
//!
//! ```text
//! payload of a frame (see `metadata`): zstd of records
//! record: leaf id (8) | tree (8) | location, or 0 if the leaf is gone (8) | the leaf's lowest key
//! location: 1 + the rank of a slab by size (high byte) | slot
//! slabs/<slot size>: slots, each beginning with zstd of a leaf
//! leaf: lowest key | 0, or 1 and the next leaf's lowest key | unused (8) | count (8) | keys and values
//! ```
//!
//! Numbers are little-endian, and each key or value follows its length (8). A slot's checksum is not verified, and sled
//! may move a leaf as it closes. So the caller must verify each result, and ask sled if it is wrong or missing.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;

use super::metadata::take_frame;
use crate::storage::stamps;

/// sled's id of the tree that holds our entries.
const DEFAULT_TREE: u64 = 1;

/// Larger leaves are left to sled, so that a corrupt location can't cause a large allocation.
const LEAF_BYTES_MAX: u64 = 64 * 1024;

/// sled compacts its metadata in the background, and then removes files that were just listed.
const LISTING_ATTEMPTS: usize = 3;

/// The locations of a store's leaves at its last flush.
pub(in crate::storage) struct DirectReader {
    slabs: PathBuf,
    /// The slot size of each slab, ascending.
    slot_sizes: Vec<u64>,
    /// The lowest key and the location of each leaf, by key.
    leaves: Vec<(Bytes, u64)>,
    /// Held while a slab is open, because sled needs the other reserved file descriptors.
    reading: Mutex<()>,
}

impl DirectReader {
    /// Reads the store's metadata. Nothing may be flushed meanwhile.
    pub(in crate::storage) fn open(store: &Path) -> io::Result<Self> {
        let own = read_leaves(store)?.into_iter().filter(|leaf| leaf.tree == DEFAULT_TREE);
        let mut leaves: Vec<_> = own.map(|leaf| (leaf.lowest, leaf.location)).collect();
        leaves.sort_unstable();
        let slabs = store.join("slabs");
        Ok(Self { slot_sizes: slot_sizes(&slabs)?, slabs, leaves, reading: Mutex::default() })
    }

    /// The unverified value of a key; `None` if it is missing or can't be read.
    pub(in crate::storage) fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (_, location) = self.leaves[..self.leaves.partition_point(|(lowest, _)| lowest <= key)].last()?;
        let slot = self.read_slot(*location)?;
        let frame = slot.get(..zstd::zstd_safe::find_frame_compressed_size(&slot).ok()?)?;
        let mut leaf = Bytes::from(zstd::bulk::decompress(frame, LEAF_BYTES_MAX as usize).ok()?);
        take_bytes(&mut leaf)?;
        if leaf.try_get_u8().ok()? == 1 {
            take_bytes(&mut leaf)?;
        }
        take(&mut leaf, 8)?;
        let mut entries =
            (0..leaf.try_get_u64_le().ok()?).map_while(|_| take_bytes(&mut leaf).zip(take_bytes(&mut leaf)));
        // Copied, because a slice would keep the whole buffer.
        entries.find(|(found, _)| found == key).map(|(_, value)| value.to_vec())
    }

    fn read_slot(&self, location: u64) -> Option<Vec<u8>> {
        let (rank, slot) = rank_and_slot(location)?;
        let size = *self.slot_sizes.get(rank).filter(|size| **size <= LEAF_BYTES_MAX)?;
        let mut bytes = vec![0; size as usize];
        let _reading = self.reading.lock();
        File::open(self.slabs.join(size.to_string())).ok()?.read_exact_at(&mut bytes, slot.checked_mul(size)?).ok()?;
        Some(bytes)
    }
}

/// A leaf's record in the metadata.
pub(super) struct Leaf {
    tree: u64,
    lowest: Bytes,
    pub(super) location: u64,
}

/// The leaves of all trees at the last flush.
fn read_leaves(store: &Path) -> io::Result<Vec<Leaf>> {
    let files = (1..LISTING_ATTEMPTS).fold(read_metadata(store), |read, _| read.or_else(|_| read_metadata(store)))?;
    let mut by_id = HashMap::new();
    for file in files {
        replay(&file, &mut by_id).ok_or(io::ErrorKind::InvalidData)?;
    }
    Ok(by_id.into_values().filter(|leaf| leaf.location != 0).collect())
}

/// The slot size of each slab in a folder, ascending.
fn slot_sizes(slabs: &Path) -> io::Result<Vec<u64>> {
    let names = fs::read_dir(slabs)?.flatten();
    let mut sizes: Vec<u64> = names.filter_map(|slab| slab.file_name().to_str()?.parse().ok()).collect();
    sizes.sort_unstable();
    Ok(sizes)
}

/// The rank of a location's slab by size, and its slot.
fn rank_and_slot(location: u64) -> Option<(usize, u64)> {
    Some(((location >> 56).checked_sub(1)? as usize, location & (u64::MAX >> 8)))
}

/// The contents of the newest metadata snapshot, and of the logs after it.
fn read_metadata(store: &Path) -> io::Result<Vec<Vec<u8>>> {
    let newest = |prefix| stamps::numbers(store, prefix)?.pop_last().ok_or(io::Error::from(io::ErrorKind::NotFound));
    let read = |prefix, number: u64| fs::read(store.join(format!("metadata/{prefix}{number:016x}")));
    let snapshot = newest("snapshot_")?;
    let log = newest("log_")?;
    let logs = (snapshot..=log).skip(1).map(|number| read("log_", number));
    std::iter::once(read("snapshot_", snapshot)).chain(logs).collect()
}

/// Applies a metadata file to the leaves by id.
fn replay(mut file: &[u8], leaves: &mut HashMap<u64, Leaf>) -> Option<()> {
    while !file.is_empty() {
        let mut records = Bytes::from(zstd::decode_all(take_frame(&mut file)?).ok()?);
        while !records.is_empty() {
            let [id, tree, location] = [(); 3].map(|()| records.try_get_u64_le().ok());
            let lowest = take_bytes(&mut records)?;
            // An id may be reused by another tree.
            leaves.insert(id?, Leaf { tree: tree?, lowest, location: location? });
        }
    }
    Some(())
}

fn take(from: &mut Bytes, len: u64) -> Option<Bytes> {
    (len <= from.len() as u64).then(|| from.split_to(len as usize))
}

fn take_bytes(from: &mut Bytes) -> Option<Bytes> {
    let len = from.try_get_u64_le().ok()?;
    take(from, len)
}

/// The number of slab files that sled creates. With any other number, a rank would name the wrong file.
const SLABS: usize = 78;

/// Truncates each slab after its last leaf. The caller must sync the slabs, and record their stamps.
pub(super) fn truncate_unused(store: &Path) -> io::Result<()> {
    let slabs = store.join("slabs");
    let sizes = slot_sizes(&slabs)?;
    if sizes.len() != SLABS {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // One slot stays, because a slab that has become empty counts as missing after a crash.
    let mut used_slots = [1_u64; SLABS];
    for leaf in read_leaves(store)? {
        let (rank, slot) = rank_and_slot(leaf.location).ok_or(io::ErrorKind::InvalidData)?;
        let used = used_slots.get_mut(rank).ok_or(io::ErrorKind::InvalidData)?;
        *used = (slot + 1).max(*used);
    }
    for (size, slots) in sizes.into_iter().zip(used_slots) {
        let path = slabs.join(size.to_string());
        let bytes = size.saturating_mul(slots);
        if path.metadata()?.len() > bytes {
            File::options().write(true).open(path)?.set_len(bytes)?;
        }
    }
    Ok(())
}
