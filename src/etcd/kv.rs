//! etcd's KV service: translates its messages to operations of the service.
//!
//! Requests that only read run on a pinned view. All others become one transaction in the log, except the delete
//! of a very large range.

mod check;
mod request;
mod response;
mod stream;

use std::sync::Arc;

use futures::{FutureExt, future};

pub(super) use self::response::key_value;
use super::call::Call;
use super::error::Error;
use super::methods::{Handler, Method};
use crate::etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op,
};
use crate::service::{Access, RequestKind};
use crate::state::{OpReply, Permission, Txn, TxnOp};
use crate::types::{Revision, Selector};

pub(super) fn methods() -> Vec<Method> {
    vec![
        Method::unary("/etcdserverpb.KV/Range", &["/v3/kv/range"], RequestKind::Data, range),
        Method::stream("/etcdserverpb.KV/RangeStream", &[], RequestKind::Data, stream::range_stream),
        Method::unary("/etcdserverpb.KV/Put", &["/v3/kv/put"], RequestKind::Data, put),
        Method::unary("/etcdserverpb.KV/DeleteRange", &["/v3/kv/deleterange"], RequestKind::Data, delete_range),
        counting_parts(Method::unary("/etcdserverpb.KV/Txn", &["/v3/kv/txn"], RequestKind::Data, txn)),
        Method::unary("/etcdserverpb.KV/Compact", &["/v3/kv/compaction"], RequestKind::AdminChange, compact),
    ]
}

/// Refuses a transaction with too many parts before it is decoded.
fn counting_parts(mut method: Method) -> Method {
    if let Handler::Unary(handler) = method.handler {
        method.handler = Handler::Unary(Box::new(move |call, request| match check::has_too_many_parts(&request) {
            true => future::err(check::TOO_MANY_OPERATIONS).boxed(),
            false => handler(call, request),
        }));
    }
    method
}

async fn write_one(call: &Call, operation: TxnOp) -> Result<(OpReply, Revision), Error> {
    let mut reply = call.write_txn(Txn { success: vec![operation], ..Txn::default() }).await?;
    Ok((reply.responses.pop().ok_or(response::MISMATCH)?, reply.revision))
}

async fn range(call: Arc<Call>, range: RangeRequest) -> Result<RangeResponse, Error> {
    check::range(&range)?;
    let consistency = call.service.keys.prepare_etcd_read(range.serializable).await;
    let query = request::query(range)?;
    call.ensure_readable(Access::Keys(&[Permission::Read], (&query.selector).into()), consistency).await?;
    let (result, newest) = call.service.keys.query(call.request((query, consistency)), &call.budget).await?;
    Ok(response::range(call.header(newest), result))
}

async fn put(call: Arc<Call>, put: PutRequest) -> Result<PutResponse, Error> {
    check::put(&put, call.value_bytes_max)?;
    let (reply, revision) = write_one(&call, request::put(put)?).await?;
    let prev_kv =
        if let OpReply::Updated { previous, .. } = reply { Some(response::key_value(previous)) } else { None };
    Ok(PutResponse { header: call.header(revision), prev_kv })
}

async fn delete_range(call: Arc<Call>, delete: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
    check::key(&delete.key)?;
    let operation = request::delete(delete)?;
    if let TxnOp::Delete { selector: Selector::Range(range) } = operation {
        call.ensure_ready(Some((&[Permission::Write], (&range).into()))).await?;
        let deletion = call.service.keys.delete_range(call.request(range), call.has_client_deadline).await?;
        return response::delete(call.header(deletion.revision), OpReply::Delete { deleted: deletion.deleted });
    }
    let (reply, revision) = write_one(&call, operation).await?;
    response::delete(call.header(revision), reply)
}

async fn txn(call: Arc<Call>, txn: TxnRequest) -> Result<TxnResponse, Error> {
    let empty_ranges = check::txn(&txn, call.service.etcd_config().txn_ops_limit(), call.value_bytes_max)?;
    let reserve = || call.service.admission().bytes.enter(empty_ranges * request::EMPTY_RANGE_BYTES);
    let _memory = (empty_ranges > 0).then(reserve).transpose()?;
    let consistency = call.service.keys.prepare_etcd_read(is_serializable(&txn)).await;
    let txn = request::txn(txn)?;
    let reply = if txn.is_read_only() {
        call.ensure_readable(Access::Txn(&txn), consistency).await?;
        call.service.keys.query_txn(call.request((txn, consistency)), &call.budget).await?
    } else {
        call.write_txn(txn).await?
    };
    response::txn(call.header(reply.revision), reply)
}

/// Whether all operations are serializable ranges. A transaction with only comparisons is linearizable.
fn is_serializable(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).map(|operation| &operation.request).peekable();
    operations.peek().is_some()
        && operations
            .all(|request| matches!(request, Some(request_op::Request::RequestRange(range)) if range.serializable))
}

/// Each member frees the disk space in the background, so `physical` has no effect.
async fn compact(call: Arc<Call>, compact: CompactionRequest) -> Result<CompactionResponse, Error> {
    let revision = u64::try_from(compact.revision).map_err(|_| Error::COMPACTED)?;
    call.ensure_ready(None).await?;
    let newest = call.service.maintenance.compact_once(call.request(Revision::new(revision))).await?;
    Ok(CompactionResponse { header: call.header(newest) })
}
