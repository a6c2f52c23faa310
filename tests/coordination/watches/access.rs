//! Streams end when their caller loses access, and name a revision from which resuming misses nothing.

use std::time::Duration;

use quorate::wire::WatchMessage;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;

use super::Lines;
use super::stalled::{MIB, begin};
use crate::coordination::syncs::until;
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support::{self, PATIENCE};

/// Reads a watch to its end: the revisions that were delivered, and the revision and reason of the end.
async fn to_end(mut watch: Lines) -> (Vec<u64>, u64, String) {
    let mut delivered = Vec::new();
    loop {
        match watch.next().await.expect("a watch does not end in silence") {
            WatchMessage::Changes { revision, .. } => delivered.push(revision),
            WatchMessage::End { revision, reason } => return (delivered, revision, reason),
            _ => {}
        }
    }
}

async fn put(http: &Http, bearer: &str, key: &str, bytes: usize) -> u64 {
    let (_, reply) = ask(http, bearer, "PUT", &format!("/v1/kv/{key}"), json!("x".repeat(bytes))).await;
    reply["mod_revision"].as_u64().unwrap()
}

async fn enable_auth(http: &Http) -> String {
    let new: Value = http.send("POST", "/v1/auth/enable", &[], r#"{"user":"root"}"#).await.json().await.unwrap();
    format!("Bearer {}", new["token"].as_str().unwrap())
}

#[apply(current_thread_test!)]
async fn a_watch_whose_token_expires_ends_at_the_last_change_it_delivered() {
    let (_node, http, root) = node_with_auth().await;
    let (_, new) = ask(&http, &root, "POST", "/v1/auth/tokens", json!({ "ttl_seconds": 2 })).await;
    let expiring = format!("Bearer {}", new["token"].as_str().unwrap());
    let watch = Lines::open(&http, "/v1/watch?key=a&from_revision=1", Some(&expiring)).await;
    let idle = Lines::open(&http, "/v1/watch?key=b&progress=1m", Some(&expiring)).await;
    let writing = async {
        loop {
            put(&http, &root, "a", 1).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (delivered, end, _) = tokio::select! {
        ended = to_end(watch) => ended,
        () = writing => unreachable!(),
    };
    assert_eq!(delivered, (1..=end).collect::<Vec<_>>());
    assert_eq!(to_end(idle).await.0, [0; 0]);
}

#[apply(current_thread_test!)]
async fn a_watch_that_ends_while_it_waits_for_memory_does_not_count_the_change_as_delivered() {
    let limits = (MIB, Duration::from_hours(1));
    let node = support::single_node_with(|api| (api.answer_bytes_max, api.idle_timeout) = limits).await;
    let http = Http::new(&node.url);
    let root = enable_auth(&http).await;
    let ada = user(&http, &root, "ada", json!([{ "right": "watch", "prefix": "a" }])).await;
    put(&http, &root, "large", 2 * MIB).await;
    let mut unread =
        begin(&http, "/v1/kv?prefix=large", &format!("authorization: {root}\r\naccept: application/x-ndjson\r\n"))
            .await;
    // A listing's headers are sent before its memory is reserved, so wait for the first byte of the body.
    tokio::io::AsyncReadExt::read_u8(&mut unread).await.unwrap();
    let revoked = Lines::open(&http, "/v1/watch?key=a", Some(&ada)).await;
    let stopped = Lines::open(&http, "/v1/watch?key=a", Some(&root)).await;
    let revision = put(&http, &root, "a", 100_000).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/roles/ada", json!({ "rights": [] })).await.0, 200);
    let (delivered, end, _) = to_end(revoked).await;
    assert_eq!((delivered, end), (Vec::new(), revision - 1));
    let stopping = tokio::task::spawn_blocking(move || drop(node));
    let (delivered, end, _) = to_end(stopped).await;
    assert_eq!((delivered, end), (Vec::new(), revision - 1));
    drop(unread);
    stopping.await.unwrap();
}

#[apply(current_thread_test!)]
async fn a_streamed_listing_is_broken_off_when_its_permission_is_revoked() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "read", "prefix": "a/" }])).await;
    for key in ["a/1", "a/2", "a/3"] {
        put(&http, &root, key, MIB).await;
    }
    put(&http, &root, "a/last", 1).await;
    let headers = format!("authorization: {ada}\r\naccept: application/x-ndjson\r\nconnection: close\r\n");
    let mut listing = begin(&http, "/v1/kv?prefix=a/", &headers).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/roles/ada", json!({ "rights": [] })).await.0, 200);
    let mut rest = Vec::new();
    let _ = tokio::time::timeout(PATIENCE, listing.read_to_end(&mut rest)).await.expect("the listing ends");
    let rest = String::from_utf8(rest).unwrap();
    assert!(!rest.contains("a/last") && !rest.ends_with("\r\n0\r\n\r\n"));
}

