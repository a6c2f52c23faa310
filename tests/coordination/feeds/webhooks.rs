//! Feeds to a webhook: `Retry-After`, 410, `dataref`, and who may learn about secret files.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::wire::SyncState;
use serde_json::{Value, json};

use super::{add, answer, received, receiver, shown};
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::{alarm, newest_level, syncs, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::fake::{Reaction, Server};
use crate::http::{Http, refused};
use crate::support;

fn changes_to(url: &str) -> Value {
    json!({ "sink": url, "data": [{ "from": "k/" }], "changes_only": true })
}

#[apply(concurrent_test!)]
async fn a_webhook_retry_waits_as_long_as_the_retry_after_header_says() {
    let node = support::single_node().await;
    let (http, times) = (Http::new(&node.url), Arc::new(Mutex::new(Vec::new())));
    let recorded = times.clone();
    let receiver = Server::start(move |count, _| {
        recorded.lock().unwrap().push(std::time::Instant::now());
        let headers = vec![("retry-after".to_owned(), "1".to_owned())];
        if count == 0 { Reaction::Answer { status: 429, headers, body: Vec::new() } } else { answer(204) }
    });
    add(&http, "/v1/syncs/hook", changes_to(&receiver.url)).await;
    http.put("k/1", "a").await;
    let times = until("it is retried", async || Some(times.lock().unwrap().clone()).filter(|all| all.len() >= 2)).await;
    assert!(times[1] - times[0] >= Duration::from_secs(1), "{times:?}");
}

#[apply(concurrent_test!)]
async fn a_feed_is_paused_by_410_and_misses_nothing_when_it_is_resumed() {
    let node = support::single_node().await;
    let (http, is_gone) = (Http::new(&node.url), Arc::new(AtomicBool::new(true)));
    let gone = is_gone.clone();
    let receiver = Server::start(move |_, _| answer(if gone.load(Ordering::Relaxed) { 410 } else { 204 }));
    add(&http, "/v1/syncs/hook", changes_to(&receiver.url)).await;
    http.put("k/1", "a").await;
    assert_eq!(alarm(&node, "sync_paused").await, "the feed is paused because the webhook answered 410 Gone");
    http.put("k/1", "b").await;
    assert_eq!(syncs(&http).await[0].state, SyncState::Paused);
    assert!(cli_output(&http, "sync list").contains("410 Gone"));
    assert_eq!(shown(&received(&receiver)), ["put k/1 a"]);

    is_gone.store(false, Ordering::Relaxed);
    cli_output(&http, "sync resume hook");
    until("both are delivered", async || (received(&receiver).len() >= 3).then_some(())).await;
    assert_eq!(shown(&received(&receiver)[1..3]), ["put k/1 a", "put k/1 b"]);
    cli_output(&http, "sync pause hook");
    assert_eq!(syncs(&http).await[0].trouble, None, "this pause has another reason");
}

#[apply(concurrent_test!)]
async fn a_renewed_token_is_sent_before_the_receiver_rejects_the_old_one() {
    let node = support::single_node().await;
    let (http, receiver, file) = (Http::new(&node.url), receiver(), node.data.join("sync-files/token"));
    std::fs::create_dir(node.data.join("sync-files")).unwrap();
    std::fs::write(&file, "first").unwrap();
    let mut declared = changes_to(&receiver.url);
    declared["token_file"] = json!("token");
    add(&http, "/v1/syncs/hook", declared).await;
    for token in ["first", "sécond"] {
        std::fs::write(file.with_extension("new"), token).unwrap();
        std::fs::rename(file.with_extension("new"), &file).unwrap();
        let bearer = format!("Bearer {token}");
        until("the token is sent", async || {
            http.put("k/1", "a").await;
            receiver.requests().iter().any(|request| request.header("authorization") == Some(&bearer)).then_some(())
        })
        .await;
    }
}

#[apply(concurrent_test!)]
async fn a_dataref_works_for_as_long_as_its_value_is_current() {
    let node = support::single_node().await;
    newest_level(&node).await;
    let (http, value) = (Http::new(&node.url), "x".repeat(600_000));
    let compact = async || {
        http.put("other", "1").await;
        let body = json!({ "revision": http.revision().await }).to_string();
        assert_eq!(http.send("POST", "/v1/compact", &[], body).await.status(), 200);
    };
    http.put("k/a b", value.clone()).await;
    compact().await;
    let mut events = Vec::new();
    for (name, flag) in [("plain", ""), ("strict", " --strict-dataref")] {
        let receiver = receiver();
        cli_output(&http, &format!("sync add {name} --to {}/in --hold 0 --data k/=new/{flag}", receiver.url));
        events.push(until("the key is listed", async || received(&receiver).into_iter().nth(1)).await);
        assert_eq!(receiver.requests()[0].target, "/in");
    }
    let path = |event: &Value| event["dataref"].as_str().unwrap().strip_prefix(&node.url).unwrap().to_owned();
    let (plain, strict) = (path(&events[0]), path(&events[1]));
    let mut data = events[0]["data"].clone();
    assert_eq!((&data["key"], data.get("value"), events[1].get("data")), (&json!("new/a b"), None, None));
    data["value"] = json!(value);
    for _ in ["in the history", "compacted"] {
        assert!(http.get(&plain).await.text().await.unwrap() == value);
        assert!(http.get(&strict).await.json::<Value>().await.unwrap() == data);
        compact().await;
    }
    http.put("k/a b", "newer").await;
    compact().await;
    for path in [plain, strict] {
        http.refused(&refused("GET", &path, 410, "revision_compacted")).await;
    }
}

#[apply(current_thread_test!)]
async fn only_an_administrator_learns_whether_a_file_named_in_a_sync_configuration_exists() {
    let (node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([])).await;
    std::fs::create_dir(node.data.join("sync-files")).unwrap();
    std::fs::write(node.data.join("sync-files/present"), "secret").unwrap();
    let declare = async |bearer: &str, path: &str, file: &str| {
        let mut declared = changes_to(&node.url);
        declared["secret_file"] = json!(file);
        let (status, problem) = ask(&http, bearer, "PUT", path, declared).await;
        (status, problem["detail"].clone())
    };
    for path in ["/v1/syncs/hook", "/v1/syncs/hook?dry_run=true"] {
        for (bearer, status) in [(ada.as_str(), 403), ("Bearer quorate_0123456789abcdef_AAAA", 401)] {
            let (present, missing) = (declare(bearer, path, "present").await, declare(bearer, path, "missing").await);
            assert_eq!((present.0, &present), (status, &missing));
        }
        assert_eq!(declare(&root, path, "missing").await.0, 400);
    }
}
