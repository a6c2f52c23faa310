//! Proposes a command, and repeats it after a failover or a broken connection where that is safe.

use super::RaftNode;
use crate::clock::{self, Instant};
use crate::raft::proposer::ProposeError;
use crate::state::Outcome;
use crate::state::command::Command;

impl RaftNode {
    /// Proposes one command, and waits for its outcome until `deadline`. A follower forwards it in one hop. If the
    /// leader or the connection fails meanwhile, a command with an idempotency key is sent once more.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] leaves open whether it was or will be applied.
    pub(crate) async fn submit(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        if command.request.is_none() {
            return self.propose_once(command, deadline).await;
        }
        Box::pin(self.propose_idempotent(command, deadline)).await
    }

    async fn propose_once(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let mut outcomes = self.0.server.proposer.submit(vec![command], true, deadline).await?;
        outcomes.pop().ok_or_else(|| ProposeError::Unknown("the outcome is missing".into()))
    }

    async fn propose_idempotent(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        let leadership = &self.0.node.leadership;
        let leader = leadership.vote().leader_id;
        let began = clock::now();
        let first = self.propose_once(command.clone(), deadline).await;
        if !matches!(first, Err(ProposeError::Unknown(_))) {
            return first;
        }
        let timers = self.0.node.timers;
        let failed_at = clock::now();
        let retry_deadline = deadline.min(failed_at + timers.election_max);
        // A leader that has used up most of the time is slow, and a second attempt would add to its load.
        let has_time = deadline.saturating_duration_since(failed_at) > (deadline - began) / 4;
        let leader_is_heard = async {
            loop {
                tokio::time::sleep(timers.heartbeat / 4).await;
                if leadership.leader_heard(failed_at.elapsed()).id().is_some() {
                    return;
                }
            }
        };
        let may_repeat = tokio::select! {
            biased;
            () = tokio::time::sleep_until(retry_deadline) => false,
            () = self.0.server.shutdown.cancelled() => false,
            () = leadership.cut_off() => false,
            () = leadership.replaced(leader) => true,
            () = leader_is_heard, if has_time => true,
        };
        // Any failure of the second attempt says nothing about the first.
        match may_repeat {
            true => self.propose_once(command, deadline).await.ok().filter(Result::is_ok).map_or(first, Ok),
            false => first,
        }
    }
}
