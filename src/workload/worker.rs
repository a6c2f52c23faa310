//! The load clients and watchers of one thread.
//!
//! Each client has one request in flight, and never resends it. After a failure it pauses for [`ERROR_PAUSE`], or for
//! as long as the server asks. After losing a connection it moves to the next endpoint.
//!
//! For watchers, each value starts with the time at which its put began. They parse no JSON, to keep their overhead low,
//! and do not check that every change arrives.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use http::{Request, StatusCode};
use http_body_util::Full;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::Error;
use super::connection::{Connection, ExchangeError, HttpResponse};
use super::plan::Plan;
use super::requests::{Effect, TIMESTAMP_DIGITS};
use super::stats::{RequestOutcome, ThreadStats};
use crate::clock::{self, Instant};
use crate::wire::{Code, OutcomeKind, Problem};

/// How long a client waits after a failure, so that a dead cluster is not drowned in connections.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// Clients that write the keys before a run.
const PRELOAD_CLIENTS: u64 = 8;

/// Keys in one request of a preload.
const PRELOAD_KEYS: u64 = 100;

/// The most bytes of values in one preload request. A request always has at least one value.
const PRELOAD_BYTES: usize = 512 * 1024;

/// The most attempts of one preload request.
const PRELOAD_ATTEMPTS: u32 = 600;

/// How long to wait before a request of a preload is repeated.
const PRELOAD_PAUSE: Duration = Duration::from_millis(100);

/// Runs these clients until the time is up.
pub(super) async fn run(
    plan: Arc<Plan>,
    stats: Arc<ThreadStats>,
    (clients, watchers): (Vec<usize>, Vec<usize>),
    started: Instant,
) {
    let mut running = JoinSet::new();
    for index in watchers {
        running.spawn(run_watcher(plan.clone(), stats.clone(), index, started));
    }
    for index in clients {
        running.spawn(Client::new(plan.clone(), index).run(stats.clone(), started));
    }
    // Ignore join errors: the panic hook has already printed any panic, and the run can still report.
    while running.join_next().await.is_some() {}
}

/// One client with its connection.
struct Client {
    plan: Arc<Plan>,
    index: usize,
    /// The index of the client's endpoint. It advances when a connection is lost.
    endpoint_index: usize,
    connection: Option<Connection>,
    random: SmallRng,
}

/// The send times of a client in an open loop.
struct Schedule {
    next: Instant,
    interval: Duration,
}

impl Client {
    fn new(plan: Arc<Plan>, index: usize) -> Self {
        let random = SmallRng::seed_from_u64(plan.config.seed.wrapping_add(1 + index as u64));
        Self { plan, index, endpoint_index: index, connection: None, random }
    }

    async fn run(mut self, stats: Arc<ThreadStats>, started: Instant) {
        let end = started + self.plan.config.duration;
        let mut schedule = self.schedule(started);
        loop {
            let Some(began) = due(&mut schedule, end).await else { return };
            let moment = clock::now().saturating_duration_since(started);
            let endpoint = &self.plan.endpoints[self.endpoint_index % self.plan.endpoints.len()];
            let (effect, request) = self.plan.request(endpoint, moment, &mut self.random);
            let (outcome, pause) = match request {
                Ok(request) => self.perform(effect, request).await,
                Err(error) => (RequestOutcome::Unavailable(error.to_string()), Some(ERROR_PAUSE)),
            };
            stats.record(effect, outcome, clock::now() - began);
            if let Some(pause) = pause {
                tokio::time::sleep_until((clock::now() + pause).min(end)).await;
            }
        }
    }

    fn schedule(&self, started: Instant) -> Option<Schedule> {
        let rate = self.plan.config.rate?;
        #[expect(clippy::cast_precision_loss, reason = "both are far below 2^52")]
        let seconds = |requests: usize| requests as f64 / rate as f64;
        Some(Schedule {
            // Stagger the clients, so that requests are spread evenly over time.
            next: started + Duration::from_secs_f64(seconds(self.index)),
            interval: Duration::from_secs_f64(seconds(self.plan.config.clients)),
        })
    }

