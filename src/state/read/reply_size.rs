//! The memory that the records of a response will take, found without reading values.
//!
//! The service reserves that much before it runs a query again, and before it proposes a write that returns records.
//! For a query it is an upper bound. For a write it is an estimate, because the state can change until the write is
//! applied.

use super::query::RECORD_OVERHEAD_BYTES;
use super::view::StateView;
use super::view_query::QueryError;
use crate::state::command::{OpReply, Query, SortBy, Txn, TxnOp};
use crate::state::mvcc::record::Record;
use crate::state::mvcc::scan::{LiveScan, ScanStep};
use crate::state::mvcc::space::LiveValue;
use crate::storage::Order;
use crate::types::{Key, Selector};

/// Limits the work of estimating a response's size. If a limit is exceeded, the estimate is `bytes_max`.
pub(crate) struct SizeLimits<'a> {
    pub(crate) bytes_max: usize,
    /// The most rows to read, including those of deleted keys.
    pub(crate) rows_max: usize,
    /// Called for each range and each key. Returns whether to continue.
    pub(crate) has_time: &'a mut dyn FnMut() -> bool,
    /// Whether the caller may read these keys. Unreadable keys are skipped, so the size reveals nothing about them.
    pub(crate) may_read: &'a dyn Fn(&Selector) -> bool,
}

impl Txn {
    /// Whether the response may contain records.
    pub(crate) fn returns_records(&self) -> bool {
        self.has(&|operation| {
            matches!(
                operation,
                TxnOp::Get { .. } | TxnOp::Query(_) | TxnOp::Take { .. } | TxnOp::Update { previous: true, .. }
            )
        })
    }
}

/// The memory for the response of a transaction that returns no records: the keys of its puts.
pub(crate) fn put_replies_bytes(txn: &Txn) -> usize {
    let of_operation = |operation: &TxnOp| match operation {
        TxnOp::Put { key, .. } | TxnOp::PutFor { key, .. } | TxnOp::Update { key, .. } => {
            RECORD_OVERHEAD_BYTES + key.as_bytes().len()
        }
        TxnOp::Txn(inner) => put_replies_bytes(inner),
        TxnOp::Get { .. }
        | TxnOp::Query(_)
        | TxnOp::Take { .. }
        | TxnOp::Delete { .. }
        | TxnOp::Grant { .. }
        | TxnOp::Revoke { .. } => 0,
    };
    let of_branch = |operations: &[TxnOp]| operations.iter().map(of_operation).sum::<usize>();
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

impl OpReply {
    /// The estimated memory use of this response, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let of_record = |record: &Record| RECORD_OVERHEAD_BYTES + record.key.as_bytes().len() + record.value.len();
        match self {
            Self::Get { records, .. } | Self::Found { records, .. } | Self::Taken { records } => {
                records.iter().map(of_record).sum()
            }
            Self::Updated { previous, .. } => of_record(previous),
            Self::Put { key, .. } => RECORD_OVERHEAD_BYTES + key.as_bytes().len(),
            Self::Txn { responses, .. } => responses.iter().map(Self::memory_bytes).sum(),
            Self::Delete { .. } | Self::Granted { .. } | Self::Revoked { .. } => 0,
        }
    }
}

impl StateView {
    /// The most memory that [`Self::query`] takes. Blocks on the disk.
    pub(crate) fn query_bytes(&self, query: &Query, limits: SizeLimits<'_>) -> Result<usize, QueryError> {
        let bytes_max = limits.bytes_max;
        capped(Measure { view: self, limits, adds_branches: false }.query(query), bytes_max)
    }

    /// The memory for the response of a transaction on this state, whichever branch runs. Blocks on the disk.
    pub(crate) fn txn_bytes(&self, txn: &Txn, limits: SizeLimits<'_>) -> Result<usize, QueryError> {
        // A write reads the past ranges of all its branches in advance (`past_reads`), so their sizes add up.
        let bytes_max = limits.bytes_max;
        let adds_branches = txn.reads_past_ranges() && !txn.is_read_only();
        capped(Measure { view: self, limits, adds_branches }.txn(txn, &mut Vec::new()), bytes_max)
    }
}

fn capped(bytes: Result<usize, QueryError>, bytes_max: usize) -> Result<usize, QueryError> {
    match bytes {
        Err(QueryError::OverBudget) => Ok(bytes_max),
        bytes => Ok(bytes?.min(bytes_max)),
    }
}

struct Measure<'a, 'b> {
    view: &'a StateView,
    limits: SizeLimits<'b>,
    adds_branches: bool,
}

