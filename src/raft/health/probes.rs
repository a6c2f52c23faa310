//! Asks other members for their health reports, and so measures the round trips to them.
//!
//! Voters probe each other. A learner and the leader probe each other too. A probe resets no election timer, does not
//! wait for Raft's task, and has a connection of its own.

use std::time::Duration;

use futures::future::{join, join_all};

use crate::clock;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::quorum::{data_members, is_voter};
use crate::raft::replication::messages::{Request, Response};
use crate::raft::replication::peers::{PeerError, Peers};
use crate::raft::store::state_store::StateAccess;
use crate::state::Level;
use crate::transport::CallError;
use crate::types::{Member, NodeId};

/// How often a new connection is tried. Each can cost a TLS handshake, and open connections serve meanwhile.
const CONNECT_INTERVAL: Duration = Duration::from_secs(5);

pub(in crate::raft) async fn run(peers: Peers, leadership: Leadership, state: StateAccess) {
    loop {
        let (mut changes, members) = (leadership.subscribe(), probed_members(&leadership));
        let mut probes = Vec::new();
        for (id, member) in &members {
            probes.push(keep_probing(&peers, &state, *id, member));
        }
        let changed = async {
            while probed_members(&leadership) == members {
                changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            _ = join(join_all(probes), keep_connecting(&peers, &members)) => {}
        }
    }
}

fn probed_members(leadership: &Leadership) -> Vec<(NodeId, Member)> {
    let (me, leader, membership) = (leadership.me(), leadership.leader(), leadership.membership());
    let are_voters = |id| is_voter(&membership, me) && is_voter(&membership, id);
    let is_probed = |id| id != me && (are_voters(id) || leader == Leader::Me || leader.id() == Some(id));
    data_members(&membership).filter(|(id, _)| is_probed(**id)).map(|(id, member)| (*id, member.clone())).collect()
}

/// Detects a stateful firewall. It lets the probes' connection pass, but other calls need new ones.
async fn keep_connecting(peers: &Peers, members: &[(NodeId, Member)]) {
    if members.is_empty() || !peers.transport.has_pipes() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(CONNECT_INTERVAL).await;
        let mut checks = Vec::new();
        for (id, member) in members {
            checks.push(connect_error(peers, *id, member));
        }
        // All results at once, so that a fault of this node or of DNS does not look like one of the leader.
        for (error, (id, member)) in join_all(checks).await.into_iter().zip(members) {
            if let Some(error) = error.as_ref().filter(|_| !peers.contacts.blocks_connections(*id)) {
                tracing::warn!(
                    member = member.name,
                    %error,
                    "a member responds, but new connections to it fail; check the firewall and DNS for its peer address"
                );
            }
            peers.contacts.set_blocks_connections(*id, error.is_some());
        }
    }
}

/// The error of a new connection, if two have failed while the member responds on open ones.
async fn connect_error(peers: &Peers, id: NodeId, member: &Member) -> Option<CallError> {
    let timers = peers.contacts.timers();
    let responds = || peers.contacts.responds_in_time(id).then_some(());
    responds()?;
    peers.connect(id, member, timers.election_max).await.err()?;
    // A member that has just stopped counts as responding for this long.
    tokio::time::sleep(timers.failover_silence()).await;
    responds()?;
    let error = peers.connect(id, member, timers.election_max).await.err()?;
    responds().map(|()| error)
}

async fn keep_probing(peers: &Peers, state: &StateAccess, id: NodeId, member: &Member) {
    let (timers, mut pipe) = (peers.contacts.timers(), None);
    loop {
        let next = clock::now() + timers.probe_interval();
        // Below that level, a member may run the first version, which gets only requests that it can read.
        let request = if *state.levels().borrow() >= Level::LOCAL_READS {
            Request::Health { yielding: peers.contacts.own_health().yielding }
        } else {
            Request::LeadershipStatus
        };
        let mut result = peers.call_on(&mut pipe, id, member, &request, timers.election_max).await;
        if matches!(result, Err(PeerError::Refused(_))) {
            // The member is of an older version.
            result = peers.call_on(&mut pipe, id, member, &Request::LeadershipStatus, timers.election_max).await;
        }
        match result {
            Ok((Response::Health(report), took)) => peers.contacts.probed(id, took, Some(report)),
            Ok((_, took)) => peers.contacts.probed(id, took, None),
            // After a rejection, the address may lead to another node by now.
            Err(_) => pipe = None,
        }
        tokio::time::sleep_until(next).await;
    }
}
