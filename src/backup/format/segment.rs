//! The format of an archived log segment: consecutive committed entries, before compression and encryption (`seal`).
//!
//! ```text
//! magic (8) | length (4) | header frame | entries… | 00 00 00 00 | length (4) | end frame
//! entry:  length (4) | crc32c of the body (4) | body: postcard of a LogEntry
//! ```
//!
//! Numbers are little-endian. The reader returns an entry only if its checksum matches and it follows the previous
//! entry. It finishes without an error only if the file is complete. Lengths above [`ENTRY_BYTES_MAX`] are rejected.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};

use crate::codec::binary;
use crate::codec::framed::{self, FrameError};
use crate::state::LogEntry;
use crate::types::{ClusterId, LogPosition, Revision};

/// The size limit for an entry's body, in bytes. Real log entries are far smaller.
pub const ENTRY_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The size limit for the header and end frames, in bytes.
const FRAME_BYTES_MAX: usize = 1024 * 1024;

const MAGIC: [u8; 8] = *b"\x89QLG\r\n\x1a\n";
const HEADER_MAGIC: [u8; 4] = *b"QLGH";
const END_MAGIC: [u8; 4] = *b"QLGE";

/// The newest format, which is the one that is written.
pub const FORMAT_VERSION: u8 = 1;

/// The header frame of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// The cluster whose log it is.
    pub cluster: ClusterId,
    /// The entry before the first one; `None` at the start of the log.
    pub previous: Option<LogPosition>,
}

/// The revision and state hash after an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMark {
    /// The revision of the store.
    pub revision: Revision,
    /// The state hash.
    pub hash: u128,
}

/// The end frame of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentEnd {
    /// How many entries there are, at least one.
    pub entries: u64,
    /// The last of them.
    pub last: LogPosition,
    /// The state after the last entry, if the archiving node knew it.
    pub state: Option<StateMark>,
}

/// Why a segment can't be read.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// The file is not a log segment.
    #[error("this is not a Quorate log segment")]
    Foreign,
    /// The header or end frame is corrupt, or has a newer format.
    #[error("its {part}: {source}")]
    Frame {
        /// `header` or `end`.
        part: &'static str,
        /// What is wrong.
        source: FrameError,
    },
    /// An entry is corrupt, or does not follow the one before it.
    #[error("corrupt after entry {after}: {why}")]
    Damaged {
        /// The index of the last intact entry.
        after: u64,
        /// What is wrong.
        why: String,
    },
    /// It can't be read, or ends early.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Writes a segment.
pub struct SegmentWriter<W: Write> {
    out: W,
    last: Option<LogPosition>,
    entries: u64,
    body: Vec<u8>,
}

impl<W: Write> SegmentWriter<W> {
    /// Writes the magic number and the header.
    ///
    /// # Errors
    /// `out` failed.
    pub fn new(mut out: W, header: &SegmentHeader) -> io::Result<Self> {
        out.write_all(&MAGIC)?;
        write_frame(&mut out, HEADER_MAGIC, header)?;
        Ok(Self { out, last: header.previous, entries: 0, body: Vec::new() })
    }

    /// Adds the next entry.
    ///
    /// # Errors
    /// `out` failed, or the entry is not the next one: a mistake of the caller, nothing was written.
    pub fn push(&mut self, entry: &LogEntry) -> io::Result<()> {
        if !follows(self.last, entry.position) {
            return Err(io::Error::other(format!("entry {} does not follow {:?}", entry.position, self.last)));
        }
        self.body.clear();
        self.body = postcard::serialize_with_flavor(entry, std::mem::take(&mut self.body)).map_err(io::Error::other)?;
        let length = u32::try_from(self.body.len()).ok().filter(|_| self.body.len() <= ENTRY_BYTES_MAX);
        let length = length.ok_or_else(|| io::Error::other("an entry is too large for the archive"))?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&crc32c::crc32c(&self.body).to_le_bytes())?;
        self.out.write_all(&self.body)?;
        self.last = Some(entry.position);
        self.entries += 1;
        Ok(())
    }

    /// Writes the end frame. The segment must have at least one entry.
    ///
    /// # Errors
    /// `out` failed, or there is no entry.
    pub fn finish(mut self, state: Option<StateMark>) -> io::Result<(SegmentEnd, W)> {
        let last = self.last.filter(|_| self.entries > 0);
        let last = last.ok_or_else(|| io::Error::other("a segment without an entry"))?;
        let end = SegmentEnd { entries: self.entries, last, state };
        self.out.write_all(&0_u32.to_le_bytes())?;
        write_frame(&mut self.out, END_MAGIC, &end)?;
        Ok((end, self.out))
    }
}

