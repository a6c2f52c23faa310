//! Loads a copy of the state, from a snapshot or a backup, into an empty engine.
//!
//! The applied marker is written only if all records arrived in order and match the expected hash.
//! [`StateMachine::open`](crate::state::StateMachine::open) treats an engine without a marker as empty. Queues and buffers take
//! about 60 MiB for any state size, unless single values have several MiB.

use std::collections::BTreeSet;
use std::io::Read;
use std::ops::Bound;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::checkpoint::{BatchWriter, LayerError, RecordRow, write_pointers, write_rows};
use super::disk_budget::{HasSpace, LoadBudget};
use super::long_values::{FileTable, UsageDeltas, VALUE_OVERHEAD_BYTES, ValueWriter};
use crate::state::apply::machine::may_lack_newest_record;
use crate::state::internal;
use crate::state::level::Level;
use crate::state::mvcc::history;
use crate::state::mvcc::record::{Change, VersionedRecord};
use crate::state::mvcc::rows::{FILE_VALUE_BYTES_MIN, FileRef, LocatedRecord, Pointer, encode_pointer};
use crate::state::mvcc::schema::{Applied, StorageKey, owner};
use crate::state::mvcc::version_chain::{RecordId, VersionChain};
use crate::state::snapshot::{SnapshotError, SnapshotReader};
use crate::storage::{Batch, Engine, Error, Order, Scan, Section, Write};
use crate::types::Revision;

/// The estimated memory of the records that are written together. It is small, so that they stay in the CPU
/// cache and all threads have work from the start.
const CHUNK_BYTES: usize = if cfg!(test) { 2_000 } else { 2 * 1024 * 1024 };

/// The memory overhead of a record in a chunk, in bytes, including the memory needed to encode the record.
const RECORD_EXTRA_BYTES: usize = 320;

/// The capacity of each of the two queues of chunks between threads.
const CHUNKS_WAITING: usize = 3;

/// The capacity of the queue of batches. A batch has at most half a megabyte unless keys are long.
const BATCHES_WAITING: usize = 24;

/// Pointers are buffered up to this estimated size, then written in key order. Records arrive in an order that writes
/// each page once, but the pages of pointers would be rewritten for each chunk.
const POINTERS_BYTES: usize = if cfg!(test) { 2_000 } else { 24 * 1024 * 1024 };

/// The memory of a buffered pointer in addition to its bytes.
const POINTER_EXTRA_BYTES: usize = 112;

/// The size of the Bloom filter of keys in words: 4 MiB, with 10 % false positives at five million keys.
const FILTER_WORDS: usize = if cfg!(test) { 2 } else { 512 * 1024 };

/// The least and the most chunks between two flushes. The engine keeps unflushed data in memory. Flushes are frequent
/// at first, so that the other threads wait little, and rarer later, because each flush examines the whole store.
const CHUNKS_PER_FLUSH: (usize, usize) = if cfg!(test) { (2, 16) } else { (32, 256) };

/// Within `CHUNKS_PER_FLUSH`, the flush interval is the number of chunks so far divided by this.
const FLUSH_DIVISOR: usize = 8;

/// Why loading failed. The engine has no marker then, and must be discarded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError<E> {
    /// The records can't be read.
    #[error("the records can't be read: {0}")]
    Records(E),
    /// The disk failed.
    #[error(transparent)]
    Engine(#[from] Error),
    /// The engine is not empty.
    #[error("the engine is not empty; load into a new one")]
    NotEmpty,
    /// Records are not in order.
    #[error("the records are out of order: {0}")]
    OutOfOrder(String),
    /// The records do not match the expected state.
    #[error(
        "the records do not match the state: hash {found:032x} at revision {found_revision}, \
         but {expected:032x} at revision {expected_revision} was expected"
    )]
    Mismatch {
        /// The hash of the records received.
        found: u128,
        /// The newest revision received.
        found_revision: Revision,
        /// The hash in the state's applied marker.
        expected: u128,
        /// The revision in the state's applied marker.
        expected_revision: Revision,
    },
}

