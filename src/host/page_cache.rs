//! Page cache hints, and reads that must not wait. Only Linux has the hints, and reports what is cached.
//!
//! A hint changes neither what is read nor what is durable, so errors are ignored.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use super::io_fault;

thread_local! {
    /// Set during [`without_waiting`]: whether a read has failed because it would have waited.
    static HAS_MISSED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Runs `read` so that [`read_exact_at`] and [`check_may_wait`] fail instead of waiting. Returns `None` if one did. The
/// caller then repeats `read` on a blocking thread, so it must change nothing but caches.
pub(crate) fn without_waiting<T>(read: impl FnOnce() -> T) -> Option<T> {
    /// Also restores the thread's mode after a panic.
    struct ModeGuard(Option<bool>);
    impl Drop for ModeGuard {
        fn drop(&mut self) {
            HAS_MISSED.set(self.0);
        }
    }
    let _guard = ModeGuard(HAS_MISSED.replace(Some(false)));
    let result = read();
    (HAS_MISSED.get() == Some(false)).then_some(result)
}

/// Fails during [`without_waiting`]. Call it before a read that may wait.
pub(crate) fn check_may_wait() -> io::Result<()> {
    if HAS_MISSED.get().is_none() {
        return Ok(());
    }
    HAS_MISSED.set(Some(true));
    Err(io::ErrorKind::WouldBlock.into())
}

/// Fills `into` from a file. During [`without_waiting`], fails unless the kernel confirms that the bytes are cached.
pub(crate) fn read_exact_at(file: &File, into: &mut [u8], offset: u64) -> io::Result<()> {
    if HAS_MISSED.get().is_none() {
        io_fault::read_exact_at(file, into, offset)
    } else if read_cached(file, into, offset) {
        Ok(())
    } else {
        check_may_wait()
    }
}

/// Returns whether `into` was filled without waiting. Any error is a miss: overlayfs, for example, refuses the flag.
/// The blocking read that follows reports real errors.
fn read_cached(file: &File, into: &mut [u8], offset: u64) -> bool {
    // A simulated run must not depend on the host's file system or page cache.
    if super::is_simulated() {
        return io_fault::read_exact_at(file, into, offset).is_ok();
    }
    #[cfg(target_os = "linux")]
    {
        use rustix::io::{ReadWriteFlags, preadv2};
        let len = into.len();
        preadv2(file, &mut [io::IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT) == Ok(len)
    }
    #[cfg(not(target_os = "linux"))]
    false
}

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

/// Starts reading a non-empty range from the disk. Returns whether its first byte may not be cached.
#[cfg(target_os = "linux")]
pub(crate) fn read_ahead(file: &File, bytes: Range<u64>) -> bool {
    // The hint comes first, so that the disk gets one request for all bytes.
    let len = std::num::NonZeroU64::new(bytes.end.saturating_sub(bytes.start));
    let _ = rustix::fs::fadvise(file, bytes.start, len, rustix::fs::Advice::WillNeed);
    !read_cached(file, &mut [0], bytes.start)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_miss_discards_the_result_even_if_its_error_was_ignored_and_the_mode_ends_with_a_panic() {
        assert_eq!(without_waiting(|| check_may_wait().is_ok()), None);
        assert_eq!(without_waiting(|| 7), Some(7));
        std::panic::catch_unwind(|| without_waiting::<()>(|| panic!("for the test"))).unwrap_err();
        check_may_wait().unwrap();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_that_refuses_nowait_is_read_only_where_waiting_is_allowed() {
        // procfs refuses the flag, like overlayfs.
        let file = File::open("/proc/self/status").unwrap();
        let mut bytes = [0; 5];
        assert!(without_waiting(|| read_exact_at(&file, &mut bytes, 0)).is_none());
        assert!(read_ahead(&file, 0..5));
        read_exact_at(&file, &mut bytes, 0).unwrap();
        assert_eq!(&bytes, b"Name:");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn cached_bytes_are_read_without_waiting_and_a_partial_read_never_succeeds() {
        use std::os::unix::fs::FileExt as _;
        let file = tempfile::tempfile().unwrap();
        let mut bytes = [0; 3];
        file.write_all_at(b"abcd", 0).unwrap();
        let flag = rustix::io::ReadWriteFlags::NOWAIT;
        let has_nowait = rustix::io::preadv2(&file, &mut [io::IoSliceMut::new(&mut [0])], 0, flag).is_ok();
        let read = without_waiting(|| read_exact_at(&file, &mut bytes, 1)).transpose().unwrap();
        assert_eq!(read.map(|()| bytes), has_nowait.then_some(*b"bcd"));
        assert!(without_waiting(|| read_exact_at(&file, &mut bytes, 2)).is_none_or(|read| read.is_err()));
    }
}
