//! Purges a corrupt log up to a snapshot, without opening it. raft-log opens a log only if every record is valid.
//!
//! The *prefix* ends with the record of the snapshot's last entry. It is not needed if all later records are valid, and
//! the newest vote is known. A crash after any of these steps leaves a log that opens, or that the same steps repair:
//!
//! 1. A purge record is appended to the log.
//! 2. If the chunk in which the prefix ends is corrupt, a copy replaces it. Padding takes the place of the prefix, so
//!    all offsets stay. A value file that links the old chunk is not changed.
//! 3. The earlier chunks are removed, oldest first.
//!
//! In the newest chunk, the first two steps are one rename.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_log::codeq::Encode as _;
use raft_log::{RaftLogAction as Action, RaftLogRecord, WALRecord};

use super::LogError;
use super::codec::{self, RECORD_OVERHEAD_BYTES, WalPayload, WalTypes, WalVote};
use super::end_mark::EndMark;
use super::scan::{self, Chunk};
use crate::encryption;
use crate::host::{self, io_fault};
use crate::raft::types::{Entry, Payload};
use crate::types::{LogIndex, LogPosition};

/// A purge that makes a corrupt log valid, and loses nothing but entries that a snapshot covers.
pub(in crate::raft) struct PrefixPurge {
    dir: PathBuf,
    covered: LogPosition,
    newest: PathBuf,
    /// The chunk in which the prefix ends and its new contents, if it is corrupt.
    replaced: Option<(PathBuf, Vec<u8>)>,
    earlier: Vec<Chunk>,
}

/// What a chunk holds, up to some offset.
#[derive(Default)]
struct ChunkSummary {
    end: usize,
    is_corrupt: bool,
    ends_in_valid_record: bool,
    /// `None` if corrupt bytes may hold a later vote.
    vote: Option<WalVote>,
}

impl PrefixPurge {
    /// Plans the purge up to the entry `covered`; `None` if that would not repair the log. Changes no file.
    pub(in crate::raft) fn plan(dir: &Path, covered: LogPosition) -> Result<Option<Self>, LogError> {
        let mut chunks = scan::list(dir)?;
        let Some(newest) = chunks.last().map(|chunk| chunk.path.clone()) else { return Ok(None) };
        let synced = EndMark::read(dir);
        let mut next_start = None;
        let mut has_later_vote = false;
        while let Some(Chunk { start, path }) = chunks.pop() {
            let (mut bytes, is_readable) = read(&path).map_err(LogError::io("read", &path))?;
            let prefix = find_prefix(&bytes, covered).ok();
            let kept_from = prefix.as_ref().map_or(0, |prefix| prefix.end);
            let is_replaced = prefix.as_ref().is_some_and(|prefix| prefix.is_corrupt || !is_readable);
            // Zeros that begin inside the prefix would pass for a torn tail.
            if is_replaced && path == newest && prefix.as_ref().is_some_and(|prefix| prefix.ends_in_valid_record) {
                bytes.truncate(scan::len_without_torn_tail(&bytes, kept_from));
            }
            let end = start + bytes.len() as u64;
            let is_complete = !bytes.is_empty() && next_start.replace(start).map_or(end >= synced, |next| end == next);
            let Some(has_vote) = check_kept(&bytes[kept_from..], covered).filter(|_| is_complete) else { break };
            has_later_vote |= has_vote;
            let Some(ChunkSummary { vote, .. }) = prefix else { continue };
            if is_replaced {
                let is_vote_known = vote.is_some() || has_later_vote;
                let Some(padding) = padding(kept_from, vote, covered).filter(|_| is_vote_known) else { break };
                bytes[..kept_from].copy_from_slice(&padding);
            }
            if !check_earlier(&chunks, start, covered)?.is_some_and(|is_corrupt| is_corrupt || is_replaced) {
                break;
            }
            let replaced = is_replaced.then_some((path, bytes));
            return Ok(Some(Self { dir: dir.to_owned(), covered, newest, replaced, earlier: chunks }));
        }
        Ok(None)
    }

    /// Calls `visit` for each entry of the log that can be decoded. Checksums are ignored, because a corrupt entry can have
    /// intact values.
    pub(in crate::raft) fn each_entry(&self, mut visit: impl FnMut(Entry) -> io::Result<()>) -> io::Result<()> {
        let keyring = encryption::keyring_of(&self.dir);
        for Chunk { path, .. } in scan::list(&self.dir).map_err(io::Error::other)? {
            let bytes = read(&path)?.0;
            let mut offset = 0;
            while let Some(rest) = bytes.get(offset..) {
                let len = codec::append_record_bytes(rest).filter(|len| *len <= rest.len() as u64);
                if let Some(entry) = len.and_then(|_| codec::unverified_entry(rest, keyring.as_deref())) {
                    visit(entry)?;
                }
                offset += len.unwrap_or(1) as usize;
            }
        }
        Ok(())
    }

    /// The caller must have verified the snapshot. The purge is durable on return.
    pub(in crate::raft) fn run(mut self) -> Result<(), LogError> {
        let purge = encode(&WALRecord::Action(Action::PurgeUpto(self.covered)));
        match &mut self.replaced {
            Some((path, bytes)) if *path == self.newest => bytes.extend(purge),
            _ => append(&self.newest, &purge).map_err(LogError::io("append to", &self.newest))?,
        }
        if let Some((path, bytes)) = &self.replaced {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // The disk may be full.
            let remove_copy = |_: &io::Error| drop(fs::remove_file(self.dir.join(format!("{name}.tmp"))));
            host::replace_file(&self.dir, &name, bytes)
                .inspect_err(remove_copy)
                .map_err(LogError::io("replace", path))?;
        }
        for Chunk { path, .. } in &self.earlier {
            let removed = fs::remove_file(path).and_then(|()| File::open(&self.dir)?.sync_all());
            removed.map_err(LogError::io("remove", path))?;
        }
        Ok(())
    }
}