impl<E> LoadError<E> {
    /// Whether the load has stopped before the disk was full. Unlike after a failed write, its engine can be closed.
    pub(crate) fn has_stopped_for_space(&self) -> bool {
        matches!(self, Self::Engine(error) if error.is_no_space() && !error.is_resource_error())
    }
}

impl<E> From<LayerError> for LoadError<E> {
    fn from(error: LayerError) -> Self {
        match error {
            LayerError::Engine(error) => Self::Engine(error),
            LayerError::NotNewer { .. } => Self::OutOfOrder(error.to_string()),
        }
    }
}

/// Like `fill_from`, with records from any source, and flushes the engine. The versions of each key must arrive oldest
/// first, as in [`PinnedState::records`](crate::state::PinnedState::records) and in older snapshots.
///
/// # Errors
/// [`LoadError`]; the engine must be discarded then.
pub fn load<E>(
    engine: &dyn Engine,
    applied: &Applied,
    records: impl Iterator<Item = Result<VersionedRecord, E>>,
) -> Result<(), LoadError<E>> {
    let hashed = |record: VersionedRecord| LocatedRecord { hash: record.hash(), record, file_ref: None };
    fill_hashed(engine, applied, &|_| true, records.map(|record| record.map(hashed)))?;
    Ok(engine.flush()?)
}

/// Fills an empty engine with the state in a snapshot, without making it durable. A checkpoint without new entries does
/// not flush it; [`Checkpointer::flush`](crate::state::Checkpointer::flush) does. Blocks, and uses four threads: this one
/// reads, one writes long values to files, one encodes rows, and one writes them. After an error, discard the engine.
pub(crate) fn fill_from(
    engine: &dyn Engine,
    reader: &mut SnapshotReader<impl Read>,
) -> Result<(), LoadError<SnapshotError>> {
    fill_linking(engine, reader, None, &|_| true)
}

/// Like [`fill_from`]. Given the `folder` of a shared snapshot in the engine's own data directory, its value files are
/// hard-linked instead of copied, if possible. They then need no disk space. Every value is still verified.
///
/// Fails with an error of a full disk before a write that `has_space` does not allow.
pub(crate) fn fill_linking(
    engine: &dyn Engine,
    reader: &mut SnapshotReader<impl Read>,
    folder: Option<&Path>,
    has_space: HasSpace<'_>,
) -> Result<(), LoadError<SnapshotError>> {
    let is_linked = folder.zip(engine.values()).is_some_and(|(folder, values)| values.adopt(folder).is_ok());
    if folder.is_some() && !is_linked && reader.has_placeholders() {
        // A copied placeholder would pass its checksum, and be served.
        return Err(Error::Damaged("the files with corrupt values can't be linked".into()).into());
    }
    let in_engine = |found: LocatedRecord| LocatedRecord { file_ref: found.file_ref.filter(|_| is_linked), ..found };
    let applied = reader.meta().applied();
    fill_hashed(engine, &applied, has_space, std::iter::from_fn(|| Some(reader.next_hashed()?.map(in_engine))))
}

