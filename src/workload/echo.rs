//! A no-op server that measures the upper limit of the machine and the load generator.
//!
//! Every request gets status 200 and the same [`ECHO_BYTES`] bytes.

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The size of each response, which is the default value size of a benchmark.
pub const ECHO_BYTES: usize = 256;

static RESPONSE_BODY: [u8; ECHO_BYTES] = [b'e'; ECHO_BYTES];

/// Serves until it is dropped.
///
/// # Errors
/// An I/O error while accepting a connection.
pub async fn serve_echo(listener: TcpListener) -> std::io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        // Reap finished tasks, so that the set holds only open connections.
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            let service = service_fn(|request: http::Request<Incoming>| async move {
                // Drain the body, so that the connection can serve the next request.
                let _ = request.into_body().collect().await;
                Ok::<_, !>(Response::new(Full::new(Bytes::from_static(&RESPONSE_BODY))))
            });
            // Ignore the error: connections usually end because the client disconnects.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}
