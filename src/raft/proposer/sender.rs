//! Sends one round of commands: as an entry into the local log, or as one call to the leader.
//!
//! Every group of commands gets a result, or is returned to `rounds` because it was certainly not proposed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{ClientWriteError, RaftError};

use super::{ProposalGroup, ProposeError, RoundProgress};
use crate::clock::{self, Instant};
use crate::raft::batching::ServingRuntime;
use crate::raft::context::RaftContext;
use crate::raft::early_commit::outcomes::EarlyOutcomes;
use crate::raft::early_commit::{EarlyCommit, ForwardedCommands};
use crate::raft::health::forwards::leader_unresponsive;
use crate::raft::log_store::LogProgress;
use crate::raft::metrics::ProposerMetrics;
use crate::raft::peer::messages::{ForwardRefusal, LeaderTimes, Request, Response};
use crate::raft::peer::peers::unexpected;
use crate::state::command::Command;
use crate::state::{Batch, Outcome};
use crate::telemetry::stages::{Stage, StageTimes};
use crate::types::{Member, NodeId};

/// A follower reserves the remaining time divided by this for the leader's response to travel back. Otherwise a "not
/// proposed" would arrive too late to be reported.
const RETURN_TIME_DIVISOR: u32 = 8;

/// The most time that is reserved for the leader's response to travel back.
const RETURN_TIME_MAX: Duration = Duration::from_secs(1);

/// Sends one round.
pub(super) struct RoundSender {
    pub(super) node: Arc<RaftContext>,
    pub(super) metrics: ProposerMetrics,
    pub(super) log: Arc<LogProgress>,
    pub(super) early_commit: EarlyCommit,
    pub(super) serving: ServingRuntime,
}

impl RoundSender {
    /// Proposes the groups as one entry. Returns those that were certainly not proposed.
    pub(super) async fn propose(self: Arc<Self>, groups: Vec<ProposalGroup>) -> Vec<ProposalGroup> {
        let mut groups: Vec<ProposalGroup> = groups.into_iter().filter(|group| group.stage.propose()).collect();
        let stamp = self.node.peers.clocks.stamp();
        let mut commands = Vec::with_capacity(groups.len());
        let mut forwarded = Vec::new();
        groups.iter_mut().flat_map(|group| &mut group.commands).for_each(|command| command.proposed_at = stamp);
        for group in &groups {
            forwarded.extend(group.origin.map(|origin| ForwardedCommands { origin, offset: commands.len() }));
            commands.extend(&group.commands);
        }
        let Some(deadline) = groups.iter().map(|group| group.deadline).max() else { return Vec::new() };
        let started = clock::now();
        self.metrics.commands_per_round.observe(commands.len() as f64);
        set_progress(&groups, RoundProgress::Proposed(started));
        // Without a quorum the response may never come. After the last deadline no caller waits for it.
        let batch = Batch::with_capacity(&commands, bytes_of(&groups));
        let is_offered = !forwarded.is_empty() || self.early_commit.has_distant_readers();
        let append = is_offered.then(|| self.log.appends.watch(&batch));
        // Ends only if there is nothing to offer.
        let offer = async { self.early_commit.offer(append?, forwarded).await };
        let write = tokio::time::timeout_at(deadline, self.node.raft.client_write(batch));
        let result = tokio::select! {
            biased;
            result = write => result,
            Some::<!>(never) = offer => never,
            () = self.node.leadership.cut_off() => {
                let reason = "the leader lost its quorum while the write was in flight";
                return refuse(groups, |_| true, &ProposeError::Unknown(reason.into()));
            }
        };
        let Ok(result) = result else { return Vec::new() };
        let ended = clock::now();
        self.metrics.round_seconds.observe((ended - started).as_secs_f64());
        match result {
            Ok(response) if response.data.0.is_empty() => {
                refuse(groups, |_| true, &ProposeError::Unknown("the leader's replica is corrupt".into()))
            }
            Ok(response) => {
                let times = self.log.stage_times(Some(response.log_id.index), started, ended);
                set_progress(&groups, RoundProgress::Ended(times));
                answer(&self.serving, groups, response.data.0.into_iter().map(Some));
                Vec::new()
            }
            // Not appended: this node no longer leads, or has lost its quorum.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => requeue(groups),
            Err(error) => refuse(groups, |_| true, &ProposeError::Unknown(error.to_string())),
        }
    }

