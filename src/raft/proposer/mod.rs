//! Batches waiting commands into log entries (group commit).
//!
//! A commit round costs about the same however many commands it carries, so the next round fills while others are in
//! flight. On the leader, a round is one Raft entry. On a follower, it is one forwarded call.
//!
//! A round ends when its outcome is known or its last caller has stopped waiting. It ends with an unknown outcome when
//! its leader is cut off or stops responding. After a leader change, a round in flight to the old leader may still
//! complete, but no longer delays new rounds.
//!
//! - "Not proposed" is returned only for a command that was not and never will be proposed.
//! - A command whose outcome is unknown is never retried here.
//! - A forwarded command takes one hop.
//! - A queued command is dropped when its caller stops waiting.
//! - The queue is bounded in count and in bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::rounds::{ProposerLoop, Queue};
use self::sender::RoundSender;
use self::sizes::{payload_bytes, reply_weight};
use super::batching::{Arrival, Arrivals, BatchFiller, ServingRuntime};
use super::early_commit::Origin;
use super::leadership::{Leader, Leadership};
use super::log_store::LogProgress;
use super::metrics::ProposerMetrics;
use super::read::ReadIndexSource;
use crate::clock::{self, Instant};
use crate::state::Outcome;
use crate::state::command::Command;
use crate::telemetry::stages::{self, Stage, StageTimes};
use crate::types::NodeId;

#[cfg(test)]
pub(super) use self::rounds::{OWN_FURTHER_MIN, OWN_ROUNDS_MAX};

mod rounds;
mod sender;
pub(super) mod sizes;

/// The most groups of commands in the queue. Further groups are rejected at once.
const WAITING_MAX: usize = 16_384;

/// The most bytes in the queue. A group that would exceed it is rejected at once, unless the queue is empty.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Commands of this size can fill a round by their bytes before they fill it by their number.
const LARGE_COMMAND_BYTES: usize = 16 * 1024;

/// Why a command has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed: no leader was known in time.
    #[error("there is no leader at present")]
    NoLeader,
    /// Not proposed: this node leads, but has lost its quorum.
    #[error("the leader can't reach a quorum")]
    NoQuorum,
    /// Not proposed: the queue is full.
    #[error("too many commands are waiting")]
    Overloaded,
    /// Not proposed: it was forwarded to this node, which is not the leader. Holds the leader's id, if known.
    #[error("this node is not the leader")]
    NotLeader(Option<NodeId>),
    /// Not proposed: the node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// Proposed; whether it is or will be applied is not known.
    #[error("{0}")]
    Unknown(String),
}

/// The stage of a group of commands. The proposer moves it from queued to proposed, or the waiting caller from queued
/// to abandoned. Whichever comes first decides which outcome the caller may get.
#[derive(Debug, Default)]
struct ProposalStage(AtomicU8, Mutex<RoundProgress>);

/// How far the round of a group has come. The slow-request log reports it, also for a caller that stops waiting.
#[derive(Debug, Clone, Copy, Default)]
enum RoundProgress {
    #[default]
    Queued,
    /// Proposed to the local log at this time.
    Proposed(Instant),
    /// Sent to the leader at this time.
    Forwarded(Instant),
    Ended(StageTimes),
}

/// When it is dropped, reports the times of a group's round to the stopwatch of the current request.
struct RoundReport<'a> {
    stage: &'a ProposalStage,
    log: &'a LogProgress,
}

impl Drop for RoundReport<'_> {
    fn drop(&mut self) {
        let progress = *self.stage.1.lock();
        stages::reassign(|| match progress {
            RoundProgress::Queued => StageTimes::default(),
            RoundProgress::Proposed(at) => self.log.stage_times(None, at, clock::now()),
            RoundProgress::Forwarded(at) => StageTimes::default().with(Stage::Forwarding, at.elapsed()),
            RoundProgress::Ended(times) => times,
        });
    }
}

const QUEUED: u8 = 0;
const PROPOSED: u8 = 1;
const ABANDONED: u8 = 2;

