//! etcd's procedures for a member's new peer URL, name and client URL, and members that join or are left alone.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{call, start_as_etcd};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};
use crate::cluster_process::setup::alone;

/// Starts a node with the list of its first start, as in a unit that is not edited.
fn start(node: &mut Member) {
    let listed = node.initial_cluster.as_ref().unwrap().replace('=', "=http://");
    let own = format!("--name {} --initial-advertise-peer-urls http://{}", node.name, node.peer_addr);
    start_as_etcd(node, &format!("{own} --initial-cluster {listed}"));
}

/// Repeats a call until its result is accepted, because a busy machine can cause an election.
pub(super) async fn until(node: &Member, path: &str, body: Value, accepts: impl Fn(&Result<Value, String>) -> bool) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let result = call(node, path, body.clone()).await;
        if accepts(&result) {
            return;
        }
        assert!(Instant::now() < deadline, "{path} {body}: {result:?}");
        sleep(POLL).await;
    }
}

/// Waits until the membership has this node's name and URLs under its id.
async fn await_listed(node: &Member, id: u64) {
    let peer_url = format!("http://{}", node.peer_addr);
    let entry = json!({"ID": id.to_string(), "name": node.name, "peerURLs": [peer_url], "clientURLs": [node.url("")]});
    until(node, "/v3/cluster/member/list", json!({"linearizable": true}), |result| {
        result.as_ref().is_ok_and(|list| list["members"].as_array().unwrap().contains(&entry))
    })
    .await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_move_one_at_a_time_by_an_update_and_then_a_restart() {
    const UPDATE: &str = "/v3/cluster/member/update";
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    cluster.nodes.iter_mut().for_each(start);
    cluster.ready().await;
    for is_leader in [true, false] {
        let at = if is_leader { cluster.leader().await } else { cluster.follower().await };
        let (other, new) = (&cluster.nodes[(at + 1) % 3], address());
        let (id, other_id) = (cluster.nodes[at].status().await.unwrap().id, other.status().await.unwrap().id);
        let refused = async |id: u64, url: String, why: &str| {
            let body = json!({"ID": id, "peerURLs": [url]});
            until(other, UPDATE, body, |result| result.as_ref().unwrap_err().contains(why)).await;
        };
        refused(id, format!("https://{new}"), "between http and https").await;
        let urls = [format!("http://{new}"), format!("http://{}", address())];
        until(other, UPDATE, json!({"ID": id, "peerURLs": urls}), Result::is_ok).await;
        let lacks_quorum = |result: &Result<Value, String>| result.as_ref().unwrap_err().contains("not enough started");
        until(other, "/v3/cluster/member/remove", json!({"ID": other_id}), lacks_quorum).await;
        refused(other_id, format!("http://{}", address()), "the others are no quorum").await;
        until(other, "/v3/kv/put", json!({"key": "YQ=="}), Result::is_ok).await;

        let node = &mut cluster.nodes[at];
        node.kill();
        (node.peer_addr, node.client_addr) = (new, address());
        start(node);
        node.ready().await;
        await_listed(node, id).await;
        if !is_leader {
            // It rejoins at its new address, although its list has the old one.
            node.kill();
            std::fs::write(node.dir.join("identity"), "corrupt").unwrap();
            start(node);
            node.ready().await;
            assert_ne!(node.status().await.unwrap().id, id);
        }
    }
    cluster.converged().await;
}

#[apply(concurrent_test!)]
async fn the_name_and_the_client_url_follow_the_flags_unless_the_directory_may_be_a_copy() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    node.initial_cluster = Some(format!("{}={}", node.name, node.peer_addr));
    start(node);
    node.ready().await;
    let id = node.status().await.unwrap().id;
    quorate(node, "", &format!("member set {} --client-url http://127.0.0.1:1", node.name)).unwrap();
    for name in [node.name.clone(), "second".into(), "third".into()] {
        node.kill();
        node.name = name;
        start(node);
        node.ready().await;
        await_listed(node, id).await;
    }
    node.kill();
    (node.name, node.peer_addr) = ("copy".into(), address());
    start(node);
    assert!(!node.ended().await.success());
    assert!(node.logs().contains("belongs to node third, not copy"));
}

