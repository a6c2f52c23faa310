//! The handler for the last hour's metric time series, which the console's Cluster page shows.

use std::time::Duration;

use crate::api::prelude::*;
use crate::node::{ClusterSeries, SERIES_POINTS_MAX, SERIES_STEP, Sample};
use crate::wire::{LinkInfo, MemberSeries, SeriesReply, SeriesStatus, SeriesValues};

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

impl SeriesReply {
    /// The newest points, which cover `window`.
    pub(crate) fn of(cluster: &ClusterSeries, window: Duration) -> Self {
        let points = (window.div_duration_f64(SERIES_STEP).ceil() as usize).clamp(1, SERIES_POINTS_MAX);
        let skipped = SERIES_POINTS_MAX - points;
        let step_seconds = SERIES_STEP.as_secs();
        let mut members = Vec::new();
        let mut links = Vec::new();
        for (id, member, report) in &cluster.members {
            let report = report.as_ref();
            let status = if report.is_some() { SeriesStatus::Ok } else { SeriesStatus::Silent };
            members.push(MemberSeries {
                id: id.get(),
                name: member.name.clone(),
                zone: member.zone.clone(),
                status,
                disk_full_in_seconds: report.and_then(|report| report.disk_full_in_seconds),
                series: report.map(|report| SeriesValues::of(report.samples.get(skipped..).unwrap_or_default())),
            });
            let ms = |micros: Option<u64>| micros.map(|micros| micros as f64 / 1e3);
            links.extend(report.iter().flat_map(|report| &report.links).map(|link| LinkInfo {
                from: id.get(),
                to: link.to.get(),
                rtt_ms: ms(link.rtt_us),
                usual_rtt_ms: ms(link.usual_rtt_us),
            }));
        }
        let start_unix_ms = cluster.start_unix_ms + skipped as u64 * step_seconds * 1_000;
        Self { step_seconds, start_unix_ms, points: points as u64, members, links }
    }
}

impl SeriesValues {
    fn of(samples: &[Option<Sample>]) -> Self {
        fn column<T>(samples: &[Option<Sample>], value: fn(&Sample) -> Option<T>) -> Vec<Option<T>> {
            samples.iter().map(|sample| sample.as_ref().and_then(value)).collect()
        }
        Self {
            http_reads_per_second: column(samples, |sample| Some(sample.reads.http_per_second)),
            http_writes_per_second: column(samples, |sample| Some(sample.writes.http_per_second)),
            grpc_reads_per_second: column(samples, |sample| Some(sample.reads.grpc_per_second)),
            grpc_writes_per_second: column(samples, |sample| Some(sample.writes.grpc_per_second)),
            errors_per_second: column(samples, |sample| Some(sample.errors_per_second)),
            read_p50_ms: column(samples, |sample| sample.reads.p50_ms),
            read_p99_ms: column(samples, |sample| sample.reads.p99_ms),
            write_p50_ms: column(samples, |sample| sample.writes.p50_ms),
            write_p99_ms: column(samples, |sample| sample.writes.p99_ms),
            fsync_ms: column(samples, |sample| sample.fsync_ms),
            lag_entries: column(samples, |sample| Some(sample.lag_entries)),
            disk_free_bytes: column(samples, |sample| sample.disk_free_bytes),
            disk_size_bytes: column(samples, |sample| sample.disk_size_bytes),
            state_bytes: column(samples, |sample| sample.state_bytes),
            log_bytes: column(samples, |sample| Some(sample.log_bytes)),
            snapshot_bytes: column(samples, |sample| Some(sample.snapshot_bytes)),
            history_bytes: column(samples, |sample| Some(sample.history_bytes)),
            history_revisions: column(samples, |sample| Some(sample.history_revisions)),
            revision: column(samples, |sample| Some(sample.revision)),
        }
    }
}
