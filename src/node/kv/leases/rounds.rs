//! Merges the keepalives and lease queries that wait on this node into rounds, each one request to the leader.
//!
//! A task of the node runs the rounds. A caller that is not polled, such as a stream whose client does not read,
//! therefore holds no connection or lock that other callers need.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use super::messages::{self, LeaseQuery, LeaseResults, Refusal};
use super::{LeaseManager, LeaseTime, RETRY_PAUSE};
use crate::clock::{self, Instant};
use crate::node::peer_call::Recipient;
use crate::node::request::WriteError;
use crate::raft::Leader;
use crate::state::Rejection;
use crate::transport::tcp::CONNECTIONS_PER_CHANNEL_MAX;
use crate::transport::{Channel, Transport};
use crate::types::{LeaseId, NodeId};

/// The capacity of the queue of callers. Further callers wait.
pub(super) const CALLERS_MAX: usize = 65_536;

/// A round takes no further caller once it has this many queries.
const ROUND_QUERIES: usize = 4_096;

/// The most rounds in flight. The other connections stay for peer queries and admin requests.
const ROUNDS_MAX: usize = CONNECTIONS_PER_CHANNEL_MAX / 2;

/// The queries of one caller.
pub(super) struct PendingQueries {
    queries: Vec<LeaseQuery>,
    deadline: Instant,
    reply: oneshot::Sender<LeaseResults>,
}

impl LeaseManager {
    /// Asks the leader for the remaining time of a lease. With `keep`, the leader first restarts its TTL.
    pub(in crate::node) async fn ask_leader(
        &self,
        lease: LeaseId,
        keep: bool,
        deadline: Instant,
    ) -> Result<LeaseTime, WriteError> {
        let time = self.ask_leader_about(&[lease], keep, deadline).await?.pop().flatten();
        time.ok_or_else(|| Rejection::NoSuchLease { lease }.into())
    }

    /// As [`Self::ask_leader`], for several leases. The result of a lease that does not exist is `None`.
    pub(in crate::node) async fn ask_leader_about(
        &self,
        leases: &[LeaseId],
        keep: bool,
        deadline: Instant,
    ) -> Result<Vec<Option<LeaseTime>>, WriteError> {
        let raft = &self.raft;
        if leases.is_empty() {
            return Ok(Vec::new());
        }
        let mut has_paused = false;
        loop {
            let queries = leases.iter().map(|lease| LeaseQuery { lease: *lease, keep }).collect();
            let results = tokio::time::timeout_at(deadline, self.next_round(queries, deadline)).await;
            let timed_out = || Err(if raft.leader() == Leader::Me { Refusal::NoQuorum } else { Refusal::NotLeader });
            match results.unwrap_or_else(|_| timed_out()) {
                Ok(times) => {
                    if has_paused {
                        self.retries.open();
                    }
                    return Ok(times);
                }
                Err(Refusal::NoQuorum) => return Err(WriteError::NoQuorum),
                Err(Refusal::NotLeader) if clock::now() + RETRY_PAUSE < deadline && !raft.is_cut_off() => {
                    self.retries.pause(RETRY_PAUSE, deadline).await;
                    has_paused = true;
                }
                Err(Refusal::NotLeader) => return Err(WriteError::NoLeader),
            }
        }
    }

    async fn next_round(&self, queries: Vec<LeaseQuery>, deadline: Instant) -> LeaseResults {
        let (reply, results) = oneshot::channel();
        self.callers.send(PendingQueries { queries, deadline, reply }).await.map_err(|_| Refusal::NotLeader)?;
        results.await.unwrap_or(Err(Refusal::NotLeader))
    }

