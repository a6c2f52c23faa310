//! Lease timers, keep-alives and expiry.
//!
//! Only the leader runs the timers. Keepalives are not replicated: the leader acknowledges one after a quorum has
//! confirmed its leadership. It proposes the revocation of expired leases.
//!
//! A lease never expires before its full TTL has passed since its grant, renewal or last acknowledged keep-alive. A new
//! leader restarts every TTL. Time during which the leader was paused does not count.

mod messages;
mod rounds;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use self::messages::{LeaseQuery, LeaseResults, Refusal};
use self::rounds::{CALLERS_MAX, PendingQueries};
use super::submit::Submitter;
use crate::clock::{self, Instant};
use crate::host;
use crate::host::tasks::{Task, Tasks, resume_panic};
use crate::node::peer_call::Address as _;
use crate::raft::{Leader, RaftNode, bulk_pause};
use crate::rate_limit::RetryGate;
use crate::state::command::Operation;
use crate::state::{Expiry, Lease, StateView};
use crate::storage::{self, Error};
use crate::transport::Transport;
use crate::types::{ClusterId, InternalRevision, LeaseId, Term};

/// The leader answers this many queries before it lets other tasks run.
const QUERIES_PER_STEP: usize = 256;

/// The most leases that are revoked together.
const EXPIRED_AT_ONCE: usize = 256;

/// The timeout of a command that revokes expired leases.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between two checks for expired leases.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// A longer gap between two checks means that the node was paused or busy.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// If the leader waits longer than this for `apply`, the leases are extended by the wait.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(250);

/// Waits for `apply` extend a lease by at most this much between two keepalives. No keepalive waits longer.
const EXTENSION_MAX: Duration = QUERY_TIMEOUT_MAX;

/// The pause before the leader is asked again, and before a failed revocation is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The leader pauses this much longer between the parts of a revocation than a request that proposes them too.
const CALLER_HEAD_START: Duration = Duration::from_millis(10);

/// The page size for reading all leases.
const PAGE: usize = 10_000;

/// The upper limit for the timeout of a forwarded query.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The TTL of a lease, and the time until it expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTime {
    /// The granted TTL.
    pub ttl: Duration,
    /// The remaining time.
    pub left: Duration,
}

/// The timer of one lease.
#[derive(Debug)]
struct LeaseTimer {
    ttl: Duration,
    expires_at: Instant,
    /// The time added because of waits for `apply`, since the TTL was last restarted.
    extension: Duration,
    /// Whether the lease's revocation has been proposed.
    is_expiring: bool,
}

/// Expired leases, with the term and the internal revision at which they were found.
struct ExpiredLeases {
    leases: Vec<LeaseId>,
    term: Term,
    internal_revision: InternalRevision,
}

/// The leader's lease timers.
#[derive(Debug, Default)]
struct LeaseTable {
    /// The term in which this node runs the timers.
    term: Option<Term>,
    /// The table includes all lease changes up to this internal revision.
    internal_revision: InternalRevision,
    /// Identifies the state that the leases were read from: the number of times that the state had been replaced.
    replacements: u64,
    /// How long after each part of a revocation the next one is due.
    part_pause: Duration,
    running: HashMap<LeaseId, LeaseTimer>,
    /// The leases whose revocation is not proposed yet, ordered by expiry time.
    due: BTreeSet<(Instant, LeaseId)>,
}

impl LeaseTable {
    /// Starts the timers. Every lease gets its full TTL.
    fn begin(&mut self, term: Term, internal_revision: InternalRevision, leases: Vec<(LeaseId, Lease)>, now: Instant) {
        *self = Self { term: Some(term), internal_revision, replacements: self.replacements, ..Self::default() };
        for (id, lease) in leases {
            self.set(id, &lease, now);
        }
    }

    /// Applies the lease changes since the last call.
    fn catch_up(&mut self, raft: &RaftNode, now: Instant) -> Result<(), storage::Error> {
        let reader = raft.reader();
        let internal_revision = reader.internal_revision();
        if internal_revision > self.internal_revision {
            self.apply_changes(&reader.lease_changes(self.internal_revision, internal_revision)?, now);
            self.internal_revision = internal_revision;
        }
        Ok(())
    }

