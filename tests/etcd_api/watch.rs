//! etcd's Watch service through gRPC: events, progress, limits and permissions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::mpsc;
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use quorate::internals::etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use quorate::internals::etcd_proto::mvccpb::{Event, KeyValue};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::etcd_api::client::{assert_error, bytes, connect, put, with_token};
use crate::http::Http;
use crate::support::{self, PATIENCE};

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const MIB: usize = 1024 * 1024;

/// An open Watch stream.
pub(crate) struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    pub(crate) async fn open(client: &Client) -> Self {
        let (requests, sent) = mpsc::unbounded();
        Self { requests, responses: client.stream("/etcdserverpb.Watch/Watch", sent).await.unwrap() }
    }

    pub(crate) fn send(&self, request: RequestUnion) {
        self.requests.unbounded_send(WatchRequest { request_union: Some(request) }).unwrap();
    }

    pub(crate) async fn try_next(&mut self) -> Result<Option<WatchResponse>, Status> {
        timeout(PATIENCE, self.responses.message()).await.expect("a response")
    }

    pub(crate) async fn next(&mut self) -> WatchResponse {
        self.try_next().await.unwrap().expect("the stream is open")
    }

    pub(crate) async fn create(&mut self, request: WatchCreateRequest) -> i64 {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created && !response.canceled && response.events.is_empty(), "{response:?}");
        response.watch_id
    }

    async fn refusal(&mut self, request: WatchCreateRequest) -> String {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert_eq!((response.created, response.canceled, response.watch_id), (true, true, -1));
        response.cancel_reason
    }

    /// Asks for progress. Returns the events of each watch that come before it, and its revision.
    pub(crate) async fn until_progress(&mut self) -> (BTreeMap<i64, Vec<Event>>, i64) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let mut events = BTreeMap::<i64, Vec<Event>>::new();
        loop {
            let response = self.next().await;
            assert!(!response.canceled && !response.created, "{response:?}");
            if response.watch_id == -1 {
                return (events, revision(&response));
            }
            events.entry(response.watch_id).or_default().extend(response.events);
        }
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.unwrap().revision
}

pub(crate) fn key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: bytes(key), ..WatchCreateRequest::default() }
}

/// All keys under `name/`.
pub(crate) fn under(name: &str) -> WatchCreateRequest {
    WatchCreateRequest { range_end: bytes(&format!("{name}0")), ..key(&format!("{name}/")) }
}

/// Formats events: `a=1@2` for a put, `-a@3` for a delete, and `<1` after either for a previous value.
pub(crate) fn shown(events: &[Event]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let show = |event: &Event| {
        let KeyValue { key, value, mod_revision, .. } = event.kv.as_ref().unwrap();
        let change =
            if event.r#type == 0 { format!("{}={}", text(key), text(value)) } else { format!("-{}", text(key)) };
        let previous = event.prev_kv.as_ref().map(|previous| format!("<{}", text(&previous.value)));
        format!("{change}@{mod_revision}{}", previous.unwrap_or_default())
    };
    events.iter().map(show).collect::<Vec<_>>().join(" ")
}

async fn delete(http: &Http, prefix: &str) {
    http.txn(json!({ "success": [{ "delete": { "prefix": prefix } }] })).await;
}

async fn compact(client: &Client, revision: i64) {
    let request = CompactionRequest { revision, physical: true };
    let _: CompactionResponse = client.unary("/etcdserverpb.KV/Compact", request).await.unwrap();
}

