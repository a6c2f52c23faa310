//! Reads the self-contained form of a snapshot in parts, for a transfer to another member.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;

use super::SnapshotHandle;
use crate::encryption::DataFile;
use crate::replica::fingerprint::header_sha256;
use crate::state::snapshot::{self, SnapshotError};

/// An export that marks its snapshot if that turns out to be corrupt.
struct CheckedExport(Box<dyn Read + Send>, SnapshotHandle);

impl Read for CheckedExport {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).inspect_err(|error| {
            if error.get_ref().and_then(|inner| inner.downcast_ref()).is_some_and(SnapshotError::is_damage) {
                self.1.mark_corrupt(error);
            }
        })
    }
}

impl SnapshotHandle {
    /// Opens the self-contained form. Blocks on the disk.
    pub(crate) fn export(&self) -> io::Result<Box<dyn Read + Send>> {
        self.check_has_values().map_err(io::Error::other)?;
        Ok(Box::new(CheckedExport(snapshot::export(self.path())?, self.clone())))
    }

    /// What the referenced values take in the export, by estimate. The first call blocks on the disk.
    pub(super) fn estimated_value_bytes(&self) -> Option<u64> {
        *self.0.estimated_value_bytes.get_or_init(|| snapshot::export_bytes_estimate(self.path()))
    }

    /// The length and SHA-256 that a transfer announces. A shared snapshot has an estimate and a
    /// fingerprint of its header, so that its values are read only once. A full one from before a restart is read here.
    pub(crate) fn announcement(&self) -> Result<(u64, [u8; 32]), SnapshotError> {
        if !self.is_shared() {
            return self.export_digest();
        }
        self.check_has_values()?;
        let estimated = || self.estimated_value_bytes().map_or(self.data_bytes(), |values| values + self.file_bytes());
        Ok((self.0.exported_bytes.get().copied().unwrap_or_else(estimated), header_sha256(self.meta())))
    }

    /// The length and SHA-256 of the self-contained form. For a shared snapshot, the first call reads all values.
    pub(crate) fn export_digest(&self) -> Result<(u64, [u8; 32]), SnapshotError> {
        let Some(folder) = &self.0.folder else { return Ok((self.file_bytes(), self.sha256()?)) };
        self.check_has_values()?;
        // Locked throughout, so that concurrent transfers share one pass.
        let mut digest = folder.export_digest.lock();
        if let Some(digest) = *digest {
            return Ok(digest);
        }
        let summary = snapshot::export_summary(self.path()).inspect_err(|error| {
            if error.is_damage() {
                self.mark_corrupt(error);
            }
        })?;
        self.0.exported_bytes.get_or_init(|| summary.file_bytes);
        Ok(*digest.insert((summary.file_bytes, summary.sha256)))
    }
}

/// Reads the self-contained form of a snapshot at any offset, and holds the snapshot. A shared snapshot's export is a
/// stream, so going back before the parts in transit reads it again from its start.
pub(crate) struct ExportReader {
    snapshot: SnapshotHandle,
    source: ExportSource,
    /// The parts of a stream that the receiver may not have yet, in order and with their offsets.
    recent: VecDeque<(u64, Bytes)>,
}

enum ExportSource {
    File(DataFile),
    /// The stream with its offset; `None` before the first read and after an error.
    Stream(Option<(Box<dyn Read + Send>, u64)>),
}

impl ExportReader {
    /// Blocks on the disk.
    pub(crate) fn open(snapshot: SnapshotHandle) -> io::Result<Self> {
        let source = match snapshot.is_shared() {
            true => ExportSource::Stream(None),
            false => ExportSource::File(DataFile::open(snapshot.path())?),
        };
        Ok(Self { snapshot, source, recent: VecDeque::new() })
    }

    /// Reads `len` bytes, which must exist in a full snapshot. It returns fewer at the end of a stream, and may do so
    /// for a part that was read before. The parts after the bytes that the receiver has `stored` stay in memory. Blocks
    /// on the disk.
    pub(crate) fn part(&mut self, offset: u64, len: usize, stored: u64) -> io::Result<Bytes> {
        self.recent.retain(|(start, part)| *start + part.len() as u64 > stored);
        let contains = |(start, part): &&(u64, Bytes)| (*start..*start + part.len() as u64).contains(&offset);
        if let Some((start, part)) = self.recent.iter().find(contains) {
            let from = (offset - start) as usize;
            return Ok(part.slice(from..part.len().min(from + len)));
        }
        let open = match &mut self.source {
            ExportSource::File(file) => {
                let mut part = vec![0; len];
                return file.read_exact_at(&mut part, offset).map(|()| part.into());
            }
            ExportSource::Stream(open) => open,
        };
        let (mut stream, at) = match open.take().filter(|(_, at)| *at <= offset) {
            Some(open) => open,
            None => {
                self.recent.clear();
                (self.snapshot.export()?, 0)
            }
        };
        let skipped = io::copy(&mut stream.by_ref().take(offset - at), &mut io::sink())?;
        let mut part = Vec::with_capacity(len);
        let end = at + skipped + stream.by_ref().take(len as u64).read_to_end(&mut part)? as u64;
        if part.len() < len {
            self.snapshot.0.exported_bytes.get_or_init(|| end);
        }
        *open = Some((stream, end));
        if part.is_empty() {
            return Ok(Bytes::new());
        }
        let part = Bytes::from(part);
        self.recent.push_back((offset, part.clone()));
        Ok(part)
    }
}
