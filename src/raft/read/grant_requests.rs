//! How a reader asks for grants and reads under them, and how the leader responds (ADR 28).

use std::time::Duration;

use super::ReadIndexSource;
use super::confirmation::status_from;
use super::local::HeldGrant;
use crate::clock::{self, Uptime};
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::voters;
use crate::raft::peer::messages::{GrantRefusal, ReadGrant, Request, Response};
use crate::types::{LogIndex, Member, NodeId};

/// The interval between requests for a grant.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// Shorter times without a grant are normal after a start, an election or a membership change.
const WARN_AFTER: Duration = Duration::from_secs(5);

impl ReadIndexSource {
    /// Grants the rest of this leader's lease to `reader`.
    pub(in crate::raft) async fn grant(&self, reader: NodeId) -> Result<ReadGrant, GrantRefusal> {
        if !self.node.lease.is_enabled() {
            return Err(GrantRefusal::LeasesDisabled);
        }
        // A quarantined leader is about to transfer its leadership, and that waits for the grants.
        if self.node.state.integrity.is_out_of_service() {
            return Err(GrantRefusal::Unavailable);
        }
        let lease = self.node.lease.clone();
        let me = self.node.peers.me;
        let rtt = self.node.peers.contacts.rtt(reader).unwrap_or_default();
        // On Raft's own task, so that no entry is appended between recording the grant and reading the last index.
        let granting = self.node.raft.with_raft_state(move |state| {
            let (status, membership) = status_from(state);
            // A sole voter commits without acknowledgements.
            let can_withhold = voters(&membership).len() > 1 && membership.membership().get_node(&reader).is_some();
            let length =
                lease.grants.grant(reader, rtt, || lease.remaining(me, &status, &membership).filter(|_| can_withhold));
            let index = LogIndex::new(state.log_ids.last().map_or(0, |last| last.index));
            Ok(ReadGrant { leader: status.vote, index, length_ms: u64::try_from(length?.as_millis()).unwrap_or(0) })
        });
        granting.await.unwrap_or(Err(GrantRefusal::Unavailable))
    }

    /// The read index of this node, if it holds a valid grant.
    pub(in crate::raft) async fn read_by_grant(&self) -> Option<LogIndex> {
        let held = self.node.local.held.lock().filter(HeldGrant::is_valid)?;
        let log_end = self.node.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let (vote, last) = log_end.await.ok()?;
        if vote != held.grant.leader {
            return None;
        }
        self.node.leadership.set_leader_lacks_quorum(false);
        self.node.local.reads.inc();
        Some(held.grant.index.max(LogIndex::new(last?.index)))
    }

    /// Renews the grant whenever local reads are enabled and another member leads.
    pub(in crate::raft) async fn renew_grant(self) {
        self.node.local.enabled().await;
        let mut logged = None;
        loop {
            let mut changes = self.node.leadership.subscribe();
            let renewals = async {
                match self.node.leadership.leader() {
                    Leader::Other(id, member) => self.request_grants(id, &member, &mut logged).await,
                    Leader::Me | Leader::None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = renewals => {}
            }
        }
    }

    async fn request_grants(&self, leader: NodeId, member: &Member, logged: &mut Option<String>) {
        let mut pipe = None;
        let mut granted_at = None;
        let began = clock::now();
        loop {
            let next = clock::now() + RENEWAL_INTERVAL;
            let requested = Uptime::now();
            let is_overdue = granted_at.unwrap_or(began).elapsed() > WARN_AFTER;
            let mut problem = None;
            if self.node.local.is_enabled() && !self.node.state.integrity.is_out_of_service() {
                match self.call_for_lease(leader, member, &Request::ReadGrant, &mut pipe).await {
                    Ok(Response::ReadGrant(Ok(grant))) => {
                        *self.node.local.held.lock() = Some(HeldGrant { grant, requested });
                        granted_at = Some(clock::now());
                        if logged.take().is_some() {
                            tracing::info!("local reads have resumed");
                        }
                    }
                    Ok(Response::ReadGrant(Err(reason))) => {
                        let has_become_slow = reason == GrantRefusal::SlowReader && granted_at.is_some();
                        problem = (is_overdue || has_become_slow).then(|| reason.to_string());
                    }
                    _ if is_overdue && logged.is_none() => problem = Some("the leader has sent no grant".to_owned()),
                    Ok(_) | Err(_) => {}
                }
            }
            if let Some(reason) = problem.filter(|reason| logged.as_ref() != Some(reason)) {
                tracing::warn!(leader = member.name, %reason, "no local reads; reads take a round trip");
                *logged = Some(reason);
            }
            tokio::time::sleep_until(next).await;
        }
    }
}
