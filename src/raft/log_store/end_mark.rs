//! The end mark: a small file next to the chunks that records how much of the log was fsynced.
//!
//! It detects a log that has lost its end, by truncation at a record boundary or by a missing chunk. A node with such a
//! log would vote and lead without entries that it had acknowledged, and the leader would never resend them.
//!
//! The mark is overwritten after each fsync of the log, and is not fsynced itself. It never exceeds what was synced, so
//! an older or missing mark is still correct. A failure to read or write it is logged and ignored.
//!
//! It cannot detect a loss that includes the mark, or a whole directory that was reverted to an earlier copy.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::codec::framed::{self, FrameError};

/// The file name in the log's directory.
const NAME: &str = crate::host::data_files::LOG_END.name;

const MAGIC: [u8; 4] = *b"QEND";
const VERSION: u8 = 1;

/// The file's length: one framed `u64`.
const BYTES: u64 = 17;

/// The open file.
#[derive(Debug)]
pub(super) struct EndMark {
    file: File,
    end: AtomicU64,
}

impl EndMark {
    /// Reads the mark in `dir`, an offset in the stream of all chunks. Returns 0 if it is missing or unreadable.
    pub(super) fn read(dir: &Path) -> u64 {
        let path = dir.join(NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return 0,
            Err(error) => {
                warn_unreadable(&path, &error);
                return 0;
            }
        };
        // The machine crashed just after the file was created.
        if bytes.is_empty() {
            return 0;
        }
        match framed::open(MAGIC, VERSION, &bytes).and_then(|(_, body)| body.try_into().map_err(|_| FrameError::Body)) {
            Ok(end) => u64::from_le_bytes(end),
            Err(error) => {
                warn_unreadable(&path, &error);
                0
            }
        }
    }

    /// Opens the mark for writing, once the log is known to reach it. Returns `None` if it can't be written.
    pub(super) fn open(dir: &Path) -> Option<Self> {
        let path = dir.join(NAME);
        let open = || -> io::Result<File> {
            let file = File::options().create(true).truncate(false).write(true).open(&path)?;
            // Trailing bytes would keep a mark unreadable forever, because it is overwritten in place.
            if file.metadata()?.len() > BYTES {
                file.set_len(BYTES)?;
            }
            Ok(file)
        };
        match open() {
            Ok(file) => Some(Self { file, end: AtomicU64::new(0) }),
            Err(error) => {
                warn_unreadable(&path, &error);
                None
            }
        }
    }

    /// Records that the log is fsynced up to `end`.
    pub(super) fn advance(&self, end: u64) {
        if self.end.fetch_max(end, Ordering::Relaxed) >= end {
            return;
        }
        let written = self.file.write_all_at(&framed::seal(MAGIC, VERSION, &end.to_le_bytes()), 0);
        if let Err(error) = written {
            // `u64::MAX` disables further writes of the mark, so the warning is logged only once.
            self.end.store(u64::MAX, Ordering::Relaxed);
            tracing::warn!(%error, "can't write the end mark of the Raft log; a loss of later entries will not be detected");
        }
    }
}

fn warn_unreadable(path: &Path, error: &dyn std::fmt::Display) {
    tracing::warn!(file = %path.display(), %error, "ignoring the unreadable end mark of the Raft log");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_format_is_stable_and_a_corrupt_mark_reads_as_zero() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(EndMark::read(dir.path()), 0);
        let mark = EndMark::open(dir.path()).unwrap();
        assert_eq!(EndMark::read(dir.path()), 0);
        mark.advance(0x0102_0304);
        mark.advance(7);
        let path = dir.path().join(NAME);
        let bytes = fs::read(&path).unwrap();
        assert_eq!(bytes[..13], *b"QEND\x01\x04\x03\x02\x01\0\0\0\0");
        assert_eq!((bytes.len() as u64, EndMark::read(dir.path())), (BYTES, 0x0102_0304));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bad).unwrap();
            assert_eq!(EndMark::read(dir.path()), 0, "bit {bit}");
        }
    }

    #[test]
    fn a_mark_with_trailing_bytes_is_repaired_and_an_unusable_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        EndMark::open(dir.path()).unwrap().advance(7);
        let path = dir.path().join(NAME);
        let whole = fs::read(&path).unwrap();
        fs::write(&path, [&whole[..], b"more"].concat()).unwrap();
        assert_eq!(EndMark::read(dir.path()), 0);
        EndMark::open(dir.path()).unwrap().advance(9);
        assert_eq!(EndMark::read(dir.path()), 9);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(EndMark::read(dir.path()), 0);
        assert!(EndMark::open(dir.path()).is_none());
    }
}
