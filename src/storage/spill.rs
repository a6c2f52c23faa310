//! [`Spill`]: a file-backed cache for small entries that do not fit in memory.
//!
//! An engine decompresses a whole page to return one row; here an entry costs one read of its own bytes. Entries are
//! appended to a ring buffer, and an in-memory table maps key hashes to offsets. The file is anonymous and disappears
//! with the process, so it needs no stable format and no recovery. It is not encrypted.
//!
//! ```text
//! entry: XXH3 of the rest, seeded with the position (8) | key length (2) | value length (2) | key | value | padding
//! ```
//!
//! - A lookup returns the last value put for the key, or nothing. Any disk error is a miss.
//! - The file stays within its capacity, and the table within a 32nd of that. Neither exists before the first entry.
//! - Only [`Spill::maintain`] waits for the disk I/O of other calls.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::host::{disk_space, page_cache};

/// Positions and lengths of entries are multiples of this many bytes.
const UNIT: usize = 16;

/// The bytes before the key.
const HEAD_BYTES: usize = 12;

/// The longest entry, in bytes. Longer values are already in value files.
const ENTRY_BYTES_MAX: usize = 1024;

/// The size of one write. No entry spans two blocks.
const BLOCK_BYTES: usize = 64 * 1024;

/// No entries are accepted while this many bytes wait to be written.
const WAITING_BYTES_MAX: usize = 64 * BLOCK_BYTES;

/// The associativity of the hash table: the number of slots that a key can use.
const WAYS: usize = 16;
/// The hash table has one slot per this many bytes of capacity.
const BYTES_PER_SLOT: u64 = 256;

/// The largest capacity in bytes, and the first position that a slot can't encode.
const CAPACITY_MAX: u64 = 64 << 30;
const POSITION_END: u64 = (UNIT as u64) << 40;

/// The file is discarded if its live bytes fall below its size divided by this, so that deleting keys frees disk space.
const LIVE_DIVISOR: u64 = 8;

/// The disk's size divided by this must stay free in addition to the capacity, so that the cache never fills the disk.
const FREE_DIVISOR: u64 = 5;

/// This multiple of the store's size must also stay free. It covers the node's reserve for snapshots and compaction.
const FREE_STORE_TIMES: u64 = 2;

/// From the high bits: position (40 bits) and length (8) in units, and part of the key's hash (16). The oldest entry
/// thus has the smallest value. Zero is a free slot.
#[derive(Clone, Copy)]
struct Slot(u64);

impl Slot {
    fn new(position: u64, len: usize, hash: u64) -> Self {
        Self((position / UNIT as u64) << 24 | ((len / UNIT) as u64) << 16 | hash & 0xFFFF)
    }

    fn position(self) -> u64 {
        (self.0 >> 24) * UNIT as u64
    }

    fn len(self) -> usize {
        usize::from((self.0 >> 16) as u8) * UNIT
    }

    fn matches(self, hash: u64) -> bool {
        self.0 != 0 && self.0 as u16 == hash as u16
    }
}

/// A ring buffer. Positions count all bytes ever written, and wrap around in the file.
#[derive(Default)]
struct Ring {
    /// A set-associative table of [`Slot`]s. At most one slot in a set matches a hash.
    table: Vec<u64>,
    file: Option<Arc<File>>,
    /// The position at which `waiting` starts.
    written: u64,
    waiting: Vec<u8>,
    /// The bytes of the entries that the table refers to.
    live: u64,
    /// No entries are accepted until [`Spill::maintain`] runs.
    is_stopped: bool,
}

impl Ring {
    fn ways(&mut self, hash: u64) -> &mut [u64] {
        let Some(set) = ((hash >> 16) as usize).checked_rem(self.table.len() / WAYS) else { return &mut [] };
        &mut self.table[set * WAYS..][..WAYS]
    }

    fn find(&mut self, hash: u64) -> Option<&mut u64> {
        self.ways(hash).iter_mut().find(|slot| Slot(**slot).matches(hash))
    }

    fn forget(&mut self, hash: u64) {
        self.live -= Slot(self.find(hash).map_or(0, std::mem::take)).len() as u64;
    }
}

/// A cache of small entries in an anonymous file.
pub struct Spill {
    folder: PathBuf,
    capacity: u64,
    /// Returns the bytes that must stay free, given the disk's size.
    reserve: fn(u64) -> u64,
    /// Held while the file is written or discarded. Locked before `ring`.
    writing: Mutex<()>,
    ring: Mutex<Ring>,
}

impl fmt::Debug for Spill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Spill").field("capacity", &self.capacity).finish_non_exhaustive()
    }
}

