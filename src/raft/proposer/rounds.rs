//! Decides when the next round of commands starts.
//!
//! One round at a time leaves the disk and the network idle in turn. Many small rounds use CPU that reads need. So a
//! further round starts only once it is as full as the last one and has a minimum size. With 64 clients on two cores,
//! puts are 25 % faster than with one round at a time. Without the minimum size, a load of 9 reads per put is 20 %
//! slower; with it, there is no loss.
//!
//! On a high-latency network, a further round also starts a fraction of a round trip after the last one, whatever its
//! size ([`RoundLimits`]).
//!
//! Commands whose caller has stopped waiting are not proposed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::sender::{RoundSender, refuse, refuse_forwarded};
use super::{ProposalGroup, ProposeError};
use crate::clock::{self, Instant};
use crate::raft::batching::BatchFiller;
use crate::raft::config::Timers;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::log_store::FlushTime;
use crate::transport::tcp::CONNECTIONS_PER_CHANNEL_MAX;
use crate::transport::{BoxFuture, OLD_FRAME_BYTES_MAX};
use crate::types::NodeId;

/// The most rounds in flight into this node's own log. Measured with 64 and 256 clients: two gave up to 15 % more than
/// one, three no more than two.
pub(in crate::raft) const OWN_ROUNDS_MAX: usize = 2;

/// The minimum number of commands for an additional concurrent round into this node's own log.
pub(in crate::raft) const OWN_FURTHER_MIN: usize = 16;

/// The most forwarded rounds in flight. At the leader, a forwarded round first waits for the current round to end. With
/// one in flight, a command therefore waits for up to four rounds. Two or three gave 15 to 25 % more throughput than
/// one.
const FORWARDED_ROUNDS_MAX: usize = 3;

/// The minimum number of commands for an additional concurrent round to the leader, which merges it with others.
const FORWARDED_FURTHER_MIN: usize = 4;

/// Rounds that start per round trip on a high-latency network. A command waits 1/32 of a round trip on average. At
/// 80 ms, a leader handles at most 200 rounds per second.
const FAR_ROUNDS: u32 = 16;

/// The most rounds in flight into this node's own log on a high-latency network. A slow member processes rounds
/// sequentially, so beyond this number, fewer and fuller rounds are faster.
const FAR_ROUNDS_MAX: usize = 24;

/// A further round that is not full waits for this multiple of the local flush time, so that members with similar disks
/// are not kept busy with small rounds.
const FAR_FLUSHES: u32 = 2;

/// On a high-latency network, how many forwarded rounds start per two round trips, which is how long one takes. Each
/// needs its own connection.
const FAR_FORWARDED_ROUNDS: u32 = CONNECTIONS_PER_CHANNEL_MAX as u32;

/// The most orphaned rounds, which are still in flight to a former leader, on a local network. With more, no new round
/// starts until one of them ends.
const ORPHANED_ROUNDS_MAX: usize = 4;

/// The most commands in one entry.
const ENTRY_COMMANDS_MAX: usize = 1_024;

/// An entry is not filled beyond this many bytes; a single larger command still gets its own.
const ENTRY_BYTES_TARGET: usize = 1024 * 1024;

/// The limit for the expected response size of an entry's commands (`sizes::reply_weight`). It is half of the largest
/// message that the leader can return to a follower of any release.
const ENTRY_REPLY_BYTES_TARGET: usize = OLD_FRAME_BYTES_MAX / 2;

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

/// How many rounds may be in flight, and the pause after which a further one may start without being full.
#[derive(Debug, Clone, Copy)]
struct RoundLimits {
    rounds_max: usize,
    pause: Option<Duration>,
}

/// The limits for local rounds and for forwarded rounds.
#[derive(Debug, Clone, Copy)]
struct LimitTable {
    own: RoundLimits,
    forwarded: RoundLimits,
    /// The most rounds in flight to former leaders.
    orphaned_max: usize,
}

