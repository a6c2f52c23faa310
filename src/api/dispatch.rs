//! The path of a request through the HTTP front end: routing, admission, its handler, and its end in the service.
//!
//! Every request gets a response and is counted, even if its handler panics.

use std::panic::AssertUnwindSafe;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::any;
use futures::FutureExt;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use tower::ServiceExt;

use super::context::Api;
use super::monitoring::ops;
use super::outcome::{self, HttpOutcome};
use super::request::call::Call;
use super::request::path::KEY_PREFIX;
use super::request::{credentials, guard};
use super::response::problem::{Failure, HttpError};
use super::routes::Route;
use crate::clock::{self, Instant};
use crate::net::{ClientConnection, GaugeGuard, Trust};
use crate::node::Protocol;
use crate::service::{Credentials, OpenRequest, OverloadReason, RequestKind, Sender, TimedRequest, TraceParent};
use crate::telemetry::stages::{self, Stage};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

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
        Sender::of_http(trust, head.headers.get(http::header::HOST).map(HeaderValue::as_bytes).or_else(authority))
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

/// A request without a response yet. If it is dropped so, the client has stopped waiting.
struct Exchange<'a> {
    api: &'a Api,
    route: Option<Route>,
    call: Call,
    request: OpenRequest,
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        let Self { api, route, call, request } = self;
        let outcome = HttpOutcome { api, route: *route, call, status: None, failure: None };
        api.service().finish(&call.caller, request, &outcome);
    }
}

/// Describes a data request for the slow-request log. Watches and waits for a lock or an election are not timed.
fn timed(route: Route, head: &Parts) -> Option<TimedRequest> {
    let is_waiting = matches!(route, Route::Watch | Route::Lock | Route::Election) && head.method != Method::DELETE;
    if is_waiting || route.kind(&head.method) != RequestKind::Data {
        return None;
    }
    let method = ["GET", "PUT", "POST", "DELETE", "HEAD"].into_iter().find(|known| *known == head.method.as_str())?;
    let traceparent = TraceParent::parse(head.headers.get_all(TRACEPARENT).iter().map(HeaderValue::as_bytes));
    Some(TimedRequest { protocol: Protocol::Http, method, route: Some(route.template()), traceparent })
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
        let service = self.service();
        let _in_flight = GaugeGuard::new(service.metrics.in_flight.clone());
        let (head, body) = request.into_parts();
        let is_write = !matches!(head.method, Method::GET | Method::HEAD);
        let kind = route.map(|route| route.kind(&head.method));
        let request = OpenRequest::new(started, route.and_then(|route| timed(route, &head)));
        let mut exchange = Exchange { api: self, route, call: Call::new(head), request };
        let Exchange { call, request, .. } = &mut exchange;
        call.caller = service.begin(request, kind, client, || outcome::audit_record(call, client));
        // A panic in a handler fails only its own request. The node keeps running.
        let result = AssertUnwindSafe(self.handle(route, trust, call, body)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| {
            let what = "the request handler panicked; see the log of this node".to_owned();
            Err(if is_write { HttpError::InternalInWrite(what) } else { HttpError::Internal(what) }.into())
        });
        call.permit = None;
        let (response, failure) = call.finish(self, result);
        let outcome =
            HttpOutcome { api: self, route, call, status: Some(response.status()), failure: failure.as_ref() };
        service.finish_before_response(&call.caller, request, &outcome).await;
        response
    }

    /// Rejects a request without routing it.
    fn refuse(&self, request: Request, why: Failure) -> Response {
        let mut open = OpenRequest::new(clock::now(), None);
        let mut call = Call::new(request.into_parts().0);
        let (response, failure) = call.finish(self, Err(why));
        let status = Some(response.status());
        let outcome = HttpOutcome { api: self, route: None, call: &call, status, failure: failure.as_ref() };
        self.service().finish(&call.caller, &mut open, &outcome);
        response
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
