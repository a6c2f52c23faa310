//! One loop for each other member. It runs the probes that the roles of the two members need, side by side.
//!
//! The table of probes is in `docs/internals/architecture.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::{join, join_all};

use super::contacts::Contacts;
use super::probes::{LeaderCondition, Probes};
use super::watch::HealthWatch;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::context::RaftContext;
use crate::raft::leadership::{Leader, Leadership};
use crate::raft::membership::quorum::{data_members, is_voter};
use crate::raft::types::Vote;
use crate::transport::{BoxFuture, Pipe};
use crate::types::{Member, NodeId};

/// How often the connections that a failover needs are used, so that they stay in the transport's pool.
const WARM_INTERVAL: Duration = Duration::from_secs(20);

/// A healthy leader responds to the held call this many times per `Timers::failover_silence`.
const RESPONSES_PER_SILENCE: u32 = 3;

/// The pause between two rounds of connection checks. Each can cost a TLS handshake, and open connections serve
/// meanwhile.
const CHECK_PAUSE: Duration = Duration::from_secs(5);

/// Runs the loops of the current members, and the watch that decides from their results.
pub(in crate::raft) async fn run(node: Arc<RaftContext>) {
    let watch = HealthWatch::new(&node);
    join(watch.run(), run_loops(&node, &watch)).await;
}

