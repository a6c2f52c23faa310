//! The simulated network. Every request and response is a packet whose delay or loss follows from the seed.
//!
//! A link decides on each packet in an order that depends only on the seed. A call ends by its deadline, or earlier if
//! its connection is dead. A call to a stopped process is refused if the link is intact. Raft's own requests may be
//! duplicated and reordered, which a real connection would not do. Forwarded commands and snapshot parts are never
//! duplicated. Byte streams are not simulated.
//!
//! A directed run can turn on a model of TCP: pooled `connections`, their `names`, and retransmission of the packets
//! that a cut drops.

mod connections;
pub(crate) mod holds;
pub(crate) mod names;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::clock::Instant;
use quorate::internals::raft::types::Vote;
use quorate::internals::raft::vote_given;
use quorate::internals::transport::{BoxFuture, CallError, Channel, FRAME_BYTES_MAX, Pipe, Transport};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use self::connections::{Conditions, PooledLine};
use self::holds::Holds;
use self::names::NameServer;
use crate::sim::geography::{Geography, LinkDelays};

/// A call that lost a packet breaks after this many steps if the link is up by then, as when TCP retransmits and the
/// peer responds with a reset. Otherwise the call would hang until its deadline, which is a minute for a snapshot part
/// and 15 minutes for an installation. Appends, votes and client requests time out sooner than this.
const LOSS_NOTICED: u64 = 2_000;

/// The steps until TCP first retransmits a packet. Each further pause is twice as long.
const RETRANSMISSION: u64 = 200;

/// A machine's number; its address follows from it.
pub(crate) type MachineIndex = usize;

/// The address of a machine.
pub(crate) fn address(place: MachineIndex) -> String {
    format!("n{}:1", place + 1)
}

pub(crate) fn place_of(address: &str) -> Option<MachineIndex> {
    address.strip_prefix('n')?.strip_suffix(":1")?.parse::<MachineIndex>().ok()?.checked_sub(1)
}

/// The delays and fault rates of links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkConditions {
    /// The minimum and maximum delay of a packet, in steps.
    pub(crate) delay: (u64, u64),
    /// Lost packets per thousand.
    pub(crate) lost: u32,
    /// Duplicated requests per thousand.
    pub(crate) doubled: u32,
    /// Packets per thousand that take ten times as long.
    pub(crate) late: u32,
}

/// Why a call got no response.
#[derive(Debug, Clone, Copy)]
enum Lost {
    /// The connection was refused, so the request was not executed.
    Refused,
    /// The connection broke, so the request may have been executed.
    Broken,
}

type Answered = oneshot::Sender<Result<Bytes, Lost>>;

enum Sent {
    Call {
        from: MachineIndex,
        to: MachineIndex,
        channel: Channel,
        request: Bytes,
        answered: Answered,
        pipe: Option<u64>,
    },
    Answer {
        id: u64,
        from: MachineIndex,
        to: MachineIndex,
        pipe: Option<u64>,
        answer: Option<Bytes>,
    },
}

/// A request or response in transit.
#[derive(Clone)]
pub(crate) struct Packet {
    pub(crate) id: u64,
    pub(crate) from: MachineIndex,
    pub(crate) to: MachineIndex,
    /// The pipelined connection, if any. Packets in a pipe stay in order, and losing one breaks the pipe.
    pub(crate) pipe: Option<u64>,
    pub(crate) load: Load,
}

/// The contents of a packet.
#[derive(Clone)]
pub(crate) enum Load {
    Request(Channel, Bytes),
    Answer(Bytes),
    /// The connection was closed or refused. True if the request may have been executed.
    NoAnswer(bool),
}

/// Where transports and handlers put what they send.
#[derive(Clone, Default)]
pub(crate) struct Outbox {
    sent: Arc<Mutex<Vec<Sent>>>,
    pipes: Arc<AtomicU64>,
    /// The votes in responses that granted a vote or accepted a leader, by responder.
    given: Arc<Mutex<Vec<(MachineIndex, Vote)>>>,
    conditions: Arc<Mutex<Conditions>>,
}

