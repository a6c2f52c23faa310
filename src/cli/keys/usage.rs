//! `usage`: the prefixes that hold the most bytes, or take the most writes.

use std::ffi::OsString;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::output::{Format, Output, readable};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{size, time};
use crate::client::UsageQuery;
use crate::config::{Span, wait};
use crate::types::WallTime;
use crate::wire::{UsagePage, UsageTotal};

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
