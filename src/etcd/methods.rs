//! The table of etcd's methods. Handlers take and return encoded messages here, so each transport is compiled once.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use prost::Message;

use super::call::Call;
use super::error::Error;
use super::{auth, cluster, election, kv, lease, lock, maintenance, watch};
use crate::service::RequestKind;

/// A stream of requests or responses. An error ends it.
pub(super) type Messages<M> = BoxStream<'static, Result<M, Error>>;

type Answer<T> = BoxFuture<'static, Result<T, Error>>;
type UnaryHandler = dyn Fn(Arc<Call>, Bytes) -> Answer<Bytes> + Send + Sync;
type StreamHandler = dyn Fn(Arc<Call>, Messages<Bytes>) -> Answer<Messages<Bytes>> + Send + Sync;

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
}

impl Method {
    /// A method with one request and one response.
    pub(super) fn unary<Q, R, F>(
        path: &'static str,
        gateway: &'static [&'static str],
        kind: RequestKind,
        handler: fn(Arc<Call>, Q) -> F,
    ) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Error>> + Send + 'static,
    {
        let handler = Handler::Unary(Box::new(move |call, request| match decode(request) {
            Ok(request) => handler(call, request).map_ok(|response| encode(&response)).boxed(),
            Err(error) => future::err(error).boxed(),
        }));
        Self { path, gateway, kind, handler }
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
            handler(call, requests.and_then(|request| future::ready(decode(request))).boxed()).boxed()
        }));
        Self { path, gateway, kind, handler }
    }

    /// The method with this gRPC path.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        static BY_PATH: LazyLock<HashMap<&str, &Method>> =
            LazyLock::new(|| METHODS.iter().map(|method| (method.path, method)).collect());
        BY_PATH.get(path).copied()
    }
}

static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| {
    let services = [
        kv::methods(),
        watch::methods(),
        lease::methods(),
        lock::methods(),
        election::methods(),
        auth::methods(),
        cluster::methods(),
        maintenance::methods(),
    ];
    services.into_iter().flatten().collect()
});

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<Q: Message + Default>(bytes: Bytes) -> Result<Q, Error> {
    Q::decode(bytes)
        .map_err(|error| Error::new(tonic::Code::Internal, format!("grpc: error unmarshalling request: {error}")))
}
