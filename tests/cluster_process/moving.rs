//! Members that restart with new addresses announce them to the cluster, however many move at once.

use std::process::{Command, Stdio};

use quorate::wire::MemberInfo;
use tokio::time::{Instant, sleep};

use crate::cluster_process::membership::{admin_request, await_members, cluster_of};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address};

/// Waits until a node has stored its advertised addresses. Only then does it detect a change.
async fn await_stored_addresses(node: &Member) {
    let deadline = Instant::now() + PATIENCE;
    while !node.dir.join("whereabouts").exists() {
        assert!(Instant::now() < deadline, "{} does not store its addresses:\n{}", node.name, node.logs());
        sleep(POLL).await;
    }
}

async fn started() -> Cluster {
    let cluster = Cluster::start(&Settings::default()).await;
    for node in &cluster.nodes {
        await_stored_addresses(node).await;
    }
    cluster
}

/// Gives a stopped node new addresses, and updates its own entry in its `--initial-cluster`.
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

/// Waits until all nodes are ready and every member list has their current addresses.
async fn await_current_addresses(cluster: &mut Cluster) {
    cluster.ready().await;
    for at in &cluster.nodes {
        let known = |members: &[MemberInfo]| cluster.nodes.iter().all(|node| is_known(members, node));
        await_members(at, "the current addresses", known).await;
    }
    cluster.converged().await;
}

#[apply(concurrent_test!)]
async fn a_member_that_restarts_with_new_addresses_updates_the_member_list() {
    let mut cluster = started().await;
    // First a follower; then the leader, without `--initial-cluster`, which is no longer needed.
    for listed in [true, false] {
        let leader = cluster.leader().await;
        let at = if listed { (leader + 1) % 3 } else { leader };
        cluster.nodes[at].terminate().await;
        move_to(&mut cluster.nodes[at], &address(), &address());
        cluster.nodes[at].initial_cluster.take_if(|_| !listed);
        cluster.nodes[at].start();
        await_current_addresses(&mut cluster).await;
    }
}

/// No member is reachable at its old address.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_that_all_change_address_at_once_reconnect_through_the_new_initial_cluster_list() {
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
    await_current_addresses(&mut cluster).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn two_members_can_swap_addresses() {
    take_each_others_address(started().await).await;
}

/// Restarts two members at each other's addresses, and waits for the member list to reflect that.
pub(crate) async fn take_each_others_address(mut cluster: Cluster) {
    for node in &cluster.nodes {
        await_stored_addresses(node).await;
    }
    let [one, other] = [0, 2].map(|at| (cluster.nodes[at].client_addr.clone(), cluster.nodes[at].advertised.clone()));
    for (at, (client_addr, peer_addr)) in [(0, other), (2, one)] {
        cluster.nodes[at].kill();
        move_to(&mut cluster.nodes[at], &client_addr, &peer_addr);
        cluster.nodes[at].initial_cluster = None;
    }
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    await_current_addresses(&mut cluster).await;
}

/// Waits until the node's log contains `what`.
async fn await_log(node: &Member, what: &str) {
    let deadline = Instant::now() + PATIENCE;
    while !node.logs().contains(what) {
        assert!(Instant::now() < deadline, "{} never said {what:?}:\n{}", node.name, node.logs());
        sleep(POLL).await;
    }
}

#[apply(concurrent_test!)]
async fn a_node_started_from_a_copied_data_directory_does_not_change_the_running_members_address() {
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
    await_log(&copy, "another process runs at").await;
    let members = cluster_of(&cluster.nodes[(at + 1) % 3]).await.members;
    assert!(cluster.nodes.iter().all(|node| is_known(&members, node)), "{members:?}");
}

/// The latest change wins, whether the operator or the node's own settings made it.
#[apply(concurrent_test!)]
async fn an_address_set_by_the_operator_holds_until_the_nodes_own_settings_change() {
    let mut cluster = started().await;
    let at = cluster.follower().await;
    let id = cluster.nodes[at].status().await.unwrap().id;
    let set = "http://elsewhere.example:7480";
    let body = format!(r#"{{"client_url":"{set}"}}"#);
    admin_request(&cluster.nodes[at], "PATCH", &format!("/v1/cluster/members/{id}"), &body).await;
    cluster.nodes[at].terminate().await;
    cluster.nodes[at].start();
    let command = format!("quorate member set {} --client-url {}", cluster.nodes[at].name, cluster.nodes[at].url(""));
    await_log(&cluster.nodes[at], &command).await;
    let members = cluster_of(&cluster.nodes[at]).await.members;
    assert!(members.iter().any(|member| member.id == id && member.client_url == set), "{members:?}");

    cluster.nodes[at].terminate().await;
    cluster.nodes[at].client_addr = address();
    cluster.nodes[at].settings.flags.extend(["--zone".into(), "dc7".into()]);
    cluster.nodes[at].start();
    await_current_addresses(&mut cluster).await;
    let members = cluster_of(&cluster.nodes[at]).await.members;
    assert!(members.iter().any(|member| member.id == id && member.zone == "dc7"), "{members:?}");
}

/// Without stored addresses from its last start, as after an upgrade, a node does not announce a move.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_no_leader_reaches_names_the_command_that_fixes_its_address() {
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
    let mut fix = Command::new(env!("CARGO_BIN_EXE_quorate"));
    fix.args(command.split(' ')).env("QUORATE_ENDPOINT", cluster.nodes[(at + 1) % 3].url("")).stdout(Stdio::null());
    assert!(fix.status().unwrap().success());
    await_current_addresses(&mut cluster).await;
}
