//! Data written by 0.4.0 opens intact: format level 12, the operator's pending requests, and the folders of `init`.
//!
//! `scripts/make-fixtures` made `tests/fixtures/*-0.4.0.tar.gz` with that program. The certificates in the folders of
//! `init` expire, so no test may depend on their validity.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::bundle::quorate;
use crate::cluster_process::old_data_5ba923f3::{check_encrypted_cluster, check_state_opens};
use crate::cluster_process::old_data_11088eb::{
    Fixture, archive_flags, call, check_restored, snapshot_flags, unpack_into,
};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings};

const CLUSTER: &str = "cluster-0.4.0";

async fn unpack_standby() -> (Fixture, Value) {
    let more = ["clerk.token", "leaver.token", "archive", "replaced-directory.json"];
    let (fixture, answers) = Fixture::single_of("standby-0.4.0", "level-12", &more).await;
    assert_eq!(answers["/v1/status"]["format"]["level"], 12);
    (fixture, answers)
}

/// Waits until the string at the JSON `pointer` in the response to `path` contains `text`.
async fn await_text(node: &Member, path: &str, token: &str, pointer: &str, text: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (_, response) = call(node, Method::GET, path, token, "").await;
        if response.pointer(pointer).and_then(Value::as_str).is_some_and(|found| found.contains(text)) {
            return;
        }
        assert!(Instant::now() < deadline, "{path} does not report '{text}': {response}");
        sleep(POLL).await;
    }
}

/// The copied role, user and token are valid and read-only, and the cluster knows their source. Its own users are
/// writable. `answers` names the file with the recorded responses.
async fn check_user_copies(fixture: &Fixture, answers: &str) {
    let (node, root) = (&fixture.cluster.nodes[0], fixture.root_token.as_str());
    let (clerk, leaver) = (fixture.read("clerk.token"), fixture.read("leaver.token"));
    let password = json!({ "user": "clerk", "password": "battery staple" }).to_string();
    for (method, path, token, body, expected) in [
        (Method::GET, "/v1/kv/shop/1", clerk.as_str(), "", 200),
        (Method::GET, "/v1/kv/config/colour", clerk.as_str(), "", 200),
        (Method::GET, "/v1/kv/queue/2", clerk.as_str(), "", 403),
        (Method::GET, "/v1/kv/shop/1", leaver.as_str(), "", 401),
        (Method::POST, "/v1/auth/sign-in", "", password.as_str(), 201),
        (Method::DELETE, "/v1/auth/users/billing", root, "", 200),
    ] {
        let (status, response) = call(node, method, path, token, body).await;
        assert_eq!(status, expected, "{path}: {response}");
    }
    let token_id = clerk.split('_').nth(1).unwrap();
    for entry in ["roles/shop", "users/clerk", &format!("tokens/{token_id}")] {
        let (status, response) = call(node, Method::DELETE, &format!("/v1/auth/{entry}"), root, "").await;
        assert!(status == 409 && response.to_string().contains("a mirror copies it"), "{entry}: {response}");
    }
    let answers = fixture.answers(answers);
    let mirror = answers["/v1/syncs"]["syncs"].as_array().unwrap().iter().find(|sync| sync["name"] == "shop").unwrap();
    let (_, export) = call(node, Method::GET, "/v1/auth/export", root, "").await;
    assert_eq!(export["copied_from"], json!([mirror["source_cluster_id"]]), "{export}");
}

#[apply(concurrent_test!)]
async fn a_data_directory_of_format_level_12_opens_with_its_copied_users() {
    let (mut fixture, answers) = unpack_standby().await;
    check_state_opens(&mut fixture).await;
    fixture.check_upgrade(answers).await;
    check_user_copies(&fixture, "level-12.json").await;
}

#[apply(concurrent_test!)]
async fn a_log_with_copied_users_and_a_replaced_backup_directory_replays_to_the_same_state() {
    let (mut fixture, answers) = unpack_standby().await;
    fs::remove_dir_all(fixture.cluster.nodes[0].dir.join("state")).unwrap();
    fixture.cluster.start_all().await;
    fixture.check(&answers).await;
    check_user_copies(&fixture, "level-12.json").await;
}

/// A node that misses the record of the current id, or that of the replaced id, accepts the replaced directory.
#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_member_refuses_its_replaced_backup_directory_and_continues_the_archive_in_the_recorded_one() {
    let (mut fixture, _) = unpack_standby().await;
    let dir = fixture.cluster.dir.path().to_owned();
    let id_file = dir.join("archive/quorate-directory.json");
    let current = fs::read(&id_file).unwrap();
    let mut replaced: Value = serde_json::from_str(&fixture.read("replaced-directory.json")).unwrap();
    replaced["replaces_until"] = json!(i64::MAX);
    fs::write(&id_file, replaced.to_string()).unwrap();
    // The records belong to this URL.
    fs::write(dir.join("backup.toml"), "[[backup]]\nname = 'main'\nurl = 'file:///proc/self/cwd/archive'\n").unwrap();
    let node = &mut fixture.cluster.nodes[0];
    node.settings.prelude = Some(format!("cd '{}'", dir.display()));
    node.settings.flags.push("--config=backup.toml".to_owned());
    node.start();
    node.ready().await;
    let refusal = "not the one that this cluster has archived to";
    await_text(node, "/v1/backups/main", &fixture.root_token, "/troubles/0/error", refusal).await;

    node.kill();
    fs::write(&id_file, current).unwrap();
    node.start();
    node.ready().await;
    let (status, response) = call(node, Method::PUT, "/v1/kv/new?durability=offsite", &fixture.root_token, "1").await;
    assert_eq!(status, 201, "{response}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_cluster_of_format_level_12_opens_intact() {
    check_user_copies(&check_encrypted_cluster(CLUSTER).await, "cluster.json").await;
}

