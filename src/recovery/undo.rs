//! `quorate undo`: puts a prefix or a key back to an earlier revision, from the history.
//!
//! The nodes plan and guard each batch. The preview pins the revisions, so the batches write only what it has shown.

use std::collections::BTreeMap;

use super::error::Error;
use super::observer::Observer;
use super::scope::{KeySample, LIVE_LEASES_SKIPPED, Scope, warn_of_leased, warn_of_split_transaction};
use crate::client::{self, ChangesQuery, Client, UndoQuery};
use crate::types::WallTime;
use crate::types::escape::readable;
use crate::types::units::rfc3339;
use crate::wire::{Code, UndoItem, UndoReply};

/// How often a batch with an unknown outcome is repeated.
const RETRIES: usize = 3;

/// One undo in a running cluster.
pub(crate) struct Undo<'a> {
    pub(crate) client: &'a Client,
    /// A preview pins it to its revisions.
    pub(crate) query: UndoQuery,
    pub(crate) scope: Scope,
    pub(crate) observer: &'a dyn Observer,
}

/// The result of a dry run.
pub(crate) struct DryRun {
    pub(crate) totals: Totals,
    /// Why the undo would be rejected.
    pub(crate) rejection: Option<Error>,
}

/// A preview that may be written.
pub(crate) struct Preview {
    pub(crate) totals: Totals,
    /// How many keys the operator expects to be left out because of their lease or a mirror.
    expected_skips: u64,
}

