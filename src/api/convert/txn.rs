//! Converts a transaction request to the state machine's type, and checks all limits.

use bytes::Bytes;

use crate::state::{self, Span};
use crate::types::limits::{PAGE_RECORDS_DEFAULT, PAGE_RECORDS_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX};
use crate::types::{self, Key, LeaseId, Revision};
use crate::wire::{
    Compare, CompareOperator, CompareTarget, Invalid, RANGE_IN_RANGE, SortBy, SortOrder, TxnGet, TxnOp, TxnQuery,
    TxnRequest, TxnUpdate,
};

impl TxnRequest {
    /// Converts the transaction to the state machine's type, and checks all limits. `value_bytes_max` is the largest
    /// value that the node accepts, in bytes.
    ///
    /// # Errors
    /// [`Invalid`] with what was wrong and where.
    pub(crate) fn into_txn(self, value_bytes_max: usize) -> Result<state::Txn, Invalid> {
        let txn = self.into_parts(value_bytes_max)?;
        txn.check().map_err(Invalid::request)?;
        let bytes = txn.size().bytes;
        if bytes > TXN_BYTES_MAX {
            let detail =
                format!("the transaction holds {bytes} bytes of keys and values; at most {TXN_BYTES_MAX} are allowed");
            return Err(Invalid::too_large(detail));
        }
        Ok(txn)
    }

    /// Like [`Self::into_txn`], without the checks that apply only to the outermost transaction.
    fn into_parts(self, value_bytes_max: usize) -> Result<state::Txn, Invalid> {
        let counts =
            [("compare", self.compare.len()), ("success", self.success.len()), ("failure", self.failure.len())];
        for (name, count) in counts {
            if count > TXN_OPERATIONS_MAX {
                let detail = format!("`{name}` has {count} entries; at most {TXN_OPERATIONS_MAX} are allowed");
                return Err(Invalid::request(detail));
            }
        }
        Ok(state::Txn {
            compares: convert("compare", self.compare, Compare::into_state)?,
            success: convert("success", self.success, |op| op.into_state(value_bytes_max))?,
            failure: convert("failure", self.failure, |op| op.into_state(value_bytes_max))?,
        })
    }
}

/// Converts a list. An error names the list and the index of the invalid item.
fn convert<T, U>(name: &str, list: Vec<T>, one: impl Fn(T) -> Result<U, Invalid>) -> Result<Vec<U>, Invalid> {
    let at = |(index, item)| {
        one(item).map_err(|invalid| Invalid { detail: format!("{name}[{index}]: {}", invalid.detail), ..invalid })
    };
    list.into_iter().enumerate().map(at).collect()
}

impl Compare {
    fn into_state(self) -> Result<state::Compare, Invalid> {
        let operator = match self.op {
            CompareOperator::Equal => state::CompareOperator::Equal,
            CompareOperator::NotEqual => state::CompareOperator::NotEqual,
            CompareOperator::Less => state::CompareOperator::Less,
            CompareOperator::Greater => state::CompareOperator::Greater,
            CompareOperator::LessOrEqual => state::CompareOperator::LessOrEqual,
            CompareOperator::GreaterOrEqual => state::CompareOperator::GreaterOrEqual,
        };
        let (key, target) = match self.target {
            CompareTarget::Every { of, target } => {
                let (start, end) = match of.into_state()? {
                    types::Selector::Key(key) => types::KeyRange::single(&key).into(),
                    types::Selector::Range(range) => range.into(),
                };
                // No key sorts before this one.
                let start = if start.is_empty() { Bytes::from_static(b"\0") } else { start };
                (start, state::CompareTarget::Every { end, target: Box::new(target.into_state()?) })
            }
            target => (self.key, target.into_state()?),
        };
        Ok(state::Compare { key: Key::new(key).map_err(Invalid::key)?, target, operator })
    }
}

