//! Keeps this node's name and the other members' addresses in the data directory up to date with the membership.
//!
//! A new name is written to the identity file soon after it is committed. The next start must use that name, or fails
//! with an error that gives it. A node whose name follows its settings keeps that name instead.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::host;
use crate::node::datadir::last_members::LastMembers;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::raft::RaftNode;
use crate::types::ClusterId;

/// Follows the membership until `shutdown`.
pub(super) async fn follow_own_entry(
    cluster: ClusterId,
    raft: RaftNode,
    local: Arc<LocalIdentity>,
    follows_settings: bool,
    shutdown: CancellationToken,
) {
    let mut changes = raft.changes();
    let mut saved = LastMembers::read(local.directory().path());
    loop {
        let roster = raft.roster();
        // A node that joins as an unstarted member replays the placeholder name before its own.
        let own = roster.members.get(&raft.id()).filter(|member| roster.committed && !member.is_unstarted());
        let name = own.map(|member| member.name.clone());
        if let Some(name) = name {
            let others = LastMembers::of(cluster, &roster, raft.id());
            let has_changed = saved.as_ref() != Some(&others);
            let keeping = local.clone();
            let now = others.clone();
            // Writes and fsyncs small files.
            let kept = host::blocking(move || {
                if !follows_settings {
                    save_name(&keeping, &name);
                }
                if has_changed && let Err(error) = now.write(keeping.directory().path()) {
                    tracing::warn!(%error, "can't save the addresses of the other members");
                }
            });
            if kept.await.is_err() {
                return;
            }
            saved = Some(others);
        }
        if shutdown.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }
}

fn save_name(local: &LocalIdentity, name: &str) {
    match local.rename(name) {
        Ok(true) => tracing::warn!(name, "this node was renamed; start it with --name {name} from now on"),
        Ok(false) => {}
        Err(error) => tracing::error!(%error, "this node was renamed, but its identity file can't be written"),
    }
}
