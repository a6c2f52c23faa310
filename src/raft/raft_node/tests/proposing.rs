//! Tests of the proposer: batching, limits, deadlines, forwarding, quorum loss and leader changes.

use super::*;
use crate::raft::peer::messages::{ForwardRefusal, Request, Response};
use crate::raft::proposer::{OWN_FURTHER_MIN, OWN_ROUNDS_MAX};
use crate::state::Batch;
use crate::types::LogIndex;

fn is_unknown(result: &Result<Outcome, ProposeError>) -> bool {
    matches!(result, Err(ProposeError::Unknown(_)))
}

/// Entries with commands in the log of a member, whether they are committed or not.
async fn proposed_entries(node: &RaftNode) -> usize {
    let entries = node.0.node.log.read(LogIndex::ZERO, LogIndex::new(u64::MAX), u64::MAX).await.unwrap();
    entries.iter().filter(|entry| matches!(entry.payload, openraft::EntryPayload::Normal(_))).count()
}

/// Makes the leader append as many entries as may be in flight. The followers receive them only when their gates are
/// released. Heartbeats continue, because the leader would otherwise reject entries after one lease, which a slow
/// machine can exceed.
async fn fill_rounds(
    cluster: &Cluster,
    leader: u64,
    deadline: crate::clock::Instant,
) -> Vec<tokio::task::JoinHandle<Result<Outcome, ProposeError>>> {
    for other in cluster.members.keys().filter(|id| **id != leader) {
        cluster.gate(*other).hold(Channel::Append);
    }
    let node = cluster.node(leader);
    let before = proposed_entries(&node).await;
    let give_up = clock::now() + TIMEOUT;
    let mut proposed = Vec::new();
    for round in 1..=OWN_ROUNDS_MAX {
        // The first round starts at once. A further round needs a minimum number of commands.
        for at in 0..if round == 1 { 1 } else { OWN_FURTHER_MIN } {
            let node = node.clone();
            let name = format!("in-log-{round}-{at}");
            proposed.push(tokio::spawn(async move { node.submit(put(&name, "v"), deadline).await }));
        }
        while proposed_entries(&node).await < before + round {
            assert!(clock::now() < give_up, "round {round} is not in the log");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    proposed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_commands_are_batched_into_shared_log_entries() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != leader).collect();
    for other in &others {
        cluster.network.delay(&address(leader), &address(*other), Duration::from_millis(10));
    }
    let others: Vec<&CallGate> = others.iter().map(|id| cluster.gate(*id)).collect();
    for from in [leader, cluster.follower().await] {
        let before = cluster.node(leader).status().last_log_index().unwrap();
        let node = cluster.node(from);
        let names: Vec<String> = (0..500).map(|at| format!("{from}-{at}")).collect();
        let proposals = names.iter().map(|name| node.submit(put(name, "v"), soon(20_000)));
        // No round ends before all commands are queued, however slow this machine is.
        let outcomes = if from == leader {
            at_once(&others, Channel::Append, proposals).await
        } else {
            at_once(&[cluster.gate(leader)], Channel::Forward, proposals).await
        };
        let mut revisions: Vec<Revision> = Vec::new();
        for outcome in outcomes {
            let crate::state::Reply::Txn(reply) = outcome.unwrap().unwrap() else { panic!("no transaction") };
            revisions.push(reply.revision);
        }
        revisions.sort_unstable();
        revisions.dedup();
        assert_eq!(revisions.len(), 500, "each command has a revision of its own");
        let entries = cluster.node(leader).status().last_log_index().unwrap() - before;
        assert!(entries <= 20, "500 commands took {entries} entries");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_are_not_filled_beyond_their_limits_but_a_large_command_gets_its_own() {
    let cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    let sizes = std::iter::repeat_n(300 * 1024, 20).chain([3 * 1024 * 1024]);
    let commands = sizes.enumerate().map(|(at, size)| put(&format!("k{at}"), vec![7; size]));
    let many = (0..3_000).map(|at| put(&format!("small{at}"), "v"));
    for outcome in join_all(commands.chain(many).map(|command| node.submit(command, soon(20_000)))).await {
        outcome.unwrap().unwrap();
    }
    let last = node.status().last_log_index().unwrap();
    let entries = node.0.node.log.read(LogIndex::ZERO, LogIndex::new(last + 1), u64::MAX).await.unwrap();
    let mut largest = 0;
    let mut most = 0;
    for entry in entries {
        let openraft::EntryPayload::Normal(batch) = entry.payload else { continue };
        let commands = batch.commands().unwrap().len();
        most = most.max(commands);
        if commands > 1 {
            largest = largest.max(batch.len());
        }
    }
    assert!(most > 1 && most <= 1_024, "{most} commands in an entry");
    assert!(largest <= 1024 * 1024 + 64 * 1024, "{largest} bytes in an entry of several commands");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_rejected_for_lack_of_a_quorum_is_never_applied() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // Two entries are appended before the leader notices the partition. Later commands stay queued until their
    // deadline.
    let in_log = fill_rounds(&cluster, leader, soon(10_000)).await;
    cluster.isolate(leader);
    let waiting: Vec<_> = (0..20).map(|at| format!("waiting-{at}")).collect();
    let refused = join_all(waiting.iter().map(|name| node.submit(put(name, "v"), soon(700)))).await;
    assert!(in_log.iter().all(|proposal| !proposal.is_finished()), "queued commands fail before the appended ones do");
    for result in refused {
        assert!(matches!(result, Err(ProposeError::NoQuorum | ProposeError::NoLeader)), "{result:?}");
    }
    // Rounds whose callers have timed out do not block the next one. Raft rejects it, and it is retried until its
    // deadline.
    for result in join_all(in_log).await {
        assert!(is_unknown(&result.unwrap()));
    }
    let late = node.submit(put("late", "v"), soon(500)).await;
    assert!(matches!(late, Err(ProposeError::NoQuorum | ProposeError::NoLeader)), "{late:?}");

    cluster.network.heal_all();
    cluster.release_all();
    let leader = cluster.leader().await;
    for id in [1, 2, 3] {
        cluster.write(id, &format!("after-{id}")).await;
    }
    for name in waiting.iter().map(String::as_str).chain(["late"]) {
        assert_eq!(cluster.value(leader, name), None, "{name} was refused");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_reports_that_the_leader_did_not_propose_a_forwarded_write() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    // Replication to both followers is held, so the leader can't commit, but forwarded writes still reach it.
    let in_log = fill_rounds(&cluster, leader, soon(12_000)).await;
    // The leader gets seven eighths of this timeout. The rest is reserved for its response.
    let forwarded = cluster.node(follower).submit(put("forwarded", "v"), soon(5_000)).await;
    assert!(matches!(forwarded, Err(ProposeError::NoLeader | ProposeError::NoQuorum)), "{forwarded:?}");
    for result in join_all(in_log).await {
        assert!(is_unknown(&result.unwrap()));
    }
    cluster.release_all();
    cluster.write(follower, "after").await;
    assert_eq!(cluster.value(cluster.leader().await, "forwarded"), None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_compressed_between_zones_and_arrives_intact() {
    const BYTES: usize = 1024 * 1024;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let value = vec![b'='; BYTES];
    cluster.node(follower).submit(put("large", value.clone()), soon(20_000)).await.unwrap().unwrap();
    for id in cluster.members.keys() {
        cluster.barrier(*id).await;
        assert_eq!(cluster.value(*id, "large").as_deref(), Some(value.as_slice()));
        for channel in [Channel::Forward, Channel::Append] {
            let bytes = cluster.gate(*id).bytes(channel);
            assert!(bytes < BYTES as u64 / 10, "{bytes} bytes of {} came to {id}", channel.name());
        }
    }
    assert!(cluster.gate(leader).calls(Channel::Forward) > 0);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_command_is_not_forwarded_again() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let ids: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != leader).collect();
    let peers = cluster.peers(ids[0]);
    let before = cluster.gate(leader).calls(Channel::Forward);
    let request =
        Request::Forward { commands: Batch::new(&[put("looped", "v")]).as_bytes().clone(), timeout_ms: 10_000 };
    let to = NodeId::new(ids[1]);
    let answer = peers.call(to, &member(ids[1]), Channel::Forward, &request, TIMEOUT).await.unwrap();
    assert!(
        matches!(&answer, Response::Forward(Err(ForwardRefusal::NotLeader(Some(hint)))) if *hint == NodeId::new(leader)),
        "{answer:?}"
    );
    assert_eq!(cluster.gate(leader).calls(Channel::Forward), before);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_stuck_at_an_old_leader_does_not_block_later_writes() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.gate(old).hold(Channel::Forward);
    let stuck = tokio::spawn({
        let node = cluster.node(follower);
        async move { node.submit(put("stuck", "v"), soon(40_000)).await }
    });
    until("the round has arrived", || cluster.gate(old).calls(Channel::Forward) > 0).await;
    let queued = tokio::spawn({
        let node = cluster.node(follower);
        async move { node.submit(put("behind", "v"), soon(25_000)).await }
    });
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    cluster.isolate(old);
    cluster.leader_among(&others).await;
    queued.await.unwrap().unwrap().unwrap();

    // The old leader reconnects and responds that it is not the leader, so the stuck command is proposed again.
    cluster.network.heal_all();
    cluster.leader().await;
    cluster.gate(old).release();
    let stuck = stuck.await.unwrap();
    assert!(is_unknown(&stuck) || stuck.is_ok(), "{stuck:?}");
    cluster.write(follower, "after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_waits_for_a_former_leader_only_while_that_one_responds() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let new = old % 3 + 1;
    let learner = cluster.node(new % 3 + 1);
    // A leader refuses a membership change until it has committed an entry.
    cluster.write(old, "first").await;
    let Roster { position, members, .. } = cluster.node(old).roster();
    cluster
        .node(old)
        .change_members(position, members, [old, new].map(NodeId::new).into(), soon(20_000))
        .await
        .unwrap();
    cluster.gate(old).hold(Channel::Forward);
    let began = clock::now();
    let write = tokio::spawn({
        let learner = learner.clone();
        async move { learner.submit(put("stuck", "v"), soon(600_000)).await }
    });
    until("the write has arrived", || cluster.gate(old).calls(Channel::Forward) > 0).await;
    cluster.node(old).transfer_leadership(NodeId::new(new), soon(20_000)).await.unwrap();

    let contacts = &learner.0.node.peers.contacts;
    let is_overdue = || began.elapsed() > cluster.timers.election_max * 2;
    until("the former leader is probed", || is_overdue() && contacts.responds_to_probes(NodeId::new(old))).await;
    assert!(!write.is_finished());
    cluster.isolate(old);
    until("the write is abandoned", || write.is_finished()).await;
    assert!(is_unknown(&write.await.unwrap()));
    cluster.release_all();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_wait_for_the_next_leader() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    cluster.isolate(old);
    let writes = others.iter().map(|id| {
        let node = cluster.node(*id);
        async move { node.submit(put(&format!("from-{id}"), "v"), soon(20_000)).await }
    });
    for result in join_all(writes).await {
        result.unwrap().unwrap();
    }
    cluster.network.heal_all();
    cluster.write(old, "after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_queue_is_bounded_in_bytes() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // No follower receives entries. Heartbeats keep the quorum, so the leader does not reject writes for lack of one.
    for other in cluster.members.keys().filter(|id| **id != leader) {
        cluster.gate(*other).hold(Channel::Append);
    }
    let value = Bytes::from(vec![7; 4 * 1024 * 1024]);
    let results = join_all((0..40).map(|at| node.submit(put(&format!("k{at}"), value.clone()), soon(1_500)))).await;
    let overloaded = results.iter().filter(|result| matches!(result, Err(ProposeError::Overloaded))).count();
    assert!((20..=30).contains(&overloaded), "{overloaded} of 40 were refused at once");
    cluster.release_all();
    // Abandoned commands release their share of the limit once the proposer has dropped them.
    cluster.write(leader, "past-it").await;
    let small = Bytes::from(vec![7; 1024 * 1024]);
    for result in join_all((0..40).map(|at| node.submit(put(&format!("s{at}"), small.clone()), soon(60_000)))).await {
        // Replicating 40 MiB may briefly cost a starved leader its quorum, but the queue has capacity for them.
        assert!(matches!(result, Ok(Ok(_)) | Err(ProposeError::NoQuorum | ProposeError::NoLeader)), "{result:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_callers_do_not_break_the_proposer() {
    let cluster = Cluster::start(3).await;
    for id in [1, 2, 3] {
        let node = cluster.node(id);
        for round in 0..50 {
            let tasks: Vec<_> = (0..10)
                .map(|at| {
                    let node = node.clone();
                    let name = format!("{id}-{round}-{at}");
                    tokio::spawn(async move { node.submit(put(&name, "v"), soon(20_000)).await })
                })
                .collect();
            tokio::task::yield_now().await;
            tasks.iter().for_each(tokio::task::JoinHandle::abort);
        }
        cluster.write(id, "after").await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_response_is_an_unknown_outcome() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.gate(leader).hold(Channel::Forward);
    let lost = tokio::spawn({
        let node = cluster.node(follower);
        async move { node.submit(put("lost", "v"), soon(20_000)).await }
    });
    until("the command has arrived", || cluster.gate(leader).calls(Channel::Forward) > 0).await;
    cluster.network.drop_answers(&address(follower), &address(leader), 8);
    cluster.gate(leader).release();
    assert!(is_unknown(&lost.await.unwrap()));
    cluster.network.heal_all();
    cluster.write(follower, "after").await;
    cluster.barrier(leader).await;
    assert_eq!(cluster.value(leader, "lost").as_deref(), Some(&b"v"[..]), "the write was applied nevertheless");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_forwards_writes_while_its_own_rounds_are_stuck() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let stuck = fill_rounds(&cluster, old, soon(120_000)).await;
    cluster.isolate(old);
    cluster.release_all();
    // Hold the new leader's appends, which would end the old leader's stuck rounds.
    cluster.gate(old).hold(Channel::Append);
    let others: Vec<u64> = cluster.members.keys().copied().filter(|id| *id != old).collect();
    let vote = cluster.node(cluster.leader_among(&others).await).status().metrics.vote;
    // Raft learns of the successor before the peer RPC handler records the contact.
    let node = cluster.node(old);
    let entries = Vec::new();
    let heartbeat = openraft::raft::AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
    node.0.node.raft.append_entries(heartbeat).await.unwrap().unwrap();
    let outages = node.0.node.leadership.outages();
    until("it follows", || matches!(node.leader(), Leader::Other(..)) && !outages.borrow().lost_quorum).await;
    cluster.network.heal_all();
    cluster.write(old, "forwarded").await;
    assert!(stuck.iter().all(|round| !round.is_finished()));
    cluster.release_all();
    cluster.stop_all().await;
}