/// A change of one member restarts only its loop, because the others' connections may be impossible to open again.
async fn run_loops(node: &RaftContext, watch: &HealthWatch<'_>) {
    let checks = &CheckRounds::new(node.peers.contacts.clone());
    let mut changes = node.leadership.subscribe();
    let mut loops: BTreeMap<NodeId, (Member, BoxFuture<'_, ()>)> = BTreeMap::new();
    loop {
        let membership = node.leadership.membership();
        let others: BTreeMap<_, _> = data_members(&membership).filter(|(id, _)| **id != node.peers.me).collect();
        loops.retain(|id, (member, _)| others.get(id) == Some(&&*member));
        for (&id, member) in others {
            loops.entry(id).or_insert_with(|| {
                let called = member.clone();
                let peer_loop = async move {
                    let probes = Probes { peers: &node.peers, id, member: &called };
                    PeerLoop::new(node, watch, checks, probes).run().await;
                };
                (member.clone(), Box::pin(peer_loop))
            });
        }
        checks.set_members(loops.keys().copied().collect());
        let has_peers = !loops.is_empty();
        let running: Vec<_> = loops.values_mut().map(|(_, peer_loop)| peer_loop).collect();
        tokio::select! {
            biased;
            () = changes.changed() => {}
            _ = join_all(running), if has_peers => {}
        }
    }
}

/// Whether this node asks a member for its reports. Voters ask each other, and so do a learner and the leader.
fn is_probed(leadership: &Leadership, id: NodeId) -> bool {
    let leader = leadership.leader();
    let membership = leadership.membership();
    let are_voters = is_voter(&membership, leadership.me()) && is_voter(&membership, id);
    are_voters || leader == Leader::Me || leader.id() == Some(id)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeKind {
    Report,
    ConnectionCheck,
    HeldCall,
    Ping,
    WarmUp,
}

/// The result of a probe, as far as the next one depends on it.
enum Outcome {
    Reported { next: Instant, pipe: Option<Box<dyn Pipe>> },
    Checked,
    LeaderProbed(LeaderCondition),
    LeaderPingFailed { next: Instant },
    VoterPinged { next: Instant },
    WarmedUp { is_warm: bool },
}

struct PeerLoop<'a> {
    node: &'a RaftContext,
    watch: &'a HealthWatch<'a>,
    checks: &'a CheckRounds,
    probes: Probes<'a>,
    /// The probes that are in flight, or wait for their time.
    pending: BTreeMap<ProbeKind, BoxFuture<'a, Outcome>>,
    /// This node's vote when the probes were chosen.
    vote: Vote,
    /// When the current held call begins.
    held_since: Instant,
    /// The pause before the next call to a leader that has failed.
    backoff: Duration,
}

impl<'a> PeerLoop<'a> {
    fn new(node: &'a RaftContext, watch: &'a HealthWatch<'a>, checks: &'a CheckRounds, probes: Probes<'a>) -> Self {
        Self {
            node,
            watch,
            checks,
            probes,
            pending: BTreeMap::new(),
            vote: node.leadership.vote(),
            held_since: clock::now(),
            backoff: Duration::ZERO,
        }
    }

    async fn run(mut self) {
        let mut changes = self.node.leadership.subscribe();
        self.report(clock::now(), None);
        if self.node.peers.transport.has_pipes() {
            self.check_connections();
        }
        self.choose_probes();
        loop {
            tokio::select! {
                biased;
                () = changes.changed() => self.choose_probes(),
                outcome = self.next_outcome() => self.repeat(outcome),
            }
        }
    }

    /// Polls in a fixed order, so that a simulation is reproducible.
    async fn next_outcome(&mut self) -> Outcome {
        poll_fn(|context| {
            for (&kind, probe) in &mut self.pending {
                if let Poll::Ready(outcome) = probe.as_mut().poll(context) {
                    self.pending.remove(&kind);
                    return Poll::Ready(outcome);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Replaces the probes that depend on the roles.
    fn choose_probes(&mut self) {
        let leadership = &self.node.leadership;
        let id = self.probes.id;
        let membership = leadership.membership();
        let now = clock::now();
        self.vote = leadership.vote();
        self.pending.retain(|kind, _| matches!(kind, ProbeKind::Report | ProbeKind::ConnectionCheck));
        match leadership.leader() {
            Leader::Me if is_voter(&membership, id) => self.ping_voter(now),
            Leader::Other(leader, _) => {
                // A learner needs these responses too, to distinguish slow calls from calls stuck since a partition.
                if leader == id {
                    self.backoff = self.node.retry_pause();
                    self.hold_call(now, false);
                }
                if is_voter(&membership, leadership.me()) && is_voter(&membership, id) {
                    // The first writes to a new leader need those connections themselves.
                    self.warm_up(if leader == id { now + WARM_INTERVAL } else { now });
                }
            }
            Leader::Me | Leader::None => {}
        }
    }

    fn repeat(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Reported { next, pipe } => self.report(next, pipe),
            Outcome::Checked => self.check_connections(),
            Outcome::LeaderProbed(condition) => self.judge_leader(condition),
            Outcome::LeaderPingFailed { next } => self.ping_leader(next),
            Outcome::VoterPinged { next } => self.ping_voter(next),
            Outcome::WarmedUp { is_warm } => {
                let pause = if is_warm { WARM_INTERVAL } else { self.node.timers.leader_silence() };
                self.warm_up(clock::now() + pause);
            }
        }
    }

    /// Suspects a leader that has failed or can't reach its followers, and calls it again.
    fn judge_leader(&mut self, condition: LeaderCondition) {
        let RaftContext { leadership, timers, .. } = self.node;
        let detector = leadership.detector();
        let is_unreachable = matches!(condition, LeaderCondition::Failed | LeaderCondition::Silent);
        leadership.set_leader_unreachable(is_unreachable);
        let contacts = detector.contacts();
        let is_heard = || leadership.leader_heard(timers.failover_silence()) != Leader::None;
        let next = match condition {
            LeaderCondition::NoQuorum if is_heard() => self.held_since + self.node.retry_pause(),
            LeaderCondition::Failed | LeaderCondition::NoQuorum => {
                detector.suspect(self.vote, contacts);
                let pause = self.backoff;
                self.backoff = (pause * 2).min(timers.heartbeat);
                clock::now() + pause
            }
            LeaderCondition::Leads => {
                detector.contact();
                self.backoff = self.node.retry_pause();
                self.held_since + self.hold()
            }
            LeaderCondition::Silent | LeaderCondition::Inconclusive => self.held_since + self.hold(),
        };
        self.hold_call(next, is_unreachable);
    }

    fn hold(&self) -> Duration {
        self.node.timers.failover_silence() / RESPONSES_PER_SILENCE
    }

    /// Replaces the pending probe of that kind.
    fn schedule(&mut self, kind: ProbeKind, at: Instant, probe: impl Future<Output = Outcome> + Send + 'a) {
        let probe = async move {
            tokio::time::sleep_until(at).await;
            probe.await
        };
        self.pending.insert(kind, Box::pin(probe));
    }

    fn report(&mut self, at: Instant, pipe: Option<Box<dyn Pipe>>) {
        let Self { node, probes, .. } = *self;
        self.schedule(ProbeKind::Report, at, async move {
            let next = clock::now() + node.timers.probe_interval();
            let is_needed = is_probed(&node.leadership, probes.id) || node.peers.contacts.is_awaited(probes.id);
            Outcome::Reported { next, pipe: if is_needed { probes.report(pipe).await } else { None } }
        });
    }

    fn check_connections(&mut self) {
        let Self { node, checks, probes, .. } = *self;
        self.schedule(ProbeKind::ConnectionCheck, checks.due(), async move {
            let contacts = &node.peers.contacts;
            let error = if is_probed(&node.leadership, probes.id) { probes.check_connections().await } else { None };
            if let Some(error) = error.as_ref().filter(|_| !contacts.blocks_connections(probes.id)) {
                tracing::warn!(
                    member = probes.member.name,
                    %error,
                    "a member responds, but new connections or large packets fail; check firewalls, DNS and the MTU"
                );
            }
            checks.record(probes.id, error.is_some()).await;
            Outcome::Checked
        });
    }

    /// The held call may stay stuck after a network cut has healed, so pings run beside it once it is overdue.
    fn hold_call(&mut self, at: Instant, is_unreachable: bool) {
        let Self { probes, vote, .. } = *self;
        let hold = self.hold();
        self.held_since = at.max(clock::now());
        self.schedule(
            ProbeKind::HeldCall,
            at,
            async move { Outcome::LeaderProbed(probes.held_call(vote, hold).await) },
        );
        self.ping_leader(self.held_since + if is_unreachable { Duration::ZERO } else { hold * 2 });
    }

    fn ping_leader(&mut self, at: Instant) {
        let Self { node, probes, vote, .. } = *self;
        self.schedule(ProbeKind::Ping, at, async move {
            let next = clock::now() + node.timers.heartbeat;
            match probes.ping().await {
                Some(status) => Outcome::LeaderProbed(LeaderCondition::of(vote, &status)),
                None => Outcome::LeaderPingFailed { next },
            }
        });
    }

    fn ping_voter(&mut self, at: Instant) {
        let Self { node, watch, probes, vote, .. } = *self;
        self.schedule(ProbeKind::Ping, at, async move {
            watch.needs_pings().await;
            let next = clock::now() + node.timers.heartbeat;
            watch.note_ping(vote, probes.id, probes.ping().await).await;
            Outcome::VoterPinged { next }
        });
    }

    fn warm_up(&mut self, at: Instant) {
        let probes = self.probes;
        self.schedule(ProbeKind::WarmUp, at, async move { Outcome::WarmedUp { is_warm: probes.warm_up().await } });
    }
}

/// Keeps the connection checks of all members in rounds, and records the results of a round at once.
///
/// Otherwise a fault of this node or of DNS could look like one of the leader.
pub(super) struct CheckRounds {
    contacts: Contacts,
    round: latest_value::Sender<Round>,
}

#[derive(Clone)]
struct Round {
    due: Instant,
    members: BTreeSet<NodeId>,
    /// Whether the check has failed, for each member whose check has ended.
    results: BTreeMap<NodeId, bool>,
}

impl CheckRounds {
    pub(super) fn new(contacts: Contacts) -> Self {
        let round = Round { due: clock::now() + CHECK_PAUSE, members: BTreeSet::new(), results: BTreeMap::new() };
        Self { contacts, round: latest_value::Sender::new(round) }
    }

    /// When the checks of the current round begin.
    pub(super) fn due(&self) -> Instant {
        self.round.borrow().due
    }

    pub(super) fn set_members(&self, members: BTreeSet<NodeId>) {
        self.update(|round| round.members = members);
    }

    /// Returns once the round is complete.
    pub(super) async fn record(&self, id: NodeId, has_failed: bool) {
        let due = self.due();
        self.update(|round| round.results.extend([(id, has_failed)]));
        // Can't fail: `self` holds the sender.
        let _ = self.round.subscribe().wait_for(|round| round.due != due).await;
    }

    fn update(&self, change: impl FnOnce(&mut Round)) {
        self.round.send_if_modified(|round| {
            change(round);
            let is_complete =
                !round.results.is_empty() && round.members.iter().all(|id| round.results.contains_key(id));
            if is_complete {
                for (id, has_failed) in std::mem::take(&mut round.results) {
                    self.contacts.note_connection_check(id, has_failed);
                }
                round.due = clock::now() + CHECK_PAUSE;
            }
            is_complete
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_failed_check_counts_before_each_other_member_is_checked_or_removed() {
        let contacts = Contacts::default();
        let ids = [2, 3, 4].map(NodeId::new);
        ids.iter().for_each(|id| contacts.responded(*id, Duration::ZERO));
        let rounds = CheckRounds::new(contacts.clone());
        rounds.set_members(ids.into());
        tokio::time::sleep_until(rounds.due()).await;
        let mut checks = Box::pin(futures::future::join(rounds.record(ids[0], true), rounds.record(ids[1], true)));
        assert_eq!(checks.as_mut().now_or_never(), None);
        assert_eq!(ids.map(|id| contacts.blocks_connections(id)), [false; 3]);
        rounds.set_members([ids[0], ids[1]].into());
        assert_eq!(checks.now_or_never(), Some(((), ())));
        assert_eq!(ids.map(|id| contacts.blocks_connections(id)), [true, true, false]);
        assert_eq!(rounds.due(), clock::now() + CHECK_PAUSE);
    }
}
