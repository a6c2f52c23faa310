//! Import: checks keys and values, and writes them to a running cluster.
//!
//! All input is checked before anything is written. Keys that already have the same value are not written again, so an
//! interrupted import can be repeated.
//!
//! An import writes no leases. So it leaves out a key that had a lease in the input, or has one in the cluster: the key
//! would become permanent.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;

use super::formats::read::read;
use super::formats::{Format, ItemError, Pair, Parsed, ReadOptions, excerpt, summarize};
use super::{BYTES_AT_ONCE, Entry, Error, IMPORT_VALUE_BYTES_MAX, KEYS_AT_ONCE};
use crate::client::{self, Client, WriteOptions};
use crate::types::Key;
use crate::types::limits::{JSON_INTEGER_MAX, VALUE_BYTES_MAX};
use crate::wire::{
    Code, Compare, CompareOperator, CompareTarget, Selector, TxnGet, TxnOp, TxnOpReply, TxnPut, TxnRequest,
};

/// How often a batch is retried when another client changes its keys.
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
    /// The keys that are not replaced, because they are on a lease.
    pub(crate) live_leases: Vec<ItemError>,
}

/// The options of an import.
pub(crate) struct Importer<'a> {
    /// Put in front of every key.
    pub(crate) prefix: &'a [u8],
    pub(crate) existing: Existing,
    /// Whether keys with leases are written too, which makes them permanent.
    pub(crate) include_leased: bool,
    pub(crate) dry_run: bool,
}

