//! The gate that keeps a node from serving below [`Level::LOWEST_SERVED`] (ADR 37).
//!
//! A new cluster, older data and a member that replays its log all begin below that level. `Context::raft` fails until
//! the raise is applied here, so no request reads the state, and the `Submitter` proposes nothing. Code behind the gate
//! needs no check of a level up to that one. `format_level` proposes the raise.

use std::sync::atomic::Ordering;

use crate::clock::Instant;
use crate::node::context::Context;
use crate::node::request::ReadError;
use crate::raft::RaftNode;
use crate::state::Level;

/// Whether the gate is open. It never closes again, because the level only rises.
pub(super) fn is_open(raft: &RaftNode) -> bool {
    raft.reader().applied().level >= Level::LOWEST_SERVED
}

/// Returns once the gate is open. Never returns if Raft stops first.
pub(in crate::node) async fn opened(raft: &RaftNode) {
    if raft.applied().wait_for(|_| is_open(raft)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl Context {
    /// Fails while the gate is closed. Cheap once it is open.
    pub(in crate::node) fn check_level(&self, raft: &RaftNode) -> Result<(), String> {
        if self.is_level_reached.load(Ordering::Acquire) {
            return Ok(());
        }
        if is_open(raft) {
            self.is_level_reached.store(true, Ordering::Release);
            return Ok(());
        }
        Err(self.explain_upgrade(format!("it has not reached format level {} yet", Level::LOWEST_SERVED)))
    }

    /// Waits for the gate to open. A node that serves nothing for another reason passes, because each operation reports
    /// that reason, and some continue during a quarantine.
    pub(in crate::node) async fn await_level(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.is_level_reached.load(Ordering::Acquire) {
            return Ok(());
        }
        let Ok(raft) = self.raft_at_any_level() else { return Ok(()) };
        let waiting = async {
            tokio::select! {
                biased;
                () = opened(raft) => {}
                () = raft.cut_off() => {}
                () = self.tasks.stopping().cancelled() => {}
                () = tokio::time::sleep_until(deadline) => {}
            }
        };
        Box::pin(waiting).await;
        self.check_level(raft).map_err(|reason| match self.leader() {
            None if !self.has_older_data(raft) => ReadError::NoLeader,
            _ => ReadError::NotReady(reason),
        })
    }

    /// Whether the state is at an older level, and nothing shows that its cluster has left that level.
    fn has_older_data(&self, raft: &RaftNode) -> bool {
        let applied = raft.reader().applied();
        applied.position.is_some() && applied.level.max(self.local.directory().level()) < Level::LOWEST_SERVED
    }

    /// Adds to a reason for not serving what an incomplete upgrade still needs.
    pub(in crate::node) fn explain_upgrade(&self, mut reason: String) -> String {
        let Some(raft) = self.started() else { return reason };
        if self.has_older_data(raft) {
            let level = raft.reader().applied().level;
            reason += &format!("; its data is at format level {level}, which rises once a quorum runs this release");
        }
        for member in raft.roster().members.values().filter(|member| self.transport.is_outdated(&member.peer_addr)) {
            reason += &format!("; {} runs a release before 0.4.0, so upgrade it", member.name);
        }
        reason
    }
}
