//! Mirrors between two clusters: the initial copy, watching, comparison, switchover, and errors.

use std::time::Duration;

use quorate::wire::{Record, SyncInfo, SyncState, SyncsReply};
use serde_json::json;

use crate::http::{Http, Refused, refused};
use crate::support::{self, PATIENCE};

/// The records under a prefix, from all pages.
async fn records(http: &Http, prefix: &str) -> Vec<Record> {
    let (mut records, mut query) = (Vec::new(), format!("prefix={prefix}"));
    loop {
        let page = http.list(&format!("{query}&limit=500")).await;
        records.extend(page.items);
        let Some(cursor) = page.next_cursor else { return records };
        query = format!("cursor={cursor}");
    }
}

/// Keys and values under a prefix, with the prefix stripped.
pub(crate) async fn pairs(http: &Http, prefix: &str) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let items = records(http, prefix).await;
    items.iter().map(|item| (text(&item.key[prefix.len()..]), text(item.value.as_ref().unwrap()))).collect()
}

pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = quorate::internals::clock::now() + PATIENCE;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(quorate::internals::clock::now() < deadline, "{what} within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for the newest format level. A new cluster raises its level only after it has started serving.
pub(crate) async fn newest_level(node: &support::TestNode) {
    node.node
        .raise_level(quorate::internals::state::Level::NEWEST, quorate::internals::clock::now() + PATIENCE)
        .await
        .unwrap();
}

/// Waits for an alarm of a node, and returns its detail.
pub(crate) async fn alarm(node: &support::TestNode, name: &str) -> String {
    until(name, async || node.node.local_alarms().into_iter().find(|alarm| alarm.name == name)).await.detail
}

pub(crate) async fn syncs(http: &Http) -> Vec<SyncInfo> {
    http.get("/v1/syncs").await.json::<SyncsReply>().await.unwrap().syncs
}

/// Waits until the leader reports that the first sync has caught up with its source.
pub(crate) async fn caught_up(http: &Http, source: &Http) -> SyncInfo {
    let newest = source.revision().await;
    until("the sync catches up", async || {
        let found = syncs(http).await.into_iter().next()?;
        let is_there = found.state == SyncState::Following && found.source_revision >= Some(newest);
        // `source_revision` is used because revisions without mirrored changes are recorded only now and then.
        is_there.then_some(found)
    })
    .await
}

pub(crate) async fn add(http: &Http, target: &str, sources: &[&str], from: &str, into: &str) {
    let body = json!({ "source": sources, "data": [{ "from": from, "into": into }] }).to_string();
    let answer = http.send("PUT", target, &[], body).await;
    assert_eq!(answer.status(), 201, "{}", answer.text().await.unwrap());
}

pub(crate) async fn equal(source: (&Http, &str), here: (&Http, &str)) {
    until("both sides are equal", async || {
        (pairs(source.0, source.1).await == pairs(here.0, here.1).await).then_some(())
    })
    .await;
}

#[apply(concurrent_test!)]
async fn a_mirror_copies_existing_keys_and_then_applies_every_change_once() {
    let (source, here) = (support::single_node().await, support::single_node().await);
    let (there, http) = (Http::new(&source.url), Http::new(&here.url));
    for number in 0..700 {
        there.put(&format!("shop/{number:03}"), format!("{number}")).await;
    }
    there.put("other", "stays there").await;
    add(&http, "/v1/syncs/shop", &[&source.url], "shop/", "copy/").await;
    equal((&there, "shop/"), (&http, "copy/")).await;
    caught_up(&http, &there).await;
    let before = http.revision().await;
    for number in 0..50 {
        there.put("shop/counter", format!("{number}")).await;
        there.put("other", format!("{number}")).await;
    }
    let body =
        json!({ "success": [{ "put": { "key": "shop/new", "value": "1" } }, { "delete": { "prefix": "shop/0" } }] });
    there.txn(body).await;
    equal((&there, "shop/"), (&http, "copy/")).await;
    assert_eq!(http.revision().await, before + 51, "one revision per source revision that touches the prefix");
    let found = caught_up(&http, &there).await;
    let first_copy = found.compared.unwrap();
    assert_eq!((found.trouble, first_copy.equal, first_copy.repaired), (None, 700, 0));
    there.put("other", "changes nothing here").await;
    let newest = there.revision().await;
    until("progress advances without mirrored changes", async || {
        (syncs(&http).await[0].revision == newest).then_some(())
    })
    .await;

    let read_only = refused("PUT", "/v1/kv/copy/x", 409, "conflict");
    let reply = http.refused(&Refused { body: "x".into(), ..read_only }).await;
    assert!(reply.detail.contains("the sync shop") && reply.detail.contains("promote"), "{}", reply.detail);
    assert_eq!(http.send("POST", "/v1/syncs/shop/verify", &[], "").await.status(), 200);
    let count = pairs(&there, "shop/").await.len() as u64;
    until("all was compared", async || {
        let compared = syncs(&http).await[0].compared.unwrap();
        ((compared.equal, compared.repaired) == (count, 0)).then_some(())
    })
    .await;
    assert_eq!(http.send("POST", "/v1/syncs/shop/promote", &[], "").await.status(), 200);
    http.put("copy/x", "mine").await;
    assert!(syncs(&http).await.is_empty());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn repeated_switchovers_under_load_lose_no_write() {
    let (a, b) = (support::single_node().await, support::single_node().await);
    let sides = [Http::new(&a.url), Http::new(&b.url)];
    for side in [&a, &b] {
        newest_level(side).await;
    }
    assert_eq!(sides[0].send("PUT", "/v1/kv/k/0?ttl=10m", &[], "0").await.status(), 201);
    add(&sides[1], "/v1/syncs/k", &[&a.url], "k/", "k/").await;
    caught_up(&sides[1], &sides[0]).await;
    let (mut written, mut to) = (vec![0], 1);
    let stop = tokio_util::sync::CancellationToken::new();
    let writer = tokio::spawn({
        let (stop, sides) = (stop.clone(), [Http::new(&a.url), Http::new(&b.url)]);
        async move {
            let mut number = 1;
            while !stop.is_cancelled() {
                // At most one side accepts writes at any moment.
                for side in &sides {
                    if side
                        .send("PUT", &format!("/v1/kv/k/{number}"), &[], number.to_string())
                        .await
                        .status()
                        .is_success()
                    {
                        written.push(number);
                        number += 1;
                    }
                }
            }
            written
        }
    });
    for _ in 0..4 {
        assert_eq!(sides[to].send("POST", "/v1/syncs/k/switch", &[], "").await.status(), 202);
        until("the switchover completes", async || syncs(&sides[to]).await.is_empty().then_some(())).await;
        to = 1 - to;
        until("the other side follows", async || {
            syncs(&sides[to]).await.iter().any(|sync| sync.state == SyncState::Following).then_some(())
        })
        .await;
    }
    stop.cancel();
    let mut written: Vec<String> = writer.await.unwrap().iter().map(ToString::to_string).collect();
    written.sort();
    equal((&sides[1 - to], "k/"), (&sides[to], "k/")).await;
    let found: Vec<String> = pairs(&sides[to], "k/").await.into_iter().map(|(key, _)| key).collect();
    let leased = async |side: &Http| records(side, "k/").await.into_iter().filter(|item| item.lease != 0).count();
    assert_eq!(leased(&sides[1 - to]).await, 1, "the key still expires on the writable side");
    until("the mirror has no lease of its own", async || (leased(&sides[to]).await == 0).then_some(())).await;
    assert!(written.len() > 4);
    assert_eq!(found, written);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_survives_a_failover_and_reports_loops() {
    let source = support::single_node().await;
    let there = Http::new(&source.url);
    let mut cluster = support::cluster(3).await;
    there.put("k/1", "1").await;
    let leader = cluster.leader().await;
    add(&Http::new(&cluster.nodes[leader].url), "/v1/syncs/k", &[&source.url], "k/", "k/").await;
    equal((&there, "k/"), (&Http::new(&cluster.nodes[leader].url), "k/")).await;
    cluster.stop(leader).await;
    there.put("k/2", "2").await;
    let other = &cluster.nodes[(leader + 1) % 3].url;
    equal((&there, "k/"), (&Http::new(other), "k/")).await;

    let itself = support::single_node().await;
    let http = Http::new(&itself.url);
    add(&http, "/v1/syncs/k", &[&itself.url], "a/", "b/").await;
    let trouble = until("the trouble is reported", async || syncs(&http).await.remove(0).trouble).await;
    assert!(trouble.contains("this cluster itself"), "{trouble}");

    // A loop of two mirrors.
    let (one, other) = (support::single_node().await, support::single_node().await);
    let https = [Http::new(&one.url), Http::new(&other.url)];
    https[1].put("k/1", "1").await;
    add(&https[0], "/v1/syncs/k", &[&other.url], "k/", "k/").await;
    caught_up(&https[0], &https[1]).await;
    add(&https[1], "/v1/syncs/back?overwrite=true", &[&one.url], "k/", "k/").await;
    let trouble = until("the loop is reported", async || syncs(&https[1]).await.remove(0).trouble).await;
    assert!(trouble.contains("by its sync k"), "{trouble}");

    // A loop of three.
    let third = support::single_node().await;
    let last = Http::new(&third.url);
    add(&https[1], "/v1/syncs/c?overwrite=true", &[&third.url], "c/", "c/").await;
    until("it follows", async || {
        syncs(&https[1]).await.iter().any(|sync| sync.name == "c" && sync.state == SyncState::Following).then_some(())
    })
    .await;
    add(&https[0], "/v1/syncs/c", &[&other.url], "c/", "c/").await;
    until("the source's upstream is known", async || {
        syncs(&https[0]).await.iter().any(|sync| sync.name == "c" && !sync.upstream.is_empty()).then_some(())
    })
    .await;
    add(&last, "/v1/syncs/c?overwrite=true", &[&one.url], "c/", "c/").await;
    let trouble = until("the long loop is reported", async || syncs(&last).await.remove(0).trouble).await;
    assert!(trouble.contains("by its sync c"), "{trouble}");
}

#[apply(current_thread_test!)]
async fn an_invalid_sync_declaration_is_refused() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("full/x", "1").await;
    let declared = |data: serde_json::Value| json!({ "source": ["http://127.0.0.1:1"], "data": data }).to_string();
    let part = |into: &str| json!([{ "from": "a/", "into": into }]);
    let put = |path, status, code| refused("PUT", path, status, code);
    for (case, body) in [
        (put("/v1/syncs/a", 400, "bad_request"), "{}".to_owned()),
        (put("/v1/syncs/a", 400, "bad_request"), declared(json!([]))),
        (put("/v1/syncs/a", 400, "bad_request"), json!({ "source": ["nowhere"], "data": part("a/") }).to_string()),
        (put("/v1/syncs/a!", 400, "bad_request"), declared(part("a/"))),
        (put("/v1/syncs/a", 409, "conflict"), declared(part("full/"))),
        (refused("POST", "/v1/syncs/a/pause", 404, "not_found"), String::new()),
        (refused("POST", "/v1/syncs/a/other", 400, "bad_request"), String::new()),
        (refused("GET", "/v1/syncs/a", 404, "not_found"), String::new()),
    ] {
        http.refused(&Refused { body, ..case }).await;
    }
    assert!(syncs(&http).await.is_empty());
}

#[apply(concurrent_test!)]
async fn compacted_history_and_a_full_quota_only_delay_a_mirror() {
    let (source, here) = (support::single_node().await, support::single_node().await);
    let (there, http) = (Http::new(&source.url), Http::new(&here.url));
    there.put("k/1", "1").await;
    there.put("k/2", "2").await;
    add(&http, "/v1/syncs/k", &[&source.url], "k/", "k/").await;
    caught_up(&http, &there).await;
    assert_eq!(http.send("POST", "/v1/syncs/k/pause", &[], "").await.status(), 200);
    there.txn(json!({ "success": [{ "delete": { "key": "k/1" } }, { "put": { "key": "k/3", "value": "3" } }] })).await;
    there.put("k/2", "new").await;
    let newest = there.revision().await;
    let compact = json!({ "revision": newest }).to_string();
    assert_eq!(there.send("POST", "/v1/compact", &[], compact).await.status(), 200);
    assert_eq!(pairs(&http, "k/").await.len(), 2, "a paused one changes nothing");
    assert_eq!(http.send("POST", "/v1/syncs/k/resume", &[], "").await.status(), 200);
    equal((&there, "k/"), (&http, "k/")).await;

    let quota = |bytes: u64| json!({ "limit_bytes": bytes }).to_string();
    assert_eq!(http.send("PUT", "/v1/quotas/k/", &[], quota(20)).await.status(), 200);
    there.put("k/4", "far too much for it").await;
    there.put("k/5", "5").await;
    let trouble = until("the quota is reported", async || syncs(&http).await.remove(0).trouble).await;
    assert!(trouble.contains("the quota for 'k/' allows 20 bytes"), "{trouble}");
    assert_eq!(http.send("PUT", "/v1/quotas/k/", &[], quota(1_000)).await.status(), 200);
    equal((&there, "k/"), (&http, "k/")).await;
    until("the trouble is over", async || syncs(&http).await[0].trouble.is_none().then_some(())).await;
}

#[apply(concurrent_test!)]
async fn a_mirror_repair_rewrites_only_the_keys_that_differ_from_the_source() {
    let (source, here) = (support::single_node().await, support::single_node().await);
    let (there, http) = (Http::new(&source.url), Http::new(&here.url));
    for thousand in 0..12 {
        let put = |number| json!({ "put": { "key": format!("k/{:06}", thousand * 1_000 + number), "value": "same" } });
        there.txn(json!({ "success": (0..1_000).map(put).collect::<Vec<_>>() })).await;
    }
    add(&http, "/v1/syncs/k", &[&source.url], "k/", "copy/").await;
    caught_up(&http, &there).await;
    assert_eq!(http.send("POST", "/v1/syncs/k/promote", &[], "").await.status(), 200);
    http.put("copy/000100", "changed").await;
    http.put("copy/new", "more").await;
    assert_eq!(http.send("DELETE", "/v1/kv/copy/011000", &[], "").await.status(), 200);
    let before = http.revision().await;
    add(&http, "/v1/syncs/k?overwrite=true", &[&source.url], "k/", "copy/").await;
    let compared = caught_up(&http, &there).await.compared.unwrap();
    assert_eq!((compared.equal, compared.repaired), (11_999, 2), "a first copy does not repair the missing key");
    let digest = async |http: &Http, prefix: &str| {
        let reply = http.get(&format!("/v1/digest?prefix={prefix}&skip={}&limit=100000", prefix.len())).await;
        let reply: serde_json::Value = reply.json().await.unwrap();
        assert_eq!((&reply["keys"], reply.get("last")), (&json!(12_000), None));
        reply["digest"].clone()
    };
    assert_eq!(digest(&http, "copy/").await, digest(&there, "k/").await);
    assert!(http.revision().await <= before + 3, "what is equal is left as it is");
}
