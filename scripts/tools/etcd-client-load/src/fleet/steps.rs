//! The steps of a measurement. A figure is null if its step did not complete in time.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;
use tonic::Status;

use crate::agents::{Agent, Fleet, Group, OWN_PREFIX, SHARED_KEY, State, own_key, prefix_end};
use crate::connection::{Connection, Login, REQUEST_TIME_MAX};
use crate::messages::{Empty, KeyValue, LeasesResponse, RangeRequest, RangeResponse};
use crate::writer::Writer;
use crate::{Options, join, leases, watches};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const STEP_TIME_MAX: Duration = Duration::from_secs(60);
const JOIN_TIME_MAX: Duration = Duration::from_secs(300);
/// A wait for agents or events ends after this time without a new one.
const STALL_TIME_MAX: Duration = Duration::from_secs(20);
/// The changes that the agents must not miss during the faults.
const SHARED_CHANGE_INTERVAL: Duration = Duration::from_secs(4);
const OWN_CHANGE_INTERVAL: Duration = Duration::from_millis(50);
const OWN_CHANGE_TIME_MAX: Duration = Duration::from_secs(1);
/// A prime, so that the changed keys are spread over the connections.
const OWN_CHANGE_STRIDE: usize = 7919;

/// Returns whether the condition became true in time.
async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > limit {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

async fn repeat<T>(request: impl AsyncFn() -> Result<T, Status>) -> Option<T> {
    let started = Instant::now();
    while started.elapsed() < STEP_TIME_MAX {
        match request().await {
            Ok(response) => return Some(response),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    None
}

async fn change_shared_key(connection: Rc<Connection>) {
    loop {
        sleep(SHARED_CHANGE_INTERVAL).await;
        // The audit reads which changes were committed.
        let _ = connection.put(SHARED_KEY, 0, REQUEST_TIME_MAX).await;
    }
}

async fn change_own_keys(connection: Rc<Connection>, fleet: Rc<Fleet>) {
    for count in 0.. {
        let number = count * OWN_CHANGE_STRIDE % fleet.agents.len();
        let agent = &fleet.agents[number];
        if agent.state.get() == State::Served && !agent.is_expired.get() {
            let _ = connection.put(&own_key(number), agent.lease.get(), OWN_CHANGE_TIME_MAX).await;
        }
        sleep(OWN_CHANGE_INTERVAL).await;
    }
}

pub(crate) struct Steps {
    options: Options,
    login: Arc<Login>,
    fleet: Rc<Fleet>,
    /// For changes and for the audit.
    connection: Rc<Connection>,
    writer: Writer,
    /// The numbers of the agents that were served when the join ended.
    joined: Vec<usize>,
    /// The version of the shared key before the first watch.
    first_version: i64,
    changes: JoinSet<()>,
}

impl Steps {
    pub(crate) async fn start(options: Options) -> Result<Self> {
        let login = Login::new(options.user.clone(), options.password.clone());
        let connection = Rc::new(Connection::new(&login, vec![options.writer_endpoint.clone()]));
        connection.put(SHARED_KEY, 0, STEP_TIME_MAX).await.context("cannot write the shared key")?;
        let mut steps = Self {
            fleet: Rc::new(Fleet::new(options.agents.get(), options.ttl)),
            writer: Writer::start(Arc::clone(&login), options.writer_endpoint.clone())?,
            joined: Vec::new(),
            first_version: 0,
            changes: JoinSet::new(),
            options,
            login,
            connection,
        };
        steps.first_version = steps.shared_version().await?;
        Ok(steps)
    }

    pub(crate) async fn run(&mut self, step: &str) -> Result<Value> {
        Ok(match step {
            "join" => self.join().await,
            "fan-out" => self.fan_out().await,
            "list-leases" => self.list_leases().await,
            "recover" => self.recover().await,
            "writes" => self.writer.lap().await,
            "audit" => self.audit().await?,
            _ => bail!("unknown step '{step}'; use join, fan-out, list-leases, recover, writes or audit"),
        })
    }

    fn start_group(&self, index: usize) {
        let size = self.options.agents_per_connection.get();
        let mut members = self.options.endpoint.clone();
        let others = members.len() - 1;
        members[1..].rotate_left(index % others.max(1));
        let group = Rc::new(Group {
            fleet: Rc::clone(&self.fleet),
            numbers: index * size..self.fleet.agents.len().min((index + 1) * size),
            connection: Connection::new(&self.login, members),
            watching_end: (index * size).into(),
            watch_wanted: Default::default(),
            watch_answered: Default::default(),
        });
        spawn_local(leases::run(Rc::clone(&group)));
        spawn_local(watches::run(Rc::clone(&group)));
        spawn_local(join::run(group));
    }

    /// The time runs until the last agent that is served has joined.
    async fn join(&mut self) -> Value {
        let (fleet, started) = (&self.fleet, Instant::now());
        fleet.last_join.set(started);
        for index in 0..fleet.agents.len().div_ceil(self.options.agents_per_connection.get()) {
            self.start_group(index);
        }
        let is_complete = || fleet.agents.iter().all(|agent| agent.state.get() != State::Joining);
        wait_until(JOIN_TIME_MAX, || is_complete() || fleet.last_join.get().elapsed() > STALL_TIME_MAX).await;
        fleet.is_joining.set(false);
        self.joined =
            (0..fleet.agents.len()).filter(|&number| fleet.agents[number].state.get() == State::Served).collect();
        json!({ "served": self.joined.len(), "join_seconds": (fleet.last_join.get() - started).as_secs_f64() })
    }

    /// Changes the shared key, and returns whether the change reached every agent that is still served.
    async fn reach_all(&self) -> bool {
        let put = async || self.connection.put(SHARED_KEY, 0, REQUEST_TIME_MAX).await;
        let Some(revision) = repeat(put).await else { return false };
        let has_reached_all = || self.fleet.served().all(|agent| agent.shared_revision.get() >= revision);
        wait_until(STEP_TIME_MAX, has_reached_all).await && self.fleet.served().next().is_some()
    }

    async fn fan_out(&self) -> Value {
        let started = Instant::now();
        let has_reached_all = self.reach_all().await;
        let time = self.fleet.last_event.get().saturating_duration_since(started);
        json!({ "fan_out_ms": has_reached_all.then_some(time.as_secs_f64() * 1e3) })
    }

    async fn list_leases(&self) -> Value {
        let connection = Connection::new(&self.login, self.options.endpoint[..1].to_vec());
        let started = Instant::now();
        let listed = connection.call("/etcdserverpb.Lease/LeaseLeases", Empty {}, REQUEST_TIME_MAX).await.ok();
        let count = listed.map(|listed: LeasesResponse| listed.leases.len());
        json!({ "leases": count, "list_leases_ms": count.map(|_| started.elapsed().as_secs_f64() * 1e3) })
    }

    /// Follows a fault at once. Ends when every agent has received a new change, and has then renewed its lease.
    async fn recover(&mut self) -> Value {
        let (fleet, started) = (&self.fleet, Instant::now());
        if self.changes.is_empty() {
            self.changes.spawn_local(change_shared_key(Rc::clone(&self.connection)));
            self.changes.spawn_local(change_own_keys(Rc::clone(&self.connection), Rc::clone(fleet)));
        }
        // A put that went to the killed leader would wait for its timeout.
        wait_until(STEP_TIME_MAX, || self.writer.has_succeeded_since(started)).await;
        let has_reached_all = self.reach_all().await;
        let back_seconds = started.elapsed().as_secs_f64();
        let is_renewed = |agent: &Agent| agent.is_expired.get() || agent.renewed.get() > Some(started);
        wait_until(fleet.ttl, || fleet.served().all(is_renewed)).await;
        let lost = self.joined.len() - fleet.served().count();
        json!({ "back_seconds": (has_reached_all && lost == 0).then_some(back_seconds), "lost_agents": lost })
    }

    async fn read(&self, key: &str, range_end: String) -> Result<Vec<KeyValue>> {
        let request = RangeRequest { key: key.to_owned(), range_end };
        let range = async || self.connection.call("/etcdserverpb.KV/Range", request.clone(), STEP_TIME_MAX).await;
        let response: RangeResponse = repeat(range).await.with_context(|| format!("cannot read {key}"))?;
        Ok(response.kvs)
    }

    async fn shared_version(&self) -> Result<i64> {
        Ok(self.read(SHARED_KEY, String::new()).await?.first().context("the shared key is gone")?.version)
    }

    /// Stops the changes, and compares what the agents have received with the store.
    async fn audit(&mut self) -> Result<Value> {
        self.changes.shutdown().await;
        let fleet = &self.fleet;
        // The key of an expired lease is gone, and keeps the revision 0 here.
        let mut revisions = vec![0; fleet.agents.len()];
        for record in self.read(OWN_PREFIX, prefix_end(OWN_PREFIX)).await? {
            let number: usize = str::from_utf8(&record.key)?.trim_start_matches(OWN_PREFIX).parse()?;
            revisions[number] = record.mod_revision;
        }
        let shared_changes = self.shared_version().await? - self.first_version;
        let missed_by = |&number: &usize| {
            let agent = &fleet.agents[number];
            let shared = (shared_changes - agent.shared_events.get()).max(0);
            shared + i64::from(agent.own_revision.get() < revisions[number])
        };
        let missed = || self.joined.iter().map(missed_by).sum::<i64>();
        wait_until(STEP_TIME_MAX, || missed() == 0 || fleet.last_event.get().elapsed() > STALL_TIME_MAX).await;
        let is_expired = |&&number: &&usize| revisions[number] == 0 || fleet.agents[number].is_expired.get();
        Ok(json!({
            "expired_leases": self.joined.iter().filter(is_expired).count(),
            "missed_events": missed(),
            "repeated_events": fleet.repeated_events.get(),
            "shared_changes": shared_changes,
        }))
    }
}
