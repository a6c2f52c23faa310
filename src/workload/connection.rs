//! Connections to a node: HTTP/1.1, driven directly by the client that uses it, and gRPC for etcd's API.
//!
//! An HTTP connection must not be reused after an error. The error says whether the request may have reached the server. There is no
//! pooling, redirect or retry, which keeps the load generator cheap.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tonic::metadata::MetadataValue;

use super::plan::Endpoint;
use crate::etcd_proto::Client;
use crate::net::names::{Names, Server};
use crate::tls::{self, ClientTls, Stream};

/// The largest response that is accepted, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

type Driver = http1::Connection<TokioIo<Stream>, Full<Bytes>>;

/// A connection with at most one request in flight.
pub(super) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Does the I/O whenever it is polled; `None` once the connection is closed. It is not a task of its own, because
    /// waking a task would cost more than the request.
    driver: Option<Pin<Box<Driver>>>,
    /// Sent with each request.
    authorization: Option<HeaderValue>,
}

/// A complete HTTP response.
pub(super) struct HttpResponse {
    pub(super) status: StatusCode,
    /// The delay in `Retry-After`, if any.
    pub(super) retry_after: Option<Duration>,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// Why a request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeError {
    /// It was not sent.
    Unsent,
    /// The server rejected the client certificate, and so did not process it.
    CertificateRejected,
    /// It may have reached the server.
    Unanswered,
}

/// Connects to a server, with TLS if its settings are given.
async fn dial(host: String, port: u16, tls: Option<ClientTls>) -> std::io::Result<TokioIo<Stream>> {
    let stream = Names::system().connect(&host, port, Server::Unverified).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(match tls {
        Some(tls) => tls.connect(&host, stream).await?,
        None => stream.into(),
    }))
}

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint) -> std::io::Result<Self> {
        let stream = dial(endpoint.host.clone(), endpoint.port, endpoint.tls.clone()).await?;
        let (sender, driver) = http1::handshake(stream).await.map_err(std::io::Error::other)?;
        Ok(Self { sender, driver: Some(Box::pin(driver)), authorization: endpoint.authorization.clone() })
    }

    /// The `old` connection if it is still open, or else a new one. The error is a code for reports.
    pub(super) async fn reuse_or_open(old: Option<Self>, endpoint: &Endpoint) -> Result<Self, &'static str> {
        if let Some(mut old) = old
            && old.is_open().await
        {
            return Ok(old);
        }
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, Self::open(endpoint)).await;
        opened.map_err(|_| "connect_timeout")?.map_err(|_| "connect_failed")
    }

    /// Sends a request and reads the whole response.
    pub(super) async fn exchange(&mut self, mut request: Request<Full<Bytes>>) -> Result<HttpResponse, ExchangeError> {
        let Self { sender, driver, authorization } = self;
        request.headers_mut().extend(authorization.clone().map(|value| (header::AUTHORIZATION, value)));
        let answer = async move {
            let sent = sender.try_send_request(request).await;
            // hyper returns the request only if none of it was sent.
            let response = sent.map_err(|mut error| match (error.take_message(), error.into_error()) {
                (_, error) if tls::certificate_rejection(&error).is_some() => ExchangeError::CertificateRejected,
                (Some(_), _) => ExchangeError::Unsent,
                (None, _) => ExchangeError::Unanswered,
            })?;
            let (head, body) = response.into_parts();
            let retry_after = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|_| ExchangeError::Unanswered)?.to_bytes();
            let retry_after = retry_after.map(Duration::from_secs);
            Ok(HttpResponse { status: head.status, retry_after, headers: head.headers, body })
        };
        let mut answer = pin!(answer);
        poll_fn(|context| {
            if let Poll::Ready(answer) = answer.as_mut().poll(context) {
                return Poll::Ready(answer);
            }
            drive(driver, context);
            // Handle the bytes that the driver has just read in the same poll.
            answer.as_mut().poll(context)
        })
        .await
    }

    /// Sends a request and passes each piece of its response to `piece`, until the response ends.
    pub(super) async fn stream_response(
        &mut self,
        mut request: Request<Full<Bytes>>,
        mut piece: impl FnMut(&[u8]),
    ) -> Result<(), ExchangeError> {
        let Self { sender, driver, authorization } = self;
        request.headers_mut().extend(authorization.clone().map(|value| (header::AUTHORIZATION, value)));
        let answer = async move {
            let response = sender.send_request(request).await.map_err(|_| ExchangeError::Unanswered)?;
            if !response.status().is_success() {
                return Err(ExchangeError::Unanswered);
            }
            let mut body = response.into_body();
            while let Some(frame) = body.frame().await {
                if let Ok(data) = frame.map_err(|_| ExchangeError::Unanswered)?.into_data() {
                    piece(&data);
                }
            }
            Ok(())
        };
        let mut answer = pin!(answer);
        poll_fn(|context| {
            drive(driver, context);
            answer.as_mut().poll(context)
        })
        .await
    }

    /// Whether another request can be sent. Polls the connection, because the server may close it at any time.
    async fn is_open(&mut self) -> bool {
        poll_fn(|context| {
            drive(&mut self.driver, context);
            Poll::Ready(())
        })
        .await;
        self.driver.is_some() && !self.sender.is_closed()
    }
}