impl Importer<'_> {
    /// Takes the pairs out of `parsed` and validates them. Returns the entries in key order, and the number of duplicates.
    ///
    /// The last value of a key wins. If it differs from an earlier one, a warning is added to `parsed`.
    pub(crate) fn validate(&self, name: &str, parsed: &mut Parsed) -> Result<(Vec<Entry>, usize), Error> {
        let leased = std::mem::take(&mut parsed.leased);
        let lines: Vec<usize> = leased.iter().map(|pair| pair.line).collect();
        if self.include_leased {
            parsed.warn_at(&lines, "the key had a lease, and is imported without one, so it will not expire");
            parsed.pairs.extend(leased);
            parsed.pairs.sort_by_key(|pair| pair.line);
        } else {
            parsed
                .warn_at(&lines, "the key had a lease, and is skipped; --include-leased imports it as a permanent key");
        }
        let mut entries = BTreeMap::new();
        let mut duplicates = 0;
        let mut overriding = Vec::new();
        for pair in std::mem::take(&mut parsed.pairs) {
            match self.key_of(&pair) {
                Ok(key) => {
                    let earlier = entries.insert(key, pair.value.clone());
                    duplicates += usize::from(earlier.is_some());
                    overriding.extend(earlier.is_some_and(|earlier| earlier != pair.value).then_some(pair.line));
                }
                Err(reason) if pair.line == 0 => parsed.errors.push(ItemError::of_key(&pair.key, reason)),
                Err(reason) => parsed.errors.push(ItemError::at_line(pair.line, reason)),
            }
        }
        parsed.warn_at(&overriding, "the key already has another value in this input; the last value is used");
        if !parsed.errors.is_empty() {
            let count = parsed.errors.len();
            let errors = summarize(&parsed.errors);
            return Err(Error::invalid(format!("{name}: nothing was written; errors ({count}): {errors}")));
        }
        Ok((entries.into_iter().collect(), duplicates))
    }

    fn key_of(&self, Pair { key, value, .. }: &Pair) -> Result<Key, String> {
        // Check before adding the prefix, which would make an empty key valid.
        if key.is_empty() {
            return Err("the key is missing".to_owned());
        }
        if value.len() > IMPORT_VALUE_BYTES_MAX {
            let bytes = value.len();
            return Err(format!("the value has {bytes} bytes; a cluster can allow at most {IMPORT_VALUE_BYTES_MAX}"));
        }
        Key::new([self.prefix, key].concat()).map_err(|error| error.to_string())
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
        let mut counts = ImportCounts::default();
        if self.existing == Existing::Fail || self.dry_run {
            let mut count = 0;
            progress(Phase::Comparing, count);
            for batch in &batches {
                for ((key, _), comparison) in batch.iter().zip(compare_batch(client, batch).await?) {
                    match comparison {
                        _ if self.is_protected(comparison) => counts.live_leases.push(live_lease(key)),
                        Comparison::Different { .. } => {
                            conflicts.push(ItemError::of_key(key.as_ref(), "it has another value"));
                        }
                        Comparison::Same => counts.same += 1,
                        Comparison::Absent => counts.written += 1,
                    }
                }
                count += batch.len();
                progress(Phase::Comparing, count);
            }
        }
        if self.existing == Existing::Fail && !conflicts.is_empty() {
            let hint = "use --existing skip to keep the existing values, or --existing replace to overwrite them";
            return Err(Error::Conflict(format!(
                "nothing was written; keys with other values ({}): {}; {hint}",
                conflicts.len(),
                summarize(&conflicts)
            )));
        }
        if self.dry_run {
            match self.existing {
                Existing::Replace => counts.replaced = conflicts.len(),
                Existing::Skip | Existing::Fail => counts.skipped = conflicts.len(),
            }
        } else {
            counts = ImportCounts::default();
            let mut count = 0;
            progress(Phase::Writing, count);
            for batch in &batches {
                let done = self.write(client, batch, &mut counts).await;
                done.map_err(|error| {
                    error.with(&format!(
                        "{} keys were written; run the same command again to resume",
                        counts.written + counts.replaced
                    ))
                })?;
                count += batch.len();
                progress(Phase::Writing, count);
            }
        }
        Ok(counts)
    }

    /// Whether a key would be replaced, but belongs to the holder of a lease.
    fn is_protected(&self, comparison: Comparison) -> bool {
        let is_leased = matches!(comparison, Comparison::Different { is_leased: true, .. });
        is_leased && self.existing == Existing::Replace && !self.include_leased
    }

    /// Writes the new and changed keys of a batch in one transaction.
    async fn write(&self, client: &Client, batch: &[Entry], counts: &mut ImportCounts) -> Result<(), Error> {
        for _ in 0..TRIES_MAX {
            let comparison = compare_batch(client, batch).await?;
            let mut request = TxnRequest::default();
            let mut batch_counts = ImportCounts::default();
            for ((key, value), comparison) in batch.iter().zip(comparison) {
                let revision = match (comparison, self.existing) {
                    (Comparison::Same, _) => {
                        batch_counts.same += 1;
                        continue;
                    }
                    (Comparison::Absent, _) => {
                        batch_counts.written += 1;
                        0
                    }
                    _ if self.is_protected(comparison) => {
                        batch_counts.live_leases.push(live_lease(key));
                        continue;
                    }
                    (Comparison::Different { mod_revision, .. }, Existing::Replace) => {
                        batch_counts.replaced += 1;
                        mod_revision
                    }
                    (Comparison::Different { .. }, Existing::Skip) => {
                        batch_counts.skipped += 1;
                        continue;
                    }
                    (Comparison::Different { .. }, Existing::Fail) => {
                        return Err(Error::Conflict(format!(
                            "another client changed the key '{}' during the import",
                            excerpt(key)
                        )));
                    }
                };
                let key = key.as_bytes().clone();
                let target = CompareTarget::ModRevision(revision);
                request.compare.push(Compare { key: key.clone(), target, op: CompareOperator::Equal });
                request.success.push(TxnOp::Put(TxnPut { key, value: value.clone(), lease: 0 }));
            }
            if request.success.is_empty() || client.txn(&request, WriteOptions::default()).await?.value.succeeded {
                counts.written += batch_counts.written;
                counts.replaced += batch_counts.replaced;
                counts.same += batch_counts.same;
                counts.skipped += batch_counts.skipped;
                counts.live_leases.extend(batch_counts.live_leases);
                return Ok(());
            }
        }
        let message = "other clients keep changing the keys that are being imported; stop them and try again";
        Err(Error::Contended(message.to_owned()))
    }
}

