//! Translates KV requests that `check` has accepted into queries and transactions. Keys and values are not copied.

use std::cmp::Ordering;
use std::fmt::Display;

use bytes::Bytes;
use tonic::Code;

use crate::etcd::error::Error;
use crate::etcd_proto::etcdserverpb::compare::{self, CompareResult, TargetUnion};
use crate::etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcd_proto::etcdserverpb::request_op::Request;
use crate::etcd_proto::etcdserverpb::{
    self as pb, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::state::{Compare, CompareOperator, CompareTarget, Query, SortBy, Span, Txn, TxnOp};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector};

/// A `range_end` that means the end of the key space.
const OPEN_END: &[u8] = b"\0";

/// The memory that the two bounds of an empty range take once it is translated.
pub(super) const EMPTY_RANGE_BYTES: usize = 2 * (KEY_BYTES_MAX + 1);

/// etcd's error for an operation that has no request.
pub(super) const EMPTY_OPERATION: Error = Error::fixed(Code::InvalidArgument, "etcdserver: key not found");

pub(super) fn invalid(error: impl Display) -> Error {
    Error::new(Code::InvalidArgument, format!("quorate: {error}"))
}

pub(super) fn is_empty_range(key: &[u8], range_end: &[u8]) -> bool {
    !range_end.is_empty() && range_end != OPEN_END && range_end <= key
}

fn selector(key: Bytes, range_end: Bytes) -> Result<Selector, Error> {
    if range_end.is_empty() {
        return Key::new(key).map(Selector::Key).map_err(invalid);
    }
    let (start, end) = if is_empty_range(&key, &range_end) {
        // A `KeyRange` cannot be empty, but it can hold only byte strings that are too long for a key. They begin with
        // `key`, so a permission on its prefix covers them.
        let bound = |last: u8| {
            let mut bound = Vec::with_capacity(KEY_BYTES_MAX + 1);
            bound.extend_from_slice(&key);
            bound.resize(KEY_BYTES_MAX, 0);
            bound.push(last);
            Bytes::from(bound)
        };
        (bound(0), Some(bound(1)))
    } else {
        (key, Some(range_end).filter(|end| end != OPEN_END))
    };
    KeyRange::new(start, end).map(Selector::Range).map_err(invalid)
}

/// Zero or a negative number means that no revision is given.
fn revision(revision: i64) -> Revision {
    Revision::new(u64::try_from(revision).unwrap_or(0))
}

fn span(min: i64, max: i64) -> Span {
    match max {
        // A negative maximum matches no revision, so the span is empty.
        ..0 => Span { min: Revision::new(2), max: Revision::new(1) },
        _ => Span { min: revision(min), max: revision(max) },
    }
}

pub(super) fn query(range: RangeRequest) -> Result<Query, Error> {
    let sort = match range.sort_target() {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::CreateRevision,
        SortTarget::Mod => SortBy::ModRevision,
        SortTarget::Value => SortBy::Value,
    };
    let limit = u32::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(u32::MAX);
    Ok(Query {
        limit: if range.count_only { 0 } else { limit },
        keys_only: range.keys_only,
        revision: revision(range.revision),
        modified: span(range.min_mod_revision, range.max_mod_revision),
        created: span(range.min_create_revision, range.max_create_revision),
        sort,
        descending: range.sort_order() == SortOrder::Descend,
        selector: selector(range.key, range.range_end)?,
    })
}

/// Translates a range inside a transaction. A plain read of one key, which every Kubernetes update has, gets a shorter
/// form in the Raft log.
fn read(range: RangeRequest) -> Result<TxnOp, Error> {
    let query = query(range)?;
    let is_plain = query.limit > 0 && query.revision == Revision::ZERO && !query.is_filtered();
    Ok(match query.selector {
        selector @ Selector::Key(_) if is_plain => TxnOp::Get { selector, limit: 1, keys_only: query.keys_only },
        _ => TxnOp::Query(Box::new(query)),
    })
}

