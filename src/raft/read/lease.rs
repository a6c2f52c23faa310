//! The leader's read lease, with which it serves linearizable reads without a round trip (ADR 23).
//!
//! The leader keeps asking each voter, itself included, for a promise (`election::votes`). While the promises of a
//! quorum bind, no other leader can be elected. The leader counts each promise from before it asked for it, and for
//! less time than the voter does.
//!
//! The requests have a connection of their own, so that they never take or close one that a read or a heartbeat needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use super::grants::Grants;
use super::{LEASE, ReadIndexSource};
use crate::clock::{self, Uptime};
use crate::latest_value;
use crate::raft::config::Timers;
use crate::raft::election::votes::PROMISE;
use crate::raft::leadership::Leader;
use crate::raft::membership::quorum::{is_joint, is_quorum, is_voter, voters};
use crate::raft::peer::messages::{LeadershipStatus, Request, Response};
use crate::raft::peer::peers::PeerError;
use crate::raft::types::{StoredMembership, Vote};
use crate::transport::Pipe;
use crate::types::{LogIndex, Member, NodeId};

// The lease must expire before the promise even if a voter's clock runs 10 % faster, as the manual allows.
const _: () = assert!(LEASE.as_millis() * 11 / 10 < PROMISE.as_millis());

/// The interval between requests for a promise.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(150);

/// The promises that this node has collected as leader. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct ReadLease {
    is_enabled: latest_value::Sender<bool>,
    promises: Arc<Mutex<Promises>>,
    pub(in crate::raft) grants: Grants,
    reads: Counter,
}

#[derive(Default)]
struct Promises {
    /// By voter: the leader that it made its last promise to, and when that promise was requested.
    requested: BTreeMap<NodeId, (Vote, Uptime)>,
    /// The leader that has begun a leadership transfer. It never has a lease again.
    transferred: Option<Vote>,
}

impl ReadLease {
    pub(in crate::raft) fn new(reads: Counter, timers: Timers) -> Self {
        Self { reads, grants: Grants::new(timers), ..Self::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        *self.is_enabled.borrow()
    }

    pub(in crate::raft) fn enable(&self) {
        self.is_enabled.send_replace(true);
    }

    /// Ends the lease of `leader`. Call it before a voter can learn of a leadership transfer.
    pub(in crate::raft) fn end(&self, leader: Vote) {
        let transferred = &mut self.promises.lock().transferred;
        if transferred.is_none_or(|earlier| earlier < leader) {
            *transferred = Some(leader);
        }
    }

    /// Whether `leader` has begun a leadership transfer.
    pub(in crate::raft) fn has_ended(&self, leader: Vote) -> bool {
        self.promises.lock().transferred.is_some_and(|transferred| transferred >= leader)
    }

    /// How much longer each promise to `leader` counts.
    fn promises_left(&self, leader: Vote) -> BTreeMap<NodeId, Duration> {
        let promises = self.promises.lock();
        let own = promises.requested.iter().filter(|(_, (to, _))| *to == leader);
        own.map(|(id, (_, at))| (*id, LEASE.saturating_sub(at.elapsed()))).collect()
    }

    /// How much longer this node holds a lease; `None` if it holds none.
    pub(super) fn remaining(
        &self,
        me: NodeId,
        status: &LeadershipStatus,
        membership: &StoredMembership,
    ) -> Option<Duration> {
        // Before that, this leader does not know what its predecessors have committed.
        let has_own_commit = status.committed.is_some_and(|committed| committed.leader_id == status.vote.leader_id);
        // A sole voter elects itself without asking for a vote, so a leader that is being removed can't rely on it.
        let is_stable = !is_joint(membership) && is_voter(membership, me);
        if !(status.leads && has_own_commit && is_stable) || self.has_ended(status.vote) {
            return None;
        }
        let promises = self.promises_left(status.vote);
        let promisers = |time| promises.iter().filter(|(_, left)| **left >= time).map(|(id, _)| *id).collect();
        promises.values().copied().filter(|time| !time.is_zero() && is_quorum(membership, &promisers(*time))).max()
    }
}

impl ReadIndexSource {
    /// The read index of this node, if it leads and holds a lease.
    pub(in crate::raft) async fn read_by_lease(&self) -> Option<LogIndex> {
        if !self.node.lease.is_enabled() {
            return None;
        }
        let (mut status, membership) = self.raft_status().await.ok()?;
        self.node.lease.remaining(self.node.peers.me, &status, &membership)?;
        self.early_commit.raise_read_index(&mut status);
        self.node.lease.reads.inc();
        Some(LogIndex::new(status.committed?.index))
    }

    /// Renews the lease whenever leases are enabled and this node leads.
    pub(in crate::raft) async fn renew_lease(self) {
        // Can't fail: `self` holds the sender.
        let _ = self.node.lease.is_enabled.subscribe().wait_for(|is_enabled| *is_enabled).await;
        loop {
            let mut changes = self.node.leadership.subscribe();
            let vote = self.node.leadership.vote();
            let membership = self.node.leadership.membership();
            self.node.lease.promises.lock().requested.retain(|id, _| is_voter(&membership, *id));
            let mut renewals = Vec::new();
            if vote.leader_id.node_id == self.node.peers.me && self.node.leadership.leader() == Leader::Me {
                for (id, member) in voters(&membership) {
                    renewals.push(self.renew_promises(vote, id, member));
                }
            }
            tokio::select! {
                biased;
                () = changes.changed() => {}
                _ = futures::future::join(join_all(renewals), std::future::pending::<()>()) => {}
            }
        }
    }

    async fn renew_promises(&self, leader: Vote, id: NodeId, member: &Member) {
        let mut pipe = None;
        while !self.node.lease.has_ended(leader) {
            let next = clock::now() + RENEWAL_INTERVAL;
            let requested = Uptime::now();
            // A leader that receives no responses must let the voters elect another.
            let has_quorum = self.node.leadership.leads() && !self.node.peers.contacts.is_quorum_silent();
            if has_quorum && self.request_promise(leader, (id, member), &mut pipe).await.unwrap_or(false) {
                self.node.lease.promises.lock().requested.insert(id, (leader, requested));
            }
            tokio::time::sleep_until(next).await;
        }
    }

    async fn request_promise(
        &self,
        leader: Vote,
        (id, member): (NodeId, &Member),
        pipe: &mut Option<Box<dyn Pipe>>,
    ) -> Result<bool, PeerError> {
        if id == self.node.peers.me {
            return Ok(self.promise(leader).await);
        }
        let response = self.call_for_lease(id, member, &Request::LeasePromise { leader }, pipe).await?;
        Ok(matches!(response, Response::LeasePromise(true)))
    }

    /// Asks a member for a promise or a grant, on the connection in `pipe`. An error closes that connection.
    pub(super) async fn call_for_lease(
        &self,
        id: NodeId,
        member: &Member,
        request: &Request,
        pipe: &mut Option<Box<dyn Pipe>>,
    ) -> Result<Response, PeerError> {
        // A response that arrives after `LEASE` is of no use, but giving up on it would cost the connection.
        let timeout = self.node.timers.election_max.max(LEASE);
        Ok(self.node.peers.call_on(pipe, id, member, request, timeout).await?.0)
    }

    /// Makes a promise to `leader`; returns whether it did.
    pub(in crate::raft) async fn promise(&self, leader: Vote) -> bool {
        self.node.votes.promise(&self.node.raft, leader).await.unwrap_or(false)
    }
}
