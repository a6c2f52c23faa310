//! Reads the ranges at past revisions of a write before it is proposed, so that `apply` does not.
//!
//! Such a range passes the rows of deleted keys. No replicated limit can bound that work, because replicas compact at
//! different times. But the result never changes, so the node that receives the write can read it on a view.
//!
//! The proposed transaction has a *placeholder* for each range: a query of the same keys in the current state that
//! returns no record. It needs the same permission, and every release applies it. The results replace the placeholders'
//! responses.
//!
//! The response to a request with an idempotency key is stored, so `apply` needs those results. From
//! `Level::CARRIED_READS` on the command carries them, in its [`RequestId`].

use super::query::QueryResult;
use super::reader::StateReader;
use super::view::StateView;
use super::view_query::QueryError;
use crate::state::access::caller::Principal;
use crate::state::apply::txn::{KEYS_MAX, REPLY_OVERHEAD_BYTES, TXN_REPLY_BYTES_MAX};
use crate::state::command::rejection::Rejection;
use crate::state::command::{OpReply, PastRead, PastReads, Query, RequestId, SortBy, Span, Txn, TxnOp, TxnReply};
use crate::state::internal::responses::RESPONSE_BYTES_MAX;
use crate::types::{Revision, Selector, WallTime};

/// A range that is over a limit must reject the transaction only if its branch runs. Its placeholder reads one of these
/// revisions, which never exist.
const TOO_MANY_KEYS: Revision = Revision::new(u64::MAX);
const REPLY_TOO_LARGE: Revision = Revision::new(u64::MAX - 1);
const TOO_LARGE_TO_STORE: Revision = Revision::new(u64::MAX - 2);

/// The most memory for one range while it is read. A sorted range whose response is within the limit takes less.
const WORKING_BYTES_MAX: usize = 6 * TXN_REPLY_BYTES_MAX;

/// Once the results of all branches take this many bytes, further ranges that return records are left to `apply`.
const HELD_BYTES_MAX: usize = 2 * TXN_REPLY_BYTES_MAX;

/// Replaces `HELD_BYTES_MAX` if the command carries the results through the log.
const CARRIED_BYTES_MAX: usize = 2 * RESPONSE_BYTES_MAX;

impl PastReads {
    /// Makes a request carry these results to `apply`.
    pub(crate) fn attach(self, request: RequestId) -> RequestId {
        RequestId { reads: Some(Box::new(self)), ..request }
    }

    /// Puts the results into the response of the proposed transaction.
    pub(crate) fn complete(self, mut reply: TxnReply) -> TxnReply {
        self.fill(reply.succeeded, &mut reply.responses);
        reply
    }

    fn fill(self, succeeded: bool, responses: &mut [OpReply]) {
        for (slot, response) in if succeeded { self.success } else { self.failure }.into_iter().zip(responses) {
            match (slot, response) {
                (PastRead::Read(result), response) => *response = result,
                (PastRead::Txn(inner), OpReply::Txn { succeeded, responses }) => inner.fill(*succeeded, responses),
                (PastRead::Applied | PastRead::Txn(_), _) => {}
            }
        }
    }

    /// Translates the rejection of a placeholder's impossible revision into the limit that the original range exceeded.
    pub(crate) fn explain(rejection: Rejection) -> Rejection {
        match rejection {
            Rejection::NotWritten { requested: TOO_MANY_KEYS, .. } => Rejection::TooManyKeys { limit: KEYS_MAX as u64 },
            Rejection::NotWritten { requested: REPLY_TOO_LARGE, .. } => {
                Rejection::ReplyTooLarge { limit_bytes: TXN_REPLY_BYTES_MAX as u64 }
            }
            Rejection::NotWritten { requested: TOO_LARGE_TO_STORE, .. } => {
                Rejection::AnswerTooLarge { limit_bytes: RESPONSE_BYTES_MAX as u64 }
            }
            rejection => rejection,
        }
    }
}

impl StateReader {
    /// Replaces the ranges at past revisions by placeholders, and returns their results. Blocks on the disk.
    ///
    /// With `is_stored`, the results must fit into a stored response.
    ///
    /// # Errors
    /// The caller is not authorized; or `has_time` returned false, or the local disk failed.
    pub(crate) fn read_past_ranges(
        &self,
        txn: &mut Txn,
        is_stored: bool,
        (principal, now): (&Principal, WallTime),
        has_time: &mut dyn FnMut() -> bool,
    ) -> Result<Result<PastReads, Rejection>, QueryError> {
        if let Err(rejection) = self.authorize(txn, principal, now)? {
            return Ok(Err(rejection));
        }
        let mut reader = PastReader { view: self.view(), has_time, is_stored, held_bytes: 0, last: None };
        reader.txn(txn, &mut Usage::default()).map(Ok)
    }
}