impl ProposalStage {
    fn propose(&self) -> bool {
        self.0.compare_exchange(QUEUED, PROPOSED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    fn abandon(&self) -> bool {
        self.0.compare_exchange(QUEUED, ABANDONED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    fn is_abandoned(&self) -> bool {
        self.0.load(Ordering::Acquire) == ABANDONED
    }

    /// Marks the group as queued again, after an attempt that certainly had no effect.
    fn requeue(&self) {
        *self.1.lock() = RoundProgress::Queued;
        self.0.store(QUEUED, Ordering::Release);
    }
}

/// Commands that get their outcomes together: one from a local client, or a batch that a follower has forwarded.
struct ProposalGroup {
    commands: Vec<Command>,
    size: WaitingBytes,
    /// The expected size of the responses, in bytes.
    reply_bytes: usize,
    /// False if the group was already forwarded to this node.
    may_forward: bool,
    /// The follower that forwarded the commands, if it may commit them early.
    origin: Option<Origin>,
    deadline: Instant,
    stage: Arc<ProposalStage>,
    reply: oneshot::Sender<Result<Vec<Outcome>, ProposeError>>,
}

/// A share of the queue's byte limit, released on drop.
struct WaitingBytes {
    bytes: usize,
    all: Arc<AtomicUsize>,
}

impl WaitingBytes {
    fn take(bytes: usize, all: &Arc<AtomicUsize>) -> Option<Self> {
        let share = Self { bytes, all: Arc::clone(all) };
        let others = all.fetch_add(bytes, Ordering::AcqRel);
        (others == 0 || others + bytes <= WAITING_BYTES_MAX).then_some(share)
    }
}

impl Drop for WaitingBytes {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The handle for submitting commands. Cheap to clone.
#[derive(Clone)]
pub(super) struct Proposer {
    queue: mpsc::Sender<ProposalGroup>,
    /// How many commands are in the queue.
    queued: Arc<AtomicUsize>,
    arrivals: Arc<Arrivals>,
    waiting_bytes: Arc<AtomicUsize>,
    leadership: Leadership,
    log: Arc<LogProgress>,
    metrics: ProposerMetrics,
}

impl Proposer {
    /// A proposer and the loop that drives it. Measured round trips and flush times decide how often rounds start.
    pub(super) fn new(
        source: &ReadIndexSource,
        metrics: ProposerMetrics,
        serving: ServingRuntime,
    ) -> (Self, ProposerLoop) {
        let ReadIndexSource { node, early_commit } = source.clone();
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        let queued = Arc::new(AtomicUsize::new(0));
        let leadership = node.leadership.clone();
        let log = node.log.progress();
        let arrivals = Arrivals::new(serving.clone());
        let filler = BatchFiller::new(Arc::clone(&arrivals));
        let sender = RoundSender { node, metrics: metrics.clone(), log: log.clone(), early_commit, serving };
        let driver = ProposerLoop::new(sender, Queue::new(waiting, queued.clone()), filler);
        (Self { queue, queued, arrivals, waiting_bytes: Arc::default(), leadership, log, metrics }, driver)
    }

    /// Proposes commands, and waits until `deadline` for one outcome per command.
    pub(super) async fn submit(
        &self,
        commands: Vec<Command>,
        may_forward: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let mut pending = self.metrics.begin(commands.len());
        self.submit_from(None, commands, may_forward, deadline).await.inspect(|_| pending.finish())
    }

    /// Like [`Self::submit`]. The follower in `origin` may commit the commands early.
    pub(super) async fn submit_from(
        &self,
        origin: Option<Origin>,
        commands: Vec<Command>,
        may_forward: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, ProposeError> {
        if !may_forward {
            // Reject before queueing, so that the follower can retry at the real leader without delay.
            match self.leadership.leader() {
                Leader::Me => {}
                leader => return Err(ProposeError::NotLeader(leader.id())),
            }
        }
        let (reply, answer) = oneshot::channel();
        let stage = Arc::new(ProposalStage::default());
        let bytes = commands.iter().map(payload_bytes).sum();
        let size = WaitingBytes::take(bytes, &self.waiting_bytes).ok_or(ProposeError::Overloaded)?;
        let reply_bytes = commands.iter().map(reply_weight).sum();
        let group =
            ProposalGroup { commands, size, reply_bytes, may_forward, origin, deadline, stage: stage.clone(), reply };
        // Count first, because the loop subtracts as soon as it receives the group.
        let count = group.commands.len();
        self.queued.fetch_add(count, Ordering::Relaxed);
        self.queue.try_send(group).map_err(|error| {
            self.queued.fetch_sub(count, Ordering::Relaxed);
            match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopping,
            }
        })?;
        let arrival = match may_forward {
            _ if bytes >= count * LARGE_COMMAND_BYTES => Arrival::Large,
            true => Arrival::Local,
            false => Arrival::Forwarded,
        };
        let _outstanding = self.arrivals.record(count, arrival);
        let _report = RoundReport { stage: &stage, log: &self.log };
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            // The loop dropped the group without proposing it: its deadline has passed, or the node is stopping.
            Ok(Err(_)) if stage.abandon() && clock::now() >= deadline => Err(self.not_proposed()),
            Ok(Err(_)) if stage.is_abandoned() => Err(ProposeError::Stopping),
            Ok(Err(_)) if clock::now() < deadline => {
                Err(ProposeError::Unknown("the node stopped while the write was in flight".into()))
            }
            Err(_) if stage.abandon() => Err(self.not_proposed()),
            Ok(Err(_)) | Err(_) => {
                Err(ProposeError::Unknown("no quorum confirmed the write within the deadline".into()))
            }
        }
    }

    /// The error for a group that was not proposed before its deadline.
    fn not_proposed(&self) -> ProposeError {
        match self.leadership.leader() {
            Leader::Me => ProposeError::NoQuorum,
            Leader::Other(..) | Leader::None => ProposeError::NoLeader,
        }
    }
}

impl ProposalGroup {
    /// Whether a caller still waits for it.
    fn is_wanted(&self, now: Instant) -> bool {
        !self.reply.is_closed() && self.deadline > now
    }
}
