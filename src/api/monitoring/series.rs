//! The handler for the last hour's metric time series, which the console's Cluster page shows.

use std::time::Duration;

use crate::api::prelude::*;
use crate::wire::SeriesReply;

/// How long nodes keep their samples.
const WINDOW_MAX: Duration = Duration::from_hours(1);

/// Get the last hour of all members
///
/// Each member samples its throughput, latency, disk usage and revision every 10 seconds, and keeps the samples in memory
/// until it restarts. The response also has the round-trip times between the members. It needs no leader. A member that
/// does not respond within about a second has the status `silent`.
#[utoipa::path(get, path = "/v1/cluster/series", tag = "cluster", params(
    ("window" = Option<String>, Query, description = "the time to cover, such as 5m; at most 1h, which is the default"),
), responses(
    (status = 200, description = "the series of each member, and the links between them", body = SeriesReply),
    (status = 503, description = "not_ready: the cluster is not bootstrapped yet, or the node is starting"),
))]
pub(in crate::api) async fn get_series(api: &Api, call: &Call) -> Result<Response, Failure> {
    let window = call.query(&["window"])?.duration("window", WINDOW_MAX)?.unwrap_or(WINDOW_MAX);
    let series = api.service().monitoring.cluster_series(&call.caller).await?;
    json(StatusCode::OK, &SeriesReply::of(&series, window))
}
