//! Quotas that are declared during leader changes: existing keys are counted once, and all nodes agree on the usage.

use quorate::internals::state::Quota;

use super::*;

/// Each round declares a quota during a leadership transfer.
const ROUNDS: usize = 6;

/// Keys that are counted in each round.
const KEYS: usize = 100;

#[apply(concurrent_test!)]
async fn quotas_are_counted_exactly_while_the_leadership_moves_and_writes_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["n1", "n2", "n3"];
    let (sockets, first) = listeners(&names).await;
    let nodes = start_all(names.map(|name| config(dir.path(), name, &first)).into(), sockets).await;
    let ids: Vec<_> = nodes.iter().map(|node| node.node.status().id).collect();
    for number in 0..KEYS {
        put(&nodes[number % 3].node, &format!("{}/{number}", number % ROUNDS), "before").await.unwrap();
    }
    for round in 0..ROUNDS {
        let (node, prefix) = (&nodes[round % 3].node, format!("{round}/"));
        let declared = async {
            let quota = node.set_quota(prefix.clone().into(), 10_000, false, Node::deadline_in(PATIENCE)).await;
            // The transfer may interrupt the request, which is idempotent.
            if matches!(quota, Err(WriteError::OutcomeUnknown(_) | WriteError::NoLeader | WriteError::NoQuorum)) {
                return node.set_quota(prefix.clone().into(), 10_000, false, Node::deadline_in(PATIENCE)).await;
            }
            quota
        };
        let moved = nodes[(round + 1) % 3].node.transfer_leadership(ids[round % 3], Node::deadline_in(PATIENCE));
        let key = format!("{round}/new");
        let written = put(&nodes[(round + 2) % 3].node, &key, "meanwhile");
        // The transfer may fail because of an election. The quota must be counted either way.
        let (quota, _, _) = tokio::join!(declared, moved, written);
        assert!(quota.unwrap().used_bytes.is_some(), "{prefix} was counted");
    }
    let mut reported = Vec::new();
    for node in &nodes {
        let quotas = node.node.quotas(Node::deadline_in(PATIENCE)).await.unwrap();
        reported.push(quotas.iter().collect::<Vec<Quota>>());
    }
    assert_eq!(reported[0].len(), ROUNDS);
    assert!(reported.iter().all(|others| *others == reported[0]), "{reported:?}");
    for Quota { prefix, used_bytes, .. } in reported.remove(0) {
        let stored = nodes[0].node.stored_bytes(prefix.clone(), Node::deadline_in(PATIENCE)).await.unwrap();
        assert_eq!(used_bytes, Some(stored), "{prefix:?}");
    }
    for node in nodes {
        node.stop().await;
    }
}
