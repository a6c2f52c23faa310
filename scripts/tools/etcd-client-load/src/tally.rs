//! The results of a load during one interval.

use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The histogram's upper bound: an hour.
const LATENCY_MICROS_MAX: u64 = 3_600_000_000;

pub(crate) struct Tally {
    started: Instant,
    latencies: Histogram<u64>,
    /// The latencies at each endpoint, in the order of `--endpoint`.
    by_endpoint: Vec<Histogram<u64>>,
    /// Objects written, read or listed, or events delivered.
    items: usize,
    /// Requests that were sent again after a transient error.
    pub(crate) retries: u64,
    /// Updates whose comparison failed.
    pub(crate) conflicts: u64,
    pub(crate) compactions: u64,
}

impl Tally {
    pub(crate) fn new(endpoints: usize) -> Result<Self> {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3)?;
        let by_endpoint = vec![latencies.clone(); endpoints];
        Ok(Self { started: Instant::now(), latencies, by_endpoint, items: 0, retries: 0, conflicts: 0, compactions: 0 })
    }

    pub(crate) fn record(&mut self, endpoint: usize, latency: Duration, items: usize) {
        self.latencies.saturating_record(latency.as_micros() as u64);
        self.by_endpoint[endpoint].saturating_record(latency.as_micros() as u64);
        self.items += items;
    }

    pub(crate) fn to_json(&self) -> Value {
        let millis = |quantile| self.latencies.value_at_quantile(quantile) as f64 / 1e3;
        let seconds = self.started.elapsed().as_secs_f64();
        let mut results = json!({
            "seconds": seconds, "items": self.items, "rate": self.items as f64 / seconds,
            "p50_ms": millis(0.5), "p99_ms": millis(0.99), "max_ms": millis(1.0),
            "retries": self.retries, "conflicts": self.conflicts, "compactions": self.compactions,
        });
        for (number, latencies) in self.by_endpoint.iter().enumerate().filter(|(_, latencies)| !latencies.is_empty()) {
            results[format!("endpoint_{number}_p50_ms")] = json!(latencies.value_at_quantile(0.5) as f64 / 1e3);
        }
        results
    }
}
