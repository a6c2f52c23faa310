//! A standby whose source has a corrupt replica. The mirror knows only the address of that member.

use quorate::client::Client;
use quorate::wire::{SyncDeclaration, SyncPart};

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
    let mut standby = cluster_of(1, &[]).await;
    standby.start_all().await;
    let client = Client::builder().endpoints(standby.endpoints()).timeout(PATIENCE).build().unwrap();
    let data = vec![SyncPart { from: String::new(), into: String::new() }];
    let declaration = SyncDeclaration { source: vec![source.nodes[0].url("")], data, ..SyncDeclaration::default() };
    client.put_sync(&"dr".parse().unwrap(), &declaration, false, false).await.unwrap();
    until("the first copy", async || client.syncs().await.ok()?.value.syncs[0].compared).await;
    (standby, client)
}

async fn has_never_had_the_wrong_value(standby: &Cluster) {
    let history = get(&standby.nodes[0], "", &format!("/v1/history/{KEY}")).await.unwrap().1;
    assert!(history.contains(VALUE) && !history.contains(WRONG), "{history}");
}

#[apply(concurrent_test!)]
async fn a_comparison_repairs_the_source_instead_of_copying_its_corrupt_value() {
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

#[apply(concurrent_test!)]
async fn a_repair_that_nothing_confirms_raises_an_alarm_whose_advice_undoes_it() {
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
async fn the_first_copy_takes_no_corrupt_value() {
    let mut source = source_of(3).await;
    corrupt(&mut source).await;
    has_never_had_the_wrong_value(&standby_of(&source).await.0).await;
}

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
    // Without another write, because the source skips the revision of the wrong replica.
    serves(copy, "outcome", "equal").await;
    put(&source.nodes[1], "later", "x".into()).await;
    serves(copy, "later", "x").await;
    assert_eq!(get(copy, "", "/v1/kv/extra").await.unwrap().0, 404);
}

#[apply(concurrent_test!)]
async fn an_earlier_repair_does_not_excuse_a_source_that_has_lost_data() {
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
