//! Data stored by the first version (commit c32aca7) opens intact: a data directory, an archive and a saved snapshot.
//!
//! That version made `tests/fixtures/cluster-c32aca7.tar.gz`: a single member wrote, archived, took a snapshot, wrote
//! more and stopped. Mixed-version clusters are not covered.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate::wire::StatusReply;
use serde_json::{Value, json};

use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, http};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cluster-c32aca7.tar.gz");

/// The last revision, and the hash of the state there. The raise of the format level adds the backup target to the hash.
const REVISION: u64 = 11;
const STATE_HASH: &str = "c9e59659f06ea7554144263168fb8fe4";

/// The expected keys at the last revision, each with its value, create revision, mod revision and version.
fn newest() -> Value {
    json!([
        [{"base64": "AP8va8OpeQ=="}, "bytes", 5, 5, 1],
        ["empty", "", 10, 10, 1],
        ["greeting", "back again", 9, 9, 1],
        ["last", "off-site", 11, 11, 1],
        ["long", long(), 7, 7, 1],
        ["users/ada", "admin", 6, 6, 1],
        ["users/bob", "guest", 6, 6, 1],
    ])
}

/// A value that does not fit into one row of the state.
fn long() -> String {
    (0..1000).map(|number| format!("{number:05}")).collect()
}

/// What a node lists, in the form of [`newest`].
async fn listed(node: &Member, query: &str) -> Value {
    let answer = http().get(node.url(&format!("/v1/kv?prefix={query}"))).timeout(PATIENCE).send().await.unwrap();
    let answer: Value = answer.json().await.unwrap();
    let item = |item: &Value| {
        let key = if item["key"].is_null() { json!({"base64": item["key_base64"]}) } else { item["key"].clone() };
        json!([key, item["value"], item["create_revision"], item["mod_revision"], item["version"]])
    };
    answer["items"].as_array().unwrap_or_else(|| panic!("{answer}")).iter().map(item).collect()
}

/// Unpacks the fixture, and prepares one node without starting it.
async fn unpacked() -> Cluster {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let done = Command::new("tar").arg("-xzf").arg(FIXTURE).arg("-C").arg(cluster.dir.path()).status().unwrap();
    assert!(done.success(), "tar can't unpack {FIXTURE}");
    cluster.nodes.truncate(1);
    cluster.nodes[0].initial_cluster = None;
    cluster
}

/// Starts a node on the fixture's data directory after deleting the paths in `without`, and checks its data. Returns
/// its state hash.
async fn check_directory(without: &[&str]) -> String {
    let mut cluster = unpacked().await;
    let node = &mut cluster.nodes[0];
    fs::rename(cluster.dir.path().join("node"), &node.dir).unwrap();
    for part in without {
        fs::remove_dir_all(node.dir.join(part)).unwrap();
    }
    node.start();
    node.ready().await;
    let StatusReply { revision, state_hash, zone, .. } = node.status().await.unwrap();
    assert_eq!((revision, zone.as_str()), (REVISION, "dc1"), "without {without:?}");
    assert_eq!(listed(node, "").await, newest(), "without {without:?}");
    let before = json!([["gone", "x", 3, 3, 1], ["greeting", "hello again", 1, 2, 2]]);
    assert_eq!(listed(node, "g&revision=3").await, before, "without {without:?}");
    let declared = http().get(node.url("/v1/backups")).timeout(PATIENCE).send().await.unwrap();
    let declared: Value = declared.json().await.unwrap();
    assert_eq!(declared["backups"][0]["declared"]["name"], "copy", "without {without:?}");
    if without.is_empty() {
        assert!(node.has_converted_its_state(), "the state was rebuilt instead of opened");
    }
    let written = http().put(node.url("/v1/kv/new")).body("1").timeout(PATIENCE).send().await.unwrap();
    assert_eq!(written.headers()["etag"], "\"12\"", "without {without:?}");
    state_hash
}

#[apply(concurrent_test!)]
async fn a_directory_of_the_first_version_opens_intact_and_its_state_is_rebuilt_from_a_snapshot_and_log() {
    let hash = check_directory(&[]).await;
    assert_eq!(check_directory(&["state"]).await, hash);
    assert_eq!(check_directory(&["state", "snapshots"]).await, hash);
}

/// Restores from a part of the fixture. Returns the new cluster's keys and values.
async fn restored(from: &dyn Fn(&Path) -> String) -> Vec<(Value, Value)> {
    let mut cluster = unpacked().await;
    let (from, key) = (from(cluster.dir.path()), cluster.dir.path().join("key.txt"));
    let node = &mut cluster.nodes[0];
    let done = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args([
            "restore",
            "--yes",
            "--output=json",
            "--from",
            &from,
            "--name",
            "n1",
            "--peer-addr",
            &node.peer_addr,
            "--data-dir",
        ])
        .arg(&node.dir)
        .args(if from.starts_with("file:") { vec!["--identity".into(), key.into_os_string()] } else { Vec::new() })
        .output()
        .unwrap();
    assert!(done.status.success(), "{from}: {}", String::from_utf8_lossy(&done.stderr));
    if from.starts_with("file:") {
        assert_eq!(serde_json::from_slice::<Value>(&done.stdout).unwrap()["state_hash"], STATE_HASH);
    }
    node.start();
    node.ready().await;
    let listed = listed(node, "").await;
    listed.as_array().unwrap().iter().map(|item| (item[0].clone(), item[1].clone())).collect()
}

#[apply(concurrent_test!)]
async fn an_archive_and_a_snapshot_of_the_first_version_are_restored() {
    let values = |items: Value| -> Vec<_> {
        items.as_array().unwrap().iter().map(|item| (item[0].clone(), item[1].clone())).collect()
    };
    let archive = |dir: &Path| format!("file://{}", dir.join("archive").display());
    assert_eq!(restored(&archive).await, values(newest()));
    let saved = json!([
        [{"base64": "AP8va8OpeQ=="}, "bytes"],
        ["long", long()],
        ["tmp/1", ""],
        ["users/ada", "admin"],
        ["users/bob", "guest"],
    ]);
    assert_eq!(restored(&|dir| dir.join("saved.snapshot").display().to_string()).await, values(saved));
}