#[apply(current_thread_test!)]
async fn a_snapshot_download_is_broken_off_when_its_user_is_removed() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "admin", "prefix": "" }])).await;
    // Random bytes do not compress, so the snapshot file is as large as the value.
    let mut value = vec![0_u8; 4 * MIB];
    rand::fill(&mut value[..]);
    assert_eq!(http.send("PUT", "/v1/kv/a", &[("authorization", &root)], value).await.status(), 201);
    let mut download = begin(&http, "/v1/snapshot", &format!("authorization: {ada}\r\nconnection: close\r\n")).await;
    assert!(ask(&http, &root, "DELETE", "/v1/auth/users/ada", Value::Null).await.0 < 300);
    let mut rest = Vec::new();
    let _ = tokio::time::timeout(PATIENCE, download.read_to_end(&mut rest)).await.expect("the download ends");
    assert!(rest.len() < 4 * MIB);
}

/// Takes the lock `l` as `holder`, and returns once `waiter` is queued for it. The task gives the status of the
/// waiter's request.
async fn queue_for_lock(http: &Http, holder: &str, waiter: &str) -> JoinHandle<u16> {
    let claim = json!({ "ttl_seconds": 600, "wait_seconds": 60 });
    assert_eq!(ask(http, holder, "POST", "/v1/locks/l", claim.clone()).await.0, 200);
    let (own, waiter) = (Http::new(&http.url), waiter.to_owned());
    let waiting = tokio::spawn(async move { ask(&own, &waiter, "POST", "/v1/locks/l", claim).await.0 });
    until("the waiter is queued", async || {
        (ask(http, holder, "GET", "/v1/kv?prefix=l/", Value::Null).await.1["count"] == 2).then_some(())
    })
    .await;
    waiting
}

#[apply(current_thread_test!)]
async fn a_lock_waiter_and_an_election_observer_end_when_their_permission_is_revoked() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "lock", "prefix": "l" }, { "right": "read", "prefix": "l" }]);
    let ada = user(&http, &root, "ada", rights).await;
    let waiting = queue_for_lock(&http, &root, &ada).await;
    let observer = Lines::open(&http, "/v1/elections/l?watch=true", Some(&ada)).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/roles/ada", json!({ "rights": [] })).await.0, 200);
    assert!(to_end(observer).await.2.contains("ada"));
    assert_eq!(waiting.await.unwrap(), 403);
}

#[apply(current_thread_test!)]
async fn a_node_that_is_cut_off_ends_its_streams_and_starts_no_watch() {
    let mut cluster = support::cluster(2).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[1 - leader].url);
    let root = enable_auth(&http).await;
    for key in ["a/1", "a/2", "a/3"] {
        put(&http, &root, key, MIB).await;
    }
    put(&http, &root, "a/last", 1).await;
    let waiting = queue_for_lock(&http, &root, &root).await;
    let watch = Lines::open(&http, "/v1/watch?key=b", Some(&root)).await;
    let observer = Lines::open(&http, "/v1/elections/l?watch=true", Some(&root)).await;
    let headers = format!("authorization: {root}\r\naccept: application/x-ndjson\r\nconnection: close\r\n");
    let mut listing = begin(&http, "/v1/kv?prefix=a/", &headers).await;
    cluster.stop(leader).await;
    for stream in [watch, observer] {
        let (_, _, reason) = to_end(stream).await;
        assert!(reason.contains("no quorum has confirmed"), "{reason}");
    }
    assert_eq!(waiting.await.unwrap(), 503);
    let mut rest = Vec::new();
    let _ = tokio::time::timeout(PATIENCE, listing.read_to_end(&mut rest)).await.expect("the listing ends");
    assert!(!String::from_utf8(rest).unwrap().contains("a/last"));
    assert_eq!(ask(&http, &root, "GET", "/v1/watch?from_revision=1", Value::Null).await.0, 503);
}