/// What the past ranges have used of a transaction's limits, up to an operation.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    keys: u64,
    reply_bytes: usize,
    /// Zero if the response is not stored.
    stored_bytes: usize,
}

impl Usage {
    /// The revision for the placeholder of a range that is over a limit.
    fn exceeded(self) -> Option<Revision> {
        let too_large = (self.reply_bytes > TXN_REPLY_BYTES_MAX).then_some(REPLY_TOO_LARGE);
        let too_large_to_store = (self.stored_bytes > RESPONSE_BYTES_MAX).then_some(TOO_LARGE_TO_STORE);
        (self.keys > KEYS_MAX as u64).then_some(TOO_MANY_KEYS).or(too_large).or(too_large_to_store)
    }
}

struct PastReader<'a> {
    view: StateView,
    has_time: &'a mut dyn FnMut() -> bool,
    is_stored: bool,
    held_bytes: usize,
    /// The last query and its result.
    last: Option<(Query, QueryResult)>,
}

impl PastReader<'_> {
    fn txn(&mut self, txn: &mut Txn, usage: &mut Usage) -> Result<PastReads, QueryError> {
        let mut on_failure = *usage;
        let success = self.branch(&mut txn.success, usage)?;
        let failure = self.branch(&mut txn.failure, &mut on_failure)?;
        // Takes the smaller usage of the two branches, so that a branch that does not run never causes a rejection.
        *usage = Usage {
            keys: usage.keys.min(on_failure.keys),
            reply_bytes: usage.reply_bytes.min(on_failure.reply_bytes),
            stored_bytes: usage.stored_bytes.min(on_failure.stored_bytes),
        };
        Ok(PastReads { success, failure })
    }

    fn branch(&mut self, operations: &mut [TxnOp], usage: &mut Usage) -> Result<Vec<PastRead>, QueryError> {
        let slot = |operation: &mut TxnOp| {
            if let TxnOp::Txn(inner) = operation {
                self.txn(inner, usage).map(PastRead::Txn)
            } else if let TxnOp::Query(query) = operation
                && matches!(query.selector, Selector::Range(_))
                && query.revision != Revision::ZERO
            {
                self.range(query, usage)
            } else {
                Ok(PastRead::Applied)
            }
        };
        operations.iter_mut().map(slot).collect()
    }

    fn range(&mut self, query: &mut Query, usage: &mut Usage) -> Result<PastRead, QueryError> {
        if let Some(revision) = usage.exceeded() {
            query.revision = revision;
            return Ok(PastRead::Applied);
        }
        let QueryResult { records, count, more } = match self.read(query) {
            // Leave a compacted or future revision to `apply`, which rejects it without a scan if this branch runs.
            Err(QueryError::Revision(_)) => return Ok(PastRead::Applied),
            Err(QueryError::OverBudget) if (self.has_time)() => {
                query.revision = REPLY_TOO_LARGE;
                return Ok(PastRead::Applied);
            }
            result => result?,
        };
        if !records.is_empty() && self.held_bytes >= if self.is_stored { CARRIED_BYTES_MAX } else { HELD_BYTES_MAX } {
            return Ok(PastRead::Applied);
        }
        let sizes =
            records.iter().map(|record| REPLY_OVERHEAD_BYTES + record.key.as_bytes().len() + record.value.len());
        let bytes = sizes.sum::<usize>();
        let result = OpReply::Found { records, count, more, keys_only: query.keys_only };
        let stored_bytes = match self.is_stored {
            true => postcard::serialized_size(&result).expect("plain data is always serialized"),
            false => 0,
        };
        usage.keys += count;
        usage.reply_bytes += bytes;
        usage.stored_bytes += stored_bytes;
        if let Some(revision) = usage.exceeded() {
            query.revision = revision;
            return Ok(PastRead::Applied);
        }
        self.held_bytes += if self.is_stored { stored_bytes } else { bytes };
        let no_revision = Span { min: Revision::new(2), max: Revision::new(1) };
        query.revision = Revision::ZERO;
        query.modified = no_revision;
        query.sort = SortBy::Key;
        Ok(PastRead::Read(result))
    }

    fn read(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        if let Some((_, result)) = self.last.as_ref().filter(|(last, _)| last == query) {
            return Ok(result.clone());
        }
        let result = self.view.query(query, &mut |bytes| bytes <= WORKING_BYTES_MAX && (self.has_time)())?;
        self.last = Some((query.clone(), result.clone()));
        Ok(result)
    }
}
