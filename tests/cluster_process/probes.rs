//! The probe port: health checks and metrics without a certificate or token, from the first moment of a start.

use std::process::Command;

use reqwest::Method;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{PATIENCE, POLL, address, http};
use crate::cluster_process::setup::alone;

pub(crate) async fn ask(method: Method, probes: &str, path: &str) -> Option<(u16, String)> {
    let response = http().request(method, format!("http://{probes}{path}")).timeout(PATIENCE).send().await.ok()?;
    Some((response.status().as_u16(), response.text().await.ok()?))
}

/// Waits for a response with this status and text, and returns its body.
pub(crate) async fn until(probes: &str, path: &str, status: u16, text: &str) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match ask(Method::GET, probes, path).await {
            Some((found, body)) if found == status && body.contains(text) => return body,
            other => assert!(Instant::now() < deadline, "{path} is not {status} with {text}: {other:?}"),
        }
        sleep(POLL).await;
    }
}

#[apply(concurrent_test!)]
async fn a_node_is_alive_but_not_ready_while_it_waits_for_its_key_and_then_for_a_cluster() {
    let (dir, probes) = (tempfile::tempdir().unwrap(), address());
    let gate = dir.path().join("gate");
    std::fs::write(&gate, "").unwrap();
    let key = format!("command:while test -e {}; do sleep 0.02; done; echo {}", gate.display(), "5e".repeat(32));
    let mut cluster = alone(&[]).await;
    // The key command blocks the only thread of the node's runtime until the file `gate` is removed.
    let mut node =
        cluster.later("n2", &["--probe-listen", &probes, "--encryption-key-from", &key, "--runtime-threads=1"]);
    node.start();
    until(&probes, "/healthz", 200, "ok").await;
    until(&probes, "/readyz", 503, "it is starting").await;
    std::fs::remove_file(&gate).unwrap();
    until(&probes, "/readyz", 503, "not bootstrapped").await;
    until(&probes, "/metrics", 200, "quorate_build_info").await;
    assert_eq!(ask(Method::GET, &probes, "/healthz").await, Some((200, "ok\n".to_owned())));
    cluster.start_all().await;
    until(&probes, "/readyz", 200, "ready").await;
    assert_eq!(ask(Method::HEAD, &probes, "/healthz").await, Some((200, String::new())));
    assert!(node.terminate().await.success());
}

#[apply(concurrent_test!)]
async fn probes_need_no_certificate_or_token_and_see_no_data() {
    let probes = address();
    let mut cluster = alone(&["--probe-listen", &probes]).await;
    cluster.start_all().await;
    let (dir, node) = (cluster.dir.path(), &mut cluster.nodes[0]);
    quorate(node, "", "quota set tenant-a/ 1MiB").unwrap();
    until(&node.client_addr, "/metrics", 200, "tenant-a/").await;
    assert!(!until(&probes, "/metrics", 200, "quorate_raft_has_leader").await.contains("tenant-a"));
    quorate(node, "", "auth enable").unwrap();
    until(&node.client_addr, "/metrics", 401, "").await;

    node.terminate().await;
    let mut init = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let made = init.args(["tls", "init", "--dir"]).arg(dir).args(["--node", "n1"]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    for (flag, file) in [("cert", "n1.crt"), ("key", "n1.key"), ("ca", "ca.crt"), ("client-ca", "ca.crt")] {
        node.settings.flags.push(format!("--tls-{flag}={}", dir.join(file).display()));
    }
    node.start();
    until(&probes, "/readyz", 200, "ready").await;
    assert!(!until(&probes, "/metrics", 200, "quorate_certificate_expires").await.contains("tenant-a"));
    for path in ["/v1/kv/k", "/v1/status", "/v1/snapshot", "/console", "/openapi.json", "/health", "/metrics/"] {
        let (status, body) = ask(Method::GET, &probes, path).await.unwrap();
        assert!(status == 404 && body.contains("use the client port"), "{path}: {status} {body}");
    }
    assert_eq!(ask(Method::POST, &probes, "/healthz").await.unwrap().0, 405);
}

#[apply(concurrent_test!)]
async fn the_health_probe_port_limits_keep_alive_connections_and_header_size() {
    let probes = address();
    let mut cluster = alone(&["--probe-listen", &probes]).await;
    cluster.start_all().await;
    let large = http().get(format!("http://{probes}/healthz")).header("x-large", "x".repeat(70_000));
    assert_eq!(large.send().await.unwrap().status(), 431);

    // Each client address may keep 32 connections alive. A further connection is closed after one response.
    let mut kept = Vec::new();
    loop {
        let mut stream = TcpStream::connect(&probes).await.unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"ok\n") {
            assert_ne!(stream.read_buf(&mut response).await.unwrap(), 0, "{}", response.escape_ascii());
        }
        if String::from_utf8(response).unwrap().contains("connection: close") {
            break;
        }
        kept.push(stream);
        assert!(kept.len() <= 32);
    }
    assert!(kept.len() >= 31, "{}", kept.len());
    cluster.nodes[0].ready().await;
}

#[apply(concurrent_test!)]
async fn a_probe_port_that_is_taken_stops_the_start_before_anything_is_written() {
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = alone(&["--probe-listen", &taken.local_addr().unwrap().to_string()]).await;
    let (code, logs) = cluster.nodes[0].refusal().await;
    assert!(code == Some(2) && logs.contains("give another with --probe-listen"), "{code:?} {logs}");
    assert!(!cluster.nodes[0].dir.exists());
}
