//! Leadership confirmation for ReadIndex, collected by the follower so that its reads take one round trip.
//!
//! If the leader confirmed its leadership itself, a follower's read would take two round trips. Instead, the follower
//! asks the leader for its commit index and, in parallel, a quorum of voters for their votes. Its own vote counts, so
//! with three voters it asks only the leader.
//!
//! This is safe for the reason in Ongaro's thesis §6.4. Let the read begin at time t:
//!
//! 1. After t, each voter of a quorum reported that it had voted for no later leader.
//! 2. A later leader needs a vote from one of them, so no other member had won an election by t.
//! 3. Every write acknowledged by t is therefore covered by the commit index that the leader reported after t.
//!
//! That index must include an entry of the leader's own, which shows that it knows its predecessors' commits. The
//! quorum is counted in the membership that the leader used at that moment.
//!
//! If this fails, the follower leaves the confirmation to the leader, which retries until its deadline.
//!
//! A leader confirms its own reads in the same way. openraft's confirmation proves no read: it counts the answers of
//! `voter_logs` and of the witness, and its read index misses early commits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::RaftState;
use openraft::error::Fatal;

use super::barrier::BarrierError;
use super::{RETRY_PAUSE, ReadIndexSource, Selection};
use crate::clock;
use crate::raft::membership::quorum;
use crate::raft::peer::messages::{LeadershipStatus, ReadIndexRefusal, Request, Response};
use crate::raft::peer::peers::{PeerError, unexpected};
use crate::raft::types::{LeaderId, StoredMembership, TypeConfig};
use crate::transport::Channel;
use crate::types::{LogIndex, Member, NodeId};

/// The timeout for the other voters' responses, as a multiple of the leader's response time or the longest round trip
/// to them, whichever is greater. After it, a follower leaves the confirmation to the leader, and a leader asks all
/// voters.
const VOTER_TIMEOUT_FACTOR: u32 = 2;

/// That timeout is at least this long, because a busy voter often takes several round trips on a local network.
const VOTER_TIMEOUT_MIN: Duration = Duration::from_millis(20);

pub(super) fn status_from(state: &RaftState<TypeConfig>) -> (LeadershipStatus, Arc<StoredMembership>) {
    let membership = state.membership_state.effective();
    let status = LeadershipStatus {
        vote: *state.vote_ref(),
        leads: state.server_state.is_leader(),
        committed: state.local_committed().copied(),
        membership: *membership.log_id(),
    };
    (status, membership.clone())
}

impl ReadIndexSource {
    /// This node's leadership status at some point during the call, with the commit index that reads must wait for.
    pub(in crate::raft) async fn leadership_status(
        &self,
    ) -> Result<(LeadershipStatus, Arc<StoredMembership>), Fatal<TypeConfig>> {
        let (mut status, membership) = self.raft_status().await?;
        self.early_commit.raise_read_index(&mut status);
        Ok((status, membership))
    }

    /// Asks Raft's own task, because the published status may be older than the call.
    pub(super) async fn raft_status(&self) -> Result<(LeadershipStatus, Arc<StoredMembership>), Fatal<TypeConfig>> {
        self.node.raft.with_raft_state(status_from).await
    }