/// Waits until the node has removed compacted versions from its disk.
async fn until_removed(http: &Http) {
    let removed = async {
        while http.get("/metrics").await.text().await.unwrap().contains("\nquorate_compacted_versions_total 0\n") {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, removed).await.expect("no watch holds compacted history for long");
}

/// An HTTP request that must succeed.
pub(crate) async fn ask(http: &Http, token: &str, method: &str, path: &str, body: Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = http.send(method, path, &[("authorization", &format!("Bearer {token}"))], body).await;
    let (status, text) = (response.status(), response.text().await.unwrap());
    assert!(status.is_success(), "{method} {path}: {status} {text}");
    serde_json::from_str(&text).unwrap_or_default()
}

/// Enables authentication, and returns the administrator's token.
pub(crate) async fn enable_auth(http: &Http) -> String {
    ask(http, "none", "POST", "/v1/auth/enable", json!({ "user": "root" })).await["token"].as_str().unwrap().to_owned()
}

/// Gives the role `name` these permissions, each on a prefix.
pub(crate) async fn set_role(http: &Http, root: &str, name: &str, rights: &[(&str, &str)]) {
    let rights: Vec<_> = rights.iter().map(|(right, prefix)| json!({ "right": right, "prefix": prefix })).collect();
    ask(http, root, "PUT", &format!("/v1/auth/roles/{name}"), json!({ "rights": rights })).await;
}

/// Creates a user with a role of the same name, and returns a token.
pub(crate) async fn add_user(http: &Http, root: &str, name: &str, rights: &[(&str, &str)]) -> String {
    set_role(http, root, name, rights).await;
    ask(http, root, "PUT", &format!("/v1/auth/users/{name}"), json!({ "roles": [name] })).await;
    ask(http, root, "POST", "/v1/auth/tokens", json!({ "user": name })).await["token"].as_str().unwrap().to_owned()
}

#[apply(one_worker_test!)]
async fn watches_are_numbered_refused_and_canceled_as_in_etcd() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut watches = Watches::open(&client).await;
    watches.send(RequestUnion::CreateRequest(key("a")));
    let created = watches.next().await;
    assert_eq!((created.created, created.watch_id, revision(&created)), (true, 0, 1));
    assert_eq!(watches.create(WatchCreateRequest { watch_id: 1, ..key("a") }).await, 1);
    assert_eq!(watches.create(key("a")).await, 2);
    for (request, reason) in [
        (WatchCreateRequest { watch_id: 2, ..key("b") }, "mvcc: duplicate watch ID provided on the WatchStream"),
        (WatchCreateRequest { range_end: bytes("b"), ..key("b") }, "mvcc: watcher range is empty"),
        (
            WatchCreateRequest { start_revision: -1, ..key("b") },
            "etcdserver: mvcc: required revision has been compacted",
        ),
    ] {
        assert_eq!(watches.refusal(request).await, reason);
    }
    assert!(watches.refusal(key(&"k".repeat(5_000))).await.starts_with("quorate: "));
    for watch_id in [77, 1] {
        watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }
    let canceled = watches.next().await;
    assert_eq!((canceled.canceled, canceled.watch_id, canceled.cancel_reason.as_str()), (true, 1, ""));
    put(&client, "a", "1").await.unwrap();
    assert_eq!(watches.until_progress().await.0.into_keys().collect::<Vec<_>>(), [0, 2]);

    watches.requests.close_channel();
    put(&client, "a", "2").await.unwrap();
    let response = watches.next().await;
    assert_eq!((shown(&response.events), revision(&response)), ("a=2@3".to_owned(), 3), "after a half-close");
}

#[apply(one_worker_test!)]
async fn each_watch_on_a_stream_applies_its_key_range_event_filters_and_prev_kv_option() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let mut watches = Watches::open(&client).await;
    let expected = [
        (key("p/a"), "p/a=1@2 p/a=2@5 -p/a@6"),
        (WatchCreateRequest { prev_kv: true, ..under("p") }, "p/a=1@2 p/ab=x@3 p/a=2@5<1 -p/a@6<2 -p/ab@6<x"),
        (WatchCreateRequest { range_end: bytes("\0"), ..key("p/ab") }, "p/ab=x@3 q=y@4 -p/ab@6"),
        (WatchCreateRequest { filters: vec![0], ..under("p") }, "-p/a@6 -p/ab@6"),
        (WatchCreateRequest { filters: vec![1, 9], ..key("p/a") }, "p/a=1@2 p/a=2@5"),
        (WatchCreateRequest { filters: vec![0, 1], ..under("p") }, ""),
        (WatchCreateRequest { start_revision: 5, ..key("p/a") }, "p/a=2@5 -p/a@6"),
        (key(""), ""),
    ];
    for (request, _) in &expected {
        watches.create(request.clone()).await;
    }
    for (key, value) in [("p/a", "1"), ("p/ab", "x"), ("q", "y"), ("p/a", "2")] {
        put(&client, key, value).await.unwrap();
    }
    delete(&http, "p/").await;
    let (mut live, progress) = watches.until_progress().await;
    assert_eq!(progress, 6);
    let deleted = KeyValue { key: bytes("p/a"), mod_revision: 6, ..KeyValue::default() };
    let updated = KeyValue { create_revision: 2, mod_revision: 5, version: 2, value: bytes("2"), ..deleted.clone() };
    assert_eq!((&live[&0][1].kv, &live[&0][2].kv), (&Some(updated), &Some(deleted)));
    for (id, (request, events)) in (0..).zip(expected) {
        assert_eq!(shown(&live.remove(&id).unwrap_or_default()), events, "{request:?}");
        let replay =
            watches.create(WatchCreateRequest { start_revision: request.start_revision.max(1), ..request }).await;
        assert_eq!(shown(&watches.until_progress().await.0.remove(&replay).unwrap_or_default()), events);
    }
}

