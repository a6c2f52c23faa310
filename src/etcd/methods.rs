//! [`Method`]: one method of etcd's API, with its handler.
//!
//! Handlers take and return encoded messages here, so each transport is compiled once.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use prost::Message;

use super::call::Call;
use super::error::Error;
use crate::host;
use crate::net::WhenWoken;
use crate::service::{RequestKind, ServiceError};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
pub(super) const LEASE_LIST: &str = "/etcdserverpb.Lease/LeaseLeases";

/// A larger response is encoded on a blocking thread. Hundreds of megabytes would delay Raft's heartbeats.
const INLINE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A stream of requests or responses. An error ends it.
pub(super) type Messages<M> = BoxStream<'static, Result<M, Error>>;

type HandlerFuture<T> = BoxFuture<'static, Result<T, Error>>;
pub(super) type UnaryHandler = dyn Fn(Arc<Call>, Bytes) -> HandlerFuture<Bytes> + Send + Sync;
type StreamHandler = dyn Fn(Arc<Call>, Messages<Bytes>) -> HandlerFuture<Messages<Bytes>> + Send + Sync;

pub(super) enum Handler {
    Unary(Box<UnaryHandler>),
    Stream(Box<StreamHandler>),
}

/// One method of etcd's API.
pub(super) struct Method {
    /// Such as `/etcdserverpb.KV/Range`.
    pub(super) path: &'static str,
    /// Its paths in the JSON gateway, such as `/v3/kv/range`.
    pub(super) gateway: &'static [&'static str],
    pub(super) kind: RequestKind,
    pub(super) handler: Handler,
    /// See [`Self::waiting`].
    pub(super) is_waiting: bool,
    /// Its position in the table of all methods.
    pub(super) index: usize,
}

impl Method {
    /// A method with one request and one response.
    pub(super) fn unary<Q, R, F>(
        path: &'static str,
        gateway: &'static [&'static str],
        kind: RequestKind,
        handler: impl Fn(Arc<Call>, Q) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Error>> + Send + 'static,
    {
        let handler = Handler::Unary(Box::new(move |call, request| {
            // The handler's future is created inside the box, so that it is not copied there.
            Box::pin(async move {
                let request = decode(request)?;
                let response = handler(Arc::clone(&call), request).await?;
                encode_response(call, response).await
            })
        }));
        Self { path, gateway, kind, handler, is_waiting: false, index: 0 }
    }

    /// A method with a stream of responses, which the handler [`encode`]s, so that watches can share encoded events.
    /// A method with one request gets a stream of one.
    pub(super) fn stream<Q, F>(
        path: &'static str,
        gateway: &'static [&'static str],
        kind: RequestKind,
        handler: fn(Arc<Call>, Messages<Q>) -> F,
    ) -> Self
    where
        Q: Message + Default + 'static,
        F: Future<Output = Result<Messages<Bytes>, Error>> + Send + 'static,
    {
        let handler = Handler::Stream(Box::new(move |call, requests| {
            handler(call, WhenWoken::new(requests.and_then(|request| future::ready(decode(request)))).boxed()).boxed()
        }));
        Self { path, gateway, kind, handler, is_waiting: false, index: 0 }
    }

    /// Marks a unary method that waits for other clients, such as `Lock`. Only the client's own deadline applies, and
    /// the call does not count among the requests in flight.
    pub(super) fn waiting(self) -> Self {
        Self { is_waiting: true, ..self }
    }

    /// Whether a call can be idle indefinitely.
    pub(super) const fn can_stay_open(&self) -> bool {
        self.is_waiting || matches!(self.handler, Handler::Stream(_))
    }

    /// Whether it reads data, and changes nothing.
    pub(super) fn is_read(&self) -> bool {
        READS.contains(&self.path) || self.path == RANGE_STREAM
    }

    /// Whether a call waits out a short outage. Clients open a failed watch or keepalive stream again by themselves.
    pub(super) fn waits_for_leader(&self) -> bool {
        matches!(self.handler, Handler::Unary(_)) || self.is_read()
    }

    /// Such as `etcdserverpb.KV/Range`.
    pub(super) fn name(&self) -> &'static str {
        &self.path[1..]
    }

    /// Such as `etcdserverpb.KV`.
    pub(super) fn service(&self) -> &'static str {
        self.name().split_once('/').unwrap_or_default().0
    }
}

/// The data methods whose handlers change nothing, so that they can run again when their response lacked memory.
const READS: [&str; 4] = [RANGE, LEASE_LIST, "/etcdserverpb.Lease/LeaseTimeToLive", "/v3electionpb.Election/Leader"];

/// Encodes a response once its memory is reserved. Probes and operators do not wait for memory.
async fn encode_response<R: Message + 'static>(call: Arc<Call>, response: R) -> Result<Bytes, Error> {
    let size = response.encoded_len();
    let budget = call.budget.clone();
    let needed = budget.with_encoding(size);
    match call.kind {
        _ if needed == 0 => {}
        RequestKind::AdminRead | RequestKind::AccountRead => budget.require(needed)?,
        RequestKind::Data if READS.contains(&call.path) => budget.require(needed)?,
        RequestKind::Data => budget.hold_after_write(needed, call.deadline).await.map_err(ServiceError::Write)?,
        _ => {}
    }
    let encode = move || {
        let mut bytes = Vec::with_capacity(size);
        response.encode_raw(&mut bytes);
        drop(response);
        budget.answer(bytes)
    };
    if size <= INLINE_BYTES_MAX {
        return Ok(encode());
    }
    let failed = |error| Error::new(tonic::Code::Internal, format!("quorate: can't encode the response: {error}"));
    host::spawn_blocking(encode).await.map_err(failed)
}

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<Q: Message + Default>(bytes: Bytes) -> Result<Q, Error> {
    Q::decode(bytes)
        .map_err(|error| Error::new(tonic::Code::Internal, format!("grpc: error unmarshalling request: {error}")))
}
