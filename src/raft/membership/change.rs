//! Membership changes, on the leader's side. `node::membership` decides whether a change is safe.
//!
//! The caller gives the complete target: all members and all voters. If the voters are unchanged, that takes one
//! entry. Otherwise it uses joint consensus (Ongaro's thesis §4.3). A leader that fails between the two steps leaves a
//! joint membership, and requesting the same target again completes it.
//!
//! A change applies only to the membership that the caller has seen. Success, rejection and an unknown outcome are
//! distinct results.

use std::collections::{BTreeMap, BTreeSet};

use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio_util::task::TaskTracker;

use super::quorum::{data_members, is_voter};
use super::step::MembershipStep;
use crate::clock::Instant;
use crate::host::tasks::spawn_for_request;
use crate::raft::context::RaftContext;
use crate::raft::store::state_store::Raft;
use crate::raft::types::{LogId, TypeConfig};
use crate::types::{FormerMember, LogPosition, Member, NodeId};

/// Why a membership change failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This node is not the leader, or is transferring its leadership.
    #[error("this node is not the leader")]
    NotLeader,
    /// Another change is in progress, or the membership has changed since the caller read it.
    #[error("another membership change is in progress")]
    Busy,
    /// The change may or may not take effect.
    #[error("{0}")]
    Unknown(String),
    /// openraft rejects the change as invalid.
    #[error("{0}")]
    Refused(String),
}

type WriteFailure = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

/// Changes the membership, if it is still the one set at `seen`. Waits for the commit until `deadline`, and
/// returns its position.
pub(in crate::raft) async fn change(
    node: &RaftContext,
    tasks: &TaskTracker,
    seen: Option<LogPosition>,
    mut members: BTreeMap<NodeId, Member>,
    voters: BTreeSet<NodeId>,
    deadline: Instant,
) -> Result<Option<LogPosition>, ChangeError> {
    let current = node.leadership.membership();
    FormerMember::carry_over(data_members(&current).map(|(_, member)| member), &mut members);
    let mut goal = (members.clone(), voters.clone());
    goal.0.retain(|_, member| !member.is_witness());
    // A witness that loses its vote stays as an idle learner until the next change.
    let witness = current.membership().nodes().find(|(id, member)| member.is_witness() && is_voter(&current, **id));
    members.extend(witness.map(|(id, member)| (*id, member.clone())));
    let step = MembershipStep { members, voters };
    let after = |last_membership_log_id| [Precondition::LastMembershipLogId { last_membership_log_id }];
    let begun = || ChangeError::Unknown("the change was started, and the next leader continues it".into());
    // In a separate task, because cancelling it between two steps would leave a joint membership.
    let changing = node.raft.clone();
    let grants = node.lease.grants.clone();
    let steps = spawn_for_request(tasks, async move {
        // Grants rest on the promises of the present voters.
        let _pause = grants.pause().await;
        let first = changing.change_membership_if(step.clone(), true, after(seen.map(LogId::from))).await;
        let first = first.map_err(to_change_error)?;
        if first.membership.is_some_and(|membership| membership.get_joint_config().len() == 1) {
            return Ok(first.log_id);
        }
        let second = changing.change_membership_if(step, true, after(Some(first.log_id))).await;
        second.map(|second| second.log_id).map_err(|_| begun())
    });
    match tokio::time::timeout_at(deadline, steps).await {
        Ok(Ok(Ok(entry))) => Ok(Some(entry.into())),
        Ok(Ok(Err(error))) => {
            // A step that has failed may be in the log nevertheless.
            let now = node.leadership.roster();
            Err(if now.position != seen && (now.members, now.voters) == goal { begun() } else { error })
        }
        Ok(Err(_)) => Err(ChangeError::Unknown("this node stopped during the change".into())),
        Err(_) => Err(ChangeError::Unknown("the change was not committed within the deadline".into())),
    }
}

/// Writes an empty entry and returns its index once it is committed. No other caller ever gets that number.
pub(in crate::raft) async fn fresh_index(raft: &Raft, deadline: Instant) -> Result<u64, ChangeError> {
    match tokio::time::timeout_at(deadline, raft.write_blank()).await {
        Ok(Ok(written)) => Ok(written.log_id.index),
        Ok(Err(error)) => Err(match to_change_error(error) {
            // It does not matter whether the blank entry was committed.
            ChangeError::Unknown(_) => ChangeError::NotLeader,
            error => error,
        }),
        Err(_) => Err(ChangeError::Busy),
    }
}

fn to_change_error(error: WriteFailure) -> ChangeError {
    let error = match error {
        RaftError::APIError(error) => error,
        RaftError::Fatal(_) => return ChangeError::Unknown("this node stopped during the change".into()),
    };
    match error {
        ClientWriteError::ForwardToLeader(_) => ChangeError::NotLeader,
        error @ ClientWriteError::LogEntryDiscarded(_) => ChangeError::Unknown(error.to_string()),
        ClientWriteError::PreconditionFailed(_)
        | ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ) => ChangeError::Busy,
        ClientWriteError::ChangeMembershipError(error) => ChangeError::Refused(error.to_string()),
    }
}
