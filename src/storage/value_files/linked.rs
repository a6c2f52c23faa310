//! Value files that are hard links to chunks of the Raft log, so that their values are written only once.
//!
//! ```text
//! values/<number>        the chunk
//! values/<number>.heads  "QHED" | version 1 (1) | zeros (27) | a slot for each 2,048 bytes of the chunk
//! slot: head (24) | offset in the chunk (8) of the value that begins in these bytes; zeros if none does
//! ```
//!
//! A [`Location`] in such a file reads as if the header preceded the value. The chunk is only read, and only in its
//! synced part, which the log never changes or truncates. Its bytes remain until both the log and the store have
//! unlinked it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::{HEAD, ValueFiles, ValueHead, decode_head, head, none_if_missing};
use crate::host::{io_fault, page_cache};
use crate::storage::engine::Error;
use crate::storage::values::{HEAD_BYTES, LINKED_BYTES_MIN, LinkedFile, Location, LogChunk, LoggedValue, ValueOwner};

const EXTENSION: &str = "heads";
const PREAMBLE: &[u8] = b"QHED\x01";
pub(super) const SLOT_BYTES: usize = HEAD + 8;

/// A log chunk is linked only for at least this many bytes of values. Less is copied, which is fast and does not keep
/// the chunk on disk.
const LINK_BYTES_MIN: u64 = if cfg!(test) { 16 * 1024 } else { 4 * 1024 * 1024 };

/// A chunk is linked only if its garbage (all bytes other than values) is at most its size divided by this. If half
/// were garbage, compaction would copy the values out again.
const GARBAGE_DIVISOR: u64 = 3;

/// The chunk that was linked last. The next checkpoint adds its remaining values.
pub(super) struct LinkedChunk {
    pub(super) number: u64,
    chunk: PathBuf,
    /// Where its last value ends.
    end: u64,
}

/// The path of the heads file that belongs to a linked value file.
pub(super) fn heads_of(file: &Path) -> PathBuf {
    file.with_extension(EXTENSION)
}

/// The offset of a value's slot, given its offset in the chunk. No two values share a slot, because each is at least
/// [`LINKED_BYTES_MIN`] long.
pub(super) fn slot(offset: u64) -> u64 {
    (1 + offset / LINKED_BYTES_MIN as u64) * SLOT_BYTES as u64
}

/// Reads the header of the value at an offset of the chunk.
pub(super) fn read_head(heads: &File, offset: u64, into: &mut [u8]) -> io::Result<()> {
    page_cache::read_exact_at(heads, into, slot(offset))
}

/// The values that start at or after an offset of the chunk.
pub(super) fn list(heads: &File, file: u64, from: u64, limit: usize) -> io::Result<Vec<(ValueOwner, Location)>> {
    let mut slots = vec![0; heads.metadata()?.len().saturating_sub(slot(from)) as usize];
    io_fault::read_past_bad_sectors(heads, &mut slots, slot(from))?;
    let value = |slot: &[u8]| {
        let (head, offset): (&ValueHead, _) = slot.split_first_chunk()?;
        let offset = Some(u64::from_le_bytes(offset.try_into().ok()?)).filter(|offset| *offset >= from)?;
        let offset = offset.checked_sub(HEAD_BYTES)?;
        let (owner, len) = decode_head(head)?;
        Some((owner, Location { file, offset, len }))
    };
    Ok(slots.chunks(SLOT_BYTES).filter_map(value).take(limit).collect())
}

/// The number of each heads file, with the metadata of its value file if that exists.
fn with_heads(directory: &Path) -> io::Result<Vec<(u64, Option<fs::Metadata>)>> {
    let mut found = Vec::new();
    for entry in none_if_missing(fs::read_dir(directory))?.into_iter().flatten() {
        let path = entry?.path();
        if path == heads_of(&path)
            && let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok())
        {
            found.push((number, none_if_missing(path.with_extension("").metadata())?));
        }
    }
    Ok(found)
}

