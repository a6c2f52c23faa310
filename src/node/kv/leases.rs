//! Lease timers, keep-alives and expiry.
//!
//! Only the leader runs the timers. Keepalives are not replicated: the leader acknowledges one after a quorum has confirmed
//! its leadership. It proposes the revocation of expired leases.
//!
//! A lease never expires before its full TTL has passed since its grant, renewal or last acknowledged keep-alive. A new
//! leader restarts every TTL. Time during which the leader was paused does not count.

mod backlog;
mod expiry;
mod messages;
mod remaining;
mod rounds;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

pub(in crate::node) use self::messages::LEASE;
use self::messages::{LeaseQuery, LeaseResults, Refusal};
use self::rounds::{CALLERS_MAX, PendingQueries};
use super::submit::Submitter;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::tasks::Tasks;
use crate::raft::{Leader, RaftNode};
use crate::state::{Lease, Level, Operation};
use crate::storage;
use crate::transport::Transport;
use crate::types::{ClusterId, InternalRevision, LeaseId, Term};

/// The leader answers this many queries before it lets other tasks run.
const QUERIES_PER_STEP: usize = 256;

/// The most leases that are revoked together.
const EXPIRED_AT_ONCE: usize = 256;

/// How long a command that ends leases may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between two checks for expired leases.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// A longer gap between two checks means that the node was paused or busy.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A longer wait for `apply` does not count towards any TTL.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(250);

/// Waits for `apply` extend a lease by at most this much between two keepalives. No keepalive waits longer.
const EXTENSION_MAX: Duration = QUESTION_TIMEOUT_MAX;

/// Pause before another look for who counts, and before leases whose end failed are ended again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Leases are read in pages of so many.
const PAGE: usize = 10_000;

/// A caller that asks for longer is given this long.
const QUESTION_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The TTL of a lease, and the time until it expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTime {
    /// The granted TTL.
    pub ttl: Duration,
    /// The remaining time.
    pub left: Duration,
}

/// A lease that is counted down.
#[derive(Debug)]
struct LeaseTimer {
    ttl: Duration,
    ends: Instant,
    /// What waits for `apply` have added since its TTL was last restarted.
    extension: Duration,
    /// Its end is proposed.
    is_expiring: bool,
}

/// Leases that have run out, and when that was found.
struct ExpiredLeases {
    leases: Vec<LeaseId>,
    term: Term,
    turn: InternalRevision,
}

/// What the leader knows of the leases.
#[derive(Debug, Default)]
struct LeaseTable {
    /// In which term this node counts.
    term: Option<Term>,
    /// Up to which turn it has read of them.
    turn: InternalRevision,
    /// The state that they were read from, by the number of replacements before it.
    replacements: u64,
    running: HashMap<LeaseId, LeaseTimer>,
    /// Those whose end is not proposed, by when it is due.
    due: BTreeSet<(Instant, LeaseId)>,
}

impl LeaseTable {
    /// Begins to count: all leases have all of their time.
    fn begin(&mut self, term: Term, turn: InternalRevision, leases: Vec<(LeaseId, Lease)>, now: Instant) {
        *self = Self { term: Some(term), turn, replacements: self.replacements, ..Self::default() };
        for (id, lease) in leases {
            self.set(id, &lease, now);
        }
    }

    /// Takes note of what became of leases since the last look.
    fn catch_up(&mut self, raft: &RaftNode, now: Instant) -> Result<(), storage::Error> {
        let reader = raft.reader();
        let turn = reader.internal_revision();
        if turn > self.turn {
            self.note(&reader.lease_changes(self.turn, turn)?, now);
            self.turn = turn;
        }
        Ok(())
    }

    fn note(&mut self, changes: &[(LeaseId, Option<Lease>)], now: Instant) {
        for (id, lease) in changes {
            match lease {
                Some(lease) => self.set(*id, lease, now),
                None => self.forget(*id),
            }
        }
    }

