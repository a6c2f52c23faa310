//! The probe listener: plain HTTP for health checks and metrics, on a thread of its own.
//!
//! It uses the accept loop of the client listener, with that listener's timeouts and size limits. Its connection slots
//! are its own, so a full client port does not fail a probe.

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use axum::extract::Request;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::accept;
use super::slots::SlotKind;
use crate::api::{ApiConfig, ApiMetrics, ProbeFrontEnd};
use crate::net;

const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_IP_MAX: usize = 32;
const SPARE_CONNECTIONS: usize = 32;

/// Short, because the probe port closes after the node has stopped, when no probe is worth waiting for.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// A port that serves only `/healthz`, `/readyz` and `/metrics`, without TLS or authentication. Dropping it closes the
/// port.
pub struct ProbeListener {
    front_end: ProbeFrontEnd,
    address: SocketAddr,
    stop: DropGuard,
    /// Cancelled when the thread ends.
    ended: CancellationToken,
}

impl ProbeListener {
    pub(crate) async fn bind(address: &str) -> io::Result<Self> {
        let listener = net::listen(address).await?.into_std()?;
        let (address, front_end) = (listener.local_addr()?, ProbeFrontEnd::default());
        let (stop, ended) = (CancellationToken::new(), CancellationToken::new());
        let (report, started) = oneshot::channel();
        let (handler, shutdown, guard) = (front_end.clone(), stop.clone(), ended.clone().drop_guard());
        thread::Builder::new().name("probes".into()).spawn(move || {
            let _guard = guard;
            let opened = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
                let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
                Ok((runtime, listener))
            });
            match opened {
                Ok((runtime, listener)) => {
                    let _ = report.send(Ok(()));
                    runtime.block_on(serve(listener, handler, shutdown));
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        let stop = stop.drop_guard();
        started.await.map_err(io::Error::other)??;
        Ok(Self { front_end, address, stop, ended })
    }

    /// The address, with the port that was bound.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn front_end(&self) -> &ProbeFrontEnd {
        &self.front_end
    }

    /// Closes the port, and waits until its thread no longer uses the member.
    pub async fn stop(self) {
        drop(self.stop);
        self.ended.cancelled().await;
    }
}

async fn serve(listener: TcpListener, front_end: ProbeFrontEnd, shutdown: CancellationToken) {
    let config = ApiConfig {
        connections_max: CONNECTIONS_MAX,
        connections_per_ip_max: CONNECTIONS_PER_IP_MAX,
        spare_connections: SPARE_CONNECTIONS,
        drain_timeout: DRAIN_TIMEOUT,
        ..ApiConfig::default()
    };
    // Not exported: the `http_` series describe the client port.
    let metrics = ApiMetrics::register(&mut Registry::default());
    let handler = move |request: Request, slot: SlotKind, _| {
        front_end.clone().serve(request.into_parts().0, matches!(slot, SlotKind::Regular | SlotKind::Spare))
    };
    accept::run((listener, None), handler, &config, &metrics, || false, shutdown).await;
}