impl LimitTable {
    /// The limits for the round-trip time of `timers`.
    fn of(timers: Timers) -> Self {
        if !timers.far() {
            let near = |rounds_max| RoundLimits { rounds_max, pause: None };
            let (own, forwarded) = (near(OWN_ROUNDS_MAX), near(FORWARDED_ROUNDS_MAX));
            return Self { own, forwarded, orphaned_max: ORPHANED_ROUNDS_MAX };
        }
        let own = RoundLimits { rounds_max: FAR_ROUNDS_MAX, pause: Some(timers.rtt / FAR_ROUNDS) };
        let pause = Some(timers.rtt * 2 / FAR_FORWARDED_ROUNDS);
        let forwarded = RoundLimits { rounds_max: FAR_FORWARDED_ROUNDS as usize, pause };
        // Allows all rounds to two former leaders. This limit protects memory, which the queue's byte limit also
        // bounds.
        Self { own, forwarded, orphaned_max: 2 * own.rounds_max }
    }
}

/// A round in flight. Returns the epoch in which it started, and the groups that were certainly not proposed.
type Round = BoxFuture<'static, (u64, Vec<ProposalGroup>)>;

/// The rounds in flight.
struct InFlight {
    limit_table: LimitTable,
    flush: FlushTime,
    rounds: FuturesUnordered<Round>,
    /// The destination of new rounds.
    to: Option<Destination>,
    /// Incremented whenever the destination changes.
    epoch: u64,
    /// The number of rounds in flight that started in this epoch. The others are orphaned.
    current: usize,
    /// How many commands went into the last round.
    last: usize,
    /// When the last round started.
    last_began: Instant,
}

impl InFlight {
    fn new(timers: Timers, flush: FlushTime) -> Self {
        let (rounds, last_began) = (FuturesUnordered::new(), clock::now());
        Self { limit_table: LimitTable::of(timers), flush, rounds, to: None, epoch: 0, current: 0, last: 0, last_began }
    }

    /// Sets the destination of new rounds. A change orphans the rounds in flight.
    fn set_destination(&mut self, to: Destination) {
        if self.to != Some(to) {
            (self.to, self.current) = (Some(to), 0);
            self.epoch += 1;
        }
    }

    /// The limits for the current destination, and the minimum number of commands for an additional round.
    fn limits(&self) -> (RoundLimits, usize) {
        match self.to {
            Some(Destination::Own) => {
                let pause = self.limit_table.own.pause.map(|pause| pause.max(self.flush.get() * FAR_FLUSHES));
                (RoundLimits { pause, ..self.limit_table.own }, OWN_FURTHER_MIN)
            }
            Some(Destination::Other(_)) => (self.limit_table.forwarded, FORWARDED_FURTHER_MIN),
            None => (RoundLimits { rounds_max: 1, pause: None }, 1),
        }
    }

    /// The commands that a round needs to start without a pause.
    fn size_min(&self) -> usize {
        if self.current == 0 { 0 } else { self.last.max(self.limits().1) }
    }

    /// Whether another round may start with `waiting` commands.
    fn has_capacity(&self, waiting: usize) -> bool {
        let limits = self.limits().0;
        let orphaned = self.rounds.len() - self.current;
        let full = waiting >= self.size_min();
        let pause_is_over = || limits.pause.is_some_and(|pause| clock::now() >= self.last_began + pause);
        self.current < limits.rounds_max && orphaned <= self.limit_table.orphaned_max && (full || pause_is_over())
    }

    /// When another round may begin although it is not full; `None` if not before one ends.
    fn paused_until(&self) -> Option<Instant> {
        let pause = self.limits().0.pause.filter(|_| self.awaits_more())?;
        Some(self.last_began + pause)
    }

    /// Whether a round could start if more commands waited.
    fn awaits_more(&self) -> bool {
        self.has_capacity(usize::MAX)
    }

    /// Starts a round.
    fn begin(&mut self, size: usize, round: impl Future<Output = Vec<ProposalGroup>> + Send + 'static) {
        let epoch = self.epoch;
        (self.last, self.last_began) = (size, clock::now());
        self.current += 1;
        self.rounds.push(Box::pin(async move { (epoch, round.await) }));
    }

