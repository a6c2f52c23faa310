//! Members on small disks reject writes before the disks are full, and recover by deletes and compaction.
//!
//! `small_disk.c` limits the size of a data directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::process::{Cluster, Member, PATIENCE, POLL, Settings, http};

const DISK_BYTES: usize = 24 * 1024 * 1024;
const VALUE_BYTES: usize = 64 * 1024;

/// A cluster whose first `small` members have small disks.
async fn start(small: usize) -> Cluster {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let (source, library) = (cluster.dir.path().join("small_disk.c"), cluster.dir.path().join("small_disk.so"));
    fs::write(&source, include_str!("small_disk.c")).unwrap();
    let compiled =
        Command::new("cc").args(["-O1", "-shared", "-fPIC", "-o"]).args([&library, &source]).output().unwrap();
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    for node in &mut cluster.nodes[..small] {
        let variables = [
            ("LD_PRELOAD", library.display().to_string()),
            ("SMALL_DISK", node.dir.display().to_string()),
            ("SMALL_DISK_BYTES", DISK_BYTES.to_string()),
        ];
        node.settings.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    }
    cluster.start_all().await;
    cluster
}

async fn send(request: reqwest::RequestBuilder) -> (u16, Value) {
    let response = request.header("quorate-timeout", "60s").timeout(PATIENCE).send().await.expect("no member exits");
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

/// Puts a value that does not compress.
async fn put(node: &Member, number: usize) -> (u16, Value) {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number as u64).fill_bytes(&mut value);
    send(http().put(node.url(&format!("/v1/kv/data/{number}"))).body(value)).await
}

async fn has_alarm(node: &Member) -> bool {
    let metrics = http().get(node.url("/metrics")).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    metrics.contains("quorate_alarm{name=\"disk_nearly_full\"")
}

/// Writes through all members until a put is rejected and a small disk has its alarm. Returns the number of keys.
async fn fill(nodes: &[Member], small: usize) -> usize {
    let (mut keys, deadline) = (0, Instant::now() + PATIENCE);
    loop {
        let (status, problem) = put(&nodes[keys % nodes.len()], keys).await;
        match status {
            200 | 201 => keys += 1,
            507 if futures::future::join_all(nodes[..small].iter().map(has_alarm)).await.contains(&true) => {
                return keys;
            }
            // An election on a busy machine may interrupt a put.
            507 | 503 | 504 => sleep(POLL).await,
            _ => panic!("{status}: {problem}"),
        }
        assert!(Instant::now() < deadline, "no alarm after {keys} keys: {problem}");
    }
}

async fn check_full_disks(small: usize) {
    let mut cluster = start(small).await;
    let keys = fill(&cluster.nodes, small).await;
    assert!(keys * VALUE_BYTES >= DISK_BYTES / 8, "only {keys} keys fit");
    assert!(cluster.nodes.iter_mut().all(Member::is_running));

    cluster.nodes.iter_mut().for_each(Member::kill);
    // The reserve covers a rebuild too.
    fs::write(cluster.nodes[0].dir.join("state/1.condemned"), "for the test").unwrap();
    cluster.start_all().await;
    for node in &cluster.nodes {
        let (_, page) = send(http().get(node.url("/v1/kv?prefix=data/&count_only"))).await;
        assert!(page["count"].as_u64().unwrap() >= keys as u64, "{page}");
    }

    let node = &cluster.nodes[0];
    let (status, deleted) = send(http().delete(node.url("/v1/kv?prefix=data/"))).await;
    assert_eq!(status, 200, "{deleted}");
    let compact = http().post(node.url("/v1/compact")).json(&json!({ "revision": deleted["revision"] }));
    assert_eq!(send(compact).await.0, 200);
    let (mut written, deadline) = (0, Instant::now() + PATIENCE);
    while written < keys / 2 {
        let (status, problem) = put(node, written).await;
        if status < 300 {
            written += 1;
        } else {
            assert!(Instant::now() < deadline, "only {written} of {keys} keys fit again: {problem}");
            sleep(POLL).await;
        }
    }
    cluster.converged().await;
}

#[apply(concurrent_test!)]
async fn members_with_full_disks_reject_puts_restart_and_recover_by_deletes_and_compaction() {
    check_full_disks(3).await;
}

#[apply(concurrent_test!)]
async fn one_member_whose_disk_is_too_small_for_the_data_stays_up_too() {
    check_full_disks(1).await;
}

#[apply(concurrent_test!)]
async fn a_start_does_not_sync_the_other_file_systems_of_the_host() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let (program, called) = (cluster.dir.path().join("sync"), cluster.dir.path().join("called"));
    fs::write(&program, format!("#!/bin/sh\n: > '{}'\n", called.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let node = &mut cluster.nodes[0];
    node.initial_cluster = Some(format!("{}={}", node.name, node.peer_addr));
    node.settings.env.push(("PATH".to_owned(), cluster.dir.path().display().to_string()));
    node.start();
    node.ready().await;
    assert!(!called.exists() && !node.said().contains("sync command"), "{}", node.said());
}
