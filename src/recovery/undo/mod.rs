//! `quorate undo`: puts a prefix or a key back to an earlier revision, from the history.
//!
//! The nodes plan and guard each batch. The preview pins the revisions, so the batches write only what it has shown.

mod advice;
mod totals;

pub(crate) use self::advice::pinned_options;
use self::advice::{note_no_difference, too_old};
pub(crate) use self::totals::{Totals, WRITING_ACTIONS};
use super::error::Error;
use super::observer::Observer;
use super::scope::{Scope, warn_of_leased, warn_of_split_transaction};
use crate::client::{self, ChangesQuery, Client, UndoQuery};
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
        write_all(self.client, &self.query, preview.totals.writes(), interrupted).await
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

async fn write_all(
    client: &Client,
    query: &UndoQuery,
    planned: u64,
    interrupted: impl Future<Output = ()>,
) -> Result<Totals, Error> {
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
