//! Exports the baselines, the forecasts, the members' lag and the number of slow requests.
//!
//! A baseline or forecast that is not available is omitted from the scrape.

use std::collections::BTreeMap;
use std::fmt;

use super::Trends;
use super::progress::replication_progress;
use crate::node::context::Context;
use crate::node::scrape::Scrape;

pub(super) fn write_metrics(scrape: &mut Scrape<'_>, trends: &Trends, context: &Context) -> fmt::Result {
    let outlook = trends.outlook.lock().clone();
    let rtt = Some(context.timers.rtt.as_secs_f64());
    for (name, help, value) in [
        ("peer_round_trip_limit_seconds", "Round-trip time that the Raft timers are derived from", rtt),
        ("baseline_fsync_seconds", "Usual time of an fsync of the log", outlook.usual_fsync),
        ("forecast_fsync_timeout_seconds", "Time until an fsync takes an election timeout", outlook.fsync_timeout_in),
        ("forecast_disk_full_seconds", "Time until the disk is full", outlook.disk_full_in),
    ] {
        if value.is_some() {
            scrape.gauge(name, help, value)?;
        }
    }
    let progress = context.started().map(replication_progress).unwrap_or_default();
    let lags: BTreeMap<_, _> = progress.into_iter().map(|(_, name, log)| (name, log.lag() as f64)).collect();
    let timeouts = outlook.round_trip_timeouts_in;
    for (name, help, label, values) in [
        ("member_lag_entries", "Entries of the leader's log that a member lacks", "member", lags),
        ("baseline_round_trip_seconds", "Usual round-trip time to a member", "member", outlook.usual_round_trips),
        ("forecast_round_trip_timeout_seconds", "Time until a round trip exceeds the timers", "member", timeouts),
        ("forecast_lag_entries", "Lag of a member in ten minutes", "member", outlook.expected_lags),
        ("forecast_quota_full_seconds", "Time until a quota is reached", "prefix", outlook.quotas_full_in),
    ] {
        scrape.gauges(name, help, values.iter().map(|(subject, value)| ([(label, subject.as_str())], *value)))?;
    }
    let help = "Requests that took at least the slow-request threshold";
    scrape.counters(
        "slow_requests",
        help,
        trends.requests.slow().into_iter().map(|(kind, count)| ([("kind", kind)], count)),
    )
}
