//! The journal, from which opening rebuilds the index of pages and their pending writes.
//!
//! It is a stream of records, stored in numbered pieces. Once most records are obsolete, a *renewal* records every
//! page again, a few at each flush. The pieces from before the renewal are then removed.

use std::collections::HashMap;
use std::ops::Bound::Included;
use std::ops::Range;
use std::sync::mpsc;
use std::thread;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::index::{IndexEntry, PageIndex, PageMeta, PageRef, PendingWrites};
use super::pieces::{PIECE_BYTES_MAX, PieceKey, PieceStore};
use crate::codec::{binary, framed};
use crate::storage::engine::Error;

const MAGIC: [u8; 4] = *b"QPGS";
/// The version of the whole paged layout.
const VERSION: u8 = 1;

/// About the size of a page's records, without its lower bound and its pending writes.
const PAGE_RECORD_BYTES: usize = 24;

/// A piece counts as at least this large, so that many small flushes also lead to a renewal.
const PIECE_WEIGHT_MIN: usize = 1024;

/// A renewal starts once the journal has twice its needed size, plus this much.
const OBSOLETE_BYTES_MIN: usize = if cfg!(test) { 2048 } else { 32 * 1024 };

/// A flush renews as many bytes as it has appended, and at least this many.
const RENEWAL_STEP_BYTES_MIN: usize = if cfg!(test) { 64 } else { 64 * 1024 };

/// A journal of this many pieces is read by [`READER_THREADS`], because sled waits for the disk at each piece.
const PARALLEL_PIECES_MIN: u64 = if cfg!(test) { 8 } else { 256 };
const READER_THREADS: usize = 8;

/// The most pieces that one of those threads reads ahead.
const READ_AHEAD_PIECES: usize = 16;

/// A change of the index.
#[derive(Serialize, Deserialize)]
pub(super) enum JournalRecord<'a> {
    /// The page exists, and has no pending writes.
    Page { meta: PageMeta, lower_bound: &'a [u8] },
    /// The page has further pending writes.
    Writes {
        number: u64,
        count: usize,
        #[serde(serialize_with = "as_bytes")]
        encoded: &'a [u8],
    },
    /// The page's range now belongs to the page before it.
    Removed { number: u64 },
}

fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl<'a> JournalRecord<'a> {
    pub(super) fn writes(number: u64, writes: &'a PendingWrites) -> Self {
        Self::Writes { number, count: writes.count, encoded: &writes.encoded }
    }
}

/// The stored pieces.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct JournalHead {
    first: u64,
    next: u64,
    /// The wrapping sum of the pieces' XXH3-64, each seeded with its number.
    checksum: u64,
    /// The size of the pieces; see [`PIECE_WEIGHT_MIN`].
    weight: usize,
}

impl JournalHead {
    fn push(&mut self, piece: &[u8]) {
        self.checksum = self.checksum.wrapping_add(xxh3_64_with_seed(piece, self.next));
        self.weight += piece.len().max(PIECE_WEIGHT_MIN);
        self.next += 1;
    }
}

/// A renewal in progress. After a restart, it begins again.
struct Renewal {
    /// The pieces that it replaces.
    obsolete: JournalHead,
    next_bound: Bytes,
}

/// The writer of the journal.
#[derive(Default)]
pub(super) struct Journal {
    head: JournalHead,
    /// The records since the last flush.
    buffer: Vec<u8>,
    renewal: Option<Renewal>,
    /// At least the size of the pieces that were written since sled was last opened.
    pub(super) pinned_bytes: usize,
}

fn corrupt(reason: impl std::fmt::Display) -> Error {
    Error::Damaged(format!("the journal of the store: {reason}"))
}

/// Visits pieces in order.
fn read_pieces(store: &PieceStore, numbers: Range<u64>, mut visit: impl FnMut(&[u8])) -> Result<(), Error> {
    let piece =
        |number| store.get(PieceKey::Journal(number))?.ok_or_else(|| corrupt(format!("piece {number} is missing")));
    if numbers.end.saturating_sub(numbers.start) < PARALLEL_PIECES_MIN {
        return numbers.map(piece).try_for_each(|piece| piece.map(|piece| visit(&piece)));
    }
    thread::scope(|scope| {
        let mut queues = Vec::new();
        for first in 0..READER_THREADS {
            let (sender, queue) = mpsc::sync_channel(READ_AHEAD_PIECES);
            let mut own = numbers.clone().skip(first).step_by(READER_THREADS);
            thread::Builder::new()
                .name("journal-read".into())
                .spawn_scoped(scope, move || own.all(|number| sender.send(piece(number)).is_ok()))
                .map_err(|source| Error::Io { action: "start a thread that reads the journal".into(), source })?;
            queues.push(queue);
        }
        for (_, queue) in numbers.zip(queues.iter().cycle()) {
            // Only a panic ends a reader early, and the scope propagates it.
            let Ok(piece) = queue.recv() else { break };
            visit(&piece?);
        }
        Ok(())
    })
}