#[apply(one_worker_test!)]
async fn a_watch_starts_at_the_compacted_revision_and_not_before() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    put(&client, "p/a", "1").await.unwrap();
    delete(&http, "p/").await;
    put(&client, "p/a", "2").await.unwrap();
    put(&client, "p/a", "3").await.unwrap();
    compact(&client, 3).await;
    let mut watches = Watches::open(&client).await;
    let id = watches.create(WatchCreateRequest { start_revision: 2, ..under("p") }).await;
    let end = watches.next().await;
    assert_eq!((end.watch_id, end.canceled, end.compact_revision, revision(&end)), (id, true, 3, 0));
    assert!(end.events.is_empty() && end.cancel_reason.is_empty());
    // Only the first cancel gets a response.
    (0..2).for_each(|_| watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id })));
    let confirmed = watches.next().await;
    assert_eq!((confirmed.watch_id, confirmed.canceled, confirmed.compact_revision), (id, true, 0));
    watches.create(WatchCreateRequest { start_revision: 3, prev_kv: true, ..under("p") }).await;
    assert_eq!(shown(&watches.next().await.events), "-p/a@3 p/a=2@4 p/a=3@5<2");
}

#[apply(one_worker_test!)]
async fn a_watch_from_a_future_revision_gets_no_progress_notification_and_delays_no_other_watch() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut watches = Watches::open(&client).await;
    assert_eq!(watches.until_progress().await.1, 1, "without any watch");
    watches.create(WatchCreateRequest { start_revision: 3, ..key("a") }).await;
    let quiet = watches.create(key("quiet")).await;
    put(&client, "a", "early").await.unwrap();
    watches.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let progress = watches.next().await;
    assert_eq!((progress.watch_id, revision(&progress), progress.events.len()), (quiet, 2, 0));
    put(&client, "a", "now").await.unwrap();
    let (events, progress) = watches.until_progress().await;
    assert_eq!((shown(&events[&0]), progress), ("a=now@3".to_owned(), 3));
}

#[apply(one_worker_test!)]
async fn only_an_idle_watch_with_progress_notify_gets_progress_notifications() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut watches = Watches::open(&client).await;
    watches.create(key("silent")).await;
    let id = watches.create(WatchCreateRequest { progress_notify: true, ..key("quiet") }).await;
    put(&client, "other", "1").await.unwrap();
    loop {
        let progress = watches.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (id, 0));
        if revision(&progress) == 2 {
            break;
        }
    }
}

