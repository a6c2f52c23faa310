//! The commands for browsing: `list --delimiter`, `list --contains`, `history`, `locks` and `usage`.
//!
//! Keys and values are printed page by page, and are never in memory as a whole.

use std::ffi::OsString;

use bytes::Bytes;
use serde::Serialize;

use super::lease::seconds;
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, Output, json_text, known, readable};
use crate::cli::support::connect::{Global, ReadArgs, key};
use crate::cli::support::fields::{size, time};
use crate::client::{ListOptions, ReadOptions, UsageQuery};
use crate::config::{Span, wait};
use crate::types::{KeyRange, Revision, WallTime};
use crate::wire::{KeyVersion, LockDetails, OlderVersions, Record, TreePage, UsagePage, UsageTotal, VersionKind};

/// The most entries that one request asks for.
const PAGE_ENTRIES_MAX: u64 = 1_000;

/// Which keys `list` prints.
pub(in crate::cli) enum Filter {
    Delimiter(OsString),
    Contains(OsString),
}

/// Writes the elements of a JSON array, one per line.
#[derive(Default)]
pub(super) struct JsonElements {
    pub(super) count: u64,
}

impl JsonElements {
    pub(super) fn write(&mut self, out: &mut Output, element: &impl Serialize) -> Result<(), Failure> {
        self.count += 1;
        out.text(&format!("{}\n{}", if self.count == 1 { "" } else { "," }, json_text(element)?))
    }
}

fn page_size(left: u64) -> Option<u32> {
    Some(left.min(PAGE_ENTRIES_MAX) as u32)
}

/// The lines of a page's keys and subtrees, merged in the order of the listing.
fn text_lines(items: &[Record], prefixes: &[Bytes], descending: bool) -> Vec<String> {
    let keys = items.iter().map(|record| (&record.key, text_line(record)));
    let mut lines: Vec<_> = keys.chain(prefixes.iter().map(|prefix| (prefix, readable(prefix)))).collect();
    lines.sort_by(|(one, _), (other, _)| if descending { other.cmp(one) } else { one.cmp(other) });
    lines.into_iter().map(|(_, line)| line).collect()
}

/// Prints a level of the key tree, or the result of a search. With a delimiter, `range` must be a prefix range.
pub(in crate::cli) async fn list(
    global: &Global,
    range: &KeyRange,
    filter: &Filter,
    options: ListOptions,
    limit: Option<u64>,
) -> Result<(), Failure> {
    let client = global.client()?;
    let mut out = global.out();
    let mut left = limit.unwrap_or(u64::MAX);
    let mut cursor = None::<String>;
    let mut elements = JsonElements::default();
    let mut all_prefixes = Vec::new();
    loop {
        let options = ListOptions { page_records: page_size(left), ..options };
        let at = cursor.as_deref();
        let (revision, items, mut prefixes, next) = match filter {
            Filter::Delimiter(text) => {
                let page = client.tree_page(range.start(), text.as_encoded_bytes(), at, options).await?.value;
                let prefixes = page.prefix_bytes().map_err(Failure::integrity)?;
                (page.revision, page.items, prefixes, page.next_cursor)
            }
            Filter::Contains(text) => {
                let page = client.search_page(range, text.as_encoded_bytes(), at, options).await?.value;
                (page.revision, page.items, Vec::new(), page.next_cursor)
            }
        };
        left = left.saturating_sub((items.len() + prefixes.len()) as u64);
        if out.format == Format::Text {
            text_lines(&items, &prefixes, options.descending).iter().try_for_each(|line| out.line(line))?;
        } else {
            if cursor.is_none() {
                out.text(&format!("{{\"revision\":{revision},\"items\":["))?;
            }
            items.iter().try_for_each(|record| elements.write(&mut out, record))?;
            if options.descending {
                prefixes.reverse();
            }
            all_prefixes.append(&mut prefixes);
        }
        cursor = next.filter(|_| left > 0);
        if cursor.is_none() {
            break;
        }
    }
    if out.format == Format::Json {
        out.text("]")?;
        let TreePage { prefixes, prefixes_base64, .. } = TreePage::new(Revision::ZERO, Vec::new(), &all_prefixes, None);
        if matches!(filter, Filter::Delimiter(_)) {
            out.text(&format!(",\"prefixes\":{}", json_text(&prefixes)?))?;
        }
        if !prefixes_base64.is_empty() {
            out.text(&format!(",\"prefixes_base64\":{}", json_text(&prefixes_base64)?))?;
        }
        out.line("}")?;
    }
    out.finish()
}

