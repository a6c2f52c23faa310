//! The client listener: the accept loop, HTTP/1.1 and HTTP/2, and connection slots.
//!
//! This file dispatches each request to a front end. The files below it know nothing of routes.

mod accept;
mod authority;
mod connection;
mod cors;
mod http2;
mod probes;
mod read_ahead;
mod slots;
mod unread;

use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{self, BoxFuture};

pub(crate) use self::cors::CorsOrigins;
pub use self::probes::ProbeListener;
pub(crate) use self::probes::ProbeThread;
use self::slots::SlotKind;
use crate::api::{Api, FrontEnd};
use crate::net::{ClientConnection, Listeners};
use crate::tls::NodeTls;
use crate::{console, etcd};

/// Serves both front ends until the service's shutdown, then until the requests are done or the drain timeout has
/// passed. Counts the calls of etcd's API in `metrics`.
pub(crate) async fn serve(
    tls: Option<NodeTls>,
    listeners: Listeners,
    api: Api,
    metrics: etcd::Metrics,
    origins: CorsOrigins,
) {
    let service = api.shared_service();
    let shutdown = service.shutdown.clone();
    let http = FrontEnd::new(api.clone());
    let identity = etcd::HttpIdentity { credentials: FrontEnd::credentials, sender: FrontEnd::sender };
    let etcd = etcd::FrontEnd::new(api.shared_service(), identity, metrics);
    let removal = service.monitoring.removal().clone();
    let memory = Some(service.client_memory().connections.clone());
    let message_bytes_max = service.etcd_config().message_bytes_limit();
    let supervisor = service.monitoring.supervisor().clone();
    let of_service = accept::ServiceSettings { removal, message_bytes_max, memory, supervisor };
    let health = etcd::HealthChecks { prefers_etcd: service.etcd_config().health_checks, service: Ok(service) };
    let handler = move |mut request: Request, slot: SlotKind, client: ClientConnection| {
        let has_cors = etcd::FrontEnd::is_gateway(&request) || request.uri().path() == "/health";
        let Some(origin) = has_cors.then(|| origins.take_allowed(&mut request)).flatten() else {
            return dispatch(&http, &etcd, &health, request, slot, client);
        };
        let response = match *request.method() {
            http::Method::OPTIONS => future::ready(Response::default()).boxed(),
            _ => dispatch(&http, &etcd, &health, request, slot, client),
        };
        response.map(|response| cors::allow(response, origin)).boxed()
    };
    let is_memory_short = {
        let api = api.clone();
        move || api.admission().is_memory_short()
    };
    accept::run((listeners, tls), handler, api.config(), api.metrics(), is_memory_short, of_service, shutdown).await;
}

/// Passes a request to its front end. The future is boxed, so that it is not as large as the largest front end's.
fn dispatch(
    http: &FrontEnd,
    etcd: &etcd::FrontEnd,
    health: &etcd::HealthChecks,
    request: Request,
    slot: SlotKind,
    client: ClientConnection,
) -> BoxFuture<'static, Response> {
    let is_check = health.accepts(&request);
    // The HTTP front end answers the console's errors, such as an unknown file or a foreign origin.
    let (request, is_console) = match slot {
        SlotKind::Regular if !is_check && console::is_console(&request) => http.check_head(request),
        _ => (request, false),
    };
    if is_console && let Some(response) = console::serve(&request) {
        return future::ready(response).boxed();
    }
    let is_grpc = etcd::FrontEnd::is_grpc(&request);
    let (request, is_etcd) = match is_grpc {
        // The HTTP front end rejects and audits a request to the gateway that fails its checks, such as that of
        // `Origin`.
        false if is_check || etcd::FrontEnd::is_gateway(&request) => http.check_head(request),
        _ => (request, is_grpc),
    };
    let is_served = match slot {
        SlotKind::Regular => true,
        SlotKind::Spare if is_etcd => is_check || etcd::FrontEnd::is_served_on_spare_slot(&request),
        SlotKind::Spare => FrontEnd::is_served_on_spare_slot(&request),
        SlotKind::None | SlotKind::Plaintext => false,
    };
    let rejection = match (is_etcd, slot) {
        (true, _) if is_served && is_grpc => return etcd.clone().serve_grpc(request, client).boxed(),
        (true, _) if is_served && is_check => return health.clone().serve(request.into_parts().0).boxed(),
        (true, _) if is_served => return etcd.clone().serve_gateway(request, client).boxed(),
        (false, _) if is_served => return http.clone().serve(request, client).boxed(),
        (true, SlotKind::Plaintext) => etcd.reject_plaintext(&request),
        (true, _) => etcd.reject_over_limit(&request),
        (false, SlotKind::Plaintext) => http.reject_plaintext(request),
        (false, _) => http.reject_over_limit(request),
    };
    future::ready(rejection).boxed()
}
