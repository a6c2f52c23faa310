//! Detects that the leader to which a request was forwarded no longer responds.
//!
//! A partition breaks no connection, so the request would otherwise wait for its deadline, long after another leader
//! was elected. A leader that is slow, or has transferred its leadership, still responds to probes. It then reports the
//! outcome itself.

use crate::clock;
use crate::raft::config::Timers;
use crate::raft::leadership::Leadership;
use crate::raft::peer::messages::Request;
use crate::raft::peer::peers::{PeerError, Peers};
use crate::transport::{CallError, Channel};
use crate::types::{Member, NodeId};

/// How many consecutive probes must fail while the leader's heartbeats still arrive. The link may only be congested.
const FAILURES_WHILE_HEARD: u32 = 4;

/// Probes the leader on behalf of forwarded requests. Cheap to clone.
#[derive(Clone)]
pub(in crate::raft) struct LeaderProbe {
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) leadership: Leadership,
    pub(in crate::raft) timers: Timers,
}

impl LeaderProbe {
    /// Returns once the member at `address` does not respond or is being replaced because it has failed, or once a
    /// network cut has stranded the request.
    pub(in crate::raft) async fn unresponsive(&self, leader: NodeId, address: &str) {
        tokio::select! {
            biased;
            () = self.leadership.detector().abandoned(leader) => {}
            () = self.peers.contacts.stranded(leader, clock::now()) => {}
            () = self.probes_fail(leader, address) => {}
        }
    }

    /// Returns after two election timeouts at the earliest.
    async fn probes_fail(&self, leader: NodeId, address: &str) {
        let timeout = self.timers.election_max;
        tokio::time::sleep(timeout).await;
        // Boxed, because few requests get this far.
        Box::pin(async {
            let member = Member { peer_addr: address.to_owned(), ..Member::default() };
            let mut failures = 0;
            loop {
                let probe = async {
                    let request = Request::LeadershipStatus;
                    let deadline = clock::now() + timeout;
                    match self.peers.call(leader, &member, Channel::Heartbeat, &request, timeout).await {
                        // A broken pooled connection does not show that the leader has failed, so retry on a new one.
                        Err(PeerError::Call(CallError::NoAnswer { .. })) if clock::now() < deadline => {
                            let left = deadline.saturating_duration_since(clock::now());
                            self.peers.call_fresh(leader, &member, Channel::Heartbeat, &request, left).await
                        }
                        response => response,
                    }
                };
                let (response, ()) = tokio::join!(biased; probe, tokio::time::sleep(timeout));
                failures = if matches!(response, Err(PeerError::Call(_))) { failures + 1 } else { 0 };
                let is_heard = self.leadership.leader_heard(timeout).id() == Some(leader);
                if failures >= if is_heard { FAILURES_WHILE_HEARD } else { 1 } {
                    return;
                }
            }
        })
        .await;
    }
}
