//! Listen URLs and Unix sockets, and the health checks and metrics that etcd's deployments use.

use std::process::Command;

use reqwest::Method;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cluster_process::operator::quorate;
use crate::cluster_process::probes::{ask, until};
use crate::cluster_process::process::{address, http};
use crate::cluster_process::setup::alone;
use crate::etcd_api::cluster::eventually;

const METRICS_PAGE: &str = include_str!("../../docs/reference/metrics.md");

#[apply(concurrent_test!)]
async fn each_listen_url_has_its_own_scheme_and_a_killed_nodes_sockets_are_replaced() {
    let mut cluster = alone(&[]).await;
    let (temporary, node) = (tempfile::tempdir().unwrap(), &mut cluster.nodes[0]);
    let (dir, secure, both, metrics) = (temporary.path().display(), address(), address(), address());
    let (client, peer) = (node.client_addr.clone(), node.peer_addr.clone());
    let sockets = format!("unix://{dir}/plain,unixs://{dir}/tls");
    node.settings.flags.extend([
        format!("--client-listen=http://{client},https://{secure},http://{both},https://{both},{sockets}"),
        format!("--peer-listen=https://{peer},unix://{dir}/peer"),
        format!("--metrics-listen=https://{metrics},unix://{dir}/metrics"),
    ]);
    let (code, logs) = node.refusal().await;
    assert!(code == Some(2) && logs.contains("--client-listen") && !node.dir.exists(), "{code:?} {logs}");

    let mut init = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let made = init.args(["tls", "init", "--dir"]).arg(temporary.path()).args(["--node", "n1"]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    for (flag, file) in [("cert", "n1.crt"), ("key", "n1.key"), ("ca", "ca.crt")] {
        node.settings.flags.push(format!("--tls-{flag}={dir}/{file}"));
    }
    node.start();
    node.ready().await;
    node.kill();
    assert!(temporary.path().join("plain").exists());
    node.start();
    node.ready().await;

    for (target, expected) in [
        (format!("https://{secure}"), "ok\n"),
        (format!("http://{secure}"), "https://"),
        (format!("https://{both}"), "ok\n"),
        (format!("http://{both}"), "ok\n"),
        (format!("https://{metrics}"), "ok\n"),
        (format!("http://{metrics}"), "https://"),
        ("--unix-socket plain http://localhost".to_owned(), "ok\n"),
        ("--unix-socket tls https://localhost".to_owned(), "ok\n"),
        ("--unix-socket tls http://localhost".to_owned(), "https://"),
        ("--unix-socket metrics http://localhost".to_owned(), "ok\n"),
        ("--unix-socket peer http://localhost".to_owned(), "the port for members"),
    ] {
        let arguments = format!("-sSk --noproxy * --max-time 60 {target}/livez");
        let output = Command::new("curl").current_dir(&temporary).args(arguments.split(' ')).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{target}: {output:?}");
    }
    assert!(node.terminate().await.success());
    assert!(["plain", "tls", "peer", "metrics"].iter().all(|name| !temporary.path().join(name).exists()));
}

#[apply(concurrent_test!)]
async fn listen_urls_share_their_connection_limit() {
    let addresses = [address(), address()];
    let mut cluster = alone(&[&format!("--metrics-listen=http://{}", addresses.join(",http://"))]).await;
    cluster.start_all().await;
    let mut kept = Vec::new();
    for number in 0..=32 {
        let mut stream = TcpStream::connect(&addresses[number % 2]).await.unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"ok\n") {
            assert_ne!(stream.read_buf(&mut response).await.unwrap(), 0, "{}", response.escape_ascii());
        }
        assert_eq!(String::from_utf8(response).unwrap().contains("connection: close"), number == 32, "{number}");
        kept.push(stream);
    }
}

