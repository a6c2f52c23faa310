//! Queries, past changes and read-only transactions on a pinned view, and the memory for the responses of transactions.
//!
//! Queries never go through the log, and have no limit on the number of keys. They are limited by their deadline and by
//! memory ([`ResponseBudget`]). A read of a few cached keys runs on the serving thread, and any other on a blocking
//! thread.

use std::sync::Arc;

use super::KeyService;
use crate::clock::{self, Instant};
use crate::host::{self, page_cache};
use crate::node::{Consistency, ReadError, WriteError};
use crate::service::{Caller, Freshness, Request, ResponseBudget, ServiceError};
use crate::state::{
    ChangePosition, INLINE_COST_MAX, KeySpan, LARGE_REPLY_BYTES_MAX, PastChange, Permission, Principal, Query,
    QueryBudget, QueryError, QueryResult, Record, Rejection, SizeLimits, StateView, TXN_REPLY_BYTES_MAX, Txn, TxnReply,
    Users, ViewError, put_replies_bytes,
};
use crate::types::{Key, KeyRange, Revision, Selector};

/// The most memory for the result of one request. gRPC cannot carry a message of more than twice this size.
const RESULT_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// A scan checks its deadline after this many records.
const KEYS_PER_DEADLINE_CHECK: usize = 1_024;

/// The most memory for the response of a transaction that goes through the Raft log. It exceeds `TXN_REPLY_BYTES_MAX`,
/// because that limit counts less overhead per record.
const TXN_RESULT_BYTES_MAX: usize = 2 * TXN_REPLY_BYTES_MAX;

/// To estimate the response of a transaction, at most this many rows are read. Beyond that, the maximum is reserved.
const ESTIMATE_ROWS_MAX: usize = 20_000;

impl KeyService {
    /// Reads a key in a view that was authorized for it.
    pub(crate) fn get(
        &self,
        view: StateView,
        key: Key,
        deadline: Instant,
    ) -> impl Future<Output = Result<Option<Record>, ServiceError>> {
        self.context.point_reads.run(deadline, move || Ok(view.get(&key).map_err(ReadError::from)?))
    }

    /// The consistency of one of etcd's reads. etcd acknowledges a write only after the member has applied it, so with
    /// its ordering, a serializable read first waits for that.
    pub(crate) async fn prepare_etcd_read(&self, is_serializable: bool) -> Consistency {
        if is_serializable && self.context.etcd.ordering {
            self.context.await_acknowledged_writes().await;
        }
        if is_serializable { Consistency::Stale } else { Consistency::Linearizable }
    }

    /// Runs a query. Also returns the store's newest revision, even if the query reads a past one.
    pub(crate) async fn query(
        &self,
        request: Request<(Query, Consistency)>,
        memory: &ResponseBudget,
    ) -> Result<(QueryResult, Revision), ServiceError> {
        let Request { caller, deadline, operation: (query, consistency) } = request;
        let read = Request { caller, deadline, operation: Freshness { consistency, ..Freshness::default() } };
        let view = self.context.read(read, Some((&[Permission::Read], (&query.selector).into()))).await?.view;
        let newest = view.revision();
        let is_cheap = matches!(query.selector, Selector::Key(_));
        let memory = memory.clone();
        let run = move || {
            within_budget(
                &memory,
                deadline,
                |budget| view.query(&query, budget),
                |limits| view.query_bytes(&query, limits),
            )
        };
        Ok((
            if is_cheap {
                self.context.point_reads.run(deadline, run).await
            } else {
                Box::pin(self.context.scan(Some(deadline), run)).await
            }?,
            newest,
        ))
    }

    /// Runs a transaction that [is read-only](Txn::is_read_only). The caller needs permission for both of its branches.
    pub(crate) async fn query_txn(
        &self,
        request: Request<(Txn, Consistency)>,
        memory: &ResponseBudget,
    ) -> Result<TxnReply, ServiceError> {
        let Request { caller, deadline, operation: (txn, consistency) } = request;
        let operation = Freshness { consistency, ..Freshness::default() };
        let view = self.context.read(Request { caller: caller.clone(), deadline, operation }, None).await?.view;
        self.check_accesses(&caller, &txn)?;
        let permit = self.admit_history_reads(&txn, deadline).await?;
        let revision = view.revision();
        let is_cheap = txn.cost() <= INLINE_COST_MAX;
        let memory = memory.clone();
        let run = move || {
            let _permit = &permit;
            within_budget(
                &memory,
                deadline,
                |budget| view.query_txn(&txn, budget),
                |limits| view.txn_bytes(&txn, limits),
            )
        };
        let (succeeded, responses) = if is_cheap {
            self.context.point_reads.run(deadline, run).await
        } else {
            Box::pin(self.context.scan(Some(deadline), run)).await
        }?;
        Ok(TxnReply { succeeded, revision, responses })
    }

