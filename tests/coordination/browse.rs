//! Browsing over HTTP, with the client and with the command line: the key tree, search, history, leases and locks.

use std::path::Path;

use bytes::Bytes;
use quorate::client::{ListOptions, WriteOptions};
use quorate::types::{Key, KeyRange, LeaseId};
use quorate::wire::{OlderVersions, VersionKind};
use serde_json::{Value, json};

use crate::coordination::mirrors::{cli_output, run_cli};
use crate::coordination::syncs::{newest_level, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::coordination::{client, key};
use crate::http::{Http, refused};
use crate::support;

pub(crate) async fn get(http: &Http, path: &str) -> Value {
    let response = http.get(path).await;
    let (status, body) = (response.status(), response.json::<Value>().await.unwrap());
    assert_eq!(status, 200, "{path}: {body}");
    body
}

/// One field of each object in an array.
pub(crate) fn column(objects: &Value, field: &str) -> Value {
    objects.as_array().unwrap().iter().map(|object| object[field].clone()).collect()
}

async fn put_all(http: &Http, keys: impl IntoIterator<Item = String>, lease: u64) {
    let puts: Vec<Value> =
        keys.into_iter().map(|key| json!({ "put": { "key": key, "value": "", "lease": lease } })).collect();
    for some in puts.chunks(1_000) {
        http.txn(json!({ "success": some })).await;
    }
}

async fn grant(http: &Http, id: u64) {
    let body = json!({ "id": id, "ttl_seconds": 600 }).to_string();
    assert_eq!(http.send("POST", "/v1/leases", &[], body).await.status(), 201);
}

#[apply(current_thread_test!)]
async fn a_listing_with_a_delimiter_is_paginated_at_one_revision_across_members() {
    let cluster = support::cluster(3).await;
    let [first, second] = [0, 1].map(|at| Http::new(&cluster.nodes[at].url));
    for name in ["a/", "a/b/1", "a/b/2", "a/c", "a/d/e/f", "a/%FF/1", "a/%FF%FF", "b"] {
        first.put(name, "v").await;
    }
    let page = get(&first, "/v1/kv?prefix=a/&delimiter=/&limit=3").await;
    assert_eq!((column(&page["items"], "key"), &page["prefixes"]), (json!(["a/", "a/c"]), &json!(["a/b/"])));
    first.send("DELETE", "/v1/kv?prefix=a/d", &[], "").await;
    let next = get(&second, &format!("/v1/kv?cursor={}", page["next_cursor"].as_str().unwrap())).await;
    assert_eq!((&next["revision"], &next["next_cursor"]), (&json!(8), &Value::Null));
    assert_eq!((&next["prefixes"], &next["prefixes_base64"]), (&json!(["a/d/"]), &json!(["YS//Lw=="])));
    assert_eq!(column(&next["items"], "key_base64"), json!(["YS///w=="]));

    for (query, prefixes) in [
        ("", json!(["a/b/"])),
        ("revision=8&order=desc", json!(["a/d/", "a/b/"])),
        ("revision=8&after=a/b/", json!(["a/d/"])),
        ("revision=8&after=a/d/&order=desc", json!(["a/b/"])),
        ("consistency=stale&min_revision=9", json!(["a/b/"])),
        ("consistency=bounded&max_staleness=1h&min_revision=9", json!(["a/b/"])),
    ] {
        assert_eq!(
            get(&second, &format!("/v1/kv?prefix=a/&delimiter=/&{query}")).await["prefixes"],
            prefixes,
            "{query}"
        );
    }
    assert_eq!(cli_output(&second, "list a/ --delimiter /"), "a/\tv\na/b/\na/c\tv\na/\\xff/\na/\\xff\\xff\tv\n");
    assert_eq!(cli_output(&second, "list --delimiter / --desc --keys-only --limit 1"), "b\n");
    let printed: Value = serde_json::from_str(&cli_output(&second, "list a/ --delimiter / --output json")).unwrap();
    let mut whole = get(&second, "/v1/kv?prefix=a/&delimiter=/").await;
    whole.as_object_mut().unwrap().remove("next_cursor");
    assert_eq!(printed, whole);

    first.send("POST", "/v1/compact", &[], r#"{"revision":9}"#).await;
    second.refused(&refused("GET", "/v1/kv?delimiter=/&revision=8", 410, "revision_compacted")).await;
    let lines = second.send("GET", "/v1/kv?delimiter=/", &[("accept", "application/x-ndjson")], "").await;
    assert_eq!(lines.status(), 400);
}

#[apply(current_thread_test!)]
async fn the_version_history_of_a_key_includes_deletes_and_ends_at_the_compacted_revision() {
    let node = support::single_node().await;
    let (http, client) = (Http::new(&node.url), client([node.url.as_str()]));
    newest_level(&node).await;
    http.put("k", "1").await;
    http.put("k", &b"\xFF"[..]).await;
    http.send("DELETE", "/v1/kv/k", &[], "").await;
    http.put("k?ttl=10m", "4").await;
    let page = get(&http, "/v1/history/k?limit=3").await;
    assert_eq!(column(&page["versions"], "type"), json!(["put", "delete", "put"]));
    assert_eq!((&page["next_revision"], &page["older"], &page["key"]), (&json!(1), &json!("kept"), &json!("k")));
    let (newest, binary) = (&page["versions"][0], &page["versions"][2]);
    assert!(
        newest["time_min_unix_ms"].is_u64() && newest["time_min_unix_ms"] == newest["time_max_unix_ms"],
        "{newest}"
    );
    assert_eq!(newest["lease_string"], newest["lease"].to_string());
    assert_eq!((&binary["value_base64"], &binary["version"]), (&json!("/w=="), &json!(2)));
    let last = get(&http, "/v1/history?key=k&revision=1&keys_only").await;
    assert_eq!((&last["older"], &last["versions"][0]["value_bytes"]), (&json!("none"), &json!(1)));
    assert!(last["versions"][0].get("value").is_none());

    client.compact(quorate::types::Revision::new(2)).await.unwrap();
    let page = client.history_page(&key("k"), ListOptions::default()).await.unwrap().value;
    let versions: Vec<_> = page.versions.iter().map(|one| (one.mod_revision, one.kind, one.value.as_deref())).collect();
    let (put, delete) = (VersionKind::Put, VersionKind::Delete);
    assert_eq!(versions, [(4, put, Some(&b"4"[..])), (3, delete, None), (2, put, Some(b"\xFF"))]);
    assert_eq!((page.older, page.compacted_revision), (OlderVersions::Compacted, 2));
    let text = cli_output(&http, "history k");
    assert!(text.starts_with("4\t2") && text.contains("\tdelete\n2\t") && text.contains("were compacted"), "{text}");
    let printed: Value = serde_json::from_str(&cli_output(&http, "history k --limit 2 --output json")).unwrap();
    assert_eq!((column(&printed["versions"], "mod_revision"), &printed["older"]), (json!([4, 3]), &json!("kept")));
    let (code, text) = run_cli(&http, Path::new("."), "history absent");
    assert!(code == Some(1) && text.contains("no key 'absent' since revision 2"), "{text}");

    for (path, status, code) in [
        ("/v1/history/k?revision=1", 410, "revision_compacted"),
        ("/v1/history/k?limit=1001", 400, "bad_request"),
        ("/v1/history/k?key=k", 400, "bad_request"),
        ("/v1/history/", 400, "invalid_key"),
        ("/v1/history", 400, "invalid_key"),
    ] {
        http.refused(&refused("GET", path, status, code)).await;
    }
}

#[apply(current_thread_test!)]
async fn a_page_of_large_versions_ends_at_its_byte_limit() {
    let node = support::single_node().await;
    let (client, name) = (client([node.url.as_str()]), Key::new(&b"a/../\xFF"[..]).unwrap());
    for _ in 0..3 {
        // Each value takes 3 MiB when escaped in JSON.
        client.put(&name, Bytes::from(vec![1; 512 * 1024]), WriteOptions::default()).await.unwrap();
    }
    let page = client.history_page(&name, ListOptions::default()).await.unwrap().value;
    assert_eq!((&page.key, page.versions.len(), page.next_revision), (name.as_bytes(), 2, Some(1)));
    let printed = cli_output(&Http::new(&node.url), "list --contains A/. --keys-only");
    assert_eq!(printed, "a/../\\xff\n");
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn key_search_and_lock_listing_scan_a_bounded_number_of_keys_per_page() {
    let node = support::single_node().await;
    let (http, client) = (Http::new(&node.url), client([node.url.as_str()]));
    newest_level(&node).await;
    put_all(&http, (0..52_000).map(|number| format!("k/{number:05}")), 0).await;
    grant(&http, 0xAB).await;
    put_all(&http, ["z/Needle/ab".to_owned()], 0xAB).await;
    let search = async |cursor| client.search_page(&KeyRange::all(), b"nEEdle", cursor, ListOptions::default()).await;
    let first = search(None).await.unwrap().value;
    assert!(first.items.is_empty() && (50_000..52_000).contains(&first.examined), "{}", first.examined);
    let last = search(first.next_cursor.as_deref()).await.unwrap().value;
    assert_eq!((last.items.len(), first.examined + last.examined, last.next_cursor), (1, 52_001, None));

    // The lock is found through its lease.
    let page = client.locks_page(b"", None).await.unwrap().value;
    assert_eq!((&page.locks[0].name[..], page.next_cursor), (&b"z/Needle"[..], None));
    // With many leased keys, the lock is found by scanning the key range page by page.
    put_all(&http, (0..10_000).map(|number| format!("k/{number:05}")), 0xAB).await;
    let page = client.locks_page(b"", None).await.unwrap().value;
    assert!(page.locks.is_empty() && page.next_cursor.is_some());
    assert!(cli_output(&http, "locks").contains("z/Needle  171"));
    let lease = client.lease_details(LeaseId::ZERO).await.unwrap().value.leases.remove(0);
    assert_eq!((lease.key_count, lease.more_keys, lease.keys.len()), (100, true, 3));
}

#[apply(current_thread_test!)]
async fn a_follower_lists_locks_and_leases_with_their_remaining_time() {
    let cluster = support::cluster(3).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    let http = Http::new(&follower.url);
    newest_level(follower).await;
    for id in 1..=3 {
        grant(&http, id).await;
    }
    // Leases 2, 3 and 1 queue for `jobs`, in that order. `mixed/x` is not a lock claim, so it blocks the lock `mixed`.
    for (name, lease) in [("jobs/2", 2), ("jobs/3", 3), ("jobs/1", 1), ("jobs/a/1", 1), ("mixed/x", 1), ("mixed/2", 2)]
    {
        http.put(&format!("{name}?lease={lease}"), if name == "jobs/a/1" { "host" } else { "" }).await;
    }
    http.put("plain/3", "").await;
    let page = until("the leader reports the times", async || {
        Some(get(&http, "/v1/locks").await).filter(|page| page["locks"][0]["holder"]["remaining_seconds"].is_u64())
    });
    let page = page.await;
    assert_eq!(column(&page["locks"], "name"), json!(["jobs", "jobs/a"]));
    let (jobs, election) = (&page["locks"][0], &page["locks"][1]);
    assert_eq!(jobs["holder"]["fencing_token"], get(&http, "/v1/locks/jobs").await["fencing_token"]);
    assert_eq!((column(&jobs["waiters"], "lease"), &jobs["waiter_count"]), (json!([3, 1]), &json!(2)));
    assert!((1..=600).contains(&jobs["waiters"][1]["remaining_seconds"].as_u64().unwrap()));
    assert_eq!((&election["holder"]["value"], &election["holder"]["ttl_seconds"]), (&json!("host"), &json!(600)));

    let first = get(&http, "/v1/locks?prefix=j&limit=1").await;
    let cursor = first["next_cursor"].as_str().unwrap();
    let next = get(&http, &format!("/v1/locks?prefix=j&limit=1&cursor={cursor}")).await;
    assert_eq!((column(&next["locks"], "name"), &next["next_cursor"]), (json!(["jobs/a"]), &Value::Null));
    http.refused(&refused("GET", &format!("/v1/locks?prefix=m&cursor={cursor}"), 400, "bad_request")).await;
    assert_eq!(get(&http, "/v1/locks?prefix=jobs/2").await["locks"], json!([]), "the prefix does not cover the queue");

    let leases = get(&http, "/v1/leases?details=true&limit=2").await;
    assert_eq!((column(&leases["leases"], "key_count"), &leases["more"]), (json!([3, 2]), &json!(true)));
    assert_eq!(leases["leases"][1]["keys"], json!(["jobs/2", "mixed/2"]));
    assert!(cli_output(&http, "lease list --details").starts_with("LEASE  TTL  LEFT"));
}

#[apply(current_thread_test!)]
async fn browsing_shows_only_what_the_caller_may_read() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "read", "prefix": "open/" }, { "right": "write", "prefix": "" }]);
    let ada = user(&http, &root, "ada", rights).await;
    for (bearer, id) in [(&ada, 1), (&root, 2)] {
        assert_eq!(ask(&http, bearer, "POST", "/v1/leases", json!({ "id": id, "ttl_seconds": 600 })).await.0, 201);
    }
    for name in ["open/a/1", "open/b/1", "closed/a/1", "closed/b/1"] {
        assert_eq!(ask(&http, &ada, "PUT", &format!("/v1/kv/{name}?lease=1"), json!("v")).await.0, 201);
    }
    for path in
        ["/v1/kv?prefix={}&delimiter=/", "/v1/kv?prefix={}&contains=1", "/v1/history/{}a/1", "/v1/locks?prefix={}"]
    {
        for (prefix, status) in [("open/", 200), ("closed/", 403), ("open", 403)] {
            assert_eq!(
                ask(&http, &ada, "GET", &path.replace("{}", prefix), Value::Null).await.0,
                status,
                "{path} {prefix}"
            );
        }
    }
    for query in ["delimiter=/", "contains=1"] {
        let (_, page) = ask(&http, &root, "GET", &format!("/v1/kv?prefix=closed/&{query}&limit=1"), Value::Null).await;
        let path = format!("/v1/kv?cursor={}", page["next_cursor"].as_str().unwrap());
        assert_eq!(ask(&http, &ada, "GET", &path, Value::Null).await.0, 403, "a cursor grants nothing");
    }
    let hidden = |number| json!({ "put": { "key": format!("closed/{number}"), "value": "", "lease": 1 } });
    let puts = json!({ "success": (0..900).map(hidden).collect::<Vec<_>>() });
    assert_eq!(ask(&http, &root, "POST", "/v1/txn", puts).await.0, 200);
    let (_, own) = ask(&http, &ada, "GET", "/v1/leases?details=true", Value::Null).await;
    assert_eq!((column(&own["leases"], "owner"), &own["leases"][0]["key_count"]), (json!(["ada"]), &json!(2)));
    assert_eq!(own["leases"][0]["more_keys"], false);
    assert_eq!(own["leases"][0]["keys"], json!(["open/a/1", "open/b/1"]));
}

#[apply(current_thread_test!)]
async fn a_keys_only_watch_omits_values_without_affecting_other_watches() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("k", "secret").await;
    for (query, value) in [("&keys_only=true", None), ("", Some(json!("secret"))), ("&keys_only=true", None)] {
        let path = format!("/v1/watch?from_revision=1{query}");
        let (mut response, mut text) =
            (http.send("GET", &path, &[("accept", "application/x-ndjson")], "").await, String::new());
        while !(text.contains("\"changes\"") && text.ends_with('\n')) {
            text.push_str(std::str::from_utf8(&response.chunk().await.unwrap().unwrap()).unwrap());
        }
        let message: Value =
            serde_json::from_str(text.lines().find(|line| line.contains("\"changes\"")).unwrap()).unwrap();
        let event = &message["events"][0];
        assert_eq!((&event["key"], event.get("value")), (&json!("k"), value.as_ref()), "{query}");
    }
    http.refused(&refused("GET", "/v1/watch?keys_only=true&prev=true", 400, "bad_request")).await;
}
