//! The archive of a cluster whose archiving member is corrupt.

use super::no_majority::diverge_without_trace;
use super::*;

async fn with_corrupt_archiver(members: usize) -> (Cluster, String) {
    with_archiver(members, 0).await
}

/// A cluster whose first member serves [`WRONG`], and in which only one archives. Returns the archive's URL too.
async fn with_archiver(members: usize, archiver: usize) -> (Cluster, String) {
    let mut cluster = cluster_of(members, &["--verify-interval", "off"]).await;
    let (folder, config) = (cluster.dir.path().join("archive"), cluster.dir.path().join("quorate.toml"));
    let url = format!("file://{}", folder.display());
    fs::create_dir(&folder).unwrap();
    fs::write(&config, format!("[[backup]]\nname = 'main'\nurl = '{url}'\n")).unwrap();
    cluster.nodes[archiver].settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
    cluster.start_all().await;
    fill(&cluster, 0).await;
    archived(&cluster.nodes[0]).await;
    plant(&mut cluster.nodes[0], wrong_value).await;
    cluster.ready().await;
    (cluster, url)
}

async fn backup_status(node: &Member) -> Option<Value> {
    serde_json::from_str(&get(node, "", "/v1/backups/main").await?.1).ok()
}

/// Waits until everything that a node has applied is archived, and returns that index.
async fn archived(node: &Member) -> u64 {
    get(node, "", "/v1/kv/barrier").await.unwrap();
    let applied = node.status().await.unwrap().applied_index.unwrap();
    until("the upload", async || backup_status(node).await?["archived_index"].as_u64().filter(|at| *at >= applied))
        .await
}

async fn put_offsite(node: &Member, key: &str, timeout: &str) -> u16 {
    let request = http().put(node.url(&format!("/v1/kv/{key}?durability=offsite")));
    request.header("quorate-timeout", timeout).body("x").send().await.unwrap().status().as_u16()
}

/// Restores into a new directory, and returns the JSON and the warnings.
async fn restore(node: &Member, url: &str, flags: &str) -> (Value, String) {
    let dir = tempfile::tempdir().unwrap();
    let new_node = format!("--name n1 --peer-addr 127.0.0.1:1 --data-dir {}/new", dir.path().display());
    let (code, output) =
        quorate(node, "", &format!("restore --output json --yes --from {url} {new_node}{flags}")).await;
    assert_eq!(code, 0, "{output}");
    let mut values = serde_json::Deserializer::from_str(&output).into_iter();
    (values.next().unwrap().unwrap(), output[values.byte_offset()..].to_owned())
}