    /// Reserves memory for the records that [`Self::write`] is expected to return, because a write cannot run again.
    ///
    /// It authorizes nothing. After an error the request can [run again](ResponseBudget::wait_to_retry).
    pub(crate) async fn reserve_reply(
        &self,
        request: Request<&Txn>,
        memory: &ResponseBudget,
    ) -> Result<(), ServiceError> {
        let Request { caller, deadline, operation: txn } = request;
        // A read-only user must not get the response memory of writes by adding a put that will be denied.
        if !(txn.is_read_only() || txn.returns_records() && self.is_denied_every_write(&caller, txn)) {
            memory.mark_as_write();
        }
        if !txn.returns_records() {
            return Ok(memory.require(memory.with_encoding(put_replies_bytes(txn)))?);
        }
        // A range at a revision can be measured only once this node has applied that revision.
        let consistency = if txn.reads_past_ranges_after(self.context.node.revision()) {
            Consistency::Linearizable
        } else {
            Consistency::Stale
        };
        let freshness = Freshness { consistency, ..Freshness::default() };
        // If the node is not ready, skip the estimate. The write that follows reports the error.
        let (Ok(read), Ok(users)) =
            (self.context.node.read(freshness.options(deadline)).await, self.context.node.applied_users())
        else {
            return Ok(());
        };
        let may_be_large = self.context.etcd.request_bytes_limit() > TXN_REPLY_BYTES_MAX || txn.has_many_operations();
        let bytes_max = if may_be_large { LARGE_REPLY_BYTES_MAX + TXN_REPLY_BYTES_MAX } else { TXN_RESULT_BYTES_MAX };
        let estimate = move |txn: &Txn| {
            let may_read = &|keys: &Selector| read.view.may_get(&users, &caller.principal, keys);
            let rows_max = ESTIMATE_ROWS_MAX;
            read.view.txn_bytes(txn, SizeLimits { bytes_max, rows_max, has_time: &mut || true, may_read })
        };
        let bytes = if txn.cost() <= INLINE_COST_MAX
            && let Some(bytes) = page_cache::without_waiting(|| estimate(txn))
        {
            bytes
        } else {
            let permit = tokio::time::timeout_at(deadline, Arc::clone(&self.estimates).acquire_owned());
            let permit = permit.await.map_err(|_| ServiceError::DeadlinePassed)?;
            let txn = txn.clone();
            let estimating = host::blocking(move || (estimate(&txn), permit));
            estimating.await.map_err(|error| ServiceError::Internal(error.to_string()))?.0
        };
        Ok(memory.require(memory.with_encoding(bytes.map_err(read_error)?))?)
    }

    /// Whether the transaction writes keys, and the caller has no permission to write or lock any of them.
    fn is_denied_every_write(&self, caller: &Caller, txn: &Txn) -> bool {
        let Ok(users) = self.context.node.applied_users() else { return false };
        let mut is_denied = None;
        txn.for_each_access(&mut |permission, keys| {
            if permission == Permission::Write && is_denied != Some(false) {
                is_denied = Some(users.check(&caller.principal, Permission::Lock, keys).is_err());
            }
        });
        is_denied == Some(true)
    }

    /// Refuses unless the caller has the permission for each access that the transaction may make.
    fn check_accesses(&self, caller: &Caller, txn: &Txn) -> Result<(), ServiceError> {
        let mut checked = Ok(());
        txn.for_each_access(&mut |permission, keys| {
            if checked.is_ok() {
                checked = self.context.check(caller, &[permission], keys);
            }
        });
        checked
    }

    /// Whether this node's store is past revision 0. Cheap.
    pub(crate) fn has_first_revision(&self) -> bool {
        self.context.node.revision() > Revision::ZERO
    }

    /// Advances a store at revision 0 to revision 1 without changing a key, and waits until this node has applied that.
    /// Does nothing unless the caller is authenticated and authorized for the access.
    pub(crate) async fn take_first_revision(&self, request: Request<Access<'_>>) -> Result<(), ServiceError> {
        let Request { caller, deadline, operation: access } = request;
        self.context.node.catch_up_before_change(deadline).await?;
        self.context.check_serves_keys()?;
        match access {
            Access::Any => self.context.check_known(&caller)?,
            Access::Keys(permissions, keys) => self.context.check(&caller, permissions, keys)?,
            Access::Txn(txn) => self.context.check_known(&caller).and_then(|()| self.check_accesses(&caller, txn))?,
        }
        if self.has_first_revision() {
            return Ok(());
        }
        // An empty transaction from `Principal::System` advances the store to revision 1.
        self.context.node.write(Txn::default(), Principal::System, None, deadline).await?;
        Ok(self.context.node.catch_up_before_change(deadline).await?)
    }

