//! Repairs a corrupt value at its location.
//!
//! Writing in place needs no disk space and changes no record. It also repairs every hard link, in the snapshots and in
//! the log. A file with an unreadable sector is replaced by a copy first, because a part of such a sector can't be
//! written.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{PREAMBLE, SYNC_EVERY_BYTES, ValueFiles, head, linked, none_if_missing};
use crate::host::{disk_space, io_fault, page_cache};
use crate::storage::values::{HEAD_BYTES, Location, ValueOwner};

/// The name of a copy until it is complete.
const COPY: &str = "copy.tmp";

/// A copy needs this multiple of its size as free space, because the log must not run out meanwhile.
const COPY_SPACE_FACTOR: u64 = 2;

impl ValueFiles {
    pub(super) fn rewrite_value(&self, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
        let mut writing = self.writing.lock();
        writing.close(at.file);
        let written = rewrite(&self.path(at.file), owner, at, value);
        self.open.write().remove(&at.file);
        written
    }

    pub(super) fn remove_unfinished_copy(&self) -> io::Result<()> {
        none_if_missing(fs::remove_file(self.directory.join(COPY))).map(drop)
    }
}

/// Writes a value and its header into the value file at `path`.
pub(super) fn rewrite(path: &Path, owner: &ValueOwner, at: Location, value: &[u8]) -> io::Result<()> {
    if value.len() != at.len as usize {
        return Err(io::Error::other("the value does not have the length that its record gives"));
    }
    let heads = linked::heads_of(path);
    let head = head(owner, at.len, value);
    let offset = at.offset + HEAD_BYTES;
    if heads.try_exists()? {
        overwrite(&heads, linked::slot(offset), &[&head[..], &offset.to_le_bytes()].concat())?;
        overwrite(path, offset, value)
    } else {
        overwrite(path, at.offset, &[&head[..], value].concat())
    }
}

/// Creates or extends a value file and its headers with zeros, so that a value can be rewritten `at` its location.
pub(super) fn extend_to(path: &Path, at: Location) -> io::Result<()> {
    let extend = |file: &File, len: u64| if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) };
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    if file.metadata()?.len() == 0 {
        file.write_all_at(&PREAMBLE, 0)?;
        File::open(path.with_file_name("."))?.sync_all()?;
    }
    extend(&file, at.end())?;
    if let Some(heads) = none_if_missing(File::options().write(true).open(linked::heads_of(path)))? {
        return extend(&heads, linked::slot(at.offset + HEAD_BYTES) + linked::SLOT_BYTES as u64);
    }
    // A log chunk starts with the type of a record. A header that is written into it would corrupt the log.
    let mut start = [0; 4];
    io_fault::read_past_bad_sectors(&file, &mut start, 0)?;
    if matches!(start, [0, 0, 0, 1..=u8::MAX]) {
        Err(io::Error::other("its file of headers is missing"))
    } else {
        Ok(())
    }
}

/// Fails for a truncated file.
fn overwrite(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut old = vec![0; bytes.len()];
    if !io_fault::read_past_bad_sectors(&File::open(path)?, &mut old, offset)? {
        replace_by_copy(path).inspect_err(|_| drop(fs::remove_file(path.with_file_name(COPY))))?;
    } else if old == bytes {
        return Ok(());
    }
    let file = File::options().write(true).open(path)?;
    file.write_all_at(bytes, offset)?;
    file.sync_data()?;
    // The caller's check then reads the disk.
    page_cache::evict(path);
    Ok(())
}

fn replace_by_copy(path: &Path) -> io::Result<()> {
    let source = File::open(path)?;
    let mut step = Vec::new();
    let len = source.metadata()?.len();
    if disk_space(path).is_some_and(|disk| disk.size > 0 && disk.free < len * COPY_SPACE_FACTOR) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let copy = File::create(path.with_file_name(COPY))?;
    for offset in (0..len).step_by(SYNC_EVERY_BYTES as usize) {
        step.resize(SYNC_EVERY_BYTES.min(len - offset) as usize, 0);
        io_fault::read_past_bad_sectors(&source, &mut step, offset)?;
        copy.write_all_at(&step, offset)?;
        copy.sync_data()?;
    }
    fs::rename(path.with_file_name(COPY), path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
