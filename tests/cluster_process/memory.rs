//! `--memory` bounds the memory of a running node, and its minimum has capacity for the largest request.

#[cfg(target_os = "linux")]
use std::cell::Cell;
use std::time::Duration;

use serde_json::{Value, json};

#[cfg(target_os = "linux")]
use crate::cluster_process::compaction::resident_mib;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, address, http};

#[apply(concurrent_test!)]
async fn the_smallest_memory_budget_serves_the_largest_transaction() {
    let cluster = Cluster::start(&Settings::flags(&["--memory=256MiB", "--value-cache-bytes=2MiB"])).await;
    let (node, client) = (&cluster.nodes[cluster.follower().await], http());
    let get = async |path| client.get(node.url(path)).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    let settings = serde_json::from_str::<Value>(&get("/v1/settings").await).unwrap().to_string();
    for expected in [r#""memory":"256MiB""#, r#""state_cache_bytes":"24MiB""#, r#""value_cache_bytes":"2MiB""#] {
        assert!(settings.contains(expected), "{settings}");
    }

    let value = "x".repeat(quorate::types::limits::TXN_BYTES_MAX / 2 - 1);
    let puts = ["a", "b"].map(|key| json!({ "put": { "key": key, "value": value } }));
    let body = json!({ "success": puts }).to_string();
    let write = async {
        loop {
            let request = client.post(node.url("/v1/txn")).header("content-type", "application/json");
            let status = request.body(body.clone()).timeout(PATIENCE).send().await.unwrap().status().as_u16();
            // A busy machine may have an election.
            if ![503, 504].contains(&status) {
                return status;
            }
        }
    };
    assert_eq!(tokio::time::timeout(PATIENCE, write).await, Ok(200));
    assert!(get("/v1/kv/b").await == value);
}

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Starts a sole voter, and writes values of 1 MiB to it.
async fn filled_with(mib: u64, flags: &[&str]) -> Cluster {
    let peers = [address()];
    let mut cluster = Cluster::prepare_behind(&Settings::flags(flags), &peers, &peers).await;
    cluster.start_all().await;
    let client = http();
    for key in 0..mib {
        let put = client.put(cluster.nodes[0].url(&format!("/v1/kv/{key}"))).header("quorate-timeout", "60s");
        put.body(vec![b'x'; 1 << 20]).timeout(PATIENCE).send().await.unwrap().error_for_status().unwrap();
    }
    cluster
}

async fn has_metric(node: &Member, line: &str) -> bool {
    let Ok(response) = http().get(node.url("/metrics")).timeout(PATIENCE).send().await else { return false };
    response.text().await.unwrap().lines().any(|other| other == line)
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_with_more_data_than_memory_stay_within_it_through_a_catch_up_and_a_scrub() {
    let flags = ["--memory=256MiB", "--snapshot-log-bytes=16MiB", "--catchup-limit=1GiB"];
    let cluster = filled_with(288, &flags).await;
    let (leader, mut learner) = (&cluster.nodes[0], cluster.later("n2", &["--learner"]));
    learner.start();
    let peak = Cell::new(0);
    let sample = async {
        loop {
            peak.set(resident_mib(leader).max(resident_mib(&learner)).max(peak.get()));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    };
    let work = async {
        while !has_metric(leader, "quorate_catchup_finished_total 1").await {
            tokio::time::sleep(5 * SAMPLE_INTERVAL).await;
        }
        loop {
            match crate::cluster_process::verification::quorate(leader, "", "verify").await {
                (0, _) => return,
                // The learner has not answered yet.
                (3, _) => tokio::time::sleep(SAMPLE_INTERVAL).await,
                (code, output) => panic!("exit code {code}: {output}"),
            }
        }
    };
    tokio::select! {
        biased;
        () = sample => {}
        done = tokio::time::timeout(5 * PATIENCE, work) => done.expect("the catch-up and the scrub end"),
    }
    println!("peak: {} MiB", peak.get());
    assert!(peak.get() < 256);
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_idle_node_returns_the_memory_of_its_write_buffer() {
    // The values stay below the size at which a checkpoint starts.
    let cluster =
        filled_with(100, &["--write-buffer-bytes=512MiB", "--snapshot-log-bytes=1GiB", "--memory=256MiB"]).await;
    let (node, busy) = (&cluster.nodes[0], resident_mib(&cluster.nodes[0]));
    let shrunk = async {
        while resident_mib(node) + 50 > busy {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    };
    let outcome = tokio::time::timeout(3 * PATIENCE, shrunk).await;
    println!("{busy} MiB, then {} MiB", resident_mib(node));
    outcome.expect("the node returns half of the values' size");
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_server_disables_huge_pages_but_a_command_under_a_lock_keeps_the_setting_of_its_caller() {
    let enabled_in = |status: &str| Some(status.lines().find(|line| line.starts_with("THP_enabled:"))?.ends_with('1'));
    let enabled_for = |pid: u32| enabled_in(&std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap());
    let cluster = filled_with(0, &[]).await;
    let node = &cluster.nodes[0];
    // Linux before 5.0 does not report the setting.
    assert_ne!(enabled_for(node.pid().unwrap()), Some(true));

    let mut lock = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    lock.args(["lock", "job", "--endpoint", &node.url(""), "--timeout", "30s", "--", "cat", "/proc/self/status"]);
    let output = lock.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(enabled_in(&String::from_utf8_lossy(&output.stdout)), enabled_for(std::process::id()));
}
