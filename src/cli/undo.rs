//! `undo`: puts a prefix or a key back to an earlier revision, from the history. The nodes plan and guard each batch.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal as _;

use serde_json::json;

use super::Failure;
use super::changes::parse_moment;
use super::connect::Global;
use super::failure::note;
use super::fields::{self, Field};
use super::output::{Format, json_text, readable};
use super::prompt::ask;
use super::run_server::signal;
use crate::client::{self, Client, UndoQuery};
use crate::config::Span;
use crate::types::WallTime;
use crate::wire::{Code, UndoItem, UndoReply};

/// The actions of the API. The first three write a key.
const ACTIONS: [&str; 8] =
    ["create", "change", "delete", "conflict", "already_restored", "lock_claim", "lease_ended", "mirrored"];

/// How many keys of each action a message names.
const NAMED_KEYS: usize = 10;

/// How often a batch with an unknown outcome is repeated.
const RETRIES: usize = 3;

/// Put a prefix or a key back to an earlier moment, from the history
///
/// It shows what would be created, changed and deleted, and asks for confirmation. Keys that change after this preview
/// are not written; the exit code is then 1. Lock claims and mirrored keys are never written. For a moment that is
/// compacted, use 'quorate restore --prefix'.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quorate undo --prefix config/ --before 4711\n  quorate undo config/app --to-time 10m --dry-run"
)]
#[command(group = clap::ArgGroup::new("keys").required(true), group = clap::ArgGroup::new("moment").required(true))]
pub(super) struct Undo {
    /// The key to put back
    #[arg(group = "keys")]
    key: Option<OsString>,
    /// Put back all keys with this prefix
    #[arg(long, value_name = "PREFIX", group = "keys")]
    prefix: Option<OsString>,
    /// Go back to just before this revision, as listed by 'quorate changes'
    #[arg(long, value_name = "REVISION", group = "moment", value_parser = clap::value_parser!(u64).range(1..))]
    before: Option<u64>,
    /// Go back to just after this revision
    #[arg(long, value_name = "REVISION", group = "moment")]
    to_revision: Option<u64>,
    /// Go back to a time in UTC, or by a duration such as 10m
    #[arg(long, value_name = "TIME", group = "moment", value_parser = parse_moment)]
    to_time: Option<WallTime>,
    /// Write no key that changed after this revision; confirms a dry run, or resumes an undo [default: the newest]
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time")]
    preview_revision: Option<u64>,
    /// Also restore keys whose lease has ended, on new leases with this TTL
    #[arg(long, value_name = "DURATION")]
    lease_ttl: Option<Span>,
    /// List every key of the preview, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The sum of the pages so far.
#[derive(Default)]
struct Totals {
    counts: BTreeMap<String, u64>,
    named: BTreeMap<String, Vec<String>>,
    is_atomic: bool,
    is_approximate: bool,
    revision: u64,
}

impl Totals {
    /// Adds a page, and returns its cursor.
    fn add(&mut self, page: UndoReply) -> Option<String> {
        for (action, count) in page.counts {
            *self.counts.entry(action).or_default() += count;
        }
        for UndoItem { action, key } in page.items {
            let named = self.named.entry(action).or_default();
            named.extend((named.len() < NAMED_KEYS).then(|| readable(&key)));
        }
        (self.is_atomic, self.revision) = (page.atomic, page.revision);
        self.is_approximate |= page.approximate;
        page.next_cursor
    }

    fn count(&self, action: &str) -> u64 {
        self.counts.get(action).copied().unwrap_or(0)
    }

    fn writes(&self) -> u64 {
        ACTIONS[..3].iter().map(|action| self.count(action)).sum()
    }

    /// The keys that are left out because of their lease or a mirror.
    fn skipped(&self) -> u64 {
        self.count("lease_ended") + self.count("mirrored")
    }

    /// The first keys of an action; `None` if it has none.
    fn names(&self, action: &str) -> Option<String> {
        let named = self.named.get(action)?;
        Some(match self.count(action).saturating_sub(named.len() as u64) {
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        })
    }