impl Outbox {
    /// The transport of a machine.
    pub(crate) fn transport(&self, from: MachineIndex) -> Arc<dyn Transport> {
        Arc::new(PooledLine::new(Line { outbox: self.clone(), from }))
    }

    /// Sends the answer to a request; `None` closes the connection.
    pub(crate) fn answer(&self, request: &Packet, answer: Option<Bytes>) {
        let Packet { id, from, to, pipe, .. } = *request;
        if let (Load::Request(Channel::Heartbeat | Channel::Append | Channel::Control, asked), Some(answer)) =
            (&request.load, &answer)
            && let Some(vote) = vote_given(asked, answer)
        {
            self.given.lock().push((to, vote));
        }
        let sent = Sent::Answer { id, from: to, to: from, pipe, answer };
        self.sent.lock().push(sent);
    }

    /// Drains the votes that responses have carried since the last call.
    pub(crate) fn take_given(&self) -> Vec<(MachineIndex, Vote)> {
        std::mem::take(&mut self.given.lock())
    }
}

struct Line {
    outbox: Outbox,
    from: MachineIndex,
}

impl Line {
    async fn exchange(&self, peer: &str, channel: Channel, request: Bytes, by: Instant) -> Result<Bytes, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(CallError::TooLarge { bytes: request.len(), limit: FRAME_BYTES_MAX });
        }
        let peer_name = peer.to_owned();
        let Some(to) = place_of(peer) else {
            return Err(CallError::Unreachable { peer: peer_name, reason: "there is no such address".into() });
        };
        let (answered, answer) = oneshot::channel();
        self.outbox.sent.lock().push(Sent::Call { from: self.from, to, channel, request, answered, pipe: None });
        let (peer, reason) = (peer_name, |reason: &str| reason.to_owned());
        match timeout_at(by, answer).await {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(Ok(Err(Lost::Refused))) => Err(CallError::Unreachable { peer, reason: reason("nobody listens there") }),
            Ok(Ok(Err(Lost::Broken)) | Err(_)) => Err(CallError::NoAnswer { peer, reason: reason("it broke") }),
            Err(_elapsed) => Err(CallError::NoAnswer { peer, reason: reason("the deadline passed") }),
        }
    }
}

impl Transport for Line {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.exchange(peer, channel, request, deadline))
    }

    fn has_pipes(&self) -> bool {
        true
    }

    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        let opened = place_of(peer).map(|to| {
            let id = self.outbox.pipes.fetch_add(1, Ordering::Relaxed);
            let pipe = LinePipe {
                outbox: self.outbox.clone(),
                peer: peer.to_owned(),
                from: self.from,
                to,
                channel,
                id,
                in_flight: VecDeque::new(),
            };
            Box::new(pipe) as Box<dyn Pipe>
        });
        let none = || CallError::Unreachable { peer: peer.to_owned(), reason: "there is no such address".into() };
        Box::pin(std::future::ready(opened.ok_or_else(none)))
    }
}

/// The sending end of a pipe. Opening always succeeds; a failure shows at the first lost request.
struct LinePipe {
    outbox: Outbox,
    peer: String,
    from: MachineIndex,
    to: MachineIndex,
    channel: Channel,
    id: u64,
    in_flight: VecDeque<oneshot::Receiver<Result<Bytes, Lost>>>,
}

impl LinePipe {
    async fn next(&mut self, by: Instant) -> Result<Bytes, CallError> {
        let Some(oldest) = self.in_flight.front_mut() else { return std::future::pending().await };
        let answered = timeout_at(by, oldest).await;
        self.in_flight.pop_front();
        match answered {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(_) => Err(CallError::NoAnswer { peer: self.peer.clone(), reason: "the pipe broke".into() }),
            Err(_elapsed) => Err(CallError::NoAnswer { peer: self.peer.clone(), reason: "the deadline passed".into() }),
        }
    }
}