    fn apply_changes(&mut self, changes: &[(LeaseId, Option<Lease>)], now: Instant) {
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
        let expires_at = now + if lease.is_ending() { self.part_pause } else { ttl };
        self.running.insert(id, LeaseTimer { ttl, expires_at, extension: Duration::ZERO, is_expiring: false });
        self.due.insert((expires_at, id));
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(running) = self.running.remove(&id) {
            self.due.remove(&(running.expires_at, id));
        }
    }

    /// The remaining time of a lease. With `keep`, its TTL first restarts at `asked`, when the query arrived.
    fn ask(&mut self, id: LeaseId, keep: bool, asked: Instant) -> Option<LeaseTime> {
        let running = self.running.get_mut(&id).filter(|running| !running.is_expiring && !running.ttl.is_zero())?;
        if keep {
            running.extension = Duration::ZERO;
        }
        if keep && asked + running.ttl > running.expires_at {
            self.due.remove(&(running.expires_at, id));
            running.expires_at = asked + running.ttl;
            self.due.insert((running.expires_at, id));
        }
        Some(LeaseTime { ttl: running.ttl, left: running.expires_at.saturating_duration_since(clock::now()) })
    }

    /// Restarts the TTL of each lease that is kept alive.
    fn renew(&mut self, queries: &[LeaseQuery], asked: Instant) {
        for query in queries.iter().filter(|query| query.keep) {
            self.ask(query.lease, true, asked);
        }
    }

