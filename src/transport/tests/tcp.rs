//! Tests of the TCP transport: the common suite, connection lifecycle, and input from non-members and other versions.

use std::net::SocketAddr;

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::*;
use crate::net::names::Names;
use crate::transport::listener::{ListenerLimits, SHUTDOWN_GRACE, serve};
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::{CONNECTIONS_PER_CHANNEL_MAX, PEERS_MAX, TcpTransport};

/// This version's hello for the append channel, and the response that accepts it.
const HELLO: &[u8; 8] = b"QPER\x01\x02\x02\x00";
const ACCEPTED: &[u8; 8] = b"QPER\x00\x02\x01\x02";

/// A listening member and a caller.
struct TcpRig {
    address: SocketAddr,
    transport: Arc<TcpTransport>,
    handler: Arc<ScriptedHandler>,
    limits: ListenerLimits,
    registry: Registry,
    metrics: TransportMetrics,
    shutdown: CancellationToken,
    tracker: TaskTracker,
}

impl TcpRig {
    async fn new() -> Self {
        Self::with_limits(ListenerLimits::default()).await
    }

    async fn with_limits(limits: ListenerLimits) -> Self {
        let mut registry = Registry::default();
        let metrics = TransportMetrics::register(&mut registry);
        let mut rig = Self {
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            transport: Arc::new(TcpTransport::new(metrics.clone())),
            handler: Arc::default(),
            limits,
            registry,
            metrics,
            shutdown: CancellationToken::new(),
            tracker: TaskTracker::new(),
        };
        rig.start().await;
        rig
    }

    async fn start(&mut self) {
        let listener = TcpListener::bind(self.address).await.unwrap();
        self.address = listener.local_addr().unwrap();
        self.shutdown = CancellationToken::new();
        self.tracker = TaskTracker::new();
        let handler = Arc::clone(&self.handler) as Arc<dyn PeerHandler>;
        serve(listener, handler, self.limits, self.metrics.clone(), self.shutdown.clone(), &self.tracker);
    }

    async fn stop(&self) {
        self.shutdown.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }

    /// A raw connection.
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends `bytes` on a new connection, and returns all that the listener sends until it closes.
    async fn response_to(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.unwrap();
        read_until_closed(&mut stream).await
    }

    /// The value of one series.
    fn series(&self, line: &str) -> u64 {
        let mut text = String::new();
        encode(&mut text, &self.registry).unwrap();
        let value = text.lines().find_map(|found| found.strip_prefix(line)?.strip_prefix(' '));
        value.map_or(0, |value| value.parse().unwrap())
    }

    fn connects(&self, channel: Channel) -> u64 {
        let Self { address, .. } = self;
        self.series(&format!("peer_connects_total{{peer=\"{address}\",channel=\"{}\"}}", channel.name()))
    }

    fn refused(&self, reason: &str) -> u64 {
        self.series(&format!("peer_listener_refused_total{{reason=\"{reason}\"}}"))
    }
}

/// Reads until the other side closes or resets the connection.
async fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 64];
    while let Ok(count @ 1..) =
        tokio::time::timeout(AMPLE, stream.read(&mut chunk)).await.expect("it is closed in time")
    {
        bytes.extend_from_slice(&chunk[..count]);
    }
    bytes
}

/// Starts a fake member that runs `act` on each connection, and returns its address.
async fn fake_member<F: Future<Output = ()> + Send + 'static>(act: impl Fn(TcpStream) -> F + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(act(stream));
        }
    });
    address
}

impl Rig for TcpRig {
    fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.transport) as Arc<dyn Transport>
    }

    fn address(&self) -> String {
        self.address.to_string()
    }

    fn unused_address(&self) -> OwnedFuture<'_, String> {
        Box::pin(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            listener.local_addr().unwrap().to_string()
        })
    }

    fn handler(&self) -> Arc<ScriptedHandler> {
        Arc::clone(&self.handler)
    }

    fn restart(&mut self) -> OwnedFuture<'_, ()> {
        Box::pin(async {
            self.stop().await;
            self.start().await;
        })
    }
}

conformance!(super::TcpRig::new());

#[tokio::test]
async fn calls_share_one_connection_while_they_do_not_overlap() {
    let mut rig = TcpRig::new().await;
    for _ in 0..50 {
        assert_answers(&rig).await;
    }
    assert_eq!(rig.connects(Channel::Append), 1);
    rig.restart().await;
    assert_answers(&rig).await;
    assert_eq!(rig.connects(Channel::Append), 2, "the dead connection was noticed before anything was written to it");
    assert_eq!(rig.connects(Channel::Snapshot), 0);
}

