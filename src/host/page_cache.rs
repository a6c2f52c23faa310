//! Page cache hints for Linux; no-ops on other systems.
//!
//! A hint changes neither what is read nor what is durable, so errors are ignored.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

/// Starts writeback of bytes that were just written, so that the disk works in parallel and a later fsync is short.
pub(crate) fn write_back(file: &File, bytes: Range<u64>) {
    // `DontNeed` starts writeback of dirty pages, and evicts only those that are already clean. No safe API starts
    // writeback without evicting.
    #[cfg(target_os = "linux")]
    if let Some(len) = std::num::NonZeroU64::new(bytes.end.saturating_sub(bytes.start)) {
        let _ = rustix::fs::fadvise(file, bytes.start, Some(len), rustix::fs::Advice::DontNeed);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, bytes);
}

/// Starts reading a non-empty range from the disk. Returns whether its first byte was not cached.
#[cfg(target_os = "linux")]
pub(crate) fn read_ahead(file: &File, bytes: Range<u64>) -> bool {
    use rustix::io::{Errno, ReadWriteFlags, preadv2};
    // The hint comes first, so that the disk gets one request for all bytes.
    let len = std::num::NonZeroU64::new(bytes.end.saturating_sub(bytes.start));
    let _ = rustix::fs::fadvise(file, bytes.start, len, rustix::fs::Advice::WillNeed);
    preadv2(file, &mut [std::io::IoSliceMut::new(&mut [0])], bytes.start, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn read_ahead(_: &File, _: Range<u64>) -> bool {
    false
}

/// Drops the cached pages of a file, or of the files in a directory, so that the next read comes from the disk.
pub(crate) fn evict(path: &Path) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().for_each(|entry| forget_file(&entry.path())),
        Err(_) => forget_file(path),
    }
}

fn forget_file(path: &Path) {
    #[cfg(target_os = "linux")]
    if let Ok(file) = File::open(path) {
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = path;
}
