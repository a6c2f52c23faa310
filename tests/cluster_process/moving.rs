//! Members that are started under other addresses than before: the others know it soon, whoever moved and however many.

use std::process::{Command, Stdio};

use quorate::api::model::MemberInfo;
use tokio::time::{Instant, sleep};

use crate::membership::{await_members, cluster_of, order};
use crate::process::{Cluster, Member, PATIENCE, POLL, Settings, address};

/// Waits until a node has noted where it was started: what comes after counts as a move.
async fn noted(node: &Member) {
    let deadline = Instant::now() + PATIENCE;
    while !node.dir.join("whereabouts").exists() {
        assert!(Instant::now() < deadline, "{} notes nothing:\n{}", node.name, node.said());
        sleep(POLL).await;
    }
}

async fn started() -> Cluster {
    let cluster = Cluster::start(&Settings::default()).await;
    for node in &cluster.nodes {
        noted(node).await;
    }
    cluster
}

/// Gives a stopped node other addresses, and corrects its own entry in its list.
fn move_to(node: &mut Member, client_addr: &str, peer_addr: &str) {
    let entry = |address: &str| format!("{}={address}", node.name);
    let (old, new) = (entry(&node.advertised), entry(peer_addr));
    node.initial_cluster = node.initial_cluster.as_ref().map(|list| list.replace(&old, &new));
    client_addr.clone_into(&mut node.client_addr);
    peer_addr.clone_into(&mut node.peer_addr);
    peer_addr.clone_into(&mut node.advertised);
}

fn is_known(members: &[MemberInfo], node: &Member) -> bool {
    let member = members.iter().find(|member| member.name == node.name).unwrap();
    (&member.peer_addr, &member.client_url) == (&node.advertised, &node.url(""))
}

/// Waits until all nodes serve, and are known where they are.
async fn all_known(cluster: &mut Cluster) {
    cluster.ready().await;
    for at in &cluster.nodes {
        let known = |members: &[MemberInfo]| cluster.nodes.iter().all(|node| is_known(members, node));
        await_members(at, "all to be known where they are", known).await;
    }
    cluster.converged().await;
}

#[apply(concurrent_test!)]
async fn a_member_that_is_started_elsewhere_is_known_there_soon() {
    let mut cluster = started().await;
    // A follower; then the leader, without a list, as it is not needed any more.
    for listed in [true, false] {
        let leader = cluster.leader().await;
        let at = if listed { (leader + 1) % 3 } else { leader };
        cluster.nodes[at].terminate().await;
        move_to(&mut cluster.nodes[at], &address(), &address());
        cluster.nodes[at].initial_cluster.take_if(|_| !listed);
        cluster.nodes[at].start();
        all_known(&mut cluster).await;
    }
}

/// No two of them find each other where they were.
#[apply(concurrent_test!)]
async fn members_that_all_move_at_once_find_each_other_by_their_new_list() {
    let mut cluster = started().await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    for node in &mut cluster.nodes {
        move_to(node, &address(), &address());
    }
    let list: Vec<_> = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.advertised)).collect();
    for node in &mut cluster.nodes {
        node.initial_cluster = Some(list.join(","));
        node.start();
    }
    all_known(&mut cluster).await;
}

#[apply(concurrent_test!)]
async fn two_members_can_take_each_others_address() {
    take_each_others_address(started().await).await;
}

/// Two members stop, start each where the other one was, and are known there.
pub(crate) async fn take_each_others_address(mut cluster: Cluster) {
    for node in &cluster.nodes {
        noted(node).await;
    }
    let [one, other] = [0, 2].map(|at| (cluster.nodes[at].client_addr.clone(), cluster.nodes[at].advertised.clone()));
    for (at, (client_addr, peer_addr)) in [(0, other), (2, one)] {
        cluster.nodes[at].kill();
        move_to(&mut cluster.nodes[at], &client_addr, &peer_addr);
        cluster.nodes[at].initial_cluster = None;
    }
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    all_known(&mut cluster).await;
}

