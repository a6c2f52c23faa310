//! The path of a request through the HTTP front end: routing, admission, its handler, audit, metrics and the log.
//!
//! Every request gets a response and is counted, even if its handler panics.

use std::panic::AssertUnwindSafe;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::any;
use futures::FutureExt;
use http::Method;
use http::request::Parts;
use tower::ServiceExt;

use super::admin::audit;
use super::context::Api;
use super::monitoring::ops;
use super::request::call::Call;
use super::request::path::KEY_PREFIX;
use super::request::{credentials, guard};
use super::request_log;
use super::response::problem::{Failure, HttpError};
use super::routes::Route;
use crate::clock::{self, Instant};
use crate::net::{ClientConnection, GaugeGuard, Trust};
use crate::service::{Credentials, LockError, OverloadReason, Sender, ServiceError};
use crate::telemetry::stages::{self, Stage};

/// The HTTP front end as the listener sees it.
#[derive(Clone)]
pub(crate) struct FrontEnd {
    api: Api,
    router: Router,
}

impl FrontEnd {
    pub(crate) fn new(api: Api) -> Self {
        Self { router: router(api.clone()), api }
    }

    /// Whether a request is served on a spare connection slot.
    pub(crate) fn is_served_on_spare_slot(request: &Request) -> bool {
        Route::is_served_on_spare_slot(request.uri().path())
    }

    /// The request, and whether its head passes the checks that apply to every HTTP request.
    pub(crate) fn check_head(&self, request: Request) -> (Request, bool) {
        let (head, body) = request.into_parts();
        let passes = guard::check(&head, self.api.origins()).is_ok();
        (Request::from_parts(head, body), passes)
    }

    /// The credentials in `Authorization`, or else those of the client certificate.
    pub(crate) fn credentials(head: &Parts) -> Credentials {
        credentials::of(head).unwrap_or_else(|invalid| Credentials::Malformed(invalid.detail))
    }

    /// Where a request in HTTP comes from, for protected mode.
    pub(crate) fn sender(trust: Trust, head: &Parts) -> Sender<'_> {
        let authority = || head.uri.authority().map(|authority| authority.as_str().as_bytes());
        Sender::of_http(trust, head.headers.get(http::header::HOST).map(http::HeaderValue::as_bytes).or_else(authority))
    }

    /// Serves a request from `client`.
    pub(crate) async fn serve(self, mut request: Request, client: ClientConnection) -> Response {
        // Most requests are for single keys, and need no routing beyond this comparison.
        if request.uri().path().starts_with(KEY_PREFIX) {
            return self.api.answer(Some(Route::Key), request, Some(client)).await;
        }
        request.extensions_mut().insert(client);
        match Box::pin(self.router.oneshot(request)).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }

    /// Rejects a plaintext request to a listener that requires TLS.
    pub(crate) fn reject_plaintext(&self, request: Request) -> Response {
        self.api.refuse(request, HttpError::NotEncrypted.into())
    }

    /// Rejects a request that got no connection slot.
    pub(crate) fn reject_over_limit(&self, request: Request) -> Response {
        self.api.refuse(request, OverloadReason::Connections.into())
    }
}

/// The endpoints as a service of axum.
pub fn router(api: Api) -> Router {
    let to = |route: Option<Route>| {
        let api = api.clone();
        any(move |request: Request| async move {
            let client = request.extensions().get().copied();
            api.answer(route, request, client).await
        })
    };
    let mut router = Router::new();
    for route in Route::ALL.iter().copied() {
        router = match route {
            // Handlers read the key from the raw path, so the router only has to match the prefix.
            Route::Key | Route::History | Route::Quota | Route::Lock | Route::Election | Route::Outcome => {
                let folder = route.template().split_once('{').map_or("", |(folder, _)| folder);
                router.route(folder, to(Some(route))).route(&format!("{folder}{{*key}}"), to(Some(route)))
            }
            _ => router.route(route.template(), to(Some(route))),
        };
    }
    router.fallback_service(to(None).with_state(()))
}

