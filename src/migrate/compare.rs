//! Compares keys and values with those in the cluster.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use super::formats::read::read;
use super::formats::{Format, ReadOptions};
use super::{BYTES_AT_ONCE, Entry, Error, KEYS_AT_ONCE};
use crate::client::{self, Client, WriteOptions};
use crate::types::Key;
use crate::wire::{Code, Selector, TxnGet, TxnOp, TxnOpReply, TxnRequest};

/// How the cluster's value of a key compares with the imported one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Absent,
    Same,
    Different { mod_revision: u64, is_leased: bool },
}

/// Compares each entry of a batch with the cluster.
pub(super) async fn compare_batch(client: &Client, batch: &[Entry]) -> Result<Vec<Comparison>, Error> {
    let mut comparison = Vec::with_capacity(batch.len());
    let mut waiting = vec![batch];
    while let Some(part) = waiting.pop() {
        let get = |(key, _): &Entry| {
            TxnOp::Get(TxnGet { selector: Selector::Key(key.as_bytes().clone()), limit: None, keys_only: false })
        };
        let request = TxnRequest { compare: Vec::new(), success: part.iter().map(get).collect(), failure: Vec::new() };
        let answer = match client.txn(&request, WriteOptions::default()).await {
            Ok(answer) => answer.value,
            // The existing values may be too large for one response.
            Err(error) if part.len() > 1 && error.code() == Some(Code::BadRequest) => {
                let (first, second) = part.split_at(part.len() / 2);
                waiting.extend([second, first]);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for ((_, value), reply) in part.iter().zip(answer.responses) {
            let TxnOpReply::Get(reply) = reply else {
                return Err(client::Error::Integrity(
                    "the cluster answered a read with another kind of response".into(),
                )
                .into());
            };
            comparison.push(match reply.items.first() {
                None => Comparison::Absent,
                Some(record) if record.value.as_ref() == Some(value) => Comparison::Same,
                Some(record) => {
                    Comparison::Different { mod_revision: record.mod_revision, is_leased: record.lease != 0 }
                }
            });
        }
    }
    Ok(comparison)
}

/// Removes the keys that have the same value in the cluster from a file of JSON lines. Returns how many keys are left.
///
/// The file is replaced atomically, and is never in memory as a whole.
pub(crate) async fn keep_differing(client: &Client, path: &Path) -> Result<usize, Error> {
    let failed = |error: io::Error| Error::invalid(format!("can't rewrite {}: {error}", path.display()));
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut saved = BufReader::new(File::open(path).map_err(failed)?).lines().peekable();
    let mut out = BufWriter::new(NamedTempFile::new_in(folder).map_err(failed)?);
    let options = ReadOptions { format: Some(Format::Jsonl), ..ReadOptions::default() };
    let mut kept = 0;
    while saved.peek().is_some() {
        let mut lines = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(line) = saved.next_if(|_| lines.len() < KEYS_AT_ONCE && bytes < BYTES_AT_ONCE) {
            let line = line.map_err(failed)?;
            let pair = read("", line.as_bytes(), options.clone()).ok();
            let pair = pair.and_then(|mut parsed| parsed.pairs.pop().or(parsed.leased.pop()));
            let entry = pair.and_then(|pair| Some((Key::new(pair.key).ok()?, pair.value)));
            batch.push(entry.ok_or_else(|| failed(io::Error::other("the file was changed by another process")))?);
            bytes += line.len();
            lines.push(line);
        }
        for (line, comparison) in lines.iter().zip(compare_batch(client, &batch).await?) {
            if comparison != Comparison::Same {
                writeln!(out, "{line}").map_err(failed)?;
                kept += 1;
            }
        }
    }
    let file = out.into_inner().map_err(|error| failed(error.into_error()))?;
    file.as_file().sync_all().map_err(failed)?;
    file.persist(path).map_err(|error| failed(error.error))?;
    Ok(kept)
}
