//! The state that all calls of this front end share: the service, settings, metrics and log throttle.
//!
//! Warnings are throttled, because a cluster without a quorum fails every call of every client.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::error::Error;
use super::methods::Method;
use super::metrics::{Metrics, code_name};
use crate::net::Trust;
use crate::service::{Credentials, EventThrottle, OverloadReason, Sender, Service, ServiceError};

/// What this front end shares with the HTTP front end.
pub(crate) struct Settings {
    pub(crate) value_bytes_max: usize,
    /// How long a request message may take to arrive.
    pub(crate) body_timeout: Duration,
    /// Reads the credentials of a request that has no token in etcd's form.
    pub(crate) http_credentials: fn(&Parts) -> Credentials,
    /// Returns the sender of a request to the JSON gateway.
    pub(crate) http_sender: fn(Trust, &Parts) -> Sender<'_>,
    pub(crate) in_flight: Gauge,
    /// Counts a request that was rejected because of overload.
    pub(crate) count_overload: Arc<dyn Fn(OverloadReason) + Send + Sync>,
    /// Cancelled once the node stops.
    pub(crate) shutdown: CancellationToken,
}

pub(super) struct FrontEndState {
    pub(super) service: Arc<Service>,
    pub(super) settings: Settings,
    pub(super) metrics: Metrics,
    pub(super) log_throttle: EventThrottle,
}

impl FrontEndState {
    /// Counts and logs a completed call.
    pub(super) fn report(&self, method: Option<&Method>, error: Option<&Error>, took: Option<Duration>) {
        self.metrics.count(method, error.map_or(Code::Ok, |error| error.code), took);
        let method = method.map_or("unknown", Method::name);
        let took_us = took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        let Some(error) = error else { return tracing::debug!(method, took_us, "request answered") };
        if let Some(ServiceError::Busy(reason)) = error.cause.as_deref() {
            (self.settings.count_overload)(*reason);
        }
        let code = code_name(error.code);
        let failure = || error.cause.as_ref().map_or_else(|| error.message.to_string(), ToString::to_string);
        // Warn only of service failures and panics. Other errors come from a bad request, a deadline or a shutdown.
        let has_failed = error.http_status().is_server_error() && (error.cause.is_some() || *error == Error::PANICKED);
        match has_failed.then(|| self.log_throttle.admit()).flatten() {
            Some(left_out) => {
                let left_out = Some(left_out).filter(|count| *count > 0);
                tracing::warn!(method, code, took_us, left_out, failure = %failure(), "request failed");
            }
            None => tracing::debug!(method, code, took_us, failure = %failure(), "request refused"),
        }
    }
}
