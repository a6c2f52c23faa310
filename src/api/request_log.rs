//! Logs requests: server errors as warnings, everything else at debug level.
//!
//! Warnings are throttled, because a cluster without a quorum fails every request of every client.

use std::time::Duration;

use axum::response::Response;

use super::call::CompletedRequest;
use super::routes::Route;
use crate::service::EventThrottle;

/// Logs a request and returns its response.
pub(super) fn log(
    throttle: &EventThrottle,
    route: Option<Route>,
    mut finished: CompletedRequest,
    took: Duration,
) -> Response {
    let status = finished.response.status().as_u16();
    // A node that is not ready says so once itself; who asks for it every second knows.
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
