//! Handlers that add, change and remove members: `/v1/cluster/members` and `/v1/cluster/witness`.
//!
//! A malformed body or id is rejected before any other node is contacted. `dry_run` changes nothing.

use serde::de::DeserializeOwned;

use crate::api::prelude::*;
use crate::node::{Change, ChangeOptions};
use crate::types::NodeId;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::wire::{AddMemberRequest, AddWitnessRequest, MemberChangeReply, UpdateMemberRequest};

/// The largest body of a membership change.
const BODY_BYTES_MAX: usize = 16 * 1024;

const PATH_PREFIX: &str = "/v1/cluster/members/";

/// Add a member
///
/// The node must already be running, with an empty directory and `--join`. The leader connects to it before changing
/// anything, and adds it as a learner. A new voter is promoted automatically once it has caught up. If all voters
/// encrypt their data, a node without a key needs `force`.
#[utoipa::path(post, path = "/v1/cluster/members", tag = "cluster", params(DryRun, ForceMembers, Timeout),
    request_body(content = AddMemberRequest), responses(
    BodyErrors,
    (status = 200, description = "with dry_run: what would happen", body = MemberChangeReply),
    (status = 202, description = "the node is a member; `done` says whether it already votes",
        body = MemberChangeReply),
    (status = 404, description = "member_not_found: the member to replace does not exist"),
    (status = 409, description = "conflict: the node is unreachable, is not the expected node or is not empty, or its \
        name or address is in use; membership_busy: another change is in progress; would_lose_quorum"),
    (status = 504,
        description = "outcome_unknown: the node may have been added; repeat the request to learn the outcome"),
))]
pub(in crate::api) async fn post_member(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call)?;
    let example = "{\"name\": \"n4\", \"peer_addr\": \"10.0.0.4:7481\"}";
    let request: AddMemberRequest = read(api, call, body, example).await?;
    change(api, call, &request.into_change()?, options, StatusCode::ACCEPTED).await
}

/// Add or replace the witness
///
/// A witness is a bucket that gives 2 or 4 voters in two sites their deciding vote. Every voter checks the store first.
/// To remove the witness, use its id in `DELETE /v1/cluster/members/{id}`.
#[utoipa::path(post, path = "/v1/cluster/witness", tag = "cluster", params(
    ("dry_run" = Option<bool>, Query, description = "only report what would happen; writes nothing to the store"),
    Timeout,
), request_body(content = AddWitnessRequest), responses(
    BodyErrors, UnknownUntilRepeated,
    (status = 200, description = "the witness votes; with dry_run, what would happen", body = MemberChangeReply),
    (status = 409, description = "conflict: a voter can't use the store, the number of voters is wrong, or there is \
        another witness; membership_busy"),
))]
pub(in crate::api) async fn post_witness(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let dry_run = call.query(&["dry_run"])?.flag("dry_run")?.unwrap_or(false);
    call.reject_idempotency_key()?;
    let request: AddWitnessRequest = read(api, call, body, "{\"url\": \"s3://bucket/prefix\"}").await?;
    change(api, call, &request.into_change(), ChangeOptions { dry_run, force: false }, StatusCode::OK).await
}

/// Change a member
///
/// Changes its role, zone, leader priority, name or addresses. The member must already be listening on a new peer
/// address, unless `force` is set.
#[utoipa::path(patch, path = "/v1/cluster/members/{id}", tag = "cluster", params(
    ("id" = u64, Path, description = "the id of the member"),
    DryRun, ForceMembers, Timeout,
), request_body(content = UpdateMemberRequest), responses(
    BodyErrors, MemberNotFound, UnknownUntilRepeated,
    (status = 200, description = "the member was changed; if done is false, it will vote once it has caught up",
        body = MemberChangeReply),
    (status = 409, description = "conflict, membership_busy, would_lose_quorum"),
))]
pub(in crate::api) async fn patch_member(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call)?;
    let id = id(call)?;
    let request: UpdateMemberRequest = read(api, call, body, "{\"role\": \"learner\"}").await?;
    change(api, call, &request.into_change(id)?, options, StatusCode::OK).await
}

/// Remove a member
///
/// The member is demoted, notified and then removed. Its id is never reused. To join again, it needs an empty directory,
/// and must be added.
#[utoipa::path(delete, path = "/v1/cluster/members/{id}", tag = "cluster", params(
    ("id" = u64, Path, description = "the id of the member"),
    DryRun, ForceMembers, Timeout,
), responses(
    MemberNotFound, Unavailable,
    (status = 200, description = "the member no longer votes; if done is true, it has been removed",
        body = MemberChangeReply),
    (status = 409, description = "conflict, membership_busy, would_lose_quorum"),
    (status = 504, description = "outcome_unknown; repeat the request to learn the outcome; 404 then means that the \
        removal succeeded"),
))]
pub(in crate::api) async fn delete_member(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let options = options(call)?;
    let id = id(call)?;
    change(api, call, &Change::Remove(id), options, StatusCode::OK).await
}

fn options(call: &Call) -> Result<ChangeOptions, Invalid> {
    let query = call.query(&["dry_run", "force"])?;
    call.reject_idempotency_key()?;
    let flag = |name| Ok::<_, Invalid>(query.flag(name)?.unwrap_or(false));
    Ok(ChangeOptions { dry_run: flag("dry_run")?, force: flag("force")? })
}

/// The member id in the request path.
fn id(call: &Call) -> Result<NodeId, Invalid> {
    let text = call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default();
    let id = text.parse().ok().filter(|id| *id <= JSON_INTEGER_MAX && text.bytes().all(|byte| byte.is_ascii_digit()));
    id.map(NodeId::new).ok_or_else(|| {
        Invalid::request(format!(
            "\"{text}\" is not a member id; it must be a whole number, as GET /v1/cluster lists them"
        ))
    })
}

/// Reads the JSON body of an admin request.
pub(in crate::api) async fn read<T: DeserializeOwned>(
    api: &Api,
    call: &Call,
    body: Body,
    example: &str,
) -> Result<T, Failure> {
    call.deadline(api)?;
    let buffered = body::read_audited(api, call, body, BODY_BYTES_MAX).await?;
    Ok(body::object(&buffered.bytes, example)?)
}

async fn change(
    api: &Api,
    call: &Call,
    change: &Change,
    options: ChangeOptions,
    success: StatusCode,
) -> Result<Response, Failure> {
    let changed = api.service().members.change_members(call.request(api, (change, options))?).await?;
    let status = if options.dry_run { StatusCode::OK } else { success };
    json(status, &MemberChangeReply::of(changed, options.dry_run))
}