    /// Takes the expired leases. From now on they can't be kept alive.
    fn take_due(&mut self, now: Instant) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        while expired.len() < EXPIRED_AT_ONCE
            && let Some((_, id)) = self.due.first().copied().filter(|(expires_at, _)| *expires_at <= now)
        {
            self.due.pop_first();
            if let Some(running) = self.running.get_mut(&id) {
                running.is_expiring = true;
                expired.push(id);
            }
        }
        expired
    }

    /// Schedules another revocation of a lease whose revocation failed or was incomplete.
    fn retry_expiry(&mut self, id: LeaseId, at: Instant) {
        if let Some(running) = self.running.get_mut(&id).filter(|running| running.is_expiring) {
            running.expires_at = at;
            self.due.insert((at, id));
        }
    }

    /// Extends the leases by the time in which keepalives may not have arrived. `apart` is the time between the last
    /// two checks. Of that, `waited` was spent waiting for `apply`, and `revoking` on revocations.
    fn compensate(&mut self, apart: Duration, waited: Duration, revoking: Duration) {
        if apart.saturating_sub(EXTENSION_MAX.min(waited + revoking)) > PAUSE_MIN {
            // The process was paused, or had no quorum.
            self.delay(apart);
        } else if apart.saturating_sub(waited) > PAUSE_MIN {
            self.extend(apart);
        } else if waited > APPLY_WAIT_MAX {
            // Keepalives were delayed by `apply` too, some before they could restart their lease's timer.
            self.extend(waited);
        }
    }

    /// Postpones the expiry of every lease that can still be kept alive.
    fn delay(&mut self, by: Duration) {
        let due = std::mem::take(&mut self.due);
        self.due = due.into_iter().map(|(expires_at, id)| (expires_at + by, id)).collect();
        for running in self.running.values_mut() {
            running.expires_at += by;
        }
    }

    /// As [`Self::delay`], up to [`EXTENSION_MAX`], so that an abandoned lease also expires under a lasting backlog.
    fn extend(&mut self, by: Duration) {
        let due = std::mem::take(&mut self.due).into_iter().filter_map(|(_, id)| {
            let running = self.running.get_mut(&id)?;
            let added = by.min(EXTENSION_MAX - running.extension);
            running.extension += added;
            running.expires_at += added;
            Some((running.expires_at, id))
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
    retries: Arc<RetryGate>,
    renewals: Counter,
    expiries: Counter,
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
        let manager = Self {
            cluster,
            raft,
            transport,
            callers,
            table: Arc::default(),
            reducing_backlog: Arc::default(),
            retries: Arc::default(),
            renewals: Counter::default(),
            expiries: Counter::default(),
        };
        let inputs = (manager.clone(), Arc::new(tokio::sync::Mutex::new(queue)));
        tasks.spawn_until_stopped(Task::restarting("lease keepalives", inputs, |(manager, queue)| async move {
            manager.run_rounds(&mut *queue.lock().await).await;
        }));
        manager
    }

    pub(in crate::node) fn register_metrics(&self, registry: &mut Registry) {
        registry.register("lease_renewals", "Keepalives that this leader acknowledged", self.renewals.clone());
        registry.register("lease_expiries", "Expired leases that this leader revoked", self.expiries.clone());
    }

    /// Answers another member; `None` for a message that is not meant for this one.
    pub(in crate::node) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (recipient, queries, timeout) = messages::decode_request(message)?;
        if !recipient.is_for(self.cluster, self.raft.id()) {
            return None;
        }
        let deadline = clock::now() + timeout.min(QUERY_TIMEOUT_MAX);
        Some(messages::encode_response(&self.as_leader(&queries, deadline).await))
    }

    async fn as_leader(&self, queries: &[LeaseQuery], deadline: Instant) -> LeaseResults {
        let asked = clock::now();
        if self.raft.leader() != Leader::Me || self.raft.integrity().is_out_of_service() {
            return Err(Refusal::NotLeader);
        }
        // A lease must not expire while its keepalive waits for the barrier. Only the response needs the confirmation.
        self.table.lock().renew(queries, asked);
        // Confirm the leadership. Any later leader restarts every TTL, so the times returned here stay valid.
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
        // The TTL of a lease that is not in the table yet starts now.
        let times = table.catch_up(&self.raft, clock::now()).and_then(|()| {
            let view = self.raft.reader().view();
            let answer = |&LeaseQuery { lease, keep }: &LeaseQuery| {
                // The table misses a revocation if the lease's tombstone was removed before `catch_up` read it.
                if view.lease(lease)?.is_none() {
                    table.forget(lease);
                }
                let time = table.ask(lease, keep, asked);
                self.renewals.inc_by(u64::from(keep && time.is_some()));
                Ok(time)
            };
            queries.iter().map(answer).collect()
        });
        times.map_err(|error| {
            tracing::warn!(%error, "the leases can't be read");
            Refusal::NotLeader
        })
    }

    /// Starts the timers if this node has become the leader, and returns the leases that have expired. `revoking` is
    /// the time that revocations have taken since `checked_at`.
    async fn find_expired(
        &self,
        checked_at: &mut Instant,
        revoking: Duration,
    ) -> Result<Option<ExpiredLeases>, String> {
        let raft = &self.raft;
        let term = self.raft.term();
        if !raft.leads_responding_quorum() {
            // A leader that regains its quorum keeps its table, because a revocation that it has proposed may still
            // commit.
            let mut table = self.table.lock();
            if table.term != Some(term) {
                *table = LeaseTable::default();
            }
            return Ok(None);
        }
        let condition = raft.integrity().condition();
        if condition.is_out_of_service() || self.table.lock().replacements != condition.replacements() {
            // A quarantined leader refuses keepalives, so every TTL starts again after its repair.
            *self.table.lock() = LeaseTable { replacements: condition.replacements(), ..LeaseTable::default() };
            if condition.is_out_of_service() {
                return Ok(None);
            }
        }
        if self.table.lock().term != Some(term) {
            // After the barrier, everything that earlier leaders committed is applied.
            raft.read_barrier(clock::now() + TIMEOUT).await.map_err(|error| error.to_string())?;
            let view = raft.reader().view();
            let internal_revision = view.internal_revision();
            let reading = host::blocking(move || {
                let mut leases: Vec<(LeaseId, Lease)> = Vec::new();
                loop {
                    let after = leases.last().map_or(LeaseId::ZERO, |(id, _)| *id);
                    let page = view.leases(after, PAGE)?;
                    if page.is_empty() {
                        return Ok::<_, storage::Error>(leases);
                    }
                    leases.extend(page);
                }
            });
            let leases =
                resume_panic(reading.await).ok_or("the node is stopping")?.map_err(|error| error.to_string())?;
            if !raft.leads() || raft.term() != term {
                return Ok(None);
            }
            *checked_at = clock::now();
            self.table.lock().begin(term, internal_revision, leases, *checked_at);
        }
        let waited = self.wait_for_apply().await;
        self.reduce_backlog().await;
        if !raft.leads_responding_quorum() || raft.term() != term {
            return Ok(None);
        }
        let mut table = self.table.lock();
        let now = clock::now();
        let apart = now.saturating_duration_since(std::mem::replace(checked_at, now));
        table.compensate(apart, waited, revoking);
        table.part_pause = bulk_pause(raft.reader().write_backlog()) + CALLER_HEAD_START;
        table.catch_up(raft, now).map_err(|error| error.to_string())?;
        let leases = table.take_due(now);
        let internal_revision = table.internal_revision;
        Ok((!leases.is_empty()).then_some(ExpiredLeases { leases, term, internal_revision }))
    }

    /// Waits until the entries that are committed now are applied, and returns how long that took.
    async fn wait_for_apply(&self) -> Duration {
        let began = clock::now();
        let mut applied = self.raft.applied();
        let committed = self.raft.status().committed().map(|position| position.index);
        let caught_up = applied.wait_for(|applied| applied.position.map(|position| position.index) >= committed);
        let _ = tokio::time::timeout(TIMEOUT, caught_up).await;
        began.elapsed()
    }

    /// When the next lease expires; `None` if there is none, or this node is not the leader.
    fn next(&self) -> Option<Instant> {
        self.raft
            .leads_responding_quorum()
            .then(|| self.table.lock().due.first().map(|(expires_at, _)| *expires_at))
            .flatten()
    }

    /// Spawns the task that revokes expired leases while this node is the leader.
    pub(in crate::node) fn spawn_expiry(&self, tasks: &Tasks, submitter: Submitter) {
        let manager = self.clone();
        let work = async move {
            let mut internal_revisions = manager.raft.internal_revisions();
            let mut checked_at = clock::now();
            let mut revoking = Duration::ZERO;
            loop {
                internal_revisions.borrow_and_update();
                let next = match manager.find_expired(&mut checked_at, std::mem::take(&mut revoking)).await {
                    Ok(None) => manager.next(),
                    Ok(Some(expired)) => {
                        manager.revoke_expired(&submitter, expired).await;
                        revoking = checked_at.elapsed();
                        continue;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "lease timers are not running yet");
                        None
                    }
                };
                let latest = clock::now() + CHECK_INTERVAL_MAX;
                let wake = next.map_or(latest, |next| next.min(latest));
                if let Ok(Err(_)) = tokio::time::timeout_at(wake, internal_revisions.changed()).await {
                    return;
                }
            }
        };
        tasks.spawn_until_stopped(Task::critical("lease expiry", work));
    }

    async fn revoke_expired(
        &self,
        submitter: &Submitter,
        ExpiredLeases { leases, term, internal_revision }: ExpiredLeases,
    ) {
        let deadline = clock::now() + TIMEOUT;
        let propose = |lease| {
            submitter
                .command(Operation::Expire(Expiry { leases: vec![lease], term, turn: internal_revision }), deadline)
        };
        let outcomes = futures::future::join_all(self.expiry_batch(&leases).await.into_iter().map(propose)).await;
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            tracing::debug!(%error, "can't revoke expired leases; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        // A lease still exists if it had too many keys for one command, or was renewed just before.
        let view = self.raft.reader().view();
        let mut table = self.table.lock();
        for lease in leases {
            match view.lease(lease) {
                Ok(None) => {
                    self.expiries.inc();
                    table.forget(lease);
                }
                Ok(Some(_)) | Err(_) => table.retry_expiry(lease, clock::now()),
            }
        }
    }
}