    fn note_skipped(&self) {
        for (action, reason) in [
            ("lock_claim", "lock and election claims are skipped"),
            ("mirrored", "mirrored keys are skipped; undo them in the source cluster"),
            ("lease_ended", "keys whose lease has ended are skipped; give --lease-ttl to restore them"),
        ] {
            self.names(action).iter().for_each(|keys| note(&format!("{reason}: {keys}")));
        }
    }

    fn fields(&self, query: &UndoQuery) -> Vec<Field> {
        let mut all = Vec::from(ACTIONS.map(|action| (action, json!(self.count(action)))));
        all.extend([
            ("to_revision", json!(query.to_revision)),
            ("preview_revision", json!(query.preview_revision)),
            ("revision", json!(self.revision)),
        ]);
        all
    }
}

/// The options that select the same preview again.
fn pinned_options(query: &UndoQuery) -> String {
    let [target, preview] = [query.to_revision, query.preview_revision].map(Option::unwrap_or_default);
    format!("--to-revision {target} --preview-revision {preview}")
}

fn too_old(query: &UndoQuery) -> Failure {
    let moment = match query.to_revision {
        Some(revision) => format!("revision {revision}"),
        None => format!("time {}", fields::time(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    Failure::refused(format!(
        "the history does not reach back to {moment}; 'quorate changes' lists the revisions that it has. For an older \
         moment, use 'quorate restore --from ARCHIVE --to-{moment} --prefix PREFIX --into URL --replace'. That \
         replaces every key that begins with PREFIX, and overwrites later changes"
    ))
}

fn note_no_difference(query: &UndoQuery) {
    let (kind, name, revision) = (query.keys.0, readable(&query.keys.1), query.to_revision.unwrap_or(0));
    let advice = match kind {
        "key" => "; for the keys under a prefix, give --prefix",
        _ if name.ends_with('*') => "; a prefix is not a pattern, so leave out the '*'",
        _ => "",
    };
    note(&format!("nothing to put back: the {kind} '{name}' is the same as at revision {revision}{advice}"));
}

/// Reads the whole preview, and pins `query` to its revisions.
async fn preview(
    client: &Client,
    query: &mut UndoQuery,
    is_summary: bool,
    mut visit: impl FnMut(&UndoItem) -> Result<(), Failure>,
) -> Result<Totals, Failure> {
    let (mut totals, mut cursor) = (Totals::default(), None::<String>);
    loop {
        let page = match client.preview_undo(query, is_summary, cursor.as_deref()).await {
            Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(too_old(query)),
            page => page?,
        };
        if page.approximate {
            note(&format!(
                "revision {} is the last that is known to precede this time, but later ones may too; \
                 use 'quorate changes' and --before to be exact",
                page.to_revision
            ));
        }
        (query.to_revision, query.to_unix_ms) = (Some(page.to_revision), None);
        query.preview_revision = Some(page.preview_revision);
        page.items.iter().try_for_each(&mut visit)?;
        cursor = totals.add(page);
        if cursor.is_none() {
            totals.note_skipped();
            if totals.counts.is_empty() {
                note_no_difference(query);
            }
            return Ok(totals);
        }
    }
}

async fn dry_run(global: &Global, client: &Client, mut query: UndoQuery) -> Result<(), Failure> {
    const OPENING: &str = "{\"items\":[";
    let (mut out, mut separator) = (global.out(), OPENING);
    let print = |item: &UndoItem| match out.format {
        Format::Json => out.text(&format!("{}\n{}", std::mem::replace(&mut separator, ","), json_text(item)?)),
        Format::Text => out.line(&format!("{}\t{}", item.action, readable(&item.key))),
    };
    let totals = preview(client, &mut query, false, print).await?;
    if out.format == Format::Json {
        let rest = json_text(&fields::object(totals.fields(&query)))?;
        out.line(&format!("{}],{}", if separator == OPENING { OPENING } else { "\n" }, &rest[1..]))?;
        return out.finish();
    }
    out.finish()?;
    note(&format!("nothing was changed; to write exactly this preview, use {}", pinned_options(&query)));
    Ok(())
}

/// Writes a batch. If its outcome is unknown and no repeat succeeds, it stays unknown.
async fn write_batch(client: &Client, query: &UndoQuery, cursor: Option<&str>) -> Result<UndoReply, client::Error> {
    let first = client.undo_batch(query, cursor).await;
    if matches!(first, Err(client::Error::OutcomeUnknown { .. })) {
        for _ in 0..RETRIES {
            if let Ok(page) = client.undo_batch(query, cursor).await {
                return Ok(page);
            }
        }
    }
    first
}

async fn write_all(client: &Client, query: &UndoQuery, planned: u64) -> Result<Totals, Failure> {
    let (mut totals, mut cursor, mut interrupted) = (Totals::default(), None::<String>, Box::pin(signal()?));
    let resume = format!("to resume, run the command with {} as its moment", pinned_options(query));
    let failure = loop {
        let written = tokio::select! {
            written = Box::pin(write_batch(client, query, cursor.as_deref())) => written,
            () = &mut interrupted => {
                break Failure::unavailable("interrupted; the last batch may have been written").with(&resume);
            }
        };
        match written.map(|page| totals.add(page)) {
            Ok(None) => return Ok(totals),
            Ok(next) => cursor = next,
            Err(error) if error.code() == Some(Code::RevisionCompacted) => break too_old(query),
            Err(error) => break Failure::from(error).with(&resume),
        }
    };
    // The node's message is about one batch, and earlier batches stay written.
    let failure = match failure {
        Failure::Line(exit, text) => {
            Failure::Line(exit, text.replace("nothing was changed", "this batch was not written"))
        }
        Failure::PipeClosed => Failure::PipeClosed,
    };
    Err(failure.with(&format!("{} of {planned} keys are confirmed as written", totals.writes())))
}

impl Undo {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        if !self.dry_run && !self.yes && !std::io::stdin().is_terminal() {
            return Err(Failure::usage(
                "can't ask for confirmation, because standard input is not a terminal; give --yes to proceed",
            ));
        }
        let name = if self.key.is_some() { "key" } else { "prefix" };
        let mut query = UndoQuery {
            keys: (name, self.key.or(self.prefix).unwrap_or_default().into_encoded_bytes().into()),
            to_revision: self.before.map(|revision| revision - 1).or(self.to_revision),
            to_unix_ms: self.to_time.map(WallTime::get),
            preview_revision: self.preview_revision,
            lease_ttl: self.lease_ttl.map(|ttl| ttl.0),
        };
        let client = global.client()?;
        if self.dry_run {
            return dry_run(global, &client, query).await;
        }
        let mut totals = preview(&client, &mut query, true, |_| Ok(())).await?;
        let already_noted = totals.skipped();
        // An earlier preview may have listed these keys as restorable.
        let expected_skips = if self.preview_revision.is_some() { 0 } else { already_noted };
        if totals.writes() > 0 {
            if self.yes && totals.is_approximate {
                return Err(Failure::refused(format!(
                    "this undo could also revert changes from before --to-time, so nothing was changed; check it with \
                     --dry-run, and confirm it with {} instead of --to-time",
                    pinned_options(&query)
                )));
            }
            if !totals.is_atomic {
                note(&format!(
                    "this undo may need several transactions, so clients can see a partly restored prefix. If it is \
                     interrupted, run it again with {}",
                    pinned_options(&query)
                ));
            }
            if !self.yes {
                let line =
                    |action: &&str| Some(format!("\n  {action} {}: {}", totals.count(action), totals.names(action)?));
                let lines: String = ACTIONS[..3].iter().filter_map(line).collect();
                ask(&format!("Going back to revision {} will:{lines}", query.to_revision.unwrap_or(0))).await?;
            }
            totals = write_all(&client, &query, totals.writes()).await?;
        }
        fields::print(global, totals.fields(&query))?;
        if totals.skipped() > already_noted {
            totals.note_skipped();
        }
        match totals.names("conflict") {
            Some(keys) => Err(Failure::refused(format!(
                "these keys changed after the preview, and were not put back: {keys}; a new preview includes them"
            ))),
            None if totals.skipped() > expected_skips => {
                Err(Failure::refused("some keys were not put back, because their lease has ended or they are mirrored"))
            }
            None => Ok(()),
        }
    }
}
