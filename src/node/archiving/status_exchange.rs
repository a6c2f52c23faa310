//! Exchanges archiving status (`messages`) with the other members.
//!
//! Each node that could archive sends its status to all others every [`INTERVAL`]. It also sends it immediately when it
//! has archived something or a write waits for the archive, but at most once per [`PAUSE`]. A node that does not
//! respond delays no other.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join_all, select_all};
use futures::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use super::messages::{Request, Response};
use super::{Archiving, PEER_TIMEOUT};
use crate::backup::archiver::ArchiverStatus;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::node::peer_call::Peers;
use crate::raft::{Leader, Timers};
use crate::types::{NodeId, Revision};

/// How often a node sends its status.
const INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between two status exchanges.
const PAUSE: Duration = Duration::from_millis(10);

/// The minimum response timeout. The election timeout is used if it is longer.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Exchanges archiving statuses with the peers until this future is dropped.
pub(super) async fn run(archiving: Archiving) {
    let shared = &archiving.0;
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut declarations = shared.peers.raft.targets();
    let mut targets = shared.targets.subscribe();
    let mut statuses = subscribe_statuses(&archiving);
    let mut last_sent: Vec<_> = vec![Revision::ZERO; statuses.len()];
    let mut in_flight = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut again = BTreeSet::new();
    let began = clock::now();
    loop {
        let should_send: bool;
        tokio::select! {
            biased;
            _ = ticks.tick() => {
                should_send = !statuses.is_empty();
            }
            () = shared.send_now.notified() => should_send = true,
            Ok(()) = declarations.changed() => {
                declarations.borrow_and_update();
                archiving.apply_declarations();
                should_send = true;
            }
            Ok(()) = targets.changed() => {
                targets.borrow_and_update();
                statuses = subscribe_statuses(&archiving);
                last_sent = vec![Revision::ZERO; statuses.len()];
                should_send = true;
            }
            () = status_changed(&mut statuses) => {
                let archived: Vec<_> = statuses.iter_mut().map(|status| {
                    status.borrow_and_update().archived.map_or(Revision::ZERO, |archived| archived.revision)
                }).collect();
                should_send = archived != last_sent;
                last_sent = archived;
                shared.changed.send_modify(|changes| *changes += 1);
            }
            Some((id, answer)) = in_flight.next() => {
                busy.remove(&id);
                should_send = false;
                if let Some(Response::Status(reported)) = answer {
                    archiving.receive_status(id, reported);
                }
                if again.remove(&id) {
                    busy.insert(id);
                    in_flight.push(exchange(&archiving, id));
                }
            }
        }
        settle(&archiving, began);
        archiving.select_archivers();
        let wanted = *shared.wanted.lock();
        archiving.request_upload(wanted);
        archiving.update_alarms();
        if !should_send {
            continue;
        }
        let others = others(&archiving);
        for id in others {
            if busy.insert(id) {
                in_flight.push(exchange(&archiving, id));
            } else {
                again.insert(id);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lets this node archive once it has every peer's status, or has waited long enough. Otherwise each node of a starting
/// cluster would think that it is the only candidate.
fn settle(archiving: &Archiving, began: Instant) {
    if archiving.0.settled.load(Ordering::Relaxed) {
        return;
    }
    let others = others(archiving);
    let known = !others.is_empty() || archiving.0.peers.raft.leads();
    let received = archiving.0.received.lock();
    if (known && others.iter().all(|id| received.contains_key(id))) || began.elapsed() >= PEER_TIMEOUT {
        archiving.0.settled.store(true, Ordering::Relaxed);
    }
}

/// Subscribes to the status of each of this node's archivers.
fn subscribe_statuses(archiving: &Archiving) -> Vec<latest_value::Receiver<ArchiverStatus>> {
    archiving.list().iter().map(|target| target.handle.status()).collect()
}

/// Returns when any of the statuses changes. Never returns if there are none.
async fn status_changed(statuses: &mut [latest_value::Receiver<ArchiverStatus>]) {
    if statuses.is_empty() {
        return std::future::pending().await;
    }
    select_all(statuses.iter_mut().map(|status| Box::pin(status.next_change()))).await;
}

fn others(archiving: &Archiving) -> Vec<NodeId> {
    let me = archiving.0.peers.raft.id();
    archiving.0.peers.raft.roster().members.into_keys().filter(|id| *id != me).collect()
}

fn answer_timeout(timers: Timers) -> Duration {
    timers.election_min.max(ANSWER_TIMEOUT_MIN)
}

/// Sends this node's status to one peer, and returns the response.
async fn exchange(archiving: &Archiving, id: NodeId) -> (NodeId, Option<Response>) {
    let deadline = clock::now() + answer_timeout(archiving.0.peers.timers);
    (id, archiving.call(id, Request::Status(archiving.own_status()), deadline).await)
}

/// Polls the peers until each one that responds has applied everything acknowledged before this call, or until the
/// response timeout.
pub(super) async fn refresh_statuses(archiving: &Archiving) {
    let Peers { raft, timers, .. } = &archiving.0.peers;
    let deadline = clock::now() + answer_timeout(*timers);
    // A read barrier can't succeed without a leader.
    if !matches!(raft.leader_heard(timers.leader_silence()), Leader::None)
        && let Err(error) = raft.read_barrier(deadline).await
    {
        tracing::debug!(%error, "read barrier failed; reporting backup targets from local state");
    }
    let applied = raft.applied().borrow().position.map_or(0, |position| position.index.get());
    loop {
        let silent = poll_peers(archiving).await;
        let answered: Vec<NodeId> = others(archiving).into_iter().filter(|id| !silent.contains(id)).collect();
        let lags = |id: &NodeId| {
            archiving.0.received.lock().get(id).is_some_and(|received| received.reported.applied < applied)
        };
        if !answered.iter().any(lags) || clock::now() >= deadline {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Exchanges status with all peers now, and returns those that did not respond.
pub(super) async fn poll_peers(archiving: &Archiving) -> Vec<NodeId> {
    let answers = join_all(others(archiving).into_iter().map(|id| exchange(archiving, id))).await;
    let mut silent = Vec::new();
    for (id, answer) in answers {
        match answer {
            Some(Response::Status(reported)) => archiving.receive_status(id, reported),
            _ => silent.push(id),
        }
    }
    archiving.update_alarms();
    silent
}
