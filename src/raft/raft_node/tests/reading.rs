//! Tests of read barriers: linearizability, the number of rounds, and errors.

use super::*;
use crate::raft::peer::messages::{Request, Response};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_reads_are_batched_into_few_read_index_requests() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.network.delay(&address(follower), &address(leader), Duration::from_millis(20));
    let node = cluster.node(follower);
    let before = cluster.gate(leader).calls(Channel::Heartbeat);
    // No round ends before all readers are queued, however slow this machine is.
    let readers = (0..1_000).map(|_| node.read_barrier(soon(20_000)));
    for result in at_once(&[cluster.gate(leader)], Channel::Heartbeat, readers).await {
        result.unwrap();
    }
    let rounds = cluster.gate(leader).calls(Channel::Heartbeat) - before;
    assert!(rounds <= 6, "1000 readers took {rounds} rounds");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_confirms_a_read_with_one_follower_and_does_not_depend_on_it() {
    const READS: u64 = 20;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.write(leader, "first").await;
    let followers: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != leader).collect();
    let calls = || followers.iter().map(|id| cluster.gate(*id).calls(Channel::Heartbeat)).sum::<u64>();
    let deadline = soon(60_000);
    for hanging in &followers {
        // Regular heartbeats add calls, and so does the fallback after a slow response.
        loop {
            let before = calls();
            for _ in 0..READS {
                cluster.barrier(leader).await;
            }
            if calls() - before == READS {
                break;
            }
            assert!(clock::now() < deadline, "{READS} reads took {} calls", calls() - before);
        }
        cluster.gate(*hanging).hold(Channel::Heartbeat);
        cluster.node(leader).read_barrier(soon(20_000)).await.unwrap();
        cluster.release_all();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_does_not_use_a_read_index_requested_before_it_began() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    // Responses and entries to this follower are delayed. The other two members form a quorum.
    cluster.network.delay(&address(leader), &address(follower), Duration::from_millis(200));
    for round in 0..5 {
        let asked = cluster.gate(leader).calls(Channel::Heartbeat);
        let early = tokio::spawn({
            let node = cluster.node(follower);
            async move { node.read_barrier(soon(20_000)).await }
        });
        until("the early reader's round is on its way", || cluster.gate(leader).calls(Channel::Heartbeat) > asked)
            .await;
        let name = format!("k{round}");
        cluster.write(leader, &name).await;
        cluster.barrier(follower).await;
        assert!(cluster.value(follower, &name).is_some(), "acknowledged before the read began");
        early.await.unwrap().unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_serves_linearizable_reads_after_a_leader_change() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    cluster.write(old, "before").await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    cluster.isolate(old);
    for id in &others {
        cluster.barrier(*id).await;
        assert!(cluster.value(*id, "before").is_some());
    }
    let leader = cluster.leader_among(&others).await;
    cluster.write(leader, "after").await;
    let cut_off = cluster.node(old).read_barrier(soon(1_500)).await;
    assert!(matches!(cut_off, Err(BarrierError::NoQuorum | BarrierError::NoLeader)), "{cut_off:?}");
    cluster.network.heal_all();
    cluster.barrier(old).await;
    assert!(cluster.value(old, "after").is_some());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_read_barrier_distinguishes_lag_no_quorum_and_no_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    // Without the first entry, the follower would not know the leader's address.
    cluster.barrier(follower).await;

    cluster.gate(follower).hold(Channel::Append);
    cluster.write(leader, "not-there-yet").await;
    let lagging = cluster.node(follower).read_barrier(soon(2_000)).await;
    assert_eq!(lagging, Err(BarrierError::Lagging));
    cluster.gate(follower).release();
    cluster.barrier(follower).await;

    cluster.isolate(leader);
    let started = clock::now();
    let no_quorum = cluster.node(leader).read_barrier(soon(500)).await;
    assert_eq!(no_quorum, Err(BarrierError::NoQuorum));
    assert!(started.elapsed() < cluster.timers.election_max, "within its deadline, not that of the lease");
    cluster.network.heal_all();
    cluster.leader().await;

    let cut_off = isolated_follower(&cluster).await;
    let no_leader = cluster.node(cut_off).read_barrier(soon(2_000)).await;
    assert_eq!(no_leader, Err(BarrierError::NoLeader));
    cluster.network.heal_all();
    cluster.barrier(cut_off).await;
    cluster.stop_all().await;
}

/// Isolates a follower. On a busy machine it may just have been elected; then another member is tried.
async fn isolated_follower(cluster: &Cluster) -> u64 {
    loop {
        let follower = cluster.follower().await;
        cluster.isolate(follower);
        // Lets calls that were in flight at the cut complete.
        tokio::time::sleep(cluster.timers.heartbeat).await;
        if cluster.node(follower).leader() != Leader::Me {
            return follower;
        }
        cluster.network.heal_all();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staleness_is_measured_from_when_the_request_was_sent() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let node = cluster.node(follower);
    let asked = clock::now();
    node.read_barrier(soon(20_000)).await.unwrap();
    assert!(node.staleness().unwrap() <= asked.elapsed(), "older than the request");
    // The request is fast and the response slow. Measured from the response, the data would seem fresh.
    let back = Duration::from_millis(300);
    cluster.network.delay(&address(leader), &address(follower), back);
    until("the last proof from before is old", || node.staleness().unwrap() > Duration::from_millis(150)).await;
    for _ in 0..5 {
        node.read_barrier(soon(20_000)).await.unwrap();
        let staleness = node.staleness().unwrap();
        assert!(staleness >= back, "proven to be {staleness:?} old, but the request was sent {back:?} before");
    }
    cluster.isolate(follower);
    let last = node.staleness().unwrap();
    until("nothing new is proven", || node.staleness().unwrap() > last + Duration::from_millis(700)).await;
    cluster.stop_all().await;
}

/// With early commit, a leader may return a read index whose entry is in no other log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_waits_for_an_entry_that_never_comes_asks_the_next_leader() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    cluster.write(old, "before").await;
    let raise = Command { principal: Principal::System, operation: Operation::Raise(Level::NEWEST), ..put("k", "") };
    cluster.node(old).submit(raise, soon(20_000)).await.unwrap().unwrap();
    cluster.barrier(others[0]).await;
    cluster.members.keys().for_each(|id| cluster.fix_rtt(*id, Duration::from_secs(1)));
    for other in &others {
        cluster.gate(*other).lose(Channel::Append);
    }
    let node = cluster.node(old);
    let committed = node.applied().borrow().position.map(|position| position.index.get());
    tokio::select! {
        biased;
        written = node.submit(put("lost", "v"), soon(20_000)) => panic!("{written:?}"),
        () = until("it is in one log only", || node.status().last_log_index() > committed) => {}
    }
    let follower = cluster.node(others[0]);
    let is_announced = async {
        let source = &node.0.server.read_index;
        while source.leadership_status().await.unwrap().0.committed.map(|entry| entry.index) == committed {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        written = follower.submit(put("lost", "v"), soon(20_000)) => panic!("{written:?}"),
        () = is_announced => {}
    }
    let read = tokio::spawn({
        let node = cluster.node(others[0]);
        async move { node.read_barrier(soon(20_000)).await }
    });
    let peers = cluster.peers(others[0]);
    let to = NodeId::new(old);
    let at = member(old);
    for _ in 0..5 {
        let request = Request::ReadIndex { timeout_ms: 20_000 };
        let answer = peers.call(to, &at, Channel::Heartbeat, &request, TIMEOUT).await.unwrap();
        let Response::ReadIndex(Ok(index)) = answer else { panic!("{answer:?}") };
        assert_eq!(Some(index.get()), committed.map(|committed| committed + 2));
    }
    let term = |id: u64| cluster.node(id).0.node.leadership.term();
    let old_term = term(old);
    cluster.isolate(old);
    // An append may be in flight at the cut. Only a later term rejects it.
    until("the others are in a later term", || others.iter().all(|id| term(*id) > old_term)).await;
    cluster.release_all();
    read.await.unwrap().unwrap();
    assert!(cluster.value(others[0], "before").is_some() && cluster.value(others[0], "lost").is_none());
    cluster.stop_all().await;
}