fn fill_hashed<E>(
    engine: &dyn Engine,
    applied: &Applied,
    has_space: HasSpace<'_>,
    records: impl Iterator<Item = Result<LocatedRecord, E>>,
) -> Result<(), LoadError<E>> {
    let all = Scan { start: Bound::Unbounded, end: Bound::Unbounded, order: Order::Ascending, limit: 1, bytes_max: 1 };
    if !engine.scan(all)?.is_empty() {
        return Err(LoadError::NotEmpty);
    }
    let section = Section::new(engine, internal::SECTION);
    let budget = LoadBudget::new(has_space);
    let mut records = records.peekable();
    let mut next = |is_internal| {
        records.next_if(|next| next.as_ref().map_or(true, |next| next.record.is_internal() == is_internal))
    };
    let (users, added) = fill_space(engine, applied.level, &budget, std::iter::from_fn(|| next(false)))?;
    let mut fault = Revision::ZERO;
    let internal = match next(true) {
        Some(first) => {
            let rest = std::iter::from_fn(|| next(true));
            let records = std::iter::once(first).chain(rest).inspect(|record| {
                fault = record.as_ref().ok().and_then(|next| next.record.fault_revision()).unwrap_or(fault);
            });
            fill_space(&section, applied.level, &budget, records)?.0
        }
        None => SpaceTotals::default(),
    };
    if let Some(record) = records.next() {
        let key = record.map_err(LoadError::Records)?.record.key;
        return Err(LoadError::OutOfOrder(format!("{key} comes after the internal records")));
    }
    let hash = applied.removed_hash().wrapping_add(users.hash).wrapping_add(internal.hash);
    let newest = users.newest;
    let may_lack_newest = may_lack_newest_record(applied.revision, applied.compacted, fault, applied.level);
    let complete = newest == applied.revision || (newest < applied.revision && may_lack_newest);
    if hash != applied.hash || !complete || internal.newest > applied.internal.revision() {
        return Err(LoadError::Mismatch {
            found: hash,
            found_revision: newest,
            expected: applied.hash,
            expected_revision: applied.revision,
        });
    }
    for (engine, removed) in [(engine, applied.removed), (&section as &dyn Engine, applied.internal.removed)] {
        if !removed.is_nothing() {
            engine.commit(vec![Write::Put(StorageKey::Removed.encode().into(), removed.row())])?;
        }
    }
    let mut writer = BatchWriter::new(|batch| engine.commit(batch));
    for row in FileTable::default().with(&added)?.rows() {
        writer.write(row)?;
    }
    writer.put_marker(applied, std::iter::empty())?;
    Ok(())
}

/// The hash and the newest revision of the records of one space.
#[derive(Default)]
struct SpaceTotals {
    hash: u128,
    newest: Revision,
}

/// Fills the engine's section for one record space. Also returns the usage added to value files.
fn fill_space<E>(
    engine: &dyn Engine,
    level: Level,
    budget: &LoadBudget<'_>,
    records: impl Iterator<Item = Result<LocatedRecord, E>>,
) -> Result<(SpaceTotals, UsageDeltas), LoadError<E>> {
    thread::scope(|scope| {
        let (ready, waiting) = mpsc::sync_channel(CHUNKS_WAITING);
        let (with_file_refs, chunks) = mpsc::sync_channel(CHUNKS_WAITING);
        let (full, rows) = mpsc::sync_channel(BATCHES_WAITING);
        let writing = scope.spawn(move || write(engine, budget, &rows));
        let encoding = scope.spawn(move || encode_rows(engine, level, &chunks, &full));
        let value_writer =
            scope.spawn(move || write_long_values(ValueWriter::new(engine, level), budget, &waiting, &with_file_refs));
        let read = read(records, &ready);
        drop(ready);
        // Joined from the last stage to the first, because the error of a stage is why the earlier ones stopped.
        joined(writing)?;
        joined(encoding)?;
        let added = joined(value_writer)?;
        read.map(|sum| (sum, added))
    })
}

fn joined<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Records in the order in which they were read.
type Chunk = Vec<LocatedRecord>;

impl LocatedRecord {
    fn id(&self) -> RecordId {
        RecordId { revision: self.record.revision, sub: self.record.sub }
    }

    /// Its value, if that is long enough for a file and not in one yet.
    fn long_value(&self) -> Option<&Bytes> {
        match &self.record.change {
            Change::Put { value, .. } => {
                (value.len() >= FILE_VALUE_BYTES_MIN && self.file_ref.is_none()).then_some(value)
            }
            Change::Delete => None,
        }
    }
}

