//! Keeps what this node knows about authentication current.
//!
//! After a start the node catches up with the leader before it believes that authentication is disabled. While authentication is
//! enabled it catches up regularly, so that the age of its permissions is known.

use std::time::Duration;

use super::Node;
use crate::clock;
use crate::host;
use crate::raft::{BarrierError, RaftNode};

/// How often the permissions are confirmed with the leader while authentication is enabled.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Pause after a failed attempt to catch up at the start.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether the node is a member and has applied the log up to the entry that says so.
fn has_joined(raft: &RaftNode) -> bool {
    let roster = raft.committed_roster();
    roster.members.contains_key(&raft.id()) && raft.applied().borrow().position >= roster.position
}

impl Node {
    /// Confirms the authentication status after the start, then keeps the permissions current until the node stops.
    pub(super) fn keep_auth_current(&self, raft: &RaftNode) {
        let (node, raft, stopping) = (self.clone(), raft.clone(), self.0.stopping.clone());
        let work = async move {
            let patience = node.0.timers.leader_silence();
            loop {
                match raft.read_barrier(clock::now() + patience).await {
                    Ok(()) => break,
                    // Stale reads must work without a quorum, so the node's own log decides then.
                    Err(BarrierError::NoLeader | BarrierError::NoQuorum) if has_joined(&raft) => break,
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                }
            }
            node.0.auth_confirmed.send_replace(true);
            let mut users = raft.users().clone();
            while users.wait_for(crate::state::Users::are_asked).await.is_ok() {
                if raft.staleness().is_none_or(|age| age >= REFRESH_INTERVAL / 2) {
                    // A failure shows as a growing age.
                    let _ = raft.read_barrier(clock::now() + patience).await;
                }
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        };
        host::spawn(&self.0.background, async move { stopping.run_until_cancelled(work).await });
    }
}