#[apply(concurrent_test!)]
async fn an_encrypted_archive_of_format_level_12_is_restored() {
    check_user_copies(&check_restored(CLUSTER, archive_flags).await, "cluster.json").await;
}

#[apply(concurrent_test!)]
async fn a_snapshot_file_of_format_level_12_is_restored() {
    check_user_copies(&check_restored(CLUSTER, snapshot_flags).await, "cluster.json").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_snapshot_file_of_format_level_12_in_etcds_format_is_restored() {
    let fixture = check_restored(CLUSTER, |dir| vec![format!("--from={}/etcd.db", dir.display())]).await;
    check_user_copies(&fixture, "cluster.json").await;
}

/// Starts `n2` alone on a data directory of `requests-0.4.0`. Also returns the recorded contents of the requests.
async fn start_with_request(directory: &str) -> (Cluster, Value) {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let dir = cluster.dir.path().to_owned();
    unpack_into(&dir, "requests-0.4.0", &[]);
    let node = &mut cluster.nodes[1];
    fs::rename(dir.join(directory), &node.dir).unwrap();
    node.initial_cluster = None;
    node.settings.flags =
        vec![format!("--peers={}", node.peer_addr), format!("--setup-secret-file={}/setup.secret", dir.display())];
    node.start();
    let deadline = Instant::now() + PATIENCE;
    while node.status().await.is_none() {
        assert!(node.is_running() && Instant::now() < deadline, "n2 does not respond");
        sleep(POLL).await;
    }
    (cluster, serde_json::from_slice(&fs::read(dir.join("requests.json")).unwrap()).unwrap())
}

#[apply(concurrent_test!)]
async fn a_node_with_a_join_request_waits_for_that_cluster_instead_of_serving_its_old_data() {
    let (cluster, requests) = start_with_request("joining").await;
    let waiting = format!("it waits to join cluster {}", requests["join"]["cluster_id"]);
    for text in [waiting.as_str(), requests["join"]["peer_addr"].as_str().unwrap()] {
        await_text(&cluster.nodes[1], "/v1/status", "", "/not_ready_reason", text).await;
    }
}

#[apply(concurrent_test!)]
async fn a_node_with_a_bootstrap_request_continues_that_bootstrap() {
    let (cluster, requests) = start_with_request("bootstrapping").await;
    let node = &cluster.nodes[1];
    await_text(node, "/v1/status", "", "/not_ready_reason", "waits for n1 to assign member ids").await;
    let (_, response) = call(node, Method::GET, "/v1/cluster/bootstrap", "", "").await;
    assert_eq!(response["members"], requests["bootstrap"], "{response}");
}

#[apply(concurrent_test!)]
fn the_folders_of_init_keep_their_members_settings_and_keys_at_a_renewal() {
    let home = tempfile::tempdir().unwrap();
    unpack_into(home.path(), "init-0.4.0", &[]);
    let read = |file: &str| fs::read_to_string(home.path().join("prod").join(file)).unwrap();
    let version = || read("n1/version").trim().parse::<u32>().unwrap();
    let kept = ["operator/ca.key", "operator/backup.key", "n1/ca.crt", "n1/data.key", "n1/sync-files/mirror.token"];
    let (old_files, old_version, old_certificate) = (kept.map(read), version(), read("n1/node.crt"));

    let output: Value = serde_json::from_str(&quorate(home.path(), "init prod --renew --output json")).unwrap();
    assert_eq!(output["endpoints"], json!(["https://127.0.8.1:7480", "https://127.0.8.3:7480"]), "n3 replaces n2");
    assert_eq!(kept.map(read), old_files);
    assert_eq!(version(), old_version + 1);
    assert_ne!(read("n1/node.crt"), old_certificate);
    let config = read("n1/quorate.toml");
    for setting in ["memory = \"1GiB\"", "zone = \"dc1\"", "history = \"2h\"", "s3://bucket/prod"] {
        assert!(config.contains(setting), "{setting}: {config}");
    }
    assert!(!home.path().join("prod/n1/quorate.toml.orig").exists(), "the folder was taken for one of 0.3.0");
}

/// The command follows the standby's link to the primary, which has the record of the rotation, and the link back.
#[apply(concurrent_test!)]
fn a_rotation_of_the_ca_stays_at_its_round_in_the_folders_of_a_primary_and_its_standby() {
    let home = tempfile::tempdir().unwrap();
    unpack_into(home.path(), "init-0.4.0", &[]);
    let next_key = home.path().join("standby/operator/next-ca.key");
    let old_key = fs::read_to_string(&next_key).unwrap();
    fs::remove_file(&next_key).unwrap();
    let output: Value = serde_json::from_str(&quorate(home.path(), "init standby --rotate ca --output json")).unwrap();
    assert_eq!(output["rotation"], json!({ "key": "ca", "round": 1 }));
    assert_eq!(fs::read_to_string(&next_key).unwrap(), old_key);
}
