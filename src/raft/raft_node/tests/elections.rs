//! Tests that a member cannot disrupt a healthy cluster with elections.

use openraft::raft::AppendEntriesRequest;

use super::*;
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::wire::AppendResponse;
use crate::raft::types::{Entry, LogId, Payload, Vote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_cut_off_comes_back_without_an_election() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let term = cluster.node(leader).status().term();
    cluster.isolate(follower);
    let others: Vec<&RaftNode> =
        cluster.members.iter().filter(|(id, _)| **id != follower).map(|(_, member)| &member.node).collect();
    // Long enough for several campaigns.
    let asked = clock::now();
    let mut round = 0;
    while asked.elapsed() < cluster.timers.election_max * 4 {
        round += 1;
        others[0].submit(put(&format!("k{round}"), "v"), soon(20_000)).await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.node(follower).status().term(), term, "a failed pre-vote does not raise the term");
    cluster.network.heal_all();
    cluster.barrier(follower).await;
    assert!(cluster.value(follower, &format!("k{round}")).is_some());
    assert_eq!(cluster.leader().await, leader);
    for id in cluster.members.keys() {
        assert_eq!(cluster.node(*id).status().term(), term, "member {id}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_a_leader_elects_one_through_pre_votes() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    let control = |id: &u64| cluster.gate(*id).calls(Channel::Control);
    let before: u64 = others.iter().map(control).sum();
    cluster.isolate(old);
    cluster.leader_among(&others).await;
    let asked = others.iter().map(control).sum::<u64>() - before;
    assert!(asked >= 2, "expected a pre-vote and a vote, but saw {asked} calls");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_can_send_but_not_receive_is_replaced() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    // The leader's heartbeats arrive, but the responses do not. It has no quorum, yet keeps the others from
    // campaigning.
    for other in &others {
        cluster.network.cut(&address(*other), &address(old));
    }
    until("the others have a leader that can commit", || {
        others.iter().any(|id| cluster.node(*id).leader() == Leader::Me)
    })
    .await;
    let leader = cluster.leader_among(&others).await;
    cluster.write(leader, "after").await;
    cluster.network.heal_all();
    cluster.write(old, "healed").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_is_notified_of_an_election_but_not_of_appends() {
    use futures::FutureExt as _;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.write(leader, "first").await;
    cluster.barrier(follower).await;
    let node = cluster.node(follower);
    let mut notices = 0;
    let mut changes = node.changes();
    for number in 0..20 {
        cluster.write(leader, &format!("k{number}")).await;
        cluster.barrier(follower).await;
        notices += changes.changed().now_or_never().map_or(0, |()| 1);
    }
    // The notice of the first election may be late.
    assert!(notices <= 1, "{notices}");
    cluster.isolate(leader);
    tokio::time::timeout(TIMEOUT, changes.changed()).await.unwrap();
    drop(node);
    cluster.stop_all().await;
}

/// The new leader has heard of that commit from a leader whose disk was rolled back, and which it then rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_ignores_a_commit_of_another_history_that_a_new_leader_repeats() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(3, "shared").await;
    cluster.barrier(3).await;
    cluster.isolate(3);
    cluster.stop(1).await;
    cluster.stop(2).await;
    cluster.network.heal_all();
    let follower = cluster.node(3);
    let peers = cluster.peers(1);
    let committed =
        async || follower.0.node.raft.with_raft_state(|state| state.local_committed().copied()).await.unwrap();
    let shared = committed().await.unwrap();
    let rejected = Vote::new_committed(follower.term().next(), NodeId::new(2)).leader_id;
    let vote = Vote::new_committed(rejected.term.next(), NodeId::new(1));
    let foreign = LogId { leader_id: rejected, index: shared.index + 5 };
    let first = LogId { leader_id: vote.leader_id, index: shared.index + 1 };
    for (commit, expected) in [(foreign, shared), (first, first)] {
        let entries = vec![Entry { log_id: first, payload: Payload::Blank }];
        let append = AppendEntriesRequest { vote, prev_log_id: Some(shared), entries, leader_commit: Some(commit) };
        let response = peers.call(NodeId::new(3), &member(3), Channel::Append, &Request::Append(append), TIMEOUT).await;
        assert!(matches!(response, Ok(Response::Append(AppendResponse::Success))), "{response:?}");
        assert_eq!(committed().await, Some(expected));
    }
    drop(follower);
    cluster.stop_all().await;
}
