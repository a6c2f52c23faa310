//! Feeds: which events a sink receives, in which order, and how gaps are reported.

mod datarefs;
mod kafka;
mod nats;
mod webhooks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate::wire::SyncState;
use ring::hmac;
use serde_json::{Value, json};

use crate::coordination::syncs::{syncs, until};
use crate::fake::{Reaction, Request, Server};
use crate::http::{Http, Refused, refused};
use crate::support;

fn answer(status: u16) -> Reaction {
    Reaction::Answer { status, headers: Vec::new(), body: Vec::new() }
}

/// The events of a request, one or several.
fn events(request: &Request) -> Vec<Value> {
    match serde_json::from_slice(&request.body).unwrap() {
        Value::Array(events) => events,
        event => vec![event],
    }
}

/// A webhook receiver that accepts everything.
fn receiver() -> Server {
    Server::start(|_, _| answer(204))
}

fn received(receiver: &Server) -> Vec<Value> {
    receiver.requests().iter().flat_map(events).collect()
}

/// Each event as "kind key value".
fn shown(events: &[Value]) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let show = |event: &Value| {
        let kind = text(&event["type"]).replace("quorate.", "");
        match event.get("subject") {
            Some(key) => format!("{kind} {} {}", text(key), text(&event["data"]["value"])).trim().to_owned(),
            None => kind,
        }
    };
    events.iter().map(show).collect()
}

async fn add(http: &Http, path: &str, body: Value) {
    let answer = http.send("PUT", path, &[], body.to_string()).await;
    assert_eq!(answer.status(), 201, "{}", answer.text().await.unwrap());
}

#[apply(concurrent_test!)]
async fn a_webhook_gets_the_existing_keys_and_then_every_change_signed() {
    let node = support::single_node().await;
    let (http, receiver) = (Http::new(&node.url), receiver());
    let files = node.data.join("sync-files");
    std::fs::create_dir(&files).unwrap();
    std::fs::write(files.join("hook.secret"), "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    std::fs::write(files.join("hook.token"), "abc\n").unwrap();
    http.put("shop/1", "one").await;
    http.put("other", "not delivered").await;
    let url = format!("{}/in?from=quorate", receiver.url);
    let data = json!([{ "from": "shop/", "into": "s/" }]);
    let declared = json!({ "sink": url, "data": data, "secret_file": "hook.secret", "token_file": "hook.token" });
    add(&http, "/v1/syncs/hook", declared).await;
    until("the snapshot is delivered", async || (received(&receiver).len() == 3).then_some(())).await;
    http.put("shop/2", "two").await;
    http.put("other", "not delivered").await;
    http.txn(json!({ "success": [{ "delete": { "key": "shop/1" } }, { "put": { "key": "shop/3", "value": "x" } }] }))
        .await;
    until("the changes are delivered", async || (received(&receiver).len() == 6).then_some(())).await;
    let events = received(&receiver);
    assert_eq!(shown(&events[..4]), ["snapshot", "put s/1 one", "progress", "put s/2 two"]);
    // Events of one revision for different keys may arrive in any order.
    assert_eq!(
        shown(&events[4..]).into_iter().collect::<BTreeSet<_>>(),
        ["delete s/1", "put s/3 x"].map(str::to_owned).into()
    );

    let secret = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap());
    for request in receiver.requests() {
        let header = |name| request.header(name).unwrap();
        assert_eq!((request.method.as_str(), request.target.as_str()), ("POST", "/in?from=quorate"));
        assert_eq!(header("content-type"), "application/cloudevents+json; charset=UTF-8");
        assert_eq!(header("authorization"), "Bearer abc");
        assert_eq!(header("webhook-id"), self::events(&request)[0]["id"]);
        let signed = [header("webhook-id"), header("webhook-timestamp"), std::str::from_utf8(&request.body).unwrap()];
        let tag = STANDARD.decode(header("webhook-signature").strip_prefix("v1,").unwrap()).unwrap();
        hmac::verify(&secret, signed.join(".").as_bytes(), &tag).unwrap();
    }
    let newest = http.revision().await;
    let found =
        until("the feed catches up", async || syncs(&http).await.into_iter().find(|sync| sync.revision == newest))
            .await;
    let shown_url = format!("{}/***?***", receiver.url);
    assert_eq!((found.state, found.sink, found.trouble), (SyncState::Following, Some(shown_url), None));
    let ended = http.send("DELETE", "/v1/syncs/hook", &[], "").await;
    assert_eq!(ended.status(), 200);
    assert!(syncs(&http).await.is_empty());
}