    /// The read index of this node, if it leads and a quorum confirms that within `timeout`.
    pub(in crate::raft) async fn confirmed_by_members(&self, timeout: Duration) -> Result<LogIndex, ReadIndexRefusal> {
        let asking = async {
            let mut selection = Selection::Needed;
            loop {
                match self.confirm_leadership(self.node.peers.me, None, selection).await {
                    Ok(Some(index)) => return Ok(index),
                    Ok(None) => {}
                    Err(_) => return Err(ReadIndexRefusal::NotLeader(self.node.leadership.leader().id())),
                }
                if std::mem::replace(&mut selection, Selection::All) == Selection::All {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        };
        tokio::time::timeout(timeout, asking).await.unwrap_or(Err(ReadIndexRefusal::NoQuorum))
    }

    /// The leader's read index, once a quorum has confirmed the leadership to this node; `None` if that fails. `member`
    /// is `None` if this node is the leader.
    pub(in crate::raft) async fn confirm_leadership(
        &self,
        leader: NodeId,
        member: Option<&Member>,
        selection: Selection,
    ) -> Result<Option<LogIndex>, BarrierError> {
        let Ok((own, membership)) = self.leadership_status().await else { return Err(BarrierError::Stopping) };
        let me = self.node.peers.me;
        let is_quorum =
            |confirmed: &BTreeSet<NodeId>| match self.node.peers.witness.confirms(own.vote.leader_id, confirmed) {
                Some(witness) if member.is_none() => quorum::is_quorum(&membership, &(confirmed | &[witness].into())),
                _ => quorum::is_quorum(&membership, confirmed),
            };
        let voters = self.voters_to_ask(leader, &membership, selection, is_quorum);
        let mut others: FuturesUnordered<_> =
            voters.iter().map(|(id, member)| async move { (*id, self.status_of(*id, member).await) }).collect();
        let began = clock::now();
        let mut heard = vec![(me, own.vote.leader_id)];
        let mut leaders_answer = std::pin::pin!(async {
            match member {
                Some(member) => self.status_of(leader, member).await,
                None => Ok(own),
            }
        });
        let leader_status = loop {
            tokio::select! {
                biased;
                answer = &mut leaders_answer => break answer,
                Some((id, Ok(status))) = others.next() => heard.push((id, status.vote.leader_id)),
            }
        };
        let leader_status = match leader_status {
            // If this node has voted for a later leader, the responding one is outdated.
            Ok(status) if status.leads && status.vote.leader_id >= own.vote.leader_id => status,
            Ok(_) | Err(_) => return Err(BarrierError::NoLeader),
        };
        let leader_id: LeaderId = leader_status.vote.leader_id;
        let committed = leader_status.committed.filter(|committed| committed.leader_id == leader_id);
        let Some(committed) = committed.filter(|_| leader_status.membership == own.membership) else { return Ok(None) };
        let mut confirmed = BTreeSet::from([leader]);
        confirmed.extend(heard.into_iter().filter(|(_, follows)| *follows == leader_id).map(|(id, _)| id));
        let timeout = self.voter_timeout(&voters, selection, began.elapsed());
        while !is_quorum(&confirmed) {
            match tokio::time::timeout_at(began + timeout, others.next()).await {
                Ok(Some((id, Ok(status)))) if status.vote.leader_id == leader_id => confirmed.insert(id),
                Ok(Some(_)) => false,
                Ok(None) | Err(_) => {
                    let missing = voters.iter().filter(|(id, _)| !confirmed.contains(id));
                    missing.for_each(|(id, _)| self.node.peers.contacts.note_missed_read(*id));
                    return Ok(None);
                }
            };
        }
        Ok(Some(LogIndex::new(committed.index)))
    }

    fn voter_timeout(&self, voters: &[(NodeId, &Member)], selection: Selection, leader_took: Duration) -> Duration {
        let contacts = &self.node.peers.contacts;
        let timeout = |id| match (selection, contacts.peak_rtt(id)) {
            (Selection::Needed, Some(rtt)) => (rtt.max(leader_took) * VOTER_TIMEOUT_FACTOR).max(VOTER_TIMEOUT_MIN),
            _ => contacts.call_timeout(id),
        };
        voters.iter().map(|(id, _)| timeout(*id)).max().unwrap_or_default()
    }

    /// The voters to ask in addition to the leader. For [`Selection::Needed`], prefers those that have responded
    /// in time, and then the nearest.
    fn voters_to_ask<'a>(
        &self,
        leader: NodeId,
        membership: &'a StoredMembership,
        selection: Selection,
        is_quorum: impl Fn(&BTreeSet<NodeId>) -> bool,
    ) -> Vec<(NodeId, &'a Member)> {
        let mut asked = BTreeSet::from([leader, self.node.peers.me]);
        if is_quorum(&asked) {
            return Vec::new();
        }
        let contacts = &self.node.peers.contacts;
        let mut others = quorum::voters(membership);
        let replicas = self.node.peers.witness.counted_replicas();
        others.retain(|(id, _)| !asked.contains(id));
        if selection == Selection::All {
            return others;
        }
        others.sort_by_cached_key(|(id, _)| {
            (!replicas.contains(id), !contacts.responds_in_time(*id), contacts.missed_read(*id), contacts.rtt(*id))
        });
        let enough = others.iter().position(|(id, _)| {
            asked.insert(*id);
            is_quorum(&asked)
        });
        others.truncate(enough.map_or(others.len(), |last| last + 1));
        others
    }

    async fn status_of(&self, id: NodeId, member: &Member) -> Result<LeadershipStatus, PeerError> {
        let answer =
            self.node.peers.call_located(id, member, Channel::Heartbeat, &Request::LeadershipStatus, self.timeout());
        match answer.await? {
            Response::LeadershipStatus(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }
}
