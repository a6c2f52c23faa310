//! Nodes with `--peers` look for their cluster, and only the operator's command bootstraps one.

mod requested_join;

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate::internals::tls::ClientTls;
use quorate::wire::MemberInfo;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::admission::{run, start_refused};
use crate::cluster_process::bundle::quorate;
use crate::cluster_process::membership::{admin_request, await_members, votes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, files};
use crate::cluster_process::rebuilding::flip;
use crate::cluster_process::recovering::recover;
use crate::cluster_process::returning::returned;
use crate::cluster_process::setup::alone;

const NO_CLUSTER: &str = "run 'quorate auth enable --setup-secret-file FILE'. If all members have lost their data, run \
                          'quorate node recover'";

fn secret() -> String {
    "5e".repeat(32)
}

/// Makes `--peers` the only source of members, and replaces all other flags with `more`.
fn set_peers(node: &mut Member, peers: &[&str], more: &[&str]) {
    node.initial_cluster = None;
    node.settings.flags = ["--peers", &peers.join(",")].iter().chain(more).map(|flag| (*flag).to_owned()).collect();
}

/// Three nodes that list each other, and have a setup secret. They are not started.
async fn prepare() -> Cluster {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let file = cluster.dir.path().join("setup.secret");
    fs::write(&file, secret()).unwrap();
    fs::write(file.with_file_name("root.token"), format!("quorate_{}_{}", "0a".repeat(8), "A".repeat(43))).unwrap();
    let peers = [0, 1, 2].map(|at| cluster.nodes[at].peer_addr.clone());
    for node in &mut cluster.nodes {
        set_peers(node, &peers.each_ref().map(String::as_str), &["--setup-secret-file", file.to_str().unwrap()]);
    }
    cluster
}

/// `quorate auth enable`, with the endpoints of all nodes.
fn enable(cluster: &Cluster, flags: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.env_clear().env("HOME", cluster.dir.path()).current_dir(cluster.dir.path());
    command.args(["auth", "enable", "--token-file", "root.token", "--endpoint", &cluster.endpoints().join(",")]);
    command.args(flags.split(' ')).stdin(Stdio::null());
    command
}

#[track_caller]
fn assert_enable(cluster: &Cluster, flags: &str, code: i32, text: &str) {
    let output = enable(cluster, flags).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && printed.contains(text), "{flags}: {} {printed}", output.status);
}

/// Sends the bootstrap request of these `members` to one node.
async fn request_bootstrap(node: &Member, members: &[&Member]) -> (u16, String) {
    request_bootstrap_ignoring(node, members, false).await
}

async fn request_bootstrap_ignoring(node: &Member, members: &[&Member], silent_peers: bool) -> (u16, String) {
    let members: Map<String, Value> = members.iter().map(|one| (one.name.clone(), json!(one.peer_addr))).collect();
    let request = node.http().post(node.url("/v1/cluster/bootstrap")).bearer_auth(secret());
    let response = request
        .json(&json!({ "members": members, "ignore_silent_peers": silent_peers }))
        .timeout(PATIENCE)
        .send()
        .await
        .unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

/// A cluster of three nodes with `--peers`, in which authentication is disabled.
async fn bootstrapped() -> Cluster {
    let mut cluster = prepare().await;
    cluster.nodes.iter_mut().for_each(Member::start);
    let members: Vec<&Member> = cluster.nodes.iter().collect();
    for node in members.iter().rev() {
        await_reason(node, NO_CLUSTER).await;
        let (status, reply) = request_bootstrap(node, &members).await;
        assert_eq!(status, 202, "{reply}");
    }
    cluster.ready().await;
    cluster
}

/// Waits until the node reports this reason for not being ready. It must have no identity then.
async fn await_reason(node: &Member, text: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = node.status().await;
        if let Some(status) = &status
            && status.not_ready_reason.as_ref().is_some_and(|reason| reason.contains(text))
        {
            assert_eq!(status.cluster_id, 0, "{}", node.name);
            return;
        }
        assert!(Instant::now() < deadline, "{} does not report '{text}': {status:?}", node.name);
        sleep(POLL).await;
    }
}

