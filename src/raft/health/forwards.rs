//! Decides when a forwarded request stops waiting for the leader.
//!
//! A partition breaks no connection, so the request would otherwise wait for its deadline, long after another leader
//! was elected. A leader that is slow, or has transferred its leadership, still responds to probes. It then reports the
//! outcome itself.

use std::time::Duration;

use super::contacts::Contacts;
use crate::clock;
use crate::raft::context::RaftContext;
use crate::raft::leadership::Leadership;
use crate::types::NodeId;

/// How many election timeouts a leader may leave all calls unanswered while its heartbeats still arrive. The link may
/// only be congested.
const TIMEOUTS_WHILE_HEARD: u32 = 4;

/// Returns once `leader` does not respond or is being replaced because it has failed, or once a network cut has
/// stranded the request.
pub(in crate::raft) async fn leader_unresponsive(node: &RaftContext, leader: NodeId) {
    tokio::select! {
        biased;
        () = node.leadership.detector().abandoned(leader) => {}
        () = node.peers.contacts.stranded(leader, clock::now()) => {}
        () = silent(&node.peers.contacts, &node.leadership, leader) => {}
    }
}

/// Returns after two election timeouts at the earliest.
async fn silent(contacts: &Contacts, leadership: &Leadership, leader: NodeId) {
    let timeout = contacts.timers().election_max;
    let step = contacts.timers().silence_step();
    tokio::time::sleep(timeout).await;
    let mut last_response = contacts.last_response(leader);
    // Counted in steps, so that a pause of this process does not count.
    let mut silence = Duration::ZERO;
    loop {
        // A former leader may get no probes otherwise.
        contacts.note_awaited(leader);
        tokio::time::sleep(step).await;
        let before = std::mem::replace(&mut last_response, contacts.last_response(leader));
        // A removed member gets no probes, so its silence shows nothing.
        let is_member = leadership.membership().membership().get_node(&leader).is_some();
        silence = if before == last_response && is_member { silence + step } else { Duration::ZERO };
        let is_heard = leadership.leader_heard(timeout).id() == Some(leader);
        if silence >= if is_heard { timeout * TIMEOUTS_WHILE_HEARD } else { timeout } {
            return;
        }
    }
}