    /// Forwards the groups to the leader. Returns those that were certainly not proposed there.
    pub(super) async fn forward(
        self: Arc<Self>,
        leader: NodeId,
        member: Member,
        groups: Vec<ProposalGroup>,
    ) -> Vec<ProposalGroup> {
        let groups: Vec<ProposalGroup> = groups.into_iter().filter(|group| group.stage.propose()).collect();
        let Some(deadline) = groups.iter().map(|group| group.deadline).max() else { return Vec::new() };
        let commands: Vec<&Command> = groups.iter().flat_map(|group| &group.commands).collect();
        let timeout = deadline.saturating_duration_since(clock::now());
        let leaders_time = timeout - (timeout / RETURN_TIME_DIVISOR).min(RETURN_TIME_MAX);
        let timeout_ms = u64::try_from(leaders_time.as_millis()).unwrap_or(u64::MAX);
        let batch = Batch::with_capacity(&commands, bytes_of(&groups));
        let encoded = batch.as_bytes().clone();
        let ticket = self.early_commit.ticket(&commands);
        let request = match &ticket {
            Some(ticket) => Request::ForwardWithTicket { commands: encoded, timeout_ms, ticket: ticket.number },
            None => Request::Forward { commands: encoded, timeout_ms },
        };
        let started = clock::now();
        self.metrics.commands_per_round.observe(commands.len() as f64);
        set_progress(&groups, RoundProgress::Forwarded(started));
        let unresponsive = Box::pin(leader_unresponsive(&self.node, leader));
        let mut call = pin!(self.node.peers.forward(leader, &member, &request, timeout, unresponsive));
        let result = tokio::select! {
            biased;
            early = self.early_commit.outcomes(ticket) => {
                self.metrics.round_seconds.observe(started.elapsed().as_secs_f64());
                set_progress(&groups, RoundProgress::Ended(early_times(&self.log, started, &early)));
                answer(&self.serving, groups, early.outcomes.into_iter().map(Some));
                // Cancelling the call would close its connection.
                let _ = call.await;
                return Vec::new();
            }
            result = &mut call => result,
        };
        let took = started.elapsed();
        self.metrics.round_seconds.observe(took.as_secs_f64());
        let at_leader = result.as_ref().ok().and_then(|(_, times)| *times);
        set_progress(&groups, RoundProgress::Ended(forwarded_times(took, at_leader)));
        let unknown = match result.map(|(response, _)| response) {
            Ok(Response::Forward(Ok(outcomes))) if outcomes.len() == commands.len() => {
                answer(&self.serving, groups, outcomes);
                return Vec::new();
            }
            // Another attempt in the little time that is left would only risk an unknown outcome.
            Ok(Response::Forward(Err(ForwardRefusal::NotProposed(_))))
                if started.elapsed() >= Duration::from_millis(timeout_ms) =>
            {
                return refuse(groups, |_| true, &ProposeError::NoQuorum);
            }
            Ok(Response::Forward(Err(ForwardRefusal::NotLeader(_) | ForwardRefusal::NotProposed(_)))) => {
                return requeue(groups);
            }
            Ok(Response::Forward(Err(ForwardRefusal::Unknown(reason)))) => reason,
            Ok(other) => unexpected(&other).to_string(),
            Err(error) if error.may_have_arrived() => error.to_string(),
            Err(_) => return requeue(groups),
        };
        refuse(groups, |_| true, &ProposeError::Unknown(unknown))
    }
}

fn set_progress(groups: &[ProposalGroup], progress: RoundProgress) {
    groups.iter().for_each(|group| *group.stage.1.lock() = progress);
}

/// Splits the duration of a forwarded call into stages. Without the leader's times, all of it counts as forwarding.
fn forwarded_times(took: Duration, at_leader: Option<LeaderTimes>) -> StageTimes {
    let times = at_leader.map(StageTimes::from).unwrap_or_default();
    times.with(Stage::Forwarding, took.saturating_sub(times.total()))
}

