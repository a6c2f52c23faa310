//! Keeps what this node's directory says of the group in step with it: what this node is called there, and where the others
//! are.
//!
//! Guarantees: a new name is in the identity file soon after it is committed; the next start must give it, and says so
//! otherwise. Leaves out: addresses of this node, which are given anew at each start.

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
    shutdown: CancellationToken,
) {
    let mut changes = raft.changes();
    let mut told = LastMembers::read(local.directory().path());
    loop {
        let roster = raft.roster();
        let name = roster.members.get(&raft.id()).filter(|_| roster.committed).map(|member| member.name.clone());
        if let Some(name) = name {
            let others = LastMembers::of(cluster, &roster, raft.id());
            let is_news = told.as_ref() != Some(&others);
            let (keeping, now) = (local.clone(), others.clone());
            // Small files are written and synced.
            let kept = host::blocking(move || {
                keep_name(&keeping, &name);
                if is_news && let Err(error) = now.write(keeping.directory().path()) {
                    tracing::warn!(%error, "where the other members are can't be noted");
                }
            });
            if kept.await.is_err() {
                return;
            }
            told = Some(others);
        }
        if shutdown.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }
}

fn keep_name(local: &LocalIdentity, name: &str) {
    match local.rename(name) {
        Ok(true) => tracing::warn!(name, "this node was renamed; start it with --name {name} from now on"),
        Ok(false) => {}
        Err(error) => tracing::error!(%error, "this node was renamed, but its identity file can't be written"),
    }
}
