//! `import`: keys and values out of a file, into a cluster that runs.
//!
//! Guarantees: nothing is written before the whole file was read without a fault and, unless told otherwise, no other value was found
//! under its keys; what stands there already is not written again, so that an import that was broken off is gone on with by giving the
//! same command. Leaves out: how forms are read (`read`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::read::{Read, form_of, read};
use super::running::{Running, Source};
use super::{BYTES_AT_ONCE, Fault, Form, KEYS_AT_ONCE, Pair, etcd, shown};
use crate::api::model::{
    Code, Compare, CompareOperator, CompareTarget, Selector, TxnGet, TxnOp, TxnOpReply, TxnPut, TxnRequest,
};
use crate::cli::Failure;
use crate::cli::connect::Global;
use crate::cli::facts;
use crate::cli::failure::note;
use crate::client::{Client, WriteOptions};
use crate::codec::text;
use crate::types::Key;
use crate::types::limits::{JSON_INTEGER_MAX, KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};

/// The largest value that nodes can be told to take.
const BYTES_MAX: usize = TXN_BYTES_MAX - KEY_BYTES_MAX;

/// How often keys are looked at again that somebody else changes.
const TRIES_MAX: usize = 20;

/// Bring keys and values out of a file into the cluster
///
/// The whole file is read first: with a fault in it nothing is written. Keys that have the same value already are left as they are, so an
/// import that was broken off goes on with the same command. Beside the formats below it reads what 'etcdctl snapshot save' writes.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate import app.jsonl --dry-run\n  quorate import .env --prefix app/ --existing replace\n  consul kv export | quorate import -\n  quorate import etcd.db --prefix old/\n  quorate import http://etcd.example:2379 --follow"
)]
pub(in crate::cli) struct Import {
    /// Where from: a file, - for standard input, or the URL of an etcd that runs (3.4 and later)
    #[arg(value_name = "FILE|URL")]
    file: PathBuf,
    /// What is put before every key
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// How it is written [default: by its name, or how it begins]
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<Form>,
    /// What becomes of keys that have another value
    #[arg(long, value_name = "WHAT", value_enum, default_value_t = Existing::Fail)]
    existing: Existing,
    /// Only tell what would be written
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    running: Running,
}

/// What becomes of keys that are there with another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Existing {
    /// Write nothing, and name them
    Fail,
    /// Keep their values
    Skip,
    /// Give them the value of the file
    Replace,
}

/// What the cluster has under a key, compared with the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    Same,
    /// Another value, of this revision.
    Other(u64),
}

#[derive(Debug, Default)]
struct Tally {
    written: usize,
    replaced: usize,
    same: usize,
    skipped: usize,
}

pub(super) type Entry = (Key, Bytes);

