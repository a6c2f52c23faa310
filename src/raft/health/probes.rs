//! Asks other members for their health reports, and so measures the round trips to them.
//!
//! Voters probe each other. A learner and the leader probe each other too. A probe resets no election timer, does not
//! wait for Raft's task, and has a connection of its own.

use std::time::Duration;

use futures::future::{join, join_all};

use crate::clock;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::membership::quorum::{data_members, is_voter};
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::peers::{PeerError, Peers};
use crate::raft::store::state_store::StateAccess;
use crate::state::Level;
use crate::types::{Member, NodeId};

/// How often a new connection is tried. Each can cost a TLS handshake, and open connections serve meanwhile.
const CONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// The size of the request on a new connection. It fills a jumbo frame, so it is lost on a path with a wrong MTU.
const CHECK_BYTES: usize = 9_000;

pub(in crate::raft) async fn run(peers: Peers, leadership: Leadership, state: StateAccess) {
    loop {
        let mut changes = leadership.subscribe();
        let members = probed_members(&leadership);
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
            _ = join(join_all(probes), keep_connecting(&peers, &state, &members)) => {}
        }
    }
}

fn probed_members(leadership: &Leadership) -> Vec<(NodeId, Member)> {
    let me = leadership.me();
    let leader = leadership.leader();
    let membership = leadership.membership();
    let are_voters = |id| is_voter(&membership, me) && is_voter(&membership, id);
    let is_probed = |id| id != me && (are_voters(id) || leader == Leader::Me || leader.id() == Some(id));
    data_members(&membership).filter(|(id, _)| is_probed(**id)).map(|(id, member)| (*id, member.clone())).collect()
}

/// Detects a stateful firewall and a wrong MTU. Both let probes and heartbeats pass, but stop replication.
async fn keep_connecting(peers: &Peers, state: &StateAccess, members: &[(NodeId, Member)]) {
    if members.is_empty() || !peers.transport.has_pipes() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(CONNECT_INTERVAL).await;
        let mut checks = Vec::new();
        for (id, member) in members {
            checks.push(connect_error(peers, state, *id, member));
        }
        // All results at once, so that a fault of this node or of DNS does not look like one of the leader.
        for (error, (id, member)) in join_all(checks).await.into_iter().zip(members) {
            if let Some(error) = error.as_ref().filter(|_| !peers.contacts.blocks_connections(*id)) {
                tracing::warn!(
                    member = member.name,
                    %error,
                    "a member responds, but new connections or large packets fail; check firewalls, DNS and the MTU"
                );
            }
            peers.contacts.note_connection_check(*id, error.is_some());
        }
    }
}

/// The error of a new connection, if two have failed while the member responds on open ones.
async fn connect_error(peers: &Peers, state: &StateAccess, id: NodeId, member: &Member) -> Option<PeerError> {
    let timers = peers.contacts.timers();
    let responds = || peers.contacts.responds_in_time(id).then_some(());
    responds()?;
    check_connection(peers, state, id, member).await.err()?;
    // A member that has just stopped counts as responding for this long.
    tokio::time::sleep(timers.failover_silence()).await;
    responds()?;
    let error = check_connection(peers, state, id, member).await.err()?;
    responds().map(|()| error)
}

/// Sends a padded probe on a new connection. Any response shows that it has arrived, even a rejection.
async fn check_connection(peers: &Peers, state: &StateAccess, id: NodeId, member: &Member) -> Result<(), PeerError> {
    let timeout = peers.contacts.timers().election_max;
    let mut pipe = peers.connect(id, member, timeout).await?;
    // Every version ignores the bytes after a request.
    let mut request = Vec::from(peers.encode(id, member, &probe_request(peers, state)).await?);
    request.resize(CHECK_BYTES, 0);
    // That leaves time for retransmissions.
    let deadline = clock::now() + timeout * 2;
    pipe.send(request.into(), deadline).await?;
    pipe.answer(deadline).await?;
    Ok(())
}

fn probe_request(peers: &Peers, state: &StateAccess) -> Request {
    // Below that level, a member may run the first version, which gets only requests that it can read.
    if *state.levels().borrow() >= Level::LOCAL_READS {
        Request::Health { yielding: peers.contacts.own_health().yielding }
    } else {
        Request::LeadershipStatus
    }
}

async fn keep_probing(peers: &Peers, state: &StateAccess, id: NodeId, member: &Member) {
    let timers = peers.contacts.timers();
    let mut pipe = None;
    loop {
        let next = clock::now() + timers.probe_interval();
        let request = probe_request(peers, state);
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
