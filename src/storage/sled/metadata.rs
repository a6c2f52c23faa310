//! Checks and repairs sled's metadata files before sled opens them. The header of `sled.rs` says why.
//!
//! ```text
//! metadata/snapshot_<n>, and each metadata/log_<m> after it: frames
//! frame: length (6) | checksum of the length (2) | payload | CRC-32 of all that, XOR 0xAF (4)
//! ```

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::storage::stamps::{self, LogEnd};

const HEADER_BYTES: usize = 8;
const LENGTH_MASK: u64 = u64::MAX >> 16;
const CHECKSUM_MASK: u32 = 0xAF;

/// Takes the first frame off a file, and returns its payload; `None` if the frame is corrupt or incomplete.
pub(super) fn take_frame<'a>(file: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(u64::from_le_bytes(*file.first_chunk()?) & LENGTH_MASK).ok()?;
    let (frame, rest) = file.split_at_checked(length.checked_add(HEADER_BYTES)?)?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let mut crc = flate2::Crc::new();
    crc.update(frame);
    *file = rest;
    (crc.sum() ^ CHECKSUM_MASK == u32::from_le_bytes(*checksum)).then(|| &frame[HEADER_BYTES..])
}

/// Checks the logs that sled will replay, up to the end of the last completed flush. A later frame may be torn.
pub(super) fn check_logs(store: &Path, flushed: LogEnd) -> io::Result<()> {
    let Some(snapshot) = stamps::numbers(store, "snapshot_")?.pop_last() else { return Ok(()) };
    for number in (snapshot..=flushed.number).skip(1) {
        let name = stamps::log_name(number);
        let corrupt = |problem: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{name} {problem}"));
        let log = match fs::read(store.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(corrupt("is missing")),
            log => log?,
        };
        let end = if number == flushed.number { flushed.bytes as usize } else { log.len() };
        let mut frames = log.get(..end).ok_or_else(|| corrupt("is truncated"))?;
        while !frames.is_empty() {
            let offset = end - frames.len();
            take_frame(&mut frames).ok_or_else(|| corrupt(&format!("has a corrupt frame at byte {offset}")))?;
        }
    }
    Ok(())
}

/// Puts the metadata of a store into a state that sled can open without losing it.
pub(super) fn repair(store: &Path) -> io::Result<()> {
    let newest = |prefix| Ok::<_, io::Error>(stamps::numbers(store, prefix)?.pop_last());
    match (newest("snapshot_")?, newest("log_")?) {
        (None, Some(_)) => Err(io::Error::new(io::ErrorKind::InvalidData, "a metadata log without its snapshot")),
        (Some(snapshot), log) if log.is_none_or(|log| log <= snapshot) => {
            File::create(store.join(stamps::log_name(snapshot + 1)))?.sync_all()?;
            File::open(store.join("metadata"))?.sync_all()
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame that sled has written.
    fn frame() -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        drop(super::super::SledStore::<4>::open(dir.path(), &Default::default()).unwrap());
        fs::read(dir.path().join("metadata/snapshot_0000000000000000")).unwrap()
    }

    #[test]
    fn only_a_frame_after_the_last_completed_flush_may_be_torn() {
        let whole = frame();
        let torn = [&whole[..], &whole[..whole.len() - 1]].concat();
        // Log 1 is in the snapshot already, and the last completed flush wrote the first frame of log 3.
        for (logs, is_accepted) in [
            ([Some(&torn), Some(&whole), Some(&torn), Some(&torn)], true),
            ([None, Some(&torn), Some(&whole), None], false),
            ([None, None, Some(&whole), None], false),
            ([None, Some(&whole), Some(&Vec::new()), Some(&whole)], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("metadata")).unwrap();
            fs::write(dir.path().join("metadata/snapshot_0000000000000001"), &whole).unwrap();
            for (number, log) in (1..).zip(logs).filter_map(|(number, log)| Some((number, log?))) {
                fs::write(dir.path().join(stamps::log_name(number)), log).unwrap();
            }
            let checked = check_logs(dir.path(), LogEnd { number: 3, bytes: whole.len() as u64 });
            let expected = if is_accepted { Ok(()) } else { Err(io::ErrorKind::InvalidData) };
            assert_eq!(checked.map_err(|error| error.kind()), expected, "{logs:?}");
        }
    }
}
