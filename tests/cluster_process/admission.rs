//! Who may join: a node that is not admitted waits without data, and the command that it logs admits it.

use tokio::time::{Instant, sleep};

use crate::cluster_process::encryption::source;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address};
use crate::cluster_process::protected_mode::{expose, listen_everywhere};
use crate::cluster_process::recovering::await_log;
use crate::cluster_process::setup::alone;

/// Starts a node that must wait for this reason. Returns the command that it names.
pub(crate) async fn start_refused(node: &mut Member, reason: &str) -> String {
    node.start();
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = node.status().await;
        assert!(status.as_ref().is_none_or(|status| status.id == 0), "{} has joined: {status:?}", node.name);
        let why = status.and_then(|status| status.not_ready_reason).unwrap_or_default();
        if why.contains("is not admitted") {
            assert!(why.contains(reason) && !node.dir.join("identity").exists(), "{why}");
            await_log(node, "is not admitted").await;
            return why.rsplit('\'').nth(1).unwrap().to_owned();
        }
        assert!(node.is_running() && Instant::now() < deadline, "{} was not refused: {why}", node.name);
        sleep(POLL).await;
    }
}

/// Repeats a command, because the leader may be busy with the last change.
pub(crate) async fn run(at: &Member, token: &str, command: &str) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = quorate(at, token, command.trim_start_matches("quorate ")) {
        assert!(Instant::now() < deadline, "{command}: {error:?}");
        sleep(POLL).await;
    }
}

/// Waits until the cluster has these voters, and no other member.
pub(crate) async fn await_voters(at: &Member, token: &str, names: &[&str]) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let list = quorate(at, token, "member list --output json").unwrap_or_default();
        let list: serde_json::Value = serde_json::from_str(&list).unwrap_or_default();
        let members = list["members"].as_array().cloned().unwrap_or_default();
        let votes = |name: &&str| members.iter().any(|member| member["name"] == *name && member["role"] == "voter");
        if members.len() == names.len() && names.iter().all(votes) {
            return;
        }
        assert!(Instant::now() < deadline, "the voters are not {names:?}: {list}");
        sleep(POLL).await;
    }
}

pub(crate) fn wipe(node: &mut Member) {
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
}

#[apply(concurrent_test!)]
async fn with_authentication_a_new_node_needs_an_operator_and_a_member_that_lost_its_disk_does_not() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let root = quorate(&cluster.nodes[0], "", "auth enable").unwrap();
    wipe(&mut cluster.nodes[2]);
    let mut impostor = cluster.later("n3", &["--replaces", "n3"]);
    impostor.dir.set_file_name("impostor");
    let command = start_refused(&mut impostor, "the cluster is not open to it").await;
    assert!(command.ends_with("--replaces n3"), "{command}");
    impostor.kill();
    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    await_voters(&cluster.nodes[0], &root, &["n1", "n2", "n3"]).await;

    let mut later = cluster.later("n4", &[]);
    let command = start_refused(&mut later, "the cluster is not open to it").await;
    run(&cluster.nodes[1], &root, &command).await;
    await_voters(&later, &root, &["n1", "n2", "n3", "n4"]).await;

    wipe(&mut later);
    later.peer_addr = address();
    later.advertised = later.peer_addr.clone();
    later.settings.flags.push("--replaces=n4".into());
    let command = start_refused(&mut later, "the cluster is not open to it").await;
    run(&cluster.nodes[0], &root, &command).await;
    await_voters(&later, &root, &["n1", "n2", "n3", "n4"]).await;
}

#[apply(concurrent_test!)]
async fn a_node_on_another_machine_joins_by_itself_only_if_anonymous_clients_are_allowed() {
    let mut cluster = alone(&[]).await;
    let mut later = cluster.later("n2", &[]);
    expose(&mut cluster.nodes[0]);
    cluster.start_all().await;
    start_refused(&mut later, "the cluster is not open to it").await;

    let first = &mut cluster.nodes[0];
    first.kill();
    listen_everywhere(first);
    first.settings.flags.push("--allow-anonymous".into());
    first.start();
    await_voters(&later, "", &["n1", "n2"]).await;
}

