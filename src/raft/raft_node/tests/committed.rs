//! Tests of reading committed entries and of retaining the log for the archive.

use super::*;
use crate::raft::raft_node::CommittedError;
use crate::replica::condition::Event;
use crate::state::{LogContent, LogEntry};
use crate::types::LogIndex;

/// Reads all applied entries, in batches of about `bytes_max` bytes.
async fn all(node: &RaftNode, mut after: Option<LogPosition>, bytes_max: u64) -> Vec<LogEntry> {
    let applied = node.applied().borrow().position.unwrap();
    let mut entries: Vec<LogEntry> = Vec::new();
    while after < Some(applied) {
        let piece = node.committed_entries(after, applied.index, bytes_max).await.unwrap();
        after = piece.last().map(|entry| entry.position);
        entries.extend(piece);
    }
    entries
}

#[tokio::test]
async fn committed_entries_are_the_same_on_every_node_in_pieces_of_any_size() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for number in 0..20 {
        cluster.write(leader, &format!("key-{number}")).await;
    }
    let of_leader = all(&cluster.node(leader), None, u64::MAX).await;
    let indexes: Vec<u64> = of_leader.iter().map(|entry| entry.position.index.get()).collect();
    assert_eq!(indexes, (0..indexes.len() as u64).collect::<Vec<_>>());
    assert!(of_leader.iter().any(|entry| matches!(entry.content, LogContent::Blank)));
    assert!(of_leader.iter().any(|entry| matches!(entry.content, LogContent::Membership(_))));
    for id in cluster.members.keys() {
        let node = cluster.node(*id);
        node.read_barrier(soon(20_000)).await.unwrap();
        let own = all(&node, None, 1).await;
        assert_eq!(&own[..of_leader.len()], &of_leader[..], "node {id}");
        let applied = *node.applied().borrow();
        assert_eq!((applied.revision, applied.hash), (node.reader().applied().revision, node.reader().applied().hash));
        // No entry after the applied index or after the requested index is returned.
        assert!(node.committed_entries(applied.position, LogIndex::new(u64::MAX - 1), 1).await.unwrap().is_empty());
        let two = node.committed_entries(None, LogIndex::new(1), u64::MAX).await.unwrap();
        assert_eq!(two, of_leader[..2]);
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn purged_entries_and_a_diverged_history_have_distinct_errors() {
    let cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    for number in 0..20 {
        cluster.write(1, &format!("key-{number}")).await;
    }
    let before = all(&node, None, u64::MAX).await;
    let file = node.snapshot(soon(20_000)).await.unwrap();
    until("raft knows the snapshot", || node.status().snapshot() >= file.meta().position).await;
    let at = before[10].position;
    node.0.node.raft.trigger().purge_log(at.index.get()).await.unwrap();
    until("the log is purged", || node.log_starts_after().is_some_and(|purged| purged >= at)).await;

    let end = LogIndex::new(u64::MAX - 1);
    for after in [None, Some(before[9].position)] {
        let gone = node.committed_entries(after, end, 1).await.unwrap_err();
        assert!(matches!(gone, CommittedError::Gone { purged } if purged == at), "{gone}");
    }
    assert_eq!(all(&node, Some(at), u64::MAX).await, before[11..]);
    for known in [at, before[15].position] {
        let other = LogPosition { term: known.term.next(), ..known };
        let diverged = node.committed_entries(Some(other), end, 1).await.unwrap_err();
        assert!(matches!(diverged, CommittedError::Diverged { found, .. } if found == known), "{diverged}");
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn the_log_is_kept_until_it_is_archived() {
    let cluster = Cluster::start_with(1, 64 * 1024).await;
    let node = cluster.node(1);
    node.retain_log_after(Some(LogIndex::new(2)));
    let due = 64 * 1024;
    // More than the log normally retains, but less than it may retain for the archive.
    while node.log_bytes() < 3 * due {
        node.submit(put("key", vec![1; 4_096]), soon(20_000)).await.unwrap().unwrap();
    }
    until("a snapshot is there", || node.status().snapshot().is_some()).await;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert!(node.log_starts_after().is_none_or(|purged| purged.index.get() <= 2));
    node.retain_log_after(node.applied().borrow().position.map(|position| position.index));
    until("the log is purged", || node.log_starts_after().is_some_and(|purged| purged.index.get() > 2)).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_node_without_its_state_keeps_the_log_for_the_backup_targets_that_it_can_not_see() {
    let cluster = Cluster::start(1).await;
    let node = cluster.node(cluster.leader().await);
    node.retain_log_after(Some(LogIndex::ZERO));
    let retained = [Event::LoadPostponed, Event::Loaded].map(|event| {
        node.integrity().step(event);
        node.retain_log_after(None);
        node.log().retained_after()
    });
    assert_eq!(retained, [Some(0), None]);
}
