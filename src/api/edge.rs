//! One node's HTTP edge: what handlers are given, and the way of a request through it.
//!
//! Guarantees: whatever a handler does, also a panic, the client gets an answer, and it is counted. Leaves out: which endpoints
//! there are (`routes`), and what the handlers do.

use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use http::Method;
use tokio_util::sync::CancellationToken;

use super::audit;
use super::call::Call;
use super::config::ApiConfig;
use super::credentials;
use super::guard;
use super::metrics::ApiMetrics;
use super::problem::{EdgeError, Failure};
use super::request_log::RequestLog;
use super::routes::Route;
use crate::audit::AuditLog;
use crate::clock;
use crate::net::Open;
use crate::service::{Admission, Credentials, JwtKeys, Service, ServiceError, SetupSecret};
use crate::state::Grant;

/// The HTTP edge of one node: a cheap handle.
#[derive(Clone)]
pub struct Api(Arc<Shared>);

struct Shared {
    service: Arc<Service>,
    config: ApiConfig,
    metrics: ApiMetrics,
    metrics_text: Box<dyn Fn() -> String + Send + Sync>,
    log: RequestLog,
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
            log: RequestLog::default(),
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
    pub(super) fn ends_with(&self, shutdown: &CancellationToken) {
        let _ = self.0.closing.set(shutdown.clone());
    }

    pub(super) fn closing(&self) -> CancellationToken {
        self.0.closing.get().cloned().unwrap_or_default()
    }

    pub(super) fn config(&self) -> &ApiConfig {
        &self.0.config
    }

    pub(super) fn metrics(&self) -> &ApiMetrics {
        &self.0.metrics
    }

    pub(super) fn metrics_text(&self) -> String {
        self.0.metrics.tell_admission(self.admission());
        (self.0.metrics_text)()
    }

    pub(super) fn admission(&self) -> &Admission {
        self.service().admission()
    }

    /// Answers a request to an endpoint, or to none, that came from this address.
    pub(super) async fn answer(&self, route: Option<Route>, request: Request, client: Option<IpAddr>) -> Response {
        let started = clock::now();
        let metrics = self.metrics();
        let _in_flight = Open::new(metrics.in_flight.clone());
        let (head, body) = request.into_parts();
        let is_write = !matches!(head.method, Method::GET | Method::HEAD);
        let kind = route.map(|route| route.kind(&head.method));
        let mut call = Call::new(head);
        let (caller, deed) = self.service().begin(kind, client, || audit::request(&call, client));
        call.caller = caller;
        // A handler that panics has broken its own promise and nobody else's: the request fails, the node lives on.
        let result = AssertUnwindSafe(self.handle(route, &mut call, body)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| {
            let what = "the request met a defect; see the log of this node".to_owned();
            Err(if is_write { EdgeError::InternalInWrite(what) } else { EdgeError::Internal(what) }.into())
        });
        call.pass = None;
        let finished = call.finish(self, result);
        if let Some(telling) = audit::end(self, deed, &finished, client) {
            Box::pin(telling.finish()).await;
        }
        let took = clock::now().saturating_duration_since(started);
        if let Some(Failure::Service(ServiceError::Busy(what))) = &finished.failure {
            metrics.refused(*what);
        }
        metrics.answered(route, finished.method(), finished.response.status(), took);
        self.0.log.tell(route, finished, took)
    }

    /// Refuses a request without a look at what it asks for.
    pub(super) fn refuse(&self, request: Request, why: Failure) -> Response {
        let started = clock::now();
        if let Failure::Service(ServiceError::Busy(what)) = &why {
            self.metrics().refused(*what);
        }
        let finished = Call::new(request.into_parts().0).finish(self, Err(why));
        let took = clock::now().saturating_duration_since(started);
        self.metrics().answered(None, finished.method(), finished.response.status(), took);
        self.0.log.tell(None, finished, took)
    }

    async fn handle(&self, route: Option<Route>, call: &mut Call, body: Body) -> Result<Response, Failure> {
        guard::check(&call.head, self.config())?;
        let route = route.ok_or(EdgeError::UnknownEndpoint)?;
        let shown = credentials::of(&call.head).unwrap_or_else(|invalid| Credentials::Malformed(invalid.detail));
        // A malformed timeout is refused by the handlers that take one.
        let deadline = self.service().deadline(call.timeout().unwrap_or_default());
        call.pass = self.service().admit(route.kind(&call.head.method), &mut call.caller, shown, deadline).await?;
        route.handle(self, call, body).await
    }
}
