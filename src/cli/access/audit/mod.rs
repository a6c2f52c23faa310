//! `audit`: searches and verifies the audit logs of all members, or copies of them.
//!
//! The exit code is 3 if a member did not answer, and 4 if a log was tampered with.

mod source;

use serde::Serialize;

use self::source::{Line, SourceArgs};
use crate::audit::{ChainVerifier, Record};
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::keys::changes::parse_moment;
use crate::cli::output::{Format, json_text, known, readable};
use crate::cli::support::connect::Global;
use crate::types::WallTime;
use crate::types::units::rfc3339;

/// The most faults that are reported per log.
const FAULTS_MAX: usize = 20;

/// Search and verify the audit log
///
/// Each node records the admin requests, sign-ins and denied requests that it receives. With 'serve --audit' it also
/// records reads and writes of keys.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate audit search --user ada --since 1day\n  quorate audit verify")]
pub(in crate::cli) enum AuditCommand {
    Search(Search),
    Verify(Verify),
}

/// Search the audit log, oldest record first
///
/// With --output json, the records are printed as they are stored, one per line.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate audit search --key config/db --since 2h\n  \
                        quorate audit search --refused --output json /var/lib/quorate")]
pub(in crate::cli) struct Search {
    #[command(flatten)]
    from: SourceArgs,
    /// Only requests by this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only requests for this key, or for a range that includes it
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Only requests whose method and path contain this text
    #[arg(long, value_name = "TEXT")]
    request: Option<String>,
    /// Only requests that failed authentication or authorization (401, 403)
    #[arg(long)]
    refused: bool,
    /// Only records from this time on: a time such as 2026-11-20T09:30:00Z, or a duration before now such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    since: Option<WallTime>,
}

/// Check that no audit record was changed or removed
///
/// Anyone who can write the files can truncate the log at either end, or rewrite all of it. To detect that, save the
/// last hash that this command prints, and pass it to --holds later. Or compare with the copies in a backup repository,
/// by giving its URL.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate audit verify\n  quorate audit verify /var/lib/quorate\n  \
                        quorate audit verify s3://bucket/prefix --identity key.txt")]
pub(in crate::cli) struct Verify {
    #[command(flatten)]
    from: SourceArgs,
    /// Hash of a record that must be in the log, from an earlier run; can be repeated
    #[arg(long, value_name = "HASH")]
    holds: Vec<String>,
}

/// The result of verifying one log.
#[derive(Debug, Default, Serialize)]
struct LogSummary {
    log: String,
    records: u64,
    first: Option<String>,
    last: Option<String>,
    /// The hash of the last record.
    hash: Option<String>,
    faults: Vec<String>,
}

impl AuditCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Search(search) => search.run(global).await,
            Self::Verify(verify) => verify.run(global).await,
        }
    }
}

impl Search {
    fn wants(&self, record: &Record, since: &str) -> bool {
        let is_refused = matches!(record.status, Some(401 | 403));
        let request = self.request.as_deref().unwrap_or_default();
        (self.user.is_none() || self.user == record.user)
            && self.key.as_ref().is_none_or(|key| record.keys.iter().any(|access| access.contains(key.as_bytes())))
            && record.request.contains(request)
            && (is_refused || !self.refused)
            && *record.time >= *since
    }