impl Pipe for LinePipe {
    fn send<'a>(&'a mut self, request: Bytes, _deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        let (answered, answer) = oneshot::channel();
        let (from, to, channel, pipe) = (self.from, self.to, self.channel, Some(self.id));
        self.outbox.sent.lock().push(Sent::Call { from, to, channel, request, answered, pipe });
        self.in_flight.push_back(answer);
        Box::pin(std::future::ready(Ok(())))
    }

    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.next(deadline))
    }
}

/// The state of a pipe that has carried a request.
#[derive(Default)]
struct PipeState {
    /// The arrival step of its last packet, in each direction.
    requests_until: u64,
    answers_until: u64,
    broken: bool,
    ends: Option<(MachineIndex, MachineIndex)>,
    /// Its requests that have no answer yet.
    calls: Vec<u64>,
}

/// The network, with all packets in flight.
pub(crate) struct Network {
    pub(crate) outbox: Outbox,
    random: SmallRng,
    link_conditions: LinkConditions,
    /// The number of active cuts of each direction.
    cuts: BTreeMap<(MachineIndex, MachineIndex), u32>,
    /// The (caller, callee) pairs whose connections are reset, with one entry per active fault.
    resets: Vec<(MachineIndex, MachineIndex)>,
    /// The (caller, callee) pairs whose requests are dropped, with one entry per active fault. Responses pass.
    blocked: Vec<(MachineIndex, MachineIndex)>,
    /// The last backoff of each packet that TCP is retransmitting, by packet number.
    pauses: BTreeMap<u64, u64>,
    /// By pipe and sender, the step of the next retransmission. Later packets wait for it.
    stalled: BTreeMap<(u64, MachineIndex), u64>,
    pub(crate) delays: LinkDelays,
    pub(crate) holds: Holds,
    in_flight: BTreeMap<(u64, u64), Packet>,
    waiting: BTreeMap<u64, (MachineIndex, MachineIndex, Answered)>,
    /// Calls that will get no response, as (step at which the caller notices, call).
    dead: BTreeSet<(u64, u64)>,
    pipes: BTreeMap<u64, PipeState>,
    numbers: u64,
}

impl Network {
    pub(crate) fn new(random: SmallRng, link_conditions: LinkConditions) -> Self {
        Self {
            outbox: Outbox::default(),
            random,
            link_conditions,
            cuts: BTreeMap::new(),
            resets: Vec::new(),
            blocked: Vec::new(),
            pauses: BTreeMap::new(),
            stalled: BTreeMap::new(),
            delays: Geography::LOCAL.delays,
            holds: Holds::default(),
            in_flight: BTreeMap::new(),
            waiting: BTreeMap::new(),
            dead: BTreeSet::new(),
            pipes: BTreeMap::new(),
            numbers: 0,
        }
    }

    pub(crate) fn with_delays(self, delays: LinkDelays) -> Self {
        Self { delays, ..self }
    }

    /// Breaks the open calls of `from` to `to`. New connections are accepted and then closed, as by a proxy.
    pub(crate) fn begin_reset(&mut self, from: MachineIndex, to: MachineIndex) {
        self.resets.push((from, to));
        let pipes = self.pipes.iter().filter(|(_, state)| state.ends == Some((from, to)));
        for pipe in pipes.map(|(pipe, _)| *pipe).collect::<Vec<_>>() {
            self.break_pipe(pipe);
        }
        // A caller sees a dropped sender as a broken connection.
        self.waiting.retain(|_, (caller, callee, _)| (*caller, *callee) != (from, to));
    }

    pub(crate) fn end_reset(&mut self, from: MachineIndex, to: MachineIndex) {
        let position = self.resets.iter().position(|reset| *reset == (from, to));
        self.resets.swap_remove(position.expect("the reset has begun"));
    }

    /// Turns on the TCP model, in which opening a connection takes twice `round_trip` steps.
    pub(crate) fn model_tcp(&mut self, round_trip: u64) {
        self.outbox.conditions.lock().round_trip = Some(Duration::from_millis(round_trip));
    }

    /// Makes new connections of the TCP model look up their peer's name.
    pub(crate) fn set_name_server(&mut self, server: NameServer) {
        self.outbox.conditions.lock().name_server = Some(server);
    }

    fn models_tcp(&self) -> bool {
        self.outbox.conditions.lock().round_trip.is_some()
    }

