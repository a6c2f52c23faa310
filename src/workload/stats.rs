//! The counters and latencies of a load run, during the run and at its end.
//!
//! Latencies include only successful responses. Refused, unavailable (certainly not applied) and unknown outcomes are
//! counted separately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

use super::LoadConfig;
use super::requests::Effect;
use crate::clock::{self, Instant};

/// The longest latency that is recorded, in microseconds.
const LATENCY_MAX_US: u64 = 300_000_000;

/// The significant decimal digits of recorded latencies.
const LATENCY_DIGITS: u8 = 3;

/// The most distinct kinds of errors that are counted.
const ERROR_KINDS_MAX: usize = 64;

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestOutcome {
    /// It succeeded.
    Done,
    /// It was rejected.
    Refused(String),
    /// It certainly had no effect, because no node accepted it.
    Unavailable(String),
    /// It may have been applied.
    Unknown(String),
}

/// The statistics of one thread. Other threads lock them only to report progress.
pub(super) struct ThreadStats(Mutex<Counts>);

#[derive(Clone)]
struct Counts {
    reads: Histogram<u64>,
    writes: Histogram<u64>,
    refusals: Histogram<u64>,
    refused: u64,
    unavailable: u64,
    unknown: u64,
    errors: BTreeMap<String, u64>,
}

impl Counts {
    fn new() -> Self {
        let histogram = || {
            Histogram::new_with_bounds(1, LATENCY_MAX_US, LATENCY_DIGITS).expect("the bounds and digits are constants")
        };
        let reads = histogram();
        let writes = histogram();
        let refusals = histogram();
        Self { reads, writes, refusals, refused: 0, unavailable: 0, unknown: 0, errors: BTreeMap::new() }
    }

    fn add(&mut self, other: &Self) {
        // The histograms have equal bounds, so adding can't fail.
        let _ = self.reads.add(&other.reads);
        let _ = self.writes.add(&other.writes);
        let _ = self.refusals.add(&other.refusals);
        self.refused += other.refused;
        self.unavailable += other.unavailable;
        self.unknown += other.unknown;
        for (kind, count) in &other.errors {
            *self.errors.entry(kind.clone()).or_default() += count;
        }
    }

    fn all(&self) -> Histogram<u64> {
        let mut all = self.reads.clone();
        let _ = all.add(&self.writes);
        all
    }
}

impl ThreadStats {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Counts::new()))
    }

    pub(super) fn record(&self, effect: Effect, outcome: RequestOutcome, latency: Duration) {
        let mut counts = self.0.lock();
        let latency = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX_US);
        let kind = match outcome {
            RequestOutcome::Done => {
                let histogram = match effect {
                    Effect::Read => &mut counts.reads,
                    Effect::Write => &mut counts.writes,
                };
                histogram.saturating_record(latency);
                return;
            }
            RequestOutcome::Refused(kind) => {
                counts.refusals.saturating_record(latency);
                counts.refused += 1;
                kind
            }
            RequestOutcome::Unavailable(kind) => {
                counts.unavailable += 1;
                kind
            }
            RequestOutcome::Unknown(kind) => {
                counts.unknown += 1;
                kind
            }
        };
        let known = counts.errors.contains_key(&kind) || counts.errors.len() < ERROR_KINDS_MAX;
        *counts.errors.entry(if known { kind } else { "other".to_owned() }).or_default() += 1;
    }
}

/// The progress of a run. Rates and latencies cover the time since the last report.
#[derive(Debug, Clone, PartialEq)]
pub struct Progress {
    /// Time since the start.
    pub elapsed: Duration,
    /// The successful requests so far.
    pub operations: u64,
    /// The failed requests so far.
    pub errors: u64,
    /// Successful requests per second.
    pub rate_per_second: f64,
    /// The median latency, in microseconds.
    pub p50_us: u64,
    /// The 99th percentile of the latency, in microseconds.
    pub p99_us: u64,
}

/// How long requests took, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Latency {
    /// The mean.
    pub mean: f64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p999: u64,
    /// The maximum.
    pub max: u64,
}

