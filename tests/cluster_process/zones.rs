//! Traffic between zones is compressed, also when the zones are set while the members run.

use tokio::time::{Instant, sleep};

use crate::cluster_process::catch_up::{counter, put};
use crate::cluster_process::membership::{admin_request, await_members, cluster_of};
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, http};

/// Compresses well.
fn value(number: u8) -> Vec<u8> {
    vec![b'a' + number % 26; 300_000]
}

/// What a node has sent to other zones: before and after it was compressed, in bytes.
async fn packed(cluster: &Cluster, at: usize) -> (u64, u64) {
    let node = &cluster.nodes[at];
    (counter(node, "peer_packing_plain_bytes").await, counter(node, "peer_packing_sent_bytes").await)
}

async fn name_zone(cluster: &Cluster, at: usize, zone: &str) {
    let (name, any) = (&cluster.nodes[at].name, &cluster.nodes[0]);
    let members = cluster_of(any).await.members;
    let id = members.iter().find(|member| member.name == *name).unwrap().id;
    admin_request(any, "PATCH", &format!("/v1/cluster/members/{id}"), &format!(r#"{{"zone":"{zone}"}}"#)).await;
    await_members(any, zone, |members| members.iter().any(|member| member.id == id && member.zone == zone)).await;
}

/// Writes large values at the leader until a write is compressed (`grows`) or is not (`!grows`).
async fn write_until(cluster: &Cluster, leader: usize, grows: bool) {
    let deadline = Instant::now() + PATIENCE;
    for number in 0.. {
        let before = packed(cluster, leader).await;
        put(&cluster.nodes[leader], "large", value(number)).await;
        cluster.converged().await;
        if (packed(cluster, leader).await != before) == grows {
            // The value must arrive intact either way.
            for node in &cluster.nodes {
                let stale =
                    http().get(node.url("/v1/kv/large?consistency=stale")).timeout(PATIENCE).send().await.unwrap();
                assert!(stale.bytes().await.unwrap() == value(number), "{} has another value", node.name);
            }
            return;
        }
        assert!(Instant::now() < deadline, "expected compression: {grows}");
        sleep(POLL).await;
    }
}

#[apply(concurrent_test!)]
async fn members_compress_traffic_to_another_zone_as_soon_as_the_zone_is_set() {
    let cluster = Cluster::start(&Settings::flags(&["--rtt", "20ms"])).await;
    let leader = cluster.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    put(&cluster.nodes[leader], "large", value(0)).await;
    name_zone(&cluster, others[0], "dc2").await;
    put(&cluster.nodes[leader], "large", value(1)).await;
    cluster.converged().await;
    assert_eq!(packed(&cluster, leader).await, (0, 0), "a leader without a zone compresses nothing");
    name_zone(&cluster, leader, "dc1").await;
    write_until(&cluster, leader, true).await;
    let (plain, sent) = packed(&cluster, leader).await;
    assert!(sent * 10 < plain, "{sent} bytes of {plain}");
    name_zone(&cluster, others[0], "dc1").await;
    write_until(&cluster, leader, false).await;
}
