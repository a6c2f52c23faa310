//! Background tasks that remove quarantined data once it is no longer needed.

use std::path::Path;

use super::quarantine;
use crate::host;
use crate::host::tasks::{Task, Tasks};
use crate::raft::RaftNode;
use crate::types::DesiredRole;

/// Frees the disk space of quarantined state. Runs at every start, because a crash may have interrupted it. Nothing
/// waits for it, because the state may be large.
pub(in crate::node) fn remove_quarantined_state(tasks: &Tasks, dir: &Path) {
    tasks.spawn(Task::restarting("quarantine cleanup", dir.to_owned(), |dir| async move {
        if let Ok(Err(error)) = host::blocking(move || quarantine::remove_states(&dir)).await {
            tracing::warn!(%error, "can't remove quarantined state");
        }
    }));
}

/// Removes all quarantine folders but the newest, once this node is a full member again.
pub(in crate::node) fn prune_quarantine(tasks: &Tasks, dir: &Path, raft: &RaftNode) {
    if !quarantine::folders(dir).is_ok_and(|folders| !folders.is_empty()) {
        return;
    }
    tracing::warn!(dir = %dir.display(), "corrupt data is quarantined in damaged-*; check the disk, then remove it");
    let inputs = (raft.clone(), dir.to_owned(), tasks.stopping().clone());
    tasks.spawn(Task::restarting("quarantine pruning", inputs, |(raft, dir, stopping)| async move {
        let mut changes = raft.changes();
        let is_member =
            || raft.committed_roster().members.get(&raft.id()).is_some_and(|me| me.wish == DesiredRole::Stay);
        while !is_member() {
            if stopping.run_until_cancelled(changes.changed()).await.is_none() {
                return;
            }
        }
        if let Ok(Err(error)) = host::blocking(move || quarantine::remove_all_but_newest(&dir)).await {
            tracing::warn!(%error, "can't remove older quarantined data");
        }
    }));
}