    async fn run(self, global: &Global) -> Result<(), Failure> {
        let since = self.since.map_or_else(String::new, rfc3339);
        let mut found = Vec::new();
        let mut unread = 0;
        let mut chain = ChainVerifier::default();
        let mut each = |Line { log_begins, text, .. }: Line<'_>| {
            if log_begins {
                chain = ChainVerifier::default();
            }
            // Also show records that break the hash chain. `audit verify` reports them.
            match chain.read(text).or_else(|fault| serde_json::from_str(text).map_err(|_| fault)) {
                Ok(record) if self.wants(&record, &since) => found.push((record, text.to_owned())),
                Ok(_) => {}
                Err(_) => unread += 1,
            }
        };
        let missing = self.from.read(global, &mut each).await?;
        found.sort_by(|(one, _), (other, _)| {
            (&one.time, &one.node, one.seq).cmp(&(&other.time, &other.node, other.seq))
        });
        let mut out = global.out();
        match out.format {
            // The hash chain covers the exact bytes of each record.
            Format::Json => found.iter().try_for_each(|(_, text)| out.raw(format!("{text}\n").as_bytes()))?,
            Format::Text => {
                let rows = found.iter().map(|(record, _)| row(record));
                out.table(&["TIME", "NODE", "USER", "CLIENT", "STATUS", "REQUEST"], rows)?;
            }
        }
        out.finish()?;
        if unread > 0 {
            note(&format!("{unread} lines are not valid records; run 'quorate audit verify'"));
        }
        missing.map_or(Ok(()), |missing| Err(Failure::unavailable(missing)))
    }
}

fn row(record: &Record) -> Vec<String> {
    let answer = record.status.map(|status| match &record.code {
        Some(code) => format!("{status} {code}"),
        None => status.to_string(),
    });
    let mut what = readable(record.request.as_bytes());
    if let Some(order) = &record.order {
        what = format!("{what} {order}");
    }
    for access in &record.keys {
        what = format!("{what} {}", json_text(access).unwrap_or_default());
    }
    if record.left_out > 0 {
        what = format!("{what} ({} earlier events were not recorded)", record.left_out);
    }
    vec![
        record.time.clone(),
        record.node.clone(),
        known(record.user.as_ref()),
        known(record.client),
        known(answer),
        what,
    ]
}

impl Verify {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let mut logs = Vec::<LogSummary>::new();
        let mut chain = ChainVerifier::default();
        let mut held = vec![false; self.holds.len()];
        let mut each = |Line { log, log_begins, location, text }: Line<'_>| {
            if log_begins {
                chain = ChainVerifier::default();
                logs.push(LogSummary { log: log.to_owned(), ..LogSummary::default() });
            }
            let Some(found) = logs.last_mut() else { return };
            match chain.read(text) {
                Ok(record) => {
                    found.first.get_or_insert_with(|| record.time.clone());
                    found.last = Some(record.time);
                }
                Err(fault) if found.faults.len() < FAULTS_MAX => found.faults.push(format!("{location}: {fault}")),
                Err(_) => {}
            }
            found.records = chain.records;
            found.hash = chain.last().map(|(_, hash)| hash.to_owned()).filter(|hash| !hash.is_empty());
            for (held, wanted) in held.iter_mut().zip(&self.holds) {
                *held |= found.hash.as_deref() == Some(wanted.trim());
            }
        };
        let missing = self.from.read(global, &mut each).await?;
        let mut out = global.out();
        match out.format {
            Format::Json => logs.iter().try_for_each(|found| out.json(found))?,
            Format::Text => {
                let row = |LogSummary { log, records, first, last, hash, .. }: &LogSummary| {
                    vec![
                        log.clone(),
                        records.to_string(),
                        known(first.as_ref()),
                        known(last.as_ref()),
                        known(hash.as_ref()),
                    ]
                };
                out.table(&["LOG", "RECORDS", "FIRST", "LAST", "LAST HASH"], logs.iter().map(row))?;
                logs.iter().flat_map(|found| &found.faults).try_for_each(|fault| out.line(fault))?;
            }
        }
        out.finish()?;
        let gone = self.holds.iter().zip(&held).find(|(_, held)| !**held).map(|(hash, _)| hash);
        if let Some(fault) = logs.iter().find_map(|found| found.faults.first()) {
            return Err(Failure::integrity(format!("the audit log was changed: {fault}")));
        }
        match (gone, missing) {
            (_, Some(missing)) => Err(Failure::unavailable(missing)),
            (Some(hash), None) => Err(Failure::integrity(format!(
                "no record has the hash {hash}: the log was truncated or replaced, or the record was rotated out"
            ))),
            (None, None) => Ok(()),
        }
    }
}