#[apply(concurrent_test!)]
async fn etcds_health_checks_follow_a_member_from_before_its_data_opens_to_the_loss_of_its_leader() {
    let (dir, metrics) = (tempfile::tempdir().unwrap(), address());
    let gate = dir.path().join("gate");
    std::fs::write(&gate, "").unwrap();
    let key = format!("command:while test -e {}; do sleep 0.02; done; echo {}", gate.display(), "5e".repeat(32));
    let (mut cluster, listen) = (alone(&[]).await, format!("--metrics-listen=http://{metrics}"));
    let mut node = cluster.later("n2", &[&listen, "--learner", "--encryption-key-from", &key, "--runtime-threads=1"]);
    node.start();
    until(&metrics, "/livez", 200, "ok").await;
    until(&metrics, "/health?exclude=NOSPACE&serializable=true", 200, r#"{"health":"true","reason":""}"#).await;
    until(&metrics, "/readyz", 503, "[-]serializable_read failed: it is starting").await;
    std::fs::remove_file(&gate).unwrap();

    cluster.start_all().await;
    for port in [&metrics, &node.client_addr] {
        until(port, "/readyz?exclude=unknown&exclude=non_learner&verbose", 200, "[+]linearizable_read ok\nok\n").await;
        until(port, "/readyz/non_learner", 503, "[-]non_learner failed: not supported for learner\n").await;
        until(port, "/livez/serializable_read?other=1", 200, "ok\n").await;
        until(port, "/readyz/unknown", 404, "").await;
        for path in ["/", "/health", "/livez", "/readyz"] {
            assert_eq!(ask(Method::OPTIONS, port, path).await, Some((200, String::new())), "{path}");
        }
        assert_eq!(ask(Method::HEAD, port, "/livez").await, Some((200, String::new())));
        assert_eq!(ask(Method::POST, port, "/health").await.unwrap().0, 405);
    }
    until(&node.client_addr, "/readyz", 200, "ready\n").await;
    assert!(!until(&metrics, "/metrics", 200, "quorate_raft_term").await.contains("etcd_server"));

    cluster.nodes[0].kill();
    until(&metrics, "/livez", 200, "ok").await;
    until(&metrics, "/readyz/serializable_read", 200, "ok").await;
    until(&metrics, "/metrics", 200, "\nquorate_raft_has_leader 0").await;
    until(&metrics, "/health", 503, "RAFT NO LEADER").await;
}

#[apply(concurrent_test!)]
async fn a_full_store_fails_etcds_health_check_unless_its_alarm_is_excluded() {
    let metrics = address();
    let mut cluster = alone(&["--etcd-metrics", &format!("--metrics-listen=http://{metrics}")]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    assert!(http().put(node.url("/v1/kv/k")).body(vec![0; 4_096]).send().await.unwrap().status().is_success());
    quorate(node, "", "quota set 1KiB --force").unwrap();
    until(&metrics, "/metrics", 200, "\netcd_server_quota_backend_bytes 1024\n").await;
    until(&node.client_addr, "/metrics", 200, "\nquorate_quota_used_bytes{prefix=\"(all)\"} 4097").await;
    until(&metrics, "/health", 503, "ALARM NOSPACE").await;
    until(&metrics, "/health?exclude=NOSPACE", 200, "true").await;
    until(&metrics, "/readyz", 200, "ok").await;
    until(&node.client_addr, "/health", 200, "true").await;
}

#[apply(concurrent_test!)]
async fn a_history_above_etcds_quota_shows_in_the_size_and_raises_an_alarm_until_it_is_compacted() {
    let mut cluster = alone(&["--etcd-metrics", "--etcd-quota-bytes=1MiB"]).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    until(&node.client_addr, "/metrics", 200, "\netcd_server_quota_backend_bytes 1048576\n").await;
    let value: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
    for _ in 0..20 {
        assert!(http().put(node.url("/v1/kv/k")).body(value.clone()).send().await.unwrap().status().is_success());
    }
    until(&node.client_addr, "/v1/alarms", 200, "etcdctl compaction").await;
    let metrics = async || until(&node.client_addr, "/metrics", 200, "").await;
    let size = |line: &str| line.strip_prefix("etcd_mvcc_db_total_size_in_bytes ")?.parse::<u64>().ok();
    eventually(async || metrics().await.lines().find_map(size) >= Some(2_000_000)).await;
    assert!(metrics().await.contains("quota_history"));
    quorate(node, "", "compact 20").unwrap();
    eventually(async || !metrics().await.contains("quota_history")).await;
}

#[apply(concurrent_test!)]
async fn etcds_metrics_have_true_values_and_need_no_token() {
    let mut cluster = alone(&["--etcd-metrics", "--etcd-health-checks", "--log-format=json"]).await;
    cluster.start_all().await;
    let mut learner = cluster.later("n2", &["--learner"]);
    learner.start();
    until(&learner.client_addr, "/readyz/linearizable_read", 200, "ok").await;
    let node = &cluster.nodes[0];
    let put = http().post(node.url("/v3/kv/put")).body(r#"{"key":"YQ==","value":"Yg=="}"#).send().await.unwrap();
    assert_eq!(put.status(), 200);
    quorate(node, "", "quota set tenant-a/ 1MiB").unwrap();
    until(&node.client_addr, "/metrics", 200, "tenant-a/").await;
    quorate(node, "", "auth enable").unwrap();

    let text = until(&node.client_addr, "/metrics", 200, "\netcd_server_proposals_pending 0\n").await;
    assert!(!text.contains("# EOF") && !text.contains("tenant-a"));
    let open = http().get(node.url("/metrics")).header("accept", "application/openmetrics-text").send().await.unwrap();
    assert!(open.text().await.unwrap().ends_with("# EOF\n"));
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for line in [
        "etcd_server_has_leader 1",
        "etcd_server_leader_changes_seen_total 1",
        "etcd_network_client_grpc_received_bytes_total 6",
        &format!("grpc_server_started_total{{{put}}} 1"),
        &format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}} 1"),
        &format!("grpc_server_handling_seconds_bucket{{{put},le=\"+Inf\"}} 1"),
    ] {
        assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
    }
    assert_eq!(text.matches("\netcd_network_known_peers{").count(), 2, "{text}");
    let rows = METRICS_PAGE.split_once("| etcd's series |").unwrap().1.lines().skip(2);
    for name in rows.filter_map(|row| row.split('|').nth(1)).flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
        until(&node.client_addr, "/metrics", 200, &format!("\n{name}")).await;
    }
    assert_eq!(http().get(node.url("/metrics")).bearer_auth("wrong").send().await.unwrap().status(), 401);
    until(&node.client_addr, "/readyz", 200, "ok\n").await;

    let logs = node.logs();
    assert!(logs.contains("the format level was raised"), "{logs}");
    assert!(logs.lines().all(|line| line.matches("\"level\":").count() <= 1), "{logs}");
}