    pub(super) async fn run_rounds(self, callers: &mut mpsc::Receiver<PendingQueries>) {
        let mut rounds = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = rounds.next() => {}
                first = callers.recv(), if rounds.len() < ROUNDS_MAX => match first {
                    Some(first) => rounds.push(self.round(fill_round(first, callers))),
                    None => return,
                },
            }
        }
    }

    /// Sends one round to the leader.
    async fn round(&self, callers: Vec<PendingQueries>) {
        let Some(deadline) = callers.iter().map(|caller| caller.deadline).max() else { return };
        let queries: Vec<_> = callers.iter().flat_map(|caller| caller.queries.iter().copied()).collect();
        let mut results = self.send_to_leader(&queries, deadline).await.map(Vec::into_iter);
        for PendingQueries { queries, reply, .. } in callers {
            let own = results.as_mut().map(|times| times.take(queries.len()).collect());
            // The caller may have stopped waiting.
            let _ = reply.send(own.map_err(|refusal| *refusal));
        }
    }

    async fn send_to_leader(&self, queries: &[LeaseQuery], deadline: Instant) -> LeaseResults {
        match self.raft.leader() {
            Leader::Me => self.as_leader(queries, deadline).await,
            Leader::Other(id, leader) if !self.raft.is_cut_off() => {
                let transport = &*self.transport;
                let address = leader.peer_addr.as_str();
                let recipient = Recipient { cluster: self.cluster, to: id };
                let resend_after = self.raft.failover_silence();
                let leader = RemoteLeader { transport, address, recipient, resend_after, deadline };
                tokio::select! {
                    biased;
                    results = leader.ask(queries) => results,
                    // Queries are safe to repeat, so don't wait for a former leader, or for TCP's backoff after a
                    // network partition.
                    () = self.leader_gone(id) => Err(Refusal::NotLeader),
                    () = self.raft.leader_unresponsive(id) => Err(Refusal::NotLeader),
                }
            }
            Leader::Other(..) | Leader::None => Err(Refusal::NotLeader),
        }
    }

    /// Returns once this node no longer follows `leader`, or is cut off.
    async fn leader_gone(&self, leader: NodeId) {
        let mut changes = self.raft.changes();
        while matches!(self.raft.leader(), Leader::Other(id, _) if id == leader) {
            tokio::select! {
                biased;
                () = self.raft.cut_off() => return,
                () = changes.changed() => {}
            }
        }
    }
}

/// The callers of the next round. Those that have stopped waiting are dropped, so that they renew no lease.
fn fill_round(first: PendingQueries, queue: &mut mpsc::Receiver<PendingQueries>) -> Vec<PendingQueries> {
    let mut callers = Vec::new();
    let mut queries = 0;
    let mut next = Some(first);
    while let Some(caller) = next {
        if !caller.reply.is_closed() {
            queries += caller.queries.len();
            callers.push(caller);
        }
        next = if queries < ROUND_QUERIES { queue.try_recv().ok() } else { None };
    }
    callers
}

/// The leader, for one round of a follower.
struct RemoteLeader<'a> {
    transport: &'a dyn Transport,
    address: &'a str,
    recipient: Recipient,
    /// After this time a request is also sent on a new connection. A firewall may drop the old one silently.
    resend_after: Duration,
    deadline: Instant,
}

