//! One recording client. It runs operations one at a time and sends each once.
//!
//! Every started operation is recorded with its outcome. After a failure the client backs off, then continues with a
//! new operation.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{Either, join_all, select};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::etcd_exchange::{self, NextPage};
use super::exchange::{self, refused, unknown};
use super::generator::ActionGenerator;
use super::watch_checker::RevisionDigest;
use super::{RecordingContext, RecordingProtocol};
use crate::workload::connection::{self, CONNECT_TIMEOUT, Connection, ExchangeError};
use crate::workload::history::{Action, Get, List, Operation, Outcome, Response};
use crate::{clock, etcd_proto};

/// How long after its deadline a client still waits for a response.
const RESPONSE_SLACK: Duration = Duration::from_secs(4);

/// The backoff after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(10);

/// The pause after a successful operation, if no rate is set.
const PAUSE: Duration = Duration::from_millis(2);

/// The probability that a client sends an operation to another node than its own.
const OTHER_NODE_PROBABILITY: f64 = 0.2;

/// The most pages of one listing.
const PAGES_MAX: usize = 16;

/// A client with its connections.
pub(super) struct Client {
    shared: Arc<RecordingContext>,
    number: u32,
    /// The client's usual node. The client stays there during a partition, because that is where stale reads would
    /// occur.
    home: usize,
    /// The open HTTP connections, by node.
    connections: BTreeMap<usize, Connection>,
    /// The gRPC connections, by node.
    channels: BTreeMap<usize, etcd_proto::Client>,
    random: SmallRng,
    failures: u32,
}

/// The outcome of an operation, with its id and the cursor of the next page.
pub(super) struct FinishedOperation {
    pub(super) outcome: Outcome,
    cursor: Option<Cursor>,
    id: u64,
}

/// Where a listing continues. All its pages use the protocol of the first.
pub(super) enum Cursor {
    Http(String),
    Etcd(NextPage),
}

impl Client {
    pub(super) fn new(shared: Arc<RecordingContext>, number: u32, home: usize) -> Self {
        let random = SmallRng::seed_from_u64(shared.config.seed.wrapping_add(1 + u64::from(number)));
        Self { shared, number, home, connections: BTreeMap::new(), channels: BTreeMap::new(), random, failures: 0 }
    }

    /// Runs until it is stopped.
    pub(super) async fn run(mut self, mut stopped: watch::Receiver<bool>) {
        let mut generator = ActionGenerator::new(self.number);
        let interval = self.shared.config.rate.map(|rate| client_interval(self.shared.config.clients, rate));
        let mut due = clock::now();
        while !*stopped.borrow() {
            let node = self.node();
            let config = &self.shared.config;
            let action = generator.choose(config.mix, &self.shared.keys, config.value_size, &mut self.random);
            if !self.perform_all_pages(&mut generator, action, node).await {
                // The recording's sink is closed.
                return;
            }
            let mut delay = self.backoff();
            if let Some(interval) = interval {
                due += interval;
                delay = delay.max(due.saturating_duration_since(clock::now()));
            }
            // Pause, unless the recording is stopped first.
            let _ = timeout(delay, stopped.wait_for(|stopped| *stopped)).await;
        }
    }

    /// Performs an action, including the further pages of a listing. Returns `false` if the sink is closed.
    async fn perform_all_pages(&mut self, generator: &mut ActionGenerator, mut action: Action, node: usize) -> bool {
        let mut cursor = None;
        for _ in 0..PAGES_MAX {
            let Some(ended) = self.perform(action.clone(), cursor.as_ref(), node).await else { return false };
            if let Outcome::Done(answer) = &ended.outcome {
                generator.learn(&action, answer);
            }
            let (Action::List(list), Some(next)) = (&action, ended.cursor) else { break };
            let continues = Some(ended.id);
            action =
                Action::List(List { prefix: list.prefix.clone(), limit: list.limit, continues, ..List::default() });
            cursor = Some(next);
        }
        true
    }

    fn node(&mut self) -> usize {
        let nodes = self.shared.nodes();
        if self.random.random_bool(OTHER_NODE_PROBABILITY) {
            self.random.random_range(0..nodes)
        } else {
            self.home % nodes
        }
    }

