//! [`Api`]: the state that all HTTP handlers of a node share.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::metrics::ApiMetrics;
use super::request::guard::AllowedOrigins;
use crate::service::{Admission, ApiConfig, EventThrottle, Service};
use crate::telemetry::Metrics;

/// The HTTP front end of one node. Cloning it is cheap.
#[derive(Clone)]
pub struct Api(Arc<ApiState>);

struct ApiState {
    service: Arc<Service>,
    metrics: ApiMetrics,
    metrics_text: Box<dyn Fn() -> String + Send + Sync>,
    log_throttle: EventThrottle,
    origins: AllowedOrigins,
}

impl Api {
    /// The HTTP front end of `service`, with its series in `metrics`. The console may call it from `origins`.
    /// `metrics_text` returns the body of `/metrics`.
    pub(crate) fn new(
        service: Arc<Service>,
        origins: &[&str],
        metrics: &Metrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        metrics.register(|registry| service.metrics.register(registry));
        Self(Arc::new(ApiState {
            service,
            metrics: metrics.register(ApiMetrics::register),
            metrics_text: Box::new(metrics_text),
            log_throttle: EventThrottle::default(),
            origins: AllowedOrigins::new(origins),
        }))
    }

    pub(super) fn service(&self) -> &Service {
        &self.0.service
    }

    /// The service, for the other front ends of this node.
    pub(crate) fn shared_service(&self) -> Arc<Service> {
        Arc::clone(&self.0.service)
    }

    pub(super) fn origins(&self) -> &AllowedOrigins {
        &self.0.origins
    }

    pub(super) fn shutdown_token(&self) -> CancellationToken {
        self.0.service.shutdown.clone()
    }

    pub(crate) fn config(&self) -> &ApiConfig {
        &self.0.service.config
    }

    pub(crate) fn metrics(&self) -> &ApiMetrics {
        &self.0.metrics
    }

    pub(super) fn log_throttle(&self) -> &EventThrottle {
        &self.0.log_throttle
    }

    pub(super) fn metrics_text(&self) -> String {
        self.0.metrics.update_usage(self.admission(), self.service().client_memory());
        (self.0.metrics_text)()
    }

    pub(crate) fn admission(&self) -> &Admission {
        self.service().admission()
    }
}
