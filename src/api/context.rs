//! [`Api`]: the state that all HTTP handlers of a node share.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

use super::config::ApiConfig;
use super::metrics::ApiMetrics;
use super::request::origin::AllowedOrigins;
use crate::service::{Admission, EventThrottle, Service};

/// The HTTP front end of one node. Cloning it is cheap.
#[derive(Clone)]
pub struct Api(Arc<ApiState>);

struct ApiState {
    service: Arc<Service>,
    config: ApiConfig,
    metrics: ApiMetrics,
    metrics_text: Box<dyn Fn() -> String + Send + Sync>,
    log_throttle: EventThrottle,
    origins: AllowedOrigins,
    /// Cancelled once the listener is to stop.
    closing: OnceLock<CancellationToken>,
}

impl Api {
    /// The HTTP front end of `service`. The console may call it from `origins`.
    /// `metrics_text` returns the body of `/metrics`.
    pub(crate) fn with_service(
        service: Arc<Service>,
        config: ApiConfig,
        origins: &[&str],
        metrics: ApiMetrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        let allowed = AllowedOrigins::default();
        origins.iter().for_each(|url| allowed.add(url));
        Self(Arc::new(ApiState {
            service,
            config,
            metrics,
            metrics_text: Box::new(metrics_text),
            log_throttle: EventThrottle::default(),
            origins: allowed,
            closing: OnceLock::new(),
        }))
    }

    pub(super) fn service(&self) -> &Service {
        &self.0.service
    }

    /// The service, for the other front ends of this node.
    pub(crate) fn shared_service(&self) -> Arc<Service> {
        Arc::clone(&self.0.service)
    }

    /// Lets the console call the API from the origin of this URL.
    pub(crate) fn allow_origin(&self, url: &str) {
        self.0.origins.add(url);
    }

    pub(super) fn origins(&self) -> &AllowedOrigins {
        &self.0.origins
    }

    /// Sets the token that ends watches and other endless responses.
    pub(crate) fn set_shutdown_token(&self, shutdown: &CancellationToken) {
        let _ = self.0.closing.set(shutdown.clone());
    }

    pub(super) fn shutdown_token(&self) -> CancellationToken {
        self.0.closing.get().cloned().unwrap_or_default()
    }

    pub(crate) fn config(&self) -> &ApiConfig {
        &self.0.config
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