#[apply(concurrent_test!)]
async fn the_setup_secret_admits_a_node_only_until_authentication_is_enabled() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "5e".repeat(32));
    std::fs::write(&file, &secret).unwrap();
    let mut cluster = alone(&[]).await;
    let mut without = cluster.later("n2", &[]);
    cluster.nodes[0].settings.flags.push(format!("--setup-secret-file={}", file.path().display()));
    let (mut early, mut late) = (cluster.later("n3", &[]), cluster.later("n4", &[]));
    expose(&mut cluster.nodes[0]);
    cluster.start_all().await;
    start_refused(&mut without, "the cluster is not open to it").await;
    early.start();
    await_voters(&early, "", &["n1", "n3"]).await;
    quorate(&early, &secret, "auth enable").unwrap();
    start_refused(&mut late, "the cluster is not open to it").await;
}

#[apply(concurrent_test!)]
async fn a_restored_cluster_admits_its_former_members_and_keeps_a_removed_name_barred() {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    let archive = format!("file://{}/archive", cluster.dir.path().display());
    std::fs::create_dir(cluster.dir.path().join("archive")).unwrap();
    run(&cluster.nodes[0], "", &format!("backup add main {archive}")).await;
    run(&cluster.nodes[0], "", "put first 1 --offsite").await;
    // These changes reach the archive only in its log.
    let (mut former, mut removed) = (cluster.later("n2", &[]), cluster.later("n3", &[]));
    // The others must take over the archive from a removed node that keeps running.
    removed.start();
    await_log(&removed, "this node is now the archiver").await;
    former.start();
    let first = &mut cluster.nodes[0];
    await_voters(first, "", &["n1", "n2", "n3"]).await;
    run(first, "", "member remove n3").await;
    await_voters(first, "", &["n1", "n2"]).await;
    let root = quorate(first, "", "auth enable").unwrap();
    run(first, &root, "put last 1 --offsite").await;
    [&mut *first, &mut former, &mut removed].into_iter().for_each(wipe);

    let restore = format!("restore --from {archive} --data-dir n1 --name n1 --peer-addr {} --yes", first.peer_addr);
    quorate(first, "", &restore).unwrap();
    first.start();
    former.start();
    await_voters(first, &root, &["n1", "n2"]).await;
    start_refused(&mut removed, "an operator has removed this name").await;
}

#[apply(concurrent_test!)]
async fn a_node_without_a_key_joins_encrypted_voters_only_by_force() {
    let mut cluster = Cluster::start(&Settings::flags(&["--encryption-key-from", &source(1)])).await;
    let node = &mut cluster.nodes[2];
    wipe(node);
    node.settings.flags.clear();
    let command = start_refused(node, "all voters encrypt their data").await;
    let first = &cluster.nodes[0];
    run(first, "", "put a 1").await;
    let (_, error) =
        quorate(first, "", command.strip_prefix("quorate ").unwrap().strip_suffix(" --force").unwrap()).unwrap_err();
    assert!(error.contains("--encryption-key-from"), "{error}");
    run(first, "", &command).await;
    await_voters(&cluster.nodes[2], "", &["n1", "n2", "n3"]).await;
}

#[apply(concurrent_test!)]
async fn a_bootstrap_waits_until_all_initial_members_have_a_key_if_one_has() {
    let mut cluster = Cluster::prepare(&Settings::flags(&["--encryption-key-from", &source(1)])).await;
    let flags = std::mem::take(&mut cluster.nodes[2].settings.flags);
    cluster.nodes.iter_mut().for_each(Member::start);
    await_log(&cluster.nodes[0], "n3 to have --encryption-key-from").await;
    let node = &mut cluster.nodes[2];
    assert!(!node.dir.join("identity").exists());
    node.kill();
    node.settings.flags = flags;
    node.start();
    cluster.ready().await;
}
