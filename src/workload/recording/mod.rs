//! Records histories: clients run mixed operations against a cluster and record every outcome.
//!
//! Each operation is sent once and recorded once, with start and end times from one clock. Failures are classified as
//! refused or unknown. Keys are private to the recording. Few are active at a time, so that clients contend, and they
//! are replaced before they have too many operations to check. At the end every key is read linearizably.
//!
//! [`crate::workload::history`] checks the result. With etcd's protocol there are also watchers, which are checked
//! here ([`WatchReport`]). Faults must be injected externally.

mod client;
mod etcd_exchange;
mod exchange;
mod generator;
mod watch_checker;
mod watch_churn;
mod watchers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::history::{Action, FORMAT, Header, MALFORMED_ANSWER, Nanos, Operation, Outcome, VERSION};
use super::plan::{self, Endpoint, check_clients, check_range};
use super::{Credentials, Error};
use crate::clock::{self, Instant};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::units::rfc3339;
use client::Client;
use generator::KeySpace;
use watchers::Watchers;

pub use watchers::WatchReport;

/// The most keys that a recording uses at a time.
pub const RECORDED_KEYS_MAX: u64 = 100_000;

/// The longest values that a recording writes, in bytes: a page of them must fit into a line of a file.
pub const RECORDED_VALUE_BYTES_MAX: usize = 64 * 1024;

/// The longest deadline that operations can be given.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// The most finished operations that wait to be written.
pub const NOTES_MAX: usize = 1_024;

/// The longest key prefix, which leaves space for the rest of a key.
const PREFIX_BYTES_MAX: usize = KEY_BYTES_MAX - 64;

/// The mix of operations that clients run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mix {
    /// Puts, deletes, both with conditions, transactions over several keys, reads of every kind, listings.
    Default,
    /// Puts and linearizable gets alone.
    Registers,
}

/// The protocol that the clients of a recording speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordingProtocol {
    /// Quorate's HTTP API.
    Http,
    /// etcd's gRPC API.
    Etcd,
    /// Either one, chosen at random for each operation.
    Mixed,
}

/// The settings of a recording.
#[derive(Debug, Clone)]
pub struct RecordingConfig {
    /// Nodes as `http://host:port`. Each client usually uses one, and sometimes the others.
    pub endpoints: Vec<String>,
    /// Clients, each with one operation at a time: 1 to [`CLIENTS_MAX`](super::CLIENTS_MAX).
    pub clients: usize,
    /// Keys in use at a time: 1 to [`RECORDED_KEYS_MAX`].
    pub keys: u64,
    /// The mix of operations.
    pub mix: Mix,
    /// Operations per second by all clients together; `None` for a short pause after each.
    pub rate: Option<u64>,
    /// Determines the random choice of operations, but not their timing.
    pub seed: u64,
    /// How long each operation may take: up to [`DEADLINE_MAX`].
    pub deadline: Duration,
    /// The least size of values, in bytes: up to [`RECORDED_VALUE_BYTES_MAX`].
    pub value_size: usize,
    /// The prefix of all keys. The random name of the recording is appended to it.
    pub key_prefix: String,
    /// The longest backoff after failures.
    pub rest_max: Duration,
    /// How long reading all keys at the end may take.
    pub final_timeout: Duration,
}

/// The count and timing of acknowledged writes.
#[derive(Debug, Clone, Copy)]
pub struct LastAcknowledged {
    /// The number of acknowledged writes so far.
    pub acknowledged: u64,
    /// The latest send time of an acknowledged write.
    pub sent: Instant,
    /// When that write was acknowledged.
    pub answered: Instant,
}

/// A running recording. End it with [`Recording::finish`]; dropping it stops the clients without the final reads.
#[derive(Debug)]
pub struct Recording {
    shared: Arc<RecordingContext>,
    started: String,
    stop: watch::Sender<bool>,
    last_acknowledged: watch::Receiver<LastAcknowledged>,
    clients: JoinSet<()>,
    watchers: Watchers,
    /// The number of the next client.
    next_client: u32,
}

