//! One sequence of revisions for both protocols, and the first revision, which has no change.

use std::time::Duration;

use quorate::internals::clock;
use quorate::internals::state::Level;

use super::*;
use crate::support::{PATIENCE, single_node_restarted_after};

#[apply(one_worker_test!)]
async fn an_empty_store_is_at_revision_1_on_every_member_and_http_shares_the_revisions() {
    let cluster = cluster(3).await;
    let clients: Vec<_> = cluster.nodes.iter().map(|node| connect(&node.url)).collect();
    let first = RangeRequest { serializable: true, ..between("a", "") };
    for response in futures::future::join_all(clients.iter().map(|client| range(client, first.clone()))).await {
        assert_eq!(revision(response.unwrap().header), 1);
    }
    let http = Http::new(&cluster.nodes[0].url);
    assert_eq!(revision(put(&clients[1], "a", "etcd").await.unwrap().header), 2);
    http.put("b", "http").await;
    let listed = http.list("").await;
    assert_eq!(listed.items.iter().map(|record| record.mod_revision).collect::<Vec<_>>(), [2, 3]);
    let read = get(&clients[2], "b").await.unwrap();
    assert_eq!((revision(read.header), read.kvs[0].mod_revision, &read.kvs[0].value[..]), (3, 3, &b"http"[..]));
}

#[apply(one_worker_test!)]
async fn a_store_first_written_over_http_keeps_its_revision_numbering() {
    let (node, client) = start().await;
    let http = Http::new(&node.url);
    node.node.raise_level(Level::NEWEST, clock::now() + PATIENCE).await.unwrap();
    assert_eq!(http.txn(json!({})).await.revision, 0);
    get(&client, "").await.unwrap_err();
    http.put("a", "1").await;
    assert_eq!(get(&client, "a").await.unwrap().kvs[0].mod_revision, 1);
    assert_eq!(revision(put(&client, "a", "2").await.unwrap().header), 2);
}

#[apply(one_worker_test!)]
async fn the_first_revision_survives_a_snapshot_and_a_restart() {
    let node = single_node_restarted_after(async |node| {
        get(&connect(&node.url), "a").await.unwrap();
        // The node reads the file back and verifies it.
        node.node.snapshot(clock::now() + PATIENCE).await.unwrap();
    })
    .await;
    assert_eq!(node.node.revision().get(), 1);
    assert_eq!(revision(put(&connect(&node.url), "a", "").await.unwrap().header), 2);
}

#[apply(one_worker_test!)]
async fn compacting_the_same_revision_again_fails_even_after_a_restart() {
    let node = single_node_restarted_after(async |node| {
        let client = connect(&node.url);
        put(&client, "a", "").await.unwrap();
        compact(&client, 2).await.unwrap();
    })
    .await;
    let client = connect(&node.url);
    assert_error(compact(&client, 2).await, Code::OutOfRange, COMPACTED);
    assert_eq!(get(&client, "a").await.unwrap().kvs[0].mod_revision, 2);
}

#[apply(one_worker_test!)]
async fn an_http_watch_opened_on_an_empty_store_gets_the_first_grpc_put_at_revision_2() {
    let (node, client) = start().await;
    let mut watch = Http::new(&node.url).get("/v1/watch?prefix=&from_revision=1").await;
    assert_eq!(watch.status(), 200);
    put(&client, "watched", "").await.unwrap();
    let mut text = String::new();
    while !text.contains("\"mod_revision\":2") {
        let chunk = tokio::time::timeout(PATIENCE, watch.chunk()).await.unwrap().unwrap().unwrap();
        text += std::str::from_utf8(&chunk).unwrap();
    }
}

#[apply(one_worker_test!)]
async fn a_mirror_follows_a_source_from_its_first_revision_and_is_read_only() {
    let ((source_node, source), (mirror_node, mirror)) = tokio::join!(start(), start());
    get(&source, "a").await.unwrap();
    get(&mirror, "a").await.unwrap();
    let declaration = json!({"source": [source_node.url], "data": [{"from": "m/", "into": "m/"}]});
    admin(&Http::new(&mirror_node.url), "", "PUT", "/v1/syncs/copy", declaration).await;
    let deadline = clock::now() + PATIENCE;
    let wait_until = async |holds: &dyn Fn() -> bool| {
        while !holds() {
            assert!(clock::now() < deadline, "the mirror does not follow its source");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let source_revision = || mirror_node.node.mirrors().get("copy").map(|mirror| mirror.progress.revision.get());
    wait_until(&|| source_revision() == Some(1)).await;
    put(&source, "m/a", "1").await.unwrap();
    wait_until(&|| mirror_node.node.revision().get() == 2).await;
    for refused in [put(&mirror, "m/a", "2").await.map(drop), delete(&mirror, delete_of("m/a", "")).await.map(drop)] {
        let status = refused.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    }
    assert_eq!(get(&mirror, "m/a").await.unwrap().kvs[0].value, "1");
    put(&mirror, "own", "").await.unwrap();
}
