//! Mistakes that create a second cluster at the addresses of the first, or add a stranger to it.

use std::fs;

use tokio::time::{Instant, sleep};

use crate::cluster_process::alarms::reaches;
use crate::cluster_process::membership::{await_members, cluster_of, votes};
use crate::cluster_process::newest_data::with_warnings;
use crate::cluster_process::old_members::rejoin;
use crate::cluster_process::operator::quorate;
use crate::cluster_process::peers::await_file;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, address, http};
use crate::cluster_process::recovering::{await_log, recover};
use crate::cluster_process::setup::alone;
use crate::cluster_process::witness::{until, with_witness};

/// Waits until the node has the alarm with this text in its detail, or with `None`, until the alarm is cleared.
pub(crate) async fn await_alarm(node: &Member, name: &str, detail: Option<&str>) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let alarms = node.status().await.map(|status| status.alarms);
        match (alarms.as_ref().map(|alarms| alarms.iter().find(|alarm| alarm.name == name)), detail) {
            (Some(Some(alarm)), Some(detail)) if alarm.detail.contains(detail) => return,
            (Some(None), None) => return,
            _ => assert!(Instant::now() < deadline, "{}: {alarms:?}", node.name),
        }
        sleep(POLL).await;
    }
}

pub(crate) async fn assert_holds_back(node: &Member, way_out: &str) {
    await_alarm(node, "other_cluster", Some("serves no data")).await;
    let reads = ["/readyz", "/v1/kv/a", "/v1/kv/a?consistency=stale"].map(|path| http().get(node.url(path)));
    for request in reads.into_iter().chain([http().put(node.url("/v1/kv/a")).body("wrong")]) {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 503);
        let text = response.text().await.unwrap();
        assert!(text.contains(way_out), "{text}");
    }
}

pub(crate) fn run(node: &Member, line: &str) -> String {
    quorate(node, "", &format!("--timeout 60s {line}")).unwrap()
}

pub(crate) async fn start(node: &mut Member) {
    node.start();
    node.ready().await;
}

pub(crate) fn wipe(node: &mut Member) {
    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
}

