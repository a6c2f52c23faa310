//! Read barriers: the log index that a node must apply before it serves a linearizable read.
//!
//! This is ReadIndex (Ongaro's thesis §6.4). The leader notes its commit index and confirms its leadership with a
//! quorum. The reader then waits until it has applied that index.
//!
//! Reads share barriers. A read that arrives during a round waits for the next one, so its round always starts after
//! the read did. At a distance, the next round starts before the last has ended (`pacing`).
//!
//! A follower gets the index from the leader and reads locally. It collects the confirmation itself in the same round
//! trip (`confirmation`), or leaves that to the leader. A leader with a read lease (`lease`) sends no request, and nor
//! does a follower with a grant (`local`).
//!
//! Staleness is bounded without comparing clocks. Data applied up to a read index is at least as new as the moment when
//! the request for it was *sent*, on this node's monotonic clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use super::{RETRY_PAUSE, ReadIndexSource, Selection};
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::batching::{Arrival, Arrivals, BatchFiller, ServingRuntime};
use crate::raft::context::RaftContext;
use crate::raft::leadership::Leader;
use crate::raft::pacing::{PAUSE_MIN, RoundSpacing, RoundStarts, pause_end};
use crate::raft::peer::messages::{ReadIndexRefusal, Request, Response};
use crate::raft::peer::peers::PeerError;
use crate::raft::store::state_store::AppliedTo;
use crate::rate_limit::RetryGate;
use crate::transport::Channel;
use crate::types::LogIndex;

/// The most reads that wait for the next round. Further reads are rejected at once.
const WAITING_MAX: usize = 65_536;

/// The most rounds in flight. At a distance, a read then waits 1/12 of a round trip on average, and two connections
/// per member remain for other calls.
const ROUNDS_MAX: usize = 6;

/// Why a read barrier failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// No leader was known in time.
    #[error("there is no leader at present")]
    NoLeader,
    /// The leader could not confirm its leadership in time.
    #[error("the leader can't reach a quorum")]
    NoQuorum,
    /// This node did not apply the log up to the read index in time.
    #[error("this node lags behind the leader")]
    Lagging,
    /// Too many reads wait.
    #[error("too many reads are waiting")]
    Overloaded,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// Proof that the log up to `index` contains every write acknowledged before `sent_at`.
#[derive(Debug, Clone, Copy)]
struct Barrier {
    index: LogIndex,
    sent_at: Instant,
    /// Whether the index is from a grant. Its entry may never commit.
    is_local: bool,
}

type Round = Result<Barrier, BarrierError>;

/// A read that waits for the next round.
struct WaitingRead {
    reply: oneshot::Sender<Round>,
    allows_local: bool,
}

/// How fresh the local data is, as proven by the last barrier that was applied.
#[derive(Debug, Clone)]
pub(in crate::raft) struct Freshness {
    origin: Instant,
    /// Microseconds from `origin` to when the last applied read index was requested, plus one; zero if there is none.
    proven: Arc<AtomicU64>,
}

impl Freshness {
    fn new() -> Self {
        Self { origin: clock::now(), proven: Arc::default() }
    }

    fn prove(&self, sent_at: Instant) {
        let micros = sent_at.saturating_duration_since(self.origin).as_micros();
        self.proven.fetch_max(u64::try_from(micros).unwrap_or(u64::MAX - 1) + 1, Ordering::AcqRel);
    }

    /// The local data is no older than this; `None` if nothing was ever proven.
    pub(in crate::raft) fn staleness(&self) -> Option<Duration> {
        let micros = self.proven.load(Ordering::Acquire).checked_sub(1)?;
        Some(clock::now().saturating_duration_since(self.origin + Duration::from_micros(micros)))
    }
}

/// The handle for waiting at a read barrier. Cheap to clone.
#[derive(Clone)]
pub(in crate::raft) struct ReadBarrier {
    queue: mpsc::Sender<WaitingRead>,
    arrivals: Arc<Arrivals>,
    applied: latest_value::Receiver<AppliedTo>,
    node: Arc<RaftContext>,
    freshness: Freshness,
    retries: Arc<RetryGate>,
}

impl ReadBarrier {
    /// A barrier and the loop that drives it.
    pub(in crate::raft) fn new(source: ReadIndexSource, serving: ServingRuntime) -> (Self, BarrierLoop) {
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        let arrivals = Arrivals::new(serving.clone());
        let barrier = Self {
            queue,
            arrivals: Arc::clone(&arrivals),
            applied: source.node.state.applied(),
            node: Arc::clone(&source.node),
            freshness: Freshness::new(),
            retries: Arc::default(),
        };
        (barrier, BarrierLoop { source, waiting, arrivals, serving })
    }

