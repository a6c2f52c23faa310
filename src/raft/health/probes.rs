//! The calls that find out whether one member works. `peer_loop` decides when each is made.
//!
//! None of them resets an election timer, or confirms a read.

use std::time::Duration;

use futures::future::join_all;

use crate::clock;
use crate::raft::peer::messages::{LeadershipStatus, Request, Response};
use crate::raft::peer::peers::{PeerError, Peers};
use crate::raft::types::Vote;
use crate::transport::{Channel, Pipe};
use crate::types::{Member, NodeId};

/// The size of the request on a new connection. It fills a jumbo frame, so it is lost on a path with a wrong MTU.
const CHECK_BYTES: usize = 9_000;

/// What a call to the leader has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderCondition {
    Leads,
    /// A new connection was refused or reset, or the member has restarted.
    Failed,
    /// The leader is alive, but no quorum responds to it.
    NoQuorum,
    /// There was no response in time.
    Silent,
    /// An election is in progress.
    Inconclusive,
}

impl LeaderCondition {
    pub(super) fn of(leader: Vote, status: &LeadershipStatus) -> Self {
        match status {
            _ if status.vote.leader_id != leader.leader_id => Self::Inconclusive,
            LeadershipStatus { leads: true, .. } => Self::Leads,
            _ if status.vote.committed => Self::NoQuorum,
            _ => Self::Failed,
        }
    }
}

/// The probes of one member.
#[derive(Clone, Copy)]
pub(super) struct Probes<'a> {
    pub(super) peers: &'a Peers,
    pub(super) id: NodeId,
    pub(super) member: &'a Member,
}

