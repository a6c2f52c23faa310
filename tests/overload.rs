//! An overloaded node: which requests it rejects, with which response, and which it keeps serving.
//!
//! The tests set low limits, fill them with requests that can't finish yet, and wait for `/metrics` to show that.
//! `scripts/overload` measures throughput and latency under real load.

use std::time::Duration;

use quorate::internals::raft::Timers;
use quorate::internals::state::{Principal, Txn, TxnOp};
use quorate::types::{Key, LeaseId};
use quorate::wire::{OutcomeKind, Problem};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::http::{Headers, Http, header, problem_of};
use crate::support;
use crate::support::PATIENCE;

const MIB: usize = 1024 * 1024;

/// Paths that are served under any load.
const EXEMPT_PATHS: [&str; 5] = ["/healthz", "/metrics", "/v1/status", "/v1/cluster", "/openapi.json"];

/// The value of a metric, or 0 if it is not exported yet.
async fn series(http: &Http, name: &str) -> f64 {
    let text = http.get("/metrics").await.text().await.unwrap();
    let value = |line: &str| line.strip_prefix(name).and_then(|rest| rest.strip_prefix(' '))?.parse().ok();
    text.lines().find_map(value).unwrap_or(0.0)
}

/// Waits until a metric is at least `least`.
async fn reached(http: &Http, name: &str, least: f64) {
    let coming = async {
        while series(http, name).await < least {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, coming).await.unwrap_or_else(|_| panic!("{name} does not reach {least}"));
}

/// One connection, kept over several requests.
struct Connection(TcpStream);

impl Connection {
    async fn open(http: &Http) -> Self {
        Self(TcpStream::connect(http.url.trim_start_matches("http://")).await.unwrap())
    }

    async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.write_all(bytes.as_ref()).await.unwrap();
    }

    /// Reads one answer: its status, its head and its body.
    async fn answer(&mut self) -> (u16, String, Vec<u8>) {
        let reading = async {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(self.0.read_u8().await.expect("an answer comes before the connection ends"));
            }
            let head = String::from_utf8(head).unwrap().to_lowercase();
            let length = head.split("content-length: ").nth(1).expect("an answer has a length");
            let mut body = vec![0; length.split("\r\n").next().unwrap().parse().unwrap()];
            self.0.read_exact(&mut body).await.unwrap();
            (head[9..12].parse().unwrap(), head, body)
        };
        tokio::time::timeout(PATIENCE, reading).await.expect("an answer comes")
    }

    /// Reads a 429 response, which must say that nothing was applied and when to retry.
    async fn refusal(&mut self) {
        let (status, head, body) = self.answer().await;
        let shown = String::from_utf8_lossy(&body).into_owned();
        assert_eq!(status, 429, "{head}{shown}");
        assert!(head.contains("\r\nretry-after: 1\r\n"), "{head}");
        let problem: Problem = serde_json::from_str(&shown).unwrap();
        assert_eq!(problem.code.as_str(), "too_many_requests");
        assert!(problem.retryable && problem.outcome == OutcomeKind::NotApplied, "{shown}");
    }
}

fn put(key: &str, headers: &str, length: usize) -> String {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nhost: x\r\n{headers}content-length: {length}\r\n\r\n")
}

async fn refused(
    http: &Http,
    method: &str,
    path: &str,
    headers: Headers<'_>,
    body: impl Into<reqwest::Body>,
) -> Problem {
    let response = http.send(method, path, headers, body).await;
    assert_eq!(header(response.headers(), "retry-after"), "1", "{method} {path}");
    problem_of(response, 429, "too_many_requests", path).await
}

async fn assert_exempt_paths_are_served(http: &Http) {
    for path in EXEMPT_PATHS {
        assert_eq!(http.get(path).await.status(), 200, "{path}");
    }
}

#[apply(current_thread_test!)]
async fn a_request_over_the_limit_is_refused_and_its_connection_stays_open() {
    let node = support::single_node_with(|api| api.in_flight_max = 1).await;
    let http = Http::new(&node.url);
    http.put("k", "v").await;
    let mut waiting = Connection::open(&http).await;
    // This read waits for a revision that the test writes below, bypassing the API.
    let next = http.revision().await + 1;
    waiting.send(format!("GET /v1/kv/k?min_revision={next} HTTP/1.1\r\nhost: x\r\nquorate-timeout: 60s\r\n\r\n")).await;
    // The metrics request is the second one in flight.
    reached(&http, "quorate_http_requests_in_flight", 2.0).await;

    let mut excess = Connection::open(&http).await;
    for _ in 0..3 {
        excess.send(put("other", "", 5) + "value").await;
        excess.refusal().await;
        excess.send("GET /v1/kv/k HTTP/1.1\r\nhost: x\r\n\r\n").await;
        excess.refusal().await;
    }
    assert_exempt_paths_are_served(&http).await;
    assert_eq!(http.get("/readyz").await.status(), 200);
    assert_eq!(series(&http, "quorate_http_requests_refused_total{reason=\"requests\"}").await, 6.0);

    let written = TxnOp::Put { key: Key::new("k").unwrap(), value: "w".into(), lease: LeaseId::ZERO };
    let written = Txn { success: vec![written], ..Txn::default() };
    node.node.write(written, Principal::Anonymous, None, quorate::internals::clock::now() + PATIENCE).await.unwrap();
    assert_eq!(waiting.answer().await.0, 200);
    excess.send(put("k", "", 5) + "value").await;
    assert_eq!(excess.answer().await.0, 200, "the slot is free again");
}