    /// Sends one request. Returns its outcome and, after a failure, how long to pause.
    async fn perform(&mut self, effect: Effect, request: Request<Full<Bytes>>) -> (RequestOutcome, Option<Duration>) {
        match self.send(request).await {
            Ok(answer) if answer.status.is_success() => (RequestOutcome::Done, None),
            Ok(answer) => {
                let outcome = outcome_of(effect, answer.status, &answer.body);
                (outcome, Some(self.pause_after(&answer)))
            }
            Err(outcome) => (outcome, Some(ERROR_PAUSE)),
        }
    }

    /// The pause after a failure, with jitter, so that clients do not return at the same time.
    fn pause_after(&mut self, answer: &HttpResponse) -> Duration {
        let asked = answer.retry_after.filter(|_| self.plan.config.heed_retry_after);
        asked.map_or(ERROR_PAUSE, |asked| asked.mul_f64(self.random.random_range(1.0..1.5)))
    }

    /// Sends over the connection, opening one if need be.
    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestOutcome> {
        let endpoint = &self.plan.endpoints[self.endpoint_index % self.plan.endpoints.len()];
        let Ok(mut connection) = Connection::reuse_or_open(self.connection.take(), endpoint).await else {
            self.endpoint_index += 1;
            return Err(RequestOutcome::Unavailable("connect_failed".to_owned()));
        };
        let outcome = match tokio::time::timeout(self.plan.config.timeout, connection.exchange(request)).await {
            Ok(Ok(answer)) => {
                // A connection can be reused only after a complete response.
                self.connection = Some(connection);
                return Ok(answer);
            }
            Ok(Err(ExchangeError::Unsent)) => RequestOutcome::Unavailable("connection_closed".to_owned()),
            Ok(Err(ExchangeError::CertificateRejected)) => RequestOutcome::Refused("certificate_rejected".to_owned()),
            Ok(Err(ExchangeError::Unanswered)) => RequestOutcome::Unknown("connection_lost".to_owned()),
            Err(_) => RequestOutcome::Unknown("timeout".to_owned()),
        };
        self.endpoint_index += 1;
        Err(outcome)
    }
}

/// Waits until the next request is due. Returns the instant to measure its latency from; `None` when the run is over.
async fn due(schedule: &mut Option<Schedule>, end: Instant) -> Option<Instant> {
    let now = clock::now();
    let Some(schedule) = schedule else { return (now < end).then_some(now) };
    let intended = schedule.next;
    if intended >= end {
        return None;
    }
    schedule.next += schedule.interval;
    if intended <= now {
        // The previous response was late. Measure from the scheduled time, to avoid coordinated omission.
        return Some(intended);
    }
    tokio::time::sleep_until(intended).await;
    // Timers have millisecond resolution. Don't count their overshoot as latency.
    Some(clock::now())
}

fn outcome_of(effect: Effect, status: StatusCode, body: &Bytes) -> RequestOutcome {
    let Ok(problem) = serde_json::from_slice::<Problem>(body) else {
        let kind = format!("status_{}", status.as_u16());
        return if status.is_server_error() && effect == Effect::Write {
            RequestOutcome::Unknown(kind)
        } else {
            RequestOutcome::Refused(kind)
        };
    };
    let kind = problem.code.to_string();
    match (problem.outcome, problem.code) {
        // A write that was applied despite the error must not count as rejected.
        (OutcomeKind::Unknown | OutcomeKind::Applied, _) => RequestOutcome::Unknown(kind),
        (_, Code::NoLeader | Code::NoQuorum | Code::NotReady) => RequestOutcome::Unavailable(kind),
        _ => RequestOutcome::Refused(kind),
    }
}

