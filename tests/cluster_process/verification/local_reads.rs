//! Local reads at a member that is quarantined and repaired.

use super::*;

async fn reads_locally(node: &Member, key: &str, value: &str) {
    let before = counter(node, "raft_local_reads").await;
    let is_local = async || {
        serves(node, key, value).await;
        (counter(node, "raft_local_reads").await > before).then_some(())
    };
    until("a read under a grant", is_local).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_quarantined_reader_serves_no_reads_and_gets_a_grant_after_its_repair() {
    let (cluster, victim) = with_wrong_value(cluster_of(3, &["--local-reads", "--read-leases"]).await).await;
    let (reader, healthy) = (&cluster.nodes[victim], (victim + 1) % 3);
    make_leader(&cluster, healthy).await;
    reads_locally(reader, "config/z", "last").await;
    let earlier = use_up_repairs(reader);
    diverge(&cluster.nodes[healthy]).await;
    replica(reader, "", |own| own.state == ReplicaState::Quarantined).await;
    let (status, text) = get(reader, "", "/v1/kv/outcome").await.unwrap();
    assert!(status == 503 && text.contains("quarantined"), "{status} {text}");
    put(&cluster.nodes[healthy], "config/z", "meanwhile".into()).await;

    fs::remove_dir_all(earlier.join("1")).unwrap();
    serves(reader, "outcome", "equal").await;
    make_leader(&cluster, healthy).await;
    reads_locally(reader, "config/z", "meanwhile").await;
}