async fn call_gateway(address: &str, path: &str, body: &'static str) -> reqwest::Response {
    let response = http().post(format!("http://{address}/v3/{path}")).body(body).send().await.unwrap();
    assert_eq!(response.status(), 200, "{path}");
    response
}

/// Waits for each of these lines, which lack the prefix `etcd_`.
async fn until_series(address: &str, lines: &[&str]) {
    for line in lines {
        until(address, "/metrics", 200, &format!("\netcd_{line}\n")).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn etcds_metrics_count_writes_leases_watches_and_the_keys_after_a_restart() {
    let mut cluster = alone(&["--etcd-metrics"]).await;
    cluster.start_all().await;
    let node = &mut cluster.nodes[0];
    let client = node.client_addr.clone();
    for (path, body) in [
        ("lease/grant", r#"{"ID":"7","TTL":"600"}"#),
        ("lease/keepalive", r#"{"ID":"7"}"#),
        ("kv/put", r#"{"key":"YQ==","value":"Yg=="}"#),
        ("kv/txn", r#"{"success":[{"request_put":{"key":"Yg=="}},{"request_put":{"key":"Yw=="}}]}"#),
        ("kv/put", r#"{"key":"ZA==","lease":"7"}"#),
        // One operation that deletes two keys.
        ("kv/deleterange", r#"{"key":"Yg==","range_end":"ZA=="}"#),
        ("lease/revoke", r#"{"ID":"7"}"#),
        ("lease/grant", r#"{"ID":"8","TTL":"1"}"#),
        ("kv/compaction", r#"{"revision":"5"}"#),
    ] {
        call_gateway(&client, path, body).await.chunk().await.unwrap();
    }
    let watch = call_gateway(&client, "watch", r#"{"create_request":{"key":"YQ=="}}"#).await;
    let expected = [
        "debugging_server_lease_expired_total 1",
        "debugging_lease_granted_total 2",
        "debugging_lease_renewed_total 1",
        "debugging_lease_revoked_total 2",
        "mvcc_put_total 4",
        "mvcc_delete_total 2",
        "mvcc_txn_total 1",
        "debugging_mvcc_total_put_size_in_bytes 5",
        "debugging_mvcc_keys_total 1",
        "debugging_mvcc_compact_revision 5",
        "debugging_mvcc_watcher_total 1",
        "debugging_mvcc_watch_stream_total 1",
        "cluster_version{cluster_version=\"3.6\"} 1",
    ];
    until_series(&client, &expected).await;
    drop(watch);
    until_series(&client, &["debugging_mvcc_watcher_total 0", "debugging_mvcc_watch_stream_total 0"]).await;

    // After a checkpoint, replaying the log does not give the number of keys.
    let metrics = async || until(&client, "/metrics", 200, "\nquorate_checkpoint_records_total ").await;
    eventually(async || !metrics().await.contains("\nquorate_checkpoint_records_total 0\n")).await;
    node.kill();
    node.start();
    node.ready().await;
    call_gateway(&client, "kv/put", r#"{"key":"Yg=="}"#).await;
    until_series(&client, &["debugging_mvcc_keys_total 2"]).await;
    call_gateway(&client, "kv/put", r#"{"key":"Yw=="}"#).await;
    until_series(&client, &["debugging_mvcc_keys_total 3"]).await;
}

#[apply(concurrent_test!)]
async fn without_etcds_metrics_the_keys_are_not_counted() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let text = until(&cluster.nodes[0].client_addr, "/metrics", 200, "\nquorate_lease_renewals_total ").await;
    assert!(!text.contains("quorate_store_keys"), "{text}");
}
