//! The slow-request log on real processes with slow disks: it names the stage that took the time, and quotes no data.

#[cfg(target_os = "linux")]
use std::time::Duration;

use quorate::internals::etcd_proto::Client;
use quorate::internals::etcd_proto::etcdserverpb::{PutRequest, PutResponse};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;

use crate::cluster_process::disk::Disk;
#[cfg(target_os = "linux")]
use crate::cluster_process::disk::Fault;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};

/// How much longer an fsync takes, in milliseconds.
const DELAY_MS: u64 = 400;

pub(crate) fn grpc(node: &Member) -> Client {
    let mut client = Client::new(Endpoint::from_shared(node.url("")).unwrap().connect_lazy());
    client.metadata.insert("grpc-timeout", "60S".parse().unwrap());
    client
}

pub(crate) async fn grpc_put(client: &Client) -> Result<PutResponse, tonic::Status> {
    let request = PutRequest { key: "secret-key".into(), value: "secret-value".into(), ..PutRequest::default() };
    client.unary("/etcdserverpb.KV/Put", request).await
}

fn traceparent(number: u8) -> String {
    format!("00-{number:032x}-00f067aa0ba902b7-01")
}

fn put(node: &Member, trace: u8) -> reqwest::RequestBuilder {
    http().put(node.url("/v1/kv/secret-key")).header("traceparent", traceparent(trace)).body("secret-value")
}

fn slow_lines(node: &Member) -> Vec<Value> {
    let logs = node.logs();
    let lines = logs.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["message"] == "slow request").collect()
}

/// Waits for the slow-request log line with this trace id.
async fn logged(node: &Member, trace: u8) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(line) = slow_lines(node).into_iter().find(|line| line["traceparent"] == traceparent(trace)) {
            assert!(!line.to_string().contains("secret"), "{line}");
            let stages =
                line.as_object().unwrap().iter().filter(|(name, _)| name.ends_with("_ms") && *name != "took_ms");
            let sum: f64 = stages.map(|(_, ms)| ms.as_f64().unwrap()).sum();
            assert!((sum - line["took_ms"].as_f64().unwrap()).abs() < 1.0, "the stages add up: {line}");
            return line;
        }
        assert!(Instant::now() < deadline, "request {trace} was not logged:\n{}", node.logs());
        sleep(POLL).await;
    }
}

/// On a loaded machine any other stage may be slow too, so only a lower bound is certain.
#[track_caller]
fn assert_slow_in(line: &Value, stage: &str) {
    assert!(line[stage].as_f64().is_some_and(|ms| ms >= DELAY_MS as f64 / 2.0), "{stage}: {line}");
}

