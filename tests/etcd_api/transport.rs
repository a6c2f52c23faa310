//! The gRPC transport: limits, metadata, health and reflection.

use tonic::Code;

use crate::client::connect;
use crate::support;

#[tokio::test]
async fn an_unknown_method_is_unimplemented() {
    let node = support::single_node().await;
    let status = connect(&node.url).unary::<(), ()>("/etcdserverpb.KV/Nothing", ()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}
