//! Metrics of etcd's API, by method. Calls through the JSON gateway count as calls of their gRPC method.

use std::sync::OnceLock;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tonic::Code;

use super::methods::Method;
use super::table;
use crate::telemetry::{OneLabel, REQUEST_BUCKETS};

/// The names of the status codes by number, as in etcd's metrics.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

pub(super) const fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    code: &'static str,
}

/// The series of one method. Each is created when it is first used.
#[derive(Default)]
struct MethodSeries {
    started: OnceLock<Counter>,
    requests: [OnceLock<Counter>; CODES.len()],
    duration: OnceLock<Histogram>,
}

/// The metrics of etcd's API.
pub(crate) struct Metrics {
    started: Family<OneLabel, Counter>,
    requests: Family<RequestLabels, Counter>,
    durations: Family<OneLabel, Histogram>,
    /// By the index of the method, and one more for unknown methods.
    series: Vec<MethodSeries>,
    pub(super) streams: Gauge,
    received_bytes: Counter,
    sent_bytes: Counter,
}

impl Metrics {
    /// Registers the metrics as `grpc_…`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            started: Family::default(),
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(REQUEST_BUCKETS)),
            series: (0..=table::all().len()).map(|_| MethodSeries::default()).collect(),
            streams: Gauge::default(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
        };
        let registry = registry.sub_registry_with_prefix("grpc");
        registry.register("requests", "completed calls of etcd's API, by method and code", metrics.requests.clone());
        let help = "time from receiving the headers of a unary call to its response";
        registry.register("request_duration_seconds", help, metrics.durations.clone());
        registry.register("streams", "streams of etcd's API that are open", metrics.streams.clone());
        registry.register("requests_started", "calls of etcd's API that have begun", metrics.started.clone());
        registry.register("received_bytes", "bytes of request messages of etcd's API", metrics.received_bytes.clone());
        registry.register("sent_bytes", "bytes of response messages of etcd's API", metrics.sent_bytes.clone());
        // Create these series at 0. Otherwise an alert on the failure rate misses the first failure.
        for method in ["etcdserverpb.KV/Put", "etcdserverpb.KV/DeleteRange", "etcdserverpb.KV/Txn"] {
            let code = code_name(Code::Unavailable);
            drop(metrics.requests.get_or_create_owned(&RequestLabels { method, code }));
            drop(metrics.durations.get_or_create_owned(&[("method", method)]));
            drop(metrics.started.get_or_create_owned(&[("method", method)]));
        }
        // etcd's dashboard subtracts the completed streams from the started ones, so it needs both series.
        for method in ["etcdserverpb.Watch/Watch", "etcdserverpb.Lease/LeaseKeepAlive"] {
            drop(metrics.requests.get_or_create_owned(&RequestLabels { method, code: code_name(Code::Ok) }));
            drop(metrics.started.get_or_create_owned(&[("method", method)]));
        }
        metrics
    }

    fn series(&self, method: Option<&Method>) -> (&MethodSeries, &'static str) {
        (&self.series[method.map_or(table::all().len(), |method| method.index)], method.map_or("unknown", Method::name))
    }

    /// Counts a call that has begun. [`Self::count`] must follow.
    pub(super) fn count_start(&self, method: Option<&Method>) {
        let (series, method) = self.series(method);
        series.started.get_or_init(|| self.started.get_or_create_owned(&[("method", method)])).inc();
    }

    pub(super) fn count_received(&self, bytes: usize) {
        self.received_bytes.inc_by(bytes as u64);
    }

    pub(super) fn count_sent(&self, bytes: usize) {
        self.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a completed call. A stream has no duration.
    pub(super) fn count(&self, method: Option<&Method>, code: Code, took: Option<Duration>) {
        let (series, method) = self.series(method);
        let labels = || RequestLabels { method, code: code_name(code) };
        series.requests[code as usize].get_or_init(|| self.requests.get_or_create_owned(&labels())).inc();
        if let Some(took) = took {
            let duration = series.duration.get_or_init(|| self.durations.get_or_create_owned(&[("method", method)]));
            duration.observe(took.as_secs_f64());
        }
    }
}