impl Measure<'_, '_> {
    /// `written` has the keys and record sizes of the transaction's earlier puts, which a later read may return.
    fn txn<'t>(&mut self, txn: &'t Txn, written: &mut Vec<(&'t Key, usize)>) -> Result<usize, QueryError> {
        let earlier = written.len();
        let success = self.branch(&txn.success, written)?;
        let on_success = written.split_off(earlier);
        let failure = self.branch(&txn.failure, written)?;
        written.extend(on_success);
        Ok(if self.adds_branches { success + failure } else { success.max(failure) })
    }

    fn branch<'t>(
        &mut self,
        operations: &'t [TxnOp],
        written: &mut Vec<(&'t Key, usize)>,
    ) -> Result<usize, QueryError> {
        let mut bytes = 0;
        for operation in operations {
            bytes += match operation {
                TxnOp::Get { selector, limit, keys_only } => {
                    self.read(&Query::plain(selector.clone(), (*limit).max(1), *keys_only), written)?
                }
                TxnOp::Take { selector } => self.read(&Query::plain(selector.clone(), u32::MAX, false), written)?,
                TxnOp::Query(query) => self.read(query, written)?,
                TxnOp::Update { key, value, previous, .. } => {
                    let own = RECORD_OVERHEAD_BYTES + key.as_bytes().len();
                    let query = Query::plain(Selector::Key(key.clone()), u32::from(*previous), false);
                    let bytes = own + self.read(&query, written)?;
                    written.extend(value.as_ref().map(|value| (key, own + value.len())));
                    bytes
                }
                TxnOp::Put { key, value, .. } | TxnOp::PutFor { key, value, .. } => {
                    let own = RECORD_OVERHEAD_BYTES + key.as_bytes().len();
                    written.push((key, own + value.len()));
                    own
                }
                TxnOp::Txn(inner) => self.txn(inner, written)?,
                TxnOp::Delete { .. } | TxnOp::Grant { .. } | TxnOp::Revoke { .. } => 0,
            };
            self.check(bytes)?;
        }
        Ok(bytes)
    }

    fn read(&mut self, query: &Query, written: &[(&Key, usize)]) -> Result<usize, QueryError> {
        let is_read = |key: &Key| match &query.selector {
            _ if query.limit == 0 => false,
            Selector::Key(selected) => selected == key,
            Selector::Range(range) => range.contains(key.as_ref()),
        };
        let own: usize = written.iter().filter(|(key, _)| is_read(key)).map(|(_, bytes)| bytes).sum();
        Ok(self.query(query)? + own)
    }

    fn query(&mut self, query: &Query) -> Result<usize, QueryError> {
        // A compacted or future revision returns no records. The query itself reports that error.
        let Ok(at) = self.view.revision_of(query) else { return Ok(0) };
        if query.limit == 0 || !(self.limits.may_read)(&query.selector) {
            return Ok(0);
        }
        let space = &self.view.store.users;
        let limit = query.limit as usize;
        let size = |key: &[u8], live: &LiveValue| {
            let has_value = !query.keys_only || query.sort == SortBy::Value;
            let value = if has_value { space.value_len(key, live)? as usize } else { 0 };
            Ok::<_, QueryError>(RECORD_OVERHEAD_BYTES + key.len() + value)
        };
        let range = match &query.selector {
            Selector::Key(key) => return space.find(key.as_ref(), at)?.map_or(Ok(0), |live| size(key.as_ref(), &live)),
            Selector::Range(range) => range,
        };
        let is_sorted = query.sort != SortBy::Key;
        let order = if query.descending { Order::Descending } else { Order::Ascending };
        let mut scan = LiveScan::new(space, range, at, order, if is_sorted { usize::MAX } else { limit });
        let mut records = 0;
        let mut total = 0;
        let mut largest = 0;
        let mut bytes = 0;
        while is_sorted || records < limit {
            match scan.next_within(self.limits.rows_max)? {
                ScanStep::Key(key, live) if query.accepts(&live) => {
                    let record = size(&key, &live)?;
                    records += 1;
                    total += record;
                    largest = record.max(largest);
                    // A sorted query holds up to twice its limit.
                    bytes = total.min(largest.saturating_mul(limit).saturating_mul(2));
                }
                ScanStep::Key(..) => {}
                ScanStep::Paused(_) => return Err(QueryError::OverBudget),
                ScanStep::End => break,
            }
            self.check(bytes)?;
        }
        self.limits.rows_max = self.limits.rows_max.saturating_sub(scan.rows());
        Ok(bytes)
    }

    fn check(&mut self, bytes: usize) -> Result<(), QueryError> {
        if bytes <= self.limits.bytes_max && (self.limits.has_time)() { Ok(()) } else { Err(QueryError::OverBudget) }
    }
}
