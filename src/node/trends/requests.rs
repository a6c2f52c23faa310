//! Counts served reads and writes by their latency, and slow requests.
//!
//! Counting a request is one atomic addition. The Prometheus histograms can't serve here: they don't separate reads
//! from writes, and their buckets can't be read back.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Each doubling of the latency is split into 2^N buckets. A percentile is off by at most an eighth.
const PRECISION_BITS: u32 = 2;

/// The last bucket begins at about two minutes.
const BUCKETS: usize = 104;

/// The API through which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    /// etcd's API, including its JSON gateway.
    Grpc,
}

/// Whether a request went through the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestClass {
    Read,
    Write,
}

/// The request counters of one node.
#[derive(Debug)]
pub(crate) struct RequestStats {
    /// By class, protocol and latency bucket; since the last [`Self::take`].
    served: [[[AtomicU64; BUCKETS]; 2]; 2],
    /// Failed requests since the last [`Self::take_errors`].
    errors: AtomicU64,
    /// Slow reads, slow writes and other slow requests since the node started.
    slow: [AtomicU64; 3],
}

impl Default for RequestStats {
    fn default() -> Self {
        let served = [const { [const { [const { AtomicU64::new(0) }; BUCKETS] }; 2] }; 2];
        Self { served, errors: AtomicU64::default(), slow: Default::default() }
    }
}

/// A summary of the reads or the writes in one sampling step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct RequestSummary {
    pub(super) http: u64,
    pub(super) grpc: u64,
    pub(super) p50_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
}

impl RequestStats {
    pub(crate) fn count_served(&self, protocol: Protocol, class: RequestClass, took: Duration) {
        self.served[class as usize][protocol as usize][bucket(took)].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a request that failed, timed out, or was refused because of overload.
    pub(crate) fn count_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn take_errors(&self) -> u64 {
        self.errors.swap(0, Ordering::Relaxed)
    }

    /// `class` is `None` for a request that neither read nor wrote.
    pub(crate) fn count_slow(&self, class: Option<RequestClass>) {
        self.slow[class.map_or(2, |class| class as usize)].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of slow requests, by the label of their class.
    pub(super) fn slow(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ["read", "write", "other"].into_iter().zip(self.slow.each_ref().map(|count| count.load(Ordering::Relaxed)))
    }

    /// Summarizes the requests since the last call.
    pub(super) fn take(&self, class: RequestClass) -> RequestSummary {
        let take = |buckets: &[AtomicU64; BUCKETS]| buckets.each_ref().map(|count| count.swap(0, Ordering::Relaxed));
        let [http, grpc] = self.served[class as usize].each_ref().map(take);
        let all = std::array::from_fn(|at| http[at] + grpc[at]);
        RequestSummary {
            http: http.iter().sum(),
            grpc: grpc.iter().sum(),
            p50_ms: percentile_ms(&all, 50),
            p99_ms: percentile_ms(&all, 99),
        }
    }
}

fn bucket(took: Duration) -> usize {
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    let shift = micros.max(1).ilog2().saturating_sub(PRECISION_BITS);
    (((shift as usize) << PRECISION_BITS) + (micros >> shift) as usize).min(BUCKETS - 1)
}

/// The middle of a bucket, in microseconds.
fn middle(bucket: usize) -> u64 {
    let shift = (bucket >> PRECISION_BITS).saturating_sub(1);
    let start = ((bucket - (shift << PRECISION_BITS)) as u64) << shift;
    start + (1 << shift) / 2
}

fn percentile_ms(counts: &[u64; BUCKETS], percent: u64) -> Option<f64> {
    let rank = (counts.iter().sum::<u64>() * percent).div_ceil(100).max(1);
    let mut seen = 0;
    let bucket = counts.iter().position(|count| {
        seen += count;
        seen >= rank
    })?;
    Some(middle(bucket) as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_buckets_have_a_relative_error_of_at_most_one_eighth() {
        for micros in (0..2_000).chain((1..1_000).map(|step| step * 99_991)) {
            let kept = middle(bucket(Duration::from_micros(micros)));
            assert!(kept.abs_diff(micros) <= micros / 8, "{kept} for {micros}");
        }
        assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
    }

    #[test]
    fn a_summary_counts_the_http_and_grpc_requests_since_the_previous_summary() {
        let stats = RequestStats::default();
        (0..98).for_each(|_| stats.count_served(Protocol::Http, RequestClass::Write, Duration::from_millis(2)));
        (0..2).for_each(|_| stats.count_served(Protocol::Grpc, RequestClass::Write, Duration::from_millis(300)));
        let writes = RequestSummary { http: 98, grpc: 2, p50_ms: Some(1.92), p99_ms: Some(294.912) };
        assert_eq!(stats.take(RequestClass::Write), writes);
        let nothing = RequestSummary { http: 0, grpc: 0, p50_ms: None, p99_ms: None };
        assert_eq!([RequestClass::Read, RequestClass::Write].map(|class| stats.take(class)), [nothing; 2]);
    }
}
