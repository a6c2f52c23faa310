//! Takes what is synced of the log out of the page cache: its newest entries are in the node's own memory, and older ones are read
//! only at a start, or for who is far behind. The next appends get the same memory, which costs less than fresh memory does, in a
//! virtual machine a third; and the state, which requests wait for, is not pushed out.
//!
//! Guarantees: a hint, which changes no byte and fails nothing; no file stays open for it. Leaves out: what is read later.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::scan;
use crate::host::page_cache;

/// So many bytes are released at a time: the writer of the log does it between two syncs.
pub(super) const STEP_BYTES: u64 = 4 * 1024 * 1024;

/// How far the log in a directory is released, in the stream of all chunks.
#[derive(Debug)]
pub(super) struct Released {
    dir: PathBuf,
    end: AtomicU64,
}

impl Released {
    /// Begins at `end`: what a start has read before it is about to be applied.
    pub(super) fn new(dir: &Path, end: u64) -> Self {
        Self { dir: dir.to_owned(), end: end.into() }
    }

    /// The log is on the disk up to `synced`.
    pub(super) fn advance(&self, synced: u64) {
        let before = self.end.load(Ordering::Relaxed);
        if synced < before + STEP_BYTES {
            return;
        }
        self.end.store(synced, Ordering::Relaxed);
        for chunk in scan::list(&self.dir).unwrap_or_default().iter().rev() {
            page_cache::release(&chunk.path, synced.saturating_sub(chunk.start));
            if chunk.start <= before {
                return;
            }
        }
    }
}
