//! Recent elections, membership changes, alarms and starts of the cluster's members.
//!
//! One member records each event: the leader its election and the membership changes (`observer`), and every member its
//! own alarms and its start. The members copy each other's events, so an event outlives the process that recorded it.
//! Events do not go through Raft, because those without a quorum matter most.

pub(super) mod log;
pub(super) mod observer;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use self::log::{ClusterEvent, EventLog};
use crate::clock::{self, Instant};
use crate::node::peer_query::PeerQueries;

/// How long a member may take to respond, unless the minimum election timeout is longer.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The least time between two exchanges for new events, and between two for listings.
const PAUSE: Duration = Duration::from_millis(500);

/// Exchanges this node's events with those of the other members.
pub(in crate::node) struct EventExchange {
    pub(in crate::node) log: Arc<EventLog>,
    /// The end of the last exchange for a listing, and its silent members. The lock is held during that exchange.
    last: tokio::sync::Mutex<Option<(Instant, Vec<String>)>>,
}

impl EventExchange {
    pub(in crate::node) fn new(log: Arc<EventLog>) -> Self {
        Self { log, last: tokio::sync::Mutex::default() }
    }

    /// Passes on new events until this future is dropped.
    pub(in crate::node) async fn run(&self, queries: &PeerQueries) {
        loop {
            self.log.changed.notified().await;
            self.exchange(queries).await;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The events of all members, newest first, and the names of the members that did not respond.
    pub(in crate::node) async fn collect(&self, queries: &PeerQueries) -> (Vec<ClusterEvent>, Vec<String>) {
        let mut last = self.last.lock().await;
        if let Some((_, silent)) = last.as_ref().filter(|(at, _)| at.elapsed() < PAUSE) {
            return (self.log.newest_first(), silent.clone());
        }
        let silent = self.exchange(queries).await;
        *last = Some((clock::now(), silent.clone()));
        (self.log.newest_first(), silent)
    }

    /// Returns the names of the members that did not respond.
    async fn exchange(&self, queries: &PeerQueries) -> Vec<String> {
        let raft = &queries.peers.raft;
        let timeout = queries.peers.timers.election_min.max(TIMEOUT_MIN);
        let mut others = raft.roster().members;
        others.retain(|id, member| *id != raft.id() && !member.is_unstarted());
        let exchanges = others.into_iter().map(|(id, member)| async move {
            let Some(reply) = queries.offer_events(id, self.log.first_offer(), clock::now() + timeout).await else {
                return Some(member.name);
            };
            let offer = self.log.merge(reply);
            if !offer.events.is_empty() {
                queries.offer_events(id, offer, clock::now() + timeout).await;
            }
            None
        });
        join_all(exchanges).await.into_iter().flatten().collect()
    }
}
