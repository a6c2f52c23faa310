//! `undo`: puts a prefix or a key back to an earlier revision, from the history. The nodes plan and guard each batch.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal as _;

use serde_json::json;

use super::undo_scope::{KeySample, UndoScope, warn_of_leased, warn_of_split_transaction};
use crate::cli::Failure;
use crate::cli::failure::note;
use crate::cli::keys::changes::parse_moment;
use crate::cli::output::{Format, json_text, readable};
use crate::cli::server::run_server::signal;
use crate::cli::support::connect::Global;
use crate::cli::support::fields::{self, Field};
use crate::cli::support::prompt::ask;
use crate::client::{self, ChangesQuery, Client, UndoQuery};
use crate::config::Span;
use crate::types::WallTime;
use crate::wire::{Code, UndoItem, UndoReply};

/// The actions of the API. The first three write a key.
const ACTIONS: [&str; 8] =
    ["create", "change", "delete", "conflict", "already_restored", "lock_claim", "lease_ended", "mirrored"];

/// The actions that only a selective undo has.
const SELECTIVE_ACTIONS: [&str; 4] = ["changed_later", "recreated", "live_lease", "detached"];

/// How often a batch with an unknown outcome is repeated.
const RETRIES: usize = 3;

/// Put a prefix or a key back to an earlier moment, from the history
///
/// --change reverts one change, and --only-deleted brings back deleted keys. Without them, all changes after the moment
/// are undone.
///
/// It shows what would be created, changed and deleted, and asks for confirmation. Keys that change after this preview
/// are not written; the exit code is then 1. Lock claims and mirrored keys are never written. For a moment that is
/// compacted, use 'quorate restore --prefix'.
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
    /// Go back to a time in UTC, or by a duration such as 10m
    #[arg(long, value_name = "TIME", group = "moment", value_parser = parse_moment)]
    to_time: Option<WallTime>,
    #[command(flatten)]
    scope: UndoScope,
    /// As --skip-leased, but put back keys that were deleted or detached from a lease that is still live
    #[arg(long, conflicts_with = "skip_leased")]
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

/// The sum of the pages so far.
#[derive(Default)]
struct Totals {
    actions: BTreeMap<String, KeySample>,
    /// The written keys that are on live leases.
    leased: KeySample,
    has_unchecked_leases: bool,
    has_conflicts: bool,
    is_single_transaction: bool,
    is_approximate: bool,
    revision: u64,
}

impl Totals {
    /// Adds a page, and returns its cursor.
    fn add(&mut self, page: UndoReply) -> Option<String> {
        for (action, count) in page.counts {
            self.actions.entry(action).or_default().count += count;
        }
        for UndoItem { action, key } in page.items {
            self.actions.entry(action).or_default().name(&key);
        }
        self.leased.count += page.leased_count.unwrap_or(0);
        self.has_unchecked_leases |= page.leased_count.is_none();
        for item in &page.leased_items {
            self.leased.name(&item.key);
        }
        self.has_conflicts |= page.conflict_count > 0;
        // An older node reports only `atomic`.
        self.is_single_transaction = page.single_transaction || page.atomic;
        self.revision = page.revision;
        self.is_approximate |= page.approximate;
        page.next_cursor
    }

    fn count(&self, action: &str) -> u64 {
        self.actions.get(action).map_or(0, |keys| keys.count)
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
        self.actions.get(action)?.names()
    }

    /// The first keys that prevent an all-or-nothing undo.
    fn conflicts(&self) -> Option<String> {
        let reasons =
            ["conflict", "changed_later", "already_restored", "live_lease", "detached", "lease_ended", "mirrored"];
        let keys = reasons.into_iter().find_map(|action| self.names(action));
        keys.filter(|_| self.has_conflicts)
    }

    /// The existing keys that are written.
    fn overwrites(&self) -> u64 {
        self.count("change") + self.count("delete")
    }

    /// Rejects a preview that must not be written.
    fn check(&self, scope: UndoScope) -> Result<(), Failure> {
        scope.warn_of_range(self.overwrites());
        scope.check(self.conflicts(), self.is_single_transaction || self.writes() == 0)
    }

    fn note_skipped(&self) {
        for (action, reason) in [
            ("lock_claim", "lock and election claims are skipped"),
            ("mirrored", "mirrored keys are skipped; undo them in the source cluster"),
            ("lease_ended", "keys whose lease has ended are skipped; give --lease-ttl to restore them"),
            ("changed_later", "keys that were changed again can't be reverted"),
            ("recreated", "keys that were created again are skipped"),
            ("live_lease", "keys on live leases are skipped"),
            ("detached", "former keys of live leases are skipped; give --reattach to restore them"),
        ] {
            self.names(action).iter().for_each(|keys| note(&format!("{reason}: {keys}")));
        }
    }