/// Writes every key of the run.
pub(super) async fn preload(plan: Arc<Plan>) -> Result<(), Error> {
    let batch = (PRELOAD_BYTES / plan.config.value_size.max(1)).clamp(1, PRELOAD_KEYS as usize) as u64;
    let batches = plan.config.keys.div_ceil(batch);
    let mut clients: FuturesUnordered<_> = (0..PRELOAD_CLIENTS.min(batches))
        .map(|first| {
            let plan = plan.clone();
            async move {
                let mut client = Client::new(plan.clone(), usize::try_from(first).unwrap_or_default());
                for number in (first..batches).step_by(PRELOAD_CLIENTS as usize) {
                    let keys = number * batch..((number + 1) * batch).min(plan.config.keys);
                    client.fill(keys).await?;
                }
                Ok::<_, Error>(())
            }
        })
        .collect();
    while let Some(done) = clients.next().await {
        done?;
    }
    Ok(())
}

impl Client {
    /// Writes some keys. The write is idempotent, so it is also retried after an unknown outcome.
    async fn fill(&mut self, keys: std::ops::Range<u64>) -> Result<(), Error> {
        let mut last = String::new();
        for _ in 0..PRELOAD_ATTEMPTS {
            let endpoint = &self.plan.endpoints[self.endpoint_index % self.plan.endpoints.len()];
            let request = self.plan.fill(keys.clone(), endpoint, &mut self.random)?;
            match self.send(request).await {
                Ok(answer) if answer.status.is_success() => return Ok(()),
                Ok(answer) => match outcome_of(Effect::Write, answer.status, &answer.body) {
                    RequestOutcome::Refused(why) if answer.status != StatusCode::TOO_MANY_REQUESTS => {
                        let detail = String::from_utf8_lossy(&answer.body);
                        return Err(Error::Preload(format!("{why}: {}", detail.trim())));
                    }
                    outcome => last = format!("{outcome:?}"),
                },
                Err(outcome) => last = format!("{outcome:?}"),
            }
            tokio::time::sleep(PRELOAD_PAUSE).await;
        }
        Err(Error::Preload(format!("failed after {PRELOAD_ATTEMPTS} attempts; the last error was {last}")))
    }
}

/// The text before a value.
const VALUE: &[u8] = b"\"value\":\"";

/// The delay before a watch that has ended is reopened.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Watches all keys of the run until the time is up.
pub(super) async fn run_watcher(plan: Arc<Plan>, stats: Arc<ThreadStats>, index: usize, started: Instant) {
    let end = started + plan.config.duration;
    while clock::now() < end {
        let watching = watch(&plan, &stats, index, started);
        if tokio::time::timeout_at(end, watching).await.is_ok() {
            stats.record(Effect::Read, RequestOutcome::Unavailable("watch_ended".to_owned()), Duration::ZERO);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

async fn watch(plan: &Plan, stats: &ThreadStats, index: usize, started: Instant) {
    let endpoint = &plan.endpoints[index % plan.endpoints.len()];
    let Ok(mut connection) = Connection::open(endpoint).await else { return };
    let Ok(request) = plan.watch(endpoint) else { return };
    let mut line = Vec::new();
    let _ = connection
        .stream_response(request, |chunk| {
            let now = clock::now().saturating_duration_since(started);
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    for timestamp in timestamps(&line) {
                        stats.record(Effect::Read, RequestOutcome::Done, now.saturating_sub(timestamp));
                    }
                    line.clear();
                }
            }
        })
        .await;
}

/// The start times of the puts whose values are in a message.
fn timestamps(line: &[u8]) -> impl Iterator<Item = Duration> + '_ {
    let starts = line.windows(VALUE.len()).enumerate().filter(|(_, window)| *window == VALUE);
    starts.filter_map(move |(at, _)| {
        str::from_utf8(line[at + VALUE.len()..].get(..TIMESTAMP_DIGITS)?).ok()?.parse().ok().map(Duration::from_micros)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_found_in_a_message() {
        let value = format!("{:0TIMESTAMP_DIGITS$}abcdefgh", 1_234_567);
        let plain = format!("{{\"events\":[{{\"key\":\"a\",\"value\":\"{value}\"}},{{\"value\":\"{value}\"}}]}}\n");
        let expected = Duration::from_micros(1_234_567);
        assert_eq!(timestamps(plain.as_bytes()).collect::<Vec<_>>(), [expected; 2]);
        assert_eq!(timestamps(b"{\"event\":\"progress\"}\n").count(), 0);
    }
}