#[tokio::test]
async fn connections_per_peer_and_channel_are_limited() {
    let rig = TcpRig::new().await;
    let stuck = join_all((0..CONNECTIONS_PER_CHANNEL_MAX).map(|_| ask(&rig, Channel::Append, b"hang")));
    tokio::select! {
        biased;
        _ = stuck => panic!("the stuck calls ended"),
        () = async {
            while rig.handler.begun() < CONNECTIONS_PER_CHANNEL_MAX {
                rig.handler.waiting.notified().await;
            }
            let answer = ask_within(&rig, Channel::Append, b"one more", BRIEF).await;
            assert!(matches!(answer, Err(CallError::Unreachable { .. })), "{answer:?}");
        } => {}
    }
    assert_eq!(rig.connects(Channel::Append), CONNECTIONS_PER_CHANNEL_MAX as u64);
    assert_answers(&rig).await;
}

#[tokio::test]
async fn calls_from_other_threads_cannot_use_up_the_connections_reserved_for_the_raft_thread() {
    let raft = crate::host::runtime_thread::RuntimeThread::start("raft").unwrap();
    let mut rig = TcpRig::new().await;
    rig.transport = Arc::new(TcpTransport::new(rig.metrics.clone()).with_reserved_thread(raft.id()));
    let stuck = join_all((0..CONNECTIONS_PER_CHANNEL_MAX).map(|_| ask(&rig, Channel::Control, b"hang")));
    tokio::select! {
        biased;
        _ = stuck => panic!("the stuck calls ended"),
        () = async {
            while rig.handler.begun() < CONNECTIONS_PER_CHANNEL_MAX {
                rig.handler.waiting.notified().await;
            }
            let (transport, address) = (Arc::clone(&rig.transport), rig.address());
            let vote = raft.handle().spawn(async move {
                transport.call(&address, Channel::Control, Bytes::from_static(b"x"), clock::now() + AMPLE).await
            });
            vote.await.unwrap().unwrap();
        } => {}
    }
}

#[tokio::test]
async fn a_host_name_is_resolved_at_each_connect() {
    let rig = TcpRig::new().await;
    let name = format!("localhost:{}", rig.address.port());
    let answer = rig.transport.call(&name, Channel::Append, Bytes::from_static(b"x"), clock::now() + AMPLE).await;
    assert_eq!(answer.unwrap(), "x");
    for bad in ["localhost", "no such name:1", "localhost:99999"] {
        let answer = rig.transport.call(bad, Channel::Append, Bytes::new(), clock::now() + AMPLE).await;
        assert!(matches!(answer, Err(CallError::Unreachable { .. })), "{answer:?}");
    }
}

#[tokio::test]
async fn connections_with_invalid_input_are_closed_without_affecting_others() {
    let rig = TcpRig::new().await;
    assert_answers(&rig).await;
    let cases: [(&[u8], &[u8]); 6] = [
        (b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n", listener::HTTP_ANSWER.as_bytes()),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01", b""),
        (&[0; 64], b""),
        (&[0xFF; 4096], b""),
        // A frame of 4 GiB, and one just over the limit, after a valid hello.
        (&[&HELLO[..], &[0xFF; 4]].concat(), ACCEPTED),
        (&[&HELLO[..], &(FRAME_BYTES_MAX as u32 + 1).to_be_bytes()].concat(), ACCEPTED),
    ];
    for (sent, expected) in cases {
        assert_eq!(rig.response_to(sent).await, expected, "to {}", sent[..8].escape_ascii());
        assert_answers(&rig).await;
    }
    assert_eq!((rig.refused("no_hello"), rig.refused("oversized")), (4, 2));
    assert_eq!(rig.connects(Channel::Append), 1, "the caller kept its connection throughout");
}

