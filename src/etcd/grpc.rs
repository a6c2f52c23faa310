//! The gRPC transport: admits a request, and passes its messages to the handler of its method.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Buf, BufMut, Bytes};
use futures::{StreamExt, TryStreamExt, future, stream};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use tonic::codec::{DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder};
use tonic::{Code, Status, Streaming};

use super::call::Call;
use super::error::Error;
use super::methods::{Handler, Messages, Method};
use crate::audit::Record;
use crate::service::{Credentials, Service};

const GRPC: &str = "application/grpc";

/// etcd's limit for a message on the wire.
const MESSAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// etcd's API as the listener sees it.
#[derive(Clone)]
pub(crate) struct FrontEnd {
    service: Arc<Service>,
}

impl FrontEnd {
    pub(crate) fn new(service: Arc<Service>) -> Self {
        Self { service }
    }

    /// Whether a request is for this front end.
    pub(crate) fn accepts(request: &Request) -> bool {
        request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()))
    }

    /// Serves a request from `ip`.
    pub(crate) async fn serve(self, request: Request, ip: IpAddr) -> Response {
        match self.handle(request, ip).await {
            Ok(messages) => {
                let messages = messages.map_err(Status::from);
                let body = EncodeBody::new_server(Encoded, messages, None, Default::default(), None);
                let mut response = Response::new(Body::new(body));
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
                response
            }
            Err(error) => Status::from(error).into_http(),
        }
    }

    async fn handle(self, request: Request, ip: IpAddr) -> Result<Messages<Bytes>, Error> {
        let (head, body) = request.into_parts();
        let unknown = || Error::new(Code::Unimplemented, format!("unknown method {}", head.uri.path()));
        let method = Method::find(head.uri.path()).ok_or_else(unknown)?;
        let record = || Record { request: method.path.to_owned(), client: Some(ip), ..Record::default() };
        let (mut caller, _audit) = self.service.begin(Some(method.kind), Some(ip), record);
        let token = head.headers.get("token").and_then(|token| token.to_str().ok());
        let credentials = token.map_or(Credentials::Nothing, |token| Credentials::Token(token.to_owned()));
        let deadline = self.service.deadline(None);
        let _permit = self.service.admit(method.kind, &mut caller, credentials, deadline).await?;
        let call = Arc::new(Call { service: self.service, caller, deadline });
        let mut requests = Streaming::new_request(Encoded, body, None, Some(MESSAGE_BYTES_MAX));
        match &method.handler {
            Handler::Unary(handler) => {
                let request =
                    requests.message().await?.ok_or(Error::fixed(Code::Internal, "the request is missing"))?;
                Ok(stream::once(future::ok(handler(call, request).await?)).boxed())
            }
            Handler::Stream(handler) => handler(call, requests.map_err(Error::from).boxed()).await,
        }
    }
}

/// The codec for messages that handlers decode and encode themselves.
struct Encoded;

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}