/// Whether `next` can directly follow `last` in a Raft log.
fn follows(last: Option<LogPosition>, next: LogPosition) -> bool {
    match last {
        None => next.index.get() == 0,
        Some(last) => next.index == last.index.next() && (next.term, next.leader) >= (last.term, last.leader),
    }
}

fn write_frame(out: &mut impl Write, magic: [u8; 4], body: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_vec(body).map_err(io::Error::other)?;
    let frame = framed::seal(magic, FORMAT_VERSION, &body);
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&frame)
}

/// Reads a segment, entry by entry.
#[derive(Debug)]
pub struct SegmentReader<R: Read> {
    input: R,
    header: SegmentHeader,
    last: Option<LogPosition>,
    entries: u64,
    end: Option<SegmentEnd>,
}

impl<R: Read> SegmentReader<R> {
    /// Reads the magic number and the header.
    ///
    /// # Errors
    /// [`SegmentError`].
    pub fn new(mut input: R) -> Result<Self, SegmentError> {
        let mut magic = [0; 8];
        input.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(SegmentError::Foreign);
        }
        let header: SegmentHeader = read_frame(&mut input, HEADER_MAGIC, "header")?;
        Ok(Self { input, last: header.previous, header, entries: 0, end: None })
    }

    /// The header frame.
    #[must_use]
    pub fn header(&self) -> &SegmentHeader {
        &self.header
    }

    /// The end frame, once all entries were read.
    #[must_use]
    pub fn end(&self) -> Option<&SegmentEnd> {
        self.end.as_ref()
    }

    /// The next entry. Returns `None` after the last one, and only if the segment is complete.
    ///
    /// # Errors
    /// [`SegmentError`].
    pub fn next_entry(&mut self) -> Result<Option<LogEntry>, SegmentError> {
        if self.end.is_some() {
            return Ok(None);
        }
        let length = read_u32(&mut self.input)?;
        if length == 0 {
            self.finish()?;
            return Ok(None);
        }
        let length = length as usize;
        if length > ENTRY_BYTES_MAX {
            return Err(self.corrupt(format!("a length of {length} bytes")));
        }
        let sum = read_u32(&mut self.input)?;
        let body = read_bytes(&mut self.input, length)?;
        if crc32c::crc32c(&body) != sum {
            return Err(self.corrupt("the checksum does not match".into()));
        }
        let entry: LogEntry = binary::decode(&body).map_err(|error| self.corrupt(error.to_string()))?;
        if !follows(self.last, entry.position) {
            return Err(self.corrupt(format!("entry {} does not follow", entry.position)));
        }
        self.last = Some(entry.position);
        self.entries += 1;
        Ok(Some(entry))
    }

    fn finish(&mut self) -> Result<(), SegmentError> {
        let end: SegmentEnd = read_frame(&mut self.input, END_MAGIC, "end")?;
        if (end.entries, Some(end.last)) != (self.entries, self.last) || self.entries == 0 {
            return Err(self.corrupt("the end frame does not match the entries".into()));
        }
        if self.input.read(&mut [0])? != 0 {
            return Err(self.corrupt("there is data after the end frame".into()));
        }
        self.end = Some(end);
        Ok(())
    }

    fn corrupt(&self, why: String) -> SegmentError {
        SegmentError::Damaged { after: self.last.map_or(0, |last| last.index.get()), why }
    }
}

