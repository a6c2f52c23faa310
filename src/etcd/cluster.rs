//! etcd's Cluster service: translates its messages to operations of the service.

use std::sync::Arc;

use tonic::Code;

use super::call::Call;
use super::error::Error;
use super::methods::Method;
use crate::etcd_proto::etcdserverpb as pb;
use crate::node::{Change, MemberError, MemberPatch, NewMember};
use crate::service::{ListedMember, PromoteError, RequestKind, ServiceError};
use crate::types::{HostPort, NodeId, Revision};

const BAD_URLS: Error = Error::fixed(Code::InvalidArgument, "etcdserver: given member URLs are invalid");
const URL_EXISTS: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
const NOT_LEARNER: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: can only promote a learner member");
const LEARNER_NOT_READY: Error = Error::fixed(
    Code::FailedPrecondition,
    "etcdserver: can only promote a learner member which is in sync with leader",
);
const NOT_ENOUGH_STARTED: Error =
    Error::fixed(Code::FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members");
const OTHER_SCHEME: Error = Error::fixed(
    Code::FailedPrecondition,
    "quorate: one member can't change between http and https, because the others could not call it; nothing was changed. \
     See 'Moving a member' in docs/start/etcd-mode.md",
);

pub(super) fn methods() -> Vec<Method> {
    use RequestKind::{AdminChange, Monitoring};
    vec![
        Method::unary("/etcdserverpb.Cluster/MemberList", &["/v3/cluster/member/list"], Monitoring, list),
        Method::unary("/etcdserverpb.Cluster/MemberAdd", &["/v3/cluster/member/add"], AdminChange, add),
        Method::unary("/etcdserverpb.Cluster/MemberRemove", &["/v3/cluster/member/remove"], AdminChange, remove),
        Method::unary("/etcdserverpb.Cluster/MemberUpdate", &["/v3/cluster/member/update"], AdminChange, update),
        Method::unary("/etcdserverpb.Cluster/MemberPromote", &["/v3/cluster/member/promote"], AdminChange, promote),
    ]
}

fn encode_members(call: &Call, members: Vec<ListedMember>) -> Vec<pb::Member> {
    let scheme = call.service.members.peer_scheme();
    let encode = |ListedMember { id, member, is_learner }| pb::Member {
        id: id.get(),
        // etcdctl shows a member without a name as unstarted.
        name: if member.is_unstarted() { String::new() } else { member.name },
        peer_ur_ls: vec![format!("{scheme}://{}", member.peer_addr)],
        client_ur_ls: Some(member.client_url).filter(|url| !url.is_empty()).into_iter().collect(),
        is_learner,
    };
    members.into_iter().map(encode).collect()
}

/// The scheme and the `host:port` at which a member with these peer URLs is called. etcd mode advertises the same one.
fn peer_url<'a>(call: &Call, urls: &'a [String]) -> Result<(&'a str, String), Error> {
    // A cluster uses either TCP or Unix sockets.
    let plaintext = call.service.members.peer_scheme().trim_end_matches('s');
    let mut parsed = Vec::new();
    for url in urls {
        let (scheme, address) = url.trim().split_once("://").ok_or(BAD_URLS)?;
        if !matches!(scheme.strip_prefix(plaintext), Some("" | "s")) {
            return Err(BAD_URLS);
        }
        parsed.push((scheme, address.parse::<HostPort>().map_err(|_| BAD_URLS)?.to_string()));
    }
    parsed.into_iter().min_by_key(|(_, address)| HostPort::names_loopback(address)).ok_or(BAD_URLS)
}

/// Makes a change, unless it names a member that is not listed, or an address that another member has.
async fn change(call: &Call, change: Change) -> Result<(Option<NodeId>, Vec<pb::Member>), Error> {
    let (id, address) = match &change {
        Change::Add(new) => (None, Some(&new.peer_addr)),
        Change::Update(id, patch) => (Some(*id), patch.peer_addr.as_ref()),
        Change::Remove(id) => (Some(*id), None),
    };
    let members = call.service.members.list(call.request(true)).await?;
    if id.is_some_and(|id| members.iter().all(|listed| listed.id != id)) {
        return Err(Error::MEMBER_NOT_FOUND);
    }
    if matches!(change, Change::Add(_)) && call.service.etcd_config().strict_reconfig_check {
        check_health_for_addition(call).await?;
    }
    if members.iter().any(|listed| Some(listed.id) != id && Some(&listed.member.peer_addr) == address) {
        return Err(URL_EXISTS);
    }
    let (id, members) = call.service.members.change_member(call.request(change)).await.map_err(member_error)?;
    Ok((id, encode_members(call, members)))
}

