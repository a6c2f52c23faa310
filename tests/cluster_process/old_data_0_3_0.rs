//! Data written by 0.3.0 opens intact: format level 11, a lineage, and what only etcd's API stores.
//!
//! That program made `tests/fixtures/*-0.3.0.tar.gz`.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster_process::old_data_5ba923f3::{check_encrypted_cluster, check_state_opens};
use crate::cluster_process::old_data_11088eb::{Fixture, archive_flags, call, check_restored, snapshot_flags};
use crate::cluster_process::process::{Member, PATIENCE, http};
use crate::cluster_process::verification::until;

const CLUSTER: &str = "cluster-0.3.0";

async fn unpack_single() -> (Fixture, Value) {
    let (mut fixture, answers) = Fixture::single_of("etcd-0.3.0", "level-11", &[]).await;
    assert_eq!(answers["/v1/status"]["format"]["level"], 11);
    fixture.cluster.nodes[0].settings.flags.push("--etcd-root-role".to_owned());
    (fixture, answers)
}

/// The role `root` is recorded. The bcrypt hash of `etcd` and the Argon2 hash of `ada` accept only their password.
async fn check_users(fixture: &Fixture) {
    let node = &fixture.cluster.nodes[0];
    let (_, added) = call(node, Method::POST, "/v3/auth/role/add", &fixture.root_token, r#"{"name":"root"}"#).await;
    assert_eq!(added["message"], "etcdserver: role name already exists", "{added}");
    for (password, expected) in [("correct horse", 201), ("wrong password", 401)] {
        for user in ["etcd", "ada"] {
            let body = json!({ "user": user, "password": password }).to_string();
            let (status, response) = call(node, Method::POST, "/v1/auth/sign-in", "", &body).await;
            assert_eq!(status, expected, "{user}: {response}");
        }
    }
}

#[apply(concurrent_test!)]
async fn a_restored_data_directory_of_format_level_11_opens_intact() {
    let (mut fixture, answers) = unpack_single().await;
    check_state_opens(&mut fixture).await;
    fixture.check_upgrade(answers).await;
    check_users(&fixture).await;
}

/// The state hash covers the order of a transaction's changes.
#[apply(concurrent_test!)]
async fn a_log_with_an_ordered_transaction_and_the_role_root_replays_to_the_same_state() {
    let (mut fixture, answers) = unpack_single().await;
    fs::remove_dir_all(fixture.cluster.nodes[0].dir.join("state")).unwrap();
    fixture.cluster.start_all().await;
    fixture.check(&answers).await;
    check_users(&fixture).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_cluster_of_format_level_11_opens_intact() {
    check_encrypted_cluster(CLUSTER).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_first_upgraded_member_reports_why_it_serves_nothing() {
    let (mut fixture, answers) = Fixture::encrypted(CLUSTER).await;
    fixture.cluster.nodes[0].start();
    let node = &fixture.cluster.nodes[0];
    until("the reason", async || {
        let text = http().get(node.url("/readyz")).timeout(PATIENCE).send().await.ok()?.text().await.ok()?;
        text.contains("format level 11, which rises once a quorum runs this release").then_some(())
    })
    .await;
    for path in ["/v1/kv/config/colour?consistency=stale", "/v1/auth", "/v1/auth/users", "/v1/syncs"] {
        assert_eq!(call(node, Method::GET, path, &fixture.root_token, "").await.0, 503, "{path}");
    }
    assert_eq!(call(node, Method::GET, "/healthz", "", "").await.0, 200);
    fixture.cluster.nodes[1..].iter_mut().for_each(Member::start);
    fixture.cluster.ready().await;
    fixture.check(&answers).await;
}

#[apply(concurrent_test!)]
async fn an_encrypted_archive_of_format_level_11_is_restored() {
    check_restored(CLUSTER, archive_flags).await;
}

#[apply(concurrent_test!)]
async fn a_snapshot_file_of_format_level_11_is_restored() {
    check_restored(CLUSTER, snapshot_flags).await;
}

#[apply(concurrent_test!)]
async fn a_snapshot_file_in_etcds_format_is_restored() {
    check_restored(CLUSTER, |dir| vec![format!("--from={}/etcd.db", dir.display())]).await;
}