/// Starts a cluster with Raft timeouts long enough that slow disks cause no election.
async fn start(nodes: usize) -> (Cluster, Vec<Disk>) {
    let settings = Settings::flags(&["--slow-request-threshold", "200ms", "--log-format", "json", "--rtt", "200ms"]);
    let addresses: Vec<_> = (0..nodes).map(|_| address()).collect();
    let mut cluster = Cluster::prepare_behind(&settings, &addresses, &addresses).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    // Warm up: the first etcd API call waits for the format level to rise, and takes revision 1.
    for node in &cluster.nodes {
        grpc_put(&grpc(node)).await.unwrap();
    }
    (cluster, disks)
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_slow_request_log_shows_fsync_and_replication_times_of_a_forwarded_write() {
    let (cluster, disks) = start(3).await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[(leader + 1) % 3];
    // Make the followers' disks far slower than the leader's, so that the leader's fsync finishes first.
    (1..3).for_each(|at| disks[(leader + at) % 3].set(Fault::SyncDelay(3 * DELAY_MS)));
    disks[leader].set(Fault::SyncDelay(DELAY_MS));
    let response = put(follower, 1).header("x-request-id", "r1").header("quorate-timeout", "60s").send().await.unwrap();
    assert_eq!(response.status(), 200);
    let line = logged(follower, 1).await;
    assert_slow_in(&line, "fsync_ms");
    assert_slow_in(&line, "replication_ms");
    assert!(["queue_ms", "forwarding_ms", "apply_ms"].iter().all(|stage| line[stage].is_number()), "{line}");
    assert_eq!((&line["method"], &line["route"]), (&"PUT".into(), &"/v1/kv/{key}".into()));
    assert_eq!(line["request_id"], "r1");

    // The leader also returns its stage timings to the follower when the write's outcome is unknown.
    disks[leader].clear(Fault::SyncDelay(0));
    (1..3).for_each(|at| disks[(leader + at) % 3].set(Fault::SyncHangs));
    assert_eq!(put(follower, 2).header("quorate-timeout", "8s").send().await.unwrap().status(), 504);
    let line = logged(follower, 2).await;
    assert_slow_in(&line, "replication_ms");
    assert!(line["status"] == "504" && line["apply_ms"].is_null(), "{line}");
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn slow_requests_are_logged_for_both_apis_even_if_they_time_out_or_are_cancelled() {
    let (cluster, disks) = start(1).await;
    let node = &cluster.nodes[0];
    disks[0].set(Fault::SyncDelay(DELAY_MS));
    let mut client = grpc(node);
    client.metadata.insert("traceparent", traceparent(1).parse().unwrap());
    grpc_put(&client).await.unwrap();
    let line = logged(node, 1).await;
    assert_slow_in(&line, "fsync_ms");
    assert!(line["method"] == "etcdserverpb.KV/Put" && line["status"] == "OK", "{line}");
    assert!(line["forwarding_ms"].is_null(), "{line}");

    let read = http().get(node.url("/v1/kv/secret-key?min_revision=1000")).header("quorate-timeout", "1s");
    read.header("traceparent", traceparent(2)).send().await.unwrap();
    let line = logged(node, 2).await;
    assert_slow_in(&line, "read_barrier_ms");
    assert!(line["queue_ms"].is_null() && line["read_ms"].is_null(), "{line}");

    disks[0].set(Fault::SyncHangs);
    assert_eq!(put(node, 3).header("quorate-timeout", "2s").send().await.unwrap().status(), 504);
    let line = logged(node, 3).await;
    assert!(line["slowest"] == "fsync" && line["replication_ms"].is_null(), "{line}");

    client.metadata.insert("traceparent", traceparent(4).parse().unwrap());
    assert!(tokio::time::timeout(Duration::from_secs(2), grpc_put(&client)).await.is_err());
    let line = logged(node, 4).await;
    assert_slow_in(&line, "fsync_ms");
    assert_eq!(line["status"], "cancelled");
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_flood_of_slow_requests_is_counted_and_throttled_and_a_lock_wait_is_not_slow() {
    const FLOOD: usize = 40;
    let (cluster, disks) = start(1).await;
    let node = &cluster.nodes[0];
    let lock = |body: &'static str| http().post(node.url("/v1/locks/a")).body(body).send();
    assert!(lock(r#"{"ttl": "60s"}"#).await.unwrap().status().is_success());
    assert!(lock(r#"{"ttl": "60s", "wait": "500ms"}"#).await.unwrap().status().is_client_error());

    disks[0].set(Fault::SyncDelay(DELAY_MS));
    let put = |_| {
        http()
            .put(node.url("/v1/kv/a"))
            .header("quorate-timeout", "60s")
            .header("traceparent", "secret")
            .body("1")
            .send()
    };
    for response in futures::future::join_all((0..FLOOD).map(put)).await {
        assert!(response.unwrap().status().is_success());
    }
    let lines: Vec<_> = slow_lines(node).into_iter().filter(|line| line["route"].is_string()).collect();
    assert!((1..FLOOD).contains(&lines.len()), "{lines:?}");
    assert!(lines.iter().all(|line| line["route"] == "/v1/kv/{key}" && line["traceparent"].is_null()), "{lines:?}");
    let metrics = http().get(node.url("/metrics")).send().await.unwrap().text().await.unwrap();
    let counted = metrics.lines().find_map(|line| line.strip_prefix("quorate_slow_requests_total{kind=\"write\"} "));
    assert!(counted.unwrap().parse::<usize>().unwrap() >= FLOOD, "{counted:?}");
}
