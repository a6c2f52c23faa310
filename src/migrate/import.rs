//! Import: checks keys and values, and writes them to a running cluster.
//!
//! All input is checked before anything is written. Keys that already have the same value are not written again, so an interrupted
//! import can be repeated.

use std::collections::BTreeMap;

use super::compare::{Comparison, compare_batch};
use super::formats::read::{detect_format, read};
use super::formats::{Format, ItemError, Pair, Parsed, summarize};
use super::{BYTES_AT_ONCE, Entry, Error, KEYS_AT_ONCE, etcd_snapshot};
use crate::client::{Client, WriteOptions};
use crate::codec::text;
use crate::types::Key;
use crate::types::limits::{JSON_INTEGER_MAX, KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};
use crate::wire::{Compare, CompareOperator, CompareTarget, TxnOp, TxnPut, TxnRequest};

/// The largest value that nodes can be told to take.
const BYTES_MAX: usize = TXN_BYTES_MAX - KEY_BYTES_MAX;

/// How often keys are looked at again that somebody else changes.
const TRIES_MAX: usize = 20;

/// What to do with keys that exist with another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    Fail,
    Skip,
    Replace,
}

/// The pass over the keys that an import is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Comparing,
    Writing,
}

/// How many keys were treated in each way.
#[derive(Debug, Default)]
pub(crate) struct ImportCounts {
    pub(crate) written: usize,
    pub(crate) replaced: usize,
    pub(crate) same: usize,
    pub(crate) skipped: usize,
}

/// The options of an import.
pub(crate) struct Importer<'a> {
    /// Put in front of every key.
    pub(crate) prefix: &'a [u8],
    pub(crate) existing: Existing,
    pub(crate) dry_run: bool,
}

/// Parses the file `name`, detecting its format if none is given. Also returns how many keys with leases were skipped.
pub(crate) fn parse(name: &str, bytes: Vec<u8>, format: Option<Format>) -> Result<(Parsed, usize), Error> {
    let wrong = |why: String| Error::invalid(format!("{name}: {why}"));
    if format.is_none() && etcd_snapshot::is_snapshot(&bytes) {
        let etcd_snapshot::Snapshot { pairs, leased } = etcd_snapshot::read(&bytes.into()).map_err(wrong)?;
        return Ok(((pairs, Vec::new()), leased));
    }
    let text = text::read(&bytes).map_err(|error| wrong(error.to_string()))?;
    let format = format.or_else(|| detect_format(name, &text));
    let format = format.ok_or_else(|| wrong("can't detect the format; give it with --format".to_owned()))?;
    Ok((read(format, &text), 0))
}

