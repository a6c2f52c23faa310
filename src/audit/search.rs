//! Searches an audit log backwards, in steps of bounded work.
//!
//! A line that is not a record is skipped; `chain` reports such lines.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::files::LogFile;
use super::record::Record;
use crate::types::WallTime;
use crate::types::units::{TIME_MS_MAX, rfc3339};

/// The size of one read, in bytes. Tests use tiny limits.
const BLOCK_BYTES: u64 = if cfg!(test) { 64 } else { 256 * 1024 };
/// A search step ends after it has examined about this many bytes.
const EXAMINED_BYTES_MAX: usize = if cfg!(test) { 1_000 } else { 4 * 1024 * 1024 };

/// A step ends once its matches have this many bytes.
pub(crate) const MATCHED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A search reads back this many milliseconds past `since_ms`, because the clock may have been set back.
const CLOCK_STEP_MS: u64 = 60 * 60 * 1_000;

/// Which records a search returns. All conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditFilter {
    pub(crate) user: Option<String>,
    /// A key that was accessed, alone or in a range.
    pub(crate) key: Option<Vec<u8>>,
    /// A substring of the request's method and path.
    pub(crate) request: Option<String>,
    /// Whether to return only requests that got HTTP status 401 or 403.
    pub(crate) refused: bool,
    /// The earliest and the latest time, inclusive, in milliseconds since the Unix epoch.
    pub(crate) since_ms: Option<u64>,
    pub(crate) until_ms: Option<u64>,
}

/// A search continues with the record that ends at this offset of this file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SearchPosition {
    /// The number of the file's first record.
    pub(crate) file: u64,
    pub(crate) offset: u64,
}

/// A record that passes the filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditMatch {
    pub(crate) time: String,
    pub(crate) line: String,
    /// A search from here finds this record first.
    pub(crate) position: SearchPosition,
}

/// The result of one step of a search.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditMatches {
    /// Newest first.
    pub(crate) matches: Vec<AuditMatch>,
    /// The time of the last record that was examined.
    pub(crate) reached: String,
    /// Where the next step starts; `None` if the search is complete.
    pub(crate) rest: Option<SearchPosition>,
}

impl AuditFilter {
    /// Whether the record meets all conditions other than `since_ms` and `until_ms`.
    fn accepts(&self, record: &Record) -> bool {
        (self.user.is_none() || self.user == record.user)
            && self.key.as_ref().is_none_or(|key| record.keys.iter().any(|access| access.contains(key)))
            && self.request.as_ref().is_none_or(|part| record.request.contains(part.as_str()))
            && (!self.refused || matches!(record.status, Some(401 | 403)))
    }
}

/// The whole lines that end at `end`: a block of them, or one longer line.
fn lines_before(file: &mut File, end: u64) -> io::Result<Vec<u8>> {
    let mut wanted = BLOCK_BYTES;
    loop {
        let start = end.saturating_sub(wanted);
        let mut text = vec![0; (end - start) as usize];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut text)?;
        if start == 0 {
            return Ok(text);
        }
        match text.iter().position(|byte| *byte == b'\n').filter(|at| at + 1 < text.len()) {
            Some(at) => return Ok(text.split_off(at + 1)),
            None => wanted = wanted.saturating_mul(2),
        }
    }
}