    fn backoff(&mut self) -> Duration {
        match self.failures {
            0 if self.shared.config.rate.is_some() => Duration::ZERO,
            0 => PAUSE,
            failures => {
                let delay = BACKOFF_MIN.saturating_mul(1 << failures.min(10)).min(self.shared.config.rest_max);
                delay.mul_f64(self.random.random_range(0.5..1.0))
            }
        }
    }

    /// Sends one operation and records it; `None` if the recording's sink is closed.
    pub(super) async fn perform(
        &mut self,
        mut action: Action,
        cursor: Option<&Cursor>,
        node: usize,
    ) -> Option<FinishedOperation> {
        let shared = self.shared.clone();
        let id = shared.ids.fetch_add(1, Ordering::Relaxed);
        let sent = clock::now();
        let called = shared.elapsed();
        let (outcome, cursor) = self.exchange(&mut action, cursor, node).await;
        let returned = shared.elapsed();
        match &outcome {
            Outcome::Done(_) => self.failures = 0,
            Outcome::Refused(_) | Outcome::Unknown(_) => self.failures = self.failures.saturating_add(1),
        }
        if action.writes() && matches!(&outcome, Outcome::Done(response) if !matches!(response, Response::Failed(_))) {
            let answered = clock::now();
            shared.counters.lock().acknowledged(answered);
            shared.last_acknowledged.send_modify(|known| {
                known.acknowledged += 1;
                if sent > known.sent {
                    known.sent = sent;
                    known.answered = answered;
                }
            });
        }
        if shared.protocol != RecordingProtocol::Http {
            shared.changes.lock().extend(RevisionDigest::of_write(&action, &outcome));
        }
        shared.counters.lock().count(&action, &outcome);
        let operation = Operation {
            id,
            client: self.number,
            node: u32::try_from(node).unwrap_or(u32::MAX),
            called,
            // An operation with unknown outcome has no return time, even if the client got an error.
            returned: (!matches!(outcome, Outcome::Unknown(_))).then_some(returned),
            action,
            outcome: outcome.clone(),
        };
        shared.sink.send(operation).await.ok()?;
        Some(FinishedOperation { outcome, cursor, id })
    }

    async fn exchange(
        &mut self,
        action: &mut Action,
        cursor: Option<&Cursor>,
        node: usize,
    ) -> (Outcome, Option<Cursor>) {
        let (http_cursor, next_page) = match cursor {
            Some(Cursor::Http(cursor)) => (Some(cursor.as_str()), None),
            Some(Cursor::Etcd(page)) => (None, Some(page)),
            None => (None, None),
        };
        let uses_etcd = match self.shared.protocol {
            RecordingProtocol::Http => false,
            RecordingProtocol::Mixed if cursor.is_none() => self.random.random(),
            RecordingProtocol::Etcd | RecordingProtocol::Mixed => http_cursor.is_none(),
        };
        if uses_etcd {
            etcd_exchange::restrict(action);
            let (outcome, next) = self.exchange_grpc(action, next_page, node).await;
            return (outcome, next.map(Cursor::Etcd));
        }
        let (outcome, next) = self.exchange_http(action, http_cursor, node).await;
        (outcome, next.map(Cursor::Http))
    }

    async fn exchange_grpc(
        &mut self,
        action: &Action,
        page: Option<&NextPage>,
        node: usize,
    ) -> (Outcome, Option<NextPage>) {
        let mut client = match self.channels.remove(&node) {
            Some(client) => client,
            None => match timeout(CONNECT_TIMEOUT, connection::connect_grpc(&self.shared.endpoint(node))).await {
                Ok(Ok(client)) => client,
                Ok(Err(_)) => return (refused("connect_failed"), None),
                Err(_) => return (refused("connect_timeout"), None),
            },
        };
        let deadline = self.shared.config.deadline;
        if let Ok(value) = format!("{}m", deadline.as_millis()).parse() {
            client.metadata.insert("grpc-timeout", value);
        }
        // Half of the requests fail at once without a leader, as those of Kubernetes do.
        if self.random.random() {
            connection::require_leader(&mut client);
        } else {
            client.metadata.remove("hasleader");
        }
        match timeout(deadline + RESPONSE_SLACK, etcd_exchange::send(&client, action, page)).await {
            Ok(Ok(answered)) => {
                self.channels.insert(node, client);
                answered
            }
            // Drop the connection. If the node is down, the next operation then fails to connect, and counts as refused
            // instead of unknown.
            Ok(Err(status)) => (etcd_exchange::failure(&status), None),
            Err(_) => (unknown("timeout"), None),
        }
    }

