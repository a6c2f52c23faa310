//! The key commands: `put`, `get`, `del`, `list` and `txn`.
//!
//! Keys and values are passed on byte for byte. A listing is printed page by page, and is never in memory as a whole.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser as _};

use super::browse::{self, Filter, JsonElements, text_line};
use crate::cli::Failure;
use crate::cli::output::{Format, Output, readable};
use crate::cli::support::connect::{Global, ReadArgs, file_or_standard_input, key, range, standard_input};
use crate::cli::support::prompt::ask;
use crate::client::{Client, Expiry, ListOptions, Precondition, WriteOptions};
use crate::config::{Span, wait};
use crate::types::limits::PAGE_RECORDS_DEFAULT;
use crate::types::{KeyRange, LeaseId, Revision};
use crate::wire::{GetReply, PutReply, QueryReply, Record, TxnOpReply, TxnRequest};

/// Write a value
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate put greeting hello\n  quorate put config/app - < app.json\n  \
                        quorate put leader me --if-absent")]
pub(in crate::cli) struct Put {
    /// The key, 1 to 4096 bytes
    key: OsString,
    /// The value; read from standard input if it is '-' or missing. Put '--' before a value that starts with two dashes
    #[arg(allow_hyphen_values = true, value_parser = OsStringValueParser::new().try_map(reject_option))]
    value: Option<OsString>,
    /// Only if the key's mod revision is this one (compare-and-swap)
    #[arg(long, value_name = "REVISION", conflicts_with = "if_absent")]
    if_match: Option<u64>,
    /// Only if the key does not exist
    #[arg(long)]
    if_absent: bool,
    /// Attach the key to this lease; it is deleted when the lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = super::lease::lease_id, allow_negative_numbers = true)]
    lease: Option<LeaseId>,
    /// Delete the key after this time, unless it is written again; 1s to 285years
    #[arg(long, value_name = "DURATION", value_parser = wait, conflicts_with = "lease")]
    ttl: Option<Span>,
    /// Wait until the write is archived off-site. If that exceeds --timeout, the write stays committed and the exit
    /// code is 3
    #[arg(long)]
    offsite: bool,
}

/// Rejects a value that looks like an unknown option, unless it comes after `--`.
fn reject_option(value: OsString) -> Result<OsString, &'static str> {
    let is_escaped = || std::env::args_os().skip_while(|word| word != "--").skip(1).any(|word| word == value);
    match value.as_encoded_bytes().starts_with(b"--") && !is_escaped() {
        true => Err("unknown option; if it is the value, put '--' before it"),
        false => Ok(value),
    }
}

impl Put {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let key = key(self.key)?;
        let client = global.client()?;
        let value = match self.value {
            Some(value) if value != "-" => value.into_encoded_bytes(),
            _ => standard_input("value")?,
        };
        let precondition = match (self.if_match, self.if_absent) {
            (Some(revision), _) => Precondition::Match(Revision::new(revision)),
            (None, true) => Precondition::Absent,
            (None, false) => Precondition::None,
        };
        let options = WriteOptions { precondition, offsite: self.offsite, timeout: None };
        let expiry = self.lease.map(Expiry::Lease);
        let reply = match expiry.or(self.ttl.map(|ttl| Expiry::Ttl(ttl.0))) {
            Some(expiry) => client.put_expiring(&key, value.into(), expiry, options).await?.value,
            None => client.put(&key, value.into(), options).await?.value,
        };
        let text = match reply.version {
            1 => format!("created at revision {}", reply.mod_revision),
            version => format!("updated at revision {}, version {version}", reply.mod_revision),
        };
        global.print(&reply, &text)
    }
}

/// Read a value
///
/// Text output is the raw value, followed by a newline only on a terminal. The exit code is 1 if the key does not
/// exist.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate get greeting\n  quorate get greeting --consistency stale\n  \
                        quorate get greeting --revision 5 --output json")]
pub(in crate::cli) struct Get {
    /// The key
    key: OsString,
    #[command(flatten)]
    read: ReadArgs,
}

impl Get {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let key = key(self.key)?;
        let options = self.read.options()?;
        let Some(record) = global.client()?.get(&key, options).await?.value else {
            return Err(Failure::refused(format!("there is no key '{}'", readable(key.as_bytes()))));
        };
        global.print_with(&record, |out| out.raw(record.value.as_deref().unwrap_or_default()))
    }
}