pub(crate) async fn await_file(node: &Member, name: &str, exists: bool) {
    let deadline = Instant::now() + PATIENCE;
    while node.dir.join(name).exists() != exists {
        assert!(Instant::now() < deadline, "{name} of {} exists: {}", node.name, !exists);
        sleep(POLL).await;
    }
}

async fn cluster_id(node: &Member) -> u64 {
    node.status().await.unwrap().cluster_id
}

fn wipe(node: &mut Member) {
    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
}

fn are_voters(members: &[MemberInfo], names: &[&str]) -> bool {
    members.len() == names.len() && names.iter().all(|name| votes(members, name) == Some(true))
}

#[apply(concurrent_test!)]
async fn only_the_operator_bootstraps_and_not_beside_an_archive_after_all_disks_are_lost() {
    let (flags, enabled) = ("--setup-secret-file setup.secret --timeout 60s", "authentication is enabled");
    let mut cluster = prepare().await;
    let (archive, config) = (cluster.dir.path().join("archive"), cluster.dir.path().join("backup.toml"));
    fs::write(&config, format!("[[backup]]\nname = 'main'\nurl = 'file://{}'\n", archive.display())).unwrap();
    for node in &mut cluster.nodes {
        node.settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
    }
    cluster.nodes[..2].iter_mut().for_each(Member::start);
    assert_enable(&cluster, "--setup-secret-file setup.secret --timeout 1s", 3, "needs the nodes at all endpoints");
    cluster.nodes[2].start();
    fs::write(cluster.dir.path().join("wrong.secret"), "6f".repeat(32)).unwrap();
    assert_enable(&cluster, "--setup-secret-file wrong.secret --timeout 60s", 1, "requires the setup secret");
    assert_enable(&cluster, flags, 1, "can't be read");
    for node in &cluster.nodes {
        await_reason(node, NO_CLUSTER).await;
    }

    fs::create_dir(&archive).unwrap();
    assert_enable(&cluster, flags, 0, "bootstrapping a new cluster of n1, n2, n3");
    assert_enable(&cluster, flags, 0, enabled);
    for node in &cluster.nodes {
        await_file(node, "bootstrap-request", false).await;
        let audit: String =
            files(&node.dir.join("audit")).iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        assert!(audit.contains("POST /v1/cluster/bootstrap") && !audit.contains(&secret()), "{audit}");
    }
    let deadline = Instant::now() + PATIENCE;
    while !files(&archive).iter().any(|file| file.parent().unwrap().ends_with("chain")) {
        assert!(Instant::now() < deadline, "nothing was archived");
        sleep(POLL).await;
    }

    cluster.nodes.iter_mut().for_each(wipe);
    cluster.nodes.iter_mut().for_each(Member::start);
    assert_enable(
        &cluster,
        flags,
        1,
        "run 'quorate node recover' on one node. To bootstrap a new, empty cluster anyway",
    );
    for node in &cluster.nodes {
        await_reason(node, NO_CLUSTER).await;
    }
    assert_enable(&cluster, &format!("{flags} --ignore-archive"), 0, enabled);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_bootstrap_whose_nodes_and_command_are_killed_repeatedly_yields_one_cluster() {
    let flags = "--setup-secret-file setup.secret --timeout 60s";
    for _ in 0..3 {
        let mut cluster = prepare().await;
        for _ in 0..6 {
            cluster.nodes.iter_mut().for_each(Member::start);
            let mut command = enable(&cluster, flags).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            // Kill at a random moment.
            sleep(Duration::from_millis(rand::random_range(100..1_000))).await;
            command.kill().unwrap();
            command.wait().unwrap();
            cluster.nodes.iter_mut().for_each(Member::kill);
        }
        cluster.nodes.iter_mut().for_each(Member::start);
        assert_enable(&cluster, flags, 0, "authentication is enabled");
        cluster.ready().await;
        let token = fs::read_to_string(cluster.dir.path().join("root.token")).unwrap();
        for node in &cluster.nodes {
            await_file(node, "bootstrap-request", false).await;
        }
        let request = cluster.nodes[0].http().get(cluster.nodes[0].url("/v1/cluster")).bearer_auth(token);
        let reply: Value = request.send().await.unwrap().json().await.unwrap();
        let ids: Vec<_> = reply["members"].as_array().unwrap().iter().map(|member| member["id"].clone()).collect();
        assert_eq!(ids, [1, 2, 3], "{reply}");
    }
}

#[apply(concurrent_test!)]
async fn nodes_that_are_each_told_to_bootstrap_alone_make_one_cluster() {
    let mut cluster = prepare().await;
    // It accepts connections, and never responds.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for node in &mut cluster.nodes {
        node.settings.flags[1] += &format!(",{}", gone.local_addr().unwrap());
    }
    cluster.nodes.iter_mut().for_each(Member::start);
    for node in &cluster.nodes {
        await_reason(node, NO_CLUSTER).await;
    }
    let (status, reply) = request_bootstrap(&cluster.nodes[0], &[&cluster.nodes[0]]).await;
    assert!(status == 503 && reply.contains("--ignore-silent-peers"), "{status} {reply}");

    let requests = cluster.nodes.iter().map(async |node| request_bootstrap_ignoring(node, &[node], true).await);
    let replies = futures::future::join_all(requests).await;
    assert!(replies.iter().any(|(status, _)| *status == 202), "{replies:?}");
    cluster.ready().await;
    await_members(&cluster.nodes[0], "one cluster", |members| are_voters(members, &["n1", "n2", "n3"])).await;
}

