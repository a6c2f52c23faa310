//! Planned restarts: a leader that is told to end hands over, and nobody notices at the other nodes.

use quorate::api::model::LeaderReply;

use crate::crashes::WRITERS;
use crate::load::{Load, Told};
use crate::process::{Cluster, PATIENCE, Settings, http, without_elections};

/// Nobody tries again here: each write has one answer, and it must be that it was done.
#[apply(concurrent_test!)]
async fn a_leader_that_is_told_to_end_costs_no_failed_write_at_the_others() {
    without_elections(None, leaders_are_told_to_end).await;
}

async fn leaders_are_told_to_end() -> Result<(), String> {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut all = Told::default();
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].status().await.unwrap().term;
        let (mut theirs, others): (Vec<_>, Vec<_>) =
            cluster.endpoints().into_iter().enumerate().partition(|(at, _)| *at == leader);
        let urls: Vec<String> = others.into_iter().map(|(_, url)| url).collect();
        let mut load = Load::start(&urls, WRITERS);
        // Those of the node that goes may be told to turn elsewhere, and are.
        theirs.extend(urls.iter().cloned().map(|url| (0, url)));
        let homeless = Load::start(&theirs.into_iter().map(|(_, url)| url).collect::<Vec<_>>(), 2);
        load.acknowledged(300).await;
        let status = cluster.nodes[leader].terminate().await;
        assert_eq!(status.code(), Some(0), "{}", cluster.nodes[leader].said());
        assert!(cluster.nodes[leader].said().contains("leadership transferred"));
        load.acknowledged(300).await;
        let told = load.stop().await;
        // The hand-over is one election; what comes of another one is not asked here.
        let next = cluster.leader().await;
        let elections = cluster.nodes[next].status().await.unwrap().term - term;
        if elections > 1 {
            return Err(format!("{elections} elections in one hand-over"));
        }
        assert!(told.refused.is_empty(), "refused at the others: {:?}", told.refused);
        assert!(told.unknown.is_empty(), "unknown at the others: {:?}", told.unknown);
        all.merge(told);
        all.merge(homeless.stop().await);
        cluster.nodes[leader].start();
        cluster.nodes[leader].ready().await;
    }
    cluster.converged().await;
    all.check(&cluster).await;
    Ok(())
}

#[apply(concurrent_test!)]
async fn the_leadership_moves_on_request_under_load_and_no_write_fails() {
    without_elections(None, leaderships_move).await;
}

async fn leaderships_move() -> Result<(), String> {
    let cluster = Cluster::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    for round in 0..4 {
        load.acknowledged(150).await;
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
            return Err(format!("{elections} elections right behind a move"));
        }
        assert_eq!(leader, target);
    }
    load.acknowledged(150).await;
    let told = load.stop().await;
    let elections = cluster.converged().await.term - term;
    if elections > 4 {
        return Err(format!("{elections} elections in 4 moves"));
    }
    assert!(told.refused.is_empty() && told.unknown.is_empty(), "{:?} {:?}", told.refused, told.unknown);
    told.check(&cluster).await;
    Ok(())
}
