//! The gRPC transport: limits, metadata, TLS, audit, metrics, health and reflection.

mod memory;

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, future, stream};
use prost::Message;
use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use quorate::internals::etcd_proto::etcdserverpb::{
    AuthUserAddRequest, PutRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate::internals::raft::Timers;
use quorate::internals::tls::{CertificateAuthority, ClientTls, NodeTls, TlsFiles};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use crate::etcd_api::client::{assert_error, bytes, connect, get, put, with_token};
use crate::http::{Headers, Http, header};
use crate::support::{self, PATIENCE};

const PUT: &str = "/etcdserverpb.KV/Put";

/// Repeats a check until it holds.
pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let checking = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, checking).await.expect(what);
}

/// Waits out the idle timeout: opens an idle connection, and returns once the node has closed it.
pub(crate) async fn outlast_idle_timeout(url: &str) {
    let mut idle = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    idle.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    idle.read_to_end(&mut Vec::new()).await.unwrap();
}

/// Enables authentication, and returns the token of the administrator `root`.
pub(crate) async fn enable_auth(url: &str) -> String {
    let enabled = Http::new(url).send("POST", "/v1/auth/enable", &[], r#"{"user":"root"}"#).await;
    enabled.json::<Value>().await.unwrap()["token"].as_str().unwrap().to_owned()
}

/// A stream with one watcher that has been created.
async fn watch(client: &Client, key: &str) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest { key: bytes(key), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // End the request stream. Otherwise dropping the response stream would not cancel the call.
    let requests = stream::iter([request]);
    let mut responses: Streaming<WatchResponse> = client.stream("/etcdserverpb.Watch/Watch", requests).await?;
    assert!(responses.message().await?.unwrap().created);
    Ok(responses)
}

pub(crate) fn with_metadata(client: &Client, name: &'static str, value: &str) -> Client {
    let mut client = client.clone();
    client.metadata.insert(name, value.parse().unwrap());
    client
}

fn frame(message: &[u8]) -> Vec<u8> {
    [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

fn put_frame() -> Vec<u8> {
    frame(&PutRequest { key: bytes("a"), ..PutRequest::default() }.encode_to_vec())
}

pub(crate) fn http2() -> reqwest::ClientBuilder {
    quorate::internals::tls::install();
    reqwest::Client::builder().no_proxy().tls_certs_only([]).http2_prior_knowledge()
}

/// Sends any bytes as a put. Returns the code and message of an error, or empty texts if a response follows.
async fn raw_put(client: &reqwest::Client, url: &str, headers: Headers<'_>, body: reqwest::Body) -> (String, String) {
    let request = client.post(format!("{url}{PUT}")).header("content-type", "application/grpc").body(body);
    let response = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let response = response.send().await.unwrap();
    assert_eq!(response.status(), 200);
    (header(response.headers(), "grpc-status"), header(response.headers(), "grpc-message"))
}

#[apply(current_thread_test!)]
async fn an_unknown_method_is_unimplemented() {
    let node = support::single_node().await;
    let client = connect(&node.url);
    let unknown = client.unary::<(), ()>("/etcdserverpb.KV/Nothing", ()).await;
    assert_error(unknown, Code::Unimplemented, "unknown method Nothing for service etcdserverpb.KV");
    assert_error(
        client.unary::<(), ()>("/other.Service/Put", ()).await,
        Code::Unimplemented,
        "unknown service other.Service",
    );
}

#[apply(current_thread_test!)]
async fn a_malformed_or_oversized_request_is_refused_and_changes_nothing() {
    let node = support::single_node_with(|api| api.body_timeout = Duration::from_secs(2)).await;
    let (client, raw, good) = (connect(&node.url), http2().build().unwrap(), put_frame());
    let revision = put(&client, "large", &"x".repeat(1_500_000)).await.unwrap().header.unwrap().revision;
    assert_eq!(get(&client, "large").await.unwrap().kvs[0].value.len(), 1_500_000);
    let too_large = put(&client, "a", &"x".repeat(1536 * 1024)).await;
    assert_error(too_large, Code::InvalidArgument, "etcdserver: request is too large");
    let unfinished = stream::iter([Ok::<_, std::io::Error>(good.clone())]).chain(stream::pending());
    let cases: [(Headers<'_>, reqwest::Body, &str, &str); 10] = [
        (&[], Vec::new().into(), "13", "exactly one request message"),
        (&[], good.repeat(2).into(), "13", "exactly one request message"),
        (&[], good[..good.len() - 1].to_vec().into(), "13", "unexpected EOF"),
        (&[], [&good[..], &[0]].concat().into(), "13", "unexpected EOF"),
        (&[], frame(&[0xff]).into(), "13", "grpc: error unmarshalling request"),
        (&[], [&[1], &good[1..]].concat().into(), "13", "grpc: compressed flag set with identity or empty encoding"),
        (&[], vec![0, 0, 0x20, 0, 1].into(), "8", "grpc: received message larger than max (2097153 vs. 2097152)"),
        (&[("grpc-encoding", "snappy")], good.clone().into(), "12", "Decompressor is not installed"),
        (&[("grpc-timeout", "soon")], good.clone().into(), "3", "invalid grpc-timeout: soon"),
        (&[], reqwest::Body::wrap_stream(unfinished), "4", "did not arrive in time"),
    ];
    for (headers, body, code, text) in cases {
        let (status, message) = raw_put(&raw, &node.url, headers, body).await;
        assert!(status == code && message.contains(text), "{text}: {status} {message}");
    }
    let late = raw_put(&raw, &node.url, &[("grpc-timeout", "1n")], good.clone().into()).await;
    assert_eq!(late, ("4".to_owned(), "context deadline exceeded".to_owned()));
    let from_page = raw.post(format!("{}{PUT}", node.url)).header("content-type", "application/grpc");
    assert_eq!(from_page.header("origin", "null").body(good.clone()).send().await.unwrap().status(), 403);
    assert_eq!(get(&client, "a").await.unwrap().header.unwrap().revision, revision);
    // The same message is accepted, however it is split.
    let bytewise = stream::iter(good).map(|byte| Ok::<_, std::io::Error>(Bytes::from(vec![byte])));
    assert_eq!(raw_put(&raw, &node.url, &[], reqwest::Body::wrap_stream(bytewise)).await.0, "");
    assert_eq!(get(&client, "a").await.unwrap().kvs[0].mod_revision, revision + 1);
}

#[apply(current_thread_test!)]
async fn the_configured_request_size_applies_to_plain_and_decompressed_messages() {
    let node = support::single_node_with_etcd(|etcd| etcd.request_bytes_max = Some(100_000)).await;
    let (client, raw) = (connect(&node.url), http2().build().unwrap());
    let send = async |body: Vec<u8>| raw_put(&raw, &node.url, &[("grpc-encoding", "gzip")], body.into()).await;
    for (size, code, text) in [(99_000, "", ""), (100_000, "3", "too large"), (630_000, "8", "larger than max")] {
        let message =
            PutRequest { key: bytes("a"), value: vec![7; size].into(), ..PutRequest::default() }.encode_to_vec();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&message).unwrap();
        for body in [frame(&message), [&[1], &frame(&encoder.finish().unwrap())[1..]].concat()] {
            let (status, message) = send(body).await;
            assert!(status == code && message.contains(text), "{size}: {status} {message}");
        }
    }
    let stored = get(&client, "a").await.unwrap().kvs.remove(0);
    assert!(stored.version == 2 && stored.value == vec![7_u8; 99_000]);
}

#[apply(current_thread_test!)]
async fn unauthenticated_requests_that_are_slow_or_large_do_not_shut_out_users() {
    let node = support::single_node_with(|api| api.in_flight_max = 1).await;
    let client = with_token(&connect(&node.url), &enable_auth(&node.url).await);
    let mut slow = TcpStream::connect(node.url.trim_start_matches("http://")).await.unwrap();
    let head =
        "POST /v3/auth/authenticate HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\nexpect: 100-continue\r\n\r\n";
    slow.write_all(head.as_bytes()).await.unwrap();
    // The node sends this status once it waits for the body.
    let mut status = [0; 12];
    slow.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 100");
    put(&client, "a", "1").await.unwrap();
    for path in ["/etcdserverpb.Auth/Authenticate", "/grpc.health.v1.Health/Check"] {
        // Both request types have a string as field 1, so one message works for both methods.
        let large = connect(&node.url).unary::<_, ()>(path, HealthCheckRequest { service: "x".repeat(5_000) }).await;
        assert_error(large, Code::InvalidArgument, "etcdserver: request is too large");
    }
}

#[apply(current_thread_test!)]
async fn a_quiet_stream_outlives_the_idle_timeout() {
    let node = support::single_node_with(|api| {
        (api.idle_timeout, api.header_timeout) = (Duration::from_millis(1_500), Duration::from_secs(1));
    })
    .await;
    let mut events = watch(&connect(&node.url), "a").await.unwrap();
    outlast_idle_timeout(&node.url).await;
    outlast_idle_timeout(&node.url).await;
    put(&connect(&node.url), "a", "1").await.unwrap();
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
}

#[apply(current_thread_test!)]
async fn sixteen_streams_share_a_connection_slot_and_do_not_count_toward_the_in_flight_limit() {
    let node = support::single_node_with(|api| {
        (api.connections_per_ip_max, api.spare_connections, api.in_flight_max) = (8, 0, 1);
    })
    .await;
    let (client, mut streams) = (connect(&node.url), Vec::new());
    for _ in 0..8 * 16 {
        streams.push(watch(&client, "a").await.unwrap());
    }
    assert_error(get(&client, "a").await, Code::ResourceExhausted, "etcdserver: too many requests");
    streams.truncate(1);
    eventually("the slots are released", async || put(&connect(&node.url), "a", "1").await.is_ok()).await;
    assert_eq!(streams[0].message().await.unwrap().unwrap().events.len(), 1);
}

#[apply(current_thread_test!)]
async fn writes_beyond_the_write_limit_wait_instead_of_failing() {
    let node = support::single_node().await;
    let (client, value) = (with_metadata(&connect(&node.url), "grpc-timeout", "60S"), "x".repeat(32 * 1024));
    put(&client, "first", "").await.unwrap();
    // 400 concurrent writes are six times the initial write limit.
    let keys: Vec<_> = (0..400).map(|number| format!("key/{number}")).collect();
    future::try_join_all(keys.iter().map(|key| put(&client, key, &value))).await.unwrap();
}

#[apply(current_thread_test!)]
async fn a_stream_ends_at_its_deadline_on_leader_loss_with_hasleader_and_when_the_node_stops() {
    let mut cluster = support::cluster_with(3, Timers::default()).await;
    let client = connect(&cluster.nodes[0].url);
    let mut patient = watch(&client, "a").await.unwrap();
    let mut limited = watch(&with_metadata(&client, "grpc-timeout", "3S"), "a").await.unwrap();
    let strict = with_metadata(&client, "hasleader", "true");
    let mut with_leader = watch(&strict, "a").await.unwrap();
    let health = client.stream("/grpc.health.v1.Health/Watch", stream::iter([HealthCheckRequest::default()]));
    let mut health: Streaming<HealthCheckResponse> = health.await.unwrap();
    assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    cluster.stop(1).await;
    cluster.stop(2).await;
    assert_error(limited.message().await, Code::DeadlineExceeded, "context deadline exceeded");
    assert_error(with_leader.message().await, Code::Unavailable, "etcdserver: no leader");
    assert_error(watch(&strict, "a").await, Code::Unavailable, "etcdserver: no leader");
    assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    let unhealthy = Http::new("").client.get(format!("{}/health", cluster.nodes[0].url)).send().await.unwrap();
    assert_eq!(unhealthy.status(), 503);
    assert_eq!(unhealthy.json::<Value>().await.unwrap(), json!({"health": "false", "reason": "RAFT NO LEADER"}));
    let ((), ended) = tokio::join!(cluster.stop(0), patient.message());
    assert_error(ended, Code::Unavailable, "etcdserver: server stopped");
}

#[apply(current_thread_test!)]
async fn a_denied_lock_or_campaign_is_audited_as_a_denial() {
    let node = support::single_node().await;
    let (http, admin) = (http2().build().unwrap(), format!("Bearer {}", enable_auth(&node.url).await));
    let send = async |method: &str, path: &str, token: &str, body: &'static str| {
        let request = http.request(method.parse().unwrap(), format!("{}{path}", node.url));
        request.header("authorization", token).body(body).send().await.unwrap().text().await.unwrap()
    };
    let ada = r#"{"name": "ada", "password": "secret password"}"#;
    send("POST", "/v3/auth/user/add", &admin, ada).await;
    let session: Value = serde_json::from_str(&send("POST", "/v3/auth/authenticate", &admin, ada).await).unwrap();
    for path in ["/v3/lock/lock", "/v3/election/campaign"] {
        let response = send("POST", path, session["token"].as_str().unwrap(), r#"{"name": "YQ=="}"#).await;
        assert!(response.contains("permission denied"), "{response}");
    }
    let log = send("GET", "/v1/audit", &admin, "").await;
    let records = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let denied: Vec<_> =
        records.filter(|record| record["status"] == 403).map(|record| record["request"].clone()).collect();
    assert_eq!(denied, ["v3lockpb.Lock/Lock", "v3electionpb.Election/Campaign"], "{log}");
}

#[apply(current_thread_test!)]
async fn calls_are_authenticated_audited_and_counted() {
    let node = support::single_node().await;
    let (anonymous, token) = (connect(&node.url), enable_auth(&node.url).await);
    let (root, bearer) = (with_token(&anonymous, &token), format!("Bearer {token}"));
    assert_error(put(&anonymous, "a", "").await, Code::InvalidArgument, "etcdserver: user name is empty");
    let foreign = with_token(&anonymous, "AbCdEfGhIjKlMnOp.12");
    assert_error(put(&foreign, "a", "").await, Code::Unauthenticated, "etcdserver: invalid auth token");
    let _open = watch(&root, "audited/watched").await.unwrap();
    put(&root, "audited/a", "secret value").await.unwrap();
    put(&root, "other", "").await.unwrap();
    let user = AuthUserAddRequest { name: "ada".into(), password: "secret password".into(), ..Default::default() };
    root.unary::<_, ()>("/etcdserverpb.Auth/UserAdd", user).await.unwrap();

    let http = Http::new(&node.url);
    let read = async |path| http.send("GET", path, &[("authorization", &bearer)], "").await.text().await.unwrap();
    let log = read("/v1/audit").await;
    assert!(!log.contains("secret") && !log.contains(&token), "{log}");
    let records = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let calls: Vec<_> = records
        .filter(|record| record["request"].as_str().unwrap().starts_with("etcdserverpb"))
        .map(|record| {
            json!([record["request"], record["user"], record["status"], record["keys"][0]["key"], record["order"]])
        })
        .collect();
    let expected = json!([
        ["etcdserverpb.KV/Put", null, 401, null, null],
        ["etcdserverpb.KV/Put", null, 401, null, null],
        ["etcdserverpb.Watch/Watch", "root", null, "audited/watched", null],
        ["etcdserverpb.KV/Put", "root", 200, "audited/a", null],
        ["etcdserverpb.Auth/UserAdd", "root", 200, null, {"name": "ada"}],
    ]);
    assert_eq!(Value::from(calls), expected, "{log}");
    let metrics = read("/metrics").await;
    for series in [
        r#"quorate_grpc_requests_total{method="etcdserverpb.KV/Put",code="OK"} 2"#,
        r#"quorate_grpc_requests_total{method="etcdserverpb.KV/Put",code="Unauthenticated"} 1"#,
        r#"quorate_grpc_request_duration_seconds_count{method="etcdserverpb.KV/Put"} 4"#,
        "quorate_grpc_streams 1",
    ] {
        assert!(metrics.lines().any(|line| line == series), "{series} is not in {metrics}");
    }
}

#[apply(current_thread_test!)]
async fn over_tls_a_client_certificate_names_the_user_and_plaintext_is_refused() {
    let (node, dir) = (support::single_node().await, tempfile::tempdir().unwrap());
    enable_auth(&node.url).await;
    let ca = CertificateAuthority::new("test".parse().unwrap(), 1).unwrap();
    let save = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name)
    };
    let member = ca.member("n1".parse().unwrap(), &["127.0.0.1".to_owned()], 1).unwrap();
    let authority = save("ca", &ca.files().certificate);
    let (certificate, key) = (save("n1", &member.certificate), save("n1.key", &member.key));
    let files = TlsFiles { certificate, key, authority: authority.clone(), clients: Some(authority.clone()) };
    let (listener, stop) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), CancellationToken::new());
    let address = listener.local_addr().unwrap();
    let tls = NodeTls::open(files, "n1", false).unwrap();
    let serving = tokio::spawn(quorate::internals::harness::serve_tls(node.node.clone(), tls, listener, stop.clone()));
    for (user, status) in [("root", ""), ("nobody", "7")] {
        let issued = ca.client(&user.parse().unwrap(), 1).unwrap();
        let (certificate, key) = (save(user, &issued.certificate), save("user.key", &issued.key));
        let mut config = ClientTls::new(Some(&authority), Some((&certificate, &key))).unwrap().config();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let client = http2().tls_backend_preconfigured(config).build().unwrap();
        assert_eq!(raw_put(&client, &format!("https://{address}"), &[], put_frame().into()).await.0, status, "{user}");
    }
    let plaintext = put(&connect(&format!("http://{address}")), "a", "").await;
    assert_error(
        plaintext,
        Code::FailedPrecondition,
        "quorate: this port requires TLS: use https:// instead of http://",
    );
    assert_eq!(node.node.revision().get(), 2);
    stop.cancel();
    serving.await.unwrap();
}

