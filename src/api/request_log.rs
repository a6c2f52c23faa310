//! Logs requests: server errors as warnings, everything else at debug level. Also starts the timer for slow requests.
//!
//! Warnings are throttled, because a cluster without a quorum fails every request of every client.

use std::net::IpAddr;
use std::time::Duration;

use axum::response::Response;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};

use super::request::call::{CompletedRequest, REQUEST_ID};
use super::routes::Route;
use crate::clock::Instant;
use crate::node::Protocol;
use crate::service::{EventThrottle, RequestKind, RequestTimer, Service, TimedRequest, TraceParent};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Starts the slow-request timer of a data request. Watches and waits for a lock or an election are not timed.
pub(super) fn start_timer<'a>(
    service: &'a Service,
    route: Route,
    head: &Parts,
    client: Option<IpAddr>,
    started: Instant,
) -> Option<RequestTimer<'a>> {
    let is_waiting = matches!(route, Route::Watch | Route::Lock | Route::Election) && head.method != Method::DELETE;
    if is_waiting || route.kind(&head.method) != RequestKind::Data {
        return None;
    }
    let method = ["GET", "PUT", "POST", "DELETE", "HEAD"].into_iter().find(|known| *known == head.method.as_str())?;
    let traceparent = TraceParent::parse(head.headers.get_all(TRACEPARENT).iter().map(HeaderValue::as_bytes));
    let protocol = Protocol::Http;
    let route = Some(route.template());
    Some(service.timers.time_request(TimedRequest { protocol, method, route, client, traceparent, started }))
}

/// Records a timed request that got a response.
pub(super) fn finish_timer(timer: RequestTimer<'_>, finished: &CompletedRequest, took: Duration) {
    let status = finished.response.status().as_u16();
    // Log the request id only if the response carries it. Otherwise the client could not search for it.
    let request_id = || finished.response.headers().get(REQUEST_ID)?.to_str().ok().map(str::to_owned);
    timer.finish(took, (&status, status), request_id);
}

/// Logs a request and returns its response.
pub(super) fn log(
    throttle: &EventThrottle,
    route: Option<Route>,
    mut finished: CompletedRequest,
    took: Duration,
) -> Response {
    let status = finished.response.status().as_u16();
    // A node logs once that it is not ready. Readiness probes would repeat that every second.
    let failed = status >= 500 && route != Some(Route::Readyz);
    let debug = tracing::enabled!(tracing::Level::DEBUG);
    let left_out = if failed { throttle.admit() } else { None };
    if left_out.is_none() && !debug {
        return finished.response;
    }
    let id = finished.call.request_id();
    let request_id = id.to_str().unwrap_or_default();
    let route = route.map_or("unknown", Route::template);
    let method = finished.method().as_str();
    let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    match (&finished.failure, left_out) {
        (Some(failure), Some(0)) => {
            tracing::warn!(request_id, method, route, status, took_us, %failure, "request failed");
        }
        (Some(failure), Some(left_out)) => {
            tracing::warn!(request_id, method, route, status, took_us, left_out, %failure, "request failed");
        }
        (Some(failure), None) => {
            tracing::debug!(request_id, method, route, status, took_us, %failure, "request refused");
        }
        (None, _) => tracing::debug!(request_id, method, route, status, took_us, "request answered"),
    }
    finished.response
}