#[apply(concurrent_test!)]
async fn the_last_member_of_an_unused_cluster_serves_a_serializable_read() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    cluster.nodes.iter_mut().for_each(start);
    cluster.ready().await;
    // etcd's API needs a format level that a new cluster reaches just after it is ready. This call waits for it.
    until(&cluster.nodes[0], "/v3/cluster/member/list", json!({}), Result::is_ok).await;
    cluster.nodes[1..].iter_mut().for_each(Member::kill);
    let read = call(&cluster.nodes[0], "/v3/kv/range", json!({"key": "YQ==", "serializable": true})).await.unwrap();
    assert_eq!(read.get("kvs"), None);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_member_that_joins_reports_no_revision_from_before_it_was_added() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    cluster.nodes.iter_mut().for_each(start);
    cluster.ready().await;
    for _ in 0..100 {
        until(&cluster.nodes[1], "/v3/kv/put", json!({"key": "YQ=="}), Result::is_ok).await;
    }
    let node = &mut cluster.nodes[0];
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    start(node);
    let deadline = Instant::now() + PATIENCE;
    let status: Value = loop {
        match http().post(node.url("/v3/maintenance/status")).body("{}").send().await {
            Ok(response) if response.status() == 200 => break response.json().await.unwrap(),
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        sleep(Duration::from_millis(2)).await;
    };
    assert!(status["header"]["revision"].as_str().unwrap().parse::<u64>().unwrap() > 100, "{status}");
}

#[apply(concurrent_test!)]
async fn members_call_each_other_on_unix_sockets_in_their_working_directory() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let url = |node: &Member| format!("unix://{}.invalid:1", node.name);
    let listed: Vec<_> = cluster.nodes.iter().map(|node| format!("{}={}", node.name, url(node))).collect();
    for node in &mut cluster.nodes {
        let flags =
            format!("--name {} --listen-peer-urls {} --initial-cluster {}", node.name, url(node), listed.join(","));
        let prelude = format!("cd '{}' && {}", cluster.dir.path().display(), super::etcd_command(node, &flags));
        node.settings.prelude = Some(prelude);
        node.start();
    }
    cluster.ready().await;
    let (node, add) = (&cluster.nodes[0], "/v3/cluster/member/add");
    until(node, add, json!({"peerURLs": ["unix://new.invalid:1"], "isLearner": true}), Result::is_ok).await;
    let list = call(node, "/v3/cluster/member/list", json!({})).await.unwrap();
    assert_eq!(list["members"][0]["peerURLs"], json!([url(node)]));
    let over_tcp = call(node, add, json!({"peerURLs": ["http://127.0.0.1:1"]})).await;
    assert_eq!(over_tcp.unwrap_err(), "etcdserver: given member URLs are invalid");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn while_one_of_three_members_is_down_only_a_member_without_the_strict_check_adds_a_learner() {
    const ADD: &str = "/v3/cluster/member/add";
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let listed = cluster.nodes[0].initial_cluster.as_ref().unwrap().replace('=', "=http://");
    for (node, more) in cluster.nodes.iter_mut().zip(["", "--strict-reconfig-check=false", ""]) {
        start_as_etcd(node, &format!("--name {} --initial-cluster {listed} --election-timeout 100 {more}", node.name));
    }
    cluster.ready().await;
    let learner = || json!({"peerURLs": [format!("http://{}", address())], "isLearner": true});
    let first = learner();
    until(&cluster.nodes[0], ADD, first.clone(), Result::is_ok).await;
    cluster.nodes[2].kill();
    // Until the failure is noticed, the request fails because the URL exists.
    until(&cluster.nodes[0], ADD, first, |reply| reply.as_ref().unwrap_err() == "etcdserver: unhealthy cluster").await;
    until(&cluster.nodes[1], ADD, learner(), Result::is_ok).await;
}

#[cfg(target_os = "linux")]
#[apply(concurrent_test!)]
async fn a_node_with_a_new_name_joins_only_after_member_add() {
    let mut cluster = alone(&[]).await;
    start(&mut cluster.nodes[0]);
    cluster.ready().await;
    let mut later = cluster.later("n2", &[]);
    later.settings.prelude = None;
    let command = crate::cluster_process::admission::start_refused(&mut later, "no operator has added it").await;
    let url = format!("http://{}", later.peer_addr);
    assert_eq!(command, format!("etcdctl member add n2 --peer-urls {url}"));
    until(&cluster.nodes[0], "/v3/cluster/member/add", json!({"peerURLs": [url]}), Result::is_ok).await;
    later.ready().await;
}