#[apply(one_worker_test!)]
async fn a_progress_notification_follows_exactly_the_events_up_to_its_revision_under_concurrent_writes() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut watches = Watches::open(&client).await;
    watches.create(key("quiet")).await;
    for _ in 0..50 {
        watches.create(under("p")).await;
    }
    let write = async |name: &str| {
        loop {
            put(&client, name, "v").await.unwrap();
        }
    };
    let check = async {
        let mut seen = vec![1; 50];
        while seen[0] < 200 {
            let acknowledged = put(&client, "p/own", "v").await.unwrap().header.unwrap().revision;
            let (events, progress) = watches.until_progress().await;
            assert!(progress >= acknowledged);
            for (id, last) in (1..).zip(&mut seen) {
                let revisions =
                    events.get(&id).into_iter().flatten().map(|event| event.kv.as_ref().unwrap().mod_revision);
                assert_eq!(revisions.collect::<Vec<_>>(), (*last + 1..=progress).collect::<Vec<_>>());
                *last = progress;
            }
        }
    };
    tokio::select! {
        () = check => {}
        _ = futures::future::join_all(["p/a", "p/b", "p/c"].map(&write)) => {}
    }
}

#[apply(one_worker_test!)]
async fn a_large_revision_is_split_only_for_a_watch_that_asks_for_fragments() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    for number in 0..5 {
        put(&client, &format!("p/{number}"), &"v".repeat(600_000)).await.unwrap();
    }
    delete(&http, "p/").await;
    for (fragment, expected) in [(false, vec![(5, false)]), (true, vec![(2, true), (2, true), (1, false)])] {
        let mut watches = Watches::open(&client).await;
        watches.create(WatchCreateRequest { start_revision: 7, prev_kv: true, fragment, ..under("p") }).await;
        for expected in expected {
            let response = watches.next().await;
            assert_eq!(((response.events.len(), response.fragment), revision(&response)), (expected, 7));
            assert!(response.events.iter().all(|event| event.prev_kv.as_ref().unwrap().value.len() == 600_000));
        }
    }
}

#[apply(one_worker_test!)]
async fn a_watch_ends_rather_than_lose_previous_values_or_buffer_for_a_stalled_client() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let mut stalled = Watches::open(&connect(&node.url)).await;
    stalled.create(under("p")).await;
    for number in 0..50 {
        http.put(&format!("p/{number}"), vec![b'v'; MIB]).await;
    }
    let mut watches = Watches::open(&client).await;
    watches.create(WatchCreateRequest { prev_kv: true, ..under("p") }).await;
    delete(&http, "p/").await;
    let end = watches.next().await;
    assert!(end.canceled && end.events.is_empty() && end.cancel_reason.contains("of revision 52 are too large"));

    // Compaction removes the events that the node has not buffered for the stalled client.
    compact(&client, 52).await;
    until_removed(&http).await;
    let mut last = 1;
    let end = loop {
        let response = stalled.next().await;
        for event in &response.events {
            assert_eq!(std::mem::replace(&mut last, event.kv.as_ref().unwrap().mod_revision) + 1, last);
        }
        if response.canceled {
            break response;
        }
    };
    assert!(end.compact_revision == 52 && last < 30, "{last}");
}

#[apply(one_worker_test!)]
async fn a_compaction_right_after_a_large_delete_cancels_no_watch() {
    const KEYS: usize = 10_000;
    // Less than the responses need together, so that the streams wait for memory.
    let node = support::single_node_with(|api| api.answer_bytes_max = MIB).await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    for thousand in 0..KEYS / 1_000 {
        let puts = (0..1_000).map(|number| json!({ "put": { "key": format!("p/{thousand}/{number}"), "value": "v" } }));
        http.txn(json!({ "success": puts.collect::<Vec<_>>() })).await;
    }
    let mut streams = Vec::new();
    for _ in 0..3 {
        let mut watches = Watches::open(&connect(&node.url)).await;
        for request in [key("idle"), under("p"), WatchCreateRequest { prev_kv: true, ..under("p") }] {
            watches.create(request).await;
        }
        streams.push(watches);
    }
    let write = async {
        delete(&http, "p/").await;
        put(&client, "other", "1").await.unwrap();
        compact(&client, put(&client, "other", "2").await.unwrap().header.unwrap().revision).await;
        until_removed(&http).await;
        put(&client, "idle", "v").await.unwrap();
    };
    let read = async |mut watches: Watches| {
        let mut seen = BTreeMap::new();
        while seen.len() < 3 {
            let WatchResponse { watch_id, events, canceled: false, .. } = watches.next().await else {
                panic!("canceled")
            };
            let with_previous = events.iter().filter(|event| event.prev_kv.is_some()).count();
            assert_eq!(seen.insert(watch_id, (events.len(), with_previous)), None);
        }
        assert_eq!(seen.into_values().collect::<Vec<_>>(), [(1, 0), (KEYS, 0), (KEYS, KEYS)]);
    };
    tokio::join!(write, futures::future::join_all(streams.into_iter().map(&read)));
}

