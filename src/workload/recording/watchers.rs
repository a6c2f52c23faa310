//! The watchers of a recording. Each lists the recording's keys and then watches them through etcd's gRPC API.
//!
//! A watcher resumes at the next node when its stream ends, and also after a fixed time, so it meets nodes that lag. It
//! requests progress as Kubernetes does. The first watcher also adds each event to the history, as a read at the event's
//! revision, so that the history checker reports an event of a refused write.
//!
//! Short watches come and go on each watcher's stream (`watch_churn`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt, stream};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::RecordingContext;
use super::etcd_exchange::{self, RANGE, bytes, prefix_end};
use super::exchange::unknown;
use super::watch_checker::{PreviousValues, WatchChecker};
use super::watch_churn::{ALL_WATCHES, ShortWatches};
use crate::clock;
use crate::etcd_proto::Client;
use crate::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use crate::etcd_proto::etcdserverpb::{
    RangeRequest, RangeResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::etcd_proto::mvccpb::event::EventType;
use crate::etcd_proto::mvccpb::{Event, KeyValue};
use crate::workload::connection::{self, CONNECT_TIMEOUT};
use crate::workload::history::{Action, Consistency, Get, GetResponse, MALFORMED_ANSWER, Operation, Outcome, Response};

/// How long a watcher stays at one node.
const STREAM_DURATION: Duration = Duration::from_secs(2);

/// The interval between progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The interval at which short watches are created and canceled.
const CHURN_INTERVAL: Duration = Duration::from_millis(10);

/// The main watch requests `prev_kv` on one stream in this many. On the others only short watches do, so the set of
/// keys for which a node must read `prev_kv` keeps changing.
const STREAMS_PER_PREVIOUS: u64 = 4;

/// The changes from earlier streams that a short watch can replay.
const RECENT_CHANGES: usize = 1_000;

/// The most requests of short watches that wait to be sent.
const UNSENT_REQUESTS_MAX: usize = 64;

/// The server gives this id to the first watch of a stream.
const MAIN_WATCH: i64 = 0;

/// The pause before a watcher connects to the next node.
const RESUME_PAUSE: Duration = Duration::from_millis(20);

/// How long one request of a listing may take.
const RANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The records in one page of a listing.
const PAGE_RECORDS: i64 = 100;

/// The client number under which watch events are recorded in the history.
const WATCHER_CLIENT: u32 = u32::MAX - 1;

/// The result of the watch check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct WatchReport {
    /// The number of watchers.
    pub watchers: u64,
    /// The streams that they opened.
    pub streams: u64,
    /// The events that they received.
    pub events: u64,
    /// The progress notifications that they received.
    pub progress_notifications: u64,
    /// The short watches that came and went on their streams.
    pub short_watches: u64,
    /// The events of short watches that were compared with the history.
    pub short_watch_events: u64,
    /// Watchers that had not reached the last acknowledged write when the time was up.
    pub lagging: u64,
    /// The first violation that each watcher found.
    pub violations: Vec<String>,
}

/// When the watchers stop.
#[derive(Debug, Clone, Copy)]
enum Stop {
    Never,
    AtRevision(i64),
    Now,
}

/// The running watchers.
#[derive(Debug)]
pub(super) struct Watchers {
    tasks: JoinSet<Watcher>,
    stop: watch::Sender<Stop>,
}

impl Watchers {
    pub(super) fn new() -> Self {
        Self { tasks: JoinSet::new(), stop: watch::Sender::new(Stop::Never) }
    }

    /// Starts one watcher at each node.
    pub(super) fn start(&mut self, shared: &Arc<RecordingContext>) {
        for number in 0..shared.nodes() {
            let watcher = Watcher {
                shared: shared.clone(),
                number,
                node: number,
                checker: WatchChecker::default(),
                needs_listing: true,
                report: WatchReport::default(),
                violation: None,
            };
            self.tasks.spawn(watcher.run(self.stop.subscribe()));
        }
    }

