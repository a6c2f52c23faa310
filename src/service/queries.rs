//! Queries and read-only transactions on a pinned view, for protocols that send a whole result in one message.
//!
//! They never go through the log, and have no limit on the number of keys. They are limited by their deadline and by
//! memory ([`ResultMemory`]). A read of single keys runs on the serving thread, and any other on a blocking thread.

use super::admission::ResultMemory;
use super::{Caller, Freshness, OverloadReason, Request, Service, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{Consistency, ReadError, WriteError};
use crate::state::{
    INLINE_COST_MAX, KeySpan, Level, Permission, Principal, Query, QueryBudget, QueryError, QueryResult, Rejection,
    Txn, TxnReply, ViewError,
};
use crate::types::{Revision, Selector};

/// The most memory for the result of one request. gRPC cannot carry a message of more than twice this size.
const RESULT_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// A scan looks at the clock after this many records.
const KEYS_PER_DEADLINE_CHECK: usize = 1_024;

impl Service {
    /// Runs a query. Also returns the newest revision, which is later than that of a query of the past.
    pub(crate) async fn query(
        &self,
        request: Request<(Query, Consistency)>,
    ) -> Result<(QueryResult, Revision), ServiceError> {
        let Request { caller, deadline, operation: (query, consistency) } = request;
        let read = Request { caller, deadline, operation: Freshness { consistency, ..Freshness::default() } };
        let view = self.read(read, Some((&[Permission::Read], (&query.selector).into()))).await?.view;
        let (newest, is_cheap) = (view.revision(), matches!(query.selector, Selector::Key(_)));
        Ok((self.run_query(is_cheap, deadline, move |budget| view.query(&query, budget)).await?, newest))
    }

    /// Runs a transaction that [is read-only](Txn::is_read_only). The caller needs permission for both of its branches.
    pub(crate) async fn query_txn(&self, request: Request<(Txn, Consistency)>) -> Result<TxnReply, ServiceError> {
        let Request { caller, deadline, operation: (txn, consistency) } = request;
        let operation = Freshness { consistency, ..Freshness::default() };
        let view = self.read(Request { caller: caller.clone(), deadline, operation }, None).await?.view;
        self.check_accesses(&caller, &txn)?;
        let (revision, is_cheap) = (view.revision(), txn.cost() <= INLINE_COST_MAX);
        let (succeeded, responses) =
            self.run_query(is_cheap, deadline, move |budget| view.query_txn(&txn, budget)).await?;
        Ok(TxnReply { succeeded, revision, responses })
    }

    /// Refuses unless the caller has the permission for each access that the transaction may make.
    fn check_accesses(&self, caller: &Caller, txn: &Txn) -> Result<(), ServiceError> {
        let mut checked = Ok(());
        txn.for_each_access(&mut |permission, keys| {
            if checked.is_ok() {
                checked = self.check(caller, &[permission], keys);
            }
        });
        checked
    }

    async fn run_query<T: Send + 'static>(
        &self,
        is_cheap: bool,
        deadline: Instant,
        query: impl FnOnce(QueryBudget<'_>) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        if is_cheap {
            return query(&mut |_| true).map_err(read_error);
        }
        let memory = self.admission.result_memory();
        Box::pin(self.scan(Some(deadline), move || within_budget(memory, deadline, query))).await
    }

    /// Whether this node has applied a revision. Cheap.
    pub(crate) fn has_first_revision(&self) -> bool {
        self.node.revision() > Revision::ZERO
    }

    /// Makes a store at revision 0 take revision 1 without a change, and waits until this node has applied it. Does nothing
    /// unless the caller is authenticated and has the access.
    pub(crate) async fn take_first_revision(&self, request: Request<Access<'_>>) -> Result<(), ServiceError> {
        let Request { caller, deadline, operation: access } = request;
        self.node.catch_up_before_change(deadline).await?;
        match access {
            Access::Any => self.check_known(&caller)?,
            Access::Keys(permissions, keys) => self.check(&caller, permissions, keys)?,
            Access::Txn(txn) => self.check_known(&caller).and_then(|()| self.check_accesses(&caller, txn))?,
        }
        if self.has_first_revision() {
            return Ok(());
        }
        self.node.require_level(Level::CHECKED_APPLY)?;
        // `apply` gives the first revision to an empty transaction of the cluster itself.
        self.node.write(Txn::default(), Principal::System, None, deadline).await?;
        Ok(self.node.catch_up_before_change(deadline).await?)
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

fn within_budget<T>(
    mut memory: ResultMemory,
    deadline: Instant,
    query: impl FnOnce(QueryBudget<'_>) -> Result<T, QueryError>,
) -> Result<T, ServiceError> {
    let (mut keys, mut last_bytes, mut refusal) = (0_usize, 0, None);
    let result = query(&mut |bytes| {
        keys += 1;
        // A call without a new record may follow the count of a whole range.
        let is_check_due =
            std::mem::replace(&mut last_bytes, bytes) == bytes || keys.is_multiple_of(KEYS_PER_DEADLINE_CHECK);
        if bytes > RESULT_BYTES_MAX {
            let limit_bytes = RESULT_BYTES_MAX as u64;
            refusal = Some(WriteError::Rejected(Rejection::ReplyTooLarge { limit_bytes }).into());
        } else if !memory.hold(bytes) {
            refusal = Some(OverloadReason::AnswerBytes.into());
        } else if is_check_due && clock::now() >= deadline {
            refusal = Some(ServiceError::DeadlinePassed);
        }
        refusal.is_none()
    });
    result.map_err(|error| refusal.unwrap_or_else(|| read_error(error)))
}

fn read_error(error: QueryError) -> ServiceError {
    match error {
        QueryError::Revision(ViewError::Compacted { requested, oldest }) => {
            ReadError::Compacted { requested, oldest }.into()
        }
        QueryError::Revision(ViewError::Future { requested, newest }) => {
            ReadError::FutureRevision { requested, newest }.into()
        }
        QueryError::Storage(error) => ReadError::Storage(error).into(),
        QueryError::OverBudget | QueryError::NotReadOnly => ServiceError::Internal(error.to_string()),
    }
}