/// Polls the connection. A finished driver is dropped, and with it any unsent request, which would otherwise wait
/// forever.
fn drive(driver: &mut Option<Pin<Box<Driver>>>, context: &mut Context<'_>) {
    if driver.as_mut().is_some_and(|driver| driver.as_mut().poll(context).is_ready()) {
        *driver = None;
    }
}

/// Connects at once. If the connection breaks, the next call opens a new one. A call is never retried.
pub(super) async fn connect_grpc(endpoint: &Endpoint) -> io::Result<Client> {
    let host = endpoint.host.clone();
    let port = endpoint.port;
    let tls = endpoint.tls.as_ref().map(ClientTls::for_http2);
    let scheme = if tls.is_some() { "https" } else { "http" };
    let connector = tower::service_fn(move |_| dial(host.clone(), port, tls.clone()));
    let url = format!("{scheme}://{}", endpoint.authority.to_str().map_err(io::Error::other)?);
    let target = tonic::transport::Endpoint::from_shared(url).map_err(io::Error::other)?;
    let mut client = Client::new(target.connect_with_connector(connector).await.map_err(io::Error::other)?);
    if let Some(token) = endpoint.authorization.as_ref().and_then(|value| value.as_bytes().strip_prefix(b"Bearer ")) {
        client.metadata.insert("token", MetadataValue::try_from(token).map_err(io::Error::other)?);
    }
    Ok(client)
}

/// Makes calls fail, and streams end, while the node has no leader.
pub(super) fn require_leader(client: &mut Client) {
    client.metadata.insert("hasleader", MetadataValue::from_static("true"));
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    /// Responds to one request and closes the connection. The receiver completes after the close.
    fn serve_once(listener: std::net::TcpListener) -> tokio::sync::oneshot::Receiver<()> {
        let (closed, on_closed) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                head.extend(byte);
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
            drop(stream);
            closed.send(()).unwrap();
        });
        on_closed
    }

    #[tokio::test]
    async fn a_connection_closed_while_idle_is_detected_and_reports_the_request_as_unsent() {
        for checks_first in [true, false] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let host = "127.0.0.1".to_owned();
            let port = listener.local_addr().unwrap().port();
            let endpoint =
                Endpoint { host, port, authority: HeaderValue::from_static("h"), tls: None, authorization: None };
            let closed = serve_once(listener);
            let request = || Request::get("/").header("host", "h").body(Full::default()).unwrap();
            let mut connection = Connection::open(&endpoint).await.unwrap();
            assert_eq!(connection.exchange(request()).await.map(|answer| answer.status), Ok(StatusCode::OK));
            closed.await.unwrap();
            // Let the runtime poll for I/O events.
            tokio::task::yield_now().await;
            if checks_first {
                assert!(!connection.is_open().await);
            }
            assert_eq!(connection.exchange(request()).await.err(), Some(ExchangeError::Unsent));
        }
    }

    #[tokio::test]
    async fn a_rejected_certificate_does_not_leave_the_outcome_unknown() {
        let server = tls::tests::MtlsServer::start().await;
        let host = "127.0.0.1".to_owned();
        let authority = HeaderValue::from_static("h");
        let endpoint =
            Endpoint { host, port: server.port, authority, tls: Some(server.client_tls()), authorization: None };
        let request = Request::put("/").header("host", "h").body(Full::default()).unwrap();
        let mut connection = Connection::open(&endpoint).await.unwrap();
        assert_eq!(connection.exchange(request).await.err(), Some(ExchangeError::CertificateRejected));
    }
}