/// Waits until a node has said something in its present life.
async fn says(node: &Member, what: &str) {
    let deadline = Instant::now() + PATIENCE;
    while !node.said().contains(what) {
        assert!(Instant::now() < deadline, "{} never said {what:?}:\n{}", node.name, node.said());
        sleep(POLL).await;
    }
}

#[apply(concurrent_test!)]
async fn a_copy_of_a_directory_does_not_take_the_address_of_the_member() {
    let mut cluster = started().await;
    let at = cluster.follower().await;
    cluster.nodes[at].terminate().await;
    let mut copy = cluster.nodes[at].beside("copy");
    let copied = Command::new("cp").arg("-a").args([&cluster.nodes[at].dir, &copy.dir]).status().unwrap();
    assert!(copied.success());
    cluster.nodes[at].start();
    cluster.ready().await;
    move_to(&mut copy, &address(), &address());
    copy.start();
    says(&copy, "another process runs at").await;
    let members = cluster_of(&cluster.nodes[(at + 1) % 3]).await.members;
    assert!(cluster.nodes.iter().all(|node| is_known(&members, node)), "{members:?}");
}

/// What was set last counts: by the operator, or in the node's own settings.
#[apply(concurrent_test!)]
async fn what_an_operator_has_set_stands_until_the_nodes_own_settings_change() {
    let mut cluster = started().await;
    let at = cluster.follower().await;
    let id = cluster.nodes[at].status().await.unwrap().id;
    let set = "http://elsewhere.example:7480";
    let body = format!(r#"{{"client_url":"{set}"}}"#);
    order(&cluster.nodes[at], "PATCH", &format!("/v1/cluster/members/{id}"), &body).await;
    cluster.nodes[at].terminate().await;
    cluster.nodes[at].start();
    let command = format!("quorate member set {} --client-url {}", cluster.nodes[at].name, cluster.nodes[at].url(""));
    says(&cluster.nodes[at], &command).await;
    let members = cluster_of(&cluster.nodes[at]).await.members;
    assert!(members.iter().any(|member| member.id == id && member.client_url == set), "{members:?}");

    cluster.nodes[at].terminate().await;
    cluster.nodes[at].client_addr = address();
    cluster.nodes[at].settings.flags.extend(["--zone".into(), "dc7".into()]);
    cluster.nodes[at].start();
    all_known(&mut cluster).await;
    let members = cluster_of(&cluster.nodes[at]).await.members;
    assert!(members.iter().any(|member| member.id == id && member.zone == "dc7"), "{members:?}");
}

/// One that has no memory of its last start, as after an upgrade, does not move by itself.
#[apply(concurrent_test!)]
async fn a_member_that_no_leader_reaches_names_the_command_that_mends_it() {
    let mut cluster = started().await;
    let at = cluster.follower().await;
    cluster.nodes[at].terminate().await;
    std::fs::remove_file(cluster.nodes[at].dir.join("whereabouts")).unwrap();
    let peer_addr = address();
    let client_addr = cluster.nodes[at].client_addr.clone();
    move_to(&mut cluster.nodes[at], &client_addr, &peer_addr);
    cluster.nodes[at].start();
    let deadline = Instant::now() + PATIENCE;
    let command = loop {
        let reason = cluster.nodes[at].status().await.and_then(|status| status.not_ready_reason).unwrap_or_default();
        if let Some((_, command)) = reason.split_once("'quorate ") {
            break command.split_once('\'').unwrap().0.to_owned();
        }
        assert!(Instant::now() < deadline, "{reason}");
        sleep(POLL).await;
    };
    assert_eq!(command, format!("member set {} --peer-addr {peer_addr}", cluster.nodes[at].name));
    let mut mending = Command::new(env!("CARGO_BIN_EXE_quorate"));
    mending.args(command.split(' ')).env("QUORATE_ENDPOINT", cluster.nodes[(at + 1) % 3].url("")).stdout(Stdio::null());
    assert!(mending.status().unwrap().success());
    all_known(&mut cluster).await;
}