    pub(in crate::raft) fn freshness(&self) -> &Freshness {
        &self.freshness
    }

    /// Returns once everything acknowledged before the call is applied here. Tries until `deadline`, or until this node
    /// is cut off or is a leader that has lost its quorum.
    pub(in crate::raft) async fn wait(&self, deadline: Instant) -> Result<(), BarrierError> {
        let mut outages = self.node.leadership.outages();
        tokio::select! {
            biased;
            result = self.attempts(deadline) => result,
            Ok(outage) = outages.wait_for(|outage| outage.is_active()) => {
                Err(if outage.lost_quorum { BarrierError::NoQuorum } else { BarrierError::NoLeader })
            }
        }
    }

    async fn attempts(&self, deadline: Instant) -> Result<(), BarrierError> {
        let mut last = None;
        let mut allows_local = true;
        loop {
            let mut changes = self.node.leadership.subscribe();
            let leader = self.node.leadership.vote().leader_id;
            let error = match tokio::time::timeout_at(deadline, self.round(allows_local)).await {
                Ok(Ok(barrier)) => {
                    if last.is_some() {
                        self.retries.open();
                    }
                    // A new leader may return the index of its uncommitted first entry. If it is replaced, the next
                    // leader's log may be shorter, and stay so until the next write.
                    let leader_replaced = self.node.leadership.replaced(leader);
                    // If commits are slow, the leader's read index is applied much sooner than the end of the log.
                    let local_wait = self.node.peers.contacts.commit_timeout().min((deadline - barrier.sent_at) / 2);
                    let until = if barrier.is_local { barrier.sent_at + local_wait } else { deadline };
                    tokio::select! {
                        biased;
                        applied = self.wait_applied(barrier, until) => match applied {
                            Err(BarrierError::Lagging) if until < deadline => allows_local = false,
                            applied => return applied,
                        },
                        () = leader_replaced => {}
                    }
                    continue;
                }
                Ok(Err(error @ (BarrierError::Stopping | BarrierError::Overloaded))) => return Err(error),
                Ok(Err(error)) => error,
                Err(_) => return Err(last.unwrap_or_else(|| self.timeout_error())),
            };
            if clock::now() + RETRY_PAUSE >= deadline {
                return Err(error);
            }
            last = Some(error);
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = self.retries.pause(RETRY_PAUSE, deadline) => {}
            }
        }
    }

    /// The error for a first round that timed out. If there is a leader, no quorum has confirmed it.
    fn timeout_error(&self) -> BarrierError {
        let has_leader = self.node.leadership.leader() == Leader::Me
            || self.node.leadership.leader_heard(self.node.timers.election_min) != Leader::None;
        if has_leader { BarrierError::NoQuorum } else { BarrierError::NoLeader }
    }

    async fn round(&self, allows_local: bool) -> Round {
        let (reply, answer) = oneshot::channel();
        self.queue.try_send(WaitingRead { reply, allows_local }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => BarrierError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => BarrierError::Stopping,
        })?;
        let _outstanding = self.arrivals.record(1, Arrival::Local);
        answer.await.unwrap_or(Err(BarrierError::Stopping))
    }

    async fn wait_applied(&self, barrier: Barrier, deadline: Instant) -> Result<(), BarrierError> {
        let reached = |applied: &AppliedTo| applied.position.is_some_and(|position| position.index >= barrier.index);
        if !reached(&self.applied.borrow()) {
            let mut applied = self.applied.clone();
            match tokio::time::timeout_at(deadline, applied.wait_for(reached)).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return Err(BarrierError::Stopping),
                Err(_) => return Err(BarrierError::Lagging),
            }
        }
        // A broken state has only passed over the entries.
        if self.node.state.integrity.is_broken() {
            return Err(BarrierError::Lagging);
        }
        self.freshness.prove(barrier.sent_at);
        Ok(())
    }
}

impl ReadIndexSource {
    /// How long one round may take.
    pub(in crate::raft) fn timeout(&self) -> Duration {
        self.node.timers.election_max
    }

