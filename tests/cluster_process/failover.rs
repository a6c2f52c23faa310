//! Tests of the append traffic of a new leader.

use crate::cluster_process::catch_up::put;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, http, without_elections};

const VALUE_BYTES: usize = 256 * 1024;

/// Enough values for the log to be several times larger than one append request can carry.
const VALUES: usize = 48;

async fn append_bytes_sent(node: &Member) -> usize {
    let text = http().get(node.url("/metrics")).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    let counters = text.lines().filter(|line| line.starts_with("quorate_peer_sent_bytes_total{"));
    let appends = counters.filter(|line| line.contains(r#"channel="append""#));
    appends.map(|line| line.rsplit_once(' ').unwrap().1.parse::<usize>().unwrap()).sum()
}

/// At the second failover, most log entries are from the first leader's term, not from the previous leader's.
async fn fail_over_twice_with_a_long_log() -> Result<(), String> {
    let mut cluster = Cluster::start(&Settings::flags(&["--rtt", "50ms"])).await;
    let mut leader = cluster.leader().await;
    for number in 0..VALUES {
        put(&cluster.nodes[leader], &format!("value/{number}"), vec![7; VALUE_BYTES]).await;
    }
    for _ in 0..2 {
        let (term, old) = (cluster.converged().await.term, cluster.leader().await);
        let before = futures::future::join_all(cluster.nodes.iter().map(append_bytes_sent)).await;
        cluster.nodes[old].kill();
        leader = cluster.leader().await;
        put(&cluster.nodes[leader], "after", vec![7]).await;
        let sent = append_bytes_sent(&cluster.nodes[leader]).await - before[leader];
        let new_term = cluster.nodes[leader].status().await.unwrap().term;
        if new_term != term + 1 {
            return Err(format!("more than one election, from term {term} to {new_term}"));
        }
        assert!((1..VALUE_BYTES).contains(&sent), "the new leader sent {sent} bytes of appends");
        cluster.nodes[old].start();
        cluster.ready().await;
    }
    Ok(())
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_new_distant_leader_sends_no_old_entries_to_a_voter_that_has_them() {
    without_elections(None, fail_over_twice_with_a_long_log).await;
}