    async fn exchange_http(&mut self, action: &Action, cursor: Option<&str>, node: usize) -> (Outcome, Option<String>) {
        let endpoint = self.shared.endpoint(node);
        let deadline = self.shared.config.deadline;
        let request = match exchange::request(action, cursor, &endpoint, deadline) {
            Ok(request) => request,
            Err(error) => return (refused(error.to_string()), None),
        };
        let mut connection = match Connection::reuse_or_open(self.connections.remove(&node), &endpoint).await {
            Ok(connection) => connection,
            Err(code) => return (refused(code), None),
        };
        let answer = timeout(deadline + RESPONSE_SLACK, connection.exchange(request)).await;
        let lost = match answer {
            Ok(Ok(answer)) => {
                self.connections.insert(node, connection);
                return exchange::outcome(action, &answer);
            }
            Ok(Err(ExchangeError::Unsent)) => refused("connection_closed"),
            Ok(Err(ExchangeError::CertificateRejected)) => refused("certificate_rejected"),
            Ok(Err(ExchangeError::Unanswered)) => unknown("connection_lost"),
            Err(_) => unknown("timeout"),
        };
        (lost, None)
    }

    /// Backs off if the last operation failed.
    pub(super) async fn back_off_if_failed(&mut self) {
        if self.failures > 0 {
            sleep(self.backoff()).await;
        }
    }
}

/// The interval between one client's operations at which all clients together reach `rate`.
fn client_interval(clients: usize, rate: u64) -> Duration {
    #[expect(clippy::cast_precision_loss, reason = "both are far below 2^52")]
    let seconds = clients as f64 / rate as f64;
    Duration::from_secs_f64(seconds)
}

/// The number of reading clients per node.
const READERS: usize = 4;

/// The consecutive failures after which a reader stops, provided that all keys have been read elsewhere.
const FAILURES_MAX: u32 = 10;

/// The final phase: reads every key linearizably at every responsive node. Returns how many could not be read.
pub(super) async fn read_all_keys(
    shared: &Arc<RecordingContext>,
    first_client: u32,
    cut_short: impl Future<Output = ()>,
) -> u64 {
    let keys = shared.keys.used();
    shared.counters.lock().counts.keys = keys.len() as u64;
    let nodes = shared.nodes();
    // The keys that any node has returned.
    let is_read = Mutex::new(vec![false; keys.len()]);
    let readers = (0..nodes * READERS).map(|reader| {
        let client = Client::new(shared.clone(), first_client.saturating_add(reader as u32), reader / READERS);
        read_share(client, reader / READERS, reader % READERS, &keys, &is_read)
    });
    let reading = timeout(shared.config.final_timeout, join_all(readers));
    if let Either::Right(_) = select(pin!(reading), pin!(cut_short)).await {
        tracing::warn!("the final reads were interrupted");
    }
    is_read.lock().iter().filter(|is_read| !**is_read).count() as u64
}

/// Reads this reader's share of the keys at one node. Gives up on a dead node once other nodes have returned them.
async fn read_share(mut client: Client, node: usize, first: usize, keys: &[String], is_read: &Mutex<Vec<bool>>) {
    let mut failures = 0;
    for index in (first..keys.len()).step_by(READERS) {
        loop {
            let action = Action::Get(Get { key: keys[index].clone(), ..Get::default() });
            let Some(ended) = client.perform(action, None, node).await else { return };
            if matches!(ended.outcome, Outcome::Done(_)) {
                is_read.lock()[index] = true;
                failures = 0;
                break;
            }
            failures += 1;
            if failures >= FAILURES_MAX && !is_read.lock().contains(&false) {
                return;
            }
            client.back_off_if_failed().await;
        }
    }
}