fn live_lease(key: &Key) -> ItemError {
    ItemError::of_key(key.as_ref(), "it is on a lease")
}

/// Asks the cluster whether it accepts the largest value, if that is above the default limit. Writes nothing.
async fn probe(client: &Client, entries: &[Entry]) -> Result<(), Error> {
    let largest = entries.iter().max_by_key(|(_, value)| value.len());
    let Some((key, value)) = largest.filter(|(_, value)| value.len() > VALUE_BYTES_MAX) else { return Ok(()) };
    let key = key.as_bytes().clone();
    let never = CompareTarget::Version(JSON_INTEGER_MAX);
    let put = TxnOp::Put(TxnPut { key: key.clone(), value: value.clone(), lease: 0 });
    let compare = vec![Compare { key, target: never, op: CompareOperator::Equal }];
    let request = TxnRequest { compare, success: vec![put], failure: Vec::new() };
    let result = client.txn(&request, WriteOptions::default()).await;
    result.map(drop).map_err(|error| {
        Error::from(error).with("nothing was written; to allow larger values, raise --value-bytes-max on the nodes")
    })
}

/// Splits the entries into transactions.
fn batches(entries: &[Entry]) -> Vec<&[Entry]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (at, (key, value)) in entries.iter().enumerate() {
        let entry_bytes = key.as_bytes().len() + value.len();
        if at > start && (at - start >= KEYS_AT_ONCE || bytes + entry_bytes > BYTES_AT_ONCE) {
            batches.push(&entries[start..at]);
            start = at;
            bytes = 0;
        }
        bytes += entry_bytes;
    }
    if start < entries.len() {
        batches.push(&entries[start..]);
    }
    batches
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::formats::ReadOptions;

    type Validated = Result<(Vec<Entry>, usize), String>;

    fn validate(name: &str, text: &str) -> (Validated, Vec<String>) {
        let mut parsed = crate::migrate::input::parse(name, text.into(), ReadOptions::default()).unwrap();
        let importer = Importer { prefix: b"p/", existing: Existing::Fail, include_leased: false, dry_run: true };
        (importer.validate(name, &mut parsed).map_err(|error| error.to_string()), parsed.warnings)
    }

    #[test]
    fn a_row_without_a_key_is_an_error_even_with_a_prefix() {
        let error = validate("a.csv", "key,value\n,orphan\n").0.unwrap_err();
        assert!(error.ends_with("line 2: the key is missing"), "{error}");
    }

    #[test]
    fn the_last_value_of_a_key_wins_with_a_warning() {
        let (result, warnings) = validate(".env", "A=1\nA=1\nA=2\n");
        assert_eq!(result, Ok((vec![(Key::new("p/A").unwrap(), "2".into())], 2)));
        assert!(warnings.len() == 1 && warnings[0].starts_with("line 3: "), "{warnings:?}");
    }

    #[test]
    fn messages_quote_only_the_start_of_long_input() {
        let long = "k".repeat(100_000);
        for (name, text) in [
            ("consul.json", format!(r#"[{{"key":"{long}","flags":0,"value":"MQ=="}}]"#)),
            ("consul.json", format!(r#"[{{"key":"{long}","flags":0,"value":"!"}}]"#)),
            ("a.json", format!(r#"{{"{long}":{{"a":1}}}}"#)),
            ("a.json", format!(r#"{{"kind":"{long}","apiVersion":"v1"}}"#)),
            ("a.yaml", format!("a: !{long} 1")),
            (".env", format!("a {long}=1")),
            (".env", format!("A='1'{long}")),
            ("a.csv", format!("key,value,encoding\na,1,{long}")),
        ] {
            let error = validate(name, &text).0.unwrap_err();
            assert!(error.len() < 400, "{name}: {} bytes", error.len());
        }
    }
}
