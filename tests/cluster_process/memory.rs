//! `--memory` reaches a running node, and its minimum has capacity for the largest request.

use serde_json::{Value, json};

use crate::process::{Cluster, PATIENCE, Settings, http};

#[apply(concurrent_test!)]
async fn the_smallest_memory_budget_serves_the_largest_transaction() {
    let cluster = Cluster::start(&Settings::flags(&["--memory=256MiB", "--value-cache-bytes=2MiB"])).await;
    let (node, client) = (&cluster.nodes[cluster.follower().await], http());
    let get = async |path| client.get(node.url(path)).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    let settings = serde_json::from_str::<Value>(&get("/v1/settings").await).unwrap().to_string();
    for expected in [r#""memory":"256MiB""#, r#""state_cache_bytes":"24MiB""#, r#""value_cache_bytes":"2MiB""#] {
        assert!(settings.contains(expected), "{settings}");
    }

    let value = "x".repeat(quorate::types::limits::TXN_BYTES_MAX / 2 - 1);
    let puts = ["a", "b"].map(|key| json!({ "put": { "key": key, "value": value } }));
    let body = json!({ "success": puts }).to_string();
    let write = async {
        loop {
            let request = client.post(node.url("/v1/txn")).header("content-type", "application/json");
            let status = request.body(body.clone()).timeout(PATIENCE).send().await.unwrap().status().as_u16();
            // A busy machine may have an election.
            if ![503, 504].contains(&status) {
                return status;
            }
        }
    };
    assert_eq!(tokio::time::timeout(PATIENCE, write).await, Ok(200));
    assert!(get("/v1/kv/b").await == value);
}
