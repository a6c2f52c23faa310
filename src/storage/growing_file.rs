//! A file that one thread reads while another still writes it, so that a snapshot is loaded during its transfer.
//!
//! The file is the buffer: the writer never waits for the reader, and memory use is constant. The reader sees the end
//! of the file only after the writer has completed it. If the writer is dropped before that, the next read fails.

use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::encryption::DataFile;

/// One block of an encrypted file, which is decrypted as a whole.
const READ_BUFFER_BYTES: usize = 64 * 1024;

#[derive(Default)]
struct WriteProgress {
    progress: Mutex<Progress>,
    changed: Condvar,
}

#[derive(Default)]
struct Progress {
    /// The file being written; `None` until its first bytes are available.
    file: Option<Arc<DataFile>>,
    /// The length of the part that no longer changes.
    bytes: u64,
    is_complete: bool,
    is_aborted: bool,
}

impl WriteProgress {
    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
        self.changed.notify_all();
    }
}

/// The writer's side. Dropping it before [`Self::complete`] aborts the reader.
pub struct GrowingFile(Arc<WriteProgress>);

/// The reader's side. A read blocks until there are more bytes.
pub(crate) struct GrowingFileReader {
    shared: Arc<WriteProgress>,
    at: u64,
}

/// Aborts the reader when it is dropped, even if the file is complete.
pub(crate) struct AbortGuard(Arc<WriteProgress>);

impl GrowingFile {
    /// Returns both sides of a file that has no bytes yet.
    pub(crate) fn pair() -> (Self, BufReader<GrowingFileReader>) {
        let shared = Arc::<WriteProgress>::default();
        (Self(Arc::clone(&shared)), BufReader::with_capacity(READ_BUFFER_BYTES, GrowingFileReader { shared, at: 0 }))
    }

    /// Lets the reader read the first `bytes` of the file. Every call must give the same file.
    pub(crate) fn extend_to(&self, file: &Arc<DataFile>, bytes: u64) {
        self.0.update(|progress| {
            progress.file.get_or_insert_with(|| Arc::clone(file));
            progress.bytes = bytes;
        });
    }

    /// Lets the reader see the end of the file.
    pub(crate) fn complete(self) {
        self.0.update(|progress| progress.is_complete = true);
    }

    pub(crate) fn abort_guard(&self) -> AbortGuard {
        AbortGuard(Arc::clone(&self.0))
    }
}

impl Drop for GrowingFile {
    fn drop(&mut self) {
        self.0.update(|progress| progress.is_aborted |= !progress.is_complete);
    }
}

impl Drop for AbortGuard {
    fn drop(&mut self) {
        self.0.update(|progress| progress.is_aborted = true);
    }
}

impl Read for GrowingFileReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut progress = self.shared.progress.lock();
        while progress.bytes <= self.at && !progress.is_complete && !progress.is_aborted {
            self.shared.changed.wait(&mut progress);
        }
        if progress.is_aborted {
            return Err(io::Error::other("the transfer was aborted"));
        }
        let available = usize::try_from(progress.bytes.saturating_sub(self.at)).unwrap_or(usize::MAX).min(out.len());
        let Some(file) = progress.file.clone().filter(|_| available > 0) else { return Ok(0) };
        drop(progress);
        match file.read_at(&mut out[..available], self.at)? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file was truncated during its transfer")),
            read => {
                self.at += read as u64;
                Ok(read)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::{self, Keyring};

    fn file_in(dir: &tempfile::TempDir, bytes: &[u8]) -> Arc<DataFile> {
        let file = DataFile::create(&dir.path().join("file")).unwrap();
        file.write_all_at(bytes, 0).unwrap();
        Arc::new(file)
    }

    #[test]
    fn the_reader_follows_the_writer_to_the_end_with_and_without_encryption() {
        let bytes: Vec<u8> = (0..300_000).map(|at| (at % 251) as u8).collect();
        for is_encrypted in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            if is_encrypted {
                encryption::unlock(dir.path(), Keyring::ephemeral());
            }
            let file = file_in(&dir, &[]);
            let (growing, mut reader) = GrowingFile::pair();
            let reading = std::thread::spawn(move || {
                let mut read = Vec::new();
                reader.read_to_end(&mut read).map(|_| read)
            });
            let mut end = 0;
            for part in bytes.chunks(7_001) {
                file.write_all_at(part, end).unwrap();
                end += part.len() as u64;
                growing.extend_to(&file, end);
            }
            growing.complete();
            assert!(reading.join().unwrap().unwrap() == bytes);
        }
    }

    #[test]
    fn the_reader_gets_an_error_instead_of_eof_if_the_writer_is_dropped_early() {
        let dir = tempfile::tempdir().unwrap();
        let (growing, mut reader) = GrowingFile::pair();
        growing.extend_to(&file_in(&dir, b"announced, and more"), 9);
        let mut read = [0; 64];
        assert_eq!(reader.read(&mut read).unwrap(), 9);
        let waiting = std::thread::spawn(move || reader.read(&mut read));
        drop(growing);
        assert_eq!(waiting.join().unwrap().unwrap_err().to_string(), "the transfer was aborted");
    }

    #[test]
    fn dropping_the_abort_guard_fails_the_reader_even_if_the_file_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (growing, mut reader) = GrowingFile::pair();
        let guard = growing.abort_guard();
        growing.extend_to(&file_in(&dir, b"all"), 3);
        growing.complete();
        drop(guard);
        assert!(reader.read(&mut [0; 3]).is_err());
    }
}