/// Checks that each key's values arrive in order without gaps, ignoring duplicates. Returns the last values.
fn in_order(events: &[Value]) -> BTreeMap<String, u64> {
    let (mut seen, mut last) = (BTreeSet::new(), BTreeMap::new());
    for event in events.iter().filter(|event| event["type"] == "quorate.put") {
        if seen.insert(event["id"].as_str().unwrap().to_owned()) {
            let key = event["subject"].as_str().unwrap().to_owned();
            let value: u64 = event["data"]["value"].as_str().unwrap().parse().unwrap();
            let before = last.insert(key.clone(), value);
            assert_eq!(before.map_or(0, |before| before + 1), value, "{key}");
        }
    }
    last
}

#[apply(concurrent_test!)]
async fn changes_arrive_in_order_per_key_despite_failures_and_a_failover() {
    let mut cluster = support::cluster(3).await;
    let taken = Arc::new(Mutex::new(Vec::new()));
    let kept = taken.clone();
    // Every third request is rejected, dropped, or accepted without a response.
    let receiver = Server::start(move |count, request| {
        let take = || kept.lock().unwrap().extend(events(request));
        match count % 9 {
            2 => answer(503),
            5 => Reaction::HangUp,
            8 => {
                take();
                Reaction::HangUp
            }
            _ => {
                take();
                answer(200)
            }
        }
    });
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[leader].url);
    let declared = json!({ "sink": receiver.url, "data": [{ "from": "k/" }], "changes_only": true, "batch": 7 });
    add(&http, "/v1/syncs/hook", declared).await;
    let other = Http::new(&cluster.nodes[(leader + 1) % 3].url);
    let write = async |http: &Http, values: std::ops::Range<u64>| {
        for value in values {
            for key in 0..4 {
                http.put(&format!("k/{key}"), value.to_string()).await;
            }
        }
    };
    write(&http, 0..10).await;
    cluster.stop(leader).await;
    write(&other, 10..20).await;
    let expected: BTreeMap<String, u64> = (0..4).map(|key| (format!("k/{key}"), 19)).collect();
    until("all arrive", async || (in_order(&taken.lock().unwrap()) == expected).then_some(())).await;
}

/// A receiver that fails while the flag is set, and the events that it has accepted.
fn absent_receiver() -> (Server, Arc<AtomicBool>, Arc<Mutex<Vec<Value>>>) {
    let is_away = Arc::new(AtomicBool::new(true));
    let delivered = Arc::new(Mutex::new(Vec::new()));
    let (away, taken) = (is_away.clone(), delivered.clone());
    let receiver = Server::start(move |_, request| {
        if away.load(Ordering::Relaxed) {
            return answer(500);
        }
        taken.lock().unwrap().extend(events(request));
        answer(200)
    });
    (receiver, is_away, delivered)
}

