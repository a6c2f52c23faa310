//! Small requests with large responses, over gRPC, the gateway and HTTP, from clients that do not read them yet.

use futures::stream::FuturesUnordered;
use quorate::internals::etcd_proto::etcdserverpb::request_op::Request;
use quorate::internals::etcd_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutResponse, RangeRequest, RequestOp, TxnRequest,
};
use reqwest::{RequestBuilder, Response};

use super::*;
use crate::support::TestNode;

const KIB: usize = 1024;
const VALUE_BYTES: usize = 300 * KIB;

/// The memory limit for responses. Large reads may use 7/8 of it, and writes have a separate budget of 1/4 of it.
const MEMORY: usize = 4 * 1024 * KIB;

/// Enough requests for their responses to total twice `MEMORY`.
const REQUESTS: usize = 28;

struct Setup {
    node: TestNode,
    http: Http,
    /// A client that buffers little, so a response stays in the node's memory until the test reads it.
    slow: reqwest::Client,
    /// The token for reading the metrics, once authentication is enabled.
    token: String,
}

impl Setup {
    /// Starts a node that has the key `large` and never drops a stalled response.
    async fn start(in_flight_max: usize) -> Self {
        let node = support::single_node_with(|api| {
            (api.answer_bytes_max, api.in_flight_max) = (MEMORY, in_flight_max);
            (api.idle_timeout, api.default_timeout) = (Duration::from_hours(1), Duration::from_secs(60));
        })
        .await;
        put(&connect(&node.url), "large", &"x".repeat(VALUE_BYTES)).await.unwrap();
        let slow = http2().http2_initial_stream_window_size(16 * 1024).build().unwrap();
        Self { http: Http::new(&node.url), node, slow, token: "none".to_owned() }
    }

    fn grpc(&self, method: &str, request: &impl Message) -> RequestBuilder {
        let call = self.slow.post(format!("{}/etcdserverpb.KV/{method}", self.node.url));
        call.header("content-type", "application/grpc").body(frame(&request.encode_to_vec()))
    }

    fn post(&self, path: &str, body: Value) -> RequestBuilder {
        self.slow.post(format!("{}{path}", self.node.url)).json(&body)
    }

    fn get(&self, path: &str) -> RequestBuilder {
        self.slow.get(format!("{}{path}", self.node.url))
    }

    async fn metric(&self, name: &str) -> usize {
        let authorization = format!("Bearer {}", self.token);
        let text =
            self.http.send("GET", "/metrics", &[("authorization", &authorization)], "").await.text().await.unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    }

    async fn response_bytes(&self) -> usize {
        self.metric("quorate_http_in_flight_bytes{kind=\"answers\"}").await
    }

    /// Sends requests, and returns once each has either got its response or waits for memory.
    async fn send(&self, requests: impl Iterator<Item = RequestBuilder>) -> Unread {
        let sent = requests.map(|request| tokio::spawn(async { request.send().await.unwrap() }));
        let mut unread = Unread { responses: Vec::new(), waiting: sent.collect() };
        eventually("all requests have a response or wait", async || {
            while let Some(Some(response)) = futures::FutureExt::now_or_never(unread.waiting.next()) {
                unread.responses.push(response.unwrap());
            }
            self.metric("quorate_http_requests_waiting_for_memory ").await == unread.waiting.len()
        })
        .await;
        unread
    }
}

struct Unread {
    responses: Vec<Response>,
    waiting: FuturesUnordered<tokio::task::JoinHandle<Response>>,
}

impl Unread {
    /// Reads all responses. Each must have the large value.
    async fn read_all(self, what: &str) {
        let responses = stream::iter(self.responses).chain(self.waiting.map(Result::unwrap));
        let read = |response: Response| async move {
            let (status, body) = (response.status(), response.bytes().await.unwrap());
            assert!(body.len() >= VALUE_BYTES, "{what}: {status} {}", body.escape_ascii());
        };
        responses.for_each_concurrent(None, read).await;
    }
}

