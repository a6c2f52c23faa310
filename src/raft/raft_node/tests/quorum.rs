//! Tests that a leader without a quorum steps down and rejects requests, in full and one-way partitions.

use super::*;
use crate::raft::store::state_store::StateStore;

/// How a leader is cut off.
#[derive(Debug, Clone, Copy)]
enum Cut {
    Both,
    /// The leader's requests arrive, but the responses do not.
    Responses,
    /// The leader's requests do not arrive.
    Requests,
}

impl Cluster {
    fn cut_off(&self, id: u64, cut: Cut) {
        for other in self.members.keys().filter(|other| **other != id) {
            match cut {
                Cut::Both => self.isolate(id),
                Cut::Responses => self.network.cut(&address(*other), &address(id)),
                Cut::Requests => self.network.cut(&address(id), &address(*other)),
            }
        }
    }
}

/// The request timeout, which callers would wait out if the leader did not notice the lost quorum.
const LONG_MS: u64 = 25_000;

/// Far below the request timeout, but long enough for a lease to expire on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_loses_its_quorum_stops_serving_when_its_lease_ends() {
    for cut in [Cut::Both, Cut::Responses, Cut::Requests] {
        let cluster = Cluster::start_quick(3).await;
        let silence = cluster.timers.leader_silence();
        let old = cluster.leader().await;
        let node = cluster.node(old);
        cluster.write(old, "before").await;
        cluster.barrier(old).await;
        cluster.cut_off(old, cut);
        let since = clock::now();

        // A read that starts while the lease still holds.
        let early = node.read_barrier(soon(LONG_MS)).await;
        assert!(
            matches!(early, Err(BarrierError::NoQuorum | BarrierError::NoLeader)) || early.is_ok(),
            "{cut:?} {early:?}"
        );
        until("the leader steps down", || !node.leads() && node.leader_heard(silence) != Leader::Me).await;
        let noticed = since.elapsed();
        assert!(noticed < AT_ONCE, "{cut:?}: it noticed after {noticed:?}");

        // Unless the old leader hears from its successor, it rejects all requests at once.
        if !matches!(cut, Cut::Requests) {
            let asked = clock::now();
            let write = node.submit(put("late", "v"), soon(LONG_MS)).await;
            assert!(matches!(write, Err(ProposeError::NoQuorum)), "{cut:?} {write:?}");
            assert_eq!(node.read_barrier(soon(LONG_MS)).await, Err(BarrierError::NoQuorum), "{cut:?}");
            assert!(asked.elapsed() < AT_ONCE, "{cut:?}: refused after {:?}", asked.elapsed());
            assert_eq!(node.leader_heard(silence), Leader::None, "{cut:?}");
        }

        let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
        let leader = cluster.leader_among(&others).await;
        cluster.write(leader, "after").await;
        cluster.network.heal_all();
        cluster.write(old, "healed").await;
        assert_eq!(cluster.value(leader, "late"), None, "{cut:?}: a rejected write is not applied");
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_queued_after_uncommitted_entries_are_rejected_when_the_quorum_is_lost() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // This commits the leader's blank entry, so the only uncommitted entry below is the test's write.
    cluster.write(leader, "before").await;
    // A write that is appended before the leader notices the partition has an unknown outcome, so its caller keeps
    // waiting. Heartbeats continue until it is appended.
    for other in cluster.members.keys().filter(|id| **id != leader) {
        cluster.gate(*other).lose(Channel::Append);
    }
    let in_log = tokio::spawn({
        let node = node.clone();
        async move { node.submit(put("in-log", "v"), soon(AT_ONCE.as_millis() as u64)).await }
    });
    cluster.wait_for_unapplied_entry(leader).await;
    cluster.isolate(leader);
    assert!(matches!(node.submit(put("behind", "v"), soon(LONG_MS)).await, Err(ProposeError::NoQuorum)));
    assert!(!in_log.is_finished(), "the queued write fails before the appended one does");
    assert!(matches!(in_log.await.unwrap(), Err(ProposeError::Unknown(_))));
    cluster.network.heal_all();
    cluster.release_all();
    cluster.write_after_outage(leader, "after").await;
    assert_eq!(cluster.value(leader, "behind"), None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_quorum_comes_back_serves_again() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != leader).collect();
    // All members are isolated, so no other leader can be elected.
    for id in cluster.members.keys() {
        cluster.isolate(*id);
    }
    until("the leader steps down", || !node.leads()).await;
    cluster.network.heal_all();
    for id in others.iter().chain([&leader]) {
        cluster.write_after_outage(*id, &format!("after-{id}")).await;
        cluster.barrier(*id).await;
    }
    until("a member leads with a quorum", || cluster.members.values().any(|member| member.node.leads())).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_voter_never_loses_its_quorum() {
    let cluster = Cluster::start_quick(1).await;
    let node = cluster.node(1);
    cluster.write(1, "before").await;
    // Stay idle for longer than a lease. A single voter needs no acknowledgements.
    tokio::time::sleep(cluster.timers.election_max * 2).await;
    assert!(node.leads());
    cluster.write(1, "after").await;
    cluster.stop_all().await;
}

/// If the panic were not fatal, the process would keep running as neither leader nor follower.
#[tokio::test]
async fn a_panic_in_raft_is_fatal() {
    if crate::test_support::files::ran_in_child_process() {
        return;
    }
    let cluster = Cluster::start(1).await;
    let node = cluster.node(cluster.leader().await);
    node.0.node.raft.external_request(|_state| panic!("as a broken assertion would")).await.unwrap();
    let reason = tokio::time::timeout(TIMEOUT, node.fatal().raised()).await.unwrap();
    assert_eq!(reason, "the task 'raft' panicked; see the message above");
}

/// A cheap entry is applied in a task of openraft, which nothing awaits.
#[tokio::test]
async fn a_panic_in_apply_is_fatal() {
    use openraft::storage::RaftStateMachine as _;

    use crate::raft::types::{Entry, LogId, Payload};

    if crate::test_support::files::ran_in_child_process() {
        return;
    }
    let cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    cluster.write(1, "before").await;
    let last = LogId::from(node.applied().borrow().position.unwrap());
    // The state is now one entry ahead of the log, so the next entry fails an assertion.
    let extra = Entry { log_id: LogId { index: last.index + 1, ..last }, payload: Payload::Blank };
    let applied = node.0.node.raft.with_state_machine(move |store: &mut StateStore| {
        Box::pin(async move {
            // Otherwise the store would look for the entry in the log.
            let deferred = store.deferred.take();
            let result = store.apply(futures::stream::iter([Ok((extra, None))])).await;
            store.deferred = deferred;
            result
        })
    });
    applied.await.unwrap().unwrap();
    assert!(node.submit(put("after", "value"), soon(1_000)).await.is_err());
    let reason = tokio::time::timeout(TIMEOUT, node.fatal().raised()).await.unwrap();
    assert_eq!(reason, "the task 'raft' panicked; see the message above");
}

#[tokio::test]
async fn raft_stopping_before_its_node_is_fatal() {
    let cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    node.0.node.raft.shutdown().await.unwrap();
    let reason = tokio::time::timeout(TIMEOUT, node.fatal().raised()).await.unwrap();
    assert!(reason.starts_with("Raft stopped"), "{reason}");
    cluster.stop_all().await;
}

fn files_of(dir: &std::path::Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let read = |file: std::io::Result<std::fs::DirEntry>| {
        let path = file.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        (path, bytes)
    };
    std::fs::read_dir(dir).unwrap().map(read).collect()
}

/// The member's disk loses fsynced entries together with the end mark. The leader keeps running, and resends them.
#[tokio::test]
async fn a_member_that_lost_acknowledged_entries_catches_up_and_is_reported() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let log = cluster.config(follower).data_dir.join("log");
    cluster.write(leader, "before").await;
    cluster.stop(follower).await;
    let earlier = files_of(&log);
    cluster.open(follower).await;
    for number in 0..10 {
        cluster.write(leader, &format!("acknowledged-{number}")).await;
    }
    let last = cluster.node(leader).status().last_log_index();
    until("the follower has all entries", || cluster.node(follower).status().last_log_index() == last).await;
    cluster.write(leader, "heard").await;
    cluster.stop(follower).await;
    earlier.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    cluster.open(follower).await;
    cluster.write(leader, "after").await;
    cluster.barrier(follower).await;
    assert!(cluster.value(follower, "acknowledged-9").is_some() && cluster.value(follower, "after").is_some());
    let hash = |id: u64| cluster.node(id).reader().applied().hash;
    until("the state hashes match", || hash(follower) == hash(leader)).await;
    assert_eq!(cluster.node(leader).fatal().reason(), None, "the leader keeps running");
    let lost = cluster.node(leader).lost_entries();
    let reported: Vec<_> = lost.iter().map(|one| (one.id.get(), one.missing <= one.acknowledged)).collect();
    assert_eq!(reported, [(follower, true)], "{lost:?}");
    cluster.stop_all().await;
}
