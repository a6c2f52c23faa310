//! The classes of disk errors, and reads that continue past a bad sector.
//!
//! - **No space:** the work waits, or is rejected.
//! - **Unreadable:** the same as a wrong checksum. The code that reads reports it as corruption, because a failed write
//!   or fsync has the same error code.
//! - Any other failure of a write or an fsync is fatal.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rustix::io::Errno;

/// The page cache reads in this unit, so one bad sector fails all of it.
const PAGE_BYTES: u64 = 4096;

/// Replaces unreadable bytes. Zeros would look like the torn end of a log.
const FILL: u8 = 0xFF;

pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge)
}

/// Whether a read has failed because the disk can't return the data.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Fails if a simulation has put a bad sector into these bytes.
pub(crate) fn check_sectors(file: &File, offset: u64, len: usize) -> io::Result<()> {
    let is_bad = super::simulated_disk().is_some_and(|disk| disk.is_unreadable(file, offset..offset + len as u64));
    if is_bad { Err(Errno::IO.into()) } else { Ok(()) }
}

pub(crate) fn read_exact_at(file: &File, into: &mut [u8], offset: u64) -> io::Result<()> {
    check_sectors(file, offset, into.len()).and_then(|()| file.read_exact_at(into, offset))
}

/// Repeats an unreadable read once. For data whose loss replaces the member, which a passing error must not do.
pub(crate) fn with_retry<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    read().or_else(|error| if is_unreadable(&error) { read() } else { Err(error) })
}

/// Like `read_exact_at`, but fills in the unreadable pages. Returns whether all pages were readable. The contents must
/// have their own checksums.
pub(crate) fn read_past_bad_sectors(file: &File, mut into: &mut [u8], mut offset: u64) -> io::Result<bool> {
    let read = |into: &mut [u8], offset| match read_exact_at(file, into, offset) {
        Err(error) if is_unreadable(&error) => Ok(false),
        result => result.map(|()| true),
    };
    if read(into, offset)? {
        return Ok(true);
    }
    let mut is_readable = true;
    while !into.is_empty() {
        let (page, rest) = into.split_at_mut(into.len().min((PAGE_BYTES - offset % PAGE_BYTES) as usize));
        if !read(page, offset)? {
            page.fill(FILL);
            is_readable = false;
        }
        offset += page.len() as u64;
        into = rest;
    }
    Ok(is_readable)
}