    /// Lets the watchers catch up, and checks that they received every known change. The clients must have stopped.
    pub(super) async fn finish(
        &mut self,
        shared: &RecordingContext,
        cut_short: impl Future<Output = ()>,
    ) -> WatchReport {
        let mut changes = std::mem::take(&mut *shared.changes.lock());
        let last = changes.iter().map(|change| change.revision).max().unwrap_or(0);
        self.stop.send_replace(Stop::AtRevision(last));
        // Each watcher drops its receiver when it ends.
        tokio::select! {
            _ = timeout(shared.config.final_timeout, self.stop.closed()) => {}
            () = cut_short => {}
        }
        self.stop.send_replace(Stop::Now);
        let watchers = std::mem::take(&mut self.tasks).join_all().await;
        // Only the watchers know the revisions of writes with an unknown outcome.
        changes.extend(watchers.iter().flat_map(|watcher| watcher.checker.received()));
        let mut total = WatchReport::default();
        for Watcher { number, checker, report, violation, .. } in watchers {
            total.watchers += 1;
            total.streams += report.streams;
            total.events += report.events;
            total.progress_notifications += report.progress_notifications;
            total.short_watches += report.short_watches;
            total.short_watch_events += report.short_watch_events;
            match violation.or_else(|| checker.check_complete(&changes).err()) {
                Some(violation) => total.violations.push(format!("watcher {number}: {violation}")),
                None => total.lagging += u64::from(checker.position() < last),
            }
        }
        total
    }
}

#[derive(Debug)]
struct Watcher {
    shared: Arc<RecordingContext>,
    number: usize,
    node: usize,
    checker: WatchChecker,
    needs_listing: bool,
    report: WatchReport,
    violation: Option<String>,
}

impl Watcher {
    async fn run(mut self, stop: watch::Receiver<Stop>) -> Self {
        let mut stop_now = stop.clone();
        let watching = async {
            while self.violation.is_none() && !self.has_arrived(&stop) {
                if let Err(status) = self.watch_at_node(&stop).await {
                    tracing::debug!(watcher = self.number, node = self.node, %status, "a watch stream ended");
                }
                self.node = (self.node + 1) % self.shared.nodes();
                sleep(RESUME_PAUSE).await;
            }
        };
        tokio::select! {
            () = watching => {}
            _ = stop_now.wait_for(|stop| matches!(stop, Stop::Now)) => {}
        }
        self
    }

    fn has_arrived(&self, stop: &watch::Receiver<Stop>) -> bool {
        matches!(*stop.borrow(), Stop::AtRevision(last) if self.checker.position() >= last)
    }

