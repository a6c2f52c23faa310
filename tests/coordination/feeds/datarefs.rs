//! A feed event's `dataref` URL, which replaces a large value: it names a live member, and returns only that value.

use serde_json::json;

use super::{add, received, receiver};
use crate::coordination::syncs::{newest_level, until};
use crate::http::{Http, refused};
use crate::support;

async fn compact_all(http: &Http) {
    http.put("other", "1").await;
    let body = json!({ "revision": http.revision().await }).to_string();
    assert_eq!(http.send("POST", "/v1/compact", &[], body).await.status(), 200);
}

#[apply(current_thread_test!)]
async fn a_dataref_of_a_compacted_revision_returns_only_the_value_written_there() {
    let node = support::single_node().await;
    newest_level(&node).await;
    let http = Http::new(&node.url);
    http.put("k", "old").await;
    let written = http.revision().await;
    // As after a restore to a point before the event: the key has an older value than the one at the next revision.
    http.put("other", "1").await;
    compact_all(&http).await;
    let path = |revision: u64| format!("/v1/kv/k?revision={revision}&dataref=value");
    http.refused(&refused("GET", &path(written + 1), 410, "revision_compacted")).await;

    http.put("k", "new").await;
    assert_eq!(http.get(&path(written)).await.text().await.unwrap(), "old", "the history still has it");
    compact_all(&http).await;
    http.refused(&refused("GET", &path(written), 410, "revision_compacted")).await;
}

#[apply(concurrent_test!)]
async fn a_dataref_does_not_name_a_member_that_is_down() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let (receiver, value) = (receiver(), "x".repeat(600_000));
    let http = Http::new(&cluster.nodes[leader].url);
    newest_level(&cluster.nodes[leader]).await;
    http.put("k", value.clone()).await;
    let first_url = cluster.nodes[leader].node.client_urls().remove(0);
    let first = cluster.nodes.iter().position(|node| node.url == first_url).unwrap();
    cluster.stop(first).await;
    let http = Http::new(&cluster.nodes[(first + 1) % 3].url);
    http.put("other", "1").await;
    add(&http, "/v1/syncs/hook", json!({ "sink": receiver.url, "data": [{ "from": "k" }] })).await;
    let listed = async || received(&receiver).iter().find_map(|event| event["dataref"].as_str().map(str::to_owned));
    let dataref = until("the key is listed", listed).await;
    assert!(http.client.get(dataref).send().await.unwrap().text().await.unwrap() == value);
}