/// Up to `limit` matches before `from`, or before the end of the log. Blocks on the disk.
pub(super) fn search(
    folder: &Path,
    parts: &[LogFile],
    filter: &AuditFilter,
    from: Option<SearchPosition>,
    limit: usize,
) -> io::Result<AuditMatches> {
    let since = filter.since_ms.unwrap_or(0);
    let times = rfc3339(WallTime::new(since))..=rfc3339(WallTime::new(filter.until_ms.unwrap_or(TIME_MS_MAX)));
    let earliest = rfc3339(WallTime::new(since.saturating_sub(CLOCK_STEP_MS)));
    let mut found = AuditMatches::default();
    let mut examined = 0;
    let mut matched = 0;
    for part in parts.iter().rev().filter(|part| from.is_none_or(|from| part.first <= from.file)) {
        let mut end =
            from.filter(|from| from.file == part.first).map_or(part.bytes, |from| from.offset.min(part.bytes));
        let mut file = match File::open(part.path(folder)) {
            // Log rotation removed the file during the search.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        while end > 0 {
            for line in lines_before(&mut file, end)?.split_inclusive(|byte| *byte == b'\n').rev() {
                let position = SearchPosition { file: part.first, offset: end };
                if found.matches.len() >= limit || examined >= EXAMINED_BYTES_MAX || matched >= MATCHED_BYTES_MAX {
                    return Ok(AuditMatches { rest: Some(position), ..found });
                }
                end -= line.len() as u64;
                examined += line.len();
                let Ok(record) = serde_json::from_slice::<Record>(line) else { continue };
                if record.time.is_empty() {
                    continue;
                }
                if record.time < earliest {
                    return Ok(found);
                }
                if times.contains(&record.time) && filter.accepts(&record) {
                    matched += line.len();
                    let line = String::from_utf8_lossy(line).into_owned();
                    found.matches.push(AuditMatch { time: record.time.clone(), line, position });
                }
                found.reached = record.time;
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::KeyAccess;

    const RECORDS: u64 = 60;
    const MINUTE: u64 = 60_000;

    /// Record `seq` is written in minute `10 * seq`. Each file has 20 records, and two lines that are not records.
    fn log() -> (tempfile::TempDir, Vec<LogFile>) {
        let folder = tempfile::tempdir().unwrap();
        let record = |seq: u64| Record {
            seq,
            time: rfc3339(WallTime::new(10 * seq * MINUTE)),
            user: Some(if seq.is_multiple_of(2) { "ada" } else { "bob" }.to_owned()),
            request: format!("PUT /v1/kv/{}", "k".repeat(seq as usize * 3)),
            keys: vec![KeyAccess::key("write", &[seq as u8])],
            status: Some(if seq.is_multiple_of(25) { 403 } else { 200 }),
            ..Record::default()
        };
        let file = |first: u64| {
            let lines: Vec<String> = (first..first + 20).map(|seq| record(seq).line().0).collect();
            let text = format!("{}\nnot a record\n{{}}\n", lines.join("\n"));
            let part = LogFile { first, log: 1, bytes: text.len() as u64 };
            std::fs::write(part.path(folder.path()), text).unwrap();
            part
        };
        let parts = (1..=RECORDS).step_by(20).map(file).collect();
        (folder, parts)
    }

    /// The numbers of all matches, and the steps that it took to find them.
    fn search_all(filter: &AuditFilter, limit: usize) -> (Vec<u64>, usize) {
        let (folder, parts) = log();
        let mut from = None;
        let mut numbers = Vec::new();
        let mut steps = 0;
        loop {
            let found = search(folder.path(), &parts, filter, from, limit).unwrap();
            assert!(found.matches.len() <= limit);
            for one in &found.matches {
                let again = search(folder.path(), &parts, filter, Some(one.position), 1).unwrap();
                assert_eq!(again.matches.first(), Some(one));
                numbers.push(serde_json::from_str::<Record>(&one.line).unwrap().seq);
            }
            from = found.rest;
            steps += 1;
            if from.is_none() {
                return (numbers, steps);
            }
        }
    }

    #[test]
    fn every_record_is_found_once_and_newest_first_across_files() {
        for limit in [1, 2, 100] {
            assert_eq!(search_all(&AuditFilter::default(), limit).0, (1..=RECORDS).rev().collect::<Vec<_>>());
        }
    }

    #[test]
    fn all_conditions_of_a_filter_must_hold() {
        let any = AuditFilter::default;
        for (filter, expected) in [
            (AuditFilter { refused: true, ..any() }, vec![50, 25]),
            (AuditFilter { refused: true, user: Some("bob".into()), ..any() }, vec![25]),
            (AuditFilter { key: Some(vec![7]), ..any() }, vec![7]),
            (AuditFilter { request: Some("k".repeat(177)), ..any() }, vec![60, 59]),
            (AuditFilter { since_ms: Some(300 * MINUTE), until_ms: Some(320 * MINUTE), ..any() }, vec![32, 31, 30]),
        ] {
            assert_eq!(search_all(&filter, 100).0, expected, "{filter:?}");
        }
    }

    #[test]
    fn an_audit_search_runs_in_bounded_steps_and_stops_soon_after_passing_its_since_time() {
        let nobody = AuditFilter { user: Some("eve".into()), ..AuditFilter::default() };
        let (found, steps) = search_all(&nobody, 100);
        assert!(found.is_empty() && steps > 10, "{steps} steps");
        let (_, steps) = search_all(&AuditFilter { since_ms: Some(600 * MINUTE), ..nobody }, 100);
        assert!(steps <= 4, "{steps} steps");
    }

    #[test]
    fn a_search_resumed_inside_a_line_or_in_a_removed_file_does_not_fail() {
        let (folder, parts) = log();
        let first_match = |file, offset| {
            let from = Some(SearchPosition { file, offset });
            let found = search(folder.path(), &parts, &AuditFilter::default(), from, 1).unwrap();
            found.matches.first().map(|one| serde_json::from_str::<Record>(&one.line).unwrap().seq)
        };
        assert_eq!([first_match(21, 9), first_match(21, u64::MAX), first_match(0, 9)], [Some(20), Some(40), None]);
        std::fs::remove_file(parts[0].path(folder.path())).unwrap();
        assert_eq!(first_match(21, 0), None);
    }
}
