//! Proposes a command, and repeats it at the next leader where that is safe.

use super::RaftNode;
use crate::clock::{self, Instant};
use crate::raft::proposer::ProposeError;
use crate::state::{Command, Outcome};

impl RaftNode {
    /// Proposes one command and waits for its outcome, no longer than to `deadline`. A follower forwards it, one hop.
    /// If the leader fails meanwhile, a command with an idempotency key is sent to the next leader.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] leaves open whether it was or will be applied.
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        if command.request.is_none() {
            return self.propose_once(command, deadline).await;
        }
        Box::pin(self.propose_idempotent(command, deadline)).await
    }

    async fn propose_once(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let mut outcomes = self.0.proposer.submit(vec![command], true, deadline).await?;
        outcomes.pop().ok_or_else(|| ProposeError::Unknown("the outcome is missing".into()))
    }

    async fn propose_idempotent(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let leadership = &self.0.leadership;
        let leader = leadership.vote().leader_id;
        let first = self.propose_once(command.clone(), deadline).await;
        if !matches!(first, Err(ProposeError::Unknown(_))) {
            return first;
        }
        let patience = deadline.min(clock::now() + self.0.server.read_index.timers.election_max);
        let is_replaced = tokio::select! {
            biased;
            () = tokio::time::sleep_until(patience) => false,
            () = self.0.shutdown.cancelled() => false,
            () = leadership.cut_off() => false,
            () = leadership.replaced(leader) => true,
        };
        // Any failure of the second attempt says nothing about the first.
        match is_replaced {
            true => self.propose_once(command, deadline).await.ok().filter(Result::is_ok).map_or(first, Ok),
            false => first,
        }
    }
}
