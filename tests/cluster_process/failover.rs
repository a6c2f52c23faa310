//! What a new leader has to send before it serves.

use crate::catch_up::put;
use crate::process::{Cluster, Member, PATIENCE, Settings, http, without_elections};

const VALUE_BYTES: usize = 256 * 1024;

/// The log then holds several times what one append can carry.
const VALUES: usize = 48;

async fn append_bytes_sent(node: &Member) -> usize {
    let text = http().get(node.url("/metrics")).timeout(PATIENCE).send().await.unwrap().text().await.unwrap();
    let counters = text.lines().filter(|line| line.starts_with("quorate_peer_sent_bytes_total{"));
    let appends = counters.filter(|line| line.contains(r#"channel="append""#));
    appends.map(|line| line.rsplit_once(' ').unwrap().1.parse::<usize>().unwrap()).sum()
}

async fn fail_over_with_a_long_log(flags: &[&str]) -> Result<(), String> {
    let mut cluster = Cluster::start(&Settings::flags(flags)).await;
    let old = cluster.leader().await;
    for number in 0..VALUES {
        put(&cluster.nodes[old], &format!("value/{number}"), vec![7; VALUE_BYTES]).await;
    }
    let term = cluster.converged().await.term;
    let before = futures::future::join_all(cluster.nodes.iter().map(append_bytes_sent)).await;
    cluster.nodes[old].kill();
    let new = cluster.leader().await;
    put(&cluster.nodes[new], "after", vec![7]).await;
    let sent = append_bytes_sent(&cluster.nodes[new]).await - before[new];
    let new_term = cluster.nodes[new].status().await.unwrap().term;
    if new_term != term + 1 {
        return Err(format!("more than one election, from term {term} to {new_term}"));
    }
    assert!((1..VALUE_BYTES).contains(&sent), "the new leader sent {sent} bytes of appends");
    Ok(())
}

#[apply(concurrent_test!)]
async fn a_new_leader_sends_no_old_entries_to_a_voter_that_has_them() {
    without_elections(None, || fail_over_with_a_long_log(&[])).await;
}

#[apply(concurrent_test!)]
async fn a_new_leader_sends_no_old_entries_with_pipelined_appends_either() {
    without_elections(None, || fail_over_with_a_long_log(&["--rtt", "50ms"])).await;
}