    /// Breaks all open calls, and each idle connection when it is next used. New connections work.
    pub(crate) fn reset_old_connections(&mut self) {
        self.outbox.conditions.lock().epoch += 1;
        for pipe in self.pipes.keys().copied().collect::<Vec<_>>() {
            self.break_pipe(pipe);
        }
        self.waiting.clear();
    }

    /// Starts or stops dropping the requests that `from` sends to `to`.
    pub(crate) fn block_calls(&mut self, from: MachineIndex, to: MachineIndex, on: bool) {
        match self.blocked.iter().position(|blocked| *blocked == (from, to)) {
            Some(position) if !on => drop(self.blocked.swap_remove(position)),
            _ => self.blocked.push((from, to)),
        }
        self.share_cuts();
    }

    fn share_cuts(&self) {
        let cut =
            self.cuts.iter().filter(|(_, cuts)| **cuts > 0).flat_map(|((from, to), _)| [(*from, *to), (*to, *from)]);
        self.outbox.conditions.lock().unconnectable = cut.chain(self.blocked.iter().copied()).collect();
    }

    fn drops(&self, packet: &Packet) -> bool {
        let is_blocked = matches!(packet.load, Load::Request(..)) && self.blocked.contains(&(packet.from, packet.to));
        is_blocked || self.is_cut(packet.from, packet.to)
    }

    /// The step at which TCP next tries to deliver a packet, if it can't now.
    fn retransmission(&mut self, now: u64, number: u64, packet: &Packet) -> Option<u64> {
        let connection = packet.pipe.map(|pipe| (pipe, packet.from));
        let stalled = connection.and_then(|connection| self.stalled.get(&connection)).filter(|until| **until > now);
        if stalled.is_some() || !self.drops(packet) {
            return stalled.copied();
        }
        let at = now + *self.pauses.entry(number).and_modify(|pause| *pause *= 2).or_insert(RETRANSMISSION);
        self.stalled.extend(connection.map(|connection| (connection, at)));
        Some(at)
    }

    pub(crate) fn set_link_conditions(&mut self, link_conditions: LinkConditions) {
        self.link_conditions = link_conditions;
    }

    /// Adds or removes one cut of a direction.
    pub(crate) fn cut(&mut self, from: MachineIndex, to: MachineIndex, on: bool) {
        let cuts = self.cuts.entry((from, to)).or_default();
        *cuts = if on { *cuts + 1 } else { cuts.saturating_sub(1) };
        self.share_cuts();
    }

