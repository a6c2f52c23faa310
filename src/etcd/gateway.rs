//! etcd's JSON gateway under `/v3/`, with `/version`.
//!
//! It calls the same handlers as gRPC. A stream is sent as one line of JSON for each message. Each line is one HTTP
//! chunk, because some clients parse chunks and not lines. Its memory is reserved first. A unary response is converted
//! part by part as the client reads it, so it takes no memory beside its message.

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tonic::Code;

use super::dispatch::{Dispatcher, Reply};
use super::error::Error;
use super::json_writer::{JsonWriter, load_descriptors};
use super::methods::{Messages, Method};
use super::reader::Protocol;
use super::{VERSION, json, table};
use crate::net::ClientConnection;

const VERSION_PATH: &str = "/version";

const V2_PREFIX: &str = "/v2/";

/// JSON is written in parts of this size. Other tasks run between two parts.
const PART_BYTES: usize = 32 * 1024;

/// How far a part may exceed [`PART_BYTES`].
const PART_EXCESS_BYTES: usize = 8 * 1024;

const LINE_START: &[u8] = b"{\"result\":";
const LINE_END: &[u8] = b"}\n";

/// The path after `/v3/`. Older clients use `/v3beta/`.
fn strip_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

pub(super) fn accepts(path: &str) -> bool {
    is_probe(path) || strip_version(path).is_some() || path.starts_with(V2_PREFIX)
}

pub(super) fn is_probe(path: &str) -> bool {
    path == VERSION_PATH
}

pub(super) fn find_method(path: &str) -> Option<&'static Method> {
    table::find_in_gateway(strip_version(path)?)
}

pub(super) async fn serve(dispatcher: &Dispatcher, request: Request, client: ClientConnection) -> Response {
    let path = request.uri().path();
    if is_probe(path) {
        return match *request.method() {
            http::Method::GET | http::Method::HEAD => version(),
            _ => method_not_allowed(dispatcher, "GET, HEAD"),
        };
    }
    if path.starts_with(V2_PREFIX) {
        return v2_not_served();
    }
    if dispatcher.service().etcd_config().without_gateway {
        let message = "quorate: the JSON gateway is disabled on this member; use gRPC";
        return error_response(&dispatcher.reject(None, Error::fixed(Code::NotFound, message)));
    }
    let Some(method) = find_method(path) else {
        return error_response(&dispatcher.reject(None, Error::fixed(Code::NotFound, "Not Found")));
    };
    if request.method() != http::Method::POST {
        return method_not_allowed(dispatcher, "POST");
    }
    call(dispatcher, method, request, client).await.unwrap_or_else(|error| error_response(&error))
}

async fn call(
    dispatcher: &Dispatcher,
    method: &'static Method,
    request: Request,
    client: ClientConnection,
) -> Result<Response, Error> {
    load_descriptors().await;
    let output = json::descriptor(method.path)?.output();
    let body = match dispatcher.call(method, Protocol::Gateway, request.into(), client).await? {
        Reply::Unary(message) => parts(JsonWriter::new(&output, message)?)?,
        Reply::Stream(messages) => lines(dispatcher.clone(), output, messages),
    };
    Ok(response(StatusCode::OK, body))
}

/// The body of a unary response. It keeps the message, and so its memory stays counted, until the last part is written.
fn parts(mut writer: JsonWriter) -> Result<Body, Error> {
    let mut first = Vec::new();
    writer.write(&mut first, PART_BYTES)?;
    if writer.is_done() {
        return Ok(first.into());
    }
    let rest = stream::try_unfold(Some(writer), |writer| async move {
        let Some(mut writer) = writer else { return Ok(None) };
        tokio::task::yield_now().await;
        let mut part = Vec::with_capacity(PART_BYTES + PART_EXCESS_BYTES);
        writer.write(&mut part, PART_BYTES).map_err(|error| std::io::Error::other(error.message))?;
        Ok::<_, std::io::Error>(Some((part, (!writer.is_done()).then_some(writer))))
    });
    Ok(Body::from_stream(stream::iter([Ok(first)]).chain(rest)))
}

/// A message of a stream as a line. A large one is converted twice: to learn its size, and into the memory reserved for
/// it.
async fn line(dispatcher: &Dispatcher, mut writer: JsonWriter) -> Result<Bytes, Error> {
    let mut line = LINE_START.to_vec();
    writer.write(&mut line, PART_BYTES)?;
    let mut size = line.len() + LINE_END.len();
    let mut measuring = writer.clone();
    let mut part = Vec::new();
    while !measuring.is_done() {
        tokio::task::yield_now().await;
        part.clear();
        measuring.write(&mut part, PART_BYTES)?;
        size += part.len();
    }
    drop(part);
    let memory = dispatcher.service().admission().reserve_gateway_line(size).await;
    line.reserve_exact(size - line.len());
    while !writer.is_done() {
        tokio::task::yield_now().await;
        writer.write(&mut line, PART_BYTES)?;
    }
    line.extend_from_slice(LINE_END);
    Ok(memory.answer(line))
}

/// The body of a streamed response. An error is its last line.
fn lines(dispatcher: Dispatcher, output: MessageDescriptor, messages: Messages<Bytes>) -> Body {
    Body::from_stream(stream::unfold(Some((dispatcher, output, messages)), |state| async move {
        let (dispatcher, output, mut messages) = state?;
        let line = match messages.next().await?.and_then(|message| JsonWriter::new(&output, message)) {
            Ok(writer) => line(&dispatcher, writer).await,
            Err(error) => Err(error),
        };
        Some(match line {
            Ok(line) => (Ok::<_, !>(line), Some((dispatcher, output, messages))),
            Err(error) => (Ok(format!("{}\n", stream_error(&error)).into()), None),
        })
    }))
}

/// Has the fields of etcd 3.5 and the `code` of etcd 3.6.
fn stream_error(error: &Error) -> Value {
    let code = error.code as i32;
    let status = error.http_status();
    json!({"error": {
        "grpc_code": code, "code": code, "message": error.message,
        "http_code": status.as_u16(), "http_status": status.canonical_reason(),
    }})
}

fn response(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The response of an etcd without the v2 API. A client of that API would take a 404 with JSON for a missing key.
fn v2_not_served() -> Response {
    let mut response = response(StatusCode::NOT_FOUND, "404 page not found\n");
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(super) fn error_response(error: &Error) -> Response {
    let body = json!({"error": error.message, "message": error.message, "code": error.code as i32});
    response(error.http_status(), body.to_string())
}

fn method_not_allowed(dispatcher: &Dispatcher, allowed: &'static str) -> Response {
    let mut response =
        error_response(&dispatcher.reject(None, Error::fixed(Code::Unimplemented, "Method Not Allowed")));
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

fn version() -> Response {
    response(StatusCode::OK, format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}","storage":"{VERSION}"}}"#))
}