/// The linked files of a directory.
pub(super) fn all(directory: &Path) -> io::Result<BTreeMap<u64, LinkedFile>> {
    let mut all = BTreeMap::new();
    for (number, file) in with_heads(directory)? {
        let heads = none_if_missing(heads_of(&directory.join(number.to_string())).metadata())?;
        if let Some((file, heads)) = file.zip(heads) {
            // The store and each snapshot link both files. Only the log links the chunk alone.
            all.insert(number, LinkedFile { bytes: file.len(), is_shared: file.nlink() > heads.nlink() });
        }
    }
    Ok(all)
}

/// Removes heads files without a value file, which a crash may leave. Their numbers may be reused.
pub(super) fn remove_orphaned_heads(directory: &Path) -> io::Result<()> {
    let mut strays = with_heads(directory)?.into_iter().filter(|(_, file)| file.is_none());
    strays.try_for_each(|(number, _)| fs::remove_file(heads_of(&directory.join(number.to_string()))))
}

impl ValueFiles {
    /// See [`Values::link`](crate::storage::Values::link).
    pub(super) fn link_chunk(&self, chunk: &LogChunk, values: &[LoggedValue<'_>]) -> Result<Vec<Location>, Error> {
        let mut writing = self.writing.lock();
        let known = writing.link.take_if(|link| link.chunk == chunk.path);
        let mut end = known.as_ref().map_or(HEAD_BYTES, |link| link.end);
        let synced = chunk.synced_bytes();
        let mut taken = 0;
        for logged in values {
            // A follower may apply entries that it has not synced yet.
            if logged.offset < end || logged.end() > synced || logged.value.len() < LINKED_BYTES_MIN {
                break;
            }
            end = logged.end();
            taken += 1;
        }
        let values = &values[..taken];
        let number = if let Some(link) = known {
            link.number
        } else {
            let number = writing.next;
            let bytes = values.iter().map(|logged| logged.value.len() as u64).sum::<u64>();
            let is_worth_it = bytes >= LINK_BYTES_MIN && end - bytes <= end / GARBAGE_DIVISOR;
            if !is_worth_it {
                return Ok(Vec::new());
            }
            writing.next += 1;
            if !self.begin_link(&chunk.path, number).map_err(|source| self.error("link", number, source))? {
                return Ok(Vec::new());
            }
            number
        };
        let written = write_heads(&heads_of(&self.path(number)), number, values);
        let locations = written.map_err(|source| self.error("write the value headers of", number, source))?;
        writing.link = Some(LinkedChunk { number, chunk: chunk.path.clone(), end });
        Ok(locations)
    }

    /// Hard-links a chunk durably. Returns `false` if the chunk was purged, is on another file system, or links are not
    /// supported.
    fn begin_link(&self, chunk: &Path, number: u64) -> io::Result<bool> {
        // The chunk may have been linked before a restart. With two links in the store, each would look as if the Raft
        // log still used it, and neither would be removed.
        if chunk.metadata().is_ok_and(|chunk| chunk.nlink() > 1) {
            return Ok(false);
        }
        self.create_directory()?;
        if let Err(error) = fs::hard_link(chunk, self.path(number)) {
            tracing::debug!(chunk = %chunk.display(), %error, "can't link a chunk of the log; its values are copied");
            return Ok(false);
        }
        fs::write(heads_of(&self.path(number)), PREAMBLE)?;
        // The link count is in the inode, so the file itself must be synced too.
        File::open(self.path(number))?.sync_all()?;
        File::open(&self.directory)?.sync_all()?;
        Ok(true)
    }
}

/// Writes and syncs the slots of `values`, which must be sorted by offset.
fn write_heads(path: &Path, file: u64, values: &[LoggedValue<'_>]) -> io::Result<Vec<Location>> {
    let Some(first) = values.first().map(|first| slot(first.offset)) else { return Ok(Vec::new()) };
    let mut slots = Vec::new();
    let mut locations = Vec::with_capacity(values.len());
    for LoggedValue { owner, value, offset } in values {
        let len = u32::try_from(value.len()).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
        slots.resize((slot(*offset) - first) as usize, 0);
        slots.extend(head(owner, len, value));
        slots.extend(offset.to_le_bytes());
        locations.push(Location { file, offset: offset - HEAD_BYTES, len });
    }
    let heads = File::options().write(true).open(path)?;
    heads.write_all_at(&slots, first)?;
    heads.sync_data()?;
    Ok(locations)
}

#[cfg(test)]
mod tests;