#[apply(one_worker_test!)]
async fn pipelined_requests_at_a_follower_are_authorized_and_answered_in_order() {
    let cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[leader].url);
    let root = enable_auth(&http).await;
    let token = add_user(&http, &root, "ada", &[("watch", "a/")]).await;
    let admin = with_token(&connect(&cluster.nodes[leader].url), &root);
    let follower = &cluster.nodes[(leader + 1) % 3];
    follower.node.catch_up(quorate::internals::clock::now() + PATIENCE).await;
    let mut watches = Watches::open(&with_token(&connect(&follower.url), &token)).await;
    let before = put(&admin, "a/1", "before").await.unwrap().header.unwrap().revision;
    let mut expected = Vec::new();
    for watch_id in 1..=5_000 {
        // Only a watch without a start revision has to wait for the leader.
        let start_revision = if watch_id % 3 == 0 { before + 1 } else { 0 };
        let name = if watch_id % 1_000 == 0 { "secret".to_owned() } else { format!("a/{watch_id}") };
        watches.send(RequestUnion::CreateRequest(WatchCreateRequest { watch_id, start_revision, ..key(&name) }));
        expected.push(if name == "secret" { (-1, true, DENIED) } else { (watch_id, true, "") });
        if watch_id % 100 == 2 {
            watches.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            expected.push((watch_id, false, ""));
        }
    }
    for expected in expected {
        let response = watches.next().await;
        assert_eq!((response.watch_id, response.created, response.cancel_reason.as_str()), expected);
        assert_eq!(revision(&response), before);
    }
    put(&admin, "a/2", "canceled").await.unwrap();
    put(&admin, "a/1", "after").await.unwrap();
    assert_eq!(shown(&watches.next().await.events), format!("a/1=after@{}", before + 2));
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_stream_holds_30_000_watches() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let mut watches = Watches::open(&client).await;
    for number in 0..30_000 {
        watches.send(RequestUnion::CreateRequest(WatchCreateRequest { start_revision: 2, ..key(&number.to_string()) }));
    }
    for id in 0..30_000 {
        assert_eq!(watches.next().await.watch_id, id);
    }
    put(&client, "29999", "v").await.unwrap();
    assert_eq!(watches.next().await.watch_id, 29_999);
}

#[apply(one_worker_test!)]
async fn a_watch_needs_its_permission_for_as_long_as_it_is_open() {
    let node = support::single_node().await;
    let (client, http) = (connect(&node.url), Http::new(&node.url));
    let root = enable_auth(&http).await;
    let token = add_user(&http, &root, "ada", &[("watch", "a/"), ("watch", "b/")]).await;
    let mut watches = Watches::open(&with_token(&client, &token)).await;
    assert_eq!(watches.refusal(WatchCreateRequest { range_end: bytes("\0"), ..key("b/1") }).await, DENIED);
    let admin = with_token(&client, &root);
    let (lost, kept) = (watches.create(under("a")).await, watches.create(key("b/1")).await);
    set_role(&http, &root, "ada", &[("watch", "b/")]).await;
    let end = watches.next().await;
    assert_eq!((end.watch_id, end.canceled, end.cancel_reason.as_str()), (lost, true, DENIED));
    for key in ["a/1", "secret", "b/1"] {
        put(&admin, key, "v").await.unwrap();
    }
    let events: Vec<_> = watches.until_progress().await.0.iter().map(|(id, events)| (*id, shown(events))).collect();
    assert_eq!(events, [(kept, "b/1=v@4".to_owned())]);

    ask(&http, &root, "DELETE", "/v1/auth/users/ada", Value::Null).await;
    assert_error(watches.try_next().await, Code::Unavailable, "etcdserver: invalid auth token");
}