    fn set(&mut self, id: LeaseId, lease: &Lease, now: Instant) {
        self.forget(id);
        let ttl = Duration::from_millis(lease.ttl_ms);
        self.running.insert(id, LeaseTimer { ttl, ends: now + ttl, extension: Duration::ZERO, is_expiring: false });
        self.due.insert((now + ttl, id));
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(running) = self.running.remove(&id) {
            self.due.remove(&(running.ends, id));
        }
    }

    /// How a lease stands that was asked about at a time, and is kept alive from there on if it is to be.
    fn ask(&mut self, id: LeaseId, keep: bool, asked: Instant) -> Option<LeaseTime> {
        let running = self.running.get_mut(&id).filter(|running| !running.is_expiring && !running.ttl.is_zero())?;
        if keep {
            running.extension = Duration::ZERO;
        }
        if keep && asked + running.ttl > running.ends {
            self.due.remove(&(running.ends, id));
            running.ends = asked + running.ttl;
            self.due.insert((running.ends, id));
        }
        Some(LeaseTime { ttl: running.ttl, left: running.ends.saturating_duration_since(clock::now()) })
    }

    /// Restarts the TTL of each lease that is kept alive.
    fn renew(&mut self, queries: &[LeaseQuery], asked: Instant) {
        for query in queries.iter().filter(|query| query.keep) {
            self.ask(query.lease, true, asked);
        }
    }

    /// Leases that have run out. From here on they can't be kept alive any more.
    fn take_due(&mut self, now: Instant) -> Vec<LeaseId> {
        let mut ended = Vec::new();
        while ended.len() < EXPIRED_AT_ONCE
            && let Some((_, id)) = self.due.first().copied().filter(|(ends, _)| *ends <= now)
        {
            self.due.pop_first();
            if let Some(running) = self.running.get_mut(&id) {
                running.is_expiring = true;
                ended.push(id);
            }
        }
        ended
    }

    /// The end of a lease did not come about, or not all of it.
    fn retry_expiry(&mut self, id: LeaseId, at: Instant) {
        if let Some(running) = self.running.get_mut(&id).filter(|running| running.is_expiring) {
            running.ends = at;
            self.due.insert((at, id));
        }
    }

    /// Adds the time in which keepalives may not have arrived. Two checks were `apart`, of which the second has `waited`
    /// for `apply`, and revocations have taken `revoking`.
    fn compensate(&mut self, apart: Duration, waited: Duration, revoking: Duration) {
        if apart.saturating_sub(EXTENSION_MAX.min(waited + revoking)) > PAUSE_MIN {
            // The process was paused, or had no quorum.
            self.delay(apart);
        } else if apart.saturating_sub(waited) > PAUSE_MIN {
            self.extend(apart);
        } else if waited > APPLY_WAIT_MAX {
            // Keepalives have waited for `apply` too, some of them before they reached the table.
            self.extend(waited);
        }
    }

    /// Adds time to all that can still be kept alive.
    fn delay(&mut self, by: Duration) {
        let due = std::mem::take(&mut self.due);
        self.due = due.into_iter().map(|(ends, id)| (ends + by, id)).collect();
        for running in self.running.values_mut() {
            running.ends += by;
        }
    }

    /// As [`Self::delay`], up to [`EXTENSION_MAX`], so that an abandoned lease also expires under a lasting backlog.
    fn extend(&mut self, by: Duration) {
        let due = std::mem::take(&mut self.due).into_iter().filter_map(|(_, id)| {
            let running = self.running.get_mut(&id)?;
            let added = by.min(EXTENSION_MAX - running.extension);
            running.extension += added;
            running.ends += added;
            Some((running.ends, id))
        });
        self.due = due.collect();
    }
}

/// Runs the lease timers on the leader, and forwards keep-alives from a follower. Cheap to clone.
#[derive(Clone)]
pub(in crate::node) struct LeaseManager {
    cluster: ClusterId,
    raft: RaftNode,
    transport: Arc<dyn Transport>,
    callers: mpsc::Sender<PendingQueries>,
    table: Arc<Mutex<LeaseTable>>,
    reducing_backlog: Arc<tokio::sync::Mutex<()>>,
}