/// Groups records into chunks and sends them on, until the records end or the receiver is gone.
fn read<E>(
    records: impl Iterator<Item = Result<LocatedRecord, E>>,
    ready: &SyncSender<Chunk>,
) -> Result<SpaceTotals, LoadError<E>> {
    let mut chunk = Chunk::new();
    let mut bytes = 0;
    let mut sum = SpaceTotals::default();
    for record in records {
        let LocatedRecord { record, hash, file_ref } = record.map_err(LoadError::Records)?;
        sum.hash = sum.hash.wrapping_add(hash);
        sum.newest = sum.newest.max(record.revision);
        bytes += record.payload_len() + RECORD_EXTRA_BYTES;
        chunk.push(LocatedRecord { record, hash, file_ref });
        if bytes >= CHUNK_BYTES {
            let next = Chunk::with_capacity(chunk.len());
            if ready.send(std::mem::replace(&mut chunk, next)).is_err() {
                // A later stage of the load has failed, and reports its own error.
                return Ok(sum);
            }
            bytes = 0;
        }
    }
    let _ = ready.send(chunk);
    Ok(sum)
}

/// Writes the long values of chunks to files, until the receiver is gone. Returns the usage added.
fn write_long_values(
    mut value_writer: ValueWriter<'_>,
    budget: &LoadBudget<'_>,
    chunks: &Receiver<Chunk>,
    ready: &SyncSender<Chunk>,
) -> Result<UsageDeltas, Error> {
    for mut chunk in chunks {
        chunk.iter().filter_map(|loaded| loaded.file_ref).for_each(|linked| value_writer.changes.add(&linked.location));
        let long = chunk.iter().filter_map(|loaded| Some((owner(loaded.id()), loaded.long_value()?.clone())));
        let long: Vec<_> = long.collect();
        if !long.is_empty() {
            budget.check(long.iter().map(|(_, value)| value.len() as u64 + VALUE_OVERHEAD_BYTES).sum())?;
        }
        let locations = value_writer.append(&long)?;
        for (location, loaded) in locations.into_iter().zip(chunk.iter_mut().filter(|one| one.long_value().is_some())) {
            loaded.file_ref = Some(FileRef { location, hash: loaded.hash });
        }
        if ready.send(chunk).is_err() {
            break;
        }
    }
    Ok(value_writer.changes)
}

/// A message to the thread that writes rows.
enum WriterMessage {
    Batch(Batch),
    /// All records of a chunk were sent.
    Chunk,
    /// The sender waits until everything before this message is written.
    Drain(SyncSender<()>),
}

/// Encodes chunks as rows and sends them on in batches, until the receiver is gone.
fn encode_rows(
    engine: &dyn Engine,
    level: Level,
    chunks: &Receiver<Chunk>,
    full: &SyncSender<WriterMessage>,
) -> Result<(), LayerError> {
    // The writing thread reports why it stopped.
    let stopped = || Error::Damaged("the row writer has stopped".into());
    let send_to_writer = |rows| full.send(rows).map_err(|_| stopped());
    let mut writer = BatchWriter::new(|batch| send_to_writer(WriterMessage::Batch(batch)));
    let mut pointers = PendingPointers::default();
    for chunk in chunks {
        let mut rows = Vec::with_capacity(chunk.len());
        for loaded in &chunk {
            rows.push(pointers.add(loaded, level)?);
        }
        write_rows(&mut writer, rows)?;
        send_to_writer(WriterMessage::Chunk)?;
        if pointers.bytes >= POINTERS_BYTES {
            write_pointers(&mut writer, pointers.take())?;
            let (drained, drain_receiver) = mpsc::sync_channel(1);
            send_to_writer(WriterMessage::Drain(drained))?;
            drain_receiver.recv().map_err(|_| stopped())?;
            pointers.written_to = Some(engine);
        }
    }
    Ok(write_pointers(&mut writer, pointers.take())?)
}