/// Show the versions of a key that are not compacted, newest first
///
/// Text output has one change per line: the revision, the time, put or delete, and the value, separated by tabs. The
/// store records the time of only some revisions, so a time can be a range, written EARLIEST..LATEST. With --revision,
/// the list starts at the version in effect at that revision. The exit code is 1 if there is no version.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate history config/app\n  quorate history config/app --limit 5 --output json")]
pub(in crate::cli) struct History {
    /// The key
    key: OsString,
    /// Maximum number of versions
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Omit the values
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    read: ReadArgs,
}

fn version_line(version: &KeyVersion) -> String {
    let bound = |at: Option<u64>| at.map(|at| time(WallTime::new(at))).unwrap_or_default();
    let when = match (version.time_min_unix_ms, version.time_max_unix_ms) {
        (None, None) => "-".to_owned(),
        (earliest, latest) if earliest == latest => bound(earliest),
        (earliest, latest) => format!("{}..{}", bound(earliest), bound(latest)),
    };
    let kind = if version.kind == VersionKind::Put { "put" } else { "delete" };
    let value = version.value.as_ref().map(|value| format!("\t{}", readable(value)));
    format!("{}\t{when}\t{kind}{}", version.mod_revision, value.unwrap_or_default())
}

impl History {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let key = key(self.key)?;
        let mut read = self.read.options()?;
        let client = global.client()?;
        let mut out = global.out();
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut elements = JsonElements::default();
        let (older, compacted) = loop {
            let options =
                ListOptions { read, page_records: page_size(left), keys_only: self.keys_only, descending: false };
            let page = client.history_page(&key, options).await?.value;
            if page.versions.is_empty() && left == self.limit.unwrap_or(u64::MAX) {
                let key = readable(key.as_bytes());
                let oldest = page.compacted_revision;
                let since = (page.older != OlderVersions::None).then(|| format!(" since revision {oldest}"));
                return Err(Failure::refused(format!("there was no key '{key}'{}", since.unwrap_or_default())));
            }
            if out.format == Format::Json && elements.count == 0 {
                out.text(&format!("{{\"revision\":{},\"versions\":[", page.revision))?;
            }
            for version in &page.versions {
                match out.format {
                    Format::Json => elements.write(&mut out, version)?,
                    Format::Text => out.line(&version_line(version))?,
                }
            }
            left = left.saturating_sub(page.versions.len() as u64);
            match page.next_revision.filter(|_| left > 0).map(Revision::new) {
                // Set `min_revision`, because a lagging endpoint may serve the next page.
                Some(next) => read = ReadOptions { revision: Some(next), min_revision: Some(next), ..read },
                None => break (page.older, page.compacted_revision),
            }
        };
        let is_json = out.format == Format::Json;
        if is_json {
            out.line(&format!("\n],\"compacted_revision\":{compacted},\"older\":{}}}", json_text(&older)?))?;
        }
        out.finish()?;
        if !is_json && older == OlderVersions::Compacted {
            note(&format!("older versions were compacted; the history begins at revision {compacted}"));
        }
        Ok(())
    }
}

/// List the locks and elections that are held
///
/// It needs permission to read the whole prefix. With --output json, each lock also has its first waiters.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate locks\n  quorate locks jobs/ --output json")]
pub(in crate::cli) struct Locks {
    /// Only locks whose name has this prefix
    prefix: Option<OsString>,
}

