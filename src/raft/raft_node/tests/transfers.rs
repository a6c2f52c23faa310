//! Tests of leadership transfer: its target, its effect on writers, and its errors.

use super::*;
use crate::raft::LeaderTransferError;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leadership_moves_to_each_member_and_no_write_fails() {
    let cluster = Cluster::start(3).await;
    let (stop, stopped) = latest_value::channel(false);
    let writers: Vec<_> = [1, 2, 3, 1, 2, 3]
        .into_iter()
        .enumerate()
        .map(|(writer, id)| {
            let node = cluster.node(id);
            let stopped = stopped.clone();
            tokio::spawn(async move {
                let mut written = Vec::new();
                while !*stopped.borrow() {
                    let key = format!("w{writer}-{}", written.len());
                    node.submit(put(&key, "value"), soon(20_000)).await.unwrap().unwrap();
                    written.push(key);
                }
                written
            })
        })
        .collect();
    for _ in 0..2 {
        for to in [1, 2, 3] {
            let leader = cluster.leader().await;
            if leader == to {
                continue;
            }
            let term = cluster.node(leader).term();
            let moved = cluster.node(leader).transfer_leadership(NodeId::new(to), soon(20_000)).await;
            assert_eq!(moved, Ok(NodeId::new(to)));
            assert!(cluster.node(leader).term() > term);
            assert_eq!(cluster.leader().await, to);
        }
    }
    stop.send_replace(true);
    let written: Vec<String> = join_all(writers).await.into_iter().flat_map(Result::unwrap).collect();
    for id in [1, 2, 3] {
        cluster.barrier(id).await;
        let lost = written.iter().find(|key| cluster.value(id, key).is_none());
        assert_eq!(lost, None, "of {} acknowledged writes on member {id}", written.len());
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_whose_target_cannot_win_returns_the_elected_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.isolate(follower);
    let elected = cluster.node(leader).transfer_leadership(NodeId::new(follower), soon(20_000)).await.unwrap();
    assert_ne!(elected, NodeId::new(follower));
    cluster.write(elected.get(), "after").await;
    cluster.network.heal_all();
    cluster.barrier(follower).await;
    assert!(cluster.value(follower, "after").is_some());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_moves_the_leadership_and_one_transfer_at_a_time() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let third = *cluster.members.keys().find(|id| ![leader, follower].contains(id)).unwrap();
    let asked = cluster.node(follower).transfer_leadership(NodeId::new(third), soon(20_000)).await;
    assert_eq!(asked, Err(LeaderTransferError::NotLeader(Some(NodeId::new(leader)))));

    // Hold the notifications of the first transfer, so that it stays in progress.
    cluster.gate(follower).hold(Channel::Control);
    cluster.gate(third).hold(Channel::Control);
    let asked = cluster.gate(follower).calls(Channel::Control);
    let node = cluster.node(leader);
    let first = tokio::spawn({
        let node = node.clone();
        async move { node.transfer_leadership(NodeId::new(follower), soon(20_000)).await }
    });
    until("the first transfer has started", || cluster.gate(follower).calls(Channel::Control) > asked).await;
    assert_eq!(node.transfer_leadership(NodeId::new(third), soon(20_000)).await, Err(LeaderTransferError::Busy));
    cluster.gate(follower).release();
    cluster.gate(third).release();
    // Whichever member was elected, another transfer can start now.
    first.await.unwrap().unwrap();
    let leader = cluster.leader().await;
    let to = NodeId::new(if leader == third { follower } else { third });
    assert_eq!(cluster.node(leader).transfer_leadership(to, soon(20_000)).await, Ok(to));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_that_times_out_has_an_unknown_outcome() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.isolate(leader);
    let moved = cluster.node(leader).transfer_leadership(NodeId::new(follower), soon(300)).await;
    assert_eq!(moved, Err(LeaderTransferError::Unknown));
    cluster.network.heal_all();
    cluster.write_after_outage(leader, "after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failed_transfer_the_leader_resends_the_entries_that_a_candidate_needs() {
    let cluster = Cluster::start(2).await;
    let leader = cluster.leader().await;
    let follower = *cluster.members.keys().find(|id| **id != leader).unwrap();
    let node = cluster.node(leader);
    cluster.write(leader, "before").await;
    // Heartbeats continue until the write is appended. Without them, the leader would reject it after one lease.
    cluster.gate(follower).lose(Channel::Append);
    let in_log = tokio::spawn({
        let node = node.clone();
        async move { node.submit(put("in-log", "v"), soon(60_000)).await }
    });
    cluster.wait_for_unapplied_entry(leader).await;
    cluster.network.cut(&address(leader), &address(follower));
    let moved = node.transfer_leadership(NodeId::new(follower), soon(300)).await;
    assert_eq!(moved, Err(LeaderTransferError::Unknown));
    until("the leader has lost its quorum", || !node.leads()).await;
    cluster.network.heal_all();
    cluster.release_all();
    // In openraft, the old leader no longer accepts writes, and the follower's log is too short to win an election.
    cluster.write_after_outage(follower, "after").await;
    cluster.write(leader, "and-here").await;
    // The caller may get an unknown outcome, but the write was not lost.
    let outcome = in_log.await.unwrap();
    assert!(matches!(outcome, Ok(Ok(_)) | Err(ProposeError::Unknown(_))), "{outcome:?}");
    cluster.barrier(follower).await;
    assert!(cluster.value(follower, "in-log").is_some());
    cluster.stop_all().await;
}
