//! Sends an operation through etcd's gRPC API, and converts the response to an outcome.
//!
//! A failure is "refused" only if etcd's clients take its status to mean that nothing was applied. Any other failure is
//! "unknown". The checker then reports a refused write that was applied.

use bytes::Bytes;
use tonic::{Code, Status};

use super::exchange::{refused, unknown};
use crate::etcd_proto::Client;
use crate::etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::etcd_proto::etcdserverpb::{self as pb, request_op, response_op};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::workload::history::{
    Action, Compare, Comparison, Consistency, Delete, DeleteResponse, FailedResponse, Get, GetResponse, List,
    ListResponse, ListedRecord, MALFORMED_ANSWER, Operand, Outcome, Put, PutResponse, Record, Response, Target, Txn,
    TxnOp, TxnResponse, TxnResult,
};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";

/// Where the next page of a listing starts.
pub(super) struct NextPage {
    revision: u64,
    key: String,
    /// The records of the earlier pages. etcd counts only from the first key of a request.
    skipped: u64,
}

/// Weakens a read to what etcd's protocol can ask for: it has no bounded reads and no minimum revision.
pub(super) fn restrict(action: &mut Action) {
    if let Action::Get(Get { consistency, max_staleness_ms, min_revision, .. })
    | Action::List(List { consistency, max_staleness_ms, min_revision, .. }) = action
    {
        *max_staleness_ms = None;
        *min_revision = None;
        if *consistency == Consistency::Bounded {
            *consistency = Consistency::Stale;
        }
    }
}

/// The outcome of a call that failed.
pub(super) fn failure(status: &Status) -> Outcome {
    let is_from_server = status.message().starts_with("etcdserver: ");
    let is_refused = match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => true,
        // The gRPC transport also returns this code when the server closes the connection.
        Code::ResourceExhausted => is_from_server,
        Code::Unavailable => ["etcdserver: no leader", "etcdserver: leader changed"].contains(&status.message()),
        _ => false,
    };
    let code = if is_from_server { status.message().to_owned() } else { format!("grpc: {:?}", status.code()) };
    if is_refused { refused(code) } else { unknown(code) }
}

/// Sends an operation once. `page` is set for a page that continues a listing.
pub(super) async fn send(
    client: &Client,
    action: &Action,
    page: Option<&NextPage>,
) -> Result<(Outcome, Option<NextPage>), Status> {
    let mut next_page = None;
    let response = match action {
        Action::Put(Put { key, value, if_revision: None, if_absent: false }) => {
            let reply: pb::PutResponse = client.unary("/etcdserverpb.KV/Put", put(key, value)).await?;
            revision(reply.header.as_ref()).and_then(|revision| written(&reply, revision)).map(Response::Put)
        }
        Action::Put(Put { key, value, if_revision, .. }) => {
            let op = TxnOp::Put { key: key.clone(), value: value.clone() };
            conditional(client, op, if_revision.unwrap_or(0)).await?
        }
        Action::Delete(Delete { key, if_revision: None }) => {
            let reply: pb::DeleteRangeResponse = client.unary("/etcdserverpb.KV/DeleteRange", delete(key)).await?;
            let deleted = reply.deleted > 0;
            revision(reply.header.as_ref()).map(|at| Response::Delete(DeleteResponse { revision: Some(at), deleted }))
        }
        Action::Delete(Delete { key, if_revision: Some(at) }) => {
            conditional(client, TxnOp::Delete { key: key.clone() }, *at).await?
        }
        Action::Get(get) => {
            let reply = client.unary(RANGE, range(&get.key, get.consistency, get.at_revision)).await?;
            read_revision(&reply, get.at_revision).zip(single_record(&reply)).map(|(revision, record)| {
                Response::Get(GetResponse { revision: Some(revision), staleness_ms: None, record })
            })
        }
        Action::List(list) => {
            let at = page.map(|page| page.revision).or(list.at_revision);
            let first = range(page.map_or(&list.prefix, |page| &page.key), list.consistency, at);
            let request = pb::RangeRequest { range_end: prefix_end(&list.prefix), limit: signed(list.limit), ..first };
            let skipped = page.map_or(0, |page| page.skipped);
            let listed = listing(&client.unary(RANGE, request).await?, at, skipped);
            next_page = listed.as_ref().filter(|listed| listed.more).and_then(|listed| {
                let key = format!("{}\0", listed.records.last()?.key);
                Some(NextPage { revision: listed.revision, key, skipped: skipped + listed.records.len() as u64 })
            });
            listed.map(Response::List)
        }
        Action::Txn(txn) => transaction(client, txn).await?.map(Response::Txn),
    };
    Ok((response.map_or_else(|| unknown(MALFORMED_ANSWER), Outcome::Done), next_page))
}