impl Api {
    /// Serves a request from `client`. That is `None` within this process, and `route` is for an unknown path.
    fn answer(
        &self,
        route: Option<Route>,
        request: Request,
        client: Option<ClientConnection>,
    ) -> impl Future<Output = Response> {
        let started = clock::now();
        stages::scope(Stage::Admission, started, self.answer_timed(route, request, client, started))
    }

    async fn answer_timed(
        &self,
        route: Option<Route>,
        request: Request,
        client: Option<ClientConnection>,
        started: Instant,
    ) -> Response {
        let trust = client.map_or(Trust::Proven, |client| client.trust);
        let client = client.map(|client| client.ip);
        let metrics = self.metrics();
        let _in_flight = GaugeGuard::new(metrics.in_flight.clone());
        let (head, body) = request.into_parts();
        let is_write = !matches!(head.method, Method::GET | Method::HEAD);
        let kind = route.map(|route| route.kind(&head.method));
        let timer = route.and_then(|route| request_log::start_timer(self.service(), route, &head, client, started));
        let mut call = Call::new(head);
        let (caller, audit_event) = self.service().audit.begin(kind, client, || audit::request(&call, client));
        call.caller = caller;
        // A panic in a handler fails only its own request. The node keeps running.
        let result = AssertUnwindSafe(self.handle(route, trust, &mut call, body)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| {
            let what = "the request handler panicked; see the log of this node".to_owned();
            Err(if is_write { HttpError::InternalInWrite(what) } else { HttpError::Internal(what) }.into())
        });
        call.permit = None;
        let finished = call.finish(self, result);
        if let Some(pending) = audit::end(self, audit_event, &finished, client) {
            Box::pin(pending.finish()).await;
        }
        let took = clock::now().saturating_duration_since(started);
        if let Some(Failure::Service(error) | Failure::Lock(LockError::Service(error))) = &finished.failure
            && let ServiceError::Busy(what) = error
        {
            metrics.refused(*what);
        }
        if let Some(timer) = timer {
            request_log::finish_timer(timer, &finished, took);
        }
        metrics.answered(route.map(|route| route as usize), finished.method(), finished.response.status(), took);
        request_log::log(self.log_throttle(), route, finished, took)
    }

    /// Rejects a request without routing it.
    fn refuse(&self, request: Request, why: Failure) -> Response {
        let started = clock::now();
        if let Failure::Service(ServiceError::Busy(what)) = &why {
            self.metrics().refused(*what);
        }
        let finished = Call::new(request.into_parts().0).finish(self, Err(why));
        let took = clock::now().saturating_duration_since(started);
        self.metrics().answered(None, finished.method(), finished.response.status(), took);
        request_log::log(self.log_throttle(), None, finished, took)
    }

    async fn handle(
        &self,
        route: Option<Route>,
        trust: Trust,
        call: &mut Call,
        body: Body,
    ) -> Result<Response, Failure> {
        guard::check(&call.head, self.origins())?;
        let route = route.ok_or(HttpError::UnknownEndpoint)?;
        let credentials = FrontEnd::credentials(&call.head);
        // A malformed timeout is refused by the handlers that take one.
        let deadline = self.service().deadline(call.timeout().unwrap_or_default());
        let kind = route.kind(&call.head.method);
        let sender = FrontEnd::sender(trust, &call.head);
        let admitted = self.service().admitter.admit(kind, &mut call.caller, credentials, sender, deadline).await;
        if route == Route::Metrics && ops::is_open_scrape(self, call) {
            let authorized = admitted.map_err(Failure::from).and_then(|_| ops::get_metrics(self, call));
            return authorized.or_else(|_| ops::get_public_metrics(self, call));
        }
        call.permit = admitted?;
        let mut result = route.handle(self, call, body).await;
        // A read that lacked memory for its response runs again once it has that memory.
        while result.is_err()
            && matches!(call.head.method, Method::GET | Method::HEAD)
            && let Some(budget) = call.budget.get()
            && budget.wait_to_retry(deadline).await
        {
            result = route.handle(self, call, Body::empty()).await;
        }
        result
    }
}
