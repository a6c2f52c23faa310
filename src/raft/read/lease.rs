//! The leader's read lease, with which it serves linearizable reads without a round trip (ADR 23).
//!
//! The leader keeps asking each voter, itself included, for a promise (`election::votes`). While the promises of a
//! quorum bind, no other leader can be elected. The leader counts each promise from before it asked for it, and for
//! less time than the voter does.
//!
//! The requests have a connection of their own, so that they never take or close one that a read or a heartbeat needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use super::barrier::ReadIndexSource;
use crate::clock::{self, Uptime};
use crate::latest_value;
use crate::raft::election::votes::{PROMISE, VoteGate};
use crate::raft::leadership::Leader;
use crate::raft::quorum::{is_joint, is_quorum, is_voter, voters};
use crate::raft::replication::messages::{Request, Response};
use crate::raft::replication::network::{PeerError, parse_response};
use crate::raft::types::Vote;
use crate::transport::{Channel, Pipe};
use crate::types::{LogIndex, Member, NodeId};

/// How long the leader relies on a promise.
const LEASE: Duration = Duration::from_millis(600);

// The lease must expire before the promise even if a voter's clock runs 10 % faster, as the manual allows.
const _: () = assert!(LEASE.as_millis() * 11 / 10 < PROMISE.as_millis());

/// The interval between requests for a promise.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(150);

/// The promises that this node has collected as leader. Clones share their state.
#[derive(Clone, Default)]
pub(in crate::raft) struct ReadLease {
    is_enabled: latest_value::Sender<bool>,
    promises: Arc<Mutex<Promises>>,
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
    pub(in crate::raft) fn new(reads: Counter) -> Self {
        Self { reads, ..Self::default() }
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

    /// The members whose promises to `leader` bind now.
    fn promisers(&self, leader: Vote) -> BTreeSet<NodeId> {
        let promises = self.promises.lock();
        let binding = promises.requested.iter().filter(|(_, (to, at))| *to == leader && at.elapsed() < LEASE);
        binding.map(|(id, _)| *id).collect()
    }
}

impl ReadIndexSource {
    /// The read index of this node, if it leads and holds a lease.
    pub(in crate::raft) async fn read_by_lease(&self) -> Option<LogIndex> {
        if !*self.lease.is_enabled.borrow() {
            return None;
        }
        let (mut status, membership) = self.raft_status().await.ok()?;
        // Before that, this leader does not know what its predecessors have committed.
        let has_own_commit = status.committed.is_some_and(|committed| committed.leader_id == status.vote.leader_id);
        // A sole voter elects itself without asking for a vote, so a leader that is being removed can't rely on it.
        let is_stable = !is_joint(&membership) && is_voter(&membership, self.peers.me);
        let holds_lease =
            !self.lease.has_ended(status.vote) && is_quorum(&membership, &self.lease.promisers(status.vote));
        if !(status.leads && has_own_commit && is_stable && holds_lease) {
            return None;
        }
        self.early_commit.raise_read_index(&mut status);
        self.lease.reads.inc();
        Some(LogIndex::new(status.committed?.index))
    }

    /// Renews the lease whenever leases are enabled and this node leads.
    pub(in crate::raft) async fn renew_lease(self, votes: VoteGate) {
        // Can't fail: `self` holds the sender.
        let _ = self.lease.is_enabled.subscribe().wait_for(|is_enabled| *is_enabled).await;
        loop {
            let mut changes = self.leadership.subscribe();
            let (vote, membership) = (self.leadership.vote(), self.leadership.membership());
            self.lease.promises.lock().requested.retain(|id, _| is_voter(&membership, *id));
            let mut renewals = Vec::new();
            if vote.leader_id.node_id == self.peers.me && self.leadership.leader() == Leader::Me {
                for (id, member) in voters(&membership) {
                    renewals.push(self.renew_promises(&votes, vote, id, member));
                }
            }
            tokio::select! {
                biased;
                () = changes.changed() => {}
                _ = futures::future::join(join_all(renewals), std::future::pending::<()>()) => {}
            }
        }
    }

    async fn renew_promises(&self, votes: &VoteGate, leader: Vote, id: NodeId, member: &Member) {
        let mut pipe = None;
        while !self.lease.has_ended(leader) {
            let (next, requested) = (clock::now() + RENEWAL_INTERVAL, Uptime::now());
            // A leader that receives no responses must let the voters elect another.
            let has_quorum = self.leadership.leads() && !self.peers.contacts.is_quorum_silent();
            if has_quorum && self.request_promise(votes, leader, (id, member), &mut pipe).await.unwrap_or(false) {
                self.lease.promises.lock().requested.insert(id, (leader, requested));
            }
            tokio::time::sleep_until(next).await;
        }
    }

    /// Asks a voter for a promise, on the connection in `pipe`. An error closes that connection.
    async fn request_promise(
        &self,
        votes: &VoteGate,
        leader: Vote,
        (id, member): (NodeId, &Member),
        pipe: &mut Option<Box<dyn Pipe>>,
    ) -> Result<bool, PeerError> {
        if id == self.peers.me {
            return Ok(self.promise(votes, leader).await);
        }
        let (member, transport) = (self.peers.located(id, member), &self.peers.transport);
        // A promise that arrives after `LEASE` is of no use, but giving up on it would cost the connection.
        let (request, timeout) = (Request::LeasePromise { leader }, self.timers.election_max.max(LEASE));
        let response = if transport.has_pipes() {
            let deadline = clock::now() + timeout;
            let mut open = match pipe.take() {
                Some(open) => open,
                None => transport.pipe_fresh(&member.peer_addr, Channel::Control, deadline).await?,
            };
            open.send(self.peers.encode(id, &member, &request).await?, deadline).await?;
            let response = open.answer(deadline).await?;
            *pipe = Some(open);
            parse_response(&response)?
        } else {
            self.peers.call(id, &member, Channel::Control, &request, timeout).await?
        };
        Ok(matches!(response, Response::LeasePromise(true)))
    }

    /// Makes a promise to `leader`; returns whether it did.
    pub(in crate::raft) async fn promise(&self, votes: &VoteGate, leader: Vote) -> bool {
        // Below that level, this node may restart as an older version, which keeps no promise.
        self.early_commit.is_level_reached() && votes.promise(&self.raft, leader).await.unwrap_or(false)
    }
}