fn read_u32(input: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

/// Reads `length` bytes. Does not allocate them up front, because the length may be corrupt.
fn read_bytes(input: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.by_ref().take(length as u64).read_to_end(&mut bytes)?;
    if bytes.len() == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn read_frame<T: for<'a> Deserialize<'a>>(
    input: &mut impl Read,
    magic: [u8; 4],
    part: &'static str,
) -> Result<T, SegmentError> {
    let wrong = |source| SegmentError::Frame { part, source };
    let length = read_u32(input)? as usize;
    if length > FRAME_BYTES_MAX {
        return Err(wrong(FrameError::Checksum));
    }
    let frame = read_bytes(input, length)?;
    let (_, body) = framed::open(magic, FORMAT_VERSION, &frame).map_err(wrong)?;
    binary::decode(body).map_err(|_| wrong(FrameError::Body))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::{Batch, LogContent};
    use crate::types::{LogIndex, NodeId, Term};

    fn position(index: u64) -> LogPosition {
        LogPosition { term: Term::new(2), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    fn header() -> SegmentHeader {
        SegmentHeader { cluster: ClusterId::new(7), previous: Some(position(9)) }
    }

    fn entries() -> Vec<LogEntry> {
        let contents = [
            LogContent::Blank,
            LogContent::Membership(Bytes::from_static(b"members")),
            LogContent::Commands(Batch::new(&[])),
        ];
        (10..).zip(contents).map(|(index, content)| LogEntry { position: position(index), content }).collect()
    }

    fn mark() -> StateMark {
        StateMark { revision: Revision::new(5), hash: u128::MAX - 2 }
    }

    fn written(entries: &[LogEntry]) -> Vec<u8> {
        let mut writer = SegmentWriter::new(Vec::new(), &header()).unwrap();
        for entry in entries {
            writer.push(entry).unwrap();
        }
        writer.finish(Some(mark())).unwrap().1
    }

    fn read(bytes: &[u8]) -> Result<(Vec<LogEntry>, SegmentEnd), SegmentError> {
        let mut reader = SegmentReader::new(bytes)?;
        assert_eq!(reader.header(), &header());
        let mut found = Vec::new();
        while let Some(entry) = reader.next_entry()? {
            found.push(entry);
        }
        Ok((found, reader.end().cloned().unwrap()))
    }

    #[test]
    fn entries_and_the_final_state_round_trip() {
        let end = SegmentEnd { entries: 3, last: position(12), state: Some(mark()) };
        assert_eq!(read(&written(&entries())).unwrap(), (entries(), end));
    }

    #[test]
    fn the_segment_encoding_is_stable() {
        let begin = SegmentHeader { cluster: ClusterId::new(7), previous: None };
        let first = LogEntry { position: position(0), content: LogContent::Blank };
        let mut shortest = SegmentWriter::new(Vec::new(), &begin).unwrap();
        shortest.push(&first).unwrap();
        let shortest = shortest.finish(None).unwrap().1;
        let stored = crate::test_support::golden::check(
            "backup-segment-v1",
            [("three_entries", written(&entries())), ("one_entry", shortest)],
        );
        assert_eq!(read(&stored["three_entries"]).unwrap().0, entries());
        let mut reader = SegmentReader::new(stored["one_entry"].as_slice()).unwrap();
        assert_eq!((reader.header().clone(), reader.next_entry().unwrap()), (begin, Some(first)));
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let bytes = written(&entries());
        for len in 0..bytes.len() {
            assert!(read(&bytes[..len]).is_err(), "cut to {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&bad).is_err(), "bit {bit}");
        }
        let longer = [bytes.as_slice(), b"x"].concat();
        assert!(read(&longer).unwrap_err().to_string().contains("data after the end frame"));
    }

    #[test]
    fn a_non_consecutive_log_entry_is_rejected_by_the_segment_writer_and_reader() {
        let mut writer = SegmentWriter::new(Vec::new(), &header()).unwrap();
        for wrong in [position(9), position(11)] {
            assert!(writer.push(&LogEntry { position: wrong, content: LogContent::Blank }).is_err());
        }
        let older = LogPosition { term: Term::new(1), ..position(10) };
        assert!(writer.push(&LogEntry { position: older, content: LogContent::Blank }).is_err());
        assert!(writer.finish(None).is_err(), "there is no entry");
        let first = LogEntry { position: position(0), content: LogContent::Blank };
        let begin = SegmentHeader { previous: None, ..header() };
        SegmentWriter::new(Vec::new(), &begin).unwrap().push(&first).unwrap();
    }
}