impl LeaseManager {
    /// Spawns the task that sends this node's keepalives to the leader.
    pub(in crate::node) fn start(
        tasks: &Tasks,
        cluster: ClusterId,
        raft: RaftNode,
        transport: Arc<dyn Transport>,
    ) -> Self {
        let (callers, queue) = mpsc::channel(CALLERS_MAX);
        let manager =
            Self { cluster, raft, transport, callers, table: Arc::default(), reducing_backlog: Arc::default() };
        tasks.spawn_until_stopped(manager.clone().run_rounds(queue));
        manager
    }

    /// Answers another member; `None` for a message that is not meant for this one.
    pub(in crate::node) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (recipient, queries, timeout) = messages::decode_request(message)?;
        if recipient != (self.cluster, self.raft.id()) {
            return None;
        }
        let deadline = clock::now() + timeout.min(QUESTION_TIMEOUT_MAX);
        Some(messages::encode_response(&self.as_leader(&queries, deadline).await))
    }

    async fn as_leader(&self, queries: &[LeaseQuery], deadline: Instant) -> LeaseResults {
        let asked = clock::now();
        if self.raft.leader() != Leader::Me || self.raft.integrity().is_fenced() {
            return Err(Refusal::NotLeader);
        }
        // A lease must not expire while its keepalive waits for the barrier. Only the response needs the confirmation.
        self.table.lock().renew(queries, asked);
        // A leader that is elected after this restarts every TTL, so it grants no less than is promised here.
        if self.raft.read_barrier(deadline).await.is_err() {
            return Err(if self.raft.leader() == Leader::Me { Refusal::NoQuorum } else { Refusal::NotLeader });
        }
        let mut times = Vec::with_capacity(queries.len());
        for step in queries.chunks(QUERIES_PER_STEP) {
            if !times.is_empty() {
                tokio::task::yield_now().await;
            }
            self.reduce_backlog().await;
            times.extend(self.answer(step, asked)?);
        }
        Ok(times)
    }

    /// Answers queries that arrived at `asked`, once the leadership is confirmed.
    fn answer(&self, queries: &[LeaseQuery], asked: Instant) -> LeaseResults {
        let mut table = self.table.lock();
        if !self.raft.leads() || table.term != Some(self.raft.term()) {
            return Err(Refusal::NotLeader);
        }
        // The TTL of a lease that was granted since then starts now.
        let times = table.catch_up(&self.raft, clock::now()).and_then(|()| {
            let view = self.raft.reader().view();
            let answer = |&LeaseQuery { lease, keep }: &LeaseQuery| {
                // The record of its end may have been removed before the table read it.
                if view.lease(lease)?.is_none() {
                    table.forget(lease);
                }
                Ok(table.ask(lease, keep, asked))
            };
            queries.iter().map(answer).collect()
        });
        times.map_err(|error| {
            tracing::warn!(%error, "the leases can't be read");
            Refusal::NotLeader
        })
    }

    /// Starts the timers if this node has become the leader, and returns the leases that have expired. `revoking` is
    /// the time that revocations have taken since `looked`.
    async fn find_expired(&self, looked: &mut Instant, revoking: Duration) -> Result<Option<ExpiredLeases>, String> {
        let (raft, term) = (&self.raft, self.raft.term());
        if !raft.leads() || raft.reader().applied().level < Level::LEASES {
            // A leader that gets its quorum back goes on with what it has: an end that it has proposed may still come about.
            let mut table = self.table.lock();
            if table.term != Some(term) {
                *table = LeaseTable::default();
            }
            return Ok(None);
        }
        let integrity = raft.integrity().status();
        if integrity.is_fenced || self.table.lock().replacements != integrity.replacements {
            // A quarantined leader refuses keepalives, so every TTL starts again after its repair.
            *self.table.lock() = LeaseTable { replacements: integrity.replacements, ..LeaseTable::default() };
            if integrity.is_fenced {
                return Ok(None);
            }
        }
        if self.table.lock().term != Some(term) {
            // Behind it all is applied that earlier leaders have done.
            raft.read_barrier(clock::now() + TIMEOUT).await.map_err(|error| error.to_string())?;
            let view = raft.reader().view();
            let turn = view.internal_revision();
            let reading = host::blocking(move || {
                let mut leases: Vec<(LeaseId, Lease)> = Vec::new();
                loop {
                    let behind = leases.last().map_or(LeaseId::ZERO, |(id, _)| *id);
                    let page = view.leases(behind, PAGE)?;
                    if page.is_empty() {
                        return Ok::<_, storage::Error>(leases);
                    }
                    leases.extend(page);
                }
            });
            let leases = reading.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
            if !raft.leads() || raft.term() != term {
                return Ok(None);
            }
            *looked = clock::now();
            self.table.lock().begin(term, turn, leases, *looked);
        }
        let waited = self.wait_for_apply().await;
        self.reduce_backlog().await;
        if !raft.leads() || raft.term() != term {
            return Ok(None);
        }
        let (mut table, now) = (self.table.lock(), clock::now());
        let apart = now.saturating_duration_since(std::mem::replace(looked, now));
        table.compensate(apart, waited, revoking);
        table.catch_up(raft, now).map_err(|error| error.to_string())?;
        let (leases, turn) = (table.take_due(now), table.turn);
        Ok((!leases.is_empty()).then_some(ExpiredLeases { leases, term, turn }))
    }

    /// Waits until the entries that are committed now are applied, and returns how long that took.
    async fn wait_for_apply(&self) -> Duration {
        let (began, mut applied) = (clock::now(), self.raft.applied());
        let committed = self.raft.status().committed().map(|position| position.index);
        let caught_up = applied.wait_for(|applied| applied.position.map(|position| position.index) >= committed);
        let _ = tokio::time::timeout(TIMEOUT, caught_up).await;
        began.elapsed()
    }

    /// When the next lease runs out; `None` while this node can't end it.
    fn next(&self) -> Option<Instant> {
        self.raft.leads().then(|| self.table.lock().due.first().map(|(ends, _)| *ends)).flatten()
    }

    /// Spawns the task that revokes expired leases while this node is the leader.
    pub(in crate::node) fn spawn_expiry(&self, tasks: &Tasks, submitter: Submitter) {
        let manager = self.clone();
        let work = async move {
            let (mut turns, mut looked) = (manager.raft.internal_revisions(), clock::now());
            let mut revoking = Duration::ZERO;
            loop {
                turns.borrow_and_update();
                let next = match manager.find_expired(&mut looked, std::mem::take(&mut revoking)).await {
                    Ok(None) => manager.next(),
                    Ok(Some(ended)) => {
                        manager.revoke_expired(&submitter, ended).await;
                        revoking = looked.elapsed();
                        continue;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "lease timers are not running yet");
                        None
                    }
                };
                let latest = clock::now() + CHECK_INTERVAL_MAX;
                let wake = next.map_or(latest, |next| next.min(latest));
                if let Ok(Err(_)) = tokio::time::timeout_at(wake, turns.changed()).await {
                    return;
                }
            }
        };
        tasks.spawn_until_stopped(work);
    }

    async fn revoke_expired(&self, submitter: &Submitter, ExpiredLeases { leases, term, turn }: ExpiredLeases) {
        let deadline = clock::now() + TIMEOUT;
        let propose = |leases| submitter.command(Operation::Expire { leases, term, turn }, deadline);
        let outcomes = futures::future::join_all(self.expiry_commands(&leases).await.into_iter().map(propose)).await;
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            tracing::debug!(%error, "can't revoke expired leases; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        // Those that had too many keys for one command are there still, and so are those that were renewed just before.
        let view = self.raft.reader().view();
        let mut table = self.table.lock();
        for lease in leases {
            match view.lease(lease) {
                Ok(None) => table.forget(lease),
                Ok(Some(_)) | Err(_) => table.retry_expiry(lease, clock::now()),
            }
        }
    }
}
