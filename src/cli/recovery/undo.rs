//! `undo`: the flags, the question and the result of putting a prefix or a key back to an earlier revision.

use std::ffi::OsString;

use serde_json::json;

use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::keys::changes::parse_moment;
use crate::cli::output::{Format, json_text, readable};
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field};
use crate::cli::support::progress::Console;
use crate::cli::support::prompt::{ask, require_terminal};
use crate::client::UndoQuery;
use crate::config::Span;
use crate::process::signals::signal;
use crate::recovery::scope::{ChangeSpan, Scope};
use crate::recovery::undo::{self, DryRun, Totals, WRITING_ACTIONS, pinned_options};
use crate::types::WallTime;
use crate::wire::UndoItem;

/// The actions of the API.
const ACTIONS: [&str; 12] = [
    "create",
    "change",
    "delete",
    "conflict",
    "already_restored",
    "lock_claim",
    "lease_ended",
    "mirrored",
    "changed_later",
    "recreated",
    "live_lease",
    "detached",
];

/// Put a prefix or a key back to an earlier moment, from the history
///
/// --change reverts one change, and --only-deleted brings back deleted keys. Without them, all changes after the moment
/// are undone.
///
/// It shows what would be created, changed and deleted, and asks for confirmation. Keys that change after this preview
/// are not written; the exit code is then 1. Keys on live leases are skipped. Lock claims and mirrored keys are never
/// written. For a moment that is compacted, use 'quorate restore --prefix'.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quorate undo --prefix config/ --change 4711\n  \
    quorate undo --prefix config/ --change 4711..4730 --only-deleted\n  \
    quorate undo --prefix config/ --before 4711\n  quorate undo config/app --to-time 10m --dry-run")]
#[command(group = clap::ArgGroup::new("keys").required(true), group = clap::ArgGroup::new("moment").arg("change").required(true))]
pub(in crate::cli) struct Undo {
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
    /// Go back to a time such as 2026-11-20T09:30:00Z, or by a duration such as 10m
    #[arg(long, value_name = "TIME", group = "moment", value_parser = parse_moment)]
    to_time: Option<WallTime>,
    #[command(flatten)]
    scope: UndoScope,
    /// Put back keys that were deleted or detached from a lease that is still live
    #[arg(long, conflicts_with_all = ["skip_leased", "include_leased"])]
    reattach: bool,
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

fn result_fields(totals: &Totals, query: &UndoQuery) -> Vec<Field> {
    let mut all = Vec::from(ACTIONS.map(|action| (action, json!(totals.count(action)))));
    all.extend([
        ("to_revision", json!(query.to_revision)),
        ("preview_revision", json!(query.preview_revision)),
        ("revision", json!(totals.revision)),
    ]);
    all
}

async fn dry_run(global: &Global, mut undo: undo::Undo<'_>) -> Result<(), Failure> {
    const OPENING: &str = "{\"items\":[";
    let mut out = global.out();
    let mut separator = OPENING;
    let print = |item: &UndoItem| match out.format {
        Format::Json => out.text(&format!("{}\n{}", std::mem::replace(&mut separator, ","), json_text(item)?)),
        Format::Text => out.line(&format!("{}\t{}", item.action, readable(&item.key))),
    };
    let DryRun { totals, rejection } = undo.dry_run(print).await?;
    rejection.iter().for_each(|reason| note(&format!("this undo would be rejected: {}", reason.masked())));
    if out.format == Format::Json {
        let rest = json_text(&fields::object(result_fields(&totals, &undo.query)))?;
        out.line(&format!("{}],{}", if separator == OPENING { OPENING } else { "\n" }, &rest[1..]))?;
        return out.finish();
    }
    out.finish()?;
    if rejection.is_none() {
        note(&format!("nothing was changed; to write exactly this preview, use {}", pinned_options(&undo.query)));
    }
    Ok(())
}

impl Undo {
    fn query(&self) -> UndoQuery {
        let scope = self.scope.get();
        let before = scope.change.map(|change| change.first).or(self.before);
        let name = if self.key.is_some() { "key" } else { "prefix" };
        UndoQuery {
            keys: (
                name,
                self.key.as_ref().or(self.prefix.as_ref()).cloned().unwrap_or_default().into_encoded_bytes().into(),
            ),
            to_revision: before.map(|revision| revision - 1).or(self.to_revision),
            to_unix_ms: self.to_time.map(WallTime::get),
            preview_revision: self.preview_revision,
            lease_ttl: self.lease_ttl.map(|ttl| ttl.0),
            through_revision: scope.change.map(|change| change.last),
            only_deleted: scope.only_deleted,
            live_leases: match (self.reattach, scope.include_leased) {
                (true, _) => "reattach",
                (false, true) => "write",
                (false, false) => "skip",
            },
            all_or_nothing: scope.is_all_or_nothing(),
        }
    }

    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if !self.dry_run && !self.yes {
            require_terminal()?;
        }
        if let Some(prefix) = self.prefix.as_ref().filter(|_| self.yes && !self.dry_run) {
            self.scope.check_unconfirmed(prefix.as_encoded_bytes())?;
        }
        let client = global.client()?;
        let mut undo = undo::Undo { client: &client, query: self.query(), scope: self.scope.get(), observer: &Console };
        if self.dry_run {
            return dry_run(global, undo).await;
        }
        let preview = undo.preview(!self.yes).await?;
        let mut written = None;
        if preview.totals.writes() > 0 {
            if !self.yes {
                ask(&question(&undo, &preview.totals)).await?;
            }
            written = Some(undo.write(&preview, signal()?).await?);
        }
        let result = written.as_ref().unwrap_or(&preview.totals);
        fields::print(global, result_fields(result, &undo.query))?;
        Ok(undo.check_complete(&preview, result)?)
    }
}

