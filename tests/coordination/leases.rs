//! Leases never expire early, even across a failover, and their keys are deleted with them.

use std::time::{Duration, Instant};

use quorate::client::{Expiry, WriteOptions};
use quorate::types::LeaseId;
use serde_json::{Value, json};

use crate::coordination::{client, key};
use crate::http::{Http, Refused, refused};
use crate::support::{self, PATIENCE};

async fn grant(http: &Http, ttl_seconds: u64) -> u64 {
    let granted = http.send("POST", "/v1/leases", &[], json!({"ttl_seconds": ttl_seconds}).to_string()).await;
    assert_eq!(granted.status(), 201);
    let lease: Value = granted.json().await.unwrap();
    assert_eq!(lease["ttl_seconds"], ttl_seconds);
    lease["id"].as_u64().unwrap()
}

/// Returns once a key is gone.
async fn gone(http: &Http, key: &str) {
    let deadline = Instant::now() + PATIENCE;
    while http.get(&format!("/v1/kv/{key}")).await.status() != 404 {
        assert!(Instant::now() < deadline, "{key} is still there");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[apply(current_thread_test!)]
async fn keys_expire_with_their_lease_and_never_early() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let lease = grant(&http, 5).await;
    for key in ["a", "b"] {
        let put = http.send("PUT", &format!("/v1/kv/{key}?lease={lease}"), &[], "v").await;
        assert_eq!(put.json::<Value>().await.unwrap()["lease"], lease);
    }
    let info: Value = http.get(&format!("/v1/leases/{lease}")).await.json().await.unwrap();
    assert_eq!((&info["keys"], &info["ttl_seconds"]), (&json!(["a", "b"]), &json!(5)));
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    let kept = Instant::now();
    let answer = http.send("POST", &format!("/v1/leases/{lease}/keepalive"), &[], "").await;
    assert_eq!(answer.status(), 200);
    let own = http.send("PUT", "/v1/kv/own?ttl=1s", &[], "v").await;
    assert_eq!(own.status(), 201);
    gone(&http, "own").await;
    gone(&http, "a").await;
    assert!(kept.elapsed() >= Duration::from_secs(5), "it ended after {:?}", kept.elapsed());
    gone(&http, "b").await;
    for (method, path) in [("GET", ""), ("DELETE", ""), ("POST", "/keepalive")] {
        http.refused(&refused(method, &format!("/v1/leases/{lease}{path}"), 404, "lease_not_found")).await;
    }
    let listed: Value = http.get("/v1/leases").await.json().await.unwrap();
    assert_eq!(listed, json!({"leases": [], "more": false}));
}

#[apply(current_thread_test!)]
async fn revoking_a_lease_deletes_its_keys_at_one_revision() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let lease = grant(&http, 60).await;
    http.txn(json!({"success": [
        {"put": {"key": "a", "value": "", "lease": lease}}, {"put": {"key": "b", "value": "", "lease": lease}},
    ]}))
    .await;
    http.put("b", "stays").await;
    let before = http.revision().await;
    let ended = http.send("DELETE", &format!("/v1/leases/{lease}"), &[], "").await;
    assert_eq!(ended.json::<Value>().await.unwrap(), json!({"deleted": 1, "revision": before + 1}));
    assert_eq!(http.list("").await.count, 1);
}

#[apply(current_thread_test!)]
async fn invalid_lease_requests_are_refused_and_change_nothing() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let own = http.send("PUT", "/v1/kv/own?ttl=60s", &[], "v").await.json::<Value>().await.unwrap()["lease"].clone();
    let before = http.revision().await;
    for body in ["{}", "{\"ttl_seconds\":0}", "{\"ttl_seconds\":9000000001}", "{\"ttl_seconds\":5,\"id\":0}", "[30]"] {
        let case = Refused { body: body.to_owned(), ..refused("POST", "/v1/leases", 400, "bad_request") };
        http.refused(&case).await;
    }
    let taken = Refused {
        body: json!({"ttl_seconds": 5, "id": own}).to_string(),
        ..refused("POST", "/v1/leases", 409, "conflict")
    };
    http.refused(&taken).await;
    for (path, status, code) in [
        ("/v1/kv/a?lease=4711", 404, "lease_not_found"),
        ("/v1/kv/a?lease=0", 400, "bad_request"),
        ("/v1/kv/a?lease=1&ttl=5s", 400, "bad_request"),
        ("/v1/kv/a?ttl=0s", 400, "bad_request"),
        ("/v1/kv/a?ttl=286years", 400, "bad_request"),
        (&format!("/v1/kv/a?lease={own}"), 409, "conflict"),
    ] {
        http.refused(&refused("PUT", path, status, code)).await;
    }
    assert_eq!(http.revision().await, before);
}

#[apply(concurrent_test!)]
async fn a_new_leader_restarts_the_ttl_of_a_lease() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url.clone()).collect();
    let others = || urls.iter().enumerate().filter(|(at, _)| *at != leader).map(|(_, url)| &url[..]);
    let client = client(others());
    let http = Http::new(others().next().unwrap());
    let lease = LeaseId::new(client.grant_lease(4).await.unwrap().value.id);
    let name = key("a");
    client.put_expiring(&name, "v".into(), Expiry::Lease(lease), WriteOptions::default()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let stopped = Instant::now();
    cluster.stop(leader).await;
    // Kept alive through a follower, too.
    client.keep_lease_alive(lease, None).await.unwrap();
    gone(&http, "a").await;
    assert!(stopped.elapsed() >= Duration::from_secs(4), "it ended after {:?}", stopped.elapsed());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn thousands_of_keys_that_expire_together_are_all_deleted() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for part in 0..10 {
        let puts = (0..300).map(|number| async move { (part, number) });
        for (part, number) in futures::future::join_all(puts).await {
            let put = http.send("PUT", &format!("/v1/kv/k/{part}/{number}?ttl=2s"), &[], "").await;
            assert_eq!(put.status(), 201);
        }
    }
    http.put("stays", "").await;
    let deadline = Instant::now() + PATIENCE;
    while http.list("count_only").await.count > 1 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
