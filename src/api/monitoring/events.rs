//! `GET /v1/cluster/events`: recent elections, membership changes and alarms.

use crate::api::prelude::*;
use crate::node::ClusterEvent;
use crate::wire::{ClusterEventInfo, ClusterEventsReply};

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