pub(super) async fn repair(node: &Member) {
    assert_eq!(quorate(node, "", "verify").await.0, 4);
    serves(node, KEY, VALUE).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_member_archives_the_log_but_neither_its_hash_nor_its_revision() {
    let (cluster, url) = with_corrupt_archiver(3).await;
    let (archiver, healthy) = (&cluster.nodes[0], &cluster.nodes[1]);
    let before = healthy.status().await.unwrap();
    diverge_revisions(healthy).await;
    let index = archived(archiver).await;
    assert_eq!(backup_status(archiver).await.unwrap()["archived_revision"], before.revision);
    let (restored, _) = restore(healthy, &url, &format!(" --to-index {index}")).await;
    assert_eq!((&restored["revision_before"], &restored["state_mismatches"]), (&before.revision.into(), &Value::Null));

    repair(archiver).await;
    assert_eq!(put_offsite(archiver, "later", "50s").await, 201);
    let (restored, _) = restore(healthy, &url, "").await;
    assert_eq!(restored["state_hash"], cluster.converged().await.state_hash);
    assert_eq!(restored["state_mismatches"], Value::Null);
}

#[apply(concurrent_test!)]
async fn a_replica_that_lacks_a_manifest_restores_up_to_it_but_only_to_a_named_point() {
    let (cluster, url) = with_corrupt_archiver(1).await;
    let node = &cluster.nodes[0];
    repair(node).await;
    assert_eq!(put_offsite(node, "kept", "50s").await, 201);
    let (index, state) = (archived(node).await, node.status().await.unwrap().state_hash);
    let folder = |url: &str| fs::read_dir(&url["file://".len()..]).unwrap().map(|entry| entry.unwrap().path());
    let chain = folder(&url).find(|path| path.is_dir()).unwrap().join("chain");
    let manifests =
        || folder(&format!("file://{}", chain.display())).filter(|path| path.extension().unwrap() == "json");
    let count = manifests().count();
    for key in ["lost", "later"] {
        assert_eq!(put_offsite(node, key, "50s").await, 201);
    }
    let missing = format!("{:020}.json", count + 1);
    fs::remove_file(chain.join(&missing)).unwrap();

    let (code, output) = quorate(node, "", &format!("restore plan --from {url}")).await;
    assert!(code == 4 && output.contains(&missing) && output.contains("give --to-index"), "{code}: {output}");
    let (restored, warnings) = restore(node, &url, &format!(" --to-index {index}")).await;
    assert!(restored["state_hash"] == state && warnings.contains(&missing), "{restored}: {warnings}");
    for (command, expected) in [("list", 0), ("show", 4)] {
        let (code, output) = quorate(node, "", &format!("backup {command} {url}")).await;
        assert!(code == expected && output.contains(&missing) && output.contains("revision"), "{code}: {output}");
    }
    for command in ["verify", "prune --window 1d"] {
        assert_eq!(quorate(node, "", &format!("backup {command} {url}")).await.0, 4, "{command}");
    }
}

/// A corrupt one-member cluster archives wrong state hashes, as any corrupt member did in release 0.2.0.
#[apply(concurrent_test!)]
async fn an_archive_with_wrong_hashes_restores_the_true_state_and_warns() {
    let (cluster, url) = with_corrupt_archiver(1).await;
    let node = &cluster.nodes[0];
    diverge(node).await;
    archived(node).await;
    assert_eq!(quorate(node, "", &format!("backup verify {url}")).await.0, 4);
    let (restored, warnings) = restore(node, &url, "").await;
    assert!(warnings.contains("no hash confirms it") && warnings.contains("failed a check"), "{warnings}");
    assert_eq!(restored["state_confirmed"], false);
    // Get the correct hash from a second cluster: a repair records the fault in the state, which changes the hash.
    let mut healthy = cluster_of(1, &[]).await;
    // The state has the directory's id, so this cluster needs the same target.
    let config = cluster.dir.path().join("quorate.toml");
    healthy.nodes[0].settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
    healthy.nodes[0].settings.flags.push("--ignore-archive".to_owned());
    healthy.start_all().await;
    fill(&healthy, 0).await;
    archived(&healthy.nodes[0]).await;
    diverge(&healthy.nodes[0]).await;
    let status = healthy.nodes[0].status().await.unwrap();
    assert_eq!(restored["state_hash"], status.state_hash);
    healthy.nodes[0].kill();
    fs::remove_dir_all(cluster.dir.path().join(format!("archive/{:016x}", status.cluster_id))).unwrap();
    repair(node).await;

    assert_eq!(put_offsite(node, "later", "50s").await, 201);
    let (code, output) = quorate(node, "", &format!("backup verify {url}")).await;
    assert!(code == 0 && output.contains("a later hash matches"), "{code}: {output}");
    let (restored, warnings) = restore(node, &url, "").await;
    assert!(warnings.contains("the restored state is right") && !warnings.contains("failed a check"), "{warnings}");
    assert_eq!(restored["state_hash"], node.status().await.unwrap().state_hash);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_can_skip_a_diverged_snapshot_and_replay_the_log_from_an_earlier_snapshot() {
    let (mut cluster, url) = with_corrupt_archiver(1).await;
    diverge_without_trace(&mut cluster, 0).await;
    let node = &cluster.nodes[0];
    let index = archived(node).await;
    assert_eq!(quorate(node, "", "backup run main").await.0, 0);
    let revision = node.status().await.unwrap().revision;
    until("the snapshot", async || backup_status(node).await.filter(|status| status["full"]["revision"] == revision))
        .await;
    let line = format!("restore --yes --from {url} --prefix outcome --replace --into {} --full-before", node.url(""));
    assert_eq!(quorate(node, "", &format!("{line} 0")).await.0, 2);
    let (code, output) = quorate(node, "", &format!("{line} {index}")).await;
    assert!(code == 0 && output.contains("does not match"), "{code}: {output}");
    serves(node, "outcome", "equal").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_leader_acknowledges_no_offsite_write_that_is_not_archived() {
    let (cluster, url) = with_archiver(3, 2).await;
    let node = &cluster.nodes[0];
    make_leader(&cluster, 0).await;
    let txn = json!({
        "compare": [{"key": KEY, "target": "value", "op": "==", "value": VALUE}],
        "success": [{"put": {"key": "outcome", "value": "equal"}}],
    });
    for _ in 0..3 {
        http().post(node.url("/v1/txn")).json(&txn).send().await.unwrap().error_for_status().unwrap();
    }
    archived(node).await;
    for writer in &cluster.nodes[..2] {
        assert_eq!(put_offsite(writer, &writer.name, "50s").await, 201);
        let (restored, _) = restore(node, &url, "").await;
        serves(&cluster.nodes[1], &writer.name, "x").await;
        assert_eq!(restored["state_hash"], cluster.nodes[1].status().await.unwrap().state_hash);
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_to_a_revision_works_after_a_diverged_replica_archived_higher_revisions() {
    let (cluster, url) = with_corrupt_archiver(1).await;
    let node = &cluster.nodes[0];
    for _ in 0..3 {
        diverge_revisions(node).await;
    }
    archived(node).await;
    assert_eq!(put_offsite(node, "meanwhile", "50s").await, 201);
    repair(node).await;
    assert!(replica(node, "", |_| true).await.report.unwrap().reason.contains("writes had wrong outcomes here"));
    // The diverged replica reached revision 7 and the correct state only 4, so the repair skips to revision 8.
    until("the skip", async || node.status().await.filter(|status| status.revision == 8)).await;
    assert_eq!(put_offsite(node, "later", "50s").await, 201);
    for wanted in [4, 6] {
        let (restored, _) = restore(node, &url, &format!(" --to-revision {wanted}")).await;
        assert_eq!([&restored["revision_before"], &restored["keys"]], [4, 4], "{restored}");
    }
    assert_eq!(restore(node, &url, " --to-revision 9").await.0["state_hash"], node.status().await.unwrap().state_hash);
    let line = format!("restore --yes --from {url} --to-revision 4 --prefix mean --replace --into {}", node.url(""));
    let (code, output) = quorate(node, "", &line).await;
    assert_eq!(code, 0, "{output}");
}