/// A transaction that writes if the key has this mod revision, and reads the key otherwise, as Kubernetes does.
async fn conditional(client: &Client, write: TxnOp, mod_revision: u64) -> Result<Option<Response>, Status> {
    let key = write.key().to_owned();
    let value = Operand::Number(mod_revision);
    let compare = vec![Compare { key: key.clone(), target: Target::ModRevision, op: Comparison::Equal, value }];
    let txn = Txn { compare, success: vec![write], failure: vec![TxnOp::Get { key }] };
    let Some(TxnResult { revision, responses, .. }) = transaction(client, &txn).await? else { return Ok(None) };
    Ok(responses.into_iter().next().map(|response| match response {
        TxnResponse::Put { create_revision, version } => {
            Response::Put(PutResponse { revision, create_revision, version })
        }
        TxnResponse::Delete { deleted } => Response::Delete(DeleteResponse { revision, deleted }),
        TxnResponse::Get { record } => {
            Response::Failed(FailedResponse { revision, mod_revision: record.and_then(|record| record.mod_revision) })
        }
    }))
}

/// `None` if the response is malformed.
async fn transaction(client: &Client, txn: &Txn) -> Result<Option<TxnResult>, Status> {
    let op = |op: &TxnOp| pb::RequestOp {
        request: Some(match op {
            TxnOp::Put { key, value } => request_op::Request::RequestPut(put(key, value)),
            TxnOp::Get { key } => request_op::Request::RequestRange(range(key, Consistency::Linearizable, None)),
            TxnOp::Delete { key } => request_op::Request::RequestDeleteRange(delete(key)),
        }),
    };
    let request = pb::TxnRequest {
        compare: txn.compare.iter().map(compare).collect::<Result<_, _>>()?,
        success: txn.success.iter().map(op).collect(),
        failure: txn.failure.iter().map(op).collect(),
    };
    let reply: pb::TxnResponse = client.unary("/etcdserverpb.KV/Txn", request).await?;
    let Some(revision) = revision(reply.header.as_ref()) else { return Ok(None) };
    let branch = if reply.succeeded { &txn.success } else { &txn.failure };
    let responses = branch.iter().zip(&reply.responses).map(|(op, response)| {
        Some(match (op, response.response.as_ref()?) {
            (TxnOp::Put { .. }, response_op::Response::ResponsePut(reply)) => {
                let PutResponse { create_revision, version, .. } = written(reply, revision)?;
                TxnResponse::Put { create_revision, version }
            }
            (TxnOp::Get { .. }, response_op::Response::ResponseRange(reply)) => {
                TxnResponse::Get { record: single_record(reply)? }
            }
            (TxnOp::Delete { .. }, response_op::Response::ResponseDeleteRange(reply)) => {
                TxnResponse::Delete { deleted: reply.deleted > 0 }
            }
            _ => return None,
        })
    });
    let responses = responses.collect::<Option<_>>().filter(|_| branch.len() == reply.responses.len());
    Ok(responses.map(|responses| TxnResult { revision: Some(revision), succeeded: reply.succeeded, responses }))
}

fn compare(compare: &Compare) -> Result<pb::Compare, Status> {
    let result = match compare.op {
        Comparison::Equal => CompareResult::Equal,
        Comparison::NotEqual => CompareResult::NotEqual,
        Comparison::Less => CompareResult::Less,
        Comparison::Greater => CompareResult::Greater,
        Comparison::LessOrEqual | Comparison::GreaterOrEqual => {
            return Err(Status::unimplemented("etcd's protocol has no such comparison"));
        }
    };
    let (target, operand) = match (compare.target, &compare.value) {
        (_, Operand::Text(text)) => (CompareTarget::Value, TargetUnion::Value(bytes(text))),
        (Target::Version, Operand::Number(number)) => (CompareTarget::Version, TargetUnion::Version(signed(*number))),
        (Target::CreateRevision, Operand::Number(at)) => {
            (CompareTarget::Create, TargetUnion::CreateRevision(signed(*at)))
        }
        (_, Operand::Number(at)) => (CompareTarget::Mod, TargetUnion::ModRevision(signed(*at))),
    };
    let key = bytes(&compare.key);
    let target_union = Some(operand);
    Ok(pb::Compare { result: result.into(), target: target.into(), key, range_end: Bytes::new(), target_union })
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), prev_kv: true, ..pb::PutRequest::default() }
}

fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), ..pb::DeleteRangeRequest::default() }
}

fn range(key: &str, consistency: Consistency, at: Option<u64>) -> pb::RangeRequest {
    let serializable = consistency != Consistency::Linearizable;
    pb::RangeRequest { key: bytes(key), serializable, revision: at.map_or(0, signed), ..pb::RangeRequest::default() }
}

/// The end of the range of all keys with this prefix. UTF-8 has no byte 0xFF, so the last byte cannot overflow.
pub(super) fn prefix_end(prefix: &str) -> Bytes {
    match prefix.as_bytes().split_last() {
        Some((last, rest)) => [rest, &[last + 1]].concat().into(),
        None => Bytes::from_static(b"\0"),
    }
}

/// etcd returns only the previous record. The new one follows from it, so the checker verifies `prev_kv` too.
fn written(reply: &pb::PutResponse, revision: u64) -> Option<PutResponse> {
    let (create_revision, version) = match &reply.prev_kv {
        Some(previous) => (u64::try_from(previous.create_revision).ok()?, u64::try_from(previous.version).ok()? + 1),
        None => (revision, 1),
    };
    Some(PutResponse { revision: Some(revision), create_revision: Some(create_revision), version: Some(version) })
}

fn listing(reply: &pb::RangeResponse, at: Option<u64>, skipped: u64) -> Option<ListResponse> {
    Some(ListResponse {
        revision: read_revision(reply, at)?,
        staleness_ms: None,
        count: skipped + u64::try_from(reply.count).ok()?,
        records: reply.kvs.iter().map(record).collect::<Option<_>>()?,
        more: reply.more,
    })
}

/// The revision whose state was read. The header has the newest revision, also for a read of an older one.
fn read_revision(reply: &pb::RangeResponse, at: Option<u64>) -> Option<u64> {
    let newest = revision(reply.header.as_ref())?;
    Some(at.unwrap_or(newest)).filter(|read| *read <= newest)
}

/// The record of a read of one key, if the key exists. `None` if the response is malformed.
fn single_record(reply: &pb::RangeResponse) -> Option<Option<Record>> {
    match (&reply.kvs[..], reply.count) {
        ([], 0) => Some(None),
        ([found], 1) => Some(Some(record(found)?.record())),
        _ => None,
    }
}

pub(super) fn record(found: &KeyValue) -> Option<ListedRecord> {
    Some(ListedRecord {
        key: String::from_utf8(found.key.to_vec()).ok()?,
        value: String::from_utf8(found.value.to_vec()).ok()?,
        mod_revision: found.mod_revision.try_into().ok()?,
        create_revision: found.create_revision.try_into().ok()?,
        version: found.version.try_into().ok()?,
    })
}

/// etcd's revisions start at 1.
fn revision(header: Option<&pb::ResponseHeader>) -> Option<u64> {
    u64::try_from(header?.revision).ok().filter(|revision| *revision > 0)
}

pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(super) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_status_that_rules_out_the_write_is_a_refusal() {
        for (code, message, is_refused) in [
            (Code::Unavailable, "etcdserver: no leader", true),
            (Code::ResourceExhausted, "etcdserver: too many requests", true),
            (Code::InvalidArgument, "etcdserver: request is too large", true),
            (Code::Unavailable, "etcdserver: request timed out", false),
            (Code::Unavailable, "etcdserver: server stopped", false),
            (Code::ResourceExhausted, "h2 protocol error", false),
            (Code::Cancelled, "Timeout expired", false),
            (Code::Unknown, "transport error", false),
        ] {
            assert_eq!(matches!(failure(&Status::new(code, message)), Outcome::Refused(_)), is_refused, "{message}");
        }
    }
}