#[apply(one_worker_test!)]
async fn watches_miss_and_repeat_nothing_across_a_failover() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let follower = connect(&cluster.nodes[(leader + 1) % 3].url);
    put(&follower, "p/a", "before").await.unwrap();
    let (mut staying, mut moving) =
        (Watches::open(&follower).await, Watches::open(&connect(&cluster.nodes[leader].url)).await);
    staying.create(under("p")).await;
    moving.create(under("p")).await;
    put(&follower, "p/a", "1").await.unwrap();
    assert_eq!(shown(&moving.next().await.events), "p/a=1@3");
    cluster.stop(leader).await;
    assert_eq!(moving.try_next().await.unwrap_err().code(), Code::Unavailable);
    put(&follower, "p/a", "2").await.unwrap();

    let mut moved = Watches::open(&connect(&cluster.nodes[(leader + 2) % 3].url)).await;
    moved.create(WatchCreateRequest { start_revision: 4, ..under("p") }).await;
    assert_eq!(shown(&moved.next().await.events), "p/a=2@4");
    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(staying.next().await.events);
    }
    assert_eq!(shown(&events), "p/a=1@3 p/a=2@4");
}

#[apply(one_worker_test!)]
async fn progress_notifications_come_at_the_configured_interval() {
    let node = support::single_node_with_etcd(|etcd| etcd.progress_interval = Some(Duration::from_millis(100))).await;
    let mut watches = Watches::open(&connect(&node.url)).await;
    let id = watches.create(WatchCreateRequest { progress_notify: true, ..key("a") }).await;
    let five = async {
        for _ in 0..5 {
            assert_eq!(watches.next().await.watch_id, id);
        }
    };
    timeout(Duration::from_secs(19), five).await.expect("the default interval takes at least 20 s");
}

#[apply(one_worker_test!)]
async fn a_header_is_ahead_of_undelivered_events_only_with_the_setting() {
    for (is_set, expected) in [(false, [2, 3]), (true, [3, 3])] {
        let node = support::single_node_with_etcd(|etcd| etcd.watch_store_revision = is_set).await;
        let client = connect(&node.url);
        for _ in 0..2 {
            put(&client, "a", &"x".repeat(MIB)).await.unwrap();
        }
        let mut watches = Watches::open(&client).await;
        watches.create(WatchCreateRequest { start_revision: 1, ..key("a") }).await;
        assert_eq!([revision(&watches.next().await), revision(&watches.next().await)], expected);
    }
}

#[apply(one_worker_test!)]
async fn events_keep_the_written_order_only_with_the_setting_and_only_in_etcds_watches() {
    let mut ordering = quorate::server::EtcdConfig::default();
    ordering.ordering = true;
    let cluster = support::cluster_with_etcd(&[ordering, Default::default()]).await;
    let (with, without) = (&cluster.nodes[0], &cluster.nodes[1]);
    for node in [with, without] {
        crate::etcd_api::auth::client_of(node).await;
    }
    for (writer, watcher, expected) in [(with, without, "cab"), (without, with, "abc")] {
        let puts = ["b", "c", "a", "b"].map(|key| json!({"put": {"key": format!("k/{key}"), "value": "v"}}));
        let revision = Http::new(&writer.url).txn(json!({"success": puts})).await.revision;
        let mut watches = Watches::open(&connect(&watcher.url)).await;
        watches.create(WatchCreateRequest { start_revision: revision as i64, ..under("k") }).await;
        let keys: String =
            watches.next().await.events.into_iter().map(|event| char::from(event.kv.unwrap().key[2])).collect();
        assert_eq!(keys, expected);

        let mut own = Http::new(&watcher.url).get(&format!("/v1/watch?prefix=k/&from_revision={revision}")).await;
        let mut text = String::new();
        while text.matches("k/").count() < 3 {
            text += &String::from_utf8_lossy(&timeout(PATIENCE, own.chunk()).await.unwrap().unwrap().unwrap());
        }
        assert!(["k/a", "k/b", "k/c"].map(|key| text.find(key).unwrap()).is_sorted(), "{text}");
    }
}
