//! Lists the files of an audit log and reads them in pages.
//!
//! A page holds only complete lines, never a record that is still being written.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

/// The extension of audit log files.
const EXTENSION: &str = ".jsonl";

/// One file of an audit log. It is named after its first record and the id of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogFile {
    pub(super) first: u64,
    pub(super) log: u64,
    /// The length of the file's complete lines.
    pub(super) bytes: u64,
}

impl LogFile {
    pub(super) fn path(&self, folder: &Path) -> PathBuf {
        folder.join(format!("{:020}-{:016x}{EXTENSION}", self.first, self.log))
    }

    /// Parses a file name; `None` for other files.
    fn from_name(name: &str, bytes: u64) -> Option<Self> {
        let (first, log) = name.strip_suffix(EXTENSION)?.split_once('-')?;
        let part = Self { first: first.parse().ok()?, log: u64::from_str_radix(log, 16).ok()?, bytes };
        (part.path(Path::new("")).to_str() == Some(name)).then_some(part)
    }
}

/// Whether a path is named like a file of an audit log.
#[must_use]
pub fn is_log(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(|name| LogFile::from_name(name, 0).is_some())
}

/// The files of a folder, oldest first.
pub(super) fn list(folder: &Path) -> io::Result<Vec<LogFile>> {
    let mut parts = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        parts.extend(LogFile::from_name(&entry.file_name().to_string_lossy(), entry.metadata()?.len()));
    }
    parts.sort_unstable();
    Ok(parts)
}

/// A position in an audit log: a file and a byte offset in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadPosition {
    first: u64,
    offset: u64,
}

/// The position of the record after `seq`, or of the oldest record if that one was removed.
pub(super) fn position_after(folder: &Path, parts: &[LogFile], seq: u64) -> io::Result<ReadPosition> {
    let Some(part) = parts.iter().rev().find(|part| part.first <= seq.saturating_add(1)) else {
        return Ok(ReadPosition { first: parts.first().map_or(0, |part| part.first), offset: 0 });
    };
    let mut text = Vec::new();
    File::open(part.path(folder))?.take(part.bytes).read_to_end(&mut text)?;
    let skipped = usize::try_from(seq.saturating_add(1) - part.first).unwrap_or(usize::MAX);
    let ends = text.iter().enumerate().filter(|(_, byte)| **byte == b'\n').map(|(at, _)| at as u64 + 1);
    let offset = std::iter::once(0).chain(ends).nth(skipped).unwrap_or(part.bytes);
    Ok(ReadPosition { first: part.first, offset })
}

/// The next complete lines, about `bytes_max` unless one line is longer, and the position after them. Empty at the end
/// of the log.
pub(super) fn page(
    folder: &Path,
    parts: &[LogFile],
    from: ReadPosition,
    bytes_max: usize,
) -> io::Result<(Vec<u8>, ReadPosition)> {
    if parts.first().is_some_and(|oldest| oldest.first > from.first) {
        return Err(io::Error::other(
            "the oldest records were removed during the read; start again from the beginning",
        ));
    }
    let rest = parts.iter().filter(|part| part.first >= from.first);
    let at = |part: &LogFile| if part.first == from.first { from.offset } else { 0 };
    let Some(part) = rest.into_iter().find(|part| at(part) < part.bytes) else { return Ok((Vec::new(), from)) };
    let mut file = File::open(part.path(folder))?;
    let offset = at(part);
    file.seek(SeekFrom::Start(offset))?;
    let mut file = file.take(part.bytes - offset);
    let mut text = Vec::new();
    let mut wanted = bytes_max as u64;
    loop {
        let read = (&mut file).take(wanted).read_to_end(&mut text)?;
        let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        if whole > 0 || read == 0 {
            text.truncate(whole);
            let offset = if whole == 0 { part.bytes } else { offset + whole as u64 };
            return Ok((text, ReadPosition { first: part.first, offset }));
        }
        wanted = wanted.saturating_mul(2);
    }
}
