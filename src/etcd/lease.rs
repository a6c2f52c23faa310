//! etcd's Lease service: translates its messages to operations of the service.
//!
//! The leases are those of the HTTP API. An id that the server picks is below 2^53; a client may choose any other than
//! 0.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Code;

use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, encode};
use super::watch::resumable;
use crate::etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::node::WriteError;
use crate::service::{LEASE_KEYS_EXAMINED_MAX, RequestKind, ServiceError, new_lease_id};
use crate::state::{Rejection, Txn, TxnOp};
use crate::types::LeaseId;
use crate::types::limits::TTL_SECONDS_MAX;

/// etcd's bounds in seconds, with its default timers. A shorter TTL is raised, and a longer one is refused.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = TTL_SECONDS_MAX.cast_signed();

const TTL_TOO_LARGE: Error = Error::fixed(Code::OutOfRange, "etcdserver: too large lease TTL");

/// The keepalives that have arrived on a stream are renewed together, up to this many.
const BATCH_KEEP_ALIVES_MAX: usize = 1_024;

/// The most batches of one stream that wait for the leader.
const BATCHES_MAX: usize = 4;

pub(super) fn methods() -> Vec<Method> {
    let kind = RequestKind::Data;
    vec![
        Method::unary("/etcdserverpb.Lease/LeaseGrant", &["/v3/lease/grant"], kind, grant),
        Method::unary("/etcdserverpb.Lease/LeaseRevoke", &["/v3/lease/revoke", "/v3/kv/lease/revoke"], kind, revoke),
        Method::stream("/etcdserverpb.Lease/LeaseKeepAlive", &["/v3/lease/keepalive"], kind, keep_alive),
        Method::unary(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            &["/v3/lease/timetolive", "/v3/kv/lease/timetolive"],
            kind,
            time_to_live,
        ),
        Method::unary("/etcdserverpb.Lease/LeaseLeases", &["/v3/lease/leases", "/v3/kv/lease/leases"], kind, leases),
    ]
}

/// `None` if the lease does not exist.
fn if_found<T>(outcome: Result<T, ServiceError>) -> Result<Option<T>, Error> {
    match outcome {
        Err(ServiceError::Write(WriteError::Rejected(Rejection::NoSuchLease { .. }))) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// A TTL in whole seconds, rounded up. HTTP allows fractions, and etcd's clients treat 0 as an expired lease.
fn seconds(ttl_ms: u64) -> i64 {
    ttl_ms.div_ceil(1_000).cast_signed()
}

pub(super) async fn grant(call: Arc<Call>, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Error> {
    if request.ttl > TTL_MAX {
        return Err(TTL_TOO_LARGE);
    }
    let ttl = request.ttl.max(TTL_MIN);
    let lease = if request.id == 0 { new_lease_id() } else { LeaseId::from_signed(request.id) };
    let grant = TxnOp::Grant { lease, ttl_ms: ttl.unsigned_abs() * 1_000 };
    let reply = call.write_txn(Txn { success: vec![grant], ..Txn::default() }).await?;
    Ok(LeaseGrantResponse { header: call.header(reply.revision), id: lease.signed(), ttl, error: String::new() })
}

async fn revoke(call: Arc<Call>, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Error> {
    call.ensure_ready(None).await?;
    let request = call.request(LeaseId::from_signed(request.id));
    let revoked = call.service.leases.revoke(request, None, call.has_client_deadline).await?;
    Ok(LeaseRevokeResponse { header: call.header(revoked.revision) })
}

async fn keep_alive(call: Arc<Call>, requests: Messages<LeaseKeepAliveRequest>) -> Result<Messages<Bytes>, Error> {
    let batches = requests.ready_chunks(BATCH_KEEP_ALIVES_MAX).map(move |requests| {
        let mut ids = Vec::with_capacity(requests.len());
        let mut invalid = None;
        for request in requests {
            match request {
                Ok(request) => ids.push(request.id),
                Err(error) => {
                    invalid = Some(error);
                    break;
                }
            }
        }
        renew(Arc::clone(&call), ids, invalid)
    });
    Ok(batches.buffered(BATCHES_MAX).try_flatten().map_err(resumable).boxed())
}

/// The responses to a batch of keepalives, then the error that ends the stream, if any. The TTL in a response is 0 if the
/// lease does not exist.
async fn renew(call: Arc<Call>, ids: Vec<i64>, invalid: Option<Error>) -> Result<Messages<Bytes>, Error> {
    if ids.is_empty() {
        return Ok(stream::iter(invalid.map(Err)).boxed());
    }
    call.ensure_ready(None).await?;
    // Read before the renewal, because a client may conclude that the lease was alive at this revision.
    let header = call.header(call.service.revision());
    let leases = ids.iter().copied().map(LeaseId::from_signed).collect();
    let renewals = call.service.leases.keep_leases(call.stream_request(leases)).await?;
    let responses = ids.into_iter().zip(renewals.ttls).map(move |(id, ttl)| {
        Ok(encode(&LeaseKeepAliveResponse { header, id, ttl: ttl.map_or(0, |ttl| seconds(ttl.as_millis() as u64)) }))
    });
    let error = renewals.denial.map(Error::from).or(invalid);
    Ok(stream::iter(responses.chain(error.map(Err))).boxed())
}

async fn time_to_live(call: Arc<Call>, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Error> {
    call.ensure_ready(None).await?;
    let id = request.id;
    let limit = if request.keys { LEASE_KEYS_EXAMINED_MAX } else { 0 };
    let Some(status) = if_found(call.service.leases.get(call.request((LeaseId::from_signed(id), limit))).await)? else {
        let header = call.header(call.service.revision());
        return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
    };
    if request.keys && status.more {
        let message = format!("quorate: the lease has more than {limit} keys; ask without its keys");
        return Err(Error::new(Code::ResourceExhausted, message));
    }
    Ok(LeaseTimeToLiveResponse {
        header: call.header(status.revision),
        id,
        ttl: status.left.as_secs().cast_signed(),
        granted_ttl: seconds(status.lease.ttl_ms),
        keys: status.keys,
    })
}

async fn leases(call: Arc<Call>, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Error> {
    call.ensure_ready(None).await?;
    let (ids, revision) = call.service.leases.list_by_expiry(call.request(())).await?;
    let leases = ids.into_iter().map(|id| LeaseStatus { id: id.signed() }).collect();
    Ok(LeaseLeasesResponse { header: call.header(revision), leases })
}
