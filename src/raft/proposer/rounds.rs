//! Decides when the next round of commands starts.
//!
//! One round at a time leaves the disk and the network idle in turn. Many small rounds use CPU that reads need. So a
//! further round starts only once it is as full as the last one and has a minimum size. With 64 clients on two cores,
//! puts are 25 % faster than with one round at a time. Without the minimum size, a load of 9 reads per put is 20 %
//! slower; with it, there is no loss.
//!
//! At a distance, a further round also starts a short pause after the last one, whatever its size (`pacing`).
//!
//! Commands whose caller has stopped waiting are not proposed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::sender::{RoundSender, refuse, refuse_forwarded};
use super::{ProposalGroup, ProposeError};
use crate::clock::{self, Instant};
use crate::raft::batching::BatchFiller;
use crate::raft::health::contacts::Distances;
use crate::raft::leadership::Leader;
use crate::raft::pacing::{PAUSE_MIN, RoundSpacing, RoundStarts, pause_end};
use crate::transport::tcp::FORWARD_CONNECTIONS_MAX;
use crate::transport::{BoxFuture, FRAME_BYTES_MAX};
use crate::types::NodeId;

/// The most rounds in flight into this node's own log on loopback. With 64 and 256 clients, two gave up to 15 % more
/// than one, three no more than two.
pub(in crate::raft) const OWN_ROUNDS_MAX: usize = 2;

/// The minimum number of commands for an additional concurrent round into this node's own log.
pub(in crate::raft) const OWN_FURTHER_MIN: usize = 16;

/// The most forwarded rounds in flight on loopback. At the leader, each first waits for the current round to end. With
/// one in flight, a command therefore waits for up to four rounds. Two or three gave 15 to 25 % more throughput than
/// one.
const FORWARDED_ROUNDS_MAX: usize = 3;

/// The minimum number of commands for an additional concurrent round to the leader, which merges it with others.
const FORWARDED_FURTHER_MIN: usize = 4;

/// The most rounds in flight into this node's own log, at any distance.
const OWN_DEPTH_MAX: usize = 64;

/// The most orphaned rounds, which are still in flight to a former leader. With more, no new round starts until one of
/// them ends. It allows all rounds to two former leaders.
const ORPHANED_ROUNDS_MAX: usize = 2 * OWN_DEPTH_MAX;

/// The most commands in one entry.
const ENTRY_COMMANDS_MAX: usize = 1_024;

/// An entry is not filled beyond this many bytes; a single larger command still gets its own.
const ENTRY_BYTES_TARGET: usize = 1024 * 1024;

/// The limit for the expected response size of an entry's commands (`sizes::reply_weight`). That size is only a
/// guess, so the limit is far below the largest message that the leader can return to a follower.
const ENTRY_REPLY_BYTES_TARGET: usize = FRAME_BYTES_MAX / 4;

/// The pause before a retry, after the presumed leader has rejected a round.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Where a round goes: into this node's own log, or to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    Own,
    Other(NodeId),
}

impl Destination {
    fn of(leader: &Leader) -> Option<Self> {
        match leader {
            Leader::Me => Some(Self::Own),
            Leader::Other(id, _) => Some(Self::Other(*id)),
            Leader::None => None,
        }
    }
}

/// A round in flight. Returns the epoch in which it started, and the groups that were certainly not proposed.
type Round = BoxFuture<'static, (u64, Vec<ProposalGroup>)>;

/// The rounds in flight.
#[derive(Default)]
struct InFlight {
    distances: Distances,
    mean_flush: Duration,
    rounds: FuturesUnordered<Round>,
    /// The destination of new rounds.
    to: Option<Destination>,
    /// Incremented whenever the destination changes.
    epoch: u64,
    /// The rounds in flight that started in this epoch. The others are orphaned.
    current: RoundStarts,
    /// How many commands went into the last round.
    last: usize,
}

impl InFlight {
    /// Sets the destination of new rounds. A change orphans the rounds in flight.
    fn set_destination(&mut self, to: Destination) {
        if self.to != Some(to) {
            self.to = Some(to);
            self.current = RoundStarts::default();
            self.epoch += 1;
        }
    }

    /// The spacing of rounds that are not full.
    fn spacing(&self) -> RoundSpacing {
        let Self { distances, mean_flush, .. } = *self;
        if self.to == Some(Destination::Own) {
            // An earlier entry would only wait for the disk.
            let pause_min = mean_flush.max(PAUSE_MIN);
            return RoundSpacing { latency: distances.quorum, pause_min, rounds_max: OWN_DEPTH_MAX };
        }
        // Each forwarded round takes a connection until the leader responds.
        let latency = distances.leader + distances.quorum + distances.flush;
        RoundSpacing { latency, pause_min: PAUSE_MIN, rounds_max: FORWARD_CONNECTIONS_MAX }
    }