#[apply(concurrent_test!)]
async fn the_command_bootstraps_a_minority_only_if_told_to_ignore_the_silent_peers() {
    let mut cluster = prepare().await;
    let _never_started = cluster.nodes.split_off(1);
    cluster.nodes[0].start();
    await_reason(&cluster.nodes[0], NO_CLUSTER).await;
    assert_enable(&cluster, "--setup-secret-file setup.secret --timeout 5s", 3, "add --ignore-silent-peers");
    let flags = "--setup-secret-file setup.secret --timeout 60s --ignore-silent-peers";
    assert_enable(&cluster, flags, 0, "bootstrapping a new cluster of n1");
}

#[apply(concurrent_test!)]
async fn a_node_that_finds_two_clusters_names_both_and_neither_joins_nor_bootstraps() {
    let (mut first, mut second) = (alone(&[]).await, alone(&[]).await);
    tokio::join!(first.start_all(), second.start_all());
    let ids = [cluster_id(&first.nodes[0]).await, cluster_id(&second.nodes[0]).await];
    let file = first.dir.path().join("setup.secret");
    fs::write(&file, secret()).unwrap();
    let mut node = first.later("n2", &[]);
    let peers = [first.nodes[0].peer_addr.as_str(), second.nodes[0].peer_addr.as_str()];
    // A `replaces` that names no member is no error.
    set_peers(&mut node, &peers, &["--setup-secret-file", file.to_str().unwrap(), "--replaces", "gone"]);
    node.start();
    await_reason(&node, "so it joins none of them").await;
    for (id, address) in ids.iter().zip(peers) {
        await_reason(&node, &format!("cluster {id} at {address}")).await;
    }
    let (status, reply) = request_bootstrap(&node, &[&node]).await;
    assert!(status == 409 && reply.contains("so it bootstraps no other cluster"), "{status} {reply}");

    second.nodes[0].kill();
    node.ready().await;
    assert_eq!(cluster_id(&node).await, ids[0]);
    await_members(&node, "a new voter", |members| are_voters(members, &["n1", "n2"])).await;
    let (status, reply) = request_bootstrap(&node, &[&node]).await;
    assert!(status == 409 && reply.contains("belongs to a cluster"), "{status} {reply}");
}

#[apply(concurrent_test!)]
async fn a_node_without_a_setup_secret_never_bootstraps() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    let own = node.peer_addr.clone();
    set_peers(node, &[&own], &[]);
    node.start();
    await_reason(node, NO_CLUSTER).await;
    let (status, reply) = request_bootstrap(node, &[&*node]).await;
    assert!(status == 409 && reply.contains("start all nodes with --setup-secret-file"), "{status} {reply}");
}

