//! Planned restarts: a leader transfers leadership on SIGTERM, and clients of the other nodes see no failure.

use quorate::wire::LeaderReply;

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::process::{Cluster, PATIENCE, Settings, http, without_elections};

/// The clients do not retry: each write must succeed at the first attempt.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn shutting_down_the_leader_fails_no_write_at_the_other_members() {
    without_elections(None, shut_down_leaders).await;
}

async fn shut_down_leaders() -> Result<(), String> {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut all = Outcomes::default();
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].status().await.unwrap().term;
        let (mut theirs, others): (Vec<_>, Vec<_>) =
            cluster.endpoints().into_iter().enumerate().partition(|(at, _)| *at == leader);
        let urls: Vec<String> = others.into_iter().map(|(_, url)| url).collect();
        let mut load = Load::start(&urls, WRITERS);
        // Clients of the stopping node may be rejected, and then move to another node.
        theirs.extend(urls.iter().cloned().map(|url| (0, url)));
        let leader_load = Load::start(&theirs.into_iter().map(|(_, url)| url).collect::<Vec<_>>(), 2);
        load.await_scaled_writes(300).await;
        let status = cluster.nodes[leader].terminate().await;
        assert_eq!(status.code(), Some(0), "{}", cluster.nodes[leader].logs());
        assert!(cluster.nodes[leader].logs().contains("leadership transferred"));
        load.await_scaled_writes(300).await;
        let outcomes = load.stop().await;
        // The transfer is one election. A further election may fail writes, so it voids this attempt.
        let next = cluster.leader().await;
        let elections = cluster.nodes[next].status().await.unwrap().term - term;
        if elections > 1 {
            return Err(format!("{elections} elections in one transfer"));
        }
        assert!(outcomes.refused.is_empty(), "refused at the others: {:?}", outcomes.refused);
        assert!(outcomes.unknown.is_empty(), "unknown at the others: {:?}", outcomes.unknown);
        all.merge(outcomes);
        all.merge(leader_load.stop().await);
        cluster.nodes[leader].start();
        cluster.nodes[leader].ready().await;
    }
    cluster.converged().await;
    all.check(&cluster).await;
    Ok(())
}

#[apply(concurrent_test!)]
async fn the_leadership_moves_on_request_under_load_and_no_write_fails() {
    without_elections(None, transfer_leadership_repeatedly).await;
}

async fn transfer_leadership_repeatedly() -> Result<(), String> {
    let cluster = Cluster::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    for round in 0..4 {
        load.await_scaled_writes(150).await;
        let leader = cluster.leader().await;
        let (target, asked) = ((leader + 1) % 3, round % 3);
        let id = cluster.nodes[target].status().await.unwrap().id;
        let answer = http()
            .post(cluster.nodes[asked].url("/v1/cluster/leader"))
            .body(format!("{{\"to\":{id}}}"))
            .timeout(PATIENCE)
            .send()
            .await
            .unwrap();
        let (code, text) = (answer.status().as_u16(), answer.text().await.unwrap());
        assert_eq!(code, 200, "{text}");
        let reply: LeaderReply = serde_json::from_str(&text).unwrap();
        let elections = reply.term - term;
        if elections > round as u64 + 1 {
            return Err(format!("{elections} elections in {} moves", round + 1));
        }
        assert_eq!((reply.leader.id, reply.moved), (id, true), "{text}");
        let leader = cluster.leader().await;
        let elections = cluster.nodes[leader].status().await.unwrap().term - reply.term;
        if elections > 0 {
            return Err(format!("{elections} elections right after a transfer"));
        }
        assert_eq!(leader, target);
    }
    load.await_scaled_writes(150).await;
    let outcomes = load.stop().await;
    let elections = cluster.converged().await.term - term;
    if elections > 4 {
        return Err(format!("{elections} elections in 4 moves"));
    }
    assert!(
        outcomes.refused.is_empty() && outcomes.unknown.is_empty(),
        "{:?} {:?}",
        outcomes.refused,
        outcomes.unknown
    );
    outcomes.check(&cluster).await;
    Ok(())
}
