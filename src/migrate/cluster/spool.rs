//! Sorts changes by revision in a temporary file. etcd lists keys in key order, and a state is built in revision order.
//!
//! Only the position of each change is kept in memory. No file is created while the changes fit in the buffer.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use prost::Message as _;

use crate::encryption::DataFile;
use crate::etcd_proto::mvccpb::Event;

/// Changes are written to the file in parts of this size.
const BUFFER_BYTES: usize = 1024 * 1024;

/// A disk-backed buffer that returns changes in revision order.
pub(super) struct Spool {
    path: PathBuf,
    file: Option<DataFile>,
    /// The length of the file. `buffer` has the bytes that follow.
    written: u64,
    buffer: Vec<u8>,
    /// The revision, offset and length of each change.
    index: Vec<(i64, u64, usize)>,
}

impl Spool {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, file: None, written: 0, buffer: Vec::new(), index: Vec::new() }
    }

    pub(super) fn push(&mut self, event: &Event) -> io::Result<()> {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        self.index.push((revision, self.written + self.buffer.len() as u64, event.encoded_len()));
        event.encode(&mut self.buffer)?;
        if self.buffer.len() >= BUFFER_BYTES {
            let file = self.file.take().map_or_else(|| DataFile::create(&self.path), Ok)?;
            self.file.insert(file).write_all_at(&self.buffer, self.written)?;
            self.written += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Removes all changes, and returns them by revision. Changes of one revision keep their order.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = io::Result<Event>> + use<> {
        let Self { file, written, buffer, mut index, .. } = std::mem::replace(self, Self::new(self.path.clone()));
        index.sort_unstable();
        if file.is_some() {
            // Unlink the open file, so that closing it frees the space. If that fails, it is removed with its folder.
            let _ = std::fs::remove_file(&self.path);
        }
        index.into_iter().map(move |(_, offset, len)| {
            let Some(file) = file.as_ref().filter(|_| offset < written) else {
                return Ok(Event::decode(&buffer[(offset - written) as usize..][..len])?);
            };
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(Event::decode(&bytes[..])?)
        })
    }
}