impl RemoteLeader<'_> {
    async fn ask(&self, queries: &[LeaseQuery]) -> LeaseResults {
        let timeout = self.deadline.saturating_duration_since(clock::now());
        let Some(request) = messages::encode_request(self.recipient, queries, timeout) else { return Ok(Vec::new()) };
        let first = self.transport.call(self.address, Channel::Forward, request.clone(), self.deadline);
        let second = async {
            tokio::time::sleep(self.resend_after).await;
            // The resend has a short timeout, so that a slow leader does not tie up connections that other calls need.
            let deadline = self.deadline.min(clock::now() + self.resend_after);
            self.transport.call_fresh(self.address, Channel::Forward, request, deadline).await
        };
        let response = tokio::select! {
            biased;
            response = first => response,
            Ok(response) = second => Ok(response),
        };
        let times =
            response.ok().and_then(|response| messages::decode_response(&response)).ok_or(Refusal::NotLeader)??;
        if times.len() == queries.len() { Ok(times) } else { Err(Refusal::NotLeader) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;

    use super::*;
    use crate::transport::{BoxFuture, CallError};
    use crate::types::ClusterId;

    /// A leader on which only leases with even ids exist. It answers a limited number of queries per request.
    struct FakeLeader {
        answers_max: usize,
        calls: AtomicUsize,
    }

    fn time_of(query: &LeaseQuery) -> Option<LeaseTime> {
        let ttl = Duration::from_secs(query.lease.get());
        query.lease.get().is_multiple_of(2).then_some(LeaseTime { ttl, left: ttl })
    }

    impl Transport for FakeLeader {
        fn call<'a>(
            &'a self,
            _: &'a str,
            _: Channel,
            request: Bytes,
            _: Instant,
        ) -> BoxFuture<'a, Result<Bytes, CallError>> {
            self.calls.fetch_add(1, Ordering::Relaxed);
            let (_, queries, _) = messages::decode_request(&request).unwrap();
            let times = queries.iter().take(self.answers_max).map(time_of).collect();
            Box::pin(std::future::ready(Ok(messages::encode_response(&Ok(times)))))
        }
    }

    fn queries(count: usize) -> Vec<LeaseQuery> {
        (1..=count as u64).map(|id| LeaseQuery { lease: LeaseId::new(id), keep: true }).collect()
    }

    fn remote(transport: &dyn Transport) -> RemoteLeader<'_> {
        let recipient = Recipient { cluster: ClusterId::new(1), to: NodeId::new(1) };
        let resend_after = Duration::from_secs(1);
        RemoteLeader { transport, address: "n1", recipient, resend_after, deadline: clock::now() + 10 * resend_after }
    }

    /// Drops everything on old connections.
    struct Firewall(FakeLeader);

    impl Transport for Firewall {
        fn call<'a>(&'a self, _: &'a str, _: Channel, _: Bytes, _: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
            Box::pin(std::future::pending())
        }

        fn call_fresh<'a>(
            &'a self,
            peer: &'a str,
            channel: Channel,
            request: Bytes,
            deadline: Instant,
        ) -> BoxFuture<'a, Result<Bytes, CallError>> {
            self.0.call(peer, channel, request, deadline)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lease_queries_are_resent_on_a_new_connection_if_a_firewall_drops_the_old_one() {
        let transport = Firewall(FakeLeader { answers_max: usize::MAX, calls: AtomicUsize::new(0) });
        let leader = remote(&transport);
        let queries = queries(3);
        let results = tokio::time::timeout(2 * leader.resend_after, leader.ask(&queries)).await;
        assert_eq!(results, Ok(Ok(queries.iter().map(time_of).collect())));
    }

    #[tokio::test]
    async fn a_batch_of_lease_queries_takes_one_rpc_and_needs_a_result_for_each_query() {
        let queries = queries(100);
        for (answers_max, expected) in [(100, Ok(queries.iter().map(time_of).collect())), (99, Err(Refusal::NotLeader))]
        {
            let transport = FakeLeader { answers_max, calls: AtomicUsize::new(0) };
            assert_eq!(remote(&transport).ask(&queries).await, expected);
            assert_eq!(transport.calls.load(Ordering::Relaxed), 1);
        }
    }

    #[test]
    fn a_batch_of_lease_queries_is_bounded_and_skips_cancelled_callers() {
        let (sender, mut queue) = mpsc::channel(16);
        let mut waiting = Vec::new();
        for (count, has_left) in [(1, true), (2, false), (3, true), (ROUND_QUERIES, false), (5, false), (6, false)] {
            let (reply, results) = oneshot::channel();
            waiting.extend((!has_left).then_some(results));
            assert!(sender.try_send(PendingQueries { queries: queries(count), deadline: clock::now(), reply }).is_ok());
        }
        for expected in [vec![2, ROUND_QUERIES], vec![5, 6]] {
            let round = fill_round(queue.try_recv().ok().unwrap(), &mut queue);
            assert_eq!(round.iter().map(|caller| caller.queries.len()).collect::<Vec<_>>(), expected);
        }
    }
}