    async fn watch_at_node(&mut self, stop: &watch::Receiver<Stop>) -> Result<(), Status> {
        let mut client = within(CONNECT_TIMEOUT, connection::connect_grpc(&self.shared.endpoint(self.node))).await?;
        connection::require_leader(&mut client);
        if self.needs_listing {
            self.list(&client).await?;
        }
        let end = clock::now() + STREAM_DURATION;
        let wants_previous = (self.report.streams + self.number as u64).is_multiple_of(STREAMS_PER_PREVIOUS);
        let (requests, unsent) = mpsc::channel(UNSENT_REQUESTS_MAX);
        let mut responses = within(STREAM_DURATION, self.open(&client, wants_previous, unsent)).await?;
        self.report.streams += 1;
        self.checker.trim_recent(RECENT_CHANGES);
        let seed = self.shared.config.seed ^ ((self.number as u64) << 32) ^ self.report.streams;
        let mut short = ShortWatches::new(SmallRng::seed_from_u64(seed));
        let mut ticks = interval(CHURN_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.violation.is_none() && !self.has_arrived(stop) && clock::now() < end {
            let response = tokio::select! {
                biased;
                _ = ticks.tick() => {
                    if let Ok(permits) = requests.try_reserve_many(2) {
                        permits.zip(short.churn(&self.checker)).for_each(|(permit, request)| permit.send(request));
                    }
                    continue;
                }
                response = responses.message() => response?,
            };
            let Some(response) = response else { break };
            let is_main = matches!(response.watch_id, MAIN_WATCH | ALL_WATCHES);
            if is_main && response.canceled {
                self.needs_listing = response.compact_revision > 0;
                return Err(Status::cancelled(response.cancel_reason));
            }
            let is_requested = if is_main { wants_previous } else { short.wants_previous(response.watch_id) };
            let previous_values = match is_requested {
                true if self.lacks_compacted_previous(&client, &response).await? => PreviousValues::Compacted,
                true => PreviousValues::Required,
                false => PreviousValues::NotRequested,
            };
            if is_main && !response.created {
                self.receive(&response, previous_values).await;
            }
            self.report.short_watches += u64::from(!is_main && response.created);
            short.receive(&response, previous_values);
            match short.check(&self.checker) {
                Ok(events) => self.report.short_watch_events += events,
                Err(violation) => _ = self.violation.get_or_insert(violation),
            }
        }
        Ok(())
    }

    /// A request for all keys of the recording.
    fn all_keys(&self) -> RangeRequest {
        let prefix = self.shared.keys.prefix();
        RangeRequest { key: bytes(prefix), range_end: prefix_end(prefix), ..RangeRequest::default() }
    }

    async fn list(&mut self, client: &Client) -> Result<(), Status> {
        let mut request = RangeRequest { limit: PAGE_RECORDS, ..self.all_keys() };
        let mut records: Vec<KeyValue> = Vec::new();
        loop {
            let page: RangeResponse = within(RANGE_TIMEOUT, client.unary(RANGE, request.clone())).await?;
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            records.extend(page.kvs);
            let Some(last) = records.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], b"\0"].concat().into();
        }
        self.checker.reset(request.revision, &records);
        self.needs_listing = false;
        Ok(())
    }

    async fn open(
        &self,
        client: &Client,
        prev_kv: bool,
        mut unsent: mpsc::Receiver<RequestUnion>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let RangeRequest { key, range_end, .. } = self.all_keys();
        let start_revision = self.checker.position() + 1;
        let create = WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
        let progress = stream::repeat(RequestUnion::ProgressRequest(WatchProgressRequest {})).then(async |request| {
            sleep(PROGRESS_INTERVAL).await;
            request
        });
        let short = stream::poll_fn(move |cx| unsent.poll_recv(cx));
        let requests = stream::iter([RequestUnion::CreateRequest(create)]).chain(stream::select(progress, short));
        // Stop sending requests once the watcher has moved to the next node, so that the stream closes.
        let requests = requests.take_until(sleep(2 * STREAM_DURATION));
        let requests = requests.map(|request| WatchRequest { request_union: Some(request) });
        client.stream("/etcdserverpb.Watch/Watch", requests).await
    }

    async fn receive(&mut self, response: &WatchResponse, previous_values: PreviousValues) {
        self.violation = self.checker.check(response, previous_values).err();
        self.report.events += response.events.len() as u64;
        self.report.progress_notifications += u64::from(response.events.is_empty());
        if self.number == 0 {
            for event in &response.events {
                self.add_to_history(event).await;
            }
        }
    }

    /// Whether an event lacks its `prev_kv`, and the revision before it is in fact compacted.
    async fn lacks_compacted_previous(&self, client: &Client, response: &WatchResponse) -> Result<bool, Status> {
        let lacking = response.events.iter().filter(|event| event.prev_kv.is_none());
        // A key's first version has no previous record.
        let last = lacking.filter_map(|event| event.kv.as_ref()).rfind(|record| record.version != 1);
        let Some(record) = last else { return Ok(false) };
        let request = RangeRequest { key: record.key.clone(), revision: record.mod_revision - 1, ..Default::default() };
        match within(RANGE_TIMEOUT, client.unary::<_, RangeResponse>(RANGE, request)).await {
            Err(status) if status.code() == Code::OutOfRange => Ok(true),
            other => other.map(|_| false),
        }
    }

    async fn add_to_history(&self, event: &Event) {
        let now = self.shared.elapsed();
        let mut get =
            Get { key: self.shared.keys.prefix().to_owned(), consistency: Consistency::Stale, ..Get::default() };
        let outcome = match event.kv.as_ref().and_then(etcd_exchange::record) {
            Some(listed) => {
                let record = (event.r#type() == EventType::Put).then(|| listed.record());
                get.key = listed.key;
                get.at_revision = Some(listed.mod_revision);
                Outcome::Done(Response::Get(GetResponse { revision: get.at_revision, staleness_ms: None, record }))
            }
            None => unknown(MALFORMED_ANSWER),
        };
        let operation = Operation {
            id: self.shared.ids.fetch_add(1, Ordering::Relaxed),
            client: WATCHER_CLIENT,
            node: u32::try_from(self.node).unwrap_or(u32::MAX),
            called: now,
            returned: matches!(outcome, Outcome::Done(_)).then_some(now),
            action: Action::Get(get),
            outcome,
        };
        self.shared.counters.lock().count(&operation.action, &operation.outcome);
        // If the sink is closed, the recording is ending anyway.
        let _ = self.shared.sink.send(operation).await;
    }
}

async fn within<T, E: Into<Status>>(limit: Duration, call: impl Future<Output = Result<T, E>>) -> Result<T, Status> {
    timeout(limit, call).await.map_err(|_| Status::deadline_exceeded("no response"))?.map_err(Into::into)
}
