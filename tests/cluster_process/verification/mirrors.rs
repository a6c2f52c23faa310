//! A standby whose source has a corrupt replica. The mirror follows that member.

use http_body_util::BodyExt as _;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate::client::Client;
use quorate::wire::{SyncDeclaration, SyncPart};

use super::archives::repair;
use super::*;

async fn source_of(members: usize) -> Cluster {
    let mut source = cluster_of(members, &["--verify-interval", "off"]).await;
    source.start_all().await;
    fill(&source, 0).await;
    source
}

async fn corrupt(source: &mut Cluster) {
    plant(&mut source.nodes[0], wrong_value).await;
    serves(&source.nodes[0], KEY, WRONG).await;
}

/// Starts a standby, and waits for its first copy.
async fn standby_of(source: &Cluster) -> (Cluster, Client) {
    standby_with(vec![source.nodes[0].url("")]).await
}

async fn standby_with(source: Vec<String>) -> (Cluster, Client) {
    let mut standby = cluster_of(1, &[]).await;
    standby.start_all().await;
    let client = Client::builder().endpoints(standby.endpoints()).timeout(PATIENCE).build().unwrap();
    let data = vec![SyncPart { from: String::new(), into: String::new() }];
    let declaration = SyncDeclaration { source, data, ..SyncDeclaration::default() };
    client.put_sync(&"dr".parse().unwrap(), &declaration, false, false).await.unwrap();
    until("the first copy", async || client.syncs().await.ok()?.value.syncs[0].compared).await;
    (standby, client)
}

