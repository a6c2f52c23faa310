//! Locks have one holder at a time, in arrival order. A holder whose lease expired is fenced off by a higher token.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::client::Error;
use quorate::types::LeaseId;
use quorate::wire::{Code, LockReply};
use serde_json::{Value, json};

use crate::coordination::{client, key};
use crate::http::{Http, Refused, refused};
use crate::support;

async fn lock(http: &Http, name: &str, body: Value) -> LockReply {
    let answer = http.send("POST", &format!("/v1/locks/{name}"), &[], body.to_string()).await;
    assert_eq!(answer.status(), 200, "{name}");
    answer.json().await.unwrap()
}

#[apply(current_thread_test!)]
async fn a_lock_is_taken_waited_for_and_released() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.refused(&refused("GET", "/v1/locks/nightly", 404, "lock_not_held")).await;
    let first = lock(&http, "nightly", json!({"ttl_seconds": 30})).await;
    let held: LockReply = http.get("/v1/locks/nightly").await.json().await.unwrap();
    assert_eq!(held, first);
    let busy = Refused {
        body: json!({"ttl_seconds": 30, "wait_seconds": 1}).to_string(),
        ..refused("POST", "/v1/locks/nightly", 409, "lock_held")
    };
    http.refused(&busy).await;
    assert_eq!(http.list("prefix=nightly/").await.count, 1, "a waiter that times out leaves no claim");
    let release = async {
        // Release the lock once the second client is waiting.
        while http.list("prefix=nightly/").await.count < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let path = format!("/v1/locks/nightly?lease={}", first.lease);
        assert_eq!(http.send("DELETE", &path, &[], "").await.status(), 200);
        http.refused(&refused("DELETE", &path, 404, "lock_not_held")).await;
    };
    let (second, ()) = tokio::join!(lock(&http, "nightly", json!({"ttl_seconds": 30, "wait_seconds": 20})), release);
    assert!(second.fencing_token > first.fencing_token);
    for body in ["{}", "{\"ttl_seconds\":5,\"lease\":1}", "{\"ttl_seconds\":5,\"wait_seconds\":61}", "{\"lease\":0}"] {
        let case = Refused { body: body.to_owned(), ..refused("POST", "/v1/locks/x", 400, "bad_request") };
        http.refused(&case).await;
    }
    let ended =
        Refused { body: json!({"lease": 4711}).to_string(), ..refused("POST", "/v1/locks/x", 404, "lease_not_found") };
    http.refused(&ended).await;
}

#[apply(current_thread_test!)]
async fn a_fenced_write_of_a_holder_whose_lease_expired_fails() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let slow = lock(&http, "l", json!({"ttl_seconds": 1})).await;
    // The first holder sends no keepalive, so the second gets the lock.
    let next = lock(&http, "l", json!({"ttl_seconds": 30, "wait_seconds": 20})).await;
    assert!(next.fencing_token > slow.fencing_token);
    let fenced = |held: &LockReply, value: &str| {
        json!({
            "compare": [{"key": held.key, "target": "create_revision", "op": "==", "value": held.fencing_token}],
            "success": [{"put": {"key": "data", "value": value}}],
        })
    };
    assert!(http.txn(fenced(&next, "next")).await.succeeded);
    assert!(!http.txn(fenced(&slow, "slow")).await.succeeded);
    assert_eq!(http.get("/v1/kv/data").await.text().await.unwrap(), "next");
}

#[apply(current_thread_test!)]
async fn observers_of_an_election_see_each_change_of_leader() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let accept = [("accept", "application/x-ndjson")];
    let mut following = http.send("GET", "/v1/elections/e?watch=true", &accept, "").await;
    let mut text = String::new();
    let mut leader = async || {
        loop {
            if let Some((line, rest)) = text.clone().split_once('\n') {
                let message: Value = serde_json::from_str(line).unwrap();
                text = rest.to_owned();
                if message["event"] == "leader" {
                    return message["leader"]["value"].clone();
                }
                continue;
            }
            text.push_str(std::str::from_utf8(&following.chunk().await.unwrap().unwrap()).unwrap());
        }
    };
    assert_eq!(leader().await, Value::Null);
    let campaign = json!({"value": "n1", "ttl_seconds": 30}).to_string();
    let elected: LockReply = http.send("POST", "/v1/elections/e", &[], campaign).await.json().await.unwrap();
    assert_eq!((leader().await, elected.value.as_str()), (json!("n1"), "n1"));
    let resigned = http.send("DELETE", &format!("/v1/elections/e?lease={}", elected.lease), &[], "").await;
    assert_eq!((resigned.status().as_u16(), leader().await), (200, Value::Null));
}

#[apply(concurrent_test!)]
async fn a_lock_has_one_holder_at_a_time_across_a_failover() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url.clone()).collect();
    let others: Vec<String> =
        urls.iter().enumerate().filter(|(at, _)| *at != leader).map(|(_, url)| url.clone()).collect();
    // The first lease raises the format level, which needs all members.
    client(others.iter().map(String::as_str)).grant_lease(1).await.unwrap();
    let (inside, last) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let workers: Vec<_> = (0..4)
        .map(|_| {
            let (client, inside, last) = (client(others.iter().map(String::as_str)), inside.clone(), last.clone());
            tokio::spawn(async move {
                let lease = LeaseId::new(client.grant_lease(60).await.unwrap().value.id);
                for _ in 0..15 {
                    let held = loop {
                        match client.lock(&key("l"), lease, 20).await {
                            Ok(held) => break held.value,
                            Err(Error::Refused(problem)) if problem.code == Code::LockHeld => {}
                            Err(error) => panic!("{error}"),
                        }
                    };
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two clients hold the lock");
                    assert!(last.swap(held.fencing_token, Ordering::SeqCst) < held.fencing_token, "tokens grow");
                    tokio::task::yield_now().await;
                    inside.fetch_sub(1, Ordering::SeqCst);
                    client.unlock(&key("l"), lease).await.unwrap();
                }
            })
        })
        .collect();
    cluster.stop(leader).await;
    for worker in workers {
        worker.await.unwrap();
    }
}

