//! A quarantined member in a cluster of two with a witness.

use super::*;

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_quarantined_member_does_not_serve_with_the_witness_and_is_repaired_when_the_other_returns() {
    let (mut cluster, victim) = with_wrong_value(cluster_of(2, &[]).await).await;
    let (healthy, folder) = (1 - victim, cluster.dir.path().join("witness"));
    fs::create_dir(&folder).unwrap();
    let add = format!("member add --witness {}", folder.display());
    until("the witness", async || (quorate(&cluster.nodes[healthy], "", &add).await.0 == 0).then_some(())).await;
    let earlier = use_up_repairs(&cluster.nodes[victim]);
    diverge(&cluster.nodes[healthy]).await;
    replica(&cluster.nodes[victim], "", |own| own.state == ReplicaState::Quarantined).await;
    make_leader(&cluster, healthy).await;

    cluster.nodes[healthy].kill();
    await_log(&cluster.nodes[victim], "starting an election with the witness's vote").await;
    assert_eq!(get(&cluster.nodes[victim], "", "/v1/kv/outcome").await.unwrap().0, 503);
    cluster.nodes[healthy].start();
    serves(&cluster.nodes[healthy], "outcome", "equal").await;
    fs::remove_dir_all(earlier).unwrap();
    serves(&cluster.nodes[victim], "outcome", "equal").await;
    serves(&cluster.nodes[victim], KEY, VALUE).await;
}