#[apply(concurrent_test!)]
async fn a_replacement_with_a_stale_list_replaces_once_and_then_keeps_its_own_role() {
    let mut cluster = bootstrapped().await;
    wipe(&mut cluster.nodes[1]);
    let mut n4 = cluster.later("n4", &[]);
    set_peers(&mut n4, &[&address(), &cluster.nodes[1].peer_addr, &cluster.nodes[2].peer_addr], &["--replaces", "n2"]);
    n4.settings.flags.push(format!("--setup-secret-file={}", cluster.dir.path().join("setup.secret").display()));
    n4.start();
    await_members(&cluster.nodes[0], "the replacement", |members| are_voters(members, &["n1", "n3", "n4"])).await;

    let command = start_refused(&mut cluster.nodes[1], "or has replaced it").await;
    run(&cluster.nodes[0], &secret(), &command).await;
    let all = ["n1", "n2", "n3", "n4"];
    await_members(&cluster.nodes[0], "n2 as a new member", |members| are_voters(members, &all)).await;
    let old = n4.status().await.unwrap().id;
    wipe(&mut n4);
    n4.start();
    let is_back = |members: &[MemberInfo]| are_voters(members, &all) && members.iter().all(|member| member.id != old);
    await_members(&cluster.nodes[0], "n4 in its old role", is_back).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_member_rejoins_through_its_peers() {
    let mut cluster = bootstrapped().await;
    let node = &mut cluster.nodes[2];
    let old = node.status().await.unwrap().id;
    await_file(node, "members", true).await;
    node.kill();
    flip(&node.dir.join("identity"));
    fs::remove_file(node.dir.join("members")).unwrap();
    node.start();
    returned(&cluster, 2, old).await;
    assert!(cluster.nodes[2].dir.join("damaged-1/log").exists());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn empty_nodes_wait_through_a_lost_quorum_and_join_the_recovered_cluster() {
    let mut cluster = bootstrapped().await;
    admin_request(&cluster.nodes[0], "PUT", "/v1/kv/a", "1").await;
    let old = cluster.converged().await.cluster_id;
    cluster.nodes[1..].iter_mut().for_each(wipe);
    // The flag names the survivor, as if it were left from an earlier replacement.
    cluster.nodes[1].settings.flags.extend(["--replaces".to_owned(), "n1".to_owned()]);
    cluster.nodes[1..].iter_mut().for_each(Member::start);
    await_reason(&cluster.nodes[1], "run 'quorate node recover' on one of its members").await;
    cluster.nodes[0].kill();
    recover(&cluster.nodes[0], &["--as-new-cluster", "--yes"]).unwrap();
    cluster.nodes[0].start();
    cluster.ready().await;
    await_members(&cluster.nodes[0], "three voters", |members| are_voters(members, &["n1", "n2", "n3"])).await;
    assert_ne!(cluster.converged().await.cluster_id, old);
    let node = &cluster.nodes[2];
    assert_eq!(node.http().get(node.url("/v1/kv/a")).send().await.unwrap().text().await.unwrap(), "1");
}

#[apply(concurrent_test!)]
async fn under_mutual_tls_a_node_with_a_wholly_stale_list_joins_the_cluster_that_calls_it() {
    let mut cluster = alone(&[]).await;
    let home = cluster.dir.path().to_owned();
    quorate(&home, "tls init --node n1 --node n2");
    fs::write(home.join("setup.secret"), secret()).unwrap();
    let mut called = cluster.later("n2", &[]);
    let called_address = called.peer_addr.clone();
    for (node, peer) in [(&mut cluster.nodes[0], called_address), (&mut called, address())] {
        let path = |name: String| home.join(name).display().to_string();
        let [cert, key] = ["crt", "key"].map(|end| path(format!("tls/{}.{end}", node.name)));
        let [ca, secret_file] = ["tls/ca.crt", "setup.secret"].map(|name| path(name.to_owned()));
        let flags: [&str; 8] =
            ["--tls-cert", &cert, "--tls-key", &key, "--tls-ca", &ca, "--setup-secret-file", &secret_file];
        set_peers(node, &[&peer], &flags);
        node.settings.tls = Some(ClientTls::new(Some(&home.join("tls/ca.crt")), None).unwrap());
    }
    cluster.nodes[0].start();
    await_reason(&cluster.nodes[0], NO_CLUSTER).await;
    assert_eq!(request_bootstrap_ignoring(&cluster.nodes[0], &[&cluster.nodes[0]], true).await.0, 202);
    cluster.ready().await;
    called.start();
    called.ready().await;
    assert_eq!(cluster_id(&called).await, cluster_id(&cluster.nodes[0]).await);
}
