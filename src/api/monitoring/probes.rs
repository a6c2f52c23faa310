//! The front end of the probe port: `/healthz`, `/readyz` and `/metrics`, without credentials.
//!
//! It runs on a thread of its own, and responds before the node is open. Once the node has started, every request is
//! handled on the node's runtime, so a stuck runtime fails the liveness probe. Requests are not counted or audited.

use std::sync::{Arc, OnceLock};

use http::request::Parts;
use http::{Method, header};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::ops;
use crate::api::prelude::*;
use crate::api::request::guard::{self, AllowedOrigins};
use crate::api::response::raw_response;
use crate::api::routes::Route;
use crate::node::ReadError;
use crate::service::{OverloadReason, Service};

const ROUTES: [Route; 3] = [Route::Healthz, Route::Readyz, Route::Metrics];
const METHODS: &str = "GET, HEAD";

/// The handler of the probe port. Cloning it is cheap.
#[derive(Clone, Default)]
pub(crate) struct ProbeFrontEnd(Arc<ProbeState>);

#[derive(Default)]
struct ProbeState {
    node: OnceLock<OpenNode>,
    /// Held during a scrape. Anyone can scrape, so scrapes must not crowd out the node's other work.
    scraping: Mutex<()>,
}

struct OpenNode {
    api: Api,
    runtime: Handle,
    /// Cancelled once the node has started.
    started: CancellationToken,
}

impl std::fmt::Debug for ProbeFrontEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProbeFrontEnd").finish_non_exhaustive()
    }
}

impl ProbeFrontEnd {
    /// Answers for this node from now on. Must be called on the node's runtime.
    pub(crate) fn attach(&self, api: Api, started: CancellationToken) {
        let _ = self.0.node.set(OpenNode { api, runtime: Handle::current(), started });
    }

    /// The node's service between its start and its shutdown, or else the reason why the node does not serve.
    pub(crate) fn running_service(&self) -> Result<Arc<Service>, &'static str> {
        let node = self.0.node.get().filter(|node| node.started.is_cancelled()).ok_or("it is starting")?;
        if node.api.shutdown_token().is_cancelled() { Err("it is stopping") } else { Ok(node.api.shared_service()) }
    }

    /// Runs the handler of another front end on the node's runtime, if the node is open.
    pub(crate) async fn run_on_node(&self, handler: impl Future<Output = Response> + Send + 'static) -> Response {
        let Some(node) = self.0.node.get() else { return handler.await };
        let response = AbortOnDropHandle::new(node.runtime.spawn(handler)).await;
        response.unwrap_or_else(|error| raw_response::without_node(&HttpError::Internal(error.to_string()).into()))
    }

    /// Rejects a plaintext request to a URL that requires TLS.
    pub(crate) fn reject_plaintext() -> Response {
        raw_response::without_node(&HttpError::NotEncrypted.into())
    }

    /// Serves a request. `has_slot` is false for one over the connection limit.
    pub(crate) async fn serve(self, head: Parts, has_slot: bool) -> Response {
        let is_head = head.method == Method::HEAD;
        let result = if has_slot { self.handle(head).await } else { Err(OverloadReason::Connections.into()) };
        let mut response = result.unwrap_or_else(|failure| {
            let mut response = raw_response::without_node(&failure);
            if matches!(failure, Failure::Http(HttpError::MethodNotAllowed { .. })) {
                response.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static(METHODS));
            }
            response
        });
        if is_head {
            *response.body_mut() = Body::empty();
        }
        response
    }

    async fn handle(&self, head: Parts) -> Result<Response, Failure> {
        guard::check(&head, &AllowedOrigins::default())?;
        let route = ROUTES.into_iter().find(|route| route.template() == head.uri.path()).ok_or(HttpError::NotAProbe)?;
        if !matches!(head.method, Method::GET | Method::HEAD) {
            return Err(HttpError::MethodNotAllowed { method: head.method, allowed: METHODS }.into());
        }
        let node = self.0.node.get();
        let mut call = Call::new(head);
        // Opening the data may keep the node's runtime busy for long.
        if route == Route::Healthz && node.is_none_or(|node| !node.started.is_cancelled()) {
            return ops::alive(&call);
        }
        let not_ready = |reason: &str| Failure::from(ReadError::NotReady(reason.to_owned()));
        let node = node.ok_or_else(|| not_ready("it is starting"))?;
        if route == Route::Readyz && node.api.shutdown_token().is_cancelled() {
            return Err(not_ready("it is stopping"));
        }
        let _scraping = if route == Route::Metrics { Some(self.0.scraping.lock().await) } else { None };
        let api = node.api.clone();
        let task = node.runtime.spawn(async move {
            match route {
                Route::Readyz => ops::get_readyz(&api, &mut call).await,
                Route::Metrics => ops::get_public_metrics(&api, &call),
                _ => ops::get_healthz(&api, &call).await,
            }
        });
        AbortOnDropHandle::new(task).await.unwrap_or_else(|error| Err(HttpError::Internal(error.to_string()).into()))
    }
}