    fn fields(&self, query: &UndoQuery) -> Vec<Field> {
        let mut all = Vec::from(ACTIONS.map(|action| (action, json!(self.count(action)))));
        if query.through_revision.is_some() || query.only_deleted || query.live_leases.is_some() {
            all.extend(SELECTIVE_ACTIONS.map(|action| (action, json!(self.count(action)))));
        }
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
    let preview = query.preview_revision.unwrap_or_default();
    let leases = match query.live_leases {
        Some("reattach") => " --reattach",
        Some(_) => " --skip-leased",
        None => "",
    };
    let is_revert = query.through_revision.is_some() && !query.only_deleted;
    let strictness = match (is_revert, query.all_or_nothing) {
        (true, false) => " --partial",
        (false, true) => " --all-or-nothing",
        _ => "",
    };
    format!("{} --preview-revision {preview}{leases}{strictness}", scope_options(query))
}

/// The options that select the same changes, for `undo` and for `restore`.
fn scope_options(query: &UndoQuery) -> String {
    let moment = match (query.to_revision, query.through_revision) {
        (Some(target), Some(last)) if target + 1 == last => format!("--change {last}"),
        (Some(target), Some(last)) => format!("--change {}..{last}", target + 1),
        (Some(target), None) => format!("--to-revision {target}"),
        (None, _) => format!("--to-time {}", fields::time(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    if query.only_deleted { moment + " --only-deleted" } else { moment }
}

/// Explains the rejection of an option by an older node.
fn explain(error: client::Error) -> Failure {
    if error.code() == Some(Code::BadRequest) && error.to_string().contains("is unknown; allowed are") {
        return Failure::refused(
            "this node's version can only rewind all keys, so nothing was changed; for --change, --only-deleted, \
             --skip-leased, --reattach and --all-or-nothing, upgrade it or give the --endpoint of an upgraded member",
        );
    }
    error.into()
}

fn too_old(query: &UndoQuery) -> Failure {
    let moment = match query.to_revision {
        Some(revision) => format!("revision {revision}"),
        None => format!("time {}", fields::time(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    let command = format!("quorate restore --from ARCHIVE {} --prefix PREFIX --into URL", scope_options(query));
    let advice = if query.only_deleted || query.through_revision.is_some() {
        format!("'{command}'")
    } else {
        let leases = if query.live_leases.is_some() { " --skip-leased" } else { "" };
        format!(
            "'{command} --replace{leases}'. That replaces every key that begins with PREFIX, and overwrites later changes"
        )
    };
    Failure::refused(format!(
        "the history does not reach back to {moment}; 'quorate changes' lists the revisions that it has. For an older \
         moment, use {advice}"
    ))
}

fn note_no_difference(query: &UndoQuery) {
    let kind = query.keys.0;
    let name = readable(&query.keys.1);
    let revision = query.to_revision.unwrap_or(0);
    let advice = match kind {
        "key" => "; for the keys under a prefix, give --prefix",
        _ if name.ends_with('*') => "; a prefix is not a pattern, so leave out the '*'",
        _ => "",
    };
    let reason = match (query.through_revision, query.only_deleted) {
        (Some(_), true) => "has no delete in this change".to_owned(),
        (Some(_), false) => "is the same before and after this change".to_owned(),
        (None, true) => format!("lacks nothing that it had at revision {revision}"),
        (None, false) => format!("is the same as at revision {revision}"),
    };
    note(&format!("nothing to put back: the {kind} '{name}' {reason}{advice}"));
}

/// Whether one revision is reverted that also changed readable keys outside the prefix or the key.
async fn splits_transaction(client: &Client, query: &UndoQuery) -> Result<bool, client::Error> {
    let revision = query.through_revision;
    if query.only_deleted || revision != query.to_revision.map(|target| target + 1) {
        return Ok(false);
    }
    let count = async |prefix| {
        let span = ChangesQuery {
            prefix,
            since_unix_ms: None,
            until_unix_ms: None,
            from_revision: revision,
            to_revision: revision,
        };
        let page = client.changes_page(&span, ("revisions", 1), None).await?;
        Ok::<_, client::Error>(page.events.first().map_or(0, |event| event.puts + event.deletes))
    };
    let selected = if query.keys.0 == "key" { 1 } else { count(query.keys.1.clone()).await? };
    Ok(count(bytes::Bytes::new()).await? > selected)
}

/// Reads the whole preview, and pins `query` to its revisions.
async fn preview(
    client: &Client,
    query: &mut UndoQuery,
    is_summary: bool,
    mut visit: impl FnMut(&UndoItem) -> Result<(), Failure>,
) -> Result<Totals, Failure> {
    let mut totals = Totals::default();
    let mut cursor = None::<String>;
    loop {
        let page = match client.preview_undo(query, is_summary, cursor.as_deref()).await {
            Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(too_old(query)),
            page => page.map_err(explain)?,
        };
        if page.approximate {
            note(&format!(
                "revision {} is the last that is known to precede this time, but later ones may too; \
                 use 'quorate changes' and --before to be exact",
                page.to_revision
            ));
        }
        query.to_revision = Some(page.to_revision);
        query.to_unix_ms = None;
        query.preview_revision = Some(page.preview_revision);
        page.items.iter().try_for_each(&mut visit)?;
        cursor = totals.add(page);
        if cursor.is_none() {
            totals.note_skipped();
            warn_of_leased(&totals.leased);
            if totals.has_unchecked_leases && totals.overwrites() > 0 {
                note("warning: this node's version does not report keys on live leases, and writes them too");
            }
            if totals.writes() > 0 && splits_transaction(client, query).await? {
                warn_of_split_transaction();
            }
            if totals.actions.is_empty() {
                note_no_difference(query);
            }
            return Ok(totals);
        }
    }
}

async fn dry_run(global: &Global, client: &Client, mut query: UndoQuery, scope: UndoScope) -> Result<(), Failure> {
    const OPENING: &str = "{\"items\":[";
    let mut out = global.out();
    let mut separator = OPENING;
    let print = |item: &UndoItem| match out.format {
        Format::Json => out.text(&format!("{}\n{}", std::mem::replace(&mut separator, ","), json_text(item)?)),
        Format::Text => out.line(&format!("{}\t{}", item.action, readable(&item.key))),
    };
    let mut totals = preview(client, &mut query, false, print).await?;
    if query.all_or_nothing && !totals.is_single_transaction {
        // A transaction can hold more keys than a page of the list.
        let summary = client.preview_undo(&query, true, None).await?;
        totals.is_single_transaction = summary.single_transaction;
        totals.has_conflicts |= summary.conflict_count > 0;
    }
    let verdict = totals.check(scope).inspect_err(|reason| note(&format!("this undo would be rejected: {reason}")));
    if out.format == Format::Json {
        let rest = json_text(&fields::object(totals.fields(&query)))?;
        out.line(&format!("{}],{}", if separator == OPENING { OPENING } else { "\n" }, &rest[1..]))?;
        return out.finish();
    }
    out.finish()?;
    if verdict.is_ok() {
        note(&format!("nothing was changed; to write exactly this preview, use {}", pinned_options(&query)));
    }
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
    let mut totals = Totals::default();
    let mut cursor = None::<String>;
    let mut interrupted = Box::pin(signal()?);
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
            Err(error) if query.all_or_nothing && error.code() == Some(Code::Conflict) => return Err(error.into()),
            Err(error) => break explain(error).with(&resume),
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
    fn query(&self) -> UndoQuery {
        let before = self.scope.change.map(|change| change.first).or(self.before);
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
            through_revision: self.scope.change.map(|change| change.last),
            only_deleted: self.scope.only_deleted,
            live_leases: if self.reattach { Some("reattach") } else { self.scope.skip_leased.then_some("skip") },
            all_or_nothing: self.scope.is_all_or_nothing(),
        }
    }

    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        if !self.dry_run && !self.yes && !std::io::stdin().is_terminal() {
            return Err(Failure::usage(
                "can't ask for confirmation, because standard input is not a terminal; give --yes to proceed",
            ));
        }
        let mut query = self.query();
        let client = global.client()?;
        if self.dry_run {
            return dry_run(global, &client, query, self.scope).await;
        }
        let mut totals = preview(&client, &mut query, true, |_| Ok(())).await?;
        totals.check(self.scope)?;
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
            if !totals.is_single_transaction {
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
                let subject = match self.scope.change {
                    Some(_) => "Undoing this change".to_owned(),
                    None => format!("Going back to revision {}", query.to_revision.unwrap_or(0)),
                };
                ask(&format!("{subject} will:{lines}")).await?;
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
            None if totals.count("changed_later") > 0 => {
                Err(Failure::refused("some keys were not put back, because they were changed again"))
            }
            None if totals.skipped() > expected_skips => {
                Err(Failure::refused("some keys were not put back, because their lease has ended or they are mirrored"))
            }
            None => Ok(()),
        }
    }
}