async fn post(http: &Http, path: &str, body: Value) -> (u16, Value) {
    let answer = http.send("POST", path, &[], body.to_string()).await;
    (answer.status().as_u16(), answer.json().await.unwrap())
}

/// Waits until exactly `count` keys have the prefix.
async fn await_keys(http: &Http, prefix: &str, count: u64) {
    while http.list(&format!("prefix={prefix}")).await.count != count {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[apply(current_thread_test!)]
async fn locks_with_nested_names_are_independent() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    // More keys than one page of the queue holds, sorted before and after the claims to `jobs`.
    let keys = (0..150).flat_map(|n| [format!("jobs/1/{n}"), format!("jobs/z{n}/state")]);
    let puts: Vec<Value> = keys.map(|key| json!({"put": {"key": key, "value": ""}})).collect();
    http.txn(json!({ "success": puts })).await;
    let nested = lock(&http, "jobs/a", json!({"ttl_seconds": 600})).await;
    http.refused(&refused("GET", "/v1/locks/jobs", 404, "lock_not_held")).await;
    // Lease 16 (hex 10) gives the claim `jobs/10`, which sorts right after the keys under `jobs/1/`.
    assert_eq!(post(&http, "/v1/leases", json!({"ttl_seconds": 600, "id": 16})).await.0, 201);
    let outer = lock(&http, "jobs", json!({"lease": 16})).await;
    lock(&http, "jobs/a/b", json!({"ttl_seconds": 600})).await;
    for (name, holder) in [("jobs", outer), ("jobs/a", nested)] {
        let path = format!("/v1/locks/{name}");
        assert_eq!(http.get(&path).await.json::<LockReply>().await.unwrap(), holder);
        assert_eq!(post(&http, &path, json!({"ttl_seconds": 600})).await.1["code"], "lock_held");
    }
}

#[apply(current_thread_test!)]
async fn campaigning_again_replaces_the_value_and_keeps_the_fencing_token_and_the_queue_position() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let campaign =
        async |lease: u64, value: &str| post(&http, "/v1/elections/e", json!({"lease": lease, "value": value})).await;
    for id in 1..=3 {
        assert_eq!(post(&http, "/v1/leases", json!({"ttl_seconds": 600, "id": id})).await.0, 201);
    }
    let (first, second) = (campaign(1, "old").await.1, campaign(1, "new").await.1);
    assert_eq!((&second["value"], &second["fencing_token"]), (&json!("new"), &first["fencing_token"]));
    assert_eq!(lock(&http, "e", json!({"lease": 1})).await.value, "new", "a lock request has no value");
    for (lease, value) in [(2, "early"), (3, "late"), (2, "changed")] {
        assert_eq!(campaign(lease, value).await.0, 409);
    }
    assert_eq!(http.send("DELETE", "/v1/elections/e?lease=1", &[], "").await.status(), 200);
    assert_eq!(http.get("/v1/elections/e").await.json::<LockReply>().await.unwrap().value, "changed");
}

#[apply(current_thread_test!)]
async fn a_lock_waiter_gets_an_error_when_its_lease_is_revoked_or_its_lock_key_is_deleted() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    lock(&http, "l", json!({"ttl_seconds": 600})).await;
    assert_eq!(post(&http, "/v1/leases", json!({"ttl_seconds": 600, "id": 7})).await.0, 201);
    for (path, code) in [("/v1/locks/l?lease=7", "conflict"), ("/v1/leases/7", "lease_not_found")] {
        let remove = async {
            await_keys(&http, "l/", 2).await;
            assert_eq!(http.send("DELETE", path, &[], "").await.status(), 200);
        };
        let ((_, problem), ()) =
            tokio::join!(post(&http, "/v1/locks/l", json!({"lease": 7, "wait_seconds": 60})), remove);
        assert_eq!(problem["code"], code, "{problem}");
    }
}

#[apply(current_thread_test!)]
async fn an_ordinary_key_under_the_lock_prefix_makes_lock_requests_fail_with_a_conflict() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    assert_eq!(http.send("PUT", "/v1/kv/l/7", &[], "data").await.status(), 201);
    for id in [7, 8] {
        assert_eq!(post(&http, "/v1/leases", json!({"ttl_seconds": 600, "id": id})).await.0, 201);
        assert_eq!(post(&http, "/v1/locks/l", json!({"lease": id, "wait_seconds": 60})).await.1["code"], "conflict");
    }
    assert_eq!(http.list("prefix=l/").await.count, 1, "no claim is left");
    assert_eq!(http.get("/v1/kv/l/7").await.text().await.unwrap(), "data");
}

#[apply(current_thread_test!)]
async fn of_two_lock_keys_created_in_one_transaction_only_one_holds_the_lock() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for id in [7, 8] {
        assert_eq!(post(&http, "/v1/leases", json!({"ttl_seconds": 600, "id": id})).await.0, 201);
    }
    let puts = [7, 8].map(|id| json!({"put": {"key": format!("l/{id}"), "value": "", "lease": id}}));
    http.txn(json!({ "success": puts })).await;
    assert_eq!(post(&http, "/v1/locks/l", json!({"lease": 8})).await.1["code"], "lock_held");
    let holder = lock(&http, "l", json!({"lease": 7})).await;
    assert_eq!(http.get("/v1/locks/l").await.json::<LockReply>().await.unwrap(), holder);
}