    /// The full rounds that may be in flight at no distance, and the minimum number of commands for a further one.
    fn full_rounds(&self) -> (usize, usize) {
        match self.to {
            Some(Destination::Own) => (OWN_ROUNDS_MAX, OWN_FURTHER_MIN),
            Some(Destination::Other(_)) | None => (FORWARDED_ROUNDS_MAX, FORWARDED_FURTHER_MIN),
        }
    }

    /// The commands that a round needs to start without a pause.
    fn size_min(&self) -> usize {
        if self.current.count() == 0 { 0 } else { self.last.max(self.full_rounds().1) }
    }

    /// Whether another round may start with `waiting` commands.
    fn has_capacity(&self, waiting: usize) -> bool {
        let spacing = self.spacing();
        let current = self.current.count();
        let has_slot =
            current < spacing.depth().max(self.full_rounds().0) && self.rounds.len() - current <= ORPHANED_ROUNDS_MAX;
        has_slot && (waiting >= self.size_min() || self.current.next_at(spacing).is_some_and(|at| at <= clock::now()))
    }

    /// When another round may begin although it is not full; `None` if not before one ends.
    fn paused_until(&self) -> Option<Instant> {
        self.current.next_at(self.spacing()).filter(|_| self.current.count() > 0 && self.awaits_more())
    }

    /// Whether a round could start if more commands waited.
    fn awaits_more(&self) -> bool {
        self.has_capacity(usize::MAX)
    }

    /// Starts a round.
    fn begin(&mut self, size: usize, round: impl Future<Output = Vec<ProposalGroup>> + Send + 'static) {
        let epoch = self.epoch;
        self.last = size;
        self.current.begin();
        self.rounds.push(Box::pin(async move { (epoch, round.await) }));
    }

    /// Waits for a round to end, and returns its groups that were certainly not proposed. Never returns if none is in
    /// flight.
    async fn end(&mut self) -> Vec<ProposalGroup> {
        let Some((epoch, unproposed)) = self.rounds.next().await else { return std::future::pending().await };
        if epoch == self.epoch {
            self.current.end();
        }
        unproposed
    }
}

/// The submitted groups, and those that await a retry.
pub(super) struct Queue {
    submitted: mpsc::Receiver<ProposalGroup>,
    /// How many commands were submitted and not taken yet.
    count: Arc<AtomicUsize>,
    /// Groups ahead of `submitted`: retries, and groups that were received but are not in a round yet.
    first: VecDeque<ProposalGroup>,
}

impl Queue {
    pub(super) fn new(submitted: mpsc::Receiver<ProposalGroup>, count: Arc<AtomicUsize>) -> Self {
        Self { submitted, count, first: VecDeque::new() }
    }

    /// How many commands wait.
    fn commands(&self) -> usize {
        let first: usize = self.first.iter().map(|group| group.commands.len()).sum();
        first + self.count.load(Ordering::Relaxed)
    }

    /// The queue's size for deciding whether a round is full: its commands, or `usize::MAX` once they fill half an
    /// entry. A few large values are thus in flight together, and those at a follower do not wait for a round each.
    fn weight(&self) -> usize {
        let bytes: usize = self.first.iter().map(|group| group.size.bytes).sum();
        if bytes >= ENTRY_BYTES_TARGET / 2 { usize::MAX } else { self.commands() }
    }

    /// Waits for another group and queues it. Returns `false` if the channel is closed.
    async fn more(&mut self) -> bool {
        let Some(group) = self.submitted.recv().await else { return false };
        self.count.fetch_sub(group.commands.len(), Ordering::Relaxed);
        self.first.push_back(group);
        true
    }

    /// Waits until the next round may have its `expected` size, or the `size_min` that the rounds in flight require.
    /// Returns `false` if the channel is closed.
    async fn fill(&mut self, filler: &mut BatchFiller, expected: usize, size_min: usize) -> bool {
        match self.weight() {
            weight if expected > 0 && weight < size_min => filler.arrivals(size_min, || self.weight()).await,
            weight if expected > 0 && weight > 0 => filler.fill(expected, || self.weight()).await,
            _ => return self.more().await,
        }
        true
    }

    /// Receives the groups of up to one entry, so that [`Self::weight`] includes their bytes.
    fn receive(&mut self) {
        while self.first.len() < ENTRY_COMMANDS_MAX
            && let Ok(group) = self.submitted.try_recv()
        {
            self.count.fetch_sub(group.commands.len(), Ordering::Relaxed);
            self.first.push_back(group);
        }
    }

