//! Tests of the accept loop with clients that use HTTP/2 with prior knowledge.

use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::sync::Semaphore;

use super::*;

type Sender = SendRequest<String>;

/// A client that pings the server all the time, as some do to keep a connection.
async fn client(server: &Server) -> (Sender, JoinHandle<()>) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).keep_alive_interval(Duration::from_millis(50)).keep_alive_while_idle(true);
    let (sender, connection) = builder.handshake(TokioIo::new(server.connect().await)).await.unwrap();
    (sender, tokio::spawn(async move { drop(connection.await) }))
}

fn request(method: &str, path: &str, body: String) -> hyper::Request<String> {
    hyper::Request::builder().method(method).uri(format!("http://localhost{path}")).body(body).unwrap()
}

async fn text(response: hyper::Response<hyper::body::Incoming>) -> String {
    let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
    String::from_utf8(bytes.into()).unwrap()
}

async fn closed(connection: JoinHandle<()>) {
    tokio::time::timeout(TEST_TIMEOUT, connection).await.expect("the connection is closed").unwrap();
}

#[tokio::test]
async fn requests_of_one_connection_are_served_concurrently() {
    let server = start(ApiConfig { connections_max: 200, ..ApiConfig::default() }).await;
    let (mut sender, connection) = client(&server).await;
    let hanging = sender.send_request(request("GET", "/hang", String::new()));
    let answers = (0..99).map(|number| {
        // Larger than HTTP/2's default flow-control window.
        let answer = sender.send_request(request("PUT", &format!("/{number}"), "x".repeat(BODY_MAX - number)));
        async move { (number, text(answer.await.unwrap()).await) }
    });
    for (number, answer) in futures::future::join_all(answers).await {
        assert_eq!(answer, format!("/{number} {}", BODY_MAX - number));
    }
    let large = sender.send_request(request("GET", "/large", String::new())).await.unwrap();
    assert_eq!(text(large).await.len(), 64 * 1024 * 1024);
    drop((hanging, sender));
    closed(connection).await;
    server.stop().await;
}