#[tokio::test]
async fn the_wire_format_is_a_length_and_a_body() {
    let rig = TcpRig::new().await;
    let mut stream = rig.connect().await;
    // Several requests in a row, sent byte by byte: packet boundaries must not matter.
    for byte in [&HELLO[..], b"\0\0\0\x02hi\0\0\0\0\0\0\0\x03you"].concat() {
        stream.write_all(&[byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    stream.shutdown().await.unwrap();
    let expected = [&ACCEPTED[..], b"\0\0\0\x02hi\0\0\0\0\0\0\0\x03you"].concat();
    assert_eq!(read_until_closed(&mut stream).await, expected);
}

#[tokio::test]
async fn an_incompatible_version_is_rejected_with_the_reason() {
    let rig = TcpRig::new().await;
    assert_eq!(rig.response_to(b"QPER\x03\x07\x02\x00").await, b"QPER\x01\x00\x01\x02");
    assert_eq!(rig.response_to(b"QPER\x01\x01\x63\x00").await, b"QPER\x03\x00\x01\x02");
    assert_eq!((rig.refused("version"), rig.refused("channel")), (1, 1));

    let newer = fake_member(|mut stream| async move {
        let mut hello = [0; 8];
        stream.read_exact(&mut hello).await.unwrap();
        stream.write_all(b"QPER\x01\x00\x03\x07").await.unwrap();
    });
    let newer = newer.await;
    let answer = rig.transport.call(&newer, Channel::Append, Bytes::new(), clock::now() + AMPLE).await.unwrap_err();
    let message =
        "it speaks peer protocol versions 3 to 7, this member speaks versions 1 to 2: upgrade the older of the two";
    assert_eq!(answer.to_string(), format!("can't reach {newer}: {message}"));
}

/// A member that speaks only version 1. It appends `level` to each request, and returns that as the response.
async fn member_of_first_protocol(level: &'static [u8]) -> String {
    fake_member(move |mut stream| async move {
        stream.read_u64().await.unwrap();
        stream.write_all(b"QPER\x00\x01\x01\x01").await.unwrap();
        while let Ok(length) = stream.read_u32().await {
            let mut request = vec![0; length as usize];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_u32(length + level.len() as u32).await.unwrap();
            stream.write_all(&[&request[..], level].concat()).await.unwrap();
        }
    })
    .await
}

#[tokio::test]
async fn of_the_releases_that_speak_version_1_only_the_last_is_reached_as_a_member() {
    let transport = TcpTransport::new(TransportMetrics::default());
    let deadline = clock::now() + AMPLE;
    let request = || Bytes::from_static(b"hi");
    for (level, is_outdated) in [(&b""[..], true), (&[11], true), (&[12], false)] {
        let address = member_of_first_protocol(level).await;
        let response = [&b"hi"[..], level].concat();
        assert_eq!(transport.ask_anybody(&address, Channel::Control, request(), deadline).await.unwrap(), response);
        assert_eq!(transport.check_release(&address, deadline).await, !is_outdated);
        assert_eq!(transport.is_outdated(&address), is_outdated);
        assert_eq!(transport.pipe(&address, Channel::Append, deadline).await.is_err(), is_outdated);
        match transport.call(&address, Channel::Append, request(), deadline).await {
            Ok(answer) => assert!(!is_outdated && answer == response),
            Err(error) => assert!(is_outdated && error.to_string().contains("a release before 0.4.0"), "{error}"),
        }
    }
}

#[tokio::test]
async fn a_server_that_is_not_a_member_is_unreachable() {
    let transport = TcpTransport::new(TransportMetrics::default()).with_connect_timeout(BRIEF);
    let late = format!("no connection within {BRIEF:?}");
    let silent = fake_member(|stream| async move { drop((stream, pending::<()>().await)) }).await;
    let http =
        fake_member(|mut stream| async move { stream.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap() }).await;
    let closing = fake_member(|stream| async move { drop(stream) }).await;
    for (address, reason) in
        [(silent, late.as_str()), (http, "not the peer port of a member"), (closing, "no handshake response")]
    {
        let answer = transport.call(&address, Channel::Append, Bytes::new(), clock::now() + AMPLE).await;
        let Err(CallError::Unreachable { reason: found, .. }) = answer else { panic!("{answer:?}") };
        assert!(found.contains(reason), "{found}");
    }
}

#[tokio::test]
async fn an_abandoned_call_reports_whether_it_was_sent() {
    for is_accepted in [false, true] {
        let stalled = CancellationToken::new();
        let signal = stalled.clone();
        let address = fake_member(move |mut stream| {
            let signal = signal.clone();
            async move {
                let mut buffer = [0; 8];
                stream.read_exact(&mut buffer).await.unwrap();
                if is_accepted {
                    stream.write_all(ACCEPTED).await.unwrap();
                    stream.read_exact(&mut buffer[..5]).await.unwrap();
                }
                signal.cancel();
                // Until the caller closes the connection.
                let _ = stream.read(&mut buffer).await;
            }
        })
        .await;
        let transport = TcpTransport::new(TransportMetrics::default());
        let request = Bytes::from_static(b"x");
        let abandoned = Box::pin(stalled.cancelled());
        let result = transport.call_until(&address, Channel::Append, request, clock::now() + AMPLE, abandoned).await;
        match (result, is_accepted) {
            (Err(CallError::NoAnswer { reason, .. }), true) | (Err(CallError::Unreachable { reason, .. }), false) => {
                assert_eq!(reason, crate::transport::ABANDONED);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_request_whose_connection_breaks_is_not_sent_again() {
    let requests = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&requests);
    // Takes the hello, answers the first request of a connection, and closes at the second.
    let address = fake_member(move |mut stream| {
        let seen = Arc::clone(&seen);
        async move {
            let mut buffer = [0; 8];
            stream.read_exact(&mut buffer).await.unwrap();
            stream.write_all(ACCEPTED).await.unwrap();
            for answer in [Some(b"\0\0\0\x01y"), None] {
                stream.read_exact(&mut buffer[..5]).await.unwrap();
                seen.fetch_add(1, Ordering::SeqCst);
                if let Some(answer) = answer {
                    stream.write_all(answer).await.unwrap();
                }
            }
        }
    })
    .await;
    let transport = TcpTransport::new(TransportMetrics::default());
    let call = || transport.call(&address, Channel::Append, Bytes::from_static(b"x"), clock::now() + AMPLE);
    assert_eq!(call().await.unwrap(), "y");
    assert!(matches!(call().await, Err(CallError::NoAnswer { .. })));
    assert_eq!(requests.load(Ordering::SeqCst), 2);
    assert_eq!(call().await.unwrap(), "y");
}

#[tokio::test]
async fn a_connection_with_unsolicited_data_is_not_reused() {
    let connections = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&connections);
    let address = fake_member(move |mut stream| {
        let number = seen.fetch_add(1, Ordering::SeqCst) as u8;
        async move {
            let mut buffer = [0; 8];
            stream.read_exact(&mut buffer).await.unwrap();
            stream.write_all(ACCEPTED).await.unwrap();
            stream.read_exact(&mut buffer[..5]).await.unwrap();
            stream.write_all(&[0, 0, 0, 1, number, 0, 0, 0, 1, 99]).await.unwrap();
            pending::<()>().await;
        }
    })
    .await;
    let transport = TcpTransport::new(TransportMetrics::default());
    for number in 0..3 {
        let call = transport.call(&address, Channel::Append, Bytes::from_static(b"x"), clock::now() + AMPLE);
        assert_eq!(call.await.unwrap().as_ref(), [number]);
    }
}

#[tokio::test]
async fn every_wait_of_the_listener_times_out() {
    let limits = ListenerLimits {
        hello_timeout: BRIEF,
        first_request_timeout: BRIEF,
        idle_timeout: BRIEF,
        frame_timeout: BRIEF,
        ..ListenerLimits::default()
    };
    let rig = TcpRig::with_limits(limits).await;
    let request = [&HELLO[..], b"\0\0\0\x01x"].concat();
    let answered = [&ACCEPTED[..], b"\0\0\0\x01x"].concat();
    for (sent, expected) in [
        (&b""[..], &b""[..]),
        (&HELLO[..7], b""),
        (HELLO, ACCEPTED),
        (&[&HELLO[..], b"\0\0\0\x05half"].concat(), ACCEPTED),
        (&request, &answered),
    ] {
        assert_eq!(rig.response_to(sent).await, expected, "to {}", sent.escape_ascii());
    }
    assert_eq!(rig.refused("timeout"), 5);
    // A pooled connection that the listener has closed is replaced without an error.
    assert_answers(&rig).await;
    while rig.refused("timeout") < 6 {
        tokio::time::sleep(BRIEF / 50).await;
    }
    assert_answers(&rig).await;
}

#[tokio::test]
async fn connection_slots_are_limited_in_total_and_per_address_and_released_on_close() {
    let limits = ListenerLimits { connections_max: 3, connections_per_ip_max: 2, ..ListenerLimits::default() };
    for (limits, slots) in [(limits, 2), (ListenerLimits { connections_per_ip_max: 9, ..limits }, 3)] {
        let rig = TcpRig::with_limits(limits).await;
        let mut held = Vec::new();
        for _ in 0..slots {
            let mut stream = rig.connect().await;
            stream.write_all(HELLO).await.unwrap();
            stream.read_exact(&mut [0; 8]).await.unwrap();
            held.push(stream);
        }
        let answer = ask(&rig, Channel::Append, b"x").await.unwrap_err();
        let message = format!("can't reach {}: it has reached its connection limit", rig.address);
        assert_eq!(answer.to_string(), message);
        assert_eq!(rig.refused("busy"), 1);
        assert_eq!(rig.series("peer_listener_connections"), slots);

        let mut gone = held.pop().unwrap();
        gone.shutdown().await.unwrap();
        // The listener closes its side just before it releases the slot, so retry until the slot is free.
        read_until_closed(&mut gone).await;
        let free = async {
            while ask(&rig, Channel::Append, b"x").await.is_err() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(AMPLE, free).await.expect("a slot is free");
    }
}

#[tokio::test]
async fn a_stopping_listener_waits_only_for_running_requests_within_the_grace_period() {
    let rig = TcpRig::new().await;
    assert_eq!(ask(&rig, Channel::Heartbeat, b"idle after this").await.unwrap(), "idle after this");
    let started = clock::now();
    let (waited, hung, ()) =
        tokio::join!(ask(&rig, Channel::Append, b"wait"), ask(&rig, Channel::Append, b"hang"), async {
            while rig.handler.begun() < 3 {
                rig.handler.waiting.notified().await;
            }
            rig.shutdown.cancel();
            rig.handler.release.notify_one();
            rig.stop().await;
        });
    assert_eq!(waited.unwrap(), "waited");
    assert!(matches!(hung, Err(CallError::NoAnswer { .. })), "{hung:?}");
    assert!(started.elapsed() < 5 * SHUTDOWN_GRACE);
    assert!(matches!(ask(&rig, Channel::Append, b"x").await, Err(CallError::Unreachable { .. })));
}

#[tokio::test]
async fn heartbeats_update_the_round_trip_time_and_any_response_the_last_contact() {
    let rig = TcpRig::new().await;
    let transport = &rig.transport;
    let address = rig.address();
    assert_eq!((transport.rtt(&address), transport.last_ok(&address)), (None, None));
    let before = clock::now();
    assert_answers(&rig).await;
    assert_eq!(transport.rtt(&address), None);
    let last_ok = transport.last_ok(&address).unwrap();
    assert!(before <= last_ok && last_ok <= clock::now());

    for _ in 0..10 {
        ask(&rig, Channel::Heartbeat, b"beat").await.unwrap();
    }
    let rtt = transport.rtt(&address).unwrap();
    assert!(rtt > Duration::ZERO && rtt < before.elapsed());
    assert!(transport.last_ok(&address).unwrap() > last_ok);
    ask_within(&rig, Channel::Heartbeat, b"hang", BRIEF).await.unwrap_err();
    assert_eq!(transport.rtt(&address), Some(rtt), "a call without an answer has no round trip");

    let pool = format!("{{peer=\"{address}\",channel=\"heartbeat\"}}");
    assert_eq!(rig.series(&format!("peer_calls_total{pool}")), 10);
    assert_eq!(rig.series(&format!("peer_sent_bytes_total{pool}")), 40);
    assert_eq!(rig.series(&format!("peer_call_duration_seconds_count{pool}")), 10);
    let error = pool.replace('}', ",error=\"no_answer\"}");
    assert_eq!(rig.series(&format!("peer_call_errors_total{error}")), 1);

    transport.forget(&address);
    assert_eq!(transport.rtt(&address), None);
    assert_eq!(rig.series(&format!("peer_calls_total{pool}")), 0);
}

/// Connecting to a distant peer takes longer than a heartbeat's timeout.
#[tokio::test]
async fn calls_with_short_deadlines_continue_one_connection_attempt() {
    let accepted = Arc::new(AtomicUsize::new(0));
    let count = accepted.clone();
    let address = fake_member(move |mut stream| {
        count.fetch_add(1, Ordering::SeqCst);
        async move {
            let mut hello = [0; HELLO.len()];
            stream.read_exact(&mut hello).await.unwrap();
            tokio::time::sleep(BRIEF * 2).await;
            stream.write_all(ACCEPTED).await.unwrap();
            let mut request = [0; 4];
            while stream.read_exact(&mut request).await.is_ok() {
                // An empty request is answered with an empty answer.
                stream.write_all(&request).await.unwrap();
            }
        }
    })
    .await;
    // Without a configured round-trip time, the transport would treat such a slow handshake as lost, and repeat it.
    let transport = TcpTransport::new(TransportMetrics::default()).with_rtt(BRIEF);
    let mut failed = 0;
    let mut late = 0;
    let started = clock::now();
    while let Err(error) = transport.call(&address, Channel::Heartbeat, Bytes::new(), clock::now() + BRIEF).await {
        // On a busy machine, a call may also time out after connecting, which closes the connection.
        let unreachable = matches!(error, CallError::Unreachable { .. });
        *(if unreachable { &mut failed } else { &mut late }) += 1;
        assert!(started.elapsed() < AMPLE);
    }
    assert!(failed > 0, "the peer was not far enough away");
    assert!(accepted.load(Ordering::SeqCst) <= 1 + late, "each call started a new connection");
    let rtt = transport.rtt(&address).unwrap();
    assert!(rtt < BRIEF, "{rtt:?} is the time of opening the connection");
}

/// At the configured round-trip time, connecting plus one request takes slightly longer than the heartbeat timeout.
#[tokio::test]
async fn a_new_connection_is_reused_after_its_first_call_is_cancelled_just_before_the_response() {
    let accepted = AtomicUsize::new(0);
    let arrived = Arc::new(Semaphore::new(0));
    let release = Arc::new(Semaphore::new(0));
    let signals = (arrived.clone(), release.clone());
    let address = fake_member(move |mut stream| {
        let is_first = accepted.fetch_add(1, Ordering::SeqCst) == 0;
        let (arrived, release) = signals.clone();
        async move {
            // No other connection ever opens.
            if !is_first {
                return std::future::pending().await;
            }
            stream.read_exact(&mut [0; HELLO.len()]).await.unwrap();
            stream.write_all(ACCEPTED).await.unwrap();
            let mut request = [0; 5];
            while stream.read_exact(&mut request).await.is_ok() {
                arrived.add_permits(1);
                release.acquire().await.unwrap().forget();
                stream.write_all(&request).await.unwrap();
            }
        }
    })
    .await;
    let transport = TcpTransport::new(TransportMetrics::default());
    let call = |body| transport.call(&address, Channel::Heartbeat, Bytes::from_static(body), clock::now() + AMPLE);
    tokio::select! {
        response = call(b"1") => panic!("{response:?}"),
        _ = arrived.acquire() => {}
    }
    release.add_permits(2);
    assert_eq!(call(b"2").await.unwrap(), "2");
}

#[tokio::test]
async fn a_connection_that_stalls_in_its_hello_or_before_its_first_response_is_replaced() {
    let accepted = AtomicUsize::new(0);
    let arrived = Arc::new(Semaphore::new(0));
    let signal = arrived.clone();
    let address = fake_member(move |mut stream| {
        let number = accepted.fetch_add(1, Ordering::SeqCst);
        let arrived = signal.clone();
        async move {
            if number == 0 {
                return std::future::pending().await;
            }
            stream.read_exact(&mut [0; HELLO.len()]).await.unwrap();
            stream.write_all(ACCEPTED).await.unwrap();
            let mut request = [0; 5];
            while stream.read_exact(&mut request).await.is_ok() {
                if request[4] == b'1' {
                    arrived.add_permits(1);
                } else {
                    stream.write_all(&request).await.unwrap();
                }
            }
        }
    })
    .await;
    let transport = TcpTransport::new(TransportMetrics::default());
    let call = |body| transport.call(&address, Channel::Heartbeat, Bytes::from_static(body), clock::now() + AMPLE);
    tokio::select! {
        response = call(b"1") => panic!("{response:?}"),
        _ = arrived.acquire() => {}
    }
    assert_eq!(call(b"2").await.unwrap(), "2");
}

#[tokio::test]
async fn a_pipe_sends_without_waiting_and_gets_responses_in_order() {
    let rig = TcpRig::new().await;
    let address = rig.address();
    let open = || rig.transport.pipe(&address, Channel::Append, clock::now() + AMPLE);
    let mut pipe = open().await.unwrap();
    for request in ["wait", "1", "2"] {
        pipe.send(Bytes::from_static(request.as_bytes()), clock::now() + AMPLE).await.unwrap();
    }
    rig.handler.waiting.notified().await;
    assert_eq!(rig.handler.begun(), 1, "the listener handles one request at a time");
    // A cancelled wait loses no response.
    let early = tokio::time::timeout(BRIEF, pipe.answer(clock::now() + AMPLE)).await;
    assert!(early.is_err());
    rig.handler.release.notify_one();
    for expected in ["waited", "1", "2"] {
        assert_eq!(pipe.answer(clock::now() + AMPLE).await.unwrap(), expected);
    }
    // A dropped pipe returns its connection to the pool only if no request is in flight.
    drop(pipe);
    assert_answers(&rig).await;
    let mut pipe = open().await.unwrap();
    assert_eq!(rig.connects(Channel::Append), 1);
    pipe.send(Bytes::from_static(b"hang"), clock::now() + AMPLE).await.unwrap();
    drop(pipe);
    assert_answers(&rig).await;
    assert_eq!(rig.connects(Channel::Append), 2);
}

#[tokio::test]
async fn a_pipe_closes_at_the_first_missing_response() {
    let rig = TcpRig::new().await;
    for (request, limit) in [(&b"hang"[..], BRIEF), (b"refuse", AMPLE)] {
        let mut pipe = rig.transport.pipe(&rig.address(), Channel::Append, clock::now() + AMPLE).await.unwrap();
        pipe.send(Bytes::from_static(request), clock::now() + AMPLE).await.unwrap();
        pipe.send(Bytes::from_static(b"next"), clock::now() + AMPLE).await.unwrap();
        let answer = pipe.answer(clock::now() + limit).await;
        assert!(matches!(answer, Err(CallError::NoAnswer { .. })), "{answer:?}");
        assert!(pipe.answer(clock::now() + AMPLE).await.is_err(), "later responses can't be matched to requests");
        assert!(pipe.send(Bytes::from_static(b"more"), clock::now() + AMPLE).await.is_err());
    }
    let unused_address = rig.unused_address().await;
    let pipe = rig.transport.pipe(&unused_address, Channel::Append, clock::now() + AMPLE).await;
    assert!(matches!(pipe, Err(CallError::Unreachable { .. })));
}

#[tokio::test]
async fn a_full_peer_table_keeps_the_peer_that_responds() {
    let rig = TcpRig::new().await;
    assert_answers(&rig).await;
    for number in 0..=PEERS_MAX {
        let unused_address = format!("not an address {number}");
        rig.transport.call(&unused_address, Channel::Control, Bytes::new(), clock::now() + AMPLE).await.unwrap_err();
    }
    assert!(rig.transport.last_ok(&rig.address()).is_some(), "the one that answers is kept");
    assert_eq!(rig.transport.peers_known(), PEERS_MAX);
}

/// An echoing member behind a firewall, with `idle` pooled connections on each of three channels. All of these are old:
/// at its next request, each is reset, or silently dropped. Returns the transport and the member's address.
async fn behind_a_firewall(idle: usize, resets: bool) -> (TcpTransport, String) {
    let epoch = Arc::new(AtomicUsize::new(0));
    let current = Arc::clone(&epoch);
    let address = fake_member(move |mut stream| {
        let opened_in = current.load(Ordering::SeqCst);
        let current = Arc::clone(&current);
        async move {
            stream.read_exact(&mut [0; 8]).await.unwrap();
            stream.write_all(ACCEPTED).await.unwrap();
            let mut request = [0; 4];
            while stream.read_exact(&mut request).await.is_ok() {
                if current.load(Ordering::SeqCst) == opened_in {
                    stream.write_all(&request).await.unwrap();
                } else if resets {
                    return;
                }
            }
        }
    })
    .await;
    let transport = TcpTransport::new(TransportMetrics::default());
    for channel in [Channel::Control, Channel::Heartbeat, Channel::Forward] {
        let calls = (0..idle).map(|_| transport.call_fresh(&address, channel, Bytes::new(), clock::now() + AMPLE));
        assert!(join_all(calls).await.iter().all(Result::is_ok));
    }
    epoch.fetch_add(1, Ordering::SeqCst);
    (transport, address)
}

#[tokio::test]
async fn a_fresh_call_passes_a_firewall_that_resets_old_connections() {
    let (transport, address) = behind_a_firewall(3, true).await;
    transport.call_fresh(&address, Channel::Control, Bytes::new(), clock::now() + AMPLE).await.unwrap();
    let mut pipe = transport.pipe_fresh(&address, Channel::Heartbeat, clock::now() + AMPLE).await.unwrap();
    pipe.send(Bytes::new(), clock::now() + AMPLE).await.unwrap();
    pipe.answer(clock::now() + AMPLE).await.unwrap();
}

#[tokio::test]
async fn a_firewall_that_resets_old_connections_fails_only_one_call_across_all_channels() {
    let (transport, address) = behind_a_firewall(3, true).await;
    let mut answered = Vec::new();
    for channel in [Channel::Control, Channel::Control, Channel::Heartbeat] {
        answered.push(transport.call(&address, channel, Bytes::new(), clock::now() + AMPLE).await.is_ok());
    }
    assert_eq!(answered, [false, true, true]);
}

#[tokio::test]
async fn a_firewall_that_silently_drops_old_connections_fails_two_heartbeats() {
    let (transport, address) = behind_a_firewall(CONNECTIONS_PER_CHANNEL_MAX, false).await;
    let mut answered = Vec::new();
    for timeout in [BRIEF, BRIEF, AMPLE, AMPLE] {
        answered.push(transport.call(&address, Channel::Heartbeat, Bytes::new(), clock::now() + timeout).await.is_ok());
    }
    assert_eq!(answered, [false, false, true, true]);
}

#[tokio::test]
async fn a_firewall_that_silently_drops_old_connections_fails_one_forwarded_call() {
    let (transport, address) = behind_a_firewall(CONNECTIONS_PER_CHANNEL_MAX, false).await;
    let forward = |timeout| transport.call(&address, Channel::Forward, Bytes::new(), clock::now() + timeout);
    forward(3 * crate::transport::tcp::FORWARD_SILENCE_MIN).await.unwrap_err();
    forward(AMPLE).await.unwrap();
}

#[tokio::test]
async fn slow_calls_close_no_connection_of_other_calls() {
    let rig = TcpRig::new().await;
    assert_answers(&rig).await;
    for _ in 0..3 {
        ask_within(&rig, Channel::Heartbeat, b"hang", BRIEF).await.unwrap_err();
    }
    ask(&rig, Channel::Heartbeat, b"x").await.unwrap();
    assert_answers(&rig).await;
    assert_eq!(rig.connects(Channel::Append), 1);
}

#[test]
fn the_connect_timeout_grows_with_the_configured_round_trip_time() {
    let transport = |rtt| TcpTransport::new(TransportMetrics::default()).with_rtt(Duration::from_millis(rtt));
    assert_eq!([10, 2_000].map(|rtt| transport(rtt).connect_timeout().as_secs()), [3, 12]);
}

/// The lookups of a test. Each waits until the test answers it.
fn transport_with_lookups(rig: &TcpRig) -> (TcpTransport, tokio::sync::mpsc::UnboundedReceiver<LookupCallback>) {
    let (sender, lookups) = tokio::sync::mpsc::unbounded_channel();
    let names = Names::new(move |_, callback| drop(sender.send(callback)));
    (TcpTransport::new(rig.metrics.clone()).with_names(names), lookups)
}

#[tokio::test]
async fn a_lookup_that_outlasts_its_call_serves_all_later_connections() {
    let rig = TcpRig::new().await;
    let (transport, mut lookups) = transport_with_lookups(&rig);
    let peer = format!("member.test:{}", rig.address.port());
    let call = async |channel, timeout| transport.call(&peer, channel, "hello".into(), clock::now() + timeout).await;
    assert!(matches!(call(Channel::Append, BRIEF).await, Err(CallError::Unreachable { .. })));
    lookups.recv().await.unwrap()(Ok(vec![rig.address]));
    // No further lookup gets a response.
    for channel in Channel::ALL {
        assert_eq!(call(channel, AMPLE).await.unwrap(), "hello");
    }
}

#[tokio::test]
async fn a_connection_that_has_reached_another_node_is_not_used_again() {
    let rig = TcpRig::new().await;
    rig.transport.close_misdirected(|response| response == b"not for me");
    for (request, connects) in [("hello", 1), ("not for me", 1), ("hello", 2), ("hello", 2)] {
        rig.transport.call(&rig.address(), Channel::Append, request.into(), clock::now() + AMPLE).await.unwrap();
        assert_eq!(rig.connects(Channel::Append), connects);
    }
}
