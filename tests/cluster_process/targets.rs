//! Backup targets declared through the API, and scheduled drills.
//!
//! A target declared through one node applies to all nodes, also after restarts. A restored cluster does not write to
//! the old cluster's store until the target is set again. Drills clean up after themselves. `archive` checks the
//! contents of archives.

use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::time::Duration;

use quorate::internals::backup::format::layout::cluster_name;
use quorate::types::ClusterId;
use quorate::wire::{AlarmInfo, AlarmsReply, BackupInfo, BackupOrigin, BackupsReply, Problem};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::load::Load;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};
use crate::cluster_process::setup::alone;

/// A drill is scheduled every minute, and the node may take another minute to notice that it is due.
const DRILLED_WITHIN: Duration = Duration::from_secs(200);

/// Sends JSON to a node. Returns the response's status and body.
async fn send(node: &Member, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let request = http().request(method.parse().unwrap(), node.url(path)).timeout(PATIENCE);
    let request = if body.is_null() { request } else { request.json(body) };
    let answer = request.send().await.unwrap();
    (answer.status().as_u16(), answer.json().await.unwrap())
}

/// Sends a request that must fail with `status`. Returns the error's detail.
async fn refused(node: &Member, method: &str, path: &str, body: &Value, status: u16) -> String {
    let (found, answer) = send(node, method, path, body).await;
    assert_eq!(found, status, "{method} {path} {body}: {answer}");
    let problem: Problem = serde_json::from_value(answer).unwrap();
    problem.detail
}

async fn backups(node: &Member) -> Vec<BackupInfo> {
    let asked = http().get(node.url("/v1/backups")).timeout(PATIENCE).send().await.unwrap();
    asked.json::<BackupsReply>().await.unwrap().backups
}

/// Waits until the node reports a target that satisfies `holds`, and returns it.
async fn until(
    node: &Member,
    what: &str,
    patience: Duration,
    mut holds: impl FnMut(&BackupInfo) -> bool,
) -> BackupInfo {
    let deadline = Instant::now() + patience;
    loop {
        let found = backups(node).await;
        if let Some(found) = found.iter().find(|one| holds(one)) {
            return found.clone();
        }
        assert!(Instant::now() < deadline, "not within {patience:?}: {what}: {found:?}");
        sleep(POLL).await;
    }
}

async fn alarm(node: &Member, name: &str) -> Option<AlarmInfo> {
    let asked = http().get(node.url("/v1/alarms")).timeout(PATIENCE).send().await.unwrap();
    let reply: AlarmsReply = asked.json().await.unwrap();
    reply.alarms.into_iter().find(|alarm| alarm.name == name)
}

fn url(folder: &Path) -> String {
    format!("file://{}", folder.display())
}

fn folder(cluster: &Cluster, name: &str) -> PathBuf {
    let folder = cluster.dir.path().join(name);
    std::fs::create_dir(&folder).unwrap();
    folder
}