#[tokio::test]
async fn each_request_holds_a_connection_slot_until_its_response_is_sent() {
    let release = Arc::new(Semaphore::new(0));
    let handler = {
        let release = Arc::clone(&release);
        move |request: Request, slot: SlotKind| {
            let release = Arc::clone(&release);
            async move {
                if request.uri().path() == "/wait" && slot == SlotKind::Regular {
                    release.acquire().await.unwrap().forget();
                }
                Response::new(Body::from(format!("{slot:?}")))
            }
        }
    };
    let config = ApiConfig { connections_per_ip_max: 3, spare_connections: 1, ..ApiConfig::default() };
    let server = start_with_slots(config, handler).await;
    let (mut sender, connection) = client(&server).await;
    let mut ask = |path| sender.send_request(request("GET", path, String::new()));
    let waiting = [tokio::spawn(ask("/wait")), tokio::spawn(ask("/wait"))];
    // The connection takes one of the three slots itself, so a third request gets a spare slot.
    let crowded = async {
        while text(ask("/").await.unwrap()).await != "Spare" {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, crowded).await.expect("both requests take their slots");
    release.add_permits(2);
    for answer in waiting {
        assert_eq!(text(answer.await.unwrap().unwrap()).await, "Regular");
    }
    let free = async {
        while text(ask("/").await.unwrap()).await != "Regular" {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, free).await.expect("the slots are free again");
    drop(sender);
    closed(connection).await;
    server.stop().await;
}

#[tokio::test]
async fn a_cancelled_request_releases_its_slot() {
    let handler = |request: Request, slot: SlotKind| async move {
        if request.uri().path() == "/hang" {
            std::future::pending::<()>().await;
        }
        Response::new(Body::from(format!("{slot:?}")))
    };
    let server = start_with_slots(ApiConfig { connections_per_ip_max: 2, ..ApiConfig::default() }, handler).await;
    let (mut sender, connection) = client(&server).await;
    let hanging = sender.send_request(request("GET", "/hang", String::new()));
    assert_eq!(text(sender.send_request(request("GET", "/", String::new())).await.unwrap()).await, "Spare");
    drop(hanging);
    let free = async {
        while text(sender.send_request(request("GET", "/", String::new())).await.unwrap()).await != "Regular" {}
    };
    tokio::time::timeout(TEST_TIMEOUT, free).await.expect("the slot is free again");
    drop(sender);
    closed(connection).await;
    server.stop().await;
}

#[tokio::test]
async fn pings_do_not_keep_an_idle_or_stalled_connection_open() {
    let server = start(short_timeouts()).await;
    let (silent, connection) = client(&server).await;
    closed(connection).await;
    assert!(silent.is_closed());
    let (mut sender, connection) = client(&server).await;
    let unread = sender.send_request(request("GET", "/large", String::new())).await.unwrap();
    closed(connection).await;
    drop(unread);
    assert_eq!(server.metrics.timed_out.get(), 2);
    server.stop().await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_an_idle_unresponsive_client() {
    let server = start(ApiConfig { drain_timeout: 2 * TEST_TIMEOUT, ..ApiConfig::default() }).await;
    let mut stream = server.connect().await;
    // The preface, and a frame without settings.
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    stream.read_u8().await.unwrap();
    tokio::time::timeout(TEST_TIMEOUT, server.stop()).await.expect("the listener stops");
}

#[tokio::test]
async fn an_incomplete_preface_gets_the_header_timeout() {
    let server = start(short_timeouts()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"PRI * HTTP/2.0\r\n").await.unwrap();
    assert_eq!(to_end(&mut stream).await, "");
    assert_eq!(server.metrics.timed_out.get(), 1);
    // An HTTP/1.1 method may begin like the preface.
    let answer = server.exchange(b"PRINT /a HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert_eq!(statuses(&answer), [200]);
    server.stop().await;
}

#[tokio::test]
async fn shutdown_drains_requests_in_flight_and_aborts_those_that_hang() {
    let begun = Arc::new(Semaphore::new(0));
    let release = Arc::new(Semaphore::new(0));
    let handler = {
        let begun = Arc::clone(&begun);
        let release = Arc::clone(&release);
        move |request: Request| {
            let begun = Arc::clone(&begun);
            let release = Arc::clone(&release);
            async move {
                begun.add_permits(1);
                if request.uri().path() == "/hang" {
                    std::future::pending::<()>().await;
                }
                release.acquire().await.unwrap().forget();
                Response::new(Body::from("done"))
            }
        }
    };
    for hangs in [false, true] {
        let server = start_with(short_timeouts(), handler.clone()).await;
        let (mut sender, connection) = client(&server).await;
        let answer = tokio::spawn(sender.send_request(request("GET", "/", String::new())));
        begun.acquire().await.unwrap().forget();
        let hanging = hangs.then(|| tokio::spawn(sender.send_request(request("GET", "/hang", String::new()))));
        if hangs {
            begun.acquire().await.unwrap().forget();
        }
        server.shutdown.cancel();
        release.add_permits(1);
        assert_eq!(text(answer.await.unwrap().unwrap()).await, "done");
        server.stop().await;
        closed(connection).await;
        if let Some(hanging) = hanging {
            assert!(hanging.await.unwrap().is_err());
        }
    }
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;

/// A client that writes its frames itself. It sends no more than the windows that the server announced at the start.
struct RawClient {
    stream: TcpStream,
    stream_window: usize,
    connection_window: usize,
}

impl RawClient {
    async fn connect(server: &Server) -> Self {
        let mut client = Self { stream: server.connect().await, stream_window: 65_535, connection_window: 65_535 };
        client.stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().unwrap()) as usize;
        let settings = client.receive(SETTINGS, 0).await;
        client.stream_window = number(&settings.chunks(6).find(|setting| setting[1] == 4).unwrap()[2..]);
        client.stream.write_all(&Self::frame(SETTINGS, ACK, 0, &[])).await.unwrap();
        client.connection_window += number(&client.receive(WINDOW_UPDATE, 0).await);
        client
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    /// Sends a whole POST in one write, with its body in frames of `frame_bytes`.
    async fn post(&mut self, stream: u32, path: &str, bytes: usize, frame_bytes: usize) {
        assert!(bytes <= self.stream_window.min(self.connection_window), "{bytes} bytes need another round trip");
        self.connection_window -= bytes;
        // HPACK: the method and the scheme from the static table, and the path as a literal.
        let head = [&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes()].concat();
        let body = Self::frame(DATA, 0, stream, &vec![b'x'; frame_bytes]).repeat(bytes / frame_bytes);
        let frames = [Self::frame(HEADERS, 4, stream, &head), body, Self::frame(DATA, END_STREAM, stream, &[])];
        self.stream.write_all(&frames.concat()).await.unwrap();
    }

    /// The payload of the next frame of this kind and stream.
    async fn receive(&mut self, kind: u8, stream: u32) -> Vec<u8> {
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head).await.expect("the connection stays open");
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            self.stream.read_exact(&mut payload).await.unwrap();
            if head[3] == kind && head[5..] == stream.to_be_bytes() {
                return payload;
            }
        }
    }
}

/// A server that responds with the length of the body. Except under `/now`, it reads the body only after a request to
/// `/release`.
async fn start_reading_late(config: ApiConfig) -> Server {
    let release = CancellationToken::new();
    let handler = move |request: Request| {
        let release = release.clone();
        async move {
            match request.uri().path() {
                "/now" => {}
                "/release" => release.cancel(),
                _ => release.cancelled().await,
            }
            let body = http_body_util::BodyExt::collect(request.into_body()).await;
            let length = body.map_or_else(|error| error.to_string(), |body| body.to_bytes().len().to_string());
            Response::new(Body::from(length))
        }
    };
    start_with(config, handler).await
}

#[tokio::test]
async fn many_small_unread_frames_are_buffered_without_stalling_a_large_request_on_another_stream() {
    let server = start_reading_late(ApiConfig::default()).await;
    let mut client = RawClient::connect(&server).await;
    // Frames of the size of lease keepalives, and more of them than `h2` would buffer.
    client.post(1, "/late", 150_000 * 14, 14).await;
    client.post(3, "/now", 2 * 1024 * 1024, 16 * 1024).await;
    assert_eq!(client.receive(DATA, 3).await, b"2097152");
    client.post(5, "/release", 0, 1).await;
    assert_eq!(client.receive(DATA, 1).await, b"2100000");
    drop(client);
    server.stop().await;
}

#[tokio::test]
async fn unread_request_bodies_over_the_memory_limit_fail_oldest_first() {
    const MIB: usize = 1024 * 1024;
    let refused = crate::api::OverloadReason::BodyBytes.to_string();
    // Streams 1 and 3 together exceed the 2 MiB of shared memory. Stream 5 needs no credentials, so it may use only its
    // connection's memory.
    for (stream, expected) in [(1, refused.as_str()), (3, "2097152"), (5, &refused)] {
        let server = start_reading_late(ApiConfig { in_flight_bytes_max: 4 * MIB, ..ApiConfig::default() }).await;
        let mut client = RawClient::connect(&server).await;
        if stream == 5 {
            client.post(5, "/grpc.health.v1.Health/Watch", MIB, 16 * 1024).await;
        } else {
            client.post(1, "/late", 2 * MIB, 16 * 1024).await;
            client.post(3, "/late", 2 * MIB, 16 * 1024).await;
        }
        client.post(7, "/release", 0, 1).await;
        assert_eq!(client.receive(DATA, stream).await, expected.as_bytes());
        drop(client);
        server.stop().await;
    }
}

#[tokio::test]
async fn a_short_body_is_complete_however_it_is_framed() {
    let server = start_reading_late(ApiConfig::default()).await;
    let mut client = RawClient::connect(&server).await;
    let framings: [&[&str]; 6] =
        [&["abc"], &["abc", ""], &["", "abc"], &["a", "bc"], &["a", "", "bc"], &["a", "b", "c"]];
    for (stream, parts) in (1..).step_by(2).zip(framings) {
        let mut frames = RawClient::frame(HEADERS, 4, stream, b"\x83\x86\x04\x04/now");
        for (number, part) in (1..).zip(parts) {
            let flags = if number == parts.len() { END_STREAM } else { 0 };
            frames.extend(RawClient::frame(DATA, flags, stream, part.as_bytes()));
        }
        client.stream.write_all(&frames).await.unwrap();
        assert_eq!(client.receive(DATA, stream).await, b"3", "{parts:?}");
    }
    drop(client);
    server.stop().await;
}

#[tokio::test]
async fn responses_have_a_date_except_those_of_grpc() {
    let server = start(ApiConfig::default()).await;
    let (mut sender, _connection) = client(&server).await;
    let mut request = request("POST", "/", String::new());
    let response = sender.send_request(request.clone()).await.unwrap();
    let date = httpdate::parse_http_date(response.headers()["date"].to_str().unwrap()).unwrap();
    assert!(date.elapsed().unwrap() < Duration::from_hours(1));
    request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    assert_eq!(sender.send_request(request).await.unwrap().headers().get("date"), None);
    drop((response, sender));
    server.stop().await;
}