    fn pop(&mut self) -> Option<ProposalGroup> {
        self.first.pop_front().or_else(|| {
            let group = self.submitted.try_recv().ok()?;
            self.count.fetch_sub(group.commands.len(), Ordering::Relaxed);
            Some(group)
        })
    }

    /// Takes the groups whose callers still wait, up to the size of one entry.
    fn take(&mut self) -> Vec<ProposalGroup> {
        let now = clock::now();
        self.first.retain(|group| group.is_wanted(now));
        let mut commands = 0;
        let mut bytes = 0;
        let mut reply_bytes = 0;
        let mut groups: Vec<ProposalGroup> = Vec::new();
        while let Some(group) = self.pop() {
            if !group.is_wanted(now) {
                continue;
            }
            commands += group.commands.len();
            bytes += group.size.bytes;
            reply_bytes += group.reply_bytes;
            let full =
                commands > ENTRY_COMMANDS_MAX || bytes > ENTRY_BYTES_TARGET || reply_bytes > ENTRY_REPLY_BYTES_TARGET;
            if !groups.is_empty() && full {
                self.first.push_front(group);
                break;
            }
            groups.push(group);
        }
        groups
    }
}

/// The single task that starts rounds.
pub(in crate::raft) struct ProposerLoop {
    sender: Arc<RoundSender>,
    queue: Queue,
    in_flight: InFlight,
    filler: BatchFiller,
    /// No round starts before this time, unless the leadership changes.
    pause: Option<Instant>,
}

impl ProposerLoop {
    pub(super) fn new(sender: RoundSender, queue: Queue, filler: BatchFiller) -> Self {
        Self { sender: Arc::new(sender), queue, in_flight: InFlight::default(), filler, pause: None }
    }

