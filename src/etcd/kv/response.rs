//! Translates the results of queries and transactions into KV responses. Keys and values are not copied.

use tonic::Code;

use crate::etcd::error::Error;
use crate::etcd_proto::etcdserverpb::response_op::Response;
use crate::etcd_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::service::changes_keys;
use crate::state::{OpReply, QueryResult, Record, TxnReply};

/// The error for a result that does not match its request, which is a bug. The write was applied, so the status code
/// must not make the client retry.
pub(super) const MISMATCH: Error = Error::fixed(Code::Internal, "quorate: the response belongs to another operation");

pub(in crate::etcd) fn key_value(Record { key, value, meta }: Record) -> KeyValue {
    KeyValue {
        key: key.into_bytes(),
        create_revision: meta.create_revision.get().cast_signed(),
        mod_revision: meta.mod_revision.get().cast_signed(),
        version: meta.version.cast_signed(),
        value,
        lease: meta.lease.get().cast_signed(),
    }
}

pub(super) fn range(header: Option<ResponseHeader>, result: QueryResult) -> RangeResponse {
    let kvs = result.records.into_iter().map(key_value).collect();
    RangeResponse { header, kvs, more: result.more, count: result.count.cast_signed() }
}

pub(super) fn delete(header: Option<ResponseHeader>, reply: OpReply) -> Result<DeleteRangeResponse, Error> {
    let (deleted, records) = match reply {
        OpReply::Delete { deleted } => (deleted, Vec::new()),
        OpReply::Taken { records } => (records.len() as u64, records),
        _ => return Err(MISMATCH),
    };
    let prev_kvs = records.into_iter().map(key_value).collect();
    Ok(DeleteRangeResponse { header, deleted: deleted.cast_signed(), prev_kvs })
}

pub(super) fn txn(header: Option<ResponseHeader>, reply: TxnReply) -> Result<TxnResponse, Error> {
    let after = reply.revision.get().cast_signed();
    let before = after - i64::from(reply.responses.iter().any(changes_keys));
    let responses = Revisions { current: before, after }.responses(reply.responses)?;
    Ok(TxnResponse { header, succeeded: reply.succeeded, responses })
}

/// Tracks the revision for each operation's response header: the revision before the transaction until an operation
/// changes a key, and the transaction's revision from then on.
struct Revisions {
    current: i64,
    after: i64,
}

impl Revisions {
    fn responses(&mut self, replies: Vec<OpReply>) -> Result<Vec<ResponseOp>, Error> {
        replies.into_iter().map(|reply| Ok(ResponseOp { response: Some(self.response(reply)?) })).collect()
    }

    fn response(&mut self, reply: OpReply) -> Result<Response, Error> {
        if !matches!(reply, OpReply::Txn { .. }) && changes_keys(&reply) {
            self.current = self.after;
        }
        let header = Some(ResponseHeader { revision: self.current, ..ResponseHeader::default() });
        Ok(match reply {
            OpReply::Put { .. } => Response::ResponsePut(PutResponse { header, prev_kv: None }),
            OpReply::Updated { previous, .. } => {
                Response::ResponsePut(PutResponse { header, prev_kv: Some(key_value(previous)) })
            }
            OpReply::Get { records, count, .. } => {
                Response::ResponseRange(range(header, QueryResult { records, count, more: false }))
            }
            OpReply::Found { records, count, more, .. } => {
                Response::ResponseRange(range(header, QueryResult { records, count, more }))
            }
            OpReply::Delete { .. } | OpReply::Taken { .. } => Response::ResponseDeleteRange(delete(header, reply)?),
            // etcd leaves the header of a nested transaction empty.
            OpReply::Txn { succeeded, responses } => Response::ResponseTxn(TxnResponse {
                header: Some(ResponseHeader::default()),
                succeeded,
                responses: self.responses(responses)?,
            }),
            OpReply::Granted { .. } | OpReply::Revoked { .. } => return Err(MISMATCH),
        })
    }
}