/// The state that all clients of a recording share.
#[derive(Debug)]
struct RecordingContext {
    config: RecordingConfig,
    protocol: RecordingProtocol,
    access: Credentials,
    nodes: RwLock<Vec<(String, Endpoint)>>,
    keys: KeySpace,
    ids: AtomicU64,
    origin: Instant,
    sink: mpsc::Sender<Operation>,
    last_acknowledged: watch::Sender<LastAcknowledged>,
    counters: Mutex<Counters>,
    /// The changes that watchers must receive. Empty if there are no watchers.
    changes: Mutex<Vec<watch_checker::RevisionDigest>>,
}

impl RecordingContext {
    /// The time since the start of the recording.
    fn elapsed(&self) -> Nanos {
        let elapsed = clock::now() - self.origin;
        u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
    }

    fn nodes(&self) -> usize {
        self.nodes.read().len()
    }

    fn endpoint(&self, node: usize) -> Endpoint {
        self.nodes.read()[node].1.clone()
    }
}

impl Recording {
    /// Starts the clients. Finished operations go to `sink`, which the caller must drain. Clients stop when it is
    /// closed.
    ///
    /// # Errors
    /// [`Error::Usage`] if the configuration is invalid.
    pub fn start(
        protocol: RecordingProtocol,
        access: Credentials,
        config: &RecordingConfig,
        sink: mpsc::Sender<Operation>,
    ) -> Result<Self, Error> {
        check(config)?;
        let name = format!("{:016x}", rand::random::<u64>());
        let keys = KeySpace::new(format!("{}{name}/", config.key_prefix), config.keys);
        let now = clock::now();
        let (acknowledged_sender, last_acknowledged) =
            watch::channel(LastAcknowledged { acknowledged: 0, sent: now, answered: now });
        let shared = Arc::new(RecordingContext {
            config: config.clone(),
            protocol,
            access,
            nodes: RwLock::default(),
            keys,
            ids: AtomicU64::new(0),
            origin: now,
            sink,
            last_acknowledged: acknowledged_sender,
            counters: Mutex::new(Counters::new(now)),
            changes: Mutex::default(),
        });
        let started = rfc3339(clock::wall());
        let (stop, _) = watch::channel(false);
        let clients = JoinSet::new();
        let watchers = Watchers::new();
        let mut new = Self { shared, started, stop, last_acknowledged, clients, watchers, next_client: 0 };
        for endpoint in &config.endpoints {
            new.add_endpoint(endpoint)?;
        }
        if protocol != RecordingProtocol::Http {
            new.watchers.start(&new.shared);
        }
        for client in 0..config.clients {
            new.add_client(client % config.endpoints.len());
        }
        Ok(new)
    }

    /// Adds a node with its own clients. This changes [`Self::head`], so write the header afterwards.
    ///
    /// # Errors
    /// [`Error::Usage`] if the endpoint is not a valid URL.
    pub fn join(&mut self, endpoint: &str, clients: usize) -> Result<(), Error> {
        self.add_endpoint(endpoint)?;
        let node = self.shared.nodes() - 1;
        (0..clients).for_each(|_| self.add_client(node));
        Ok(())
    }

    fn add_endpoint(&mut self, endpoint: &str) -> Result<(), Error> {
        let parsed = plan::endpoint(endpoint, &self.shared.access)?;
        self.shared.nodes.write().push((endpoint.to_owned(), parsed));
        Ok(())
    }

    fn add_client(&mut self, node: usize) {
        let client = Client::new(self.shared.clone(), self.next_client, node);
        self.next_client += 1;
        self.clients.spawn(client.run(self.stop.subscribe()));
    }

    /// The header of the history.
    #[must_use]
    pub fn head(&self) -> Header {
        Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            started: self.started.clone(),
            nodes: self.shared.nodes.read().iter().map(|(name, _)| name.clone()).collect(),
            prefix: self.shared.keys.prefix().to_owned(),
        }
    }

    /// Notifies of each acknowledged write.
    #[must_use]
    pub fn last_acknowledged(&self) -> watch::Receiver<LastAcknowledged> {
        self.last_acknowledged.clone()
    }

    /// The time since the start, on the clock that operations are timed with.
    #[must_use]
    pub fn elapsed(&self) -> Nanos {
        self.shared.elapsed()
    }

    /// The totals so far.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.shared.counters.lock().summary(clock::now())
    }

    /// Stops each client after its current operation, then reads all keys until that is done, `cut_short` completes, or
    /// `final_timeout` passes. Then closes the sink.
    pub async fn finish(mut self, cut_short: impl Future<Output = ()>) -> (Summary, WatchReport) {
        self.stop.send_replace(true);
        // Ignore join errors: the panic hook has already printed any panic.
        while self.clients.join_next().await.is_some() {}
        self.shared.counters.lock().load_ended(clock::now());
        let cut_short = cut_short.shared();
        let unread = client::read_all_keys(&self.shared, self.next_client, cut_short.clone()).await;
        let report = self.watchers.finish(&self.shared, cut_short).await;
        let mut summary = self.summary();
        summary.keys_without_final_read = unread;
        (summary, report)
    }
}