#[apply(current_thread_test!)]
async fn request_bodies_over_the_memory_limit_are_refused_before_they_are_read() {
    let node = support::single_node_with(|api| api.in_flight_bytes_max = 16 * MIB).await;
    let http = Http::new(&node.url);
    let value = vec![b'x'; 4 * MIB];
    let mut uploads = Vec::new();
    for upload in 0..4 {
        let mut wire = Connection::open(&http).await;
        wire.send(put(&format!("large/{upload}"), "", value.len())).await;
        // Send all but the last byte, so that the request holds its memory and can't finish.
        wire.send(&value[1..]).await;
        uploads.push(wire);
    }
    let bodies = "quorate_http_in_flight_bytes{kind=\"bodies\"}";
    reached(&http, bodies, 16.0 * MIB as f64).await;
    assert_eq!(series(&http, bodies).await, 16.0 * MIB as f64, "bounded, and counted");

    let mut excess = Connection::open(&http).await;
    excess.send(put("k", "expect: 100-continue\r\n", MIB)).await;
    excess.refusal().await;
    let mut excess = Connection::open(&http).await;
    for _ in 0..2 {
        excess.send(put("k", "", MIB)).await;
        excess.send(vec![b'y'; MIB]).await;
        excess.refusal().await;
        // A chunked body, whose length is unknown.
        excess.send("PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n").await;
        excess.refusal().await;
    }
    let detail = refused(&http, "PUT", "/v1/kv/k", &[], vec![b'y'; MIB]).await.detail;
    assert!(detail.contains("request bodies"), "{detail}");
    assert_exempt_paths_are_served(&http).await;
    assert!(series(&http, "quorate_http_requests_refused_total{reason=\"body_bytes\"}").await >= 6.0);
    assert_eq!(http.get("/v1/kv/k").await.status(), 404, "nothing was changed by what was refused");

    for (number, mut wire) in uploads.into_iter().enumerate() {
        wire.send("x").await;
        assert_eq!(wire.answer().await.0, 201, "{number}");
    }
    assert_eq!(series(&http, bodies).await, 0.0);
    http.put("k", vec![b'y'; MIB]).await;
}