/// Delete a key, or all keys of a prefix or range
///
/// The exit code is 1 if a single key does not exist. A prefix or range without keys is not an error.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate del greeting\n  quorate del --prefix tmp/\n  \
                        quorate del --start a --end b")]
#[command(group = clap::ArgGroup::new("what").args(["key", "prefix", "start"]).required(true))]
pub(in crate::cli) struct Del {
    /// The key
    key: Option<OsString>,
    /// Delete every key with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// First key of the range; needs --end
    #[arg(long, value_name = "KEY", requires = "end")]
    start: Option<OsString>,
    /// End of the range (exclusive)
    // List the conflicts explicitly: clap ignores `requires` if the required argument conflicts with a given one.
    #[arg(long, value_name = "KEY", requires = "start", conflicts_with_all = ["key", "prefix"])]
    end: Option<OsString>,
    /// Only if the key's mod revision is this one (compare-and-swap)
    #[arg(long, value_name = "REVISION", requires = "key", conflicts_with_all = ["prefix", "start"])]
    if_match: Option<u64>,
    /// Wait until the write is archived off-site. If that exceeds --timeout, the write stays committed and the exit
    /// code is 3
    #[arg(long)]
    offsite: bool,
    /// Allow an empty --prefix, which deletes every key, or an empty --start. Without it, the command asks at a
    /// terminal, and refuses in a script
    #[arg(long)]
    yes: bool,
}

/// Asks before deleting a range that has no lower bound, which an unset variable in `--prefix "$NAME"` gives. Without a
/// terminal, it refuses.
async fn confirm_unbounded(client: &Client, range: &KeyRange) -> Result<(), Failure> {
    let options = ListOptions { page_records: Some(1), keys_only: true, ..ListOptions::default() };
    let count = client.list_page(range, None, options).await?.value.count;
    let effect = match range.end() {
        None => format!("empty prefix matches every key: this deletes all {count} keys of the store"),
        Some(end) => {
            format!("empty --start is the first key: this deletes all {count} keys before '{}'", readable(end))
        }
    };
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::usage(format!("an {effect}; nothing was deleted. To delete them, give --yes")));
    }
    if count == 0 { Ok(()) } else { ask(&format!("An {effect}.")).await }
}

impl Del {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let precondition =
            self.if_match.map_or(Precondition::None, |revision| Precondition::Match(Revision::new(revision)));
        let options = WriteOptions { precondition, offsite: self.offsite, timeout: None };
        let reply = match self.key {
            Some(argument) => {
                let key = key(argument)?;
                let reply = client.delete(&key, options).await?.value;
                if reply.deleted == 0 {
                    return Err(Failure::refused(format!("there is no key '{}'", readable(key.as_bytes()))));
                }
                reply
            }
            None => {
                let range = range(self.prefix, self.start, self.end)?;
                if range.start().is_empty() && !self.yes {
                    confirm_unbounded(&client, &range).await?;
                }
                client.delete_range(&range, options).await?.value
            }
        };
        global.print(&reply, &format!("deleted {} at revision {}", reply.deleted, reply.revision))
    }
}

/// List keys and values in order, all at one revision
///
/// Text output has one record per line: the key, a tab and the value. Binary data is escaped. With --delimiter, a
/// subtree is one line with its prefix.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate list config/\n  quorate list --keys-only --limit 10\n  \
                        quorate list config/ --delimiter /\n  quorate list --contains password --keys-only\n  \
                        quorate list --start a --end b --desc --output json")]
