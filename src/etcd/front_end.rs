//! [`FrontEnd`]: recognizes the requests of etcd's clients, and passes them to gRPC or the JSON gateway.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use http::Version;
use http::header::{CONTENT_TYPE, ORIGIN};
use tonic::Code;

use super::context::{FrontEndState, HttpIdentity};
use super::dispatch::Dispatcher;
use super::error::Error;
use super::methods::Method;
use super::metrics::Metrics;
use super::{gateway, grpc, table};
use crate::net::ClientConnection;
use crate::service::{EventThrottle, OverloadReason, RequestKind, Service};

/// etcd's API as the listener sees it. Cloning it is cheap.
#[derive(Clone)]
pub(crate) struct FrontEnd(Dispatcher);

impl FrontEnd {
    pub(crate) fn new(service: Arc<Service>, http: HttpIdentity, metrics: Metrics) -> Self {
        Self(Dispatcher::new(FrontEndState { service, http, metrics, log_throttle: EventThrottle::default() }))
    }

    /// Whether a request is a gRPC call. A request from a web page does not count as one, so the HTTP front end rejects
    /// it.
    pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
        let headers = request.headers();
        let suffix = || headers.get(CONTENT_TYPE)?.as_bytes().strip_prefix(grpc::CONTENT.as_bytes());
        request.version() == Version::HTTP_2
            && request.method() == http::Method::POST
            && matches!(suffix(), Some(b"" | b"+proto" | [b';', ..]))
            && !headers.contains_key(ORIGIN)
    }

    /// Whether a request is for the JSON gateway.
    pub(crate) fn is_gateway(request: &Request) -> bool {
        gateway::accepts(request.uri().path())
    }

    /// Whether a request is a call through the gateway that can be idle indefinitely.
    pub(crate) fn is_long_gateway_call<B>(request: &http::Request<B>) -> bool {
        gateway::find_method(request.uri().path()).is_some_and(Method::can_stay_open)
    }

    /// Whether a request is served on a spare connection slot: load must not shut out operators and health checks.
    pub(crate) fn is_served_on_spare_slot(request: &Request) -> bool {
        let path = request.uri().path();
        let method = table::find(path).or_else(|| gateway::find_method(path));
        gateway::is_probe(path) || method.is_some_and(|method| !method.kind.is_limited() && !method.can_stay_open())
    }

    /// Whether the method at this path can be called without credentials.
    pub(crate) fn needs_no_credentials(path: &str) -> bool {
        let method = table::find(path).or_else(|| gateway::find_method(path));
        method.is_some_and(|method| matches!(method.kind, RequestKind::Probe | RequestKind::SignIn))
    }

    /// Serves a gRPC call from `client`.
    pub(crate) fn serve_grpc(self, request: Request, client: ClientConnection) -> impl Future<Output = Response> {
        grpc::serve(self.0, request.into(), client)
    }

    /// Serves a request to the gateway from `client`.
    pub(crate) async fn serve_gateway(self, request: Request, client: ClientConnection) -> Response {
        gateway::serve(&self.0, request, client).await
    }

    /// Rejects a plaintext request to a listener that requires TLS.
    pub(crate) fn reject_plaintext(&self, request: &Request) -> Response {
        let message = "quorate: this port requires TLS: use https:// instead of http://";
        self.reject_request(request, Error::fixed(Code::FailedPrecondition, message))
    }

    /// Rejects a request that got no connection slot.
    pub(crate) fn reject_over_limit(&self, request: &Request) -> Response {
        self.reject_request(request, OverloadReason::Connections.into())
    }

    fn reject_request(&self, request: &Request, error: Error) -> Response {
        let path = request.uri().path();
        match Self::is_grpc(request) {
            true => grpc::error_response(&self.0.reject(table::find(path), error)),
            false => gateway::error_response(&self.0.reject(gateway::find_method(path), error)),
        }
    }
}
