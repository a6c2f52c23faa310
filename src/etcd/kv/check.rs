//! The checks that etcd makes on a KV request before it looks at the store, in etcd's order and with its errors.
//!
//! Nesting multiplies etcd's limit on operations, so a transaction also has limits for all its levels together.

use std::collections::BTreeSet;

use tonic::Code;

use super::request::{EMPTY_OPERATION, invalid, is_empty_range};
use crate::etcd::error::Error;
use crate::etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcd_proto::etcdserverpb::request_op::Request;
use crate::etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::types::limits;

/// The default of etcd's `--max-txn-ops`.
const TXN_OPERATIONS_MAX: usize = 128;

const EMPTY_KEY: Error = Error::fixed(Code::InvalidArgument, "etcdserver: key is not provided");
const INVALID_SORT: Error = Error::fixed(Code::InvalidArgument, "etcdserver: invalid sort option");
const VALUE_PROVIDED: Error = Error::fixed(Code::InvalidArgument, "etcdserver: value is provided");
const LEASE_PROVIDED: Error = Error::fixed(Code::InvalidArgument, "etcdserver: lease is provided");
const TOO_MANY_OPERATIONS: Error =
    Error::fixed(Code::InvalidArgument, "etcdserver: too many operations in txn request");
const DUPLICATE_KEY: Error = Error::fixed(Code::InvalidArgument, "etcdserver: duplicate key given in txn request");

pub(super) const fn key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(EMPTY_KEY) } else { Ok(()) }
}

pub(super) fn range(range: &RangeRequest) -> Result<(), Error> {
    key(&range.key)?;
    let is_known = SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(INVALID_SORT) }
}

pub(super) fn put(put: &PutRequest, value_bytes_max: usize) -> Result<(), Error> {
    key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    if put.value.len() > value_bytes_max { Err(Error::REQUEST_TOO_LARGE) } else { Ok(()) }
}

/// Validates a transaction, and returns how many of its operations have an empty range.
pub(super) fn txn(txn: &TxnRequest, value_bytes_max: usize) -> Result<usize, Error> {
    operations(txn, TXN_OPERATIONS_MAX, value_bytes_max)?;
    let (mut compares, mut empty_ranges) = (txn.compare.len(), 0);
    for branch in [&txn.success, &txn.failure] {
        let mut totals = BranchTotals { compares, ..BranchTotals::default() };
        totals.add(branch, 1)?;
        totals.check()?;
        (compares, empty_ranges) = (totals.compares, empty_ranges + totals.empty_ranges);
        // Most transactions have one operation in a branch, which cannot conflict with itself.
        if !matches!(&branch[..], [] | [RequestOp { request: Some(Request::RequestPut(_) | Request::RequestRange(_)) }])
        {
            Writes::of(branch)?;
        }
    }
    Ok(empty_ranges)
}

/// What a branch holds, including its nested transactions.
#[derive(Default)]
struct BranchTotals {
    operations: usize,
    /// The comparisons of the whole transaction, not of one branch, as the limit on a Raft log entry counts them.
    compares: usize,
    empty_ranges: usize,
}

impl BranchTotals {
    fn add(&mut self, branch: &[RequestOp], depth: usize) -> Result<(), Error> {
        if depth > limits::TXN_DEPTH_MAX {
            let max = limits::TXN_DEPTH_MAX;
            return Err(invalid(format_args!("transactions are nested more than {max} levels deep")));
        }
        self.operations += branch.len();
        for request in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            match request {
                Request::RequestRange(RangeRequest { key, range_end, .. })
                | Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    self.empty_ranges += usize::from(is_empty_range(key, range_end));
                }
                Request::RequestTxn(txn) => {
                    self.compares += txn.compare.len();
                    self.add(&txn.success, depth + 1)?;
                    self.add(&txn.failure, depth + 1)?;
                }
                Request::RequestPut(_) => {}
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), Error> {
        for (what, count, max) in [
            ("operations in a branch", self.operations, limits::TXN_OPERATIONS_MAX),
            ("comparisons", self.compares, limits::TXN_OPERATIONS_MAX),
            ("empty ranges in a branch", self.empty_ranges, TXN_OPERATIONS_MAX),
        ] {
            if count > max {
                return Err(invalid(format_args!("the transaction has more than {max} {what}; split it")));
            }
        }
        Ok(())
    }
}

/// Checks each operation and their number. The limit of a nested transaction is `allowed` minus the length of its
/// parent's longest list.
fn operations(txn: &TxnRequest, allowed: usize, value_bytes_max: usize) -> Result<(), Error> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = allowed.checked_sub(longest).ok_or(TOO_MANY_OPERATIONS)?;
    txn.compare.iter().try_for_each(|compare| key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request, value_bytes_max),
        Some(Request::RequestDeleteRange(request)) => key(&request.key),
        Some(Request::RequestTxn(request)) => operations(request, left, value_bytes_max),
        None => Err(EMPTY_OPERATION),
    })
}

/// The keys that a branch may put and delete, including those of nested transactions.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    /// Fails if a key is put twice, or is put and deleted.
    fn of(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let requests = || branch.iter().filter_map(|operation| operation.request.as_ref());
        let mut writes = Self::default();
        for request in requests() {
            if let Request::RequestDeleteRange(delete) = request {
                writes.deletes.push(delete);
            }
        }
        for request in requests() {
            if let Request::RequestTxn(txn) = request {
                // Only one of the two branches runs, so they may write the same keys.
                let (success, failure) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
                writes.add_puts(success.puts.union(&failure.puts).copied().collect())?;
                writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
            }
        }
        for request in requests() {
            if let Request::RequestPut(put) = request {
                writes.add_puts(BTreeSet::from([&put.key[..]]))?;
            }
        }
        Ok(writes)
    }

    fn add_puts(&mut self, keys: BTreeSet<&'a [u8]>) -> Result<(), Error> {
        // As in etcd, the end `\0` has no special meaning here, so an open-ended delete conflicts with no put.
        let is_deleted = |delete: &&DeleteRangeRequest| {
            keys.range::<&[u8], _>(&delete.key[..]..).next().is_some_and(|first| match &delete.range_end[..] {
                [] => **first == delete.key[..],
                end => *first < end,
            })
        };
        if !self.puts.is_disjoint(&keys) || (!keys.is_empty() && self.deletes.iter().any(is_deleted)) {
            return Err(DUPLICATE_KEY);
        }
        self.puts.extend(keys);
        Ok(())
    }
}
