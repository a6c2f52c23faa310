//! What a caller may not read appears nowhere: not in status, alarms, metrics or refusals, and not on a node without a
//! quorum.

use std::time::Duration;

use quorate::internals::clock;
use quorate::internals::node::WriteError;
use quorate::internals::state::{Token, UserChange};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support::{self, PATIENCE};

const POLL: Duration = Duration::from_millis(50);

async fn text(http: &Http, bearer: &str, path: &str) -> String {
    let response = http.send("GET", path, &[("authorization", bearer)], "").await;
    assert_eq!(response.status(), 200, "{path}");
    response.text().await.unwrap()
}

#[apply(current_thread_test!)]
async fn monitoring_shows_a_user_no_hash_and_no_quota_of_keys_that_the_user_may_not_read() {
    let (_node, http, root) = node_with_auth().await;
    let writer = user(&http, &root, "writer", json!([{ "right": "write", "prefix": "" }])).await;
    let reader = user(&http, &root, "reader", json!([{ "right": "read", "prefix": "merger/" }])).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/quotas/merger/", json!({ "limit_bytes": 1000 })).await.0, 200);
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/merger/a", json!("x".repeat(987))).await.0, 201);
    let deadline = clock::now() + PATIENCE;
    while !text(&http, &root, "/v1/alarms").await.contains("quota_full") {
        assert!(clock::now() < deadline, "no alarm is raised");
        sleep(POLL).await;
    }
    for path in ["/v1/status", "/v1/alarms", "/metrics"] {
        let hidden = text(&http, &writer, path).await;
        assert!(!hidden.contains("merger") && !hidden.contains("997 B") && hidden.contains("quota_full"), "{hidden}");
        for allowed in [&root, &reader] {
            assert!(text(&http, allowed, path).await.contains("merger/"), "{path}");
        }
    }
    for (caller, hash_chars) in [(&root, 32), (&reader, 0), (&writer, 0)] {
        let (_, status) = ask(&http, caller, "GET", "/v1/status", Value::Null).await;
        assert_eq!(status["state_hash"].as_str().unwrap().len(), hash_chars);
    }
    for (caller, sees_usage) in [(&root, true), (&writer, false)] {
        let (status, refusal) = ask(&http, caller, "PUT", "/v1/kv/merger/b", json!("too much")).await;
        assert_eq!((status, &refusal["code"]), (507, &json!("quota_exceeded")));
        assert_eq!(refusal["detail"].as_str().unwrap().contains("997"), sees_usage, "{refusal}");
    }
}

#[apply(current_thread_test!)]
async fn an_unauthenticated_caller_gets_no_cluster_details_with_a_refusal() {
    let (_node, http, root) = node_with_auth().await;
    let refused = http.send("GET", "/v1/kv/a", &[("quorate-details", "1")], "").await;
    assert_eq!((refused.status().as_u16(), refused.headers().contains_key("quorate-cluster")), (401, false));
    let served = http.send("GET", "/v1/kv/a", &[("quorate-details", "1"), ("authorization", &root)], "").await;
    assert!(served.headers().contains_key("quorate-cluster"));
}

#[apply(current_thread_test!)]
async fn an_uncommitted_entry_that_enables_authentication_blocks_anonymous_requests() {
    // The leader appends the entry only until it notices that its follower is gone, which a busy machine may let it do
    // first.
    for _ in 0..5 {
        let mut cluster = support::cluster(2).await;
        let leader = cluster.leader().await;
        let (node, http) = (cluster.nodes[leader].node.clone(), Http::new(&cluster.nodes[leader].url));
        http.put("a", "v").await;
        // Enabling authentication needs this level, which can't be raised while a member is down.
        node.raise_level(quorate::internals::state::Level::USERS, clock::now() + PATIENCE).await.unwrap();
        cluster.stop(1 - leader).await;
        assert_eq!(http.get("/v1/kv/a?consistency=stale").await.status(), 200);
        let token = Token { user: "root".into(), digest: [7; 32], expires: None, note: String::new() };
        let enable = UserChange::TurnOn { id: "0123456789abcdef".into(), token };
        let logged = node.status().last_log_index;
        let outcome = node.change_users(enable, clock::now() + Duration::from_secs(1)).await;
        if !matches!(outcome, Err(WriteError::OutcomeUnknown(_))) {
            continue;
        }
        assert!(node.status().last_log_index > logged);
        let paths = ["/v1/kv/a?consistency=stale", "/v1/watch?key=a&from_revision=1", "/v1/auth/users", "/v1/status"];
        for refused in futures::future::join_all(paths.map(|path| http.get(path))).await {
            assert_eq!(refused.status(), 503, "{}", refused.url());
        }
        assert_eq!(http.get("/healthz").await.status(), 200);
        return;
    }
    panic!("the entry was never appended");
}

#[apply(current_thread_test!)]
async fn a_node_that_is_cut_off_stops_serving_reads_once_its_permissions_are_too_old() {
    let mut cluster = support::cluster(2).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[1 - leader].url);
    let enabled = http.send("POST", "/v1/auth/enable", &[], r#"{"user":"root"}"#).await;
    let root = format!("Bearer {}", enabled.json::<Value>().await.unwrap()["token"].as_str().unwrap());
    for key in ["a", "b"] {
        assert_eq!(ask(&http, &root, "PUT", &format!("/v1/kv/{key}"), json!("v")).await.0, 201);
    }
    let (_, page) = ask(&http, &root, "GET", "/v1/kv?limit=1", Value::Null).await;
    let next_page = format!("/v1/kv?cursor={}", page["next_cursor"].as_str().unwrap());
    let paths = [&next_page, "/v1/kv/a?consistency=stale", "/v1/auth/users", "/v1/auth/tokens", "/v1/snapshot"];
    let statuses = async || {
        let asked = futures::future::join_all(paths.map(|path| ask(&http, &root, "GET", path, Value::Null))).await;
        asked.into_iter().map(|(status, _)| status).collect::<Vec<_>>()
    };
    assert_eq!(statuses().await, [200; 5]);
    let headers = [("authorization", root.as_str()), ("accept", "application/x-ndjson")];
    let watch = http.send("GET", "/v1/watch?key=a&progress=100ms", &headers, "").await;
    cluster.stop(leader).await;
    let deadline = clock::now() + PATIENCE;
    while ask(&http, &root, "GET", paths[1], Value::Null).await.0 == 200 {
        assert!(clock::now() < deadline, "stale reads are served for ever");
        sleep(POLL).await;
    }
    assert_eq!(statuses().await, [503; 5]);
    let messages = tokio::time::timeout(PATIENCE, watch.text()).await.expect("the watch ends").unwrap();
    assert!(messages.lines().last().unwrap().contains("confirmed its permissions"), "{messages}");
    for path in ["/v1/status", "/v1/alarms", "/metrics"] {
        text(&http, &root, path).await;
    }
}