impl Undo<'_> {
    /// Visits every key of the preview, and changes nothing.
    pub(crate) async fn dry_run<E: From<Error>>(
        &mut self,
        visit: impl FnMut(&UndoItem) -> Result<(), E>,
    ) -> Result<DryRun, E> {
        let mut totals = self.read_preview(false, visit).await?;
        if self.query.all_or_nothing && !totals.is_single_transaction {
            // A transaction can hold more keys than a page of the list.
            let summary = self.client.preview_undo(&self.query, true, None).await.map_err(Error::from)?;
            totals.is_single_transaction = summary.single_transaction;
            totals.has_conflicts |= summary.conflict_count > 0;
        }
        let rejection = totals.check(self.scope, self.observer).err();
        Ok(DryRun { totals, rejection })
    }

    /// Reads and checks the preview. Unless the operator `will_confirm` it, its moment must be exact.
    pub(crate) async fn preview(&mut self, will_confirm: bool) -> Result<Preview, Error> {
        let has_earlier_preview = self.query.preview_revision.is_some();
        let totals = self.read_preview(true, |_| Ok::<_, Error>(())).await?;
        totals.check(self.scope, self.observer)?;
        if totals.writes() > 0 && !will_confirm && totals.is_approximate {
            return Err(Error::refused(format!(
                "this undo could also revert changes from before --to-time, so nothing was changed; check it with \
                 --dry-run, and confirm it with {} instead of --to-time",
                pinned_options(&self.query)
            )));
        }
        if totals.writes() > 0 && !totals.is_single_transaction {
            self.observer.note(&format!(
                "this undo may need several transactions, so clients can see a partly restored prefix. If it is \
                 interrupted, run it again with {}",
                pinned_options(&self.query)
            ));
        }
        // An earlier preview may have listed these keys as restorable.
        let expected_skips = if has_earlier_preview { 0 } else { totals.skipped() };
        Ok(Preview { totals, expected_skips })
    }

    /// Writes all batches, unless `interrupted` completes first.
    pub(crate) async fn write(
        &self,
        preview: &Preview,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Totals, Error> {
        let Self { client, query, .. } = self;
        let planned = preview.totals.writes();
        let mut totals = Totals::default();
        let mut cursor = None::<String>;
        let mut interrupted = Box::pin(interrupted);
        let resume = format!("to resume, run the command with {} as its moment", pinned_options(query));
        let Error { kind, message } = loop {
            let written = tokio::select! {
                written = Box::pin(write_batch(client, query, cursor.as_deref())) => written,
                () = &mut interrupted => {
                    break Error::unavailable("interrupted; the last batch may have been written").with(&resume);
                }
            };
            match written.map(|page| totals.add(page)) {
                Ok(None) => return Ok(totals),
                Ok(next) => cursor = next,
                Err(error) if error.code() == Some(Code::RevisionCompacted) => break too_old(query),
                Err(error) if query.all_or_nothing && error.code() == Some(Code::Conflict) => return Err(error.into()),
                Err(error) => break Error::from(error).with(&resume),
            }
        };
        // The node's message is about one batch, and earlier batches stay written.
        let error = Error { kind, message: message.replace("nothing was changed", "this batch was not written") };
        Err(error.with(&format!("{} of {planned} keys are confirmed as written", totals.writes())))
    }

    /// Fails if the `result` lacks keys that the operator expects to be back.
    pub(crate) fn check_complete(&self, preview: &Preview, result: &Totals) -> Result<(), Error> {
        if result.skipped() > preview.totals.skipped() {
            result.note_skipped(self.observer);
        }
        match result.names("conflict") {
            Some(keys) => Err(Error::refused(format!(
                "these keys changed after the preview, and were not put back: {keys}; a new preview includes them"
            ))),
            None if result.count("changed_later") > 0 => {
                Err(Error::refused("some keys were not put back, because they were changed again"))
            }
            None if result.skipped() > preview.expected_skips => {
                Err(Error::refused("some keys were not put back, because their lease has ended or they are mirrored"))
            }
            None => Ok(()),
        }
    }

    /// Reads the whole preview, and pins the query to its revisions.
    async fn read_preview<E: From<Error>>(
        &mut self,
        is_summary: bool,
        mut visit: impl FnMut(&UndoItem) -> Result<(), E>,
    ) -> Result<Totals, E> {
        let client = self.client;
        let observer = self.observer;
        let query = &mut self.query;
        let mut totals = Totals::default();
        let mut cursor = None::<String>;
        loop {
            let page = match client.preview_undo(query, is_summary, cursor.as_deref()).await {
                Err(error) if error.code() == Some(Code::RevisionCompacted) => return Err(too_old(query).into()),
                page => page.map_err(Error::from)?,
            };
            if page.approximate {
                observer.note(&format!(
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
                totals.note_skipped(observer);
                warn_of_leased(&totals.leased, observer);
                if totals.writes() > 0 && splits_transaction(client, query).await.map_err(Error::from)? {
                    warn_of_split_transaction(observer);
                }
                if totals.actions.is_empty() {
                    note_no_difference(query, observer);
                }
                return Ok(totals);
            }
        }
    }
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

/// The options that select the same preview again.
pub(crate) fn pinned_options(query: &UndoQuery) -> String {
    let preview = query.preview_revision.unwrap_or_default();
    let leases = match query.live_leases {
        "reattach" => " --reattach",
        "write" => " --include-leased",
        _ => "",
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
        (None, _) => format!("--to-time {}", rfc3339(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    if query.only_deleted { moment + " --only-deleted" } else { moment }
}

fn too_old(query: &UndoQuery) -> Error {
    let moment = match query.to_revision {
        Some(revision) => format!("revision {revision}"),
        None => format!("time {}", rfc3339(WallTime::new(query.to_unix_ms.unwrap_or(0)))),
    };
    let command = format!("quorate restore --from ARCHIVE {} --prefix PREFIX --into URL", scope_options(query));
    let advice = if query.only_deleted || query.through_revision.is_some() {
        format!("'{command}'")
    } else {
        let leases = if query.live_leases == "write" { " --include-leased" } else { "" };
        format!(
            "'{command} --replace{leases}'. That replaces the keys that begin with PREFIX, and overwrites later changes"
        )
    };
    Error::refused(format!(
        "the history does not reach back to {moment}; 'quorate changes' lists the revisions that it has. For an older \
         moment, use {advice}"
    ))
}

fn note_no_difference(query: &UndoQuery, observer: &dyn Observer) {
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
    observer.note(&format!("nothing to put back: the {kind} '{name}' {reason}{advice}"));
}

/// The actions of the API that write a key.
pub(crate) const WRITING_ACTIONS: [&str; 3] = ["create", "change", "delete"];

/// The sum of the pages so far.
#[derive(Default)]
pub(crate) struct Totals {
    actions: BTreeMap<String, KeySample>,
    /// The written keys that are on live leases.
    leased: KeySample,
    has_conflicts: bool,
    is_single_transaction: bool,
    is_approximate: bool,
    pub(crate) revision: u64,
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
        self.leased.count += page.leased_count;
        for item in &page.leased_items {
            self.leased.name(&item.key);
        }
        self.has_conflicts |= page.conflict_count > 0;
        self.is_single_transaction = page.single_transaction;
        self.revision = page.revision;
        self.is_approximate |= page.approximate;
        page.next_cursor
    }

    pub(crate) fn count(&self, action: &str) -> u64 {
        self.actions.get(action).map_or(0, |keys| keys.count)
    }

    pub(crate) fn writes(&self) -> u64 {
        WRITING_ACTIONS.iter().map(|action| self.count(action)).sum()
    }

    /// The keys that are left out because of their lease or a mirror.
    fn skipped(&self) -> u64 {
        self.count("lease_ended") + self.count("mirrored")
    }

    /// The first keys of an action; `None` if it has none.
    pub(crate) fn names(&self, action: &str) -> Option<String> {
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
    fn check(&self, scope: Scope, observer: &dyn Observer) -> Result<(), Error> {
        scope.warn_of_range(self.overwrites(), observer);
        scope.check(self.conflicts(), self.is_single_transaction || self.writes() == 0)
    }

    fn note_skipped(&self, observer: &dyn Observer) {
        for (action, reason) in [
            ("lock_claim", "lock and election claims are skipped"),
            ("mirrored", "mirrored keys are skipped; undo them in the source cluster"),
            ("lease_ended", "keys whose lease has ended are skipped; give --lease-ttl to restore them"),
            ("changed_later", "keys that were changed again can't be reverted"),
            ("recreated", "keys that were created again are skipped"),
            ("live_lease", LIVE_LEASES_SKIPPED),
            ("detached", "former keys of live leases are skipped; give --reattach to restore them"),
        ] {
            self.names(action).iter().for_each(|keys| observer.note(&format!("{reason}: {keys}")));
        }
    }
}