/// Visits the stored pieces in order, then verifies their checksum. Returns `None` for a new store.
fn read(store: &PieceStore, mut visit: impl FnMut(&[u8])) -> Result<Option<JournalHead>, Error> {
    let Some(frame) = store.get(PieceKey::JournalHead)? else {
        return if store.is_empty()? { Ok(None) } else { Err(corrupt("its head is missing")) };
    };
    let (_, body) = framed::open(MAGIC, VERSION, &frame).map_err(corrupt)?;
    let head: JournalHead = binary::decode(body).map_err(corrupt)?;
    let mut found = JournalHead { next: head.first, ..JournalHead::default() };
    read_pieces(store, head.first..head.next, |piece| {
        found.push(piece);
        visit(piece);
    })?;
    if found.checksum == head.checksum { Ok(Some(head)) } else { Err(corrupt("its checksum does not match")) }
}

/// Applies a record to the pages by number. A page may be unknown at first, because a renewal records it later.
fn replay(pages: &mut HashMap<u64, (Bytes, IndexEntry)>, record: &JournalRecord<'_>) {
    match *record {
        JournalRecord::Page { meta, lower_bound } => {
            let page = PageRef { meta, version: 0, pinned: None };
            let pending = PendingWrites::default();
            pages.insert(meta.number, (Bytes::copy_from_slice(lower_bound), IndexEntry { page, pending }));
        }
        JournalRecord::Writes { number, count, encoded } => {
            if let Some((_, entry)) = pages.get_mut(&number) {
                entry.pending.append(encoded, count);
            }
        }
        JournalRecord::Removed { number } => drop(pages.remove(&number)),
    }
}

impl Journal {
    /// Reads the journal. The index of a new store has no page.
    pub(super) fn open(store: &PieceStore) -> Result<(Self, PageIndex), Error> {
        let mut pages = HashMap::new();
        let mut unread = Vec::new();
        let head = read(store, |piece| {
            unread.extend_from_slice(piece);
            let mut rest = &unread[..];
            // The last record may continue in the next piece.
            while let Ok((record, after)) = binary::decode_prefix(rest) {
                replay(&mut pages, &record);
                rest = after;
            }
            unread.drain(..unread.len() - rest.len());
        })?;
        if !unread.is_empty() || head.is_some() && !pages.values().any(|(lower_bound, _)| lower_bound.is_empty()) {
            return Err(corrupt("it is incomplete"));
        }
        let mut index = PageIndex::default();
        pages.into_values().for_each(|(lower_bound, entry)| index.insert(lower_bound, entry));
        Ok((Self { head: head.unwrap_or_default(), ..Self::default() }, index))
    }

    pub(super) fn verify(store: &PieceStore) -> Result<(), Error> {
        read(store, |_| ()).map(drop)
    }

    pub(super) fn append(&mut self, record: &JournalRecord<'_>) {
        postcard::serialize_with_flavor(record, &mut self.buffer).expect("plain data is always serialized");
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Writes the buffered records to sled. It must precede every flush of sled, or pages and index would disagree.
    pub(super) fn write(&mut self, store: &PieceStore, index: &PageIndex) -> Result<(), Error> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if let Some(obsolete) = self.renew(index) {
            (obsolete.first..obsolete.next).try_for_each(|number| store.remove(PieceKey::Journal(number)))?;
            self.head.first = obsolete.next;
            self.head.checksum = self.head.checksum.wrapping_sub(obsolete.checksum);
            self.head.weight -= obsolete.weight;
        }
        for piece in std::mem::take(&mut self.buffer).chunks(PIECE_BYTES_MAX) {
            store.put(PieceKey::Journal(self.head.next), piece.into())?;
            self.head.push(piece);
            self.pinned_bytes = self.head.weight.min(self.pinned_bytes + piece.len());
        }
        let head = postcard::to_vec(&self.head).expect("plain data is always serialized");
        store.put(PieceKey::JournalHead, framed::seal(MAGIC, VERSION, &head).into())
    }

    /// About the most that the next [`Self::write`] stores, with its step of a renewal.
    pub(super) fn next_write_bytes(&self) -> usize {
        self.buffer.len() + self.buffer.len().max(RENEWAL_STEP_BYTES_MIN)
    }

    /// Runs a step of a renewal, if one is due. After its last step, returns the pieces that it has replaced.
    fn renew(&mut self, index: &PageIndex) -> Option<JournalHead> {
        let needed = index.page_count() * PAGE_RECORD_BYTES + index.bound_bytes + index.pending_bytes;
        let is_due = self.head.weight > 2 * needed + OBSOLETE_BYTES_MIN;
        let started = is_due.then(|| Renewal { obsolete: self.head, next_bound: Bytes::new() });
        let Renewal { obsolete, next_bound } = self.renewal.take().or(started)?;
        let buffer_max = self.next_write_bytes();
        for (lower_bound, IndexEntry { page, pending }) in index.starting_at(Included(&next_bound)) {
            if self.buffer.len() >= buffer_max {
                self.renewal = Some(Renewal { obsolete, next_bound: lower_bound.clone() });
                return None;
            }
            self.append(&JournalRecord::Page { meta: page.meta, lower_bound });
            if pending.count > 0 {
                self.append(&JournalRecord::writes(page.meta.number, pending));
            }
        }
        Some(obsolete)
    }
}