pub(super) fn put(put: PutRequest) -> Result<TxnOp, Error> {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
    let key = Key::new(key).map_err(invalid)?;
    let lease = LeaseId::new(lease.cast_unsigned());
    if !(prev_kv || ignore_value || ignore_lease) {
        return Ok(TxnOp::Put { key, value, lease });
    }
    let value = (!ignore_value).then_some(value);
    let lease = (!ignore_lease).then_some(lease);
    Ok(TxnOp::Update { key, value, lease, previous: prev_kv })
}

pub(super) fn delete(delete: DeleteRangeRequest) -> Result<TxnOp, Error> {
    let selector = selector(delete.key, delete.range_end)?;
    Ok(if delete.prev_kv { TxnOp::Take { selector } } else { TxnOp::Delete { selector } })
}

pub(super) fn txn(txn: TxnRequest) -> Result<Txn, Error> {
    let compares = txn.compare.into_iter().map(comparison).collect::<Result<_, _>>()?;
    Ok(Txn { compares, success: branch(txn.success)?, failure: branch(txn.failure)? })
}

fn branch(operations: Vec<RequestOp>) -> Result<Vec<TxnOp>, Error> {
    let operation = |operation: RequestOp| match operation.request.ok_or(EMPTY_OPERATION)? {
        Request::RequestRange(request) => read(request),
        Request::RequestPut(request) => put(request),
        Request::RequestDeleteRange(request) => delete(request),
        Request::RequestTxn(request) => Ok(TxnOp::Txn(Box::new(txn(request)?))),
    };
    operations.into_iter().map(operation).collect()
}

/// A comparison whose result does not depend on the store. It still needs the permission to read `key`.
const fn constant(key: Key, holds: bool) -> Compare {
    let operator = if holds { CompareOperator::GreaterOrEqual } else { CompareOperator::Less };
    Compare { key, target: CompareTarget::Version(0), operator }
}

fn comparison(compare: pb::Compare) -> Result<Compare, Error> {
    use compare::CompareTarget as Field;
    let pb::Compare { result, target, key, range_end, target_union } = compare;
    let is_empty = is_empty_range(&key, &range_end);
    let key = Key::new(key).map_err(invalid)?;
    let operator = match CompareResult::try_from(result) {
        Ok(CompareResult::Equal) => CompareOperator::Equal,
        Ok(CompareResult::NotEqual) => CompareOperator::NotEqual,
        Ok(CompareResult::Greater) => CompareOperator::Greater,
        Ok(CompareResult::Less) => CompareOperator::Less,
        Err(_) => return Err(invalid(format_args!("the comparison has the unknown result {result}"))),
    };
    let field = Field::try_from(target);
    let field = field.map_err(|_| invalid(format_args!("the comparison has the unknown target {target}")))?;
    // An operand that is missing, or is for another field, counts as zero or empty.
    let (number, value) = match (field, target_union) {
        (Field::Value, Some(TargetUnion::Value(value))) => (0, value),
        (Field::Version, Some(TargetUnion::Version(number)))
        | (Field::Create, Some(TargetUnion::CreateRevision(number)))
        | (Field::Mod, Some(TargetUnion::ModRevision(number)))
        | (Field::Lease, Some(TargetUnion::Lease(number))) => (number, Bytes::new()),
        _ => (0, Bytes::new()),
    };
    let target = match field {
        // An empty range is compared like an absent key.
        Field::Value if is_empty => return Ok(constant(key, false)),
        _ if is_empty => return Ok(constant(key, operator.allows(0.cmp(&number)))),
        Field::Value => CompareTarget::Value(value),
        Field::Lease => CompareTarget::Lease(LeaseId::new(number.cast_unsigned())),
        _ if number < 0 => return Ok(constant(key, operator.allows(Ordering::Greater))),
        Field::Version => CompareTarget::Version(number.cast_unsigned()),
        Field::Create => CompareTarget::CreateRevision(revision(number)),
        Field::Mod => CompareTarget::ModRevision(revision(number)),
    };
    if range_end.is_empty() {
        return Ok(Compare { key, target, operator });
    }
    let end = Some(range_end).filter(|end| end != OPEN_END);
    Ok(Compare { key, target: CompareTarget::Every { end, target: Box::new(target) }, operator })
}