    fn is_cut(&self, from: MachineIndex, to: MachineIndex) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|cuts| *cuts > 0)
    }

    /// A process has died. Its own calls are dropped. Calls to it break: at once if the machine sends a reset, else
    /// later.
    pub(crate) fn gone(&mut self, now: u64, place: MachineIndex, sends_reset: bool) {
        let touches = |state: &PipeState| state.ends.is_some_and(|(from, to)| from == place || to == place);
        let torn: Vec<u64> = self.pipes.iter().filter(|(_, state)| touches(state)).map(|(pipe, _)| *pipe).collect();
        torn.into_iter().for_each(|pipe| self.break_pipe(pipe));
        let (gone, rest): (BTreeMap<_, _>, _) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition(|(_, (from, to, _))| *from == place || (sends_reset && *to == place));
        self.waiting = rest;
        for (_, (_, _, answered)) in gone {
            // Its caller may be gone as well.
            let _ = answered.send(Err(Lost::Broken));
        }
        let undelivered = self.waiting.iter().filter(|(_, (_, to, _))| *to == place);
        self.dead.extend(undelivered.map(|(call, _)| (now + LOSS_NOTICED, *call)));
    }

    /// Breaks the calls whose loss was at least `LOSS_NOTICED` steps ago.
    fn notice_losses(&mut self, now: u64) {
        while let Some((_, call)) = self.dead.first().copied().filter(|(at, _)| *at <= now) {
            self.dead.pop_first();
            let Some((from, to, _)) = self.waiting.get(&call) else { continue };
            if self.is_cut(*from, *to) || self.is_cut(*to, *from) {
                self.dead.insert((now + LOSS_NOTICED, call));
            } else if let Some((_, _, answered)) = self.waiting.remove(&call) {
                // Its caller may have given up.
                let _ = answered.send(Err(Lost::Broken));
            }
        }
    }

    /// Dispatches the packets sent since the last step.
    pub(crate) fn post(&mut self, now: u64) {
        self.notice_losses(now);
        let sent = std::mem::take(&mut *self.outbox.sent.lock());
        for sent in sent {
            match sent {
                Sent::Call { from, to, channel, request, answered, pipe } => {
                    self.numbers += 1;
                    let id = self.numbers;
                    self.waiting.insert(id, (from, to, answered));
                    if let Some(pipe) = pipe {
                        let state = self.pipes.entry(pipe).or_default();
                        state.ends = Some((from, to));
                        state.calls.push(id);
                    }
                    let doubled = match channel {
                        _ if pipe.is_some() => 0,
                        Channel::Heartbeat | Channel::Append => self.link_conditions.doubled,
                        _ => 0,
                    };
                    let twice = self.random.random_range(0..1_000) < doubled;
                    let packet = Packet { id, from, to, pipe, load: Load::Request(channel, request) };
                    if twice {
                        self.dispatch(now, packet.clone());
                    }
                    self.dispatch(now, packet);
                }
                Sent::Answer { id, from, to, pipe, answer } => {
                    let load = answer.map_or(Load::NoAnswer(true), Load::Answer);
                    self.dispatch(now, Packet { id, from, to, pipe, load });
                }
            }
        }
        if now.is_multiple_of(1_024) {
            self.waiting.retain(|_, (_, _, answered)| !answered.is_closed());
            let waiting = &self.waiting;
            self.pipes.retain(|_, state| {
                state.calls.retain(|call| waiting.contains_key(call));
                // Remember broken pipes, so that their late packets are dropped.
                state.broken || !state.calls.is_empty()
            });
        }
    }

    fn dispatch(&mut self, now: u64, packet: Packet) {
        let LinkConditions { delay, lost, late, .. } = self.link_conditions;
        let is_lost = self.random.random_range(0..1_000) < lost;
        let factor = if self.random.random_range(0..1_000) < late { 10 } else { 1 };
        let mut at = now + self.random.random_range(delay.0..=delay.1) * factor + self.delays[packet.from][packet.to];
        at = self.holds.arrival(&packet, at);
        let goes = !is_lost && (!self.drops(&packet) || self.models_tcp());
        if let Some(pipe) = packet.pipe {
            let state = self.pipes.entry(pipe).or_default();
            if state.broken || !goes {
                return self.break_pipe(pipe);
            }
            let is_request = matches!(packet.load, Load::Request(..));
            let until = if is_request { &mut state.requests_until } else { &mut state.answers_until };
            at = at.max(*until);
            *until = at;
        }
        if goes {
            self.numbers += 1;
            self.in_flight.insert((at, self.numbers), packet);
        } else {
            self.dead.insert((now + LOSS_NOTICED, packet.id));
        }
    }

    /// Fails a pipe's pending calls and all later ones.
    fn break_pipe(&mut self, pipe: u64) {
        let state = self.pipes.entry(pipe).or_default();
        state.broken = true;
        for call in std::mem::take(&mut state.calls) {
            if let Some((_, _, answered)) = self.waiting.remove(&call) {
                // Its caller may have given up.
                let _ = answered.send(Err(Lost::Broken));
            }
        }
    }

    /// The next packet that arrives by `now`.
    pub(crate) fn next_due(&mut self, now: u64) -> Option<Packet> {
        loop {
            let first = self.in_flight.first_entry().filter(|first| first.key().0 <= now)?;
            let ((_, number), packet) = first.remove_entry();
            if self.models_tcp()
                && let Some(at) = self.retransmission(now, number, &packet)
            {
                self.in_flight.insert((at, number), packet);
                continue;
            }
            let broken = |pipe: u64| self.pipes.get(&pipe).is_some_and(|state| state.broken);
            let cut = self.drops(&packet);
            let is_reset = matches!(packet.load, Load::Request(..)) && self.resets.contains(&(packet.from, packet.to));
            if is_reset && !cut && packet.pipe.is_none() {
                self.dispatch(now, Packet { from: packet.to, to: packet.from, load: Load::NoAnswer(true), ..packet });
                continue;
            }
            if !cut && !is_reset && !packet.pipe.is_some_and(broken) {
                return Some(packet);
            }
            match packet.pipe {
                Some(pipe) => self.break_pipe(pipe),
                None => drop(self.dead.insert((now + LOSS_NOTICED, packet.id))),
            }
        }
    }

    /// Delivers a response to its caller, if that still waits.
    pub(crate) fn hand_over(&mut self, packet: Packet) {
        let Some((_, _, answered)) = self.waiting.remove(&packet.id) else { return };
        // The caller may have timed out.
        let _ = answered.send(match packet.load {
            Load::Answer(answer) => Ok(answer),
            Load::NoAnswer(may_be_done) => Err(if may_be_done { Lost::Broken } else { Lost::Refused }),
            Load::Request(..) => unreachable!("a request is no answer"),
        });
    }

    /// Refuses a request that arrived at a machine without a process.
    pub(crate) fn refuse(&mut self, now: u64, request: &Packet) {
        let Packet { id, from, to, pipe, .. } = *request;
        let packet = Packet { id, from: to, to: from, pipe, load: Load::NoAnswer(false) };
        self.dispatch(now, packet);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::task::Poll;

    use rand::SeedableRng;

    use super::*;

    const FINE: LinkConditions = LinkConditions { delay: (1, 1), lost: 0, doubled: 0, late: 0 };
    const LOSING: LinkConditions = LinkConditions { lost: 1_000, ..FINE };

    /// The steps until a call with a 15-minute deadline fails, while `happens` injects faults.
    async fn ends_after(happens: fn(&mut Network, u64), is_answered: bool) -> u64 {
        let mut wire = Network::new(SmallRng::seed_from_u64(1), FINE);
        let (line, deadline) = (wire.outbox.transport(0), quorate::internals::clock::now() + Duration::from_mins(15));
        let mut call = line.call("n2:1", Channel::Snapshot, Bytes::new(), deadline);
        let mut now = 0;
        loop {
            if let Poll::Ready(answer) = futures::poll!(&mut call) {
                assert!(matches!(answer, Err(CallError::NoAnswer { .. })), "{answer:?}");
                return now;
            }
            now += 1;
            assert!(now < 10_000, "it does not end");
            happens(&mut wire, now);
            wire.post(now);
            while let Some(request) = wire.next_due(now).filter(|_| is_answered) {
                wire.outbox.answer(&request, Some(Bytes::new()));
            }
        }
    }

    #[apply(current_thread_test!)]
    async fn a_call_that_gets_no_answer_ends_soon_after_the_machines_can_reach_each_other() {
        tokio::time::pause();
        type Case = (&'static str, fn(&mut Network, u64), bool, Range<u64>);
        let noticed = LOSS_NOTICED..LOSS_NOTICED + 5;
        let cases: [Case; 4] = [
            ("the request is lost", |wire, _| wire.set_link_conditions(LOSING), false, noticed.clone()),
            (
                "the answer is lost",
                |wire, now| wire.set_link_conditions(if now < 2 { FINE } else { LOSING }),
                true,
                noticed.clone(),
            ),
            (
                "the machine is gone",
                |wire, now| {
                    if now == 3 {
                        wire.gone(now, 1, false);
                    }
                },
                false,
                noticed,
            ),
            (
                "it is cut off meanwhile",
                |wire, now| {
                    if now == 2 || now == 3_000 {
                        wire.cut(0, 1, now == 2);
                    }
                },
                false,
                3_000..3_000 + LOSS_NOTICED,
            ),
        ];
        for (case, happens, is_answered, expected) in cases {
            let after = ends_after(happens, is_answered).await;
            assert!(expected.contains(&after), "{case}: after {after} steps");
        }
    }
}
