//! Clients that stop reading are dropped when memory runs short; slow ones are not.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate::wire::WatchMessage;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use super::Lines;
use crate::coordination::syncs::until;
use crate::http::Http;
use crate::support::{self, TestNode};

pub(super) const MIB: usize = 1024 * 1024;

const STALLED: &str = "quorate_http_connections_rejected_total{reason=\"stalled\"}";
const ANSWER_BYTES: &str = "quorate_http_in_flight_bytes{kind=\"answers\"}";

/// A node with this much memory for responses, on which a response is stalled after one second.
async fn node_with(memory: usize) -> (TestNode, Http) {
    let limits = (memory, Duration::from_secs(25));
    let node = support::single_node_with(|api| (api.answer_bytes_max, api.idle_timeout) = limits).await;
    let http = Http::new(&node.url);
    (node, http)
}

async fn metric(http: &Http, name: &str) -> usize {
    let text = http.get("/metrics").await.text().await.unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

/// Sends a GET and reads the head of its response, on a connection that buffers little.
pub(super) async fn begin(http: &Http, path: &str, headers: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 * 1024).unwrap();
    let mut stream = socket.connect(http.url.trim_start_matches("http://").parse().unwrap()).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n").as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 200"), "{}", head.escape_ascii());
    stream
}

async fn until_dropped(http: &Http) {
    until("the stalled response is dropped", async || (metric(http, ANSWER_BYTES).await == 0).then_some(())).await;
    assert_eq!(metric(http, STALLED).await, 1);
}

#[apply(current_thread_test!)]
async fn watchers_that_stop_reading_block_neither_reads_nor_other_watchers() {
    let (_node, http) = node_with(8 * MIB).await;
    let mut stuck = Vec::new();
    for _ in 0..3 {
        stuck.push(begin(&http, "/v1/watch?key=large", "").await);
    }
    let revision = http.put("large", vec![b'x'; 3 * MIB]).await.mod_revision;
    until("a watcher is stuck", async || (metric(&http, ANSWER_BYTES).await > 0).then_some(())).await;
    assert_eq!(http.get("/v1/kv/large").await.bytes().await.unwrap().len(), 3 * MIB);
    let mut reading = Lines::open(&http, &format!("/v1/watch?key=large&from_revision={revision}"), None).await;
    while !matches!(reading.next().await.unwrap(), WatchMessage::Changes { .. }) {}
    assert!(metric(&http, STALLED).await >= 1);
}

#[apply(current_thread_test!)]
async fn a_slow_reader_gets_its_response_and_a_stalled_reader_is_disconnected() {
    let (_node, http) = node_with(MIB).await;
    http.put("large", vec![b'x'; 3 * MIB]).await;
    let mut slow = begin(&http, "/v1/kv/large", "").await;
    let mut piece = vec![0; 64 * 1024];
    for _ in 0..3 * MIB / piece.len() {
        slow.read_exact(&mut piece).await.unwrap();
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    let _stuck = begin(&http, "/v1/kv/large", "").await;
    until_dropped(&http).await;
    assert_eq!(http.get("/v1/kv/large").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn an_unread_http2_stream_is_reset_and_its_connection_goes_on() {
    let (_node, http) = node_with(MIB).await;
    http.put("large", vec![b'x'; 3 * MIB]).await;
    let stream = TcpStream::connect(http.url.trim_start_matches("http://")).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) =
        builder.initial_stream_window_size(256 * 1024).handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = || hyper::Request::get("http://localhost/v1/kv/large").body(String::new()).unwrap();
    let unread = sender.send_request(request()).await.unwrap();
    until_dropped(&http).await;
    let read = sender.send_request(request()).await.unwrap();
    assert_eq!(read.into_body().collect().await.unwrap().to_bytes().len(), 3 * MIB);
    assert!(unread.into_body().collect().await.is_err());
}