#[apply(current_thread_test!)]
async fn health_and_reflection_answer_without_credentials() {
    let node = support::single_node().await;
    enable_auth(&node.url).await;
    let client = connect(&node.url);
    let check = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        client.unary::<_, HealthCheckResponse>("/grpc.health.v1.Health/Check", request).await
    };
    assert_eq!(check("").await.unwrap().status(), ServingStatus::Serving);
    assert_error(check("other").await, Code::NotFound, "unknown service");
    let requests = [
        MessageRequest::ListServices(String::new()),
        MessageRequest::FileContainingSymbol("other".into()),
        MessageRequest::FileContainingSymbol("v3lockpb.Lock.Unlock".into()),
    ];
    let requests =
        requests.map(|request| ServerReflectionRequest { message_request: Some(request), host: String::new() });
    let path = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";
    let responses: Streaming<ServerReflectionResponse> = client.stream(path, stream::iter(requests)).await.unwrap();
    let responses: Vec<_> = responses.map(|response| response.unwrap().message_response.unwrap()).collect().await;
    let [
        MessageResponse::ListServicesResponse(list),
        MessageResponse::ErrorResponse(_),
        MessageResponse::FileDescriptorResponse(files),
    ] = &responses[..]
    else {
        panic!("{responses:?}");
    };
    assert!(list.service.iter().any(|service| service.name == "etcdserverpb.KV"), "{list:?}");
    // This fails if a dependency is missing.
    let mut pool = prost_reflect::DescriptorPool::new();
    let decode = |file: &Vec<u8>| prost_reflect::prost_types::FileDescriptorProto::decode(&file[..]).unwrap();
    pool.add_file_descriptor_protos(files.file_descriptor_proto.iter().map(decode)).unwrap();
    assert!(pool.get_service_by_name("v3lockpb.Lock").is_some());
}