    /// Returns once no more commands can be submitted.
    pub(in crate::raft) async fn run(mut self) {
        let node = Arc::clone(&self.sender.node);
        let mut changes = node.leadership.subscribe();
        let mut outages = node.leadership.outages();
        loop {
            let outage = *outages.borrow_and_update();
            let is_rejecting = outage.is_active();
            if is_rejecting {
                self.reject_waiting(if outage.lost_quorum { &ProposeError::NoQuorum } else { &ProposeError::NoLeader });
            }
            // No command is forwarded to a leader that has long been silent, because the outcome would likely be
            // unknown.
            let leader = node.leadership.leader_heard(node.timers.leader_silence());
            // Switch to a new leader even before its first message arrives. That message does not wake this task, so
            // rounds that are stuck at the old leader would hold up all later commands.
            let destination = match &leader {
                Leader::None => Destination::of(&node.leadership.leader()),
                heard => Destination::of(heard),
            };
            destination.into_iter().for_each(|to| self.in_flight.set_destination(to));
            self.in_flight.distances = node.peers.contacts.distances();
            self.in_flight.mean_flush = node.log.metrics().flush_time.get();
            let may_begin = self.pause.is_none() && self.in_flight.awaits_more();
            if may_begin {
                self.queue.receive();
            }
            let weight = self.queue.weight();
            let expected = if is_rejecting { 0 } else { self.filler.expected(self.in_flight.spacing().depth()) };
            if may_begin && weight >= expected && self.in_flight.has_capacity(weight) {
                let groups = self.queue.take();
                if !groups.is_empty() {
                    self.filler.round_begins();
                    self.begin(leader, groups);
                    continue;
                }
            }
            let paused = self.pause.is_some();
            let size_min = self.in_flight.size_min();
            let next_round_at = self.in_flight.paused_until().filter(|_| !paused && self.queue.commands() > 0);
            tokio::select! {
                biased;
                unproposed = self.in_flight.end() => {
                    self.try_again(unproposed);
                    self.filler.round_ended();
                }
                () = changes.changed() => self.pause = None,
                () = pause_end(self.pause), if paused => self.pause = None,
                () = pause_end(next_round_at), if next_round_at.is_some() => {}
                Ok(()) = outages.changed() => {}
                more = self.queue.fill(&mut self.filler, expected, size_min), if is_rejecting || may_begin => {
                    if !more {
                        return;
                    }
                    // Under load, more commands are about to arrive.
                    if self.in_flight.last > 1 && expected == 0 && !is_rejecting {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
    }

    /// Begins a round with these groups.
    fn begin(&mut self, leader: Leader, groups: Vec<ProposalGroup>) {
        let sender = self.sender.clone();
        let size = groups.iter().map(|group| group.commands.len()).sum();
        match leader {
            // The entry would not be replicated, so the commands wait for the next leader.
            Leader::Me if sender.node.peers.contacts.own_health().yielding.is_some() => {
                self.try_again(refuse_forwarded(groups, None));
            }
            Leader::Me => self.in_flight.begin(size, sender.propose(groups)),
            Leader::Other(id, member) => {
                let groups = refuse_forwarded(groups, Some(id));
                self.in_flight.begin(size, sender.forward(id, member, groups));
            }
            Leader::None => self.try_again(refuse_forwarded(groups, None)),
        }
    }

    /// Rejects every queued command, none of which was proposed.
    fn reject_waiting(&mut self, error: &ProposeError) {
        while let Some(group) = self.queue.pop() {
            refuse(vec![group], |_| true, error);
        }
    }

    /// Requeues groups that were certainly not proposed, for a retry after a pause.
    fn try_again(&mut self, groups: Vec<ProposalGroup>) {
        if !groups.is_empty() {
            self.queue.first.extend(groups);
            self.pause = Some(clock::now() + RETRY_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Destination = Destination::Other(NodeId::new(7));

    fn near() -> InFlight {
        InFlight::default()
    }

    fn begin(rounds: &mut InFlight, groups: usize) {
        assert!(rounds.has_capacity(groups));
        rounds.begin(groups, std::future::pending());
    }

    #[test]
    fn a_pipelined_proposal_batch_waits_until_it_is_as_large_as_the_previous_batch() {
        let mut rounds = near();
        rounds.set_destination(Destination::Own);
        begin(&mut rounds, 20);
        assert!(!rounds.has_capacity(19) && rounds.awaits_more());
        begin(&mut rounds, 20);
        assert!(!rounds.has_capacity(1_000) && !rounds.awaits_more());
    }

    #[test]
    fn a_proposal_batch_below_the_minimum_size_waits_for_the_batch_in_flight() {
        let mut rounds = near();
        rounds.set_destination(Destination::Own);
        begin(&mut rounds, 1);
        assert!(!rounds.has_capacity(OWN_FURTHER_MIN - 1) && rounds.has_capacity(OWN_FURTHER_MIN));
        rounds.set_destination(LEADER);
        begin(&mut rounds, 1);
        assert!(!rounds.has_capacity(FORWARDED_FURTHER_MIN - 1) && rounds.has_capacity(FORWARDED_FURTHER_MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn at_a_distance_a_further_round_waits_only_a_fraction_of_a_round_trip() {
        let mut rounds = near();
        let rtt = Duration::from_millis(128);
        rounds.distances = Distances { leader: rtt, quorum: rtt, ..Distances::default() };
        for (to, pause, limit) in [(Destination::Own, 2, 64), (LEADER, 8, 32)] {
            let pause = Duration::from_millis(pause);
            rounds.set_destination(to);
            for count in 0..limit {
                if count > 0 {
                    assert!(!rounds.has_capacity(1), "{count} rounds to {to:?}");
                    assert_eq!(rounds.paused_until(), Some(clock::now() + pause));
                }
                tokio::time::advance(pause).await;
                begin(&mut rounds, 1);
            }
            tokio::time::advance(pause).await;
            assert!(!rounds.has_capacity(1_000) && rounds.paused_until().is_none(), "{to:?}");
        }
        // A slow disk lengthens the pause.
        rounds.mean_flush = Duration::from_millis(30);
        rounds.set_destination(Destination::Own);
        begin(&mut rounds, 1);
        assert_eq!(rounds.paused_until(), Some(clock::now() + Duration::from_millis(30)));
    }

    #[tokio::test]
    async fn a_round_starts_at_once_when_none_is_in_flight() {
        let mut rounds = near();
        rounds.set_destination(LEADER);
        rounds.begin(500, std::future::ready(Vec::new()));
        assert!(rounds.end().await.is_empty());
        assert!(rounds.has_capacity(1));
    }

    #[tokio::test]
    async fn rounds_to_former_leaders_block_new_rounds_only_above_the_limit() {
        let mut rounds = near();
        let ends: Vec<_> = (0..=ORPHANED_ROUNDS_MAX as u64)
            .map(|leader| {
                rounds.set_destination(Destination::Other(NodeId::new(leader)));
                assert!(rounds.has_capacity(1));
                let (end, ended) = tokio::sync::oneshot::channel::<()>();
                rounds.begin(1, async move {
                    let _ = ended.await;
                    Vec::new()
                });
                end
            })
            .collect();
        rounds.set_destination(Destination::Own);
        assert!(!rounds.has_capacity(1) && !rounds.awaits_more());
        // The end of an orphaned round must not count as the end of a current one.
        drop(ends);
        rounds.end().await;
        assert!(rounds.has_capacity(1));
        assert_eq!((rounds.current.count(), rounds.rounds.len()), (0, ORPHANED_ROUNDS_MAX));
    }
}
