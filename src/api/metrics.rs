//! Metrics of the HTTP front end and the client listener.
//!
//! Labels are static. Once a series exists, counting a request takes only atomics and one short histogram lock.

use std::sync::OnceLock;
use std::time::Duration;

use http::{Method, StatusCode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::service::{Admission, ClientMemory};
use crate::telemetry::{OneLabel, REQUEST_BUCKETS};

/// The values of the `method` label. Any other method is counted as `other`.
const METHODS: [&str; 6] = ["GET", "PUT", "POST", "DELETE", "HEAD", "other"];

/// The HTTP statuses whose counters are cached. Counters of other statuses are looked up for each request.
const STATUSES: [u16; 21] =
    [200, 201, 304, 307, 400, 403, 404, 405, 408, 410, 412, 413, 429, 431, 500, 503, 504, 507, 409, 422, 401];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    route: &'static str,
    method: &'static str,
    status: u16,
}

/// The metrics of the HTTP front end.
#[derive(Debug)]
pub(crate) struct ApiMetrics {
    routes: &'static [&'static str],
    requests: Family<RequestLabels, Counter>,
    /// The counters of `requests` that have been used, by route, method and status.
    handles: Vec<OnceLock<Counter>>,
    durations: Vec<Histogram>,
    body_bytes: Gauge,
    answer_bytes: Gauge,
    write_bytes: Gauge,
    write_bytes_limit: Gauge,
    watches: Gauge,
    client_bytes: Gauge,
    client_bytes_limit: Gauge,
    waiting_for_memory: Gauge,
    pub(crate) connections: Gauge,
    pub(crate) rejected_total: Counter,
    pub(crate) rejected_per_ip: Counter,
    pub(crate) rejected_files: Counter,
    pub(crate) timed_out: Counter,
    pub(crate) stalled: Counter,
}

impl ApiMetrics {
    /// Registers the metrics as `http_…`, for routes with these paths.
    pub(super) fn for_routes(registry: &mut Registry, routes: &'static [&'static str]) -> Self {
        // One more for requests without a route.
        let route_count = routes.len() + 1;
        let registry = registry.sub_registry_with_prefix("http");
        let requests = Family::default();
        registry.register("requests", "completed requests, by route, method and status", requests.clone());
        let durations: Family<OneLabel, Histogram> = Family::new_with_constructor(|| Histogram::new(REQUEST_BUCKETS));
        let help = "time from receiving the request headers to the response";
        registry.register("request_duration_seconds", help, durations.clone());
        let rejected: Family<OneLabel, Counter> = Family::default();
        registry.register("connections_rejected", "connections closed by a limit, by reason", rejected.clone());
        let bytes: Family<OneLabel, Gauge> = Family::default();
        registry.register("in_flight_bytes", "bytes of requests and responses in memory, by kind", bytes.clone());
        let of_kind = |kind| bytes.get_or_create_owned(&[("kind", kind)]);
        let mut gauge = |name: &str, help: &str| {
            let gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let reason = |reason| rejected.get_or_create_owned(&[("reason", reason)]);
        let labels = |index: usize| [("route", label(routes, index))];
        Self {
            routes,
            requests,
            handles: (0..route_count * METHODS.len() * STATUSES.len()).map(|_| OnceLock::new()).collect(),
            durations: (0..route_count).map(|index| durations.get_or_create_owned(&labels(index))).collect(),
            body_bytes: of_kind("bodies"),
            answer_bytes: of_kind("answers"),
            write_bytes: of_kind("writes"),
            write_bytes_limit: gauge("write_bytes_limit", "adaptive limit on the bytes of in-flight writes"),
            watches: gauge("watches", "watches that are open"),
            client_bytes: gauge("client_bytes", "estimated memory of connections, watches and leases"),
            client_bytes_limit: gauge("client_bytes_limit", "their share of the memory budget"),
            waiting_for_memory: gauge(
                "requests_waiting_for_memory",
                "requests that wait for memory for their response",
            ),
            connections: gauge("connections", "client connections that are open"),
            rejected_total: reason("connections_max"),
            rejected_per_ip: reason("connections_per_ip_max"),
            rejected_files: reason("open_files"),
            timed_out: reason("timeout"),
            stalled: reason("stalled"),
        }
    }

    /// Exports a series of `requests` with the value 0.
    pub(super) fn create_series(&self, route: &'static str, method: &'static str, status: u16) {
        drop(self.requests.get_or_create_owned(&RequestLabels { route, method, status }));
    }

    /// Copies the current usage from admission control into the gauges.
    pub(super) fn update_usage(&self, admission: &Admission, clients: &ClientMemory) {
        let set = |gauge: &Gauge, bytes: usize| gauge.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        set(&self.body_bytes, admission.bytes.taken());
        set(&self.answer_bytes, admission.answer_bytes());
        set(&self.waiting_for_memory, admission.waiting_requests());
        set(&self.write_bytes, admission.writes.taken());
        set(&self.write_bytes_limit, admission.writes.limit());
        set(&self.client_bytes, clients.taken());
        set(&self.client_bytes_limit, clients.bytes_max());
        self.watches.set(clients.open_watches());
    }

    /// Counts a completed request. `route` is an index into the registered routes.
    pub(super) fn answered(&self, route: Option<usize>, method: &Method, status: StatusCode, took: Duration) {
        let route = route.unwrap_or(self.routes.len());
        let last = METHODS.len() - 1;
        let method = METHODS[..last].iter().position(|known| *known == method.as_str()).unwrap_or(last);
        let labels =
            RequestLabels { route: label(self.routes, route), method: METHODS[method], status: status.as_u16() };
        let look_up = || self.requests.get_or_create_owned(&labels);
        match STATUSES.iter().position(|known| *known == labels.status) {
            Some(known) => {
                self.handles[(route * METHODS.len() + method) * STATUSES.len() + known].get_or_init(look_up).inc()
            }
            None => look_up().inc(),
        };
        self.durations[route].observe(took.as_secs_f64());
    }
}

/// The `route` label for an index into `routes`; one past the end stands for a path without a route.
fn label(routes: &[&'static str], route: usize) -> &'static str {
    routes.get(route).copied().unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_is_counted_under_its_own_label() {
        let metrics = ApiMetrics::for_routes(&mut Registry::default(), &["/a"]);
        for status in 200..600 {
            metrics.answered(Some(0), &Method::GET, StatusCode::from_u16(status).unwrap(), Duration::ZERO);
            assert_eq!(metrics.requests.get_or_create(&RequestLabels { route: "/a", method: "GET", status }).get(), 1);
        }
    }
}