pub(in crate::cli) struct List {
    /// Only keys with this prefix
    prefix: Option<OsString>,
    /// First key of the range
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    start: Option<OsString>,
    /// End of the range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    end: Option<OsString>,
    /// List one level of the key tree: keys that have this text after the prefix are grouped into subtrees
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["start", "end", "contains"])]
    delimiter: Option<OsString>,
    /// Only keys that contain this text, ignoring case
    #[arg(long, value_name = "TEXT")]
    contains: Option<OsString>,
    /// Maximum number of records
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    /// List in descending order
    #[arg(long)]
    desc: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl List {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let read = self.read.options()?;
        let options = ListOptions { read, page_records: None, keys_only: self.keys_only, descending: self.desc };
        let range = range(self.prefix, self.start, self.end)?;
        if let Some(filter) = self.delimiter.map(Filter::Delimiter).or(self.contains.map(Filter::Contains)) {
            return browse::list(global, &range, &filter, options, self.limit).await;
        }
        let client = global.client()?;
        let mut out = global.out();
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut cursor: Option<String> = None;
        let mut elements = JsonElements::default();
        loop {
            let page_records = u32::try_from(left.min(PAGE_RECORDS_DEFAULT as u64)).ok();
            let page =
                client.list_page(&range, cursor.as_deref(), ListOptions { page_records, ..options }).await?.value;
            if cursor.is_none() && out.format == Format::Json {
                out.text(&format!("{{\"revision\":{},\"count\":{},\"items\":[", page.revision, page.count))?;
            }
            for record in page.items.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                match out.format {
                    Format::Json => elements.write(&mut out, record)?,
                    Format::Text => out.line(&text_line(record))?,
                }
            }
            left = left.saturating_sub(page.items.len() as u64);
            cursor = page.next_cursor.filter(|_| left > 0);
            if cursor.is_none() {
                break;
            }
        }
        if out.format == Format::Json {
            out.line(if elements.count == 0 { "]}" } else { "\n]}" })?;
        }
        out.finish()
    }
}

/// Run a transaction
///
/// The file holds the JSON body of POST /v1/txn. The exit code is 0 for either branch; the output shows which one ran.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  echo '{\"compare\":[{\"key\":\"a\",\"target\":\"version\",\"op\":\"==\",\"value\":0}],\n    \
                        \"success\":[{\"put\":{\"key\":\"a\",\"value\":\"1\"}}],\n    \
                        \"failure\":[{\"get\":{\"key\":\"a\"}}]}' | quorate txn -"
)]
pub(in crate::cli) struct TxnFile {
    /// The file; '-' is standard input
    file: PathBuf,
    /// Wait until the write is archived off-site. If that exceeds --timeout, the write stays committed and the exit
    /// code is 3
    #[arg(long)]
    offsite: bool,
}

impl TxnFile {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let text = file_or_standard_input(&self.file, "transaction")?;
        let request = TxnRequest::from_json(&text)
            .map_err(|error| Failure::usage(format!("{} is not a valid transaction: {error}", name_of(&self.file))))?;
        let reply =
            client.txn(&request, WriteOptions { offsite: self.offsite, ..WriteOptions::default() }).await?.value;
        let branch = if reply.succeeded { "succeeded" } else { "failed" };
        global.print_with(&reply, |out| {
            out.line(&format!("{branch} at revision {}", reply.revision))?;
            show(out, &reply.responses, "")
        })
    }
}

/// Prints the responses of one branch, with `indent` before each line.
fn show(out: &mut Output, responses: &[TxnOpReply], indent: &str) -> Result<(), Failure> {
    let records = |out: &mut Output, records: &[Record]| {
        records.iter().try_for_each(|record| {
            let value = record.value.as_deref().unwrap_or_default();
            out.line(&format!("{indent}  {}\t{}", readable(&record.key), readable(value)))
        })
    };
    let put = |put: &PutReply| format!("{indent}put {} version {}", readable(&put.key), put.version);
    for response in responses {
        match response {
            TxnOpReply::Put(reply) => out.line(&put(reply))?,
            TxnOpReply::Delete(deleted) => out.line(&format!("{indent}deleted {}", deleted.deleted))?,
            TxnOpReply::Get(GetReply { count, items }) | TxnOpReply::Found(QueryReply { count, items, .. }) => {
                out.line(&format!("{indent}got {count}"))?;
                records(out, items)?;
            }
            TxnOpReply::Updated(updated) => {
                out.line(&format!("{} instead of", put(&updated.put)))?;
                records(out, std::slice::from_ref(&updated.prev))?;
            }
            TxnOpReply::Taken(taken) => {
                out.line(&format!("{indent}deleted {}", taken.deleted))?;
                records(out, &taken.prev)?;
            }
            TxnOpReply::Grant(granted) => out.line(&format!("{indent}granted lease {}", granted.lease))?,
            TxnOpReply::Revoke(ended) => out.line(&format!("{indent}revoked a lease, deleted {}", ended.deleted))?,
            TxnOpReply::Txn(inner) => {
                out.line(&format!("{indent}{}", if inner.succeeded { "succeeded" } else { "failed" }))?;
                show(out, &inner.responses, &format!("{indent}  "))?;
            }
        }
    }
    Ok(())
}

fn name_of(file: &Path) -> String {
    if file.as_os_str() == "-" { "standard input".to_owned() } else { file.display().to_string() }
}