impl Probes<'_> {
    /// Asks for the member's health report, on a connection that no other call uses. Returns that connection.
    pub(super) async fn report(self, mut pipe: Option<Box<dyn Pipe>>) -> Option<Box<dyn Pipe>> {
        let Self { peers, id, member } = self;
        let timeout = peers.contacts.timers().election_max;
        let mut result = peers.call_on(&mut pipe, id, member, &self.report_request(), timeout).await;
        if matches!(result, Err(PeerError::Refused(_))) {
            // With mutual TLS, a member that lacks the entry which added this node may still report its status.
            result = peers.call_on(&mut pipe, id, member, &Request::LeadershipStatus, timeout).await;
        }
        match result {
            Ok((Response::Health(report), took)) => peers.contacts.probed(id, took, Some(report)),
            Ok((_, took)) => peers.contacts.probed(id, took, None),
            // After a rejection, the address may lead to another node by now.
            Err(_) => return None,
        }
        pipe
    }

    fn report_request(self) -> Request {
        Request::Health { yielding: self.peers.contacts.own_health().yielding }
    }

    /// The error of a new connection, if two have failed while the member responds on open ones.
    ///
    /// That detects a stateful firewall and a wrong MTU. Both let probes and heartbeats pass, but stop replication.
    pub(super) async fn check_connections(self) -> Option<PeerError> {
        let contacts = &self.peers.contacts;
        let responds = || contacts.responds_in_time(self.id).then_some(());
        responds()?;
        self.send_on_new_connection().await.err()?;
        // A member that has just stopped counts as responding for this long.
        tokio::time::sleep(contacts.timers().failover_silence()).await;
        responds()?;
        let error = self.send_on_new_connection().await.err()?;
        responds().map(|()| error)
    }

    /// Sends a padded request. Any response shows that it has arrived, even a rejection.
    async fn send_on_new_connection(self) -> Result<(), PeerError> {
        let Self { peers, id, member } = self;
        let timeout = peers.contacts.timers().election_max;
        let mut pipe = peers.connect(id, member, timeout).await?;
        // The member ignores the bytes after a request.
        let mut request = Vec::from(peers.encode(id, member, &self.report_request()).await?);
        request.resize(CHECK_BYTES, 0);
        // That leaves time for retransmissions.
        let deadline = clock::now() + timeout * 2;
        pipe.send(request.into(), deadline).await?;
        pipe.answer(deadline).await?;
        Ok(())
    }

    /// Makes a call that the leader answers after `hold`. If its connection breaks, a call on a new one decides whether
    /// the leader has failed.
    pub(super) async fn held_call(self, vote: Vote, hold: Duration) -> LeaderCondition {
        let Self { peers, id, .. } = self;
        let leader = peers.located(id, self.member);
        let watch = Request::WatchLeader { hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX) };
        let timeout = peers.contacts.timers().election_max;
        let mut deadline = clock::now() + hold + timeout;
        let mut response = peers.call(id, &leader, Channel::Control, &watch, hold + timeout).await;
        if matches!(response, Err(PeerError::Call(_))) && clock::now() < deadline {
            deadline = clock::now() + timeout;
            response = peers.call_fresh(id, &leader, Channel::Control, &Request::LeadershipStatus, timeout).await;
        }
        match response {
            Ok(Response::LeadershipStatus(status)) => LeaderCondition::of(vote, &status),
            Err(PeerError::Call(_)) if clock::now() < deadline => LeaderCondition::Failed,
            Err(PeerError::Call(_)) => LeaderCondition::Silent,
            Ok(_) | Err(_) => LeaderCondition::Inconclusive,
        }
    }

    /// Asks for the member's vote and role. That does not wait for its Raft task.
    ///
    /// A ping has the timeout of a heartbeat, because a leader whose heartbeats all time out can't serve requests.
    pub(super) async fn ping(self) -> Option<LeadershipStatus> {
        let Self { peers, id, member } = self;
        let timeout = peers.contacts.call_timeout(id);
        match peers.call_located(id, member, Channel::Heartbeat, &Request::WatchLeader { hold_ms: 0 }, timeout).await {
            Ok(Response::LeadershipStatus(status)) => Some(status),
            Ok(_) | Err(_) => None,
        }
    }

    /// Uses the connections that a failover needs, because a new one takes two round trips. Returns whether all work.
    pub(super) async fn warm_up(self) -> bool {
        let Self { peers, id, member } = self;
        let timeout = peers.contacts.timers().election_max;
        let request = Request::LeadershipStatus;
        let channels = [Channel::Control, Channel::Append, Channel::Forward];
        let calls = channels.map(|channel| peers.call_located(id, member, channel, &request, timeout));
        join_all(calls).await.iter().all(Result::is_ok)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::raft::peer::messages::{decode_request, encode_response};
    use crate::transport::memory::Network;
    use crate::transport::{BoxFuture, PeerHandler};
    use crate::types::{ClusterId, Term};

    /// Member 2, which does not know its caller. Without a leader, it accepts a request for its status.
    struct LaggingMember {
        has_leader: bool,
    }

    impl PeerHandler for LaggingMember {
        fn handle(&self, _: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
            let vote = Vote::new(Term::new(1), NodeId::new(2));
            let status = LeadershipStatus { vote, leads: false, committed: None, membership: None };
            let response = match decode_request(&request, ClusterId::new(1), NodeId::new(2)).unwrap().1 {
                Request::LeadershipStatus if !self.has_leader => Response::LeadershipStatus(status),
                _ => Response::Refused("this node knows no such member".into()),
            };
            Box::pin(std::future::ready(encode_response(&response).ok()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_does_not_know_this_node_yet_counts_as_reachable_if_it_reports_its_status() {
        for has_leader in [false, true] {
            let network = Network::new();
            network.serve("n2:1", Arc::new(LaggingMember { has_leader }));
            let peers = Peers {
                transport: Arc::new(network.endpoint("n9:1")),
                cluster: ClusterId::new(1),
                me: NodeId::new(9),
                book: Default::default(),
                zone: "".into(),
                compressor: Default::default(),
                clocks: Default::default(),
                notices: Default::default(),
                contacts: Default::default(),
                witness: Arc::default(),
            };
            let id = NodeId::new(2);
            let member = Member { peer_addr: "n2:1".into(), ..Member::default() };
            Probes { peers: &peers, id, member: &member }.report(None).await;
            assert_eq!(peers.contacts.responds_to_probes(id), !has_leader);
            assert_eq!(peers.contacts.report(id), None);
        }
    }
}