fn check(config: &RecordingConfig) -> Result<(), Error> {
    check_clients(&config.endpoints, config.clients, config.rate)?;
    check_range("the number of keys", config.keys, 1, RECORDED_KEYS_MAX)?;
    check_range("the size of a value", config.value_size as u64, 0, RECORDED_VALUE_BYTES_MAX as u64)?;
    let deadline = u64::try_from(config.deadline.as_millis()).unwrap_or(u64::MAX);
    check_range("the deadline in milliseconds", deadline, 1, DEADLINE_MAX.as_millis() as u64)?;
    check_range("the length of the prefix of keys in bytes", config.key_prefix.len() as u64, 0, PREFIX_BYTES_MAX as u64)
}

/// The most distinct error codes that are counted.
const CODES_MAX: usize = 64;

/// The totals of a recording.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Summary {
    /// Operations that have ended.
    pub operations: u64,
    /// Operations that completed with a response.
    pub done: u64,
    /// Operations that were certainly not applied.
    pub refused: u64,
    /// Operations with unknown outcome.
    pub unknown: u64,
    /// Malformed responses. Each is a bug in the store.
    pub malformed: u64,
    /// Keys that may have been used.
    pub keys: u64,
    /// Keys that no node returned in the final reads.
    pub keys_without_final_read: u64,
    /// The duration, without the final reads.
    pub elapsed_seconds: f64,
    /// The longest time without an acknowledged write, in milliseconds.
    pub longest_gap_ms: u64,
    /// The number of operations of each kind.
    pub by_kind: BTreeMap<&'static str, u64>,
    /// The number of failed operations, by error code or connection failure.
    pub by_code: BTreeMap<String, u64>,
}

/// The counters of a running recording.
#[derive(Debug)]
struct Counters {
    counts: Summary,
    started: Instant,
    ended: Option<Instant>,
    /// When the last write was acknowledged.
    acknowledged: Instant,
    longest_gap: Duration,
}

impl Counters {
    fn new(now: Instant) -> Self {
        Self { counts: Summary::default(), started: now, ended: None, acknowledged: now, longest_gap: Duration::ZERO }
    }

    fn count(&mut self, action: &Action, outcome: &Outcome) {
        let counts = &mut self.counts;
        counts.operations += 1;
        *counts.by_kind.entry(action.kind()).or_default() += 1;
        let cause = match outcome {
            Outcome::Done(_) => {
                counts.done += 1;
                return;
            }
            Outcome::Refused(cause) => {
                counts.refused += 1;
                cause
            }
            Outcome::Unknown(cause) => {
                counts.unknown += 1;
                counts.malformed += u64::from(cause.code == MALFORMED_ANSWER);
                cause
            }
        };
        let known = counts.by_code.contains_key(&cause.code) || counts.by_code.len() < CODES_MAX;
        *counts.by_code.entry(if known { cause.code.clone() } else { "other".to_owned() }).or_default() += 1;
    }

    fn acknowledged(&mut self, at: Instant) {
        self.longest_gap = self.longest_gap.max(at.saturating_duration_since(self.acknowledged));
        self.acknowledged = at;
    }

    /// Marks the end of all writes.
    fn load_ended(&mut self, at: Instant) {
        self.acknowledged(at);
        self.ended = Some(at);
    }

    fn summary(&self, now: Instant) -> Summary {
        let elapsed = self.ended.unwrap_or(now).saturating_duration_since(self.started);
        let silent = self.ended.map_or_else(|| now.saturating_duration_since(self.acknowledged), |_| Duration::ZERO);
        Summary {
            elapsed_seconds: (elapsed.as_secs_f64() * 1000.0).round() / 1000.0,
            longest_gap_ms: u64::try_from(self.longest_gap.max(silent).as_millis()).unwrap_or(u64::MAX),
            ..self.counts.clone()
        }
    }
}
