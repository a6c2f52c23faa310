//! [`Api`]: the state that all HTTP handlers of a node share.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

use super::config::ApiConfig;
use super::metrics::ApiMetrics;
use crate::audit::AuditLog;
use crate::service::{Admission, JwtKeys, Service, SetupSecret, Sparing};
use crate::state::Grant;

/// The HTTP edge of one node: a cheap handle.
#[derive(Clone)]
pub struct Api(Arc<Shared>);

struct Shared {
    service: Arc<Service>,
    config: ApiConfig,
    metrics: ApiMetrics,
    metrics_text: Box<dyn Fn() -> String + Send + Sync>,
    log_throttle: Sparing,
    /// Cancelled once the listener is to stop.
    closing: OnceLock<CancellationToken>,
}

impl Api {
    /// The HTTP front end of `service`. `metrics_text` gives what `/metrics` answers.
    pub(crate) fn with_service(
        service: Arc<Service>,
        config: ApiConfig,
        metrics: ApiMetrics,
        metrics_text: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            service,
            config,
            metrics,
            metrics_text: Box::new(metrics_text),
            log_throttle: Sparing::default(),
            closing: OnceLock::new(),
        }))
    }

    pub(super) fn service(&self) -> &Service {
        &self.0.service
    }

    /// Has what is asked for recorded in the node's audit log: of keys what one of these rules names.
    pub fn audit_to(&self, log: AuditLog, rules: &[Grant]) {
        self.service().audit_to(log, rules);
    }

    /// Has users known by web tokens as well, which these keys have signed.
    pub fn sign_in_by(&self, keys: JwtKeys) {
        self.service().sign_in_by(keys);
    }

    /// Has orders to the cluster take this secret until users are asked for.
    pub fn set_up_by(&self, secret: SetupSecret) {
        self.service().set_up_by(secret);
    }

    /// Lets each client ask so often in a second: a user, or an address without one.
    pub fn bound_rates(&self, per_second: u32) {
        self.service().set_rate_limit(per_second);
    }

    /// From now on what goes on for ever ends with this.
    pub(crate) fn ends_with(&self, shutdown: &CancellationToken) {
        let _ = self.0.closing.set(shutdown.clone());
    }

    pub(super) fn closing(&self) -> CancellationToken {
        self.0.closing.get().cloned().unwrap_or_default()
    }

    pub(crate) fn config(&self) -> &ApiConfig {
        &self.0.config
    }

    pub(crate) fn metrics(&self) -> &ApiMetrics {
        &self.0.metrics
    }

    pub(super) fn log_throttle(&self) -> &Sparing {
        &self.0.log_throttle
    }

    pub(super) fn metrics_text(&self) -> String {
        self.0.metrics.tell_admission(self.admission());
        (self.0.metrics_text)()
    }

    pub(crate) fn admission(&self) -> &Admission {
        self.service().admission()
    }
}