fn question(undo: &undo::Undo<'_>, totals: &Totals) -> String {
    let line = |action: &&str| Some(format!("\n  {action} {}: {}", totals.count(action), totals.names(action)?));
    let lines: String = WRITING_ACTIONS.iter().filter_map(line).collect();
    match undo.scope.change {
        Some(_) => format!("Undoing this change will:{lines}"),
        None => format!("Going back to revision {} will:{lines}", undo.query.to_revision.unwrap_or(0)),
    }
}

fn parse_change(text: &str) -> Result<ChangeSpan, &'static str> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(ChangeSpan { first, last }),
        _ => Err("it must be a revision such as 41, or an ascending range such as 41..45"),
    }
}

/// The options that narrow an undo.
#[derive(Debug, Clone, Copy, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(in crate::cli) struct UndoScope {
    /// Revert only this revision, or the revisions FIRST..LAST, and keep all other changes
    #[arg(long, value_name = "REVISION", value_parser = parse_change)]
    change: Option<ChangeSpan>,
    /// Only bring back deleted keys; no existing key is changed or deleted
    #[arg(long)]
    only_deleted: bool,
    /// Also change and delete keys on live leases, and bring back their former keys. A leader can lose its key
    #[arg(long, conflicts_with_all = ["change", "only_deleted", "skip_leased"])]
    include_leased: bool,
    /// The default. Scripts that follow the manual of 0.4.0 give it.
    #[arg(long, hide = true)]
    skip_leased: bool,
    /// With --yes: allow an empty --prefix, which matches every key
    #[arg(long)]
    all_keys: bool,
    /// Write one transaction, or nothing if a key conflicts; implied by --change without --only-deleted
    #[arg(long)]
    all_or_nothing: bool,
    /// With --change: skip conflicting keys, and allow several transactions
    #[arg(long, requires = "change", conflicts_with = "all_or_nothing")]
    partial: bool,
}

impl UndoScope {
    pub(super) fn get(&self) -> Scope {
        let all_or_nothing = (self.all_or_nothing || self.partial).then_some(self.all_or_nothing);
        Scope {
            change: self.change,
            only_deleted: self.only_deleted,
            include_leased: self.include_leased,
            all_or_nothing,
        }
    }

    pub(super) const fn has_skip_leased(&self) -> bool {
        self.skip_leased
    }

    /// Refuses to overwrite keys of the whole store without a question. The prefix may be an unset variable.
    pub(super) fn check_unconfirmed(&self, prefix: &[u8]) -> Result<(), Failure> {
        if !prefix.is_empty() || self.only_deleted || self.all_keys {
            return Ok(());
        }
        Err(Failure::usage(
            "--prefix is empty, and so matches every key; nothing was changed. To put back the whole store, give \
             --all-keys",
        ))
    }
}