impl CompareTarget {
    fn into_state(self) -> Result<state::CompareTarget, Invalid> {
        Ok(match self {
            Self::Value(value) => state::CompareTarget::Value(value),
            Self::Version(version) => state::CompareTarget::Version(version),
            Self::CreateRevision(revision) => state::CompareTarget::CreateRevision(Revision::new(revision)),
            Self::ModRevision(revision) => state::CompareTarget::ModRevision(Revision::new(revision)),
            Self::Lease(lease) => state::CompareTarget::Lease(LeaseId::new(lease)),
            Self::Every { .. } => return Err(Invalid::request(RANGE_IN_RANGE)),
        })
    }
}

impl TxnOp {
    /// Converts the operation to the state machine's type, and checks the limits of a single operation.
    fn into_state(self, value_bytes_max: usize) -> Result<state::TxnOp, Invalid> {
        match self {
            Self::Put(put) => {
                check_value(&put.value, value_bytes_max)?;
                let key = Key::new(put.key).map_err(Invalid::key)?;
                Ok(state::TxnOp::Put { key, value: put.value, lease: LeaseId::new(put.lease) })
            }
            Self::Update(TxnUpdate { key, value, lease, prev }) => {
                value.as_ref().map_or(Ok(()), |value| check_value(value, value_bytes_max))?;
                let key = Key::new(key).map_err(Invalid::key)?;
                Ok(state::TxnOp::Update { key, value, lease: lease.map(LeaseId::new), previous: prev })
            }
            Self::Get(get) => {
                let limit = get.limit()?;
                Ok(state::TxnOp::Get { selector: get.selector.into_state()?, limit, keys_only: get.keys_only })
            }
            Self::Query(query) => Ok(state::TxnOp::Query(Box::new(query.into_state()?))),
            Self::Delete(delete) => Ok(state::TxnOp::Delete { selector: delete.selector.into_state()? }),
            Self::Take(take) => Ok(state::TxnOp::Take { selector: take.selector.into_state()? }),
            Self::Txn(txn) => match txn.into_parts(value_bytes_max) {
                Ok(txn) => Ok(state::TxnOp::Txn(Box::new(txn))),
                Err(invalid) => Err(Invalid { detail: format!("txn.{}", invalid.detail), ..invalid }),
            },
        }
    }
}

fn check_value(value: &Bytes, value_bytes_max: usize) -> Result<(), Invalid> {
    if value.len() > value_bytes_max {
        let detail = format!("the value has {} bytes; at most {value_bytes_max} are allowed", value.len());
        return Err(Invalid::too_large(detail));
    }
    Ok(())
}

impl TxnGet {
    fn limit(&self) -> Result<u32, Invalid> {
        let limit = self.limit.unwrap_or(PAGE_RECORDS_DEFAULT as u64);
        let allowed = (1..=PAGE_RECORDS_MAX as u64).contains(&limit).then(|| u32::try_from(limit).ok()).flatten();
        allowed.ok_or_else(|| Invalid::request(format!("`limit` is {limit}; 1 to {PAGE_RECORDS_MAX} are allowed")))
    }
}

impl TxnQuery {
    fn into_state(self) -> Result<state::Query, Invalid> {
        let Self { get, options } = self;
        let revision = |revision: Option<u64>| Revision::new(revision.unwrap_or_default());
        let span = |min, max| Span { min: revision(min), max: revision(max) };
        Ok(state::Query {
            limit: if options.count_only { 0 } else { get.limit()? },
            selector: get.selector.into_state()?,
            keys_only: get.keys_only,
            revision: revision(options.revision),
            modified: span(options.min_mod_revision, options.max_mod_revision),
            created: span(options.min_create_revision, options.max_create_revision),
            sort: match options.sort {
                None | Some(SortBy::Key) => state::SortBy::Key,
                Some(SortBy::Version) => state::SortBy::Version,
                Some(SortBy::CreateRevision) => state::SortBy::CreateRevision,
                Some(SortBy::ModRevision) => state::SortBy::ModRevision,
                Some(SortBy::Value) => state::SortBy::Value,
            },
            descending: options.order == Some(SortOrder::Desc),
        })
    }
}
