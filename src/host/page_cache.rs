//! Page cache hints for Linux; no-ops on other systems.
//!
//! A hint changes neither what is read nor what is durable, so errors are ignored.

use std::fs::File;
use std::ops::Range;

/// Has the disk begin with bytes that were just written, so that it works while the writer does, and a sync finds little left.
pub(crate) fn write_back(file: &File, bytes: Range<u64>) {
    // Linux begins to write such pages, and keeps those that are not written at once; no safe call does only the first.
    #[cfg(target_os = "linux")]
    if let Some(len) = std::num::NonZeroU64::new(bytes.end.saturating_sub(bytes.start)) {
        let _ = rustix::fs::fadvise(file, bytes.start, Some(len), rustix::fs::Advice::DontNeed);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, bytes);
}
