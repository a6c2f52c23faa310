//! Keys and values in files: `export` and `import`.
//!
//! Guarantees: what a form can't hold is told and left out, never changed; what it holds comes back to the same bytes. Leaves out:
//! revisions and leases, which mean nothing in another cluster.

mod assignments;
pub(super) mod differing;
mod documents;
mod etcd;
pub(super) mod export;
pub(super) mod import;
mod read;
mod running;
mod write;

use bytes::Bytes;

/// The most keys that are written at once, and about so many bytes of them.
const KEYS_AT_ONCE: usize = 500;
const BYTES_AT_ONCE: usize = 1024 * 1024;

/// The form of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Form {
    /// One object a line, as GET /v1/kv streams them: any bytes
    Jsonl,
    /// A table with the columns key, value, and encoding where a value is no text
    Csv,
    /// NAME=value, as shells and docker compose read it
    Env,
    /// name=value, as Java reads it
    Properties,
    /// A ConfigMap of Kubernetes; import takes Secrets and lists of both as well
    Configmap,
    /// What 'consul kv export' writes
    Consul,
}

/// A key with its value, as it stands in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pair {
    key: Bytes,
    value: Bytes,
    /// Where it stands, from 1; 0 in what is no list of lines.
    line: usize,
}

/// Something that can't be read or written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fault {
    /// Where, or which key.
    place: String,
    why: String,
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.place, self.why)
    }
}

impl Fault {
    fn at_line(line: usize, why: impl ToString) -> Self {
        Self { place: format!("line {line}"), why: why.to_string() }
    }

    /// Both count from 1. The columns of a table are its cells.
    fn at(line: usize, column: usize, why: impl ToString) -> Self {
        Self { place: format!("line {line}: column {column}"), why: why.to_string() }
    }

    /// Of JSON that begins in this line.
    fn of_json(line: usize, error: &serde_json::Error) -> Self {
        let why = error.to_string();
        let why = why.rsplit_once(" at line ").map_or(why.as_str(), |(why, _)| why);
        Self::at(line + error.line().saturating_sub(1), error.column().max(1), why)
    }

    fn of_key(key: &[u8], why: impl ToString) -> Self {
        Self { place: format!("the key '{}'", key.escape_ascii()), why: why.to_string() }
    }
}

/// At which byte of a text a slice of it begins.
fn offset(text: &str, slice: &str) -> usize {
    slice.as_ptr().addr() - text.as_ptr().addr()
}

/// The most faults that are told one by one.
const FAULTS_SHOWN_MAX: usize = 10;

/// Tells faults, the first ones in full.
fn shown(faults: &[Fault]) -> String {
    let mut lines: Vec<String> = faults.iter().take(FAULTS_SHOWN_MAX).map(ToString::to_string).collect();
    if faults.len() > FAULTS_SHOWN_MAX {
        lines.push(format!("and {} more", faults.len() - FAULTS_SHOWN_MAX));
    }
    lines.join("; ")
}

#[cfg(test)]
mod tests;
