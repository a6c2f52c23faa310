//! etcd's Election service: translates its messages to operations of the service.
//!
//! An election is a lock whose holder publishes a value.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tonic::Code;

use super::call::Call;
use super::error::Error;
use super::lock::{acquire, claim_key, without_code};
use super::methods::{Messages, Method, encode};
use crate::etcd_proto::mvccpb::KeyValue;
use crate::etcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use crate::service::{Freshness, HeldLock, Observer, RequestKind};
use crate::state::{Compare, CompareOperator, CompareTarget, Permission, Txn, TxnOp, TxnReply};
use crate::types::{Key, KeyRange, LeaseId, Revision, Selector};

const NOT_LEADER: Error = Error::fixed(Code::Unknown, "election: not leader");
const NO_LEADER: Error = Error::fixed(Code::Unknown, "election: no leader");
const LEADER_MISSING: Error = Error::fixed(Code::Unknown, "\"leader\" field must be provided");

pub(super) fn methods() -> Vec<Method> {
    let kind = RequestKind::Data;
    vec![
        Method::unary("/v3electionpb.Election/Campaign", &["/v3/election/campaign"], kind, campaign).waiting(),
        Method::unary("/v3electionpb.Election/Proclaim", &["/v3/election/proclaim"], kind, proclaim),
        Method::unary("/v3electionpb.Election/Leader", &["/v3/election/leader"], kind, leader),
        Method::stream("/v3electionpb.Election/Observe", &["/v3/election/observe"], kind, observe),
        Method::unary("/v3electionpb.Election/Resign", &["/v3/election/resign"], kind, resign),
    ]
}

fn check_value(call: &Call, value: &[u8]) -> Result<(), Error> {
    if value.len() > call.value_bytes_max { Err(without_code(Error::REQUEST_TOO_LARGE)) } else { Ok(()) }
}

async fn campaign(call: Arc<Call>, request: CampaignRequest) -> Result<CampaignResponse, Error> {
    let CampaignRequest { name, lease, value } = request;
    check_value(&call, &value)?;
    let held = acquire(&call, name.clone(), Some(value), lease).await?;
    let key = held.key.into_bytes();
    let rev = held.token.get().cast_signed();
    let lease = held.lease.signed();
    // As in etcd, the revision at which the candidate entered its value.
    Ok(CampaignResponse { header: call.header(held.mod_revision), leader: Some(LeaderKey { name, key, rev, lease }) })
}

/// Runs an operation on a candidate's key, if the key still has the create revision that its campaign returned.
async fn if_candidate(call: &Call, leader: LeaderKey, operation: impl FnOnce(Key) -> TxnOp) -> Result<TxnReply, Error> {
    let key = claim_key(leader.key)?;
    // A negative revision wraps to a number so large that it matches no key.
    let target = CompareTarget::CreateRevision(Revision::new(leader.rev.cast_unsigned()));
    let compares = vec![Compare { key: key.clone(), target, operator: CompareOperator::Equal }];
    call.write_txn(Txn { compares, success: vec![operation(key)], failure: Vec::new() }).await.map_err(without_code)
}

async fn proclaim(call: Arc<Call>, request: ProclaimRequest) -> Result<ProclaimResponse, Error> {
    let leader = request.leader.ok_or(LEADER_MISSING)?;
    let value = request.value;
    check_value(&call, &value)?;
    let lease = LeaseId::from_signed(leader.lease);
    // Without a lease in the request, the key keeps its own. Otherwise it would never expire.
    let put = |key| match lease {
        LeaseId::ZERO => TxnOp::Update { key, value: Some(value), lease: None, previous: false },
        lease => TxnOp::Put { key, value, lease },
    };
    let reply = if_candidate(&call, leader, put).await?;
    if reply.succeeded { Ok(ProclaimResponse { header: call.header(reply.revision) }) } else { Err(NOT_LEADER) }
}

async fn resign(call: Arc<Call>, request: ResignRequest) -> Result<ResignResponse, Error> {
    let delete = |key| TxnOp::Delete { selector: Selector::Key(key) };
    let reply = if_candidate(&call, request.leader.ok_or(LEADER_MISSING)?, delete).await?;
    Ok(ResignResponse { header: call.header(reply.revision) })
}

fn leader_response(call: &Call, held: HeldLock, revision: Revision) -> LeaderResponse {
    let kv = KeyValue {
        key: held.key.into_bytes(),
        create_revision: held.token.get().cast_signed(),
        mod_revision: held.mod_revision.get().cast_signed(),
        version: held.version.cast_signed(),
        value: held.value,
        lease: held.lease.signed(),
    };
    LeaderResponse { header: call.header(revision), kv: Some(kv) }
}

async fn ensure_ready(call: &Call, name: &[u8]) -> Result<(), Error> {
    // A name that is too long is not rejected here: the lock service reports that error afterwards.
    let Ok(keys) = KeyRange::prefix([name, b"/"].concat()) else { return Ok(()) };
    call.ensure_ready(Some((&[Permission::Read], (&keys).into()))).await.map_err(without_code)
}

async fn leader(call: Arc<Call>, request: LeaderRequest) -> Result<LeaderResponse, Error> {
    ensure_ready(&call, &request.name).await?;
    let (held, revision) =
        call.service.locks.holder(&call.caller, &request.name, Freshness::default(), call.deadline).await?;
    Ok(leader_response(&call, held.ok_or(NO_LEADER)?, revision))
}

async fn observe(call: Arc<Call>, mut requests: Messages<LeaderRequest>) -> Result<Messages<Bytes>, Error> {
    let request = requests.next().await.ok_or(Error::fixed(Code::Internal, "the request is missing"))??;
    ensure_ready(&call, &request.name).await?;
    let observer = Observer::new(call.caller.clone(), request.name);
    let responses = stream::try_unfold((call, observer), async |(call, mut observer)| {
        let (held, revision) = call.service.locks.next_leader(&mut observer).await?;
        let response = leader_response(&call, held, revision);
        let memory = call.service.admission().reserve_stream_part(prost::Message::encoded_len(&response)).await;
        Ok(Some((memory.answer(encode(&response)), (call, observer))))
    });
    Ok(responses.boxed())
}
