//! The probe port and the metrics URLs: health checks and metrics, on a thread of their own.
//!
//! Each uses the accept loop of the client listener, with that listener's timeouts and size limits. Its connection
//! slots are its own, so a full client port does not fail a probe.

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::accept;
use super::slots::SlotKind;
use crate::api::{ApiConfig, ApiMetrics, ProbeFrontEnd};
use crate::etcd::HealthChecks;
use crate::net::{self, Listeners};
use crate::tls::NodeTls;

const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_IP_MAX: usize = 32;
const SPARE_CONNECTIONS: usize = 32;

/// Short, because the probe port closes after the node has stopped, when no probe is worth waiting for.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// A port that serves only `/healthz`, `/readyz` and `/metrics`, without TLS or authentication. Dropping it closes the
/// port.
pub struct ProbeListener {
    thread: ProbeThread,
    address: SocketAddr,
}

impl ProbeListener {
    pub(crate) async fn bind(address: &str) -> io::Result<Self> {
        let listener = net::listen(address).await?;
        let address = listener.local_addr()?;
        Ok(Self { thread: ProbeThread::start(listener.into(), None, Routes::Own).await?, address })
    }

    /// The address, with the port that was bound.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn front_end(&self) -> &ProbeFrontEnd {
        &self.thread.front_end
    }

    /// Closes the port, and waits until its thread no longer uses the member.
    pub async fn stop(self) {
        self.thread.stop().await;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Routes {
    Own,
    /// etcd's health checks too. `/readyz` is then etcd's.
    WithEtcd,
}

/// The thread that serves the probe port or the metrics URLs. Dropping it closes their sockets.
pub(crate) struct ProbeThread {
    pub(crate) front_end: ProbeFrontEnd,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
    /// Cancelled when the thread ends.
    ended: CancellationToken,
}

impl ProbeThread {
    pub(crate) async fn for_metrics_urls(listeners: Listeners, tls: Option<NodeTls>) -> io::Result<Self> {
        Self::start(listeners, tls, Routes::WithEtcd).await
    }

    async fn start(listeners: Listeners, tls: Option<NodeTls>, routes: Routes) -> io::Result<Self> {
        let front_end = ProbeFrontEnd::default();
        let stop = CancellationToken::new();
        let ended = CancellationToken::new();
        let (report, started) = oneshot::channel();
        let handler = front_end.clone();
        let shutdown = stop.clone();
        let guard = ended.clone().drop_guard();
        thread::Builder::new().name("probes".into()).spawn(move || {
            let _guard = guard;
            let opened = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
                let listeners = runtime.block_on(async { listeners.move_to_current_runtime() })?;
                Ok((runtime, listeners))
            });
            match opened {
                Ok((runtime, listeners)) => {
                    let _ = report.send(Ok(()));
                    runtime.block_on(serve((listeners, tls), handler, routes, shutdown));
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        let thread = Self { front_end, _stop_on_drop: stop.clone().drop_guard(), stop, ended };
        started.await.map_err(io::Error::other)??;
        Ok(thread)
    }

    /// Closes the sockets, and waits until the thread no longer uses the member.
    pub(crate) async fn stop(&self) {
        self.stop.cancel();
        self.ended.cancelled().await;
    }
}

async fn serve(
    sockets: (Listeners, Option<NodeTls>),
    front_end: ProbeFrontEnd,
    routes: Routes,
    shutdown: CancellationToken,
) {
    let config = ApiConfig {
        connections_max: CONNECTIONS_MAX,
        connections_per_ip_max: CONNECTIONS_PER_IP_MAX,
        spare_connections: SPARE_CONNECTIONS,
        drain_timeout: DRAIN_TIMEOUT,
        ..ApiConfig::default()
    };
    // Not exported: the `http_` series describe the client port.
    let metrics = ApiMetrics::register(&mut Registry::default());
    let handler = move |request: Request, slot: SlotKind, _| respond(front_end.clone(), routes, request, slot);
    accept::run(sockets, handler, &config, &metrics, || false, accept::ServiceSettings::default(), shutdown).await;
}

async fn respond(front_end: ProbeFrontEnd, routes: Routes, request: Request, slot: SlotKind) -> Response {
    if slot == SlotKind::Plaintext {
        return ProbeFrontEnd::reject_plaintext();
    }
    let has_slot = slot != SlotKind::None;
    let health = HealthChecks { service: front_end.running_service(), prefers_etcd: true };
    let is_check = has_slot && routes == Routes::WithEtcd && health.accepts(&request);
    let head = request.into_parts().0;
    match is_check {
        true if health.service.is_ok() => front_end.run_on_node(health.serve(head)).await,
        true => health.serve(head).await,
        false => front_end.serve(head, has_slot).await,
    }
}
