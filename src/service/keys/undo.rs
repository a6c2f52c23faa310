//! Previews an undo, and writes it in batches. The node keeps nothing between two requests.

use bytes::Bytes;

use super::KeyService;
use super::queries::read_error;
use crate::clock;
use crate::node::{ReadError, WriteError};
use crate::service::{Freshness, Request, ServiceError, Write};
use crate::state::{
    ALL_OR_NOTHING_KEYS_MAX, Denial, Permission, Rejection, StateView, Undo, UndoAction, UndoOptions, UndoPage,
    UndoPageKind,
};
use crate::types::{KeyRange, Revision, WallTime};

/// How often a batch is planned. Each further attempt leaves out the keys that other clients have changed meanwhile.
const ATTEMPTS_MAX: usize = 16;

/// The moment to go back to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum UndoTarget {
    Revision(Revision),
    Time(WallTime),
}

/// A request for one page of an undo.
#[derive(Debug, Clone)]
pub(crate) struct UndoRequest {
    pub(crate) range: KeyRange,
    /// The first key of the page, within `range`; `None` for the first page.
    pub(crate) from: Option<Bytes>,
    pub(crate) target: UndoTarget,
    /// `None` for the newest revision.
    pub(crate) preview: Option<Revision>,
    pub(crate) options: UndoOptions,
    pub(crate) kind: UndoPageKind,
}

/// A page that was previewed or written.
pub(crate) struct UndoResult {
    pub(crate) page: UndoPage,
    pub(crate) target: Revision,
    /// Whether later revisions than `target` may precede the requested time by a second or more.
    pub(crate) is_approximate: bool,
    pub(crate) preview: Revision,
    /// The revision of the store afterwards.
    pub(crate) revision: Revision,
}

fn malformed(message: String) -> ServiceError {
    WriteError::Rejected(Rejection::Malformed(message)).into()
}

/// Rejects a batch that would write only a part of the undo. The caller is authorized to read the key that it names.
fn check_all_or_nothing(page: &UndoPage) -> Result<(), Denial> {
    if let Some(first) = page.conflicts().next() {
        return Err(Denial::Conflict(format!(
            "this all-or-nothing undo can't put back {} of its keys, first \"{}\", so nothing was \
             changed; a new preview shows why. To write the other keys, allow a partial undo",
            page.conflicts().count(),
            first.escape_ascii()
        )));
    }
    if !page.is_single_transaction {
        return Err(Denial::Conflict(format!(
            "this all-or-nothing undo is too large for one transaction (at most 8 MiB and {ALL_OR_NOTHING_KEYS_MAX} \
             keys), so nothing was changed; allow a partial undo to write batches"
        )));
    }
    Ok(())
}

/// The revision of a target, and whether it is approximate.
fn resolve(view: &StateView, target: UndoTarget) -> Result<(Revision, bool), ServiceError> {
    let time = match target {
        UndoTarget::Revision(revision) => return Ok((revision, false)),
        UndoTarget::Time(time) => time,
    };
    let requested = view.revision_surely_at(time);
    let oldest = view.oldest_revision();
    // A mistyped year must not select the empty store.
    if requested == Revision::ZERO {
        return Err(ReadError::Compacted { requested, oldest: oldest.max(requested.next()) }.into());
    }
    // Times are known to the second at best, so a busy store always has later revisions within that second.
    let second_before = WallTime::new(time.get().saturating_sub(1_000));
    Ok((requested, view.revision_possibly_at(second_before) > requested))
}

impl KeyService {
    /// Previews a page, or writes a batch in one transaction.
    pub(crate) async fn undo(&self, request: Request<UndoRequest>) -> Result<UndoResult, ServiceError> {
        let caller = &request.caller;
        let deadline = request.deadline;
        if request.operation.kind == UndoPageKind::Batch && request.operation.from.is_some() {
            tokio::time::sleep_until(deadline.min(clock::now() + self.context.node.bulk_pause())).await;
        }
        for _ in 0..ATTEMPTS_MAX {
            let mut result = self.plan_undo(&request).await?;
            if request.operation.kind == UndoPageKind::Batch && request.operation.options.is_all_or_nothing {
                check_all_or_nothing(&result.page)?;
            }
            let txn = std::mem::take(&mut result.page.txn);
            if txn.success.is_empty() {
                return self.await_repeated_offsite(result, &request).await;
            }
            let bytes = txn.size().bytes;
            let operation = Write { txn, bytes, offsite: false, idempotency_key: None };
            match self.write(Request { caller: caller.clone(), deadline, operation }).await {
                Ok(reply) if reply.succeeded => {
                    return self
                        .await_repeated_offsite(UndoResult { revision: reply.revision, ..result }, &request)
                        .await;
                }
                Ok(_)
                | Err(ServiceError::Write(WriteError::Rejected(
                    Rejection::NoSuchLease { .. } | Rejection::LeaseExists { .. },
                ))) => {}
                Err(error) => return Err(error),
            }
        }
        let advice = "other clients keep changing the keys of this batch; stop them, or try again";
        Err(Denial::Conflict(advice.to_owned()).into())
    }

    /// A repeated batch does not write its keys again, but still waits for the archives if they must be off-site.
    async fn await_repeated_offsite(
        &self,
        result: UndoResult,
        request: &Request<UndoRequest>,
    ) -> Result<UndoResult, ServiceError> {
        let node = &self.context.node;
        let must_wait = |(key, action): &(Bytes, _)| *action == UndoAction::AlreadyRestored && node.is_offsite_key(key);
        if request.operation.kind == UndoPageKind::Batch && result.page.keys.iter().any(must_wait) {
            Box::pin(node.await_revision_offsite(result.revision, request.deadline)).await?;
        }
        Ok(result)
    }

    async fn plan_undo(&self, request: &Request<UndoRequest>) -> Result<UndoResult, ServiceError> {
        let caller = &request.caller;
        let deadline = request.deadline;
        let UndoRequest { range, from, target, preview, options, kind } = request.operation.clone();
        let read = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(read, Some((&[Permission::Read][..], (&range).into()))).await?.view;
        if kind == UndoPageKind::Batch {
            // Check the whole range, so that a missing permission does not stop the undo halfway.
            self.context.check(caller, &[Permission::Write], (&range).into())?;
            caller.trail.iter().for_each(|trail| trail.close_keys());
        }
        let (target, is_approximate) = resolve(&view, target)?;
        let revision = view.revision();
        let preview = preview.unwrap_or(revision);
        let is_first_page = from.is_none();
        let start = from.unwrap_or_default().max(range.start().clone());
        let range = KeyRange::new(start, range.end().cloned()).map_err(|error| malformed(error.to_string()))?;
        let undo = Undo { range, is_first_page, target, preview, options, principal: caller.principal.clone() };
        let page = self.context.scan(Some(deadline), move || view.plan_undo(&undo, kind).map_err(read_error)).await?;
        Ok(UndoResult { page, target, is_approximate, preview, revision })
    }
}
