//! Deletes a range that has more keys than one revision may change.
//!
//! Such a delete is not atomic. It runs in key order, and each part is an ordinary write of the caller, so other writes
//! are applied in between. Once a part is applied, every failure is reported as an unknown outcome.

use std::time::Duration;

use super::KeyService;
use crate::clock::{self, Instant};
use crate::node::{ReadError, WriteError};
use crate::service::{Caller, Freshness, Request, ServiceError, TIMEOUT_MAX, Write};
use crate::state::{OpReply, RangeRead, Rejection, Txn, TxnOp};
use crate::types::{KeyRange, Revision, Selector};

/// The keys of one part. It is far below the limit of a transaction, which also counts keys that are added meanwhile.
const PART_KEYS: usize = 10_000;

/// The pause before a part that was not proposed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The result of deleting a range, or of revoking a lease.
#[derive(Default)]
pub(crate) struct Deletion {
    /// The keys that this request deleted. The leader may delete some more keys of a lease by itself.
    pub(crate) deleted: u64,
    pub(crate) revision: Revision,
}

/// Whether nothing was proposed, for a reason that usually ends soon.
fn is_transient(error: &ServiceError) -> bool {
    error.lacks_leader() || matches!(error, ServiceError::Busy(_) | ServiceError::Write(WriteError::Overloaded { .. }))
}

/// The error to report when a part fails after `deleted` keys.
fn interrupted(deleted: u64, error: ServiceError) -> ServiceError {
    if deleted == 0 && !matches!(error, ServiceError::Write(WriteError::NotOffsite { .. })) {
        return error;
    }
    let why = format!("the range is partly deleted, so repeat the request; the part after {deleted} keys got: {error}");
    WriteError::OutcomeUnknown(why).into()
}

impl KeyService {
    /// Deletes a range: in one revision if the limit of a transaction allows that, and otherwise in parts.
    ///
    /// No part is proposed after the client's own deadline, because the client may be writing new keys by then. Without
    /// one, each part has the default timeout.
    pub(crate) async fn delete_range(
        &self,
        request: Request<KeyRange>,
        has_client_deadline: bool,
    ) -> Result<Deletion, ServiceError> {
        let Request { caller, deadline, operation: range } = request;
        match self.delete_at_once(&caller, range.clone(), deadline).await {
            // `apply` has authorized the whole range before it counted the keys.
            Err(ServiceError::Write(WriteError::Rejected(Rejection::TooManyKeys { .. })))
                if !self.overlaps_mirror(&range) =>
            {
                caller.trail.iter().for_each(|trail| trail.close_keys());
                Box::pin(self.delete_in_parts(&caller, range, has_client_deadline.then_some(deadline))).await
            }
            outcome => outcome,
        }
    }

    /// Whether the range has keys that are read-only, at which a delete in parts would always stop.
    fn overlaps_mirror(&self, range: &KeyRange) -> bool {
        let mirrors = self.context.node.mirrors();
        let mut prefixes = mirrors.iter().flat_map(|(_, mirror)| &mirror.prefixes);
        prefixes.any(|prefix| range.contains(prefix) || range.start().starts_with(prefix))
    }

    async fn delete_in_parts(
        &self,
        caller: &Caller,
        mut range: KeyRange,
        client_deadline: Option<Instant>,
    ) -> Result<Deletion, ServiceError> {
        let latest = self.context.deadline(Some(TIMEOUT_MAX));
        let next_deadline = || client_deadline.unwrap_or_else(|| self.context.deadline(None).min(latest));
        let mut deleted = 0;
        let mut deadline = next_deadline();
        loop {
            match self.delete_part(caller, range.clone(), deadline).await {
                Ok((part, Some(rest))) => {
                    deleted += part.deleted;
                    range = rest;
                    deadline = next_deadline();
                }
                Ok((part, None)) => return Ok(Deletion { deleted: deleted + part.deleted, ..part }),
                Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(error) => return Err(interrupted(deleted, error)),
            }
            tokio::time::sleep_until(deadline.min(clock::now() + self.context.node.bulk_pause())).await;
            if clock::now() >= deadline {
                return Err(interrupted(deleted, ServiceError::DeadlinePassed));
            }
        }
    }

    /// Deletes the first keys of a range. Also returns the rest of the range, if there is one.
    async fn delete_part(
        &self,
        caller: &Caller,
        range: KeyRange,
        deadline: Instant,
    ) -> Result<(Deletion, Option<KeyRange>), ServiceError> {
        let view = self.context.node.read(Freshness::default().options(deadline)).await?.view;
        let split = move || -> Result<_, ServiceError> {
            let read = RangeRead { limit: PART_KEYS + 1, ..RangeRead::keys(range.clone()) };
            let page = view.range(&read).map_err(ReadError::from)?;
            let Some(next) = page.records.get(PART_KEYS) else { return Ok((range, None)) };
            let between =
                |start, end| KeyRange::new(start, end).map_err(|error| ServiceError::Internal(error.to_string()));
            let part = between(range.start().clone(), Some(next.key.as_bytes().clone()))?;
            Ok((part, Some(between(next.key.as_bytes().clone(), range.end().cloned())?)))
        };
        let (part, rest) = self.context.scan(Some(deadline), split).await?;
        Ok((self.delete_at_once(caller, part, deadline).await?, rest))
    }

    async fn delete_at_once(
        &self,
        caller: &Caller,
        range: KeyRange,
        deadline: Instant,
    ) -> Result<Deletion, ServiceError> {
        let txn = Txn { success: vec![TxnOp::Delete { selector: Selector::Range(range) }], ..Txn::default() };
        let bytes = txn.size().bytes;
        let operation = Write { txn, bytes, offsite: false, idempotency_key: None };
        let reply = self.write(Request { caller: caller.clone(), deadline, operation }).await?;
        match reply.responses[..] {
            [OpReply::Delete { deleted }] => Ok(Deletion { deleted, revision: reply.revision }),
            _ => Err(WriteError::OutcomeUnknown("the response belongs to another command".into()).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Denial;

    #[test]
    fn a_partial_delete_is_never_reported_as_rejected_or_as_complete() {
        let is_unknown =
            |deleted, error| matches!(interrupted(deleted, error), ServiceError::Write(WriteError::OutcomeUnknown(_)));
        assert!(!is_unknown(0, Denial::NotSignedIn.into()));
        assert!(is_unknown(1, Denial::NotSignedIn.into()));
        assert!(is_unknown(0, WriteError::NotOffsite { revision: Revision::new(7), copies: 0, wanted: 1 }.into()));
    }
}
