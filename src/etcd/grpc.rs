//! gRPC over HTTP/2: the frames and the status of a response.
//!
//! Small messages that are ready together share one data frame. Only the start of a large message is copied, so it
//! stays counted against the memory for responses until the socket has taken it.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tonic::Code;

use super::dispatch::{CallRequest, Dispatcher, Reply};
use super::error::Error;
use super::framing::PREFIX_BYTES;
use super::methods::Messages;
use super::reader::Protocol;
use super::table;
use crate::net::ClientConnection;
use crate::service::polling_ahead;

pub(super) const CONTENT: &str = "application/grpc";

/// Messages are copied into one frame while it stays within this size.
const BATCH_BYTES_MAX: usize = 16 * 1024;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");

/// The ASCII characters that `grpc-message` escapes. All non-ASCII bytes are escaped too.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

pub(super) async fn serve(dispatcher: Dispatcher, request: CallRequest, client: ClientConnection) -> Response {
    let Some(method) = table::find(request.head.uri.path()) else {
        return error_response(&dispatcher.reject(None, unknown_method(request.head.uri.path())));
    };
    let body = match dispatcher.call(method, Protocol::Grpc, request, client).await {
        Ok(Reply::Unary(message)) => ResponseBody { next: Some(message), ..ResponseBody::default() },
        Ok(Reply::Stream(messages)) => ResponseBody { messages: Some(messages), ..ResponseBody::default() },
        Err(error) => return error_response(&error),
    };
    response(Body::new(body))
}

fn unknown_method(path: &str) -> Error {
    let (service, name) = path.trim_start_matches('/').rsplit_once('/').unwrap_or((path, ""));
    let is_known = table::all().iter().any(|method| method.service() == service);
    let method = if is_known { format!("method {name:.128} for ") } else { String::new() };
    Error::new(Code::Unimplemented, format!("unknown {method}service {service:.128}"))
}

fn response(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static(CONTENT) });
    response
}

/// A response without messages has its status in the headers.
pub(super) fn error_response(error: &Error) -> Response {
    let mut response = response(Body::empty());
    set_status(response.headers_mut(), Some(error));
    if error.code == Code::Unimplemented {
        response.headers_mut().insert(ACCEPT_ENCODING, const { HeaderValue::from_static("identity,gzip") });
    }
    response
}

fn set_status(headers: &mut HeaderMap, error: Option<&Error>) {
    let Some(error) = error else {
        headers.insert(STATUS, const { HeaderValue::from_static("0") });
        return;
    };
    headers.insert(STATUS, HeaderValue::from(error.code as i32));
    // HTTP/2 allows no space at either end of a value.
    if let Ok(message) = HeaderValue::try_from(utf8_percent_encode(error.message.trim(), ESCAPED).to_string()) {
        headers.insert(MESSAGE, message);
    }
}

/// Messages, then trailers with the status.
#[derive(Default)]
struct ResponseBody {
    /// The rest of a large message.
    payload: Option<Bytes>,
    /// A message that did not fit into the previous frame. It is sent after `payload`.
    next: Option<Bytes>,
    /// The remaining messages; `None` once their stream has ended.
    messages: Option<Messages<Bytes>>,
    error: Option<Error>,
    has_ended: bool,
}

impl ResponseBody {
    /// The next message, if one is ready.
    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        if self.next.is_some() {
            return self.next.take();
        }
        match self.messages.as_mut()?.poll_next_unpin(cx) {
            Poll::Pending => return None,
            Poll::Ready(Some(Ok(message))) if u32::try_from(message.len()).is_ok() => return Some(message),
            Poll::Ready(Some(Ok(_))) => self.error = Some(Error::fixed(Code::Internal, "grpc: message too large")),
            Poll::Ready(Some(Err(error))) => self.error = Some(error),
            Poll::Ready(None) => {}
        }
        self.messages = None;
        None
    }

    fn next_data(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        if self.payload.is_some() {
            return self.payload.take();
        }
        let mut batch = Vec::new();
        // Once `batch` holds data, further polls are speculative (`polling_ahead`): if the client does not read that
        // frame, this body is never polled again.
        while let Some(message) =
            if batch.is_empty() { self.next_message(cx) } else { polling_ahead(|| self.next_message(cx)) }
        {
            let fits = batch.len() + PREFIX_BYTES + message.len() <= BATCH_BYTES_MAX;
            if !fits && !batch.is_empty() {
                self.next = Some(message);
                break;
            }
            let copied = message.len().min(BATCH_BYTES_MAX);
            batch.reserve(PREFIX_BYTES + copied);
            batch.push(0);
            batch.extend_from_slice(&(message.len() as u32).to_be_bytes());
            batch.extend_from_slice(&message[..copied]);
            if !fits {
                // The start of the message was copied to make this frame large, because the listener detects a stalled
                // client only on large frames. The rest is sent without a copy.
                self.payload = (copied < message.len()).then(|| message.slice(copied..));
                break;
            }
        }
        (!batch.is_empty()).then(|| batch.into())
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        if let Some(data) = self.next_data(cx) {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        if std::mem::replace(&mut self.has_ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(2);
        set_status(&mut trailers, self.error.as_ref());
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
