//! `RangeStream`: its chunks, its revision, and what ends it.

use futures::{TryStreamExt, stream};
use prost::Message;
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::{
    CompactionRequest, RangeRequest, RangeResponse, RangeStreamResponse,
};
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use crate::etcd_api::client::{assert_error, bytes, connect, put, with_token};
use crate::etcd_api::transport::eventually;
use crate::etcd_api::watch::{add_user, enable_auth, set_role};
use crate::http::Http;
use crate::support;

/// All keys under `name/`.
pub(crate) fn under(name: &str) -> RangeRequest {
    RangeRequest { key: bytes(&format!("{name}/")), range_end: bytes(&format!("{name}0")), ..RangeRequest::default() }
}

async fn open(client: &Client, range: RangeRequest) -> Result<Streaming<RangeStreamResponse>, Status> {
    client.stream("/etcdserverpb.KV/RangeStream", stream::iter([range])).await
}

async fn rest(stream: Streaming<RangeStreamResponse>) -> Result<Vec<RangeResponse>, Status> {
    stream.map_ok(|chunk| chunk.range_response.unwrap()).try_collect().await
}

pub(crate) async fn chunks(client: &Client, range: RangeRequest) -> Result<Vec<RangeResponse>, Status> {
    rest(open(client, range).await?).await
}

fn merged(chunks: &[RangeResponse]) -> RangeResponse {
    assert!(chunks.iter().rev().skip(1).all(|chunk| chunk.header.is_none() && chunk.count == 0 && !chunk.more));
    RangeResponse::decode(&chunks.iter().map(Message::encode_to_vec).collect::<Vec<_>>().concat()[..]).unwrap()
}

async fn range(client: &Client, range: RangeRequest) -> Result<RangeResponse, Status> {
    client.unary("/etcdserverpb.KV/Range", range).await
}

#[apply(one_worker_test!)]
async fn the_chunks_of_a_range_stream_merge_into_the_response_of_range() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    for (number, size) in [1, 300_000, 0, 1_000_000, 200_000, 200_000, 1].into_iter().enumerate() {
        put(&client, &format!("p/{number}"), &"x".repeat(size)).await.unwrap();
    }
    assert_eq!(chunks(&client, under("p")).await.unwrap().len(), 4);
    let limited = [-1, 1, 2, 7, 8, 3].map(|limit| RangeRequest { limit, ..under("p") });
    let others = [
        RangeRequest { key: bytes("p/2\0"), limit: 1, ..under("p") },
        RangeRequest { revision: 5, limit: 3, serializable: true, ..under("p") },
        RangeRequest { revision: 99, ..under("p") },
        RangeRequest { keys_only: true, sort_order: 1, range_end: bytes("\0"), ..under("p") },
        RangeRequest { count_only: true, limit: 1, ..under("p") },
        RangeRequest { range_end: bytes("a"), ..under("p") },
        RangeRequest { key: bytes("p/1"), ..RangeRequest::default() },
        RangeRequest::default(),
        under("none"),
    ];
    for request in limited.into_iter().chain(others) {
        let text = |status: Status| (status.code(), status.message().to_owned());
        let streamed = chunks(&client, request.clone()).await.map(|chunks| merged(&chunks)).map_err(text);
        assert!(streamed == range(&client, request.clone()).await.map_err(text), "{request:?}");
    }
    for (request, what) in [
        (RangeRequest { sort_order: 2, ..under("p") }, "custom sort orders"),
        (RangeRequest { min_mod_revision: 3, ..under("p") }, "revision filters"),
    ] {
        let message = format!("RangeStream does not support {what}");
        assert_error(chunks(&client, request).await, Code::Unimplemented, &message);
    }
}

#[apply(one_worker_test!)]
async fn a_paused_range_stream_keeps_its_revision_and_ends_at_a_revocation_or_a_compaction() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let token = enable_auth(&http).await;
    // With this window, the node cannot send ahead.
    let endpoint = Endpoint::from_shared(node.url.clone()).unwrap().initial_stream_window_size(65_535);
    let root = with_token(&Client::new(endpoint.connect_lazy()), &token);
    let ada = with_token(&root, &add_user(&http, &token, "ada", &[("read", "audited/")]).await);
    for number in 0..8 {
        put(&root, &format!("audited/{number}"), &"x".repeat(270_000)).await.unwrap();
    }
    let before = range(&root, under("audited")).await.unwrap();
    let start = async |client: &Client| open(client, under("audited")).await.unwrap();
    let (complete, revoked, compacted) = (start(&ada).await, start(&ada).await, start(&root).await);

    let revision = put(&root, "audited/7", "changed").await.unwrap().header.unwrap().revision;
    assert!(merged(&rest(complete).await.unwrap()) == before);
    eventually("the read is audited", async || {
        let log = http.send("GET", "/v1/audit", &[("authorization", &format!("Bearer {token}"))], "").await;
        let is_read = |line: &str| ["KV/RangeStream", "\"ada\"", "audited/"].iter().all(|part| line.contains(part));
        log.text().await.unwrap().lines().any(is_read)
    })
    .await;
    set_role(&http, &token, "ada", &[("read", "other/")]).await;
    assert_error(rest(revoked).await.map(drop), Code::PermissionDenied, "etcdserver: permission denied");
    root.unary::<_, ()>("/etcdserverpb.KV/Compact", CompactionRequest { revision, physical: false }).await.unwrap();
    let message = "etcdserver: mvcc: required revision has been compacted";
    assert_error(rest(compacted).await.map(drop), Code::OutOfRange, message);
}