fn range(end: &str) -> RangeRequest {
    RangeRequest { key: bytes("large"), range_end: bytes(end), ..RangeRequest::default() }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn large_responses_wait_for_memory_on_every_path_and_all_arrive() {
    let setup = Setup::start(2_048).await;
    let read = || Request::RequestRange(range(""));
    let write = Request::RequestPut(PutRequest { key: bytes("a"), ..PutRequest::default() });
    let keep = PutRequest { key: bytes("large"), ignore_value: true, prev_kv: true, ..PutRequest::default() };
    let http_get = json!({"get": {"key": "large"}});
    let paths = [
        ("one key", setup.grpc("Range", &range(""))),
        ("range", setup.grpc("Range", &range("m"))),
        ("read-only txn", setup.grpc("Txn", &txn([read()]))),
        ("txn", setup.grpc("Txn", &txn([write, read()]))),
        ("gateway", setup.post("/v3/kv/range", json!({"key": "bGFyZ2U="}))),
        ("HTTP value", setup.get("/v1/kv/large")),
        ("HTTP record", setup.get("/v1/kv/large").header("accept", "application/json")),
        ("HTTP listing", setup.get("/v1/kv?prefix=l")),
        ("HTTP search", setup.get("/v1/kv?contains=large")),
        ("HTTP history", setup.get("/v1/history/large")),
        ("HTTP read-only txn", setup.post("/v1/txn", json!({"success": [http_get]}))),
        ("HTTP txn", setup.post("/v1/txn", json!({"success": [{"put": {"key": "a", "value": ""}}, http_get]}))),
        ("previous value", setup.grpc("Put", &keep)),
    ];
    for (what, request) in paths {
        let unread = setup.send((0..REQUESTS).map(|_| request.try_clone().unwrap())).await;
        let (built, counted) = (unread.responses.len() * VALUE_BYTES, setup.response_bytes().await);
        assert!(0 < built && built <= counted && counted <= MEMORY * 5 / 4, "{what}: {built} bytes, {counted} counted");
        unread.read_all(what).await;
        eventually("the memory is free", async || setup.response_bytes().await == 0).await;
    }
}

#[apply(current_thread_test!)]
async fn a_delete_is_not_proposed_until_there_is_memory_for_its_previous_values() {
    let setup = Setup::start(2_048).await;
    let key = |number: usize| format!("k/{number:02}/");
    for number in 0..REQUESTS {
        setup.http.put(&key(number), "x".repeat(VALUE_BYTES)).await;
    }
    let delete = |number| {
        let (key, range_end) = (bytes(&key(number)), bytes(&key(number + 1)));
        setup.grpc("DeleteRange", &DeleteRangeRequest { key, range_end, prev_kv: true })
    };
    let unread = setup.send((0..REQUESTS).map(delete)).await;
    let left = setup.http.list("prefix=k/&count_only").await.count as usize;
    assert!(left > 0 && left == unread.waiting.len(), "{left} keys are left");
    unread.read_all("delete").await;
}

#[apply(current_thread_test!)]
async fn slow_readers_delay_no_write_lease_small_read_event_or_health_check() {
    // The number of waiting readers equals the limit of requests in flight.
    let setup = Setup::start(4).await;
    let (client, medium) = (connect(&setup.node.url), "m".repeat(100 * KIB));
    let waiting = FuturesUnordered::new();
    while setup.metric("quorate_http_requests_waiting_for_memory ").await < 4 {
        let before = setup.metric("quorate_http_requests_waiting_for_memory ").await;
        let request = setup.grpc("Range", &range(""));
        let response = tokio::spawn(async { request.send().await.unwrap() });
        eventually("the request has its response or waits", async || {
            response.is_finished() || setup.metric("quorate_http_requests_waiting_for_memory ").await > before
        })
        .await;
        waiting.push(response);
    }
    let mut events = watch(&client, "medium").await.unwrap();
    put(&client, "medium", &medium).await.unwrap();
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
    assert_eq!(get(&client, "medium").await.unwrap().kvs[0].value, medium);
    assert_eq!(setup.http.get("/v1/kv/medium").await.text().await.unwrap(), medium);
    let replace = PutRequest { key: bytes("large"), ignore_value: true, prev_kv: true, ..PutRequest::default() };
    let replaced: PutResponse = client.unary(PUT, replace).await.unwrap();
    assert_eq!(replaced.prev_kv.unwrap().value.len(), VALUE_BYTES);
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    let lease: LeaseGrantResponse = client.unary("/etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
    let renewals =
        client.stream("/etcdserverpb.Lease/LeaseKeepAlive", stream::iter([LeaseKeepAliveRequest { id: lease.id }]));
    let mut renewals: Streaming<LeaseKeepAliveResponse> = renewals.await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 600);
    let health = client.unary::<_, HealthCheckResponse>("/grpc.health.v1.Health/Check", HealthCheckRequest::default());
    assert_eq!(health.await.unwrap().status(), ServingStatus::Serving);
    assert_eq!(setup.metric("quorate_http_requests_waiting_for_memory ").await, 4);
    Unread { responses: Vec::new(), waiting }.read_all("slow reader").await;
}

#[apply(current_thread_test!)]
async fn a_read_only_user_can_not_use_the_memory_reserved_for_writes_by_adding_a_put_to_a_txn() {
    let setup = Setup::start(2_048).await;
    let root = crate::etcd_api::watch::enable_auth(&setup.http).await;
    let reader = crate::etcd_api::watch::add_user(&setup.http, &root, "reader", &[("read", "large")]).await;
    let setup = Setup { token: root.clone(), ..setup };
    let unread = setup.send((0..REQUESTS).map(|_| setup.grpc("Range", &range("")).bearer_auth(&reader))).await;
    let write = Request::RequestPut(PutRequest { key: bytes("a"), ..PutRequest::default() });
    let request = txn([write, Request::RequestRange(range(""))]);
    let denied = tokio::spawn(setup.grpc("Txn", &request).bearer_auth(&reader).send());
    let waits = async || setup.metric("quorate_http_requests_waiting_for_memory ").await > unread.waiting.len();
    eventually("it waits with the other reads", waits).await;
    let allowed = setup.grpc("Txn", &request).bearer_auth(&root).send().await.unwrap();
    assert!(allowed.bytes().await.unwrap().len() >= VALUE_BYTES);
    unread.read_all("slow reader").await;
    assert_eq!(denied.await.unwrap().unwrap().headers()["grpc-status"], "7");
}

#[apply(current_thread_test!)]
async fn a_gateway_watch_counts_only_its_pending_json_line_toward_the_response_memory_limit() {
    let setup = Setup::start(2_048).await;
    let create = json!({"create_request": {"key": "bGFyZ2U=", "start_revision": 1}});
    let mut watch = setup.post("/v3/watch", create).send().await.unwrap();
    let json_bytes = VALUE_BYTES / 3 * 4;
    let holds_the_line = async || (json_bytes..json_bytes + KIB).contains(&setup.response_bytes().await);
    eventually("the line is counted", holds_the_line).await;
    let mut text = Vec::new();
    while text.len() < json_bytes || !text.ends_with(b"\n") {
        text.extend_from_slice(&watch.chunk().await.unwrap().unwrap());
    }
    let line: Value =
        serde_json::from_slice(text.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap()).unwrap();
    assert_eq!(line["result"]["events"][0]["kv"]["value"], "eHh4".repeat(VALUE_BYTES / 3));
}

#[apply(current_thread_test!)]
async fn clients_that_flood_streams_without_reading_responses_fail_no_put_or_lease_grant() {
    const MEMORY: usize = 16 * 1024 * KIB;
    let node = support::single_node_with(|api| api.in_flight_bytes_max = MEMORY).await;
    let client = connect(&node.url);
    put(&client, "a", "").await.unwrap();
    // With an HTTP/2 receive window of zero the node can't respond, so it soon stops reading the stream's requests.
    let deaf = http2().http2_initial_stream_window_size(0).build().unwrap();
    let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
    let requests = Bytes::from(frame(&progress.encode_to_vec()).repeat(MEMORY / 4 / 7));
    let mut floods = Vec::new();
    for _ in 0..6 {
        // The client takes the next part only once the node has taken the one before.
        let (sent, is_sent) = tokio::sync::oneshot::channel::<()>();
        let parts =
            (0..requests.len()).step_by(64 * KIB).map(|at| requests.slice(at..requests.len().min(at + 64 * KIB)));
        let end = stream::once(async move { drop(sent) }).filter_map(|()| future::pending());
        let body = stream::iter(parts.collect::<Vec<_>>()).chain(end).map(Ok::<_, std::io::Error>);
        let call =
            deaf.post(format!("{}/etcdserverpb.Watch/Watch", node.url)).header("content-type", "application/grpc");
        floods.push(tokio::spawn(call.body(reqwest::Body::wrap_stream(body)).send()));
        let _ = is_sent.await;
    }
    put(&client, "a", &"x".repeat(1_400_000)).await.unwrap();
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    client.unary::<_, LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
    drop((floods, deaf));
    // The client's tasks must run for its connection to close.
    tokio::task::spawn_blocking(move || drop(node)).await.unwrap();
}
