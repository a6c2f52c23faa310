//! This node's metric time series for the last hour, and warnings derived from their trends.
//!
//! `sampler` measures the node every [`STEP`]. It stores the samples in a [`Series`], and passes them to `warnings`.
//! That runs the detectors of slowdown, lag and `growth`, which see only numbers. `exchange` collects the series of all
//! members. Everything is in memory, is bounded, and starts again when the node restarts.

pub(super) mod exchange;
mod growth;
pub(super) mod requests;
pub(super) mod sampler;
#[cfg(test)]
mod tests;
mod warnings;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::requests::RequestStats;
use self::sampler::replication_progress;
use self::warnings::Outlook;
use crate::clock::Instant;
use crate::node::context::Context;
use crate::node::scrape::Scrape;

/// The time between two samples. The detectors count time in these steps.
pub(crate) const STEP: Duration = Duration::from_secs(10);

/// The number of steps in this many minutes.
const fn steps(minutes: usize) -> usize {
    minutes * 60 / STEP.as_secs() as usize
}

/// What the sampler shares with requests, scrapes and other members.
#[derive(Debug, Default)]
pub(super) struct Trends {
    pub(super) requests: RequestStats,
    series: Mutex<Series>,
    outlook: Mutex<Outlook>,
}

/// The middle value; zero if there is none.
fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Exports the baselines, the forecasts, the members' lag and the number of slow requests.
///
/// A baseline or forecast that is not available is omitted from the scrape.
fn write_metrics(scrape: &mut Scrape<'_>, trends: &Trends, context: &Context) -> fmt::Result {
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
    scrape.counters("slow_requests", help, trends.requests.slow().map(|(kind, count)| ([("kind", kind)], count)))
}

/// The samples that are kept.
pub(crate) const POINTS_MAX: usize = steps(60);

/// One node's metrics for one sampling step. Members exchange samples, so a new field needs a new message version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) reads: Traffic,
    pub(crate) writes: Traffic,
    pub(crate) errors_per_second: f64,
    /// The mean time of an fsync of the log; `None` if there was none.
    pub(crate) fsync_ms: Option<f64>,
    /// Entries that are committed and not applied.
    pub(crate) lag_entries: u64,
    pub(crate) disk_free_bytes: Option<u64>,
    pub(crate) disk_size_bytes: Option<u64>,
    pub(crate) state_bytes: Option<u64>,
    pub(crate) log_bytes: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) history_bytes: u64,
    pub(crate) history_revisions: u64,
    pub(crate) revision: u64,
}

/// The throughput and latency of reads or writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) http_per_second: f64,
    pub(crate) grpc_per_second: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

/// One node's samples for consecutive steps, oldest first.
#[derive(Debug, Default)]
struct Series {
    /// `None` for a step that the sampler missed.
    samples: VecDeque<Option<Sample>>,
    /// When the newest sample was due.
    newest: Option<Instant>,
}

impl Series {
    /// Adds the sample that was due at `due`, a whole number of steps after the last one.
    fn push(&mut self, due: Instant, sample: Sample) {
        let passed = self.newest.replace(due).map_or(STEP, |last| due.saturating_duration_since(last));
        let missed = (passed.div_duration_f64(STEP).round() as usize).saturating_sub(1).min(POINTS_MAX);
        self.samples.extend(std::iter::repeat_n(None, missed).chain([Some(sample)]));
        self.samples.drain(..self.samples.len().saturating_sub(POINTS_MAX));
    }

    /// The samples, and the age of the newest.
    fn export(&self, now: Instant) -> (Vec<Option<Sample>>, Duration) {
        let age = self.newest.map(|newest| now.saturating_duration_since(newest));
        (self.samples.iter().copied().collect(), age.unwrap_or_default())
    }
}

/// Places a member's samples on a grid of [`POINTS_MAX`] steps whose last one contains `now_ms`.
///
/// Only the age of the samples is used, so the member's clock does not matter.
fn align(samples: &[Option<Sample>], age_ms: u64, now_ms: u64) -> Vec<Option<Sample>> {
    let step = |ms: u64| ms / 1_000 / STEP.as_secs();
    let behind = usize::try_from(step(now_ms) - step(now_ms.saturating_sub(age_ms))).unwrap_or(usize::MAX);
    let newest_first = std::iter::repeat_n(None, behind).chain(samples.iter().rev().copied());
    let mut grid: Vec<_> = newest_first.chain(std::iter::repeat(None)).take(POINTS_MAX).collect();
    grid.reverse();
    grid
}
