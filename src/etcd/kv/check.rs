//! The checks that etcd makes on a KV request before it looks at the store, in etcd's order and with its errors.
//!
//! Nesting multiplies etcd's limit on operations, so a transaction also has limits for all its levels together.
//!
//! The parts of a transaction are counted before it is decoded. An empty operation takes two bytes in a request, and
//! over a hundred in memory. So the limit on the size of a request alone would allow gigabytes.

use std::collections::{BTreeMap, BTreeSet};

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Code;

use super::request::{EMPTY_OPERATION, invalid, is_empty_range};
use crate::etcd::error::Error;
use crate::etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcd_proto::etcdserverpb::request_op::Request;
use crate::etcd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::types::limits::{self, TXN_OPERATIONS_CEILING};

/// The most empty ranges in a branch. Each takes 8 KiB in the log.
const EMPTY_RANGES_MAX: usize = 128;

/// All levels of a transaction together may have this multiple of the operations of one level.
const NESTING_FACTOR: usize = 8;

const EMPTY_KEY: Error = Error::fixed(Code::InvalidArgument, "etcdserver: key is not provided");
const INVALID_SORT: Error = Error::fixed(Code::InvalidArgument, "etcdserver: invalid sort option");
const VALUE_PROVIDED: Error = Error::fixed(Code::InvalidArgument, "etcdserver: value is provided");
const LEASE_PROVIDED: Error = Error::fixed(Code::InvalidArgument, "etcdserver: lease is provided");
pub(super) const TOO_MANY_OPERATIONS: Error =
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
pub(super) fn txn(txn: &TxnRequest, operations_max: usize, value_bytes_max: usize) -> Result<usize, Error> {
    operations(txn, operations_max, value_bytes_max)?;
    let total_max = (NESTING_FACTOR * operations_max).clamp(limits::TXN_OPERATIONS_MAX, limits::TXN_OPERATIONS_CEILING);
    let mut compares = txn.compare.len();
    let mut empty_ranges = 0;
    for branch in [&txn.success, &txn.failure] {
        let mut totals = BranchTotals { compares, ..BranchTotals::default() };
        totals.add(branch, 1)?;
        totals.check(total_max)?;
        compares = totals.compares;
        empty_ranges += totals.empty_ranges;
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

    fn check(&self, total_max: usize) -> Result<(), Error> {
        for (what, count, max) in [
            ("operations in a branch", self.operations, total_max),
            ("comparisons", self.compares, total_max),
            ("empty ranges in a branch", self.empty_ranges, EMPTY_RANGES_MAX),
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
    deleted_keys: BTreeSet<&'a [u8]>,
    /// The end of each range by its start. Ranges that overlap are merged, so that one search finds a key.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Writes<'a> {
    /// Fails if a key is put twice, or is put and deleted.
    fn of(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let requests = || branch.iter().filter_map(|operation| operation.request.as_ref());
        let mut writes = Self::default();
        for request in requests() {
            if let Request::RequestDeleteRange(delete) = request {
                writes.add_delete(&delete.key, &delete.range_end);
            }
        }
        for request in requests() {
            if let Request::RequestTxn(txn) = request {
                // Only one of the two branches runs, so they may write the same keys.
                let success = Self::of(&txn.success)?;
                let failure = Self::of(&txn.failure)?;
                success.puts.union(&failure.puts).try_for_each(|key| writes.add_put(key))?;
                for inner in [success, failure] {
                    writes.deleted_keys.extend(inner.deleted_keys);
                    inner.deleted_ranges.into_iter().for_each(|(start, end)| writes.add_delete(start, end));
                }
            }
        }
        for request in requests() {
            if let Request::RequestPut(put) = request {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        let is_deleted =
            self.deleted_keys.contains(key) || self.last_range_up_to(key).is_some_and(|(_, end)| key < end);
        if is_deleted || !self.puts.insert(key) { Err(DUPLICATE_KEY) } else { Ok(()) }
    }

    /// As in etcd, the end `\0` has no special meaning here, so an open-ended delete conflicts with no put.
    fn add_delete(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if end.is_empty() {
            self.deleted_keys.insert(start);
        } else if start < end {
            while let Some((other_start, other_end)) = self.last_range_up_to(end).filter(|other| other.1 >= start) {
                self.deleted_ranges.remove(other_start);
                start = start.min(other_start);
                end = end.max(other_end);
            }
            self.deleted_ranges.insert(start, end);
        }
    }

    /// The last deleted range that starts at or before a key.
    fn last_range_up_to(&self, key: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        self.deleted_ranges.range::<&[u8], _>(..=key).next_back().map(|(start, end)| (*start, *end))
    }
}

/// The comparisons, and the operations of both branches, of the largest valid transaction.
const PARTS_MAX: usize = 3 * TXN_OPERATIONS_CEILING;

/// prost refuses messages that are nested more deeply.
const DEPTH_MAX: usize = 100;

#[derive(Clone, Copy)]
enum MessageType {
    Txn,
    Operation,
}

/// Whether an encoded `TxnRequest` has more parts than any setting allows.
pub(super) fn has_too_many_parts(request: &[u8]) -> bool {
    let mut parts = 0;
    if request.len() > 2 * PARTS_MAX {
        // The decoder stops at the same malformed field, and reports it.
        let _ = count(request, MessageType::Txn, 0, &mut parts);
    }
    parts > PARTS_MAX
}

fn count(mut bytes: &[u8], message: MessageType, depth: usize, parts: &mut usize) -> Option<()> {
    while !bytes.is_empty() && *parts <= PARTS_MAX && depth <= DEPTH_MAX {
        let (tag, wire_type) = decode_key(&mut bytes).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).ok()?;
            continue;
        }
        let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
        let (field, rest) = bytes.split_at_checked(len)?;
        bytes = rest;
        // The fields are `compare`, then `success` and `failure`, then `request_txn`.
        match (message, tag) {
            (MessageType::Txn, 1) => *parts += 1,
            (MessageType::Txn, 2 | 3) => {
                *parts += 1;
                count(field, MessageType::Operation, depth + 1, parts)?;
            }
            (MessageType::Operation, 4) => count(field, MessageType::Txn, depth + 1, parts)?,
            _ => {}
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::etcd_proto::etcdserverpb::request_op::Request;
    use crate::etcd_proto::etcdserverpb::{RequestOp, TxnRequest};

    #[test]
    fn the_operations_of_nested_transactions_are_counted() {
        let with_parts = |parts: usize| {
            let inner = TxnRequest { failure: vec![RequestOp::default(); parts - 1], ..TxnRequest::default() };
            let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }];
            TxnRequest { success, ..TxnRequest::default() }.encode_to_vec()
        };
        assert!(!has_too_many_parts(&with_parts(PARTS_MAX)));
        assert!(has_too_many_parts(&with_parts(PARTS_MAX + 1)));
    }
}
