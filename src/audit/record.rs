//! An audit record, encoded as one line of JSON.
//!
//! Each line holds the hash of the previous record, and ends with the SHA-256 of the text before it in the line. To
//! check a line by hand, use `sed 's/,"hash".*//' | tr -d '\n' | sha256sum`. Decoding verifies the line's own hash;
//! [`ChainVerifier`] verifies the links.
//!
//! An error of that check names the line that was changed, or the line before which records are missing. Truncation at
//! the end can be detected only with a hash or a copy kept elsewhere.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The text before and after the hash at the end of a line.
const HASH_BEGINS: &str = ",\"hash\":\"";
const HASH_ENDS: &str = "\"}";

/// A client request, or an event of the log itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Its number, one more than that of the record before.
    pub seq: u64,
    /// When it was written, in UTC.
    pub time: String,
    /// The node that received the request.
    pub node: String,
    /// The caller. If the request got status 401, this is only the name that was claimed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The id of the token that authenticated the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The address that the request came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<IpAddr>,
    /// The method and path, or a description of an event of the log itself.
    pub request: String,
    /// The value of `X-Request-Id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The body of an admin request that was not rejected, without secrets. For a write that created no revision or
    /// several, `created_revisions`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<serde_json::Value>,
    /// The request's accesses to audited keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<KeyAccess>,
    /// The HTTP status of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The error code in the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The revision in the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// How many records were dropped before this one, because rejections were rate-limited or the disk was full.
    #[serde(skip_serializing_if = "is_zero")]
    pub left_out: u64,
    /// The hash of the record before; empty for the first.
    pub after: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// An access to one key, or to the keys from `start` to before `end`. Bytes that are not UTF-8 are encoded in base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyAccess {
    /// The permission used: `read`, `write`, `watch` or `lock`.
    pub right: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
}

/// Encodes bytes for the plain field if they are UTF-8, and otherwise for the base64 field.
fn encode_bytes(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn bytes(plain: Option<&String>, base64: Option<&String>) -> Option<Vec<u8>> {
    plain.map(|text| text.clone().into_bytes()).or_else(|| STANDARD.decode(base64?).ok())
}

impl KeyAccess {
    /// An access to one key.
    #[must_use]
    pub fn key(right: &str, key: &[u8]) -> Self {
        let (key, key_base64) = encode_bytes(key);
        Self { right: right.to_owned(), key, key_base64, ..Self::default() }
    }

    /// An access to a range. Without `end`, the range includes all later keys.
    #[must_use]
    pub fn range(right: &str, start: &[u8], end: Option<&[u8]>) -> Self {
        let (start, start_base64) = encode_bytes(start);
        let (end, end_base64) = end.map_or((None, None), encode_bytes);
        Self { right: right.to_owned(), start, start_base64, end, end_base64, ..Self::default() }
    }

    /// Whether the access includes this key.
    #[must_use]
    pub fn contains(&self, wanted: &[u8]) -> bool {
        if let Some(key) = bytes(self.key.as_ref(), self.key_base64.as_ref()) {
            return key == wanted;
        }
        let start = bytes(self.start.as_ref(), self.start_base64.as_ref()).unwrap_or_default();
        let end = bytes(self.end.as_ref(), self.end_base64.as_ref());
        start.as_slice() <= wanted && end.is_none_or(|end| wanted < end.as_slice())
    }
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// The sequence number of the first record in `lines`.
#[must_use]
pub fn first_seq(lines: &[u8]) -> Option<u64> {
    let line = lines.split(|byte| *byte == b'\n').next()?;
    serde_json::from_slice::<Record>(line).ok().map(|record| record.seq)
}

impl Record {
    /// Encodes the record as a line without a line ending, and returns it with its hash.
    pub(super) fn line(&self) -> (String, String) {
        // Serializing strings, numbers and a JSON value can't fail.
        let mut line = serde_json::to_string(self).unwrap_or_default();
        line.truncate(line.len().saturating_sub(1));
        let hash = hash(&line);
        line.push_str(HASH_BEGINS);
        line.push_str(&hash);
        line.push_str(HASH_ENDS);
        (line, hash)
    }

    /// Decodes a line and returns its hash; `None` if the line does not match the hash.
    pub(super) fn open(line: &str) -> Option<(Self, &str)> {
        let (text, found) = line.strip_suffix(HASH_ENDS)?.rsplit_once(HASH_BEGINS)?;
        let record = serde_json::from_str(line).ok()?;
        (hash(text) == found).then_some((record, found))
    }
}

/// Why a line fails verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The line does not match its hash.
    #[error("this record was changed")]
    Changed,
    /// Records are missing before this line.
    #[error("{count} records are missing before this one: {first} to {last}")]
    Missing {
        /// The number of missing records.
        count: u64,
        /// The number of the first missing record.
        first: u64,
        /// The number of the last missing record.
        last: u64,
    },
    /// The line matches its own hash, but does not follow the previous record.
    #[error("this record does not belong here, or the previous record was replaced")]
    Foreign,
}

/// Verifies an audit log line by line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChainVerifier {
    last: Option<(u64, String)>,
    /// How many records were read.
    pub records: u64,
}