async fn has_never_had_the_wrong_value(standby: &Cluster) {
    let history = get(&standby.nodes[0], "", &format!("/v1/history/{KEY}")).await.unwrap().1;
    assert!(history.contains(VALUE) && !history.contains(WRONG), "{history}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn mirror_verification_repairs_the_source_instead_of_copying_its_corrupt_value() {
    for members in [3, 1] {
        let mut source = source_of(members).await;
        let (standby, client) = standby_of(&source).await;
        let compared = async || client.syncs().await.ok()?.value.syncs[0].compared;
        let first = compared().await.unwrap();
        corrupt(&mut source).await;
        assert_eq!(quorate(&standby.nodes[0], "", "sync verify dr").await.0, 0);
        let second = until("the comparison", async || compared().await.filter(|second| *second != first)).await;
        assert_eq!(second.repaired, 0);
        has_never_had_the_wrong_value(&standby).await;
        serves(&source.nodes[0], KEY, VALUE).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_repair_from_an_unverified_source_raises_an_alarm_and_verifying_the_source_undoes_it() {
    let mut source = source_of(1).await;
    let mut standby = cluster_of(1, &[]).await;
    standby.start_all().await;
    let (node, copy) = (&mut source.nodes[0], &standby.nodes[0]);
    let token = |(code, output): (i32, String)| {
        assert_eq!(code, 0, "{output}");
        let reply: Value = serde_json::Deserializer::from_str(&output).into_iter().next().unwrap().unwrap();
        reply["token"].as_str().unwrap().to_owned()
    };
    let admin = token(quorate(node, "", "auth enable --output json").await);
    for line in ["auth role set reader read:config/", "auth user set mirror --role reader"] {
        let (code, output) = quorate(node, &admin, line).await;
        assert_eq!(code, 0, "{output}");
    }
    let reader = token(quorate(node, &admin, "auth token create --user mirror --output json").await);
    fs::create_dir_all(copy.dir.join("sync-files")).unwrap();
    fs::write(copy.dir.join("sync-files/token"), reader).unwrap();
    let add = format!("sync add dr --data config/ --remote-token-file token --from {}", node.url(""));
    let (code, output) = quorate(copy, "", &add).await;
    assert_eq!(code, 0, "{output}");
    until("the first copy", async || get(copy, "", "/v1/syncs").await.filter(|reply| reply.1.contains("following")))
        .await;
    plant(node, wrong_value).await;
    node.ready().await;
    assert_eq!(quorate(copy, "", "sync verify dr").await.0, 0);
    until("the alarm", async || get(copy, "", "/v1/alarms").await.filter(|reply| reply.1.contains("sync_unconfirmed")))
        .await;
    serves(copy, KEY, WRONG).await;
    assert_eq!(quorate(node, &admin, "verify").await.0, 4);
    serves(copy, KEY, VALUE).await;
}

#[apply(concurrent_test!)]
async fn the_initial_sync_of_a_mirror_copies_no_corrupt_value() {
    let mut source = source_of(3).await;
    corrupt(&mut source).await;
    has_never_had_the_wrong_value(&standby_of(&source).await.0).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn changes_from_a_diverged_replica_are_undone_after_its_repair() {
    let mut source = source_of(3).await;
    let (standby, _) = standby_of(&source).await;
    corrupt(&mut source).await;
    diverge(&source.nodes[1]).await;
    diverge_revisions(&source.nodes[1]).await;
    let copy = &standby.nodes[0];
    serves(copy, "extra", "x").await;
    assert_eq!(quorate(&source.nodes[1], "", "verify").await.0, 4);
    // The standby is repaired without another write, because the source skips past the diverged replica's revision.
    serves(copy, "outcome", "equal").await;
    put(&source.nodes[1], "later", "x".into()).await;
    serves(copy, "later", "x").await;
    assert_eq!(get(copy, "", "/v1/kv/extra").await.unwrap().0, 404);
}

/// A stopped standby that has taken wrong changes from the first member of its source.
async fn misled_standby() -> (Cluster, Cluster) {
    let mut source = source_of(3).await;
    let (mut standby, _) = standby_with(source.endpoints()).await;
    let copy = &mut standby.nodes[0];
    copy.kill();
    corrupt(&mut source).await;
    source.ready().await;
    // Move the other members to new client ports, so that a slow probe can't make the mirror choose one of them.
    source.nodes[1..].iter_mut().for_each(Member::kill);
    // Keep their advertised URLs, because a membership change would make the mirror compare itself with the source.
    for node in &mut source.nodes[1..] {
        let url = node.url("");
        node.settings.flags.extend(["--advertise-client-url".to_owned(), url]);
    }
    let hidden: Vec<_> =
        source.nodes[1..].iter_mut().map(|node| std::mem::replace(&mut node.client_addr, address())).collect();
    source.nodes[1..].iter_mut().for_each(Member::start);
    source.ready().await;
    copy.start();
    diverge(&source.nodes[1]).await;
    serves(copy, "outcome", "different").await;
    copy.kill();
    for (node, address) in source.nodes[1..].iter_mut().zip(hidden) {
        node.kill();
        node.client_addr = address;
        node.start();
    }
    source.ready().await;
    assert!(!get(&source.nodes[1], "", "/v1/alarms").await.unwrap().1.contains("membership_index"));
    (source, standby)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_standby_is_repaired_although_the_diverged_source_member_stays_quarantined_and_is_stopped() {
    let (mut source, mut standby) = misled_standby().await;
    use_up_repairs(&source.nodes[0]);
    http().post(source.nodes[0].url("/v1/verify")).send().await.unwrap().error_for_status().unwrap();
    let alarms = async || get(&source.nodes[1], "", "/v1/alarms").await;
    until("the record", async || alarms().await.filter(|reply| reply.1.contains("fault_revision"))).await;
    source.nodes[0].kill();
    standby.nodes[0].start();
    serves(&standby.nodes[0], "outcome", "equal").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_standby_is_repaired_if_the_diverged_source_member_was_removed_before_detection() {
    let (mut source, mut standby) = misled_standby().await;
    source.nodes[0].kill();
    serves(&source.nodes[1], "outcome", "equal").await;
    let is_removed = async || {
        quorate(&source.nodes[1], "", "member remove n1").await;
        get(&source.nodes[1], "", "/v1/alarms").await.filter(|reply| reply.1.contains(r#""silent":[]"#))
    };
    until("the removal", is_removed).await;
    standby.start_all().await;
    serves(&standby.nodes[0], "outcome", "equal").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_switchover_repairs_the_standby_if_the_diverged_source_member_went_down_before_detection() {
    let (mut source, mut standby) = misled_standby().await;
    source.nodes[0].kill();
    serves(&source.nodes[1], "outcome", "equal").await;
    standby.start_all().await;
    let (code, output) = quorate(&standby.nodes[0], "", "sync switch dr").await;
    assert_eq!(code, 0, "{output}");
    serves(&standby.nodes[0], "outcome", "equal").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn healthy_members_record_the_fault_revision_of_a_diverged_member_that_goes_down() {
    let (mut cluster, victim) = with_wrong_value(cluster_of(3, &["--verify-repair=false"]).await).await;
    let healthy = (victim + 1) % 3;
    diverge_revisions(&cluster.nodes[healthy]).await;
    let metrics = async || get(&cluster.nodes[healthy], "", "/metrics").await;
    until("the alarm", async || metrics().await.filter(|reply| reply.1.contains(r#"alarm{name="replica_mismatch""#)))
        .await;
    cluster.nodes[victim].kill();
    let recorded = async || {
        let reply: Value = serde_json::from_str(&get(&cluster.nodes[healthy], "", "/v1/alarms").await?.1).ok()?;
        reply["fault_revision"].as_u64()
    };
    assert_eq!(until("the record", recorded).await, 200_005);
}

#[apply(concurrent_test!)]
async fn a_change_feed_reports_a_gap_and_resends_correct_values_after_a_diverged_leader_is_repaired() {
    let (mut source, received) = (source_of(1).await, Mutex::new(String::new()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let add = format!("sync add hook --data outcome --to http://{}/", listener.local_addr().unwrap());
    let receive = async |request: http::Request<hyper::body::Incoming>| {
        let body = request.into_body().collect().await?.to_bytes();
        received.lock().push_str(&String::from_utf8_lossy(&body));
        Ok::<_, hyper::Error>(http::Response::new(String::new()))
    };
    let hook = async {
        while let Ok((stream, _)) = listener.accept().await {
            let mut server = hyper::server::conn::http1::Builder::new();
            // A connection fails when the node is stopped.
            let _ = server.keep_alive(false).serve_connection(TokioIo::new(stream), service_fn(&receive)).await;
        }
    };
    let check = async {
        let (code, output) = quorate(&source.nodes[0], "", &add).await;
        assert_eq!(code, 0, "{output}");
        corrupt(&mut source).await;
        diverge(&source.nodes[0]).await;
        until("the wrong event", async || received.lock().find("different")).await;
        assert_eq!(quorate(&source.nodes[0], "", "sync pause hook").await.0, 0);
        for value in ["overwritten", "last"] {
            put(&source.nodes[0], "outcome/backlog", value.into()).await;
        }
        repair(&source.nodes[0]).await;
        assert_eq!(quorate(&source.nodes[0], "", "sync resume hook").await.0, 0);
        until("the backlog", async || received.lock().find("overwritten")).await;
        until("the right event", async || received.lock().split_once("quorate.gap")?.1.find("equal")).await;
    };
    tokio::select! {
        biased;
        () = check => {}
        () = hook => panic!("the webhook has stopped"),
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_mirror_stops_on_data_loss_at_its_source_even_if_the_source_was_repaired_earlier() {
    let mut source = source_of(1).await;
    corrupt(&mut source).await;
    assert_eq!(quorate(&source.nodes[0], "", "verify").await.0, 4);
    serves(&source.nodes[0], KEY, VALUE).await;
    let ((mut standby, client), earlier) = (standby_of(&source).await, source.dir.path().join("earlier"));
    let (node, copy) = (&mut source.nodes[0], &mut standby.nodes[0]);
    node.terminate().await;
    assert!(std::process::Command::new("cp").arg("-a").args([&node.dir, &earlier]).status().unwrap().success());
    node.start();
    node.ready().await;
    put(node, "lost", "x".into()).await;
    serves(copy, "lost", "x").await;
    copy.kill();
    node.kill();
    node.dir = earlier;
    node.start();
    alarms(node, &["replica_repaired"]).await;
    copy.start();
    let is_stuck = async || format!("{:?}", client.syncs().await.ok()?.value).contains("has lost data").then_some(());
    until("the guard", is_stuck).await;
    serves(copy, "lost", "x").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn mirror_verification_finds_a_corrupt_value_that_the_standby_and_its_source_member_share() {
    let mut source = cluster_of(3, &["--verify-interval", "off"]).await;
    source.start_all().await;
    let (standby, _) = standby_of(&source).await;
    let copy = &standby.nodes[0];
    assert_eq!(quorate(copy, "", "sync pause dr").await.0, 0);
    fill(&source, 0).await;
    corrupt(&mut source).await;
    assert_eq!(quorate(copy, "", "sync resume dr").await.0, 0);
    serves(copy, KEY, WRONG).await;
    assert_eq!(quorate(copy, "", "sync verify dr").await.0, 0);
    serves(copy, KEY, VALUE).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_switchover_from_a_promoted_standby_without_writes_keeps_its_revisions_rising() {
    let source = source_of(1).await;
    let (promoted, _) = standby_of(&source).await;
    assert_eq!(quorate(&promoted.nodes[0], "", "sync promote dr").await.0, 0);
    let alarms: Value = serde_json::from_str(&get(&promoted.nodes[0], "", "/v1/alarms").await.unwrap().1).unwrap();
    let (last, client) = standby_of(&promoted).await;
    let (code, output) = quorate(&last.nodes[0], "", "sync switch dr").await;
    assert_eq!(code, 0, "{output}");
    put(&last.nodes[0], "later", "x".into()).await;
    let revision = client.status().await.unwrap().value.revision;
    assert!(revision > 1_000_000_000 && alarms["next_revision"] == revision, "{revision} after {alarms}");
}
