//! The gRPC calls that most tests of this program need.

use bytes::Bytes;
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

pub(crate) fn connect(url: &str) -> Client {
    Client::new(Endpoint::from_shared(url.to_owned()).unwrap().connect_lazy())
}

pub(crate) fn with_token(client: &Client, token: &str) -> Client {
    let mut client = client.clone();
    client.metadata.insert("token", token.parse().unwrap());
    client
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) async fn put(client: &Client, key: &str, value: &str) -> Result<PutResponse, Status> {
    let request = PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() };
    client.unary("/etcdserverpb.KV/Put", request).await
}

pub(crate) async fn get(client: &Client, key: &str) -> Result<RangeResponse, Status> {
    client.unary("/etcdserverpb.KV/Range", RangeRequest { key: bytes(key), ..RangeRequest::default() }).await
}

#[track_caller]
pub(crate) fn assert_error<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, message));
}