/// Three stopped nodes that list each other, each restored from one snapshot.
async fn restored_on_each_member() -> Cluster {
    let mut cluster = Cluster::start(&Settings::default()).await;
    run(&cluster.nodes[0], "put a 1");
    run(&cluster.nodes[0], "snapshot save saved.snapshot");
    cluster.nodes.iter_mut().for_each(wipe);
    for node in &cluster.nodes {
        let Member { name, peer_addr, .. } = node;
        run(
            node,
            &format!("restore --from saved.snapshot --data-dir {name} --name {name} --peer-addr {peer_addr} --yes"),
        );
    }
    cluster
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn members_that_were_each_restored_hold_back_until_only_one_copy_is_left() {
    let mut cluster = restored_on_each_member().await;
    cluster.nodes.iter_mut().for_each(Member::start);
    for node in &cluster.nodes {
        assert_holds_back(node, "restore only one member").await;
    }
    let report = run(&cluster.nodes[0], &format!("doctor --endpoint {}", cluster.endpoints().join(",")));
    assert_eq!(report.matches("clients see two different stores").count(), 2, "{report}");

    // Silence is no evidence that a sibling is gone, and a node that joins must not establish the cluster.
    cluster.nodes[1..].iter_mut().for_each(wipe);
    cluster.nodes[1].start();
    await_log(&cluster.nodes[1], "restore only one member").await;
    assert_holds_back(&cluster.nodes[0], "restore only one member").await;

    cluster.nodes[2].start();
    cluster.ready().await;
    assert_eq!(cluster_of(&cluster.nodes[0]).await.members.len(), 3);
    assert_eq!(run(&cluster.nodes[2], "get a"), "1");
    await_alarm(&cluster.nodes[0], "other_cluster", None).await;
}

/// Loses a cluster, and restores it on one node after the others have started with empty directories.
async fn assert_empty_nodes_wait_for(restored: usize) {
    let mut cluster = Cluster::start(&Settings::default()).await;
    run(&cluster.nodes[0], "put a 1");
    run(&cluster.nodes[0], "snapshot save saved.snapshot");
    cluster.nodes.iter_mut().for_each(wipe);
    let empty = [(restored + 1) % 3, (restored + 2) % 3];
    for index in empty {
        cluster.nodes[index].start();
    }
    // They are a majority of the list, but a bootstrap needs all of it.
    for index in empty {
        await_log(&cluster.nodes[index], "the cluster is not bootstrapped yet").await;
        assert_eq!(quorate(&cluster.nodes[index], "", "put a 2 --timeout 1s").unwrap_err().0, 3);
    }

    let Member { name, peer_addr, .. } = &cluster.nodes[restored];
    let line = format!("restore --from saved.snapshot --data-dir {name} --name {name} --peer-addr {peer_addr} --yes");
    let (done, _) = with_warnings(&cluster, &line);
    cluster.nodes[restored].start();
    cluster.ready().await;
    for node in &cluster.nodes {
        await_members(node, "a promotion", |members| votes(members, &node.name) == Some(true)).await;
        assert_eq!(done["new_cluster_id"], node.status().await.unwrap().cluster_id);
        assert_eq!(run(node, "get a"), "1");
        await_alarm(node, "other_cluster", None).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn empty_nodes_wait_for_a_restored_node_that_is_first_in_the_list() {
    assert_empty_nodes_wait_for(0).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn empty_nodes_wait_for_a_restored_node_that_is_last_in_the_list() {
    assert_empty_nodes_wait_for(2).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restored_node_that_took_a_write_only_raises_the_alarm_also_after_a_crash() {
    let mut cluster = restored_on_each_member().await;
    start(&mut cluster.nodes[0]).await;
    run(&cluster.nodes[0], "put a 2");
    cluster.nodes[0].kill();
    start(&mut cluster.nodes[1]).await;
    start(&mut cluster.nodes[0]).await;
    assert_holds_back(&cluster.nodes[1], "restore only one member").await;
    await_alarm(&cluster.nodes[0], "other_cluster", Some(&cluster.nodes[1].peer_addr)).await;
    // Like kubeadm's first member, this node lists no other.
    cluster.nodes[2].initial_cluster = None;
    cluster.nodes[2].start();
    assert_holds_back(&cluster.nodes[2], "which is in use").await;
    assert_eq!(run(&cluster.nodes[0], "get a"), "2");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_old_member_does_not_stop_a_recovered_one_but_a_second_recovery_does() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    run(&cluster.nodes[0], "put a 1");
    cluster.converged().await;
    cluster.nodes[2].kill();
    cluster.nodes[0].ready().await;
    run(&cluster.nodes[0], "put b 1");
    cluster.nodes[..2].iter_mut().for_each(Member::kill);
    recover(&cluster.nodes[2], &["--as-new-cluster", "--yes"]).unwrap();
    recover(&cluster.nodes[0], &["--as-new-cluster", "--yes"]).unwrap();
    cluster.nodes[1].start();
    start(&mut cluster.nodes[0]).await;
    await_alarm(&cluster.nodes[0], "other_cluster", Some("calls this node as its member")).await;
    assert_eq!(run(&cluster.nodes[0], "get a"), "1");

    cluster.nodes[2].start();
    assert_holds_back(&cluster.nodes[2], "began from older data").await;
    assert_holds_back(&cluster.nodes[0], "began from newer data").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_report_names_the_running_members_and_the_refusal_that_they_cause() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    run(&cluster.nodes[0], "put a 1");
    cluster.converged().await;
    cluster.nodes[2].kill();
    let text = run(&cluster.nodes[2], "recover --data-dir n3");
    assert!(text.contains("old members still respond: n1"), "{text}");
    let preview = recover(&cluster.nodes[2], &[]).unwrap();
    let names: Vec<_> = preview["responding_members"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["n1", "n2"]);
    assert!(text.contains("would be refused") && text.contains("has not lost its quorum"), "{text}");

    cluster.nodes[..2].iter_mut().for_each(Member::kill);
    let preview = recover(&cluster.nodes[0], &[]).unwrap();
    assert!(preview["responding_members"].as_array().unwrap().is_empty(), "{preview}");
    assert!(preview["warnings"][0].as_str().unwrap().contains("give --config"), "{preview}");
}

/// Recovers one node as a new cluster, while the others keep running. Returns the ids of the old and the new cluster.
async fn split_off(cluster: &mut Cluster, at: usize) -> [String; 2] {
    let line =
        format!("recover --data-dir {} --as-new-cluster --yes --ignore-members --keep-witness", cluster.nodes[at].name);
    let (done, _) = with_warnings(cluster, &line);
    start(&mut cluster.nodes[at]).await;
    ["cluster_id", "new_cluster_id"].map(|field| done[field].to_string())
}

/// Runs `status` on all endpoints, and checks that it does not use up a long `--wait` or `--timeout`.
fn status_of_all(cluster: &Cluster, token: &str, flags: &str) -> Result<String, (i32, String)> {
    let line = format!("status --timeout 60s --endpoint {} {flags}", cluster.endpoints().join(","));
    let began = Instant::now();
    let result = quorate(&cluster.nodes[0], token, line.trim_end());
    assert!(began.elapsed() < PATIENCE, "{line}: {result:?}");
    result
}

/// Asserts that each form of `status` fails, and names both clusters and the first two nodes.
fn assert_status_reports_split(cluster: &Cluster, token: &str, ids: &[String; 2]) {
    for flags in ["", "--output json", "--wait 2m", "--wait 2m --any", "--wait 2m --any --output json"] {
        let (code, errors) = status_of_all(cluster, token, flags).unwrap_err();
        let message = errors.lines().next_back().unwrap();
        assert!(code == 1 && message.contains("runbooks.md#two-clusters-share-addresses"), "{flags}: {errors}");
        for part in ids.iter().chain(&cluster.endpoints()[..2]) {
            assert!(message.contains(part.as_str()), "{flags}: no {part} in {message}");
        }
    }
}

#[apply(concurrent_test!)]
async fn status_fails_while_old_members_claim_the_recovered_node() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    run(&cluster.nodes[0], "put a 1");
    cluster.converged().await;
    cluster.nodes[0].kill();
    let ids = split_off(&mut cluster, 0).await;
    cluster.ready().await;
    assert_status_reports_split(&cluster, "", &ids);

    cluster.nodes[2].kill();
    until(&cluster.nodes[1], "status", "no: ").await;
    assert_status_reports_split(&cluster, "", &ids);

    // One old member is down, and the other accepts connections but does not reply.
    cluster.nodes[1].signal("STOP");
    let shown = status_of_all(&cluster, "", "--wait 2m --any --output json").unwrap();
    assert!(shown.lines().count() == 1 && shown.contains(&ids[1]), "{shown}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn status_reports_a_split_whether_or_not_the_old_cluster_accepts_the_token() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let shared = run(&cluster.nodes[0], "auth enable");
    // A linearizable read makes each node apply the token.
    for node in &cluster.nodes {
        quorate(node, &shared, "--timeout 60s list a").unwrap();
    }
    cluster.nodes[0].kill();
    let ids = split_off(&mut cluster, 0).await;
    assert_status_reports_split(&cluster, &shared, &ids);

    let own = quorate(&cluster.nodes[0], &shared, "--timeout 60s auth token create --user root").unwrap();
    let deadline = Instant::now() + PATIENCE;
    while !quorate(&cluster.nodes[0], &own, "status --output json").unwrap().contains("other_cluster") {
        assert!(Instant::now() < deadline, "no alarm is raised");
        sleep(POLL).await;
    }
    assert_status_reports_split(&cluster, &own, &ids);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn status_fails_while_the_old_site_serves_with_the_witness() {
    let mut cluster = with_witness().await;
    cluster.nodes[1].kill();
    reaches(&cluster.nodes[0], "quorate_witness_engaged", 1.0).await;
    let ids = split_off(&mut cluster, 1).await;
    assert_status_reports_split(&cluster, "", &ids);
}

#[apply(concurrent_test!)]
async fn status_accepts_unrelated_clusters_with_the_same_node_names() {
    let mut source = Cluster::start(&Settings::default()).await;
    source.nodes[0].kill();
    let mut standby = alone(&[]).await;
    standby.start_all().await;
    let mut unformed = Cluster::prepare(&Settings::default()).await;
    unformed.nodes[0].start();
    until(&unformed.nodes[0], "status --output json", r#""cluster_id":0"#).await;
    let endpoints = [&source.nodes[1], &standby.nodes[0], &unformed.nodes[0]].map(|node| node.url("")).join(",");
    let shown = run(&standby.nodes[0], &format!("status --output json --endpoint {endpoints}"));
    assert_eq!(shown.lines().count(), 3, "{shown}");
    run(&standby.nodes[0], &format!("status --wait 1m --any --endpoint {endpoints}"));
}

/// A stopped cluster that has grown from one member. That member still lists only itself, and has lost its directory.
async fn with_wiped_first_member() -> Cluster {
    let mut cluster = alone(&[]).await;
    cluster.start_all().await;
    run(&cluster.nodes[0], "put a 1");
    for name in ["n2", "n3"] {
        let mut node = cluster.later(name, &[]);
        start(&mut node).await;
        await_members(&node, "a promotion", |members| votes(members, name) == Some(true)).await;
        cluster.nodes.push(node);
    }
    run(&cluster.nodes[0], "put b 1");
    cluster.converged().await;
    cluster.nodes[1..].iter_mut().for_each(Member::kill);
    wipe(&mut cluster.nodes[0]);
    cluster
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_wiped_first_member_holds_back_once_its_cluster_calls_and_then_rejoins() {
    let mut cluster = with_wiped_first_member().await;
    start(&mut cluster.nodes[0]).await;
    // A read through etcd's API raises the revision of an empty store, but is no write.
    let range = http().post(cluster.nodes[0].url("/v3/kv/range")).body(r#"{"key":"YQ=="}"#).send().await.unwrap();
    assert_eq!(range.status(), 200);
    assert_eq!(cluster.nodes[0].status().await.unwrap().revision, 1);
    let watch = http().get(cluster.nodes[0].url("/v1/watch?prefix=a")).timeout(PATIENCE).send().await.unwrap();
    assert_eq!(watch.status(), 200);
    cluster.nodes[1..].iter_mut().for_each(Member::start);
    assert_holds_back(&cluster.nodes[0], "--join").await;
    assert!(watch.text().await.unwrap().contains("--join"));
    await_alarm(&cluster.nodes[1], "other_cluster", Some(&cluster.nodes[0].peer_addr)).await;

    // It remembers the call.
    await_log(&cluster.nodes[0], "refusing requests").await;
    cluster.nodes.iter_mut().for_each(Member::kill);
    cluster.nodes[0].start();
    assert_holds_back(&cluster.nodes[0], "--join").await;

    wipe(&mut cluster.nodes[0]);
    cluster.nodes[0].settings = Settings::flags(&["--join", &cluster.nodes[1].peer_addr]);
    cluster.start_all().await;
    assert_eq!(run(&cluster.nodes[0], "get a"), "1");
}

#[apply(concurrent_test!)]
async fn a_wiped_first_member_that_took_a_write_holds_back_for_a_quorum_and_saves_the_write_when_it_rejoins() {
    let mut cluster = with_wiped_first_member().await;
    start(&mut cluster.nodes[0]).await;
    run(&cluster.nodes[0], "put a 2");
    cluster.nodes[0].kill();
    start(&mut cluster.nodes[0]).await;
    // One member is no quorum.
    cluster.nodes[1].start();
    await_alarm(&cluster.nodes[0], "other_cluster", Some("calls this node as its member")).await;
    assert_eq!(run(&cluster.nodes[0], "get a"), "2");

    cluster.nodes[2].start();
    assert_holds_back(&cluster.nodes[0], "has a member with its name and peer address").await;
    await_file(&cluster.nodes[0], "successor.json", true).await;
    let report = rejoin(&mut cluster.nodes[0], "").await;
    assert_eq!(report["unrecovered_writes"], 1, "{report}");
    assert_eq!(run(&cluster.nodes[0], "get a"), "1");
}

fn use_etcd_mode(node: &mut Member, list: &str, flags: &str) {
    let Member { name, client_addr, peer_addr, .. } = &*node;
    node.settings.prelude = Some(format!(
        "exec \"$0\" etcd --name {name} --data-dir '{}' --listen-client-urls http://{client_addr} \
         --listen-peer-urls http://{peer_addr} --initial-cluster {} {flags}",
        node.dir.display(),
        list.replace('=', "=http://")
    ));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_node_with_another_token_neither_joins_nor_evicts_a_member() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let list = cluster.nodes[0].initial_cluster.clone().unwrap();
    cluster.nodes.iter_mut().for_each(|node| use_etcd_mode(node, &list, "--initial-cluster-token production"));
    cluster.start_all().await;
    // The recorded token counts, and not the flag of a later start.
    cluster.nodes.iter_mut().for_each(Member::kill);
    for node in &mut cluster.nodes[..2] {
        use_etcd_mode(node, &list, "--initial-cluster-token staging");
        node.start();
    }
    cluster.leader().await;

    for (name, flags) in [
        ("n4", "--initial-cluster-token staging"),
        ("n3", "--initial-cluster-token staging"),
        ("n3", ""),
        ("n3", "--initial-cluster-token staging --initial-cluster-state existing"),
    ] {
        let mut stranger = cluster.nodes[2].beside("staging");
        stranger.name = name.to_owned();
        stranger.peer_addr = address();
        let copied = format!("{},{name}={}", list.rsplit_once(',').unwrap().0, stranger.peer_addr);
        use_etcd_mode(&mut stranger, &copied, flags);
        let (code, error) = stranger.refusal().await;
        assert!(code == Some(2) && error.contains("has another --initial-cluster-token"), "{error}");
    }
    let ids: Vec<u64> = cluster_of(&cluster.nodes[0]).await.members.iter().map(|member| member.id).collect();
    assert_eq!(ids, [1, 2, 3]);

    // With the right token, a member that lost its data still rejoins.
    fs::remove_dir_all(&cluster.nodes[2].dir).unwrap();
    start(&mut cluster.nodes[2]).await;
}