/// The number of changes applied to the lease table before the task yields.
const STEP_CHANGES: usize = 4_096;

/// Catches up with many lease changes without blocking the serving thread.
///
/// One range delete can end 100,000 leases. The lease table's internal revision advances only once all changes are in
/// it, so cancelling the caller is safe.
impl LeaseManager {
    /// Applies a large backlog of lease changes in steps, so that `LeaseTable::catch_up` has few to read under the
    /// lock. Disk errors are ignored here, because `catch_up` reports them.
    async fn reduce_backlog(&self) {
        if self.backlog_start().is_none() {
            return;
        }
        let _only_one = self.reducing_backlog.lock().await;
        let Some((term, after)) = self.backlog_start() else { return };
        let reader = self.raft.reader();
        let to = reader.internal_revision();
        let changes = host::blocking(move || reader.lease_changes(after, to)).await;
        let Some(Ok(changes)) = resume_panic(changes) else { return };
        let mut steps = changes.chunks(STEP_CHANGES);
        loop {
            {
                let mut table = self.table.lock();
                if (table.term, table.internal_revision) != (Some(term), after) {
                    return;
                }
                let Some(step) = steps.next() else {
                    table.internal_revision = to;
                    return;
                };
                table.apply_changes(step, clock::now());
            }
            tokio::task::yield_now().await;
        }
    }