impl Locks {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let prefix = self.prefix.unwrap_or_default();
        let mut all = Vec::new();
        let mut cursor = None::<String>;
        loop {
            let page = client.locks_page(prefix.as_encoded_bytes(), cursor.as_deref()).await?.value;
            all.extend(page.locks);
            cursor = page.next_cursor;
            if cursor.is_none() {
                break;
            }
        }
        let row = |LockDetails { name, holder, waiter_count, .. }: &LockDetails| {
            let value = holder
                .value
                .as_ref()
                .map_or_else(|| format!("({} bytes)", holder.value_bytes), |value| readable(value));
            let token = holder.fencing_token.to_string();
            let left = known(holder.remaining_seconds.map(seconds));
            vec![readable(name), holder.lease_string.clone(), token, left, waiter_count.to_string(), value]
        };
        let columns = ["LOCK", "LEASE", "TOKEN", "LEFT", "WAITERS", "VALUE"];
        global.print_with(&all, |out| out.table(&columns, all.iter().map(row)))
    }
}

pub(super) fn text_line(record: &Record) -> String {
    match &record.value {
        Some(value) => format!("{}\t{}", readable(&record.key), readable(value)),
        None => readable(&record.key),
    }
}

/// Show which prefixes hold the most bytes, or take the most writes
///
/// Bytes are those of the current keys and values, as a quota counts them. Writes are the puts and deletes in the history
/// that is not compacted. It needs permission to read the whole prefix.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate usage\n  quorate usage /registry/ --writes --window 10m --depth 2")]
pub(in crate::cli) struct Usage {
    /// Only keys with this prefix
    prefix: Option<OsString>,
    /// Count writes instead of stored bytes
    #[arg(long)]
    writes: bool,
    /// With --writes: how far back to count
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = wait, requires = "writes")]
    window: Span,
    /// Group the keys this many levels below the prefix
    #[arg(long, value_name = "LEVELS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    depth: u8,
    /// Separator of the levels of a key
    #[arg(long, value_name = "TEXT", default_value = "/")]
    delimiter: OsString,
    /// Maximum number of prefixes
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=500))]
    limit: u16,
}

impl Usage {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let query = UsageQuery {
            prefix: self.prefix.unwrap_or_default().into_encoded_bytes().into(),
            writes_within: self.writes.then_some(self.window.0),
            delimiter: Some(self.delimiter.into_encoded_bytes().into()),
            depth: Some(self.depth),
            page_rows: None,
        };
        let mut usage = global.client()?.usage(&query).await?;
        usage.groups.truncate(self.limit.into());
        global.print_with(&usage, |out| table(out, &usage, self.writes))?;
        if global.output == Format::Json {
            return Ok(());
        }
        if usage.compacted {
            note("only the writes since the last compaction are counted");
        } else if let Some(since) = usage.since_unix_ms {
            note(&format!("writes are counted since {}", time(WallTime::new(since))));
        }
        if usage.approximate {
            note("the writes are spread over many prefixes, so each row is a lower bound; the total is exact");
        }
        Ok(())
    }
}

fn table(out: &mut Output, usage: &UsagePage, counts_writes: bool) -> Result<(), Failure> {
    let weight = |sum: UsageTotal| if counts_writes { sum.count } else { sum.bytes };
    let row = |name: String, sum: UsageTotal| {
        let share = format!("{:.1}%", 100.0 * weight(sum) as f64 / weight(usage.total).max(1) as f64);
        match counts_writes {
            true => vec![sum.count.to_string(), share, sum.deletes.to_string(), size(sum.bytes), name],
            false => vec![size(sum.bytes), share, sum.count.to_string(), name],
        }
    };
    let columns: &[&str] = match counts_writes {
        true => &["WRITES", "SHARE", "DELETES", "WRITTEN", "PREFIX OR KEY"],
        false => &["SIZE", "SHARE", "KEYS", "PREFIX OR KEY"],
    };
    let groups = usage.groups.iter().map(|group| row(readable(&group.name), group.sum));
    out.table(columns, groups.chain([row("(total)".to_owned(), usage.total)]))
}