impl Spill {
    /// A cache of at most `bytes` on the disk of `folder`; `None` if that is too small.
    pub fn new(folder: &Path, bytes: u64) -> Option<Self> {
        let capacity = bytes.min(CAPACITY_MAX) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        let folder = folder.to_owned();
        let writing = Mutex::default();
        let ring = Mutex::default();
        (capacity > 0).then_some(Self { folder, capacity, reserve: |size| size / FREE_DIVISOR, writing, ring })
    }

    /// The value of a key, if it is still there. May block on the disk.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        let mut ring = self.ring.lock();
        let slot = Slot(*ring.find(xxh3_64(key))?);
        let mut entry = vec![0; slot.len()];
        if let Some(at) = slot.position().checked_sub(ring.written) {
            entry.copy_from_slice(&ring.waiting[at as usize..][..slot.len()]);
        } else {
            let file = ring.file.clone().filter(|_| ring.written - slot.position() <= self.capacity)?;
            drop(ring);
            // An entry that is overwritten meanwhile has the checksum of another position.
            page_cache::read_exact_at(&file, &mut entry, slot.position() % self.capacity).ok()?;
        }
        let (sum, summed) = entry.split_first_chunk()?;
        let (&[a, b, c, d], rest) = summed.split_first_chunk()?;
        let (found, rest) = rest.split_at_checked(u16::from_le_bytes([a, b]).into())?;
        let len = rest.get(..u16::from_le_bytes([c, d]).into())?.len();
        let is_valid = u64::from_le_bytes(*sum) == xxh3_64_with_seed(summed, slot.position()) && found == key;
        let at = HEAD_BYTES + key.len();
        is_valid.then(|| Bytes::from(entry).slice(at..at + len))
    }

    /// Sets the value of a key, given in pieces. It only changes memory, so it may be called under locks. Call
    /// [`Self::write`] afterwards.
    pub fn put(&self, key: &[u8], value: &[&[u8]]) {
        let value_len: usize = value.iter().map(|piece| piece.len()).sum();
        let hash = xxh3_64(key);
        let len = (HEAD_BYTES + key.len() + value_len).next_multiple_of(UNIT);
        let ring = &mut *self.ring.lock();
        ring.forget(hash);
        let end = ring.waiting.len();
        let at = if end % BLOCK_BYTES + len > BLOCK_BYTES { end.next_multiple_of(BLOCK_BYTES) } else { end };
        let position = ring.written + at as u64;
        ring.is_stopped |= position >= POSITION_END;
        if len > ENTRY_BYTES_MAX || end >= WAITING_BYTES_MAX || ring.is_stopped {
            return;
        }
        ring.waiting.resize(at + size_of::<u64>(), 0);
        for piece in [&(key.len() as u16).to_le_bytes(), &(value_len as u16).to_le_bytes(), key].iter().chain(value) {
            ring.waiting.extend_from_slice(piece);
        }
        ring.waiting.resize(at + len, 0);
        let (sum, summed) = ring.waiting[at..].split_at_mut(size_of::<u64>());
        sum.copy_from_slice(&xxh3_64_with_seed(summed, position).to_le_bytes());
        if ring.table.is_empty() {
            ring.table = vec![0; (self.capacity / BYTES_PER_SLOT) as usize];
        }
        if let Some(oldest) = ring.ways(hash).iter_mut().min() {
            let gone = Slot(std::mem::replace(oldest, Slot::new(position, len, hash).0));
            ring.live = ring.live + len as u64 - gone.len() as u64;
        }
    }

    /// Removes a key.
    pub fn remove(&self, key: &[u8]) {
        self.ring.lock().forget(xxh3_64(key));
    }

    /// Writes the full blocks to the file, unless another thread is using it.
    pub fn write(&self) {
        let Some(_writing) = self.writing.try_lock() else { return };
        if let Err(error) = self.write_blocks() {
            tracing::debug!(%error, "the disk cache of values accepts no more entries");
            self.ring.lock().is_stopped = true;
        }
    }

    fn write_blocks(&self) -> io::Result<()> {
        loop {
            let ring = self.ring.lock();
            let Some(block) = ring.waiting.get(..BLOCK_BYTES).filter(|_| !ring.is_stopped) else { return Ok(()) };
            let block = block.to_vec();
            let file = ring.file.clone();
            let position = ring.written;
            drop(ring);
            let file = match file {
                Some(file) => file,
                None if self.has_free_space(0) => Arc::new(tempfile::tempfile_in(&self.folder)?),
                None => return Err(io::ErrorKind::StorageFull.into()),
            };
            file.write_all_at(&block, position % self.capacity)?;
            let mut ring = self.ring.lock();
            ring.waiting.drain(..BLOCK_BYTES);
            ring.file = Some(file);
            ring.written = position + BLOCK_BYTES as u64;
        }
    }

    /// Whether the disk has enough free space for a file of `taken` bytes to grow to its capacity.
    fn has_free_space(&self, taken: u64) -> bool {
        let for_store = super::allocated_bytes(&self.folder).unwrap_or(0) * FREE_STORE_TIMES;
        let needed = for_store + self.capacity - taken;
        disk_space(&self.folder).is_some_and(|disk| disk.free >= (self.reserve)(disk.size).saturating_add(needed))
    }

    /// Discards the cache file if little of it is live, or if the disk has failed or is nearly full. Call it
    /// periodically. Blocks on the disk.
    pub fn maintain(&self) {
        let file = self.ring.lock().file.clone();
        // This fsync only keeps dirty pages few. Without a seccomp filter, sled syncs all file systems when it reopens,
        // and reads wait for that.
        let has_failed = file.is_some_and(|file| file.sync_data().is_err());
        let _writing = self.writing.lock();
        let ring = self.ring.lock();
        let taken = ring.written.min(self.capacity);
        let is_spent = has_failed || ring.is_stopped || ring.live < taken / LIVE_DIVISOR;
        drop(ring);
        if is_spent || (taken > 0 && !self.has_free_space(taken)) {
            // Drop the old ring after its lock is released, because freeing it is slow.
            let spent = std::mem::take(&mut *self.ring.lock());
            drop(spent);
        }
    }

    /// Ignores the free disk space.
    #[cfg(test)]
    pub(crate) fn without_reserve(self) -> Self {
        Self { reserve: |_| 0, ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const CAPACITY: u64 = 1024 * 1024;
    const KEYS: u32 = 1_000;

    fn spill() -> (Spill, tempfile::TempDir) {
        let folder = tempfile::tempdir().unwrap();
        (Spill::new(folder.path(), CAPACITY).unwrap().without_reserve(), folder)
    }

    fn fill(spill: &Spill) {
        for key in (0..KEYS).map(u32::to_le_bytes) {
            spill.put(&key, &[&key.repeat(100)]);
            spill.write();
        }
    }

    /// Counts the cached keys, and asserts that each has the right value.
    fn found(spill: &Spill) -> u32 {
        let found = (0..KEYS).map(u32::to_le_bytes).filter_map(|key| Some((spill.get(&key)?, key)));
        found.inspect(|(value, key)| assert_eq!(*value, key.repeat(100))).count() as u32
    }

    fn file(spill: &Spill) -> Option<Arc<File>> {
        spill.ring.lock().file.clone()
    }

    #[test]
    fn a_key_returns_its_last_value_or_none_when_the_ring_wraps_around() {
        let (spill, folder) = spill();
        let mut random = SmallRng::seed_from_u64(1);
        let mut model = BTreeMap::new();
        let mut hits = 0;
        for step in 0..40_000_u32 {
            let key = random.random_range(0..5_000_u32).to_le_bytes();
            if let Some(value) = spill.get(&key) {
                assert_eq!(Some(&value.to_vec()), model.get(&key));
                hits += 1;
            }
            if random.random_ratio(1, 10) {
                spill.remove(&key);
                model.remove(&key);
            } else {
                let value = step.to_le_bytes().repeat(random.random_range(0..300));
                spill.put(&key, &[&value]);
                model.insert(key, value);
            }
            spill.write();
        }
        assert!(hits > 8_000, "{hits}");
        assert_eq!(file(&spill).unwrap().metadata().unwrap().len(), CAPACITY);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "a crash leaves nothing");
    }

    #[test]
    fn a_corrupt_or_truncated_entry_is_a_miss() {
        let (spill, _folder) = spill();
        fill(&spill);
        assert_eq!(found(&spill), KEYS);
        file(&spill).unwrap().write_all_at(b"x", 100).unwrap();
        assert_eq!(found(&spill), KEYS - 1);
        file(&spill).unwrap().set_len(0).unwrap();
        assert!(found(&spill) < KEYS / 5);
    }

    #[test]
    fn disk_space_is_freed_once_most_keys_are_removed() {
        let (spill, _folder) = spill();
        fill(&spill);
        spill.maintain();
        assert_eq!(found(&spill), KEYS);
        (50..KEYS).for_each(|key| spill.remove(&key.to_le_bytes()));
        spill.maintain();
        assert!(file(&spill).is_none());
    }

    #[test]
    fn the_cache_uses_no_file_while_the_disk_is_nearly_full() {
        let (mut spill, _folder) = spill();
        fill(&spill);
        spill.reserve = |size| size;
        spill.maintain();
        fill(&spill);
        assert!(file(&spill).is_none());
        let spill = spill.without_reserve();
        spill.maintain();
        fill(&spill);
        assert_eq!(found(&spill), KEYS);
    }
}