#[apply(concurrent_test!)]
async fn undelivered_changes_survive_a_compaction_and_a_restart() {
    let (receiver, is_away, delivered) = absent_receiver();
    let _node = support::single_node_restarted_after(async |node| {
        let http = Http::new(&node.url);
        let declared = json!({ "sink": receiver.url, "data": [{ "from": "k/" }], "changes_only": true });
        add(&http, "/v1/syncs/hook", declared).await;
        for value in 0..5 {
            http.put("k/1", value.to_string()).await;
        }
        let body = json!({ "revision": http.revision().await }).to_string();
        assert_eq!(http.send("POST", "/v1/compact", &[], body).await.status(), 200);
    })
    .await;
    is_away.store(false, Ordering::Relaxed);
    let has_all = || in_order(&delivered.lock().unwrap()).get("k/1") == Some(&4);
    until("all changes arrive", async || has_all().then_some(())).await;
    let shown = shown(&delivered.lock().unwrap());
    assert!((0..5).all(|value| shown.contains(&format!("put k/1 {value}"))), "{shown:?}");
}

#[apply(concurrent_test!)]
async fn undelivered_changes_survive_compactions_and_a_failover_and_are_compacted_after_their_delivery() {
    let mut cluster = support::cluster(3).await;
    let (receiver, is_away, delivered) = absent_receiver();
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[(leader + 1) % 3].url);
    let before = http.put("k/0", "before the feed").await.mod_revision;
    let declared = json!({ "sink": receiver.url, "data": [{ "from": "k/" }], "changes_only": true });
    add(&http, "/v1/syncs/hook", declared).await;
    let mut newest = before;
    for value in 0..5 {
        newest = http.put("k/1", value.to_string()).await.mod_revision;
    }
    let body = |revision: u64| json!({ "revision": revision }).to_string();
    let compact = async |revision| http.send("POST", "/v1/compact", &[], body(revision)).await;
    let etcd = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let request = etcd.post(format!("{}/v3/kv/compaction", cluster.nodes[leader].url)).body(body(newest));
    assert_eq!(request.header("content-type", "application/json").send().await.unwrap().status(), 200);
    let reply: Value = compact(newest).await.json().await.unwrap();
    assert_eq!(reply["compacted_revision"], before);
    assert_eq!(compact(newest + 1).await.status(), 400);

    cluster.stop(leader).await;
    is_away.store(false, Ordering::Relaxed);
    let has_all = || in_order(&delivered.lock().unwrap()).get("k/1") == Some(&4);
    until("all changes arrive", async || has_all().then_some(())).await;
    assert!(!shown(&delivered.lock().unwrap()).contains(&"gap".to_owned()));
    let old = format!("/v1/kv/k/1?revision={}", newest - 1);
    until("the compaction is completed", async || (http.get(&old).await.status() == 410).then_some(())).await;
}

#[apply(concurrent_test!)]
async fn a_feed_without_a_hold_that_lags_behind_compaction_sends_a_gap_event_and_a_new_snapshot() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let is_away = Arc::new(AtomicBool::new(false));
    let away = is_away.clone();
    let receiver = Server::start(move |_, _| answer(if away.load(Ordering::Relaxed) { 500 } else { 200 }));
    http.put("k/1", "a").await;
    add(&http, "/v1/syncs/hook", json!({ "sink": receiver.url, "data": [{ "from": "k/" }], "hold": 0 })).await;
    until("the snapshot is delivered", async || (received(&receiver).len() == 3).then_some(())).await;
    is_away.store(true, Ordering::Relaxed);
    http.put("k/2", "b").await;
    let trouble = until("the error is reported", async || syncs(&http).await.remove(0).trouble).await;
    assert!(trouble.contains("answered 500"), "{trouble}");
    assert_eq!(http.send("POST", "/v1/syncs/hook/pause", &[], "").await.status(), 200);
    http.send("DELETE", "/v1/kv/k/1", &[], "").await;
    http.put("k/3", "c").await;
    let newest = http.revision().await;
    let compact = json!({ "revision": newest }).to_string();
    assert_eq!(http.send("POST", "/v1/compact", &[], compact).await.status(), 200);
    is_away.store(false, Ordering::Relaxed);
    let before = receiver.requests().len();
    assert_eq!(http.send("POST", "/v1/syncs/hook/resume", &[], "").await.status(), 200);
    let since = async || received(&receiver).split_off(before);
    until("a new snapshot is delivered", async || (since().await.len() >= 5).then_some(())).await;
    let events = since().await;
    let mut kinds = shown(&events);
    // Different keys are delivered concurrently.
    kinds[2..4].sort();
    assert_eq!(kinds, ["gap", "snapshot", "put k/2 b", "put k/3 c", "progress"]);
    assert_eq!(events[0]["data"]["revision"], newest);

    assert_eq!(http.send("POST", "/v1/syncs/hook/verify", &[], "").await.status(), 200);
    until("verify sends another snapshot", async || (since().await.len() == 9).then_some(())).await;
}