    /// The term and the internal revision of the lease table, if many internal records have changed since.
    fn backlog_start(&self) -> Option<(Term, InternalRevision)> {
        let table = self.table.lock();
        let term = table.term?;
        self.raft.reader().has_many_internal_changes(table.internal_revision).then_some((term, table.internal_revision))
    }
}

/// A batch of revocations is full once its leases have this many keys in total.
const KEYS_TOGETHER: usize = 1_000;

/// How many leases from the start of `leases` fit in one batch of revocations. Blocks on the disk.
fn count_together(view: &StateView, leases: &[LeaseId]) -> Result<usize, Error> {
    let mut keys = 0;
    for (before, id) in leases.iter().enumerate() {
        if keys >= KEYS_TOGETHER {
            return Ok(before);
        }
        if let Some(lease) = view.lease(*id)? {
            keys += view.lease_keys(*id, &lease, KEYS_TOGETHER)?.len();
        }
    }
    Ok(leases.len())
}

/// Divides expired leases into commands.
///
/// Each lease has its own command, and so its own revision, as in etcd. The commands are proposed together and may
/// share a log entry, so their total number of keys is limited.
impl LeaseManager {
    /// The expired leases that are revoked in one batch. The caller retries the others.
    async fn expiry_batch(&self, leases: &[LeaseId]) -> Vec<LeaseId> {
        let mut batch = leases.to_vec();
        if batch.len() > 1 {
            let reader = self.raft.reader();
            let all = batch.clone();
            let together = host::blocking(move || count_together(&reader.view(), &all)).await;
            // A disk error is ignored here, because applying the command will report it.
            batch.truncate(resume_panic(together).and_then(Result::ok).unwrap_or(1));
        }
        batch
    }
}

/// The remaining time of many leases at once, for listings.
///
/// The leader does not confirm its leadership for this. The times are for display, and nothing may rely on them.
impl LeaseManager {
    /// The remaining time of each lease that has a timer; `None` unless this node runs the timers.
    pub(in crate::node) async fn remaining_times(&self, leases: &[LeaseId]) -> Option<Vec<Option<Duration>>> {
        if !self.raft.leads() {
            return None;
        }
        self.reduce_backlog().await;
        let mut table = self.table.lock();
        let now = clock::now();
        if !self.raft.leads() || table.term != Some(self.raft.term()) {
            return None;
        }
        table.catch_up(&self.raft, now).ok()?;
        let left = |timer: &LeaseTimer| match timer.is_expiring {
            true => Duration::ZERO,
            false => timer.expires_at.saturating_duration_since(now),
        };
        Some(leases.iter().map(|id| table.running.get(id).map(left)).collect())
    }
}