/// The pointers that are not written yet.
#[derive(Default)]
struct PendingPointers<'a> {
    /// The engine, once this load has written pointers to it. Until then there are none to look up.
    written_to: Option<&'a dyn Engine>,
    /// The keys are copies, because a record's key keeps its whole block in memory.
    buffered: Vec<(Box<[u8]>, Vec<u8>)>,
    /// The hash and index of each buffered key. A tree of the keys would miss the CPU cache at every comparison.
    by_hash: BTreeSet<(u64, usize)>,
    bytes: usize,
    seen: KeyFilter,
}

/// A Bloom filter of the keys so far. Most keys occur once, and a lookup of a missing key may read a page of the
/// engine.
struct KeyFilter(Vec<u64>);

impl Default for KeyFilter {
    fn default() -> Self {
        Self(vec![0; FILTER_WORDS])
    }
}

impl KeyFilter {
    /// Adds a key by its hash. Returns `true` if the key is certainly new.
    fn insert(&mut self, hash: u64) -> bool {
        let word = &mut self.0[(hash >> 12) as usize % FILTER_WORDS];
        let bits = 1 << (hash & 63) | 1 << (hash >> 6 & 63);
        let is_new = *word & bits != bits;
        *word |= bits;
        is_new
    }
}

impl PendingPointers<'_> {
    /// Makes a record the newest version of its key, and returns its row.
    fn add<'r>(&mut self, loaded: &'r LocatedRecord, level: Level) -> Result<RecordRow<'r>, LayerError> {
        let key = loaded.record.key.as_bytes();
        let change = &loaded.record.change;
        let hash = xxh3_64(key);
        let is_new = self.seen.insert(hash);
        let index = if is_new { None } else { self.index_of(hash, key) };
        let buffered = index.map(|index| &mut self.buffered[index].1);
        let mut chain = match (&buffered, self.written_to) {
            (Some(pointer), _) => Pointer::decode(pointer)?.chain,
            (None, Some(engine)) if !is_new => history::chain_at(engine, key, Revision::new(u64::MAX))?,
            (None, _) => VersionChain::default(),
        };
        let row = RecordRow::append_to(&mut chain, loaded.id(), key, change, loaded.file_ref.as_ref())?;
        let pointer = encode_pointer(change, chain, level);
        self.bytes += pointer.len();
        if let Some(buffered) = buffered {
            self.bytes -= std::mem::replace(buffered, pointer).len();
        } else {
            self.bytes += key.len() + POINTER_EXTRA_BYTES;
            self.by_hash.insert((hash, self.buffered.len()));
            self.buffered.push((key[..].into(), pointer));
        }
        Ok(row)
    }

    fn index_of(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let mut indexes = self.by_hash.range((hash, 0)..=(hash, usize::MAX)).map(|(_, index)| *index);
        indexes.find(|index| *self.buffered[*index].0 == *key)
    }

    /// Removes all pointers, and returns them in key order.
    fn take(&mut self) -> impl Iterator<Item = (Box<[u8]>, Vec<u8>)> + use<> {
        self.bytes = 0;
        self.by_hash.clear();
        self.buffered.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        std::mem::take(&mut self.buffered).into_iter()
    }
}

/// Commits the batches that it receives, and flushes the engine periodically.
fn write(engine: &dyn Engine, budget: &LoadBudget<'_>, rows: &Receiver<WriterMessage>) -> Result<(), Error> {
    let mut chunks = 0;
    let mut unflushed = 0;
    for rows in rows {
        match rows {
            WriterMessage::Batch(batch) => budget.commit(engine, batch)?,
            WriterMessage::Chunk => {
                chunks += 1;
                unflushed += 1;
                if unflushed >= (chunks / FLUSH_DIVISOR).clamp(CHUNKS_PER_FLUSH.0, CHUNKS_PER_FLUSH.1) {
                    budget.flush(engine)?;
                    unflushed = 0;
                }
            }
            // The waiter may have exited.
            WriterMessage::Drain(drained) => drained.send(()).unwrap_or(()),
        }
    }
    Ok(())
}