impl Latency {
    fn of(histogram: &Histogram<u64>) -> Option<Self> {
        (!histogram.is_empty()).then(|| Self {
            mean: (histogram.mean() * 10.0).round() / 10.0,
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p99: histogram.value_at_quantile(0.99),
            p999: histogram.value_at_quantile(0.999),
            max: histogram.max(),
        })
    }
}

/// The results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The name of the workload.
    pub kind: &'static str,
    /// The number of clients.
    pub clients: usize,
    /// The number of distinct keys.
    pub keys: u64,
    /// Bytes of each value.
    pub value_size: usize,
    /// The target rate, in requests per second.
    pub rate_target: Option<u64>,
    /// The duration of the run.
    pub elapsed_seconds: f64,
    /// Successful requests.
    pub operations: u64,
    /// Successful requests per second.
    pub rate_per_second: f64,
    /// Successful reads.
    pub reads: u64,
    /// Writes that the cluster acknowledged.
    pub writes_acknowledged: u64,
    /// Rejected requests.
    pub refused: u64,
    /// Requests that no node accepted, and that certainly had no effect.
    pub unavailable: u64,
    /// Requests with unknown outcome.
    pub unknown: u64,
    /// Requests that did not succeed, by their kind: a problem code, a status, or how the connection failed.
    pub errors: BTreeMap<String, u64>,
    /// The latency of successful requests; absent if there were none.
    pub latency_us: Option<Latency>,
    /// The latency of successful reads.
    pub read_latency_us: Option<Latency>,
    /// The latency of successful writes.
    pub write_latency_us: Option<Latency>,
    /// The latency of rejected requests.
    pub refusal_latency_us: Option<Latency>,
}

/// Sums the statistics of all threads of a run.
pub(super) struct StatsReader {
    thread_stats: Vec<Arc<ThreadStats>>,
    started: Instant,
    last: (Instant, Histogram<u64>),
}

impl StatsReader {
    pub(super) fn new(thread_stats: Vec<Arc<ThreadStats>>, started: Instant) -> Self {
        Self { thread_stats, started, last: (started, Counts::new().all()) }
    }

    fn total(&self) -> Counts {
        let mut total = Counts::new();
        for stats in &self.thread_stats {
            total.add(&stats.0.lock());
        }
        total
    }

    pub(super) fn progress(&mut self) -> Progress {
        let now = clock::now();
        let total = self.total();
        let all = total.all();
        let mut recent = all.clone();
        // Counts only grow, so subtracting can't fail.
        let _ = recent.subtract(&self.last.1);
        let seconds = (now - self.last.0).as_secs_f64().max(f64::MIN_POSITIVE);
        let progress = Progress {
            elapsed: now - self.started,
            operations: all.len(),
            errors: total.refused + total.unavailable + total.unknown,
            rate_per_second: per_second(recent.len(), seconds),
            p50_us: recent.value_at_quantile(0.5),
            p99_us: recent.value_at_quantile(0.99),
        };
        self.last = (now, all);
        progress
    }

    pub(super) fn report(&self, config: &LoadConfig) -> Report {
        let seconds = (clock::now() - self.started).as_secs_f64();
        let total = self.total();
        let all = total.all();
        Report {
            kind: config.kind.as_str(),
            clients: config.clients,
            keys: config.keys,
            value_size: config.value_size,
            rate_target: config.rate,
            elapsed_seconds: (seconds * 1000.0).round() / 1000.0,
            operations: all.len(),
            rate_per_second: per_second(all.len(), seconds),
            reads: total.reads.len(),
            writes_acknowledged: total.writes.len(),
            refused: total.refused,
            unavailable: total.unavailable,
            unknown: total.unknown,
            errors: total.errors.clone(),
            latency_us: Latency::of(&all),
            read_latency_us: Latency::of(&total.reads),
            write_latency_us: Latency::of(&total.writes),
            refusal_latency_us: Latency::of(&total.refusals),
        }
    }
}

/// The rate, rounded to one decimal.
fn per_second(count: u64, seconds: f64) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "counts of a run are far below 2^52")]
    let rate = count as f64 / seconds;
    (rate * 10.0).round() / 10.0
}