/// Entries in a folder by name.
fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Writes for a while, and waits until every node reports the writes as archived.
async fn written_and_archived(cluster: &Cluster) {
    let mut load = Load::start(&cluster.endpoints(), 3);
    load.acknowledged(100).await;
    load.stop().await;
    let status = cluster.converged().await;
    for node in &cluster.nodes {
        until(node, "all is archived", PATIENCE, |info| info.archived_index >= status.applied_index).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_target_declared_through_one_node_applies_to_all_and_survives_restarts() {
    let mut cluster = Cluster::start(&Settings::flags(&["--snapshot-log-bytes", "64KiB"])).await;
    let (store, follower) = (folder(&cluster, "store"), cluster.follower().await);
    let block = json!({"name": "main", "url": url(&store), "flush_interval": "100ms"});
    let (status, tried) = send(&cluster.nodes[follower], "POST", "/v1/backups?dry_run=true", &block).await;
    assert_eq!((status, &tried["dry_run"], &tried["store"]["made"]), (200, &true.into(), &true.into()), "{tried}");
    assert!(tried["warnings"].to_string().contains("NOT encrypted"), "{tried}");
    assert_eq!(backups(&cluster.nodes[follower]).await, [], "a dry run declares nothing");

    let (status, added) = send(&cluster.nodes[follower], "POST", "/v1/backups", &block).await;
    assert_eq!((status, &added["declared"]), (201, &block), "{added}");
    let here = backups(&cluster.nodes[follower]).await;
    assert_eq!((here.len(), here[0].origin), (1, BackupOrigin::Api), "the next request sees the target");
    let (status, _) = send(&cluster.nodes[0], "POST", "/v1/backups", &block).await;
    assert_eq!(status, 201, "the same again is no error");
    written_and_archived(&cluster).await;
    let safe = http().put(cluster.nodes[1].url("/v1/kv/safe?durability=offsite")).body("value").send().await.unwrap();
    assert_eq!(safe.status(), 201, "a declared target provides off-site durability");
    let cluster_folder = cluster_name(ClusterId::new(cluster.nodes[0].status().await.unwrap().cluster_id));
    assert_eq!(names(&store), [&cluster_folder, "quorate-directory.json", "quorate-repository.json"]);

    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.start_all().await;
    written_and_archived(&cluster).await;

    let (status, changed) = send(&cluster.nodes[1], "PATCH", "/v1/backups/main", &json!({"full": "0 4 * * *"})).await;
    assert_eq!((status, &changed["declared"]["full"]), (200, &"0 4 * * *".into()), "{changed}");
    for node in &cluster.nodes {
        let shown = backups(node).await;
        assert_eq!(shown[0].declared.as_ref().unwrap()["full"], "0 4 * * *", "any node shows it at once: {shown:?}");
    }
    written_and_archived(&cluster).await;

    let (status, _) = send(&cluster.nodes[2], "DELETE", "/v1/backups/main", &Value::Null).await;
    assert_eq!(status, 200);
    for node in &cluster.nodes {
        assert_eq!(backups(node).await, [], "any node has forgotten it at once");
    }
    refused(&cluster.nodes[0], "DELETE", "/v1/backups/main", &Value::Null, 404).await;
    assert!(!names(&store.join(&cluster_folder).join("chain")).is_empty(), "what is archived stays");
    let mut load = Load::start(&cluster.endpoints(), 2);
    load.acknowledged(50).await;
    load.stop().await;
}

#[apply(concurrent_test!)]
async fn all_nodes_pick_the_same_of_two_targets_declared_concurrently_for_one_store() {
    let cluster = Cluster::start(&Settings::default()).await;
    let store = folder(&cluster, "store");
    let block = |name: &str| json!({"name": name, "url": url(&store), "flush_interval": "100ms"});
    let (first, second) = (block("a"), block("b"));
    let ((one, _), (other, late)) = tokio::join!(
        send(&cluster.nodes[0], "POST", "/v1/backups", &first),
        send(&cluster.nodes[1], "POST", "/v1/backups", &second)
    );
    // One declaration wins. The other is either rejected or reported as idle.
    assert!(one == 201 || other == 201, "{one} {other} {late}");
    let counts = if one == 201 { "a" } else { "b" };
    for node in &cluster.nodes {
        until(node, "it is archived to", PATIENCE, |info| info.name == counts && info.archived_index.is_some()).await;
        let idle = |info: &BackupInfo| {
            info.name == "b" && info.idle.as_ref().is_some_and(|why| why.contains("backup target a was declared"))
        };
        if (one, other) == (201, 201) {
            until(node, "the other is idle", PATIENCE, idle).await;
        }
    }
}

/// A node whose disk is lost gets the declaration with the snapshot.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_joining_member_learns_the_declared_targets_from_the_snapshot() {
    let mut cluster = Cluster::start(&Settings::flags(&["--snapshot-log-bytes", "64KiB"])).await;
    let store = folder(&cluster, "store");
    let block = json!({"name": "main", "url": url(&store), "flush_interval": "100ms"});
    let (status, added) = send(&cluster.nodes[0], "POST", "/v1/backups", &block).await;
    assert_eq!(status, 201, "{added}");
    let mut load = Load::start(&cluster.endpoints(), 3);
    let deadline = Instant::now() + PATIENCE;
    while cluster.nodes[0].status().await.is_none_or(|status| status.purged_index <= Some(10)) {
        assert!(Instant::now() < deadline, "the log is not removed");
        load.acknowledged(200).await;
    }
    load.stop().await;
    let mut later = cluster.later("n4", &["--learner"]);
    later.start();
    later.ready().await;
    cluster.nodes.push(later);
    cluster.converged().await;
    let me = cluster.nodes[3].status().await.unwrap().id;
    let info = until(&cluster.nodes[3], "it could archive", PATIENCE, |info| info.candidates.contains(&me)).await;
    assert_eq!((info.origin, info.declared), (BackupOrigin::Api, Some(block)));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_invalid_target_is_rejected_with_the_reason_and_not_stored() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let (configured, store) = (folder(&cluster, "configured"), folder(&cluster, "store"));
    let config = cluster.dir.path().join("quorate.toml");
    std::fs::write(&config, format!("[[backup]]\nname = 'main'\nurl = '{}'\n", url(&configured))).unwrap();
    // Only one node has this target in its configuration.
    cluster.nodes[0].settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
    let allowing = cluster.dir.path().join("allowing.toml");
    let allow = "['credentials_file=/no/such/file', 'credentials_env.token=QUORATE_BACKUP_NONE']";
    std::fs::write(&allowing, format!("backup_declare_allow = {allow}\n")).unwrap();
    cluster.nodes[1].settings.flags.extend(["--config".to_owned(), allowing.display().to_string()]);
    cluster.start_all().await;
    until(&cluster.nodes[1], "others know of it", PATIENCE, |info| info.name == "main").await;
    let node = &cluster.nodes[1];
    let with = |name: &str, url: &str, more: Value| {
        let mut block = json!({"name": name, "url": url});
        block.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        block
    };
    let none = || json!({});
    let full = folder(&cluster, "holiday");
    std::fs::write(full.join("beach.jpg"), "").unwrap();
    for (block, status, expected) in [
        (with("main", &url(&store), none()), 409, "configuration of a node"),
        (with("other", &url(&configured), none()), 409, "same store"),
        (with("other", &url(&cluster.dir.path().join("nowhere")), none()), 409, "there is no such folder"),
        (with("other", &url(&full), none()), 409, "not a Quorate repository"),
        (
            with("other", "s3://bucket/x", json!({"options": {"aws_secret_access_key": "hunter2"}})),
            400,
            "credentials_env",
        ),
        (with("other", &url(&store), json!({"full": "daily"})), 400, "five cron fields"),
        (with("other", &url(&store), json!({"colour": "red"})), 400, "colour"),
        (with("other", &url(&store), json!({"credentials_file": "/no/such/file"})), 409, "/no/such/file"),
        (with("other", &url(&store), json!({"credentials_file": "/etc/hostname"})), 400, "backup_declare_allow"),
        (with("other", &url(&store), json!({"identity_file": "/etc/hostname"})), 400, "backup_declare_allow"),
        (
            with("other", "s3://bucket/x", json!({"options": {"endpoint": "http://127.0.0.1:9"}})),
            400,
            "backup_declare_allow",
        ),
        (
            with("other", &url(&store), json!({"credentials_env": {"token": "QUORATE_BACKUP_NONE"}})),
            409,
            "environment variable QUORATE_BACKUP_NONE, which",
        ),
    ] {
        let text = refused(node, "POST", "/v1/backups", &block, status).await;
        assert!(text.contains(expected) && !text.contains("hunter2"), "{block}: {text}");
    }
    // The request is within the size limit, but the stored declaration would exceed it.
    let long =
        |bytes: usize| with("other", "s3://bucket/x", json!({"options": {"aws_sse_kms_key_id": "x".repeat(bytes)}}));
    let long = long(16_380 - long(0).to_string().len());
    let text = refused(node, "POST", "/v1/backups?dry_run=true", &long, 413).await;
    assert!(text.contains("16384"), "{text}");
    assert_eq!(names(&store), Vec::<String>::new(), "nothing was tried");
    for (method, body) in [("PATCH", json!({"full": "0 4 * * *"})), ("DELETE", Value::Null)] {
        let text = refused(node, method, "/v1/backups/main", &body, 409).await;
        assert!(text.contains("is defined in the configuration"), "{text}");
    }
    refused(node, "PATCH", "/v1/backups/other", &none(), 404).await;
    assert_eq!(backups(node).await.len(), 1);

    // With `force`, an unreachable target is accepted, and used once it is reachable.
    let away = cluster.dir.path().join("later");
    let block = with("later", &url(&away), json!({"flush_interval": "100ms"}));
    let (status, forced) = send(node, "POST", "/v1/backups?force=true", &block).await;
    assert!(status == 201 && forced["store"].is_null(), "{forced}");
    assert!(forced["warnings"].to_string().contains("no such folder"), "{forced}");
    until(node, "it fails", PATIENCE, |info| info.name == "later" && !info.troubles.is_empty()).await;
    std::fs::create_dir(&away).unwrap();
    until(node, "it is archived to", PATIENCE, |info| info.name == "later" && info.archived_index.is_some()).await;
    // If a node's configuration gives the same name to another store, it wins on that node, which raises an alarm.
    let both = format!(
        "[[backup]]\nname = 'main'\nurl = '{}'\n[[backup]]\nname = 'later'\nurl = '{}'\n",
        url(&configured),
        url(&store)
    );
    std::fs::write(&config, both).unwrap();
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].ready().await;
    let deadline = Instant::now() + PATIENCE;
    while alarm(&cluster.nodes[0], "backup_mismatch").await.is_none_or(|alarm| alarm.subject != "later") {
        assert!(Instant::now() < deadline, "no alarm is raised");
        sleep(POLL).await;
    }
    // A quorum is enough for a change.
    cluster.nodes[2].kill();
    let (status, _) = send(&cluster.nodes[1], "DELETE", "/v1/backups/later", &Value::Null).await;
    assert_eq!(status, 200);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restored_cluster_suspends_the_old_targets_until_they_are_set_again() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let store = folder(&cluster, "store");
    let block = json!({"name": "main", "url": url(&store), "flush_interval": "100ms"});
    let (status, added) = send(&cluster.nodes[0], "POST", "/v1/backups", &block).await;
    assert_eq!(status, 201, "{added}");
    until(&cluster.nodes[0], "a full snapshot is archived", PATIENCE, |info| info.full.is_some()).await;
    written_and_archived(&cluster).await;
    let old = cluster.nodes[0].status().await.unwrap().cluster_id;
    cluster.nodes.iter_mut().for_each(Member::kill);
    let before = names(&store);

    let mut restored = cluster.nodes[0].beside("restored");
    restored.initial_cluster = None;
    let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["restore", "--output", "json", "--yes", "--from", &url(&store), "--name", "n1", "--peer-addr"]);
    command.arg(&restored.peer_addr).arg("--data-dir").arg(&restored.dir).stdin(Stdio::null());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    restored.start();
    restored.ready().await;
    let info = until(&restored, "it is known", PATIENCE, |info| info.idle.is_some()).await;
    assert!(info.active.is_none() && info.idle.unwrap().contains(&cluster_name(ClusterId::new(old))));
    let deadline = Instant::now() + PATIENCE;
    let alarm = loop {
        match alarm(&restored, "backup_suspended").await {
            Some(alarm) => break alarm,
            None => assert!(Instant::now() < deadline, "no alarm is raised"),
        }
        sleep(POLL).await;
    };
    assert!(alarm.action.contains("quorate backup set"), "{}", alarm.action);
    let put = http().put(restored.url("/v1/kv/new")).body("value").send().await.unwrap();
    assert_eq!(put.status(), 201);
    // Wait for several flush intervals.
    sleep(Duration::from_secs(2)).await;
    assert_eq!(names(&store), before, "nothing of the new cluster is there");

    let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["backup", "set", "main", "--endpoint", &restored.url("")]).stdin(Stdio::null());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let shown = String::from_utf8(output.stdout).unwrap();
    assert!(shown.contains(&cluster_name(ClusterId::new(old))), "{shown}");
    let status = restored.status().await.unwrap();
    until(&restored, "it archives", PATIENCE, |info| info.archived_index >= status.applied_index).await;
    assert!(names(&store).contains(&cluster_name(ClusterId::new(status.cluster_id))));
    assert_eq!(names(&store).len(), before.len() + 1);
}

