//! Handlers for the status, settings and events of a node and its cluster, leadership transfer and the format level.
//!
//! `GET /v1/status` never waits for a disk or another node. `GET /v1/cluster` waits for other nodes only briefly.

use crate::api::prelude::*;
use crate::node::ClusterEvent;
use crate::state::Level;
use crate::types::NodeId;
use crate::wire::{
    AnyTransferReply, ClusterEventInfo, ClusterEventsReply, ClusterOverview, LeaderReply, LeaderRequest, LevelReply,
    LevelRequest, SettingsReply, StatusReply, TransferPreview,
};

/// An example body, for error messages.
const LEADER_EXAMPLE: &str = "{\"to\": 2}";

/// Get the status of this node
#[utoipa::path(get, path = "/v1/status", tag = "cluster", responses(
    (status = 200, description = "this node's view of itself", body = StatusReply),
))]
pub(in crate::api) fn get_status(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    json(StatusCode::OK, &StatusReply::from(api.service().monitoring.status(&call.caller)?))
}

/// Get the status of the cluster
///
/// Any node returns the leader's view. If no leader responds, the node returns its own view, and `view` is `local`.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", responses(
    (status = 200, description = "the members and their status", body = ClusterOverview),
    (status = 503, description = "not_ready: the cluster is not bootstrapped yet, or the node is starting"),
))]
pub(in crate::api) async fn get_cluster(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let cluster = api.service().monitoring.cluster(&call.caller).await?;
    let witness = api.service().monitoring.witness(&call.caller, &cluster).await?;
    json(StatusCode::OK, &ClusterOverview::new(cluster, witness))
}

/// Transfer leadership
///
/// The target must be a reachable voter that has caught up. Any node accepts the request, and responds once the new
/// leader is elected. Writes wait in the meantime. If the target is already the leader, the request succeeds with
/// `moved` false.
#[utoipa::path(post, path = "/v1/cluster/leader", tag = "cluster", params(
    ("dry_run" = Option<bool>, Query, description = "only check the target, and report what would happen"),
    Timeout,
), request_body(content = LeaderRequest), responses(
    BodyErrors, MemberNotFound,
    (status = 200, description = "the member is the leader; with dry_run, what would happen", body = AnyTransferReply),
    (status = 409, description = "conflict: the member is a learner, is unreachable or lags too much, or another \
        member was elected; membership_busy: another transfer is in progress"),
    (status = 504, description = "outcome_unknown: the transfer began, but no leader is known yet"),
))]
pub(in crate::api) async fn post_leader(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let is_dry_run = call.plain_query(&["dry_run"])?.flag("dry_run")?;
    let parsed: LeaderRequest = body::read_object(api, call, body, body::ADMIN_BODY_BYTES_MAX, LEADER_EXAMPLE).await?;
    let request = call.request(api, NodeId::new(parsed.to))?;
    if is_dry_run {
        return json(StatusCode::OK, &TransferPreview::new(api.service().members.preview_transfer(request).await?));
    }
    let (moved, leader) = api.service().members.transfer_leadership(request).await?;
    let reply = LeaderReply { leader: (moved.leader, leader).into(), term: moved.term.get(), moved: moved.moved };
    json(StatusCode::OK, &reply)
}

/// Raise the format level
///
/// The format level determines what members write, so that two versions can run in one cluster. It can be raised once
/// all members support the next level. The leader does so after a day; this request does so at once. After that, no
/// member can be downgraded to a version without this level. Asking for a level that is already reached succeeds.
#[utoipa::path(post, path = "/v1/cluster/level", tag = "cluster", params(Timeout), request_body(content = LevelRequest),
    responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "the cluster is at this level", body = LevelReply),
    (status = 409, description = "conflict: a member does not support the level, or does not respond"),
))]
pub(in crate::api) async fn post_level(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let parsed: LevelRequest = body::read_json(api, call, body, "{\"level\": 12}").await?;
    let level = api.service().members.raise_level(call.request(api, Level::new(parsed.level))?).await?;
    json(StatusCode::OK, &LevelReply { level: level.get() })
}

/// List recent elections, membership changes and alarms
///
/// Returns the last 200 events of alarms and the last 200 others. The members keep them in memory and copy them from
/// each other, so they are lost if all members are down at once. The request needs no leader.
#[utoipa::path(get, path = "/v1/cluster/events", tag = "cluster", responses(
    NotReady,
    (status = 200, description = "the events, newest first", body = ClusterEventsReply),
))]
pub(in crate::api) async fn list_events(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (events, silent) = api.service().monitoring.events(&call.caller).await?;
    let info = |ClusterEvent { at, node, kind, alarm, subject, detail }| ClusterEventInfo {
        time_unix_ms: at.get(),
        kind,
        alarm,
        subject,
        detail,
        node,
    };
    json(StatusCode::OK, &ClusterEventsReply { events: events.into_iter().map(info).collect(), silent })
}

/// Get the settings of this node
///
/// Returns the settings that the node was started with, including defaults. Secrets are shown as `***`. The node needs no
/// quorum to respond.
#[utoipa::path(get, path = "/v1/settings", tag = "cluster", responses(
    (status = 200, description = "this node's settings", body = SettingsReply),
    (status = 503, description = "not_ready: the node does not know yet whether authentication is enabled"),
))]
pub(in crate::api) async fn get_settings(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (settings, unretired_etcd_dir) = api.service().monitoring.settings(&call.caller).await?;
    json(StatusCode::OK, &SettingsReply { settings, unretired_etcd_dir })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_request_must_be_an_object_with_a_member_id() {
        let parse = |body: &str| body::object::<LeaderRequest>(body.as_bytes(), LEADER_EXAMPLE);
        assert_eq!(parse(" {\"to\": 2}").unwrap().to, 2);
        assert_eq!(parse("\u{feff}{\"to\": 2}").unwrap().to, 2, "a byte order mark is ignored");
        for body in ["", "{}", "[2]", "2", "{\"to\":\"n2\"}", "{\"to\":-1}", "{\"to\":2,\"now\":true}", "{\"to\":2} 3"]
        {
            let refused = parse(body).unwrap_err();
            assert!(refused.detail.contains("{\"to\": 2}"), "{body}: {refused}");
        }
    }
}