    /// The history of a range up to now. The caller must be authorized to read some part of the range.
    pub(crate) async fn changes(&self, request: Request<KeyRange>) -> Result<ReadableChanges, ServiceError> {
        let Request { caller, deadline, operation: range } = request;
        let read = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(read, None).await?.view;
        let users = self.context.node.users();
        let restriction = match self.context.check(&caller, &[Permission::Read], (&range).into()) {
            Ok(()) => None,
            Err(_) if users.may_read_part_of(&caller.principal, &range) => Some((users, caller.principal)),
            Err(error) => return Err(error),
        };
        Ok(ReadableChanges { view, range, restriction })
    }
}

/// What a request needs permission for.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    /// No keys: every authenticated caller is authorized.
    Any,
    /// One of these permissions on these keys.
    Keys(&'a [Permission], KeySpan<'a>),
    /// Every access of both branches.
    Txn(&'a Txn),
}

/// Runs a query while its memory grows with its result. If there is not enough, drops the result and measures what the
/// next attempt needs.
fn within_budget<T>(
    memory: &ResponseBudget,
    deadline: Instant,
    query: impl FnOnce(QueryBudget<'_>) -> Result<T, QueryError>,
    measure: impl FnOnce(SizeLimits<'_>) -> Result<usize, QueryError>,
) -> Result<T, ServiceError> {
    let mut keys = 0_usize;
    let mut last_bytes = 0;
    let mut lacks_memory = false;
    let result = query(&mut |bytes| {
        keys += 1;
        // If `bytes` did not grow, the query may just have counted a whole range, which is slow. Check the deadline
        // then too.
        let is_check_due =
            std::mem::replace(&mut last_bytes, bytes) == bytes || keys.is_multiple_of(KEYS_PER_DEADLINE_CHECK);
        lacks_memory = bytes <= RESULT_BYTES_MAX && !memory.try_hold(memory.with_encoding(bytes));
        bytes <= RESULT_BYTES_MAX && !lacks_memory && !(is_check_due && clock::now() >= deadline)
    });
    if last_bytes > RESULT_BYTES_MAX {
        return Err(WriteError::Rejected(Rejection::ReplyTooLarge { limit_bytes: RESULT_BYTES_MAX as u64 }).into());
    }
    if lacks_memory {
        let has_time = &mut || clock::now() < deadline;
        let limits = SizeLimits { bytes_max: RESULT_BYTES_MAX, rows_max: usize::MAX, has_time, may_read: &|_| true };
        let bytes = measure(limits).map_err(read_error)?.max(last_bytes);
        if clock::now() < deadline {
            return Err(memory.retry_with(memory.with_encoding(bytes)).into());
        }
    }
    result.map_err(read_error)
}

pub(super) fn read_error(error: QueryError) -> ServiceError {
    match error {
        QueryError::Revision(ViewError::Compacted { requested, oldest }) => {
            ReadError::Compacted { requested, oldest }.into()
        }
        QueryError::Revision(ViewError::Future { requested, newest }) => {
            ReadError::FutureRevision { requested, newest }.into()
        }
        QueryError::Storage(error) => ReadError::Storage(error).into(),
        QueryError::OverBudget => ServiceError::DeadlinePassed,
        QueryError::NotReadOnly => ServiceError::Internal(error.to_string()),
    }
}

/// The history of a range, as one caller may see it.
pub(crate) struct ReadableChanges {
    pub(crate) view: StateView,
    range: KeyRange,
    /// `None` if the caller is authorized to read the whole range.
    restriction: Option<(Users, Principal)>,
}

impl ReadableChanges {
    /// As [`StateView::past_changes`], but `accept` gets only readable keys. Blocks on the disk.
    pub(crate) fn search(
        &self,
        after: Revision,
        from: ChangePosition,
        mut accept: impl FnMut(&PastChange) -> bool,
    ) -> Result<Option<ChangePosition>, ReadError> {
        let is_hidden = |key: &[u8]| {
            let restriction = self.restriction.as_ref();
            restriction.is_some_and(|(users, caller)| users.check(caller, Permission::Read, KeySpan::one(key)).is_err())
        };
        Ok(self.view.past_changes(&self.range, after, from, |change| is_hidden(&change.key) || accept(change))?)
    }
}