impl ChainVerifier {
    /// Verifies and decodes the next line. After an error, verification continues from this line.
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn read(&mut self, line: &str) -> Result<Record, ChainError> {
        self.records += 1;
        let Some((record, hash)) = Record::open(line) else {
            // This line's hash can't be trusted, so only the number of the next record is checked.
            self.last = self.last.take().map(|(seq, _)| (seq + 1, String::new()));
            return Err(ChainError::Changed);
        };
        let before = self.last.replace((record.seq, hash.to_owned()));
        match before {
            Some((seq, _)) if record.seq > seq + 1 => {
                Err(ChainError::Missing { count: record.seq - seq - 1, first: seq + 1, last: record.seq - 1 })
            }
            Some((seq, _)) if record.seq <= seq => Err(ChainError::Foreign),
            // The hash is empty if the previous line was corrupt.
            Some((_, hash)) if !hash.is_empty() && hash != record.after => Err(ChainError::Foreign),
            _ => Ok(record),
        }
    }

    /// The number and the hash of the last record.
    #[must_use]
    pub fn last(&self) -> Option<(u64, &str)> {
        self.last.as_ref().map(|(seq, hash)| (*seq, hash.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_any_changed_byte_fails_verification() {
        let keys = vec![KeyAccess::key("write", b"a\xff"), KeyAccess::range("read", b"b", None)];
        let record = Record { seq: 7, request: "PUT /v1/kv/a".into(), keys, after: "x".into(), ..Record::default() };
        let (line, hash) = record.line();
        assert!(
            line.starts_with("{\"seq\":7,") && line.ends_with(&format!("\"after\":\"x\",\"hash\":\"{hash}\"}}")),
            "{line}"
        );
        assert_eq!(Record::open(&line), Some((record, hash.as_str())));
        for at in 0..line.len() {
            let mut other = line.clone().into_bytes();
            other[at] ^= 1;
            if let Ok(other) = String::from_utf8(other) {
                assert_eq!(Record::open(&other), None, "{other}");
            }
        }
        assert_eq!(Record::open(""), None);
    }

    #[test]
    fn an_audited_key_access_matches_exactly_its_key_or_range() {
        let range = KeyAccess::range("read", b"a", Some(b"c\xff"));
        assert!(range.contains(b"a") && range.contains(b"c\xfe") && !range.contains(b"c\xff") && !range.contains(b"A"));
        assert!(
            KeyAccess::range("read", b"a", None).contains(b"zz") && KeyAccess::range("read", b"", None).contains(b"")
        );
        assert!(KeyAccess::key("read", b"a\xff").contains(b"a\xff") && !KeyAccess::key("read", b"a").contains(b"aa"));
    }

    fn lines() -> Vec<String> {
        let mut after = String::new();
        let line = |seq| {
            let record = Record {
                seq,
                request: format!("request {seq}"),
                after: std::mem::take(&mut after),
                ..Record::default()
            };
            let (line, hash) = record.line();
            after = hash;
            line
        };
        (1..=9).map(line).collect()
    }

    /// The errors, each with its line number, counted from 1.
    fn faults(lines: &[String]) -> Vec<(usize, ChainError)> {
        let mut chain = ChainVerifier::default();
        (1..).zip(lines).filter_map(|(at, line)| chain.read(line).err().map(|fault| (at, fault))).collect()
    }

    #[test]
    fn a_changed_record_is_reported_at_its_line() {
        assert_eq!(faults(&lines()), []);
        assert_eq!(faults(&lines()[4..]), [], "older files may be gone");
        let mut changed = lines();
        changed[3] = changed[3].replace("request 4", "request 5");
        assert_eq!(faults(&changed), [(4, ChainError::Changed)]);
    }

    #[test]
    fn removed_inserted_and_replaced_records_are_detected() {
        let mut cut = lines();
        cut.drain(3..5);
        assert_eq!(faults(&cut), [(4, ChainError::Missing { count: 2, first: 4, last: 5 })]);
        let mut twice = lines();
        twice.insert(3, twice[1].clone());
        assert_eq!(faults(&twice)[0], (4, ChainError::Foreign));
        // A forged record with a valid hash still breaks the link to the next record.
        let mut forged = lines();
        let (record, _) = Record::open(&forged[3]).unwrap();
        forged[3] = Record { request: "nothing".into(), ..record }.line().0;
        assert_eq!(faults(&forged), [(5, ChainError::Foreign)]);
    }

    #[test]
    fn fuzzed_records_are_read_or_refused() {
        crate::test_support::fuzz::run([lines()[..2].join("\n")], |bytes| {
            let mut chain = ChainVerifier::default();
            crate::audit::first_seq(bytes).is_some()
                & String::from_utf8_lossy(bytes).lines().all(|line| chain.read(line).is_ok())
        });
    }
}