    /// Waits for a round to end, and returns its groups that were certainly not proposed. Never returns if none is in
    /// flight.
    async fn end(&mut self) -> Vec<ProposalGroup> {
        let Some((epoch, unproposed)) = self.rounds.next().await else { return std::future::pending().await };
        self.current -= usize::from(epoch == self.epoch);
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
        let (mut commands, mut bytes, mut reply_bytes) = (0, 0, 0);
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
    leadership: Leadership,
    /// No command is forwarded to a leader that has been silent for longer, because the outcome would likely be
    /// unknown.
    silence: Duration,
    queue: Queue,
    in_flight: InFlight,
    filler: BatchFiller,
    /// No round starts before this time, unless the leadership changes.
    pause: Option<Instant>,
    shutdown: CancellationToken,
}

impl ProposerLoop {
    pub(super) fn new(
        sender: RoundSender,
        leadership: Leadership,
        in_flight: (Timers, FlushTime),
        queue: Queue,
        filler: BatchFiller,
        shutdown: CancellationToken,
    ) -> Self {
        let silence = in_flight.0.leader_silence();
        let in_flight = InFlight::new(in_flight.0, in_flight.1);
        Self { sender: Arc::new(sender), leadership, silence, queue, in_flight, filler, pause: None, shutdown }
    }

    pub(in crate::raft) async fn run(mut self) {
        let shutdown = self.shutdown.clone();
        tokio::select! {
            biased;
            () = self.drive() => {}
            () = shutdown.cancelled() => {}
        }
    }

    /// Returns once no more commands can be submitted.
    async fn drive(&mut self) {
        let mut changes = self.leadership.subscribe();
        let mut outages = self.leadership.outages();
        loop {
            let outage = *outages.borrow_and_update();
            let is_rejecting = outage.is_active();
            if is_rejecting {
                self.reject_waiting(if outage.lost_quorum { &ProposeError::NoQuorum } else { &ProposeError::NoLeader });
            }
            let leader = self.leadership.leader_heard(self.silence);
            // Switch to a new leader even before its first message arrives. That message does not wake this task, so
            // rounds that are stuck at the old leader would hold up all later commands.
            let destination = match &leader {
                Leader::None => Destination::of(&self.leadership.leader()),
                heard => Destination::of(heard),
            };
            destination.into_iter().for_each(|to| self.in_flight.set_destination(to));
            let may_begin = self.pause.is_none() && self.in_flight.awaits_more();
            if may_begin {
                self.queue.receive();
            }
            let (weight, expected) = (self.queue.weight(), if is_rejecting { 0 } else { self.filler.expected() });
            if may_begin && weight >= expected && self.in_flight.has_capacity(weight) {
                let groups = self.queue.take();
                if !groups.is_empty() {
                    self.filler.round_begins();
                    self.begin(leader, groups);
                    continue;
                }
            }
            let (paused, size_min) = (self.pause.is_some(), self.in_flight.size_min());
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

/// Waits for the end of a pause. Never returns if there is none.
async fn pause_end(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Destination = Destination::Other(NodeId::new(7));

    fn near() -> InFlight {
        InFlight::new(Timers::default(), FlushTime::default())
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

    #[test]
    fn on_a_high_latency_network_a_further_round_waits_only_a_fraction_of_a_round_trip() {
        let flush = FlushTime::default();
        let mut rounds = InFlight::new(Timers::for_rtt(Duration::from_millis(80)), flush.clone());
        for (to, pause, limit) in [(Destination::Own, 5_000, 24), (LEADER, 20_000, 8)] {
            let pause = Duration::from_micros(pause);
            rounds.set_destination(to);
            for count in 0..limit {
                if count > 0 {
                    rounds.last_began = clock::now() + pause;
                    assert!(!rounds.has_capacity(1), "{count} rounds to {to:?}");
                    assert_eq!(rounds.paused_until(), Some(rounds.last_began + pause));
                }
                // As if the last round had started earlier.
                rounds.last_began = clock::now() - pause;
                begin(&mut rounds, 1);
            }
            rounds.last_began = clock::now() - pause;
            assert!(!rounds.has_capacity(1_000) && rounds.paused_until().is_none(), "{to:?}");
        }
        // A slow disk lengthens the pause.
        flush.note(Duration::from_millis(30));
        rounds.set_destination(Destination::Own);
        begin(&mut rounds, 1);
        assert_eq!(rounds.paused_until(), Some(rounds.last_began + Duration::from_millis(60)));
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
        assert_eq!((rounds.current, rounds.rounds.len()), (0, ORPHANED_ROUNDS_MAX));
    }
}
