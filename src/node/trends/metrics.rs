//! Exports the baselines, the forecasts, the members' lag and the number of slow requests.
//!
//! A baseline or forecast that is not available is omitted from the scrape.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Trends;
use super::progress::replication_progress;
use crate::node::context::Context;

/// Reads the values at each scrape.
pub(super) struct TrendCollector {
    pub(super) trends: Arc<Trends>,
    pub(super) context: Weak<Context>,
}

impl fmt::Debug for TrendCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrendCollector").finish_non_exhaustive()
    }
}

impl Collector for TrendCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(context) = self.context.upgrade() else { return Ok(()) };
        let outlook = self.trends.outlook.lock().clone();
        let rtt = Some(context.timers.rtt.as_secs_f64());
        for (name, help, value) in [
            ("peer_round_trip_limit_seconds", "Round-trip time that the Raft timers are derived from", rtt),
            ("baseline_fsync_seconds", "Usual time of an fsync of the log", outlook.usual_fsync),
            (
                "forecast_fsync_timeout_seconds",
                "Time until an fsync takes an election timeout",
                outlook.fsync_timeout_in,
            ),
            ("forecast_disk_full_seconds", "Time until the disk is full", outlook.disk_full_in),
        ] {
            let Some(value) = value else { continue };
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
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
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (subject, value) in &values {
                ConstGauge::new(*value).encode(family.encode_family(&[(label, subject.as_str())])?)?;
            }
        }
        let help = "Requests that took at least the slow-request threshold";
        let mut family = encoder.encode_descriptor("slow_requests", help, None, MetricType::Counter)?;
        for (kind, count) in self.trends.requests.slow() {
            ConstCounter::new(count).encode(family.encode_family(&[("kind", kind)])?)?;
        }
        Ok(())
    }
}
