//! Old members that return after a recovery, and a node that bootstraps beside its own archive.

use std::fs;

use serde_json::{Value, json};

use crate::cluster_process::encryption::source;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::peers::await_file;
use crate::cluster_process::process::{Cluster, Member, Settings, files};
use crate::cluster_process::recovering::{await_log, recover};
use crate::cluster_process::second_cluster::{assert_holds_back, await_alarm, run, start, wipe};
use crate::cluster_process::setup::alone;
use crate::cluster_process::witness::until;

/// The first two nodes have lost power, and the third is recovered. None runs.
async fn recovered_last(settings: &Settings, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(settings).await;
    for key in ["a", "gone", "same"] {
        run(&cluster.nodes[0], &format!("put {key} 1"));
    }
    cluster.converged().await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    recover(&cluster.nodes[2], &[&["--as-new-cluster", "--yes"], flags].concat()).unwrap();
    cluster
}

/// Runs `node rejoin` with a configuration file that has these further lines.
fn run_rejoin(node: &Member, lines: &str) -> Value {
    let Member { name, dir, client_addr, peer_addr, .. } = node;
    let config = format!(
        "name = '{name}'\ndata_dir = '{}'\nclient_addr = '{client_addr}'\npeer_addr = '{peer_addr}'\n{lines}",
        dir.display()
    );
    fs::write(dir.with_extension("toml"), config).unwrap();
    serde_json::from_str(&run(node, &format!("node rejoin --config {name}.toml --output json"))).unwrap()
}

/// As [`run_rejoin`], between a stop and a start of the node.
pub(crate) async fn rejoin(node: &mut Member, lines: &str) -> Value {
    node.kill();
    let report = run_rejoin(node, lines);
    start(node).await;
    report
}

#[apply(concurrent_test!)]
async fn old_members_hold_back_for_a_recovered_cluster_until_the_operator_lets_them_go_on() {
    let mut cluster = recovered_last(&Settings::default(), &[]).await;
    start(&mut cluster.nodes[2]).await;
    cluster.nodes[..2].iter_mut().for_each(Member::start);
    // This write waits for the election, and then for the check.
    let (code, error) = quorate(&cluster.nodes[0], "", "put a 2 --timeout 3s").unwrap_err();
    assert_eq!(code, 3, "{error}");
    for node in &cluster.nodes[..2] {
        assert_holds_back(node, "quorate node rejoin").await;
    }
    assert!(run(&cluster.nodes[2], "node resume --data-dir n3").contains("nothing was changed"));

    await_file(&cluster.nodes[0], "successor.json", true).await;
    let printed = run(&cluster.nodes[0], "node resume --data-dir n1");
    assert!(printed.contains(&cluster.nodes[2].peer_addr), "{printed}");
    for node in &cluster.nodes[..2] {
        assert_eq!(run(node, "get a"), "1");
    }
    cluster.nodes[..2].iter_mut().for_each(Member::kill);
    cluster.nodes[..2].iter_mut().for_each(Member::start);
    run(&cluster.nodes[1], "put a 2");
}

/// The old members return while the recovered node is down, so they can't know.
async fn assert_rejoin_saves_writes(key: Option<&str>) {
    let flags: Vec<&str> = key.iter().flat_map(|key| ["--encryption-key-from", key]).collect();
    let mut cluster = recovered_last(&Settings::flags(&flags), &flags).await;
    cluster.nodes[..2].iter_mut().for_each(Member::start);
    for line in ["put a 2", "put a 3", "put b only-in-the-old-cluster", "del gone", "put held 1 --ttl 1h"] {
        run(&cluster.nodes[0], line);
    }
    start(&mut cluster.nodes[2]).await;
    await_alarm(&cluster.nodes[0], "other_cluster", Some(&cluster.nodes[2].peer_addr)).await;
    run(&cluster.nodes[0], "put c 1");

    let lines = key.map(|key| format!("encryption_key_from = '{key}'")).unwrap_or_default();
    // The exit code depends only on whether this node is a member.
    let peers = Vec::from_iter(cluster.nodes.iter().map(|node| &node.peer_addr));
    let report = run_rejoin(&cluster.nodes[2], &format!("peers = {peers:?}\n{lines}"));
    assert_eq!(report["old_cluster_serves"], true, "{report}");

    let report = rejoin(&mut cluster.nodes[0], &lines).await;
    assert_eq!(report["unrecovered_writes"], 6, "{report}");
    assert_eq!(report["unrecovered_deletions"], json!(["gone"]));
    let saved = report["unrecovered_file"].as_str().unwrap();
    let is_plaintext = fs::read(saved).unwrap().windows(15).any(|window| window == b"only-in-the-old");
    assert_eq!(is_plaintext, key.is_none());
    assert!(run(&cluster.nodes[0], "node rejoin --config n1.toml").contains(saved));
    let import = format!("import {saved} --config n1.toml --existing replace --output json");
    let imported: Value = serde_json::from_str(&run(&cluster.nodes[0], &import)).unwrap();
    assert_eq!([&imported["written"], &imported["replaced"], &imported["same"]], [2, 1, 0], "{imported}");
    assert_eq!(["a", "b"].map(|key| run(&cluster.nodes[2], &format!("get {key}"))), ["3", "only-in-the-old-cluster"]);
}

#[apply(concurrent_test!)]
async fn a_rejoin_counts_and_saves_the_writes_that_only_the_old_members_have() {
    assert_rejoin_saves_writes(None).await;
}

#[apply(concurrent_test!)]
async fn a_rejoin_of_an_encrypted_node_saves_no_plaintext() {
    assert_rejoin_saves_writes(Some(&source(0x5e))).await;
}

#[apply(concurrent_test!)]
async fn a_node_with_an_initial_cluster_does_not_bootstrap_beside_its_archive() {
    let mut cluster = alone(&[]).await;
    let (archive, config) = (cluster.dir.path().join("archive"), cluster.dir.path().join("backup.toml"));
    fs::write(&config, format!("[[backup]]\nname = 'main'\nurl = 'file://{}'\n", archive.display())).unwrap();
    let node = &mut cluster.nodes[0];
    node.settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
    node.start();
    until(node, "status", "can't be read").await;
    fs::create_dir(&archive).unwrap();
    node.ready().await;
    run(node, "put a 1 --offsite");
    assert!(!files(&archive).is_empty());

    wipe(node);
    node.start();
    await_log(node, "already holds the archive of cluster").await;
    let (code, error) = quorate(node, "", "put a 2 --timeout 1s").unwrap_err();
    assert!(code == 3 && error.contains("--ignore-archive"), "{error}");
    node.kill();
    node.settings.flags.push("--ignore-archive".to_owned());
    start(node).await;
    assert_eq!(quorate(node, "", "get a").unwrap_err().0, 1);
}
