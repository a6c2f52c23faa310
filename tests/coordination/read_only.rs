//! Transactions that only read: served without a log entry, and authorized like any other.

use quorate::internals::state::Level;
use serde_json::{Value, json};

use crate::coordination::syncs::until;
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support;

/// How many commands the node has applied.
async fn commands(http: &Http) -> u64 {
    let metrics = http.send("GET", "/metrics", &[], "").await.text().await.unwrap();
    metrics.lines().find_map(|line| line.strip_prefix("quorate_apply_commands_total ")).unwrap().parse().unwrap()
}

#[apply(current_thread_test!)]
async fn a_read_only_transaction_writes_no_log_entry_unless_it_has_an_idempotency_key() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let large = "\0".repeat(100_000);
    http.put("a/1", "small").await;
    http.put("a/2", large.clone()).await;
    let point = json!({"success": [{"get": {"key": "a/1"}}]});
    let ranges = json!({
        "compare": [{"prefix": "a/", "target": "version", "op": "==", "value": 1}],
        "success": [{"txn": {"success": [{"get": {"prefix": "a/", "revision": 1}}]}}, {"get": {"prefix": "a/", "revision": 2}}],
    });
    // A new cluster raises its format level by itself, and that is a command too.
    until("the newest level", async || (node.node.format_levels().level == Level::NEWEST).then_some(())).await;
    http.txn(ranges.clone()).await;
    let before = commands(&http).await;
    assert_eq!(http.txn(point.clone()).await.revision, 2);
    let reply: Value = http.send("POST", "/v1/txn", &[], ranges.to_string()).await.json().await.unwrap();
    assert_eq!(reply["succeeded"], true);
    assert_eq!(reply["responses"][1]["get"]["items"][1]["value"], large);
    assert_eq!(commands(&http).await, before);

    let named = http.send("POST", "/v1/txn", &[("idempotency-key", "once")], point.to_string()).await;
    assert_eq!(named.status(), 200);
    assert_eq!(commands(&http).await, before + 1);
    assert_eq!(http.send("GET", "/v1/outcomes/once", &[], "").await.status(), 200);

    // A read at a past revision is part of the logged command, so the stored response includes its result.
    let past = json!({"success": [{"put": {"key": "a/1", "value": "new"}}, {"get": {"prefix": "a/", "revision": 1}}]});
    for _attempt in 0..2 {
        let reply = http.send("POST", "/v1/txn", &[("idempotency-key", "past")], past.to_string()).await;
        let reply: Value = reply.json().await.unwrap();
        assert_eq!(
            (&reply["revision"], &reply["responses"][1]["get"]["items"][0]["value"]),
            (&json!(3), &json!("small"))
        );
    }
    let stored = http.send("GET", "/v1/outcomes/past", &[], "").await.text().await.unwrap();
    assert!(stored.contains("small"), "{stored}");

    let record = http.send("GET", "/v1/kv/a/2", &[("accept", "application/json")], "").await;
    assert!(record.headers().contains_key("etag"));
    assert_eq!(record.json::<Value>().await.unwrap()["value"], large);
}

#[apply(current_thread_test!)]
async fn a_read_only_transaction_needs_permission_for_every_branch_and_revision() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{"right": "read", "prefix": "a/"}])).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/b/1", json!("secret")).await.0, 201);
    let past = |prefix: &str| json!({"get": {"prefix": prefix, "revision": 1}});
    for (txn, status) in [
        (json!({"success": [{"get": {"prefix": "a/"}}, past("a/"), past("a/")]}), 200),
        (json!({"success": [{"get": {"key": "b/1"}}]}), 403),
        (json!({"failure": [{"get": {"prefix": "b/"}}]}), 403),
        (json!({"compare": [{"prefix": "b/", "target": "version", "op": "==", "value": 1}]}), 403),
        (json!({"success": [past("a/"), past("b/")]}), 403),
    ] {
        assert_eq!(ask(&http, &ada, "POST", "/v1/txn", txn.clone()).await.0, status, "{txn}");
    }
}