    /// A read index confirmed by a quorum after this call began.
    async fn obtain(&self) -> Result<LogIndex, BarrierError> {
        let timeout = self.timeout();
        match self.node.leadership.leader() {
            Leader::Me => self.as_leader(timeout).await.map_err(|refusal| match refusal {
                ReadIndexRefusal::NotLeader(_) => BarrierError::NoLeader,
                ReadIndexRefusal::NoQuorum => BarrierError::NoQuorum,
            }),
            Leader::Other(id, member) => {
                // Only the leader can count the witness.
                if !self.node.peers.witness.is_known_engaged()
                    && let Some(result) =
                        self.confirm_leadership(id, Some(&member), Selection::Needed).await.transpose()
                {
                    self.node.leadership.set_leader_lacks_quorum(false);
                    return result;
                }
                let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                let request = Request::ReadIndex { timeout_ms };
                let answer = self.node.peers.call(id, &member, Channel::Heartbeat, &request, timeout).await;
                // A leader without a quorum may use up all the time that it was given.
                self.node.leadership.set_leader_lacks_quorum(matches!(
                    answer,
                    Ok(Response::ReadIndex(Err(ReadIndexRefusal::NoQuorum))) | Err(PeerError::Call(_))
                ));
                match answer {
                    Ok(Response::ReadIndex(Ok(index))) => Ok(index),
                    Ok(Response::ReadIndex(Err(ReadIndexRefusal::NoQuorum))) => Err(BarrierError::NoQuorum),
                    // The member is unreachable or no longer the leader, so this node knows no leader.
                    Ok(_) | Err(_) => Err(BarrierError::NoLeader),
                }
            }
            Leader::None => Err(BarrierError::NoLeader),
        }
    }

    /// The read index of this node, if it leads.
    pub(in crate::raft) async fn as_leader(&self, timeout: Duration) -> Result<LogIndex, ReadIndexRefusal> {
        if let Some(index) = self.read_by_lease().await {
            return Ok(index);
        }
        self.confirmed_by_members(timeout).await
    }
}

/// The single task that asks for read indexes.
pub(in crate::raft) struct BarrierLoop {
    source: ReadIndexSource,
    waiting: mpsc::Receiver<WaitingRead>,
    arrivals: Arc<Arrivals>,
    serving: ServingRuntime,
}

impl BarrierLoop {
    pub(in crate::raft) async fn run(mut self) {
        let mut rounds = FuturesUnordered::new();
        let mut filler = BatchFiller::new(self.arrivals);
        let mut starts = RoundStarts::default();
        loop {
            let latency = self.source.node.peers.contacts.distances().quorum;
            let spacing = RoundSpacing { latency, pause_min: PAUSE_MIN, rounds_max: ROUNDS_MAX };
            let next_at = starts.next_at(spacing);
            let is_due = next_at.is_some_and(|at| at <= clock::now());
            tokio::select! {
                biased;
                Some(()) = rounds.next() => {
                    starts.end();
                    filler.round_ended();
                }
                () = pause_end(next_at), if !is_due => {}
                first = self.waiting.recv(), if is_due => {
                    let Some(first) = first else { return };
                    filler.fill(filler.expected(spacing.depth()), || 1 + self.waiting.len()).await;
                    filler.round_begins();
                    let mut readers = vec![first];
                    while let Ok(reader) = self.waiting.try_recv() {
                        readers.push(reader);
                    }
                    starts.begin();
                    rounds.push(round(&self.source, &self.serving, readers));
                }
            }
        }
    }
}

/// Runs one round for the readers that were waiting when it started.
async fn round(source: &ReadIndexSource, serving: &ServingRuntime, readers: Vec<WaitingRead>) {
    let sent_at = clock::now();
    let leader = source.node.leadership.vote().leader_id.node_id;
    let allows_local = readers.iter().all(|reader| reader.allows_local);
    let obtain = async {
        if allows_local && let Some(index) = source.read_by_grant().await {
            return Ok((index, true));
        }
        Ok((source.obtain().await?, false))
    };
    // `obtain` has a shorter timeout of its own. This one also covers the steps that do not check it.
    let obtained = tokio::select! {
        biased;
        obtained = tokio::time::timeout(source.timeout() * 2, obtain) => obtained,
        // The readers retry at the next leader.
        () = source.node.leadership.detector().abandoned(leader) => Ok(Err(BarrierError::NoLeader)),
    };
    let round =
        obtained.unwrap_or(Err(BarrierError::NoQuorum)).map(|(index, is_local)| Barrier { index, sent_at, is_local });
    serving.send_all(readers.into_iter().map(|reader| (reader.reply, round.clone())).collect());
}