fn member_error(error: ServiceError) -> Error {
    match error {
        ServiceError::Member(MemberError::WouldLoseQuorum(_)) => NOT_ENOUGH_STARTED,
        other => other.into(),
    }
}

async fn list(call: Arc<Call>, request: pb::MemberListRequest) -> Result<pb::MemberListResponse, Error> {
    let members = call.service.members.list(call.request(request.linearizable)).await?;
    Ok(pb::MemberListResponse { header: call.header(Revision::ZERO), members: encode_members(&call, members) })
}

/// etcd counts a new member as a voter that is down, even a learner. Only a single voter may always add one.
async fn check_health_for_addition(call: &Call) -> Result<(), Error> {
    let cluster = call.service.monitoring.cluster(&call.caller).await?;
    let voters = || cluster.members.iter().filter(|member| member.voter);
    let count = voters().count();
    let reachable = voters().filter(|voter| voter.reachable).count();
    if count > 1 && 2 * reachable <= count + 1 { Err(Error::UNHEALTHY) } else { Ok(()) }
}

async fn add(call: Arc<Call>, request: pb::MemberAddRequest) -> Result<pb::MemberAddResponse, Error> {
    let new = NewMember {
        peer_addr: peer_url(&call, &request.peer_ur_ls)?.1,
        votes: !request.is_learner,
        ..NewMember::default()
    };
    let (id, members) = change(&call, Change::Add(new)).await?;
    let member = pb::Member {
        id: id.map_or(0, NodeId::get),
        peer_ur_ls: request.peer_ur_ls,
        is_learner: request.is_learner,
        ..pb::Member::default()
    };
    Ok(pb::MemberAddResponse { header: call.header(Revision::ZERO), member: Some(member), members })
}

async fn remove(call: Arc<Call>, request: pb::MemberRemoveRequest) -> Result<pb::MemberRemoveResponse, Error> {
    let (_, members) = change(&call, Change::Remove(NodeId::new(request.id))).await?;
    Ok(pb::MemberRemoveResponse { header: call.header(Revision::ZERO), members })
}

async fn update(call: Arc<Call>, request: pb::MemberUpdateRequest) -> Result<pb::MemberUpdateResponse, Error> {
    let (scheme, address) = peer_url(&call, &request.peer_ur_ls)?;
    if call.service.etcd_config().member_updates && scheme != call.service.members.peer_scheme() {
        let members = call.service.members.list(call.request(true)).await?;
        if members.len() > 1
            && members.iter().any(|listed| listed.id.get() == request.id && !listed.member.is_unstarted())
        {
            return Err(OTHER_SCHEME);
        }
    }
    let patch = MemberPatch { peer_addr: Some(address), ..MemberPatch::default() };
    let (_, members) = change(&call, Change::Update(NodeId::new(request.id), patch)).await?;
    Ok(pb::MemberUpdateResponse { header: call.header(Revision::ZERO), members })
}

async fn promote(call: Arc<Call>, request: pb::MemberPromoteRequest) -> Result<pb::MemberPromoteResponse, Error> {
    match call.service.members.promote_member(call.request(NodeId::new(request.id))).await.map_err(member_error)? {
        Ok(members) => Ok(pb::MemberPromoteResponse {
            header: call.header(Revision::ZERO),
            members: encode_members(&call, members),
        }),
        Err(PromoteError::UnknownMember) => Err(Error::MEMBER_NOT_FOUND),
        Err(PromoteError::AlreadyVoter) => Err(NOT_LEARNER),
        Err(PromoteError::Behind) => Err(LEARNER_NOT_READY),
    }
}