impl Importer<'_> {
    /// Validates what was parsed. Returns the entries in key order, and the number of duplicates; the last value of a key wins.
    pub(crate) fn checked(&self, name: &str, (pairs, mut faults): Parsed) -> Result<(Vec<Entry>, usize), Error> {
        let (mut all, mut again) = (BTreeMap::new(), 0);
        for Pair { key: name, value, line } in pairs {
            let key = Key::new([self.prefix, &name[..]].concat());
            let fault = match &key {
                Err(error) => Some(error.to_string()),
                Ok(_) if value.len() > BYTES_MAX => {
                    Some(format!("the value has {} bytes; a cluster can allow at most {BYTES_MAX}", value.len()))
                }
                Ok(_) => None,
            };
            match (key, fault) {
                (Ok(key), None) => again += usize::from(all.insert(key, value).is_some()),
                // What is no list of lines has keys alone.
                (_, fault) if line == 0 => faults.push(ItemError::of_key(&name, fault.unwrap_or_default())),
                (_, fault) => faults.push(ItemError::at_line(line, fault.unwrap_or_default())),
            }
        }
        if !faults.is_empty() {
            let (count, faults) = (faults.len(), summarize(&faults));
            return Err(Error::invalid(format!("{name}: nothing was written; errors ({count}): {faults}")));
        }
        Ok((all.into_iter().collect(), again))
    }

    /// Compares the entries with the cluster, and writes them. `progress` gets the number of keys done in each phase.
    pub(crate) async fn run(
        &self,
        client: &Client,
        entries: &[Entry],
        progress: impl Fn(Phase, usize),
    ) -> Result<ImportCounts, Error> {
        probe(client, entries).await?;
        let batches = batches(entries);
        let mut conflicts = Vec::new();
        let mut tally = ImportCounts::default();
        if self.existing == Existing::Fail || self.dry_run {
            let mut count = 0;
            progress(Phase::Comparing, count);
            for batch in &batches {
                for ((key, _), found) in batch.iter().zip(compare_batch(client, batch).await?) {
                    match found {
                        Comparison::Other(_) => conflicts.push(ItemError::of_key(key.as_ref(), "it has another value")),
                        Comparison::Same => tally.same += 1,
                        Comparison::Nothing => tally.written += 1,
                    }
                }
                count += batch.len();
                progress(Phase::Comparing, count);
            }
        }
        if self.existing == Existing::Fail && !conflicts.is_empty() {
            let why = "use --existing skip to keep the existing values, or --existing replace to overwrite them";
            return Err(Error::conflict(format!(
                "nothing was written; keys with other values ({}): {}; {why}",
                conflicts.len(),
                summarize(&conflicts)
            )));
        }
        if self.dry_run {
            match self.existing {
                Existing::Replace => tally.replaced = conflicts.len(),
                Existing::Skip | Existing::Fail => tally.skipped = conflicts.len(),
            }
        } else {
            tally = ImportCounts::default();
            let mut count = 0;
            progress(Phase::Writing, count);
            for batch in &batches {
                let done = self.write(client, batch, &mut tally).await;
                done.map_err(|error| {
                    error.with(&format!(
                        "{} keys were written; run the same command again to resume",
                        tally.written + tally.replaced
                    ))
                })?;
                count += batch.len();
                progress(Phase::Writing, count);
            }
        }
        Ok(tally)
    }

    /// Writes what is to be written of a few keys, all at one revision.
    async fn write(&self, client: &Client, batch: &[Entry], tally: &mut ImportCounts) -> Result<(), Error> {
        for _ in 0..TRIES_MAX {
            let found = compare_batch(client, batch).await?;
            let mut request = TxnRequest { compare: Vec::new(), success: Vec::new(), failure: Vec::new() };
            let mut now = ImportCounts::default();
            for ((key, value), found) in batch.iter().zip(found) {
                let revision = match (found, self.existing) {
                    (Comparison::Same, _) => {
                        now.same += 1;
                        continue;
                    }
                    (Comparison::Nothing, _) => {
                        now.written += 1;
                        0
                    }
                    (Comparison::Other(revision), Existing::Replace) => {
                        now.replaced += 1;
                        revision
                    }
                    (Comparison::Other(_), Existing::Skip) => {
                        now.skipped += 1;
                        continue;
                    }
                    (Comparison::Other(_), Existing::Fail) => {
                        return Err(Error::conflict(format!(
                            "another client changed the key '{key}' during the import"
                        )));
                    }
                };
                let (key, target) = (key.as_bytes().clone(), CompareTarget::ModRevision(revision));
                request.compare.push(Compare { key: key.clone(), target, op: CompareOperator::Equal });
                request.success.push(TxnOp::Put(TxnPut { key, value: value.clone(), lease: 0 }));
            }
            if request.success.is_empty() || client.txn(&request, WriteOptions::default()).await?.value.succeeded {
                tally.written += now.written;
                tally.replaced += now.replaced;
                tally.same += now.same;
                tally.skipped += now.skipped;
                return Ok(());
            }
        }
        Err(Error::contended("other clients keep changing the keys that are being imported; stop them and try again"))
    }
}

/// Has the cluster say whether it takes the largest value, where it does not by default. Nothing is written by it.
async fn probe(client: &Client, entries: &[Entry]) -> Result<(), Error> {
    let largest = entries.iter().max_by_key(|(_, value)| value.len());
    let Some((key, value)) = largest.filter(|(_, value)| value.len() > VALUE_BYTES_MAX) else { return Ok(()) };
    let (key, never) = (key.as_bytes().clone(), CompareTarget::Version(JSON_INTEGER_MAX));
    let put = TxnOp::Put(TxnPut { key: key.clone(), value: value.clone(), lease: 0 });
    let compare = vec![Compare { key, target: never, op: CompareOperator::Equal }];
    let request = TxnRequest { compare, success: vec![put], failure: Vec::new() };
    let taken = client.txn(&request, WriteOptions::default()).await;
    taken.map(drop).map_err(|error| {
        Error::from(error).with("nothing was written; to allow larger values, raise --value-bytes-max on the nodes")
    })
}

/// What is written at once.
fn batches(entries: &[Entry]) -> Vec<&[Entry]> {
    let (mut batches, mut begin, mut bytes) = (Vec::new(), 0, 0);
    for (at, (key, value)) in entries.iter().enumerate() {
        let own = key.as_bytes().len() + value.len();
        if at > begin && (at - begin >= KEYS_AT_ONCE || bytes + own > BYTES_AT_ONCE) {
            batches.push(&entries[begin..at]);
            (begin, bytes) = (at, 0);
        }
        bytes += own;
    }
    if begin < entries.len() {
        batches.push(&entries[begin..]);
    }
    batches
}
