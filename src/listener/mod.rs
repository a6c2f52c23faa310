//! The client listener: the accept loop, HTTP/1.1 and HTTP/2, and connection slots.
//!
//! This file dispatches each request to a front end. The files below it know nothing of routes.

mod accept;
mod connection;
mod http2;
mod slots;
mod unread;

use std::net::IpAddr;

use axum::extract::Request;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::slots::SlotKind;
use crate::api::{Api, FrontEnd};
use crate::etcd;
use crate::tls::NodeTls;

/// Serves the API on a listener until `shutdown`, then until its requests are done or the drain timeout has passed.
pub async fn serve(listener: TcpListener, api: Api, shutdown: CancellationToken) {
    serve_with(None, listener, api, shutdown).await;
}

/// Like [`serve`], with optional TLS.
pub async fn serve_with(tls: Option<NodeTls>, listener: TcpListener, api: Api, shutdown: CancellationToken) {
    api.set_shutdown_token(&shutdown);
    let front_end = FrontEnd::new(api.clone());
    let etcd = etcd::FrontEnd::new(api.shared_service());
    let handler = move |request: Request, slot: SlotKind, ip: IpAddr| {
        let (front_end, etcd) = (front_end.clone(), etcd.clone());
        async move {
            match slot {
                SlotKind::Regular => {}
                SlotKind::Spare if FrontEnd::is_served_on_spare_slot(&request) => {}
                SlotKind::Spare | SlotKind::None => return front_end.reject_over_limit(request),
                SlotKind::Plaintext => return front_end.reject_plaintext(request),
            }
            if etcd::FrontEnd::accepts(&request) {
                return etcd.serve(request, ip).await;
            }
            front_end.serve(request, ip).await
        }
    };
    let is_memory_short = {
        let api = api.clone();
        move || api.admission().is_memory_short()
    };
    accept::run((listener, tls), handler, api.config(), api.metrics(), is_memory_short, shutdown).await;
}