/// Splits the duration of an early-committed round into stages. After the leader's flush notice, the round waited for
/// the followers' disks.
fn early_times(log: &LogProgress, started: Instant, early: &EarlyOutcomes) -> StageTimes {
    let here = log.stage_times(Some(early.placement.entry.index), early.noticed_at, clock::now());
    let apply = here.get(Stage::Apply).unwrap_or_default();
    forwarded_times(early.noticed_at.saturating_duration_since(started), Some(early.placement.times))
        .with(Stage::Replication, here.total().saturating_sub(apply))
        .with(Stage::Apply, apply)
}

/// Marks groups for a retry. They must certainly not have been proposed.
fn requeue(groups: Vec<ProposalGroup>) -> Vec<ProposalGroup> {
    groups.iter().for_each(|group| group.stage.requeue());
    groups
}

/// Rejects the groups that were forwarded to this node, which is not the leader. Returns the others.
pub(super) fn refuse_forwarded(groups: Vec<ProposalGroup>, leader: Option<NodeId>) -> Vec<ProposalGroup> {
    refuse(groups, |group| !group.may_forward, &ProposeError::NotLeader(leader))
}

/// An upper bound for the encoded size of the groups' commands.
fn bytes_of(groups: &[ProposalGroup]) -> usize {
    groups.iter().map(|group| group.size.bytes).sum()
}

/// Sends each group its outcomes. A group with a missing outcome gets "unknown", which does not affect the others.
fn answer(serving: &ServingRuntime, groups: Vec<ProposalGroup>, outcomes: impl IntoIterator<Item = Option<Outcome>>) {
    let mut outcomes = outcomes.into_iter();
    let mut local = Vec::with_capacity(groups.len());
    for group in groups {
        let share: Vec<Outcome> = outcomes.by_ref().take(group.commands.len()).flatten().collect();
        let whole = share.len() == group.commands.len();
        let missing = || {
            ProposeError::Unknown(
                "the write was applied, but its result was too large for the leader's response".into(),
            )
        };
        let result = if whole { Ok(share) } else { Err(missing()) };
        if group.may_forward {
            local.push((group.reply, result));
        } else {
            // A follower's call waits on Raft's thread, and must not depend on the serving threads.
            let _ = group.reply.send(result);
        }
    }
    serving.send_all(local);
}

/// Sends `error` to the groups that match, and returns the others.
pub(super) fn refuse(
    groups: Vec<ProposalGroup>,
    matches: impl Fn(&ProposalGroup) -> bool,
    error: &ProposeError,
) -> Vec<ProposalGroup> {
    let (refused, kept): (Vec<ProposalGroup>, Vec<ProposalGroup>) = groups.into_iter().partition(matches);
    for group in refused {
        let _ = group.reply.send(Err(error.clone()));
    }
    kept
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::raft::proposer::WaitingBytes;
    use crate::state::command::Operation;
    use crate::state::{Principal, Rejection, Txn};
    use crate::types::WallTime;

    fn command(txn: Txn) -> Command {
        let principal = Principal::User("u".repeat(100));
        let request = None;
        Command { proposed_at: WallTime::ZERO, principal, request, operation: Operation::Txn(txn) }
    }

    #[test]
    fn a_missing_outcome_fails_only_the_proposal_that_contains_the_command() {
        let all = Arc::default();
        let (groups, mut answers): (Vec<ProposalGroup>, Vec<_>) = (0..3)
            .map(|_| {
                let (reply, answer) = oneshot::channel();
                let group = ProposalGroup {
                    commands: vec![command(Txn::default()); 2],
                    size: WaitingBytes::take(1, &all).unwrap(),
                    reply_bytes: 0,
                    may_forward: true,
                    origin: None,
                    deadline: clock::now(),
                    stage: Arc::default(),
                    reply,
                };
                (group, answer)
            })
            .unzip();
        let outcome = |limit| Err(Rejection::TooManyKeys { limit });
        let outcomes = [Some(1), Some(2), None, Some(4), Some(5), Some(6)].map(|limit| limit.map(outcome));
        answer(&ServingRuntime::default(), groups, outcomes);
        let mut next = || answers.remove(0).try_recv().unwrap();
        assert_eq!(next(), Ok(vec![outcome(1), outcome(2)]));
        assert!(matches!(next(), Err(ProposeError::Unknown(_))));
        assert_eq!(next(), Ok(vec![outcome(5), outcome(6)]));
    }
}