impl Import {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let name = self.file.display().to_string();
        let client = global.client()?;
        if self.running.follows() && !is_url(&name) {
            return Err(Failure::usage(format!("{name}: only an etcd that runs can be followed, by its URL")));
        }
        if self.running.follows() && self.existing == Existing::Skip {
            return Err(Failure::usage(
                "--existing skip and --follow contradict each other: what is followed is replaced",
            ));
        }
        let mut source = if is_url(&name) { Some(self.running.open(&name).await?) } else { None };
        let (entries, again) = match &mut source {
            Some(Source { pairs, leased, .. }) => {
                tell_leased(*leased);
                self.checked(&name, (std::mem::take(pairs), Vec::new()))?
            }
            None => self.entries(&name)?,
        };
        probe(&client, &entries).await?;
        let tally = self.bring(&client, &entries).await?;
        facts::tell(
            global,
            vec![
                ("file", json!(name)),
                ("dry_run", json!(self.dry_run)),
                ("written", json!(tally.written)),
                ("replaced", json!(tally.replaced)),
                ("same", json!(tally.same)),
                ("skipped", json!(tally.skipped)),
                ("given_again", json!(again)),
            ],
        )?;
        match source.filter(|_| self.running.follows()) {
            Some(source) => {
                let prefix = Bytes::copy_from_slice(self.prefix.as_encoded_bytes());
                if self.running.copies() {
                    source.tell_others(&client, &prefix, &entries).await?;
                }
                // It may be followed for days.
                drop(entries);
                source.follow(global, &client, &prefix).await
            }
            None => Ok(()),
        }
    }

    /// Looks what is there, and writes what is to be written.
    async fn bring(&self, client: &Client, entries: &[Entry]) -> Result<Tally, Failure> {
        let batches = batches(entries);
        let line = progress(entries.len() as u64);
        let mut conflicts = Vec::new();
        let mut tally = Tally::default();
        if self.existing == Existing::Fail || self.dry_run {
            line.set_message("looking what is there");
            for batch in &batches {
                for ((key, _), found) in batch.iter().zip(look(client, batch).await?) {
                    match found {
                        Found::Other(_) => conflicts.push(Fault::of_key(key.as_ref(), "it has another value")),
                        Found::Same => tally.same += 1,
                        Found::Nothing => tally.written += 1,
                    }
                }
                line.inc(batch.len() as u64);
            }
        }
        if self.existing == Existing::Fail && !conflicts.is_empty() {
            line.finish_and_clear();
            let why = "--existing skip keeps what is there, replace takes what is in the file";
            return Err(Failure::refused(format!(
                "nothing was written; keys with other values ({}): {}; {why}",
                conflicts.len(),
                shown(&conflicts)
            )));
        }
        if self.dry_run {
            match self.existing {
                Existing::Replace => tally.replaced = conflicts.len(),
                Existing::Skip | Existing::Fail => tally.skipped = conflicts.len(),
            }
        } else {
            tally = Tally::default();
            line.set_position(0);
            line.set_message("writing");
            for batch in &batches {
                let done = self.write(client, batch, &mut tally).await;
                done.map_err(|failure| {
                    line.finish_and_clear();
                    failure.with(&format!(
                        "{} keys were written; the same command goes on",
                        tally.written + tally.replaced
                    ))
                })?;
                line.inc(batch.len() as u64);
            }
        }
        line.finish_and_clear();
        Ok(tally)
    }

    /// All keys of the file with their values, and how many were given again further down.
    fn entries(&self, name: &str) -> Result<(Vec<Entry>, usize), Failure> {
        let wrong = |why: String| Failure::usage(format!("{name}: {why}"));
        if name.contains("://") {
            return Err(wrong("only files can be read, and an etcd at http:// or https://".to_owned()));
        }
        let mut bytes = Vec::new();
        let read_all = if self.file == Path::new("-") {
            std::io::stdin().lock().read_to_end(&mut bytes)
        } else {
            std::fs::File::open(&self.file).and_then(|mut file| file.read_to_end(&mut bytes))
        };
        read_all.map_err(|error| wrong(error.to_string()))?;
        let read = if self.format.is_none() && etcd::is_snapshot(&bytes) {
            let etcd::Snapshot { pairs, leased } = etcd::read(&bytes.into()).map_err(wrong)?;
            tell_leased(leased);
            (pairs, Vec::new())
        } else {
            let text = text::read(&bytes).map_err(|error| wrong(error.to_string()))?;
            let form = self.format.or_else(|| form_of(name, &text));
            read(form.ok_or_else(|| wrong("its format can't be told; name it with --format".to_owned()))?, &text)
        };
        self.checked(name, read)
    }

    /// What was read, once there is no fault in it.
    fn checked(&self, name: &str, (pairs, mut faults): Read) -> Result<(Vec<Entry>, usize), Failure> {
        let (mut all, mut again) = (BTreeMap::new(), 0);
        for Pair { key: name, value, line } in pairs {
            let key = Key::new([self.prefix.as_encoded_bytes(), &name].concat());
            let fault = match &key {
                Err(error) => Some(error.to_string()),
                Ok(_) if value.len() > BYTES_MAX => Some(format!(
                    "the value has {} bytes; {BYTES_MAX} are the most that a cluster can allow",
                    value.len()
                )),
                Ok(_) => None,
            };
            match (key, fault) {
                (Ok(key), None) => again += usize::from(all.insert(key, value).is_some()),
                // What is no list of lines has keys alone.
                (_, fault) if line == 0 => faults.push(Fault::of_key(&name, fault.unwrap_or_default())),
                (_, fault) => faults.push(Fault::at_line(line, fault.unwrap_or_default())),
            }
        }
        if !faults.is_empty() {
            let (count, faults) = (faults.len(), shown(&faults));
            return Err(Failure::usage(format!("{name}: nothing was written; faults ({count}): {faults}")));
        }
        Ok((all.into_iter().collect(), again))
    }

    /// Writes what is to be written of a few keys, all at one revision.
    async fn write(&self, client: &Client, batch: &[Entry], tally: &mut Tally) -> Result<(), Failure> {
        for _ in 0..TRIES_MAX {
            let found = look(client, batch).await?;
            let mut request = TxnRequest { compare: Vec::new(), success: Vec::new(), failure: Vec::new() };
            let mut now = Tally::default();
            for ((key, value), found) in batch.iter().zip(found) {
                let revision = match (found, self.existing) {
                    (Found::Same, _) => {
                        now.same += 1;
                        continue;
                    }
                    (Found::Nothing, _) => {
                        now.written += 1;
                        0
                    }
                    (Found::Other(revision), Existing::Replace) => {
                        now.replaced += 1;
                        revision
                    }
                    (Found::Other(_), Existing::Skip) => {
                        now.skipped += 1;
                        continue;
                    }
                    (Found::Other(_), Existing::Fail) => {
                        return Err(Failure::refused(format!("the key '{key}' has got another value meanwhile")));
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
        Err(Failure::unavailable("somebody else changes the same keys all the time"))
    }
}

fn is_url(name: &str) -> bool {
    name.starts_with("http://") || name.starts_with("https://")
}

fn tell_leased(count: usize) {
    if count > 0 {
        note(&format!("keys with leases are left out ({count}): they end with the programs that hold them"));
    }
}

/// Has the cluster say whether it takes the largest value, where it does not by default. Nothing is written by it.
async fn probe(client: &Client, entries: &[Entry]) -> Result<(), Failure> {
    let largest = entries.iter().max_by_key(|(_, value)| value.len());
    let Some((key, value)) = largest.filter(|(_, value)| value.len() > VALUE_BYTES_MAX) else { return Ok(()) };
    let (key, never) = (key.as_bytes().clone(), CompareTarget::Version(JSON_INTEGER_MAX));
    let put = TxnOp::Put(TxnPut { key: key.clone(), value: value.clone(), lease: 0 });
    let compare = vec![Compare { key, target: never, op: CompareOperator::Equal }];
    let request = TxnRequest { compare, success: vec![put], failure: Vec::new() };
    let taken = client.txn(&request, WriteOptions::default()).await;
    taken
        .map(drop)
        .map_err(|error| Failure::from(error).with("nothing was written; --value-bytes-max of the nodes allows more"))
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

/// What the cluster has under a few keys.
pub(super) async fn look(client: &Client, batch: &[Entry]) -> Result<Vec<Found>, Failure> {
    let (mut found, mut waiting) = (Vec::with_capacity(batch.len()), vec![batch]);
    while let Some(part) = waiting.pop() {
        let get = |(key, _): &Entry| {
            TxnOp::Get(TxnGet { selector: Selector::Key(key.as_bytes().clone()), limit: None, keys_only: false })
        };
        let request = TxnRequest { compare: Vec::new(), success: part.iter().map(get).collect(), failure: Vec::new() };
        let answer = match client.txn(&request, WriteOptions::default()).await {
            Ok(answer) => answer.value,
            // What is there may be larger than what comes, and more than one answer holds.
            Err(error) if part.len() > 1 && error.code() == Some(Code::BadRequest) => {
                let (first, second) = part.split_at(part.len() / 2);
                waiting.extend([second, first]);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for ((_, value), reply) in part.iter().zip(answer.responses) {
            let TxnOpReply::Get(reply) = reply else {
                return Err(Failure::integrity("a read was answered as something else"));
            };
            found.push(match reply.items.first() {
                None => Found::Nothing,
                Some(record) if record.value.as_ref() == Some(value) => Found::Same,
                Some(record) => Found::Other(record.mod_revision),
            });
        }
    }
    Ok(found)
}

/// A line that is drawn anew while it goes on; on a standard error that is no terminal, nothing.
fn progress(keys: u64) -> ProgressBar {
    let line = ProgressBar::new(keys);
    // A template that is wrong would only cost the looks.
    if let Ok(style) = ProgressStyle::with_template("{bar:20} {pos} of {len}, {per_sec}  {msg}") {
        line.set_style(style);
    }
    line
}