#[apply(concurrent_test!)]
async fn initializing_a_suspended_target_succeeds_and_names_the_command_that_resumes_it() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let store = folder(&cluster, "store");
    let run = |node: &Member, line: &str| quorate(node, "", &format!("--timeout 60s {line}"));
    let node = &mut cluster.nodes[0];
    run(node, &format!("backup add main {}", url(&store))).unwrap();
    run(node, "put a 1 --offsite").unwrap();
    until(node, "a full snapshot is archived", PATIENCE, |info| info.full.is_some()).await;
    run(node, "snapshot save saved.snapshot").unwrap();
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::create_dir(&store).unwrap();
    let restore = format!("restore --from saved.snapshot --data-dir n1 --name n1 --peer-addr {} --yes", node.peer_addr);
    run(node, &restore).unwrap();
    node.start();
    node.ready().await;
    until(node, "it is suspended", PATIENCE, |info| info.idle.is_some()).await;
    let (_, error) = run(node, "backup set main").unwrap_err();
    assert!(error.contains("quorate backup init"), "{error}");

    let shown = run(node, "backup init main").unwrap();
    assert_eq!(shown.lines().next_back().unwrap().trim(), "quorate backup set main", "{shown}");
    run(node, "backup set main").unwrap();
    run(node, "put b 1 --offsite").unwrap();
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_archiving_node_runs_scheduled_drills_and_cleans_up() {
    // Encrypt the nodes: the drill's process then lacks the key of the data directory that it works in.
    let cluster =
        Cluster::start(&Settings::flags(&["--encryption-key-from", &crate::cluster_process::encryption::source(1)]))
            .await;
    let store = folder(&cluster, "store");
    let block =
        json!({"name": "main", "url": url(&store), "flush_interval": "100ms", "drill": "* * * * *", "plaintext": true});
    let (status, added) = send(&cluster.nodes[0], "POST", "/v1/backups", &block).await;
    assert_eq!(status, 201, "{added}");
    written_and_archived(&cluster).await;
    let drilled = |info: &BackupInfo| info.proofs.as_ref().is_some_and(|proofs| proofs.drilled_unix_ms.is_some());
    let info = until(&cluster.nodes[1], "a drill was made", DRILLED_WITHIN, drilled).await;
    let proofs = info.proofs.unwrap();
    assert!(proofs.drills_here && proofs.drill_error.is_none() && proofs.failed.is_none(), "{proofs:?}");
    let chain = store.join(cluster_name(ClusterId::new(cluster.nodes[0].status().await.unwrap().cluster_id)));
    let proof = names(&chain.join("proof")).into_iter().find(|name| name.contains("-drill-passed-")).unwrap();
    let proof: Value = serde_json::from_slice(&std::fs::read(chain.join("proof").join(proof)).unwrap()).unwrap();
    let active = info.active.unwrap();
    for node in &cluster.nodes {
        if node.status().await.unwrap().id == active {
            assert_eq!(proof["by"], node.name.as_str(), "{proof}");
        }
        let deadline = Instant::now() + PATIENCE;
        while node.dir.join("drill").exists() {
            assert!(Instant::now() < deadline, "{} still holds what was restored", node.name);
            sleep(POLL).await;
        }
    }
}