#[apply(concurrent_test!)]
async fn a_feed_can_change_its_sink_and_reads_files_only_from_the_sync_directory() {
    let node = support::single_node().await;
    let (http, receiver) = (Http::new(&node.url), receiver());
    let to = |sink: &str| json!({ "sink": sink, "data": [{ "from": "k/" }], "changes_only": true });
    add(&http, "/v1/syncs/hook", to("http://127.0.0.1:1/")).await;
    http.put("k/1", "a").await;
    until("the unreachable sink is reported", async || syncs(&http).await.remove(0).trouble).await;
    let other = refused("PUT", "/v1/syncs/hook", 409, "conflict");
    http.refused(&Refused { body: to(&receiver.url).to_string(), ..other }).await;
    add(&http, "/v1/syncs/hook?overwrite=true", to(&receiver.url)).await;
    until("the new sink gets the change", async || (shown(&received(&receiver)) == ["put k/1 a"]).then_some(())).await;
    let switch = refused("POST", "/v1/syncs/hook/switch", 400, "bad_request");
    http.refused(&switch).await;

    let mut stealing = to(&receiver.url);
    stealing["token_file"] = json!("/etc/hostname");
    let refusal = Refused { body: stealing.to_string(), ..refused("PUT", "/v1/syncs/other", 400, "bad_request") };
    assert!(http.refused(&refusal).await.detail.contains("--sync-files"));
    assert_eq!(shown(&received(&receiver)), ["put k/1 a"]);
}

#[apply(concurrent_test!)]
async fn a_periodic_feed_sends_all_changes_and_then_a_progress_event() {
    let node = support::single_node().await;
    let (http, receiver) = (Http::new(&node.url), receiver());
    let data = json!([{ "from": "k/" }]);
    let declared =
        json!({ "sink": receiver.url, "data": data, "changes_only": true, "period_ms": 1_000, "batch": 1_000 });
    add(&http, "/v1/syncs/hook", declared).await;
    let put = |number| json!({ "put": { "key": format!("k/{number:04}"), "value": "x" } });
    // More than the feed reads in one batch.
    for thousand in 0..3 {
        let all: Vec<Value> = (0..1_000).map(|number| put(thousand * 1_000 + number)).collect();
        http.txn(json!({ "success": all })).await;
    }
    let newest = http.revision().await;
    let is_last = |event: &Value| event["type"] == "quorate.progress" && event["data"]["revision"] == newest;
    until("the progress event arrives", async || received(&receiver).iter().any(is_last).then_some(())).await;
    let events = received(&receiver);
    assert_eq!(events.iter().filter(|event| event["type"] == "quorate.put").count(), 3_000);
    assert!(is_last(events.last().unwrap()), "{:?}", events.last());
}

#[apply(concurrent_test!)]
async fn a_change_feed_on_an_empty_store_sends_an_empty_snapshot_and_then_every_change() {
    let node = support::single_node().await;
    let (http, receiver) = (Http::new(&node.url), receiver());
    assert_eq!(http.revision().await, 0);
    add(&http, "/v1/syncs/hook", json!({ "sink": receiver.url, "data": [{ "from": "" }] })).await;
    http.put("k", "1").await;
    http.put("k", "2").await;
    until("both are delivered", async || (received(&receiver).len() == 4).then_some(())).await;
    assert_eq!(shown(&received(&receiver)), ["snapshot", "progress", "put k 1", "put k 2"]);
}
