//! Writes whose responses are lost are retried with their idempotency keys, and applied once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::client::{Error, Precondition, ReadOptions, WriteOptions};
use quorate::types::Revision;
use quorate::wire::Code;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::coordination::proxy::proxy;
use crate::coordination::{client, key};
use crate::http::{Http, Refused, header, refused};
use crate::support;

/// The default for `QUORATE_INCREMENTS`.
const INCREMENTS: u64 = 400;

/// A proxy that closes the connection instead of relaying every fourth response. Also returns a counter of those.
async fn lossy_proxy(node: &str) -> (String, Arc<AtomicU64>) {
    const KEPT: u64 = 3;
    let (answers, lost) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let counted = lost.clone();
    let url = proxy(node, move |mut back, mut writer| {
        let (answers, lost) = (answers.clone(), lost.clone());
        async move {
            let mut answer = vec![0; 64 * 1024];
            while let Ok(len @ 1..) = back.read(&mut answer).await {
                if answers.fetch_add(1, Ordering::Relaxed) % (KEPT + 1) == KEPT {
                    lost.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                if writer.write_all(&answer[..len]).await.is_err() {
                    return;
                }
            }
        }
    });
    (url.await, counted)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn increments_whose_answers_are_lost_are_each_applied_once() {
    let increments = std::env::var("QUORATE_INCREMENTS").map_or(INCREMENTS, |number| number.parse().unwrap());
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    // Idempotency keys need this format level.
    let raised = http.send("POST", "/v1/cluster/level", &[], json!({"level": 4}).to_string()).await;
    assert_eq!(raised.status(), 200);
    http.put("n", "0").await;
    let (proxy, lost) = lossy_proxy(&node.url).await;
    let workers: Vec<_> = (0..4)
        .map(|_| {
            let client = client([&proxy[..]]);
            tokio::spawn(async move {
                for _ in 0..increments / 4 {
                    loop {
                        let read = client.get(&key("n"), ReadOptions::default()).await.unwrap().value.unwrap();
                        let number: u64 = std::str::from_utf8(&read.value.unwrap()).unwrap().parse().unwrap();
                        let precondition = Precondition::Match(Revision::new(read.mod_revision));
                        let options = WriteOptions { precondition, ..WriteOptions::default() };
                        match client.put(&key("n"), (number + 1).to_string().into(), options).await {
                            Ok(_) => break,
                            Err(Error::Refused(problem)) if problem.code == Code::PreconditionFailed => {}
                            Err(error) => panic!("{error}"),
                        }
                    }
                }
            })
        })
        .collect();
    for worker in workers {
        worker.await.unwrap();
    }
    assert_eq!(http.get("/v1/kv/n").await.text().await.unwrap(), increments.to_string());
    assert!(lost.load(Ordering::Relaxed) > increments / 10, "hardly any answer was lost");
}

#[apply(current_thread_test!)]
async fn a_write_whose_response_is_too_large_to_store_is_sent_without_an_idempotency_key() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let raised = http.send("POST", "/v1/cluster/level", &[], json!({"level": 4}).to_string()).await;
    assert_eq!(raised.status(), 200);
    http.put("long", "x".repeat(100_000)).await;
    let txn = json!({"success": [{"put": {"key": "a", "value": "1"}}, {"get": {"key": "long"}}]});
    let named = [("idempotency-key", "order-4")];
    let case = Refused { headers: &named, body: txn.to_string(), ..refused("POST", "/v1/txn", 400, "bad_request") };
    http.refused(&case).await;
    let request = serde_json::from_value(txn).unwrap();
    let reply = client([&node.url[..]]).txn(&request, WriteOptions::default()).await.unwrap().value;
    assert_eq!((reply.succeeded, reply.responses.len()), (true, 2));
}

#[apply(current_thread_test!)]
async fn a_repeated_request_gets_the_stored_response() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let named = [("idempotency-key", "order-1")];
    let first = http.send("PUT", "/v1/kv/a", &named, "1").await;
    let (status, tag) = (first.status(), header(first.headers(), "etag"));
    let body = first.text().await.unwrap();
    http.put("a", "2").await;
    let again = http.send("PUT", "/v1/kv/a", &named, "1").await;
    assert_eq!((again.status(), header(again.headers(), "etag")), (status, tag));
    assert_eq!(again.text().await.unwrap(), body);
    assert_eq!(http.get("/v1/kv/a").await.text().await.unwrap(), "2");
    let outcome: Value = http.get("/v1/outcomes/order-1").await.json().await.unwrap();
    assert_eq!((&outcome["succeeded"], &outcome["responses"][0]["put"]["key"]), (&json!(true), &json!("a")));
    http.refused(&refused("GET", "/v1/outcomes/order-2", 404, "outcome_not_found")).await;
    let other =
        Refused { headers: &named, body: "3".into(), ..refused("PUT", "/v1/kv/a", 422, "idempotency_mismatch") };
    http.refused(&other).await;
    let elsewhere =
        Refused { headers: &named, body: "{}".into(), ..refused("POST", "/v1/compact", 400, "bad_request") };
    http.refused(&elsewhere).await;
    // A failed precondition is stored too.
    let absent = [("idempotency-key", "order-3"), ("if-none-match", "*")];
    let failed = || Refused { headers: &absent, ..refused("PUT", "/v1/kv/a", 412, "precondition_failed") };
    http.refused(&failed()).await;
    assert_eq!(http.send("DELETE", "/v1/kv/a", &[], "").await.status(), 200);
    http.refused(&failed()).await;
}