/// Whether one of the chunks before the offset `end` has corrupt bytes. `None` if they do not fit their names.
///
/// Valid chunks that were swapped or copied also keep a log from opening, and an earlier name may hold the newest data.
fn check_earlier(chunks: &[Chunk], mut end: u64, covered: LogPosition) -> Result<Option<bool>, LogError> {
    let mut is_corrupt = false;
    for Chunk { start, path } in chunks.iter().rev() {
        let (bytes, is_readable) = read(path).map_err(LogError::io("read", path))?;
        match find_prefix(&bytes, covered) {
            Err(whole) if start + bytes.len() as u64 == end => is_corrupt |= whole.is_corrupt || !is_readable,
            _ => return Ok(None),
        }
        end = *start;
    }
    Ok(Some(is_corrupt))
}

/// The contents of a chunk, and whether all of it was readable.
fn read(path: &Path) -> io::Result<(Vec<u8>, bool)> {
    let file = File::open(path)?;
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    let is_readable = io_fault::read_past_bad_sectors(&file, &mut bytes, 0)?;
    Ok((bytes, is_readable))
}

fn append(path: &Path, record: &[u8]) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    file.write_all(record)?;
    file.sync_all()
}

/// The chunk up to the record of the entry `covered`. Without that record, the error is the whole chunk.
///
/// A client's value may look like records. Such a run ends in invalid bytes, which discard its votes, and which
/// [`check_kept`] rejects.
fn find_prefix(bytes: &[u8], covered: LogPosition) -> Result<ChunkSummary, ChunkSummary> {
    let mut seen = ChunkSummary::default();
    let mut previous = None;
    let mut knows_boundaries = true;
    while let Some(rest) = bytes.get(seen.end..).filter(|rest| !rest.is_empty()) {
        let mut entry = None;
        let decoded = scan::decode_record(rest);
        seen.ends_in_valid_record = decoded.is_ok();
        if let Ok((record, len)) = decoded {
            seen.end += len;
            match record {
                WALRecord::Checkpoint(state) => {
                    seen.vote = state.vote().cloned();
                    previous = state.last().copied();
                }
                WALRecord::Action(Action::SaveVote(vote)) => seen.vote = Some(vote),
                WALRecord::Action(Action::Append(position, _)) => entry = Some(position),
                WALRecord::Action(Action::TruncateAfter(last)) => previous = last,
                WALRecord::Action(Action::PurgeUpto(upto)) => previous = previous.max(Some(upto)),
                WALRecord::Action(Action::Commit(_)) => {}
            }
        } else if let Some(len) = codec::append_record_bytes(rest).filter(|_| knows_boundaries) {
            // The length has its own checksum, but the log id has none. A later entry must not pass for a covered one.
            seen.end += len as usize;
            seen.is_corrupt = true;
            let next = previous.take().map(|previous| previous.index.next());
            entry = codec::append_record_position(rest).filter(|position| Some(position.index) == next);
        } else {
            seen.end += 1;
            seen.is_corrupt = true;
            seen.vote = None;
            knows_boundaries = false;
        }
        previous = entry.or(previous);
        if entry == Some(covered) && seen.end <= bytes.len() {
            return Ok(seen);
        }
    }
    Err(seen)
}

/// Whether these records hold a vote. `None` unless they are all valid, and keep the entry `covered`.
fn check_kept(mut bytes: &[u8], covered: LogPosition) -> Option<bool> {
    let mut has_vote = false;
    while !bytes.is_empty() {
        let (record, len) = scan::decode_record(bytes).ok()?;
        match record {
            WALRecord::Checkpoint(_) | WALRecord::Action(Action::SaveVote(_)) => has_vote = true,
            WALRecord::Action(Action::TruncateAfter(last)) if last < Some(covered) => return None,
            WALRecord::Action(_) => {}
        }
        bytes = &bytes[len..];
    }
    Some(has_vote)
}

/// Records of exactly `len` bytes, after which the log has this vote and only the entry `covered`.
fn padding(len: usize, vote: Option<WalVote>, covered: LogPosition) -> Option<Vec<u8>> {
    let mut bytes = encode(&WALRecord::Checkpoint(Default::default()));
    // After a crash, the earlier chunks may still be replayed.
    bytes.extend(encode(&WALRecord::Action(Action::TruncateAfter(None))));
    // With a predecessor, the padding is recognized even if it becomes corrupt too.
    let index = LogIndex::new(covered.index.get().checked_sub(1)?);
    bytes.extend(encode(&WALRecord::Action(Action::PurgeUpto(LogPosition { index, ..covered }))));
    if let Some(vote) = vote {
        bytes.extend(encode(&WALRecord::Action(Action::SaveVote(vote))));
    }
    let body = Bytes::from(vec![0; len.checked_sub(bytes.len() + RECORD_OVERHEAD_BYTES as usize)?]);
    let payload = WalPayload::encode_entry(Payload::Normal(body.into())).ok()?;
    bytes.extend(encode(&WALRecord::Action(Action::Append(covered, payload))));
    Some(bytes)
}

fn encode(record: &RaftLogRecord<WalTypes>) -> Vec<u8> {
    let mut bytes = Vec::new();
    record.encode(&mut bytes).expect("writing to memory can't fail");
    bytes
}
