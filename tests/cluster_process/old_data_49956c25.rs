//! Data written by 0.2.0 at format level 9 opens intact, and is raised to the lowest served format level.
//!
//! That program made `tests/fixtures/claims-49956c25.tar.gz`. Its log has transactions in which a user without the
//! `read` permission reads other users' lock claims, and writes depending on what was read.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster_process::old_data_11088eb::{Fixture, call};
use crate::cluster_process::process::{PATIENCE, http};

async fn unpack() -> (Fixture, Value) {
    let (fixture, answers) = Fixture::single_of("claims-49956c25", "level-9", &["writer.token"]).await;
    assert_eq!(answers["/v1/status"]["format"]["level"], 9);
    (fixture, answers)
}

/// Restarts the node without its state store. It has no snapshot, so it replays its whole log.
async fn replay(fixture: &mut Fixture) {
    let node = &mut fixture.cluster.nodes[0];
    node.kill();
    fs::remove_dir_all(node.dir.join("state")).unwrap();
    assert_eq!(fs::read_dir(node.dir.join("snapshots")).unwrap().count(), 0);
    fixture.cluster.start_all().await;
}

/// Repeats the transactions that 0.2.0 allowed. Returns how many commands they added to the log. Entries are not
/// counted, because the node adds one for its new address at some time after its start.
async fn check_refused(fixture: &Fixture) -> u64 {
    let (node, writer) = (&fixture.cluster.nodes[0], fixture.read("writer.token"));
    let commands = async || {
        call(node, Method::GET, "/v1/kv?limit=1", &fixture.root_token, "").await;
        let request = http().get(node.url("/metrics")).bearer_auth(&fixture.root_token).timeout(PATIENCE);
        let metrics = request.send().await.unwrap().text().await.unwrap();
        let count = metrics.lines().find_map(|line| line.strip_prefix("quorate_apply_commands_total "));
        count.unwrap().parse::<u64>().unwrap()
    };
    let (before, put) = (commands().await, json!({ "put": { "key": "svc/again", "value": "" } }));
    for key in ["svc/db/2", "svc/old/1"] {
        let compare = json!({ "key": key, "target": "value", "op": ">", "value": "a" });
        for txn in
            [json!({ "success": [put, { "get": { "key": key } }] }), json!({ "compare": [compare], "success": [put] })]
        {
            let (status, problem) = call(node, Method::POST, "/v1/txn", &writer, &txn.to_string()).await;
            assert_eq!(status, 403, "{txn}: {problem}");
        }
    }
    commands().await - before
}

#[apply(concurrent_test!)]
async fn a_data_directory_of_format_level_9_opens_intact_and_upgrades_to_the_newest_level() {
    let (mut fixture, answers) = unpack().await;
    fixture.check_upgrade(answers).await;
    assert!(fixture.cluster.nodes[0].has_converted_its_state(), "the state was rebuilt");
}

#[apply(concurrent_test!)]
async fn logged_reads_of_other_users_lock_keys_replay_to_the_same_state_but_new_reads_are_denied() {
    let (mut fixture, answers) = unpack().await;
    fixture.cluster.start_all().await;
    replay(&mut fixture).await;
    fixture.check(&answers).await;
    assert_eq!(check_refused(&fixture).await, 4, "apply refuses them");
    replay(&mut fixture).await;
    fixture.check(&answers).await;
}