#[apply(current_thread_test!)]
async fn unread_responses_use_bounded_memory() {
    // With this idle timeout the reader below never counts as stalled.
    let limits = (MIB, Duration::from_hours(1));
    let node = support::single_node_with(|api| (api.answer_bytes_max, api.idle_timeout) = limits).await;
    let http = Http::new(&node.url);
    http.put("large", vec![b'x'; 4 * MIB]).await;
    http.put("small", "v").await;
    let mut idle = Connection::open(&http).await;
    // More than the socket buffers hold, so that one response stays in memory.
    let requests = 16;
    idle.send("GET /v1/kv/large HTTP/1.1\r\nhost: x\r\n\r\n".repeat(requests)).await;
    let answers = "quorate_http_in_flight_bytes{kind=\"answers\"}";
    let stuck = async {
        let mut before = -1.0;
        loop {
            let sent =
                series(&http, "quorate_http_requests_total{route=\"/v1/kv/{key}\",method=\"GET\",status=\"200\"}")
                    .await;
            if sent == before && series(&http, answers).await > 0.0 {
                return;
            }
            before = sent;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, stuck).await.expect("a response gets stuck in memory");
    assert_eq!(series(&http, answers).await, 4.0 * MIB as f64, "one alone may be larger than the limit");

    // A request waits for memory until its deadline is near.
    let soon = &[("quorate-timeout", "1s")];
    assert!(refused(&http, "GET", "/v1/kv/large", soon, "").await.detail.contains("unsent responses"));
    // The node gives up at nine tenths of the time that is left after it has encoded this page, which takes long.
    refused(&http, "GET", "/v1/kv?prefix=l", &[("quorate-timeout", "5s")], "").await;
    let txn = r#"{"success":[{"put":{"key":"new","value":"v"}},{"get":{"key":"large"}}]}"#;
    // Writes have a separate memory budget, so only an unread response to a write can get other writes rejected.
    let slow = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .http2_prior_knowledge()
        .http2_initial_stream_window_size(1 << 16);
    let (slow, url) = (slow.build().unwrap(), format!("{}/v1/txn", http.url));
    let unread = slow.post(url).body(txn.replace("new", "first")).send().await.unwrap();
    assert_eq!(unread.status(), 200);
    refused(&http, "POST", "/v1/txn", soon, txn).await;
    // The response repeats all 1,000 keys, so it exceeds the memory that is left for responses to writes.
    let puts = vec![r#"{"put":{"key":"new","value":"v"}}"#; 1_000].join(",");
    refused(&http, "POST", "/v1/txn", soon, format!(r#"{{"success":[{puts}]}}"#)).await;
    assert_eq!(http.get("/v1/kv/new").await.status(), 404, "nothing was changed by what was refused");
    assert_eq!(http.get("/v1/kv/small").await.status(), 200);
    assert_eq!(http.send("HEAD", "/v1/kv/large", &[], "").await.status(), 200);
    assert_exempt_paths_are_served(&http).await;

    assert!(unread.bytes().await.unwrap().len() > 4 * MIB);
    for number in 0..requests {
        let (status, _, body) = idle.answer().await;
        assert_eq!((status, body.len()), (200, 4 * MIB), "{number}");
    }
    assert_eq!(series(&http, answers).await, 0.0);
    assert_eq!(http.send("POST", "/v1/txn", &[], txn).await.status(), 200);
}

#[apply(current_thread_test!)]
async fn a_queued_large_write_is_refused_before_its_timeout_and_holds_up_no_small_one() {
    // A leader without a quorum accepts writes until its lease ends. Long timers leave time to send one.
    let timers =
        Timers { election_min: Duration::from_secs(10), election_max: Duration::from_secs(20), ..Timers::default() };
    let mut cluster = support::cluster_with(3, timers).await;
    let leader = cluster.leader().await;
    for other in (0..3).filter(|other| *other != leader) {
        cluster.stop(other).await;
    }
    let http = Http::new(&cluster.nodes[leader].url);
    let limit = series(&http, "quorate_http_write_bytes_limit").await;
    // Without a quorum, this write stays in flight until its timeout.
    let mut stuck = Connection::open(&http).await;
    let size = limit as usize / 4 * 3;
    stuck.send(put("a", "quorate-timeout: 60s\r\n", size)).await;
    stuck.send(vec![b'x'; size]).await;
    reached(&http, "quorate_http_in_flight_bytes{kind=\"writes\"}", size as f64).await;

    let began = quorate::internals::clock::now();
    let mut excess = Connection::open(&http).await;
    for _ in 0..3 {
        excess.send(put("b", "quorate-timeout: 1s\r\n", size)).await;
        excess.send(vec![b'y'; size]).await;
        excess.refusal().await;
    }
    let detail = refused(&http, "PUT", "/v1/kv/b", &[("quorate-timeout", "1s")], vec![b'y'; size]).await.detail;
    assert!(detail.contains("too many writes are in flight"), "{detail}");
    assert!(began.elapsed() < PATIENCE / 2, "{:?}", began.elapsed());
    assert_eq!(series(&http, "quorate_http_requests_refused_total{reason=\"write_time\"}").await, 4.0);
    assert_eq!(http.get("/v1/kv/b?consistency=stale").await.status(), 404);
    assert_eq!(http.get("/healthz").await.status(), 200);

    excess.send(put("b", "quorate-timeout: 60s\r\n", size)).await;
    excess.send(vec![b'y'; size]).await;
    reached(&http, "quorate_http_in_flight_bytes{kind=\"bodies\"}", 2.0 * size as f64).await;
    let writes = "quorate_http_in_flight_bytes{kind=\"writes\"}";
    let before = series(&http, writes).await;
    let mut small = Connection::open(&http).await;
    small.send(put("c", "quorate-timeout: 60s\r\n", 1) + "z").await;
    reached(&http, writes, before + 1.0).await;
    let admitted = series(&http, writes).await;
    assert!((size as f64..2.0 * size as f64).contains(&before) && admitted < 2.0 * size as f64, "{before} {admitted}");
}

#[apply(current_thread_test!)]
async fn monitoring_is_served_beyond_the_connection_limit() {
    let node = support::single_node_with(|api| api.connections_per_ip_max = 2).await;
    let http = Http::new(&node.url);
    let mut held = [Connection::open(&http).await, Connection::open(&http).await];
    for wire in &mut held {
        wire.send("GET /v1/kv/k HTTP/1.1\r\nhost: x\r\n\r\n").await;
        assert_eq!(wire.answer().await.0, 404);
    }
    for path in EXEMPT_PATHS {
        let response = http.get(path).await;
        assert_eq!(
            (response.status().as_u16(), header(response.headers(), "connection")),
            (200, "close".to_owned()),
            "{path}"
        );
    }
    for (method, path) in [("GET", "/v1/kv/k"), ("PUT", "/v1/kv/k"), ("GET", "/v1/kv"), ("POST", "/v1/txn")] {
        let detail = refused(&http, method, path, &[], "").await.detail;
        assert!(detail.contains("connections"), "{detail}");
    }
    assert_eq!(series(&http, "quorate_http_requests_refused_total{reason=\"connections\"}").await, 4.0);
    for wire in &mut held {
        wire.send(put("k", "", 5) + "value").await;
        assert!([200, 201].contains(&wire.answer().await.0), "an established connection keeps its slot");
    }
}
