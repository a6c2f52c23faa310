//! Clients that run mixed operations on a few keys through all nodes, and record their history.
//!
//! A client usually stays with one node, even an isolated one, because that is where a stale read would come from. The
//! history ends with a linearizable read of every key at every node, so that no lost write goes unnoticed.
//! `quorate::internals::workload` does the recording and checking.

use std::time::Duration;

use quorate::internals::workload::history::{
    self, Action, Consistency, Get, GetResponse, Operation, Outcome, Response, Violation,
};
use quorate::internals::workload::{
    Credentials, LastAcknowledged, Mix, RATE_MAX, Recording, RecordingConfig, RecordingProtocol,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::cluster_process::process::{Cluster, PATIENCE, http};
use crate::scale::short_or_long;

/// Few keys, so that clients contend for them.
const KEYS: u64 = 4;

/// Clients at each node.
const CLIENTS: usize = 2;

/// The deadline that clients give the nodes.
const DEADLINE: Duration = Duration::from_secs(1);

/// The maximum backoff after a failure. It is short because the tests measure when writes resume.
const BACKOFF_MAX: Duration = Duration::from_millis(40);

/// Running clients.
pub(crate) struct Registers {
    recording: Recording,
    news: watch::Receiver<LastAcknowledged>,
    notes: JoinHandle<Vec<Operation>>,
    /// Operations that the test recorded itself.
    injected: Vec<Operation>,
}

impl Registers {
    pub(crate) fn start(endpoints: &[String]) -> Self {
        Self::start_with(Credentials::default(), endpoints)
    }

    pub(crate) fn start_with(access: Credentials, endpoints: &[String]) -> Self {
        Self::start_as(RecordingProtocol::Http, access, endpoints, |config| config)
    }

    /// With watchers, unless the protocol is HTTP.
    pub(crate) fn with_protocol(protocol: RecordingProtocol, endpoints: &[String]) -> Self {
        Self::start_as(protocol, Credentials::default(), endpoints, |config| config)
    }

    /// Many clients without pauses, so that rounds overlap, fill up, and carry each other's commit index.
    pub(crate) fn at_full_speed(endpoints: &[String]) -> Self {
        let crowd =
            |config| RecordingConfig { clients: 64, keys: 64, rate: Some(RATE_MAX), deadline: 10 * DEADLINE, ..config };
        Self::start_as(RecordingProtocol::Http, Credentials::default(), endpoints, crowd)
    }

    fn start_as(
        protocol: RecordingProtocol,
        access: Credentials,
        endpoints: &[String],
        adapt: fn(RecordingConfig) -> RecordingConfig,
    ) -> Self {
        let (sink, mut notes) = mpsc::channel(quorate::internals::workload::NOTES_MAX);
        let config = RecordingConfig {
            endpoints: endpoints.to_vec(),
            clients: CLIENTS * endpoints.len(),
            keys: KEYS,
            seed: rand::random(),
            deadline: DEADLINE,
            rest_max: BACKOFF_MAX,
            final_timeout: PATIENCE,
            mix: Mix::Default,
            rate: None,
            value_size: 0,
            key_prefix: "history/".to_owned(),
        };
        let recording = Recording::start(protocol, access, &adapt(config), sink).unwrap();
        let notes = tokio::spawn(async move {
            let mut all = Vec::new();
            while let Some(operation) = notes.recv().await {
                all.push(operation);
            }
            all
        });
        Self { news: recording.last_acknowledged(), recording, notes, injected: Vec::new() }
    }

    /// More clients, at another node.
    pub(crate) fn join(&mut self, endpoint: &str) {
        self.recording.join(endpoint, CLIENTS).unwrap();
    }

    /// Waits until `more` further writes are acknowledged.
    pub(crate) async fn acknowledged(&mut self, more: u64) {
        let wanted = self.news.borrow().acknowledged + more;
        let reached = timeout(PATIENCE, self.news.wait_for(|news| news.acknowledged >= wanted)).await;
        assert!(reached.is_ok(), "writes are not acknowledged within {PATIENCE:?}");
    }

    /// Waits for `writes` acknowledgements in a long test run, and for a third as many in a short one.
    pub(crate) async fn await_scaled_writes(&mut self, writes: u64) {
        self.acknowledged(short_or_long(writes / 3, writes)).await;
    }

    /// Waits for the acknowledgement of a write that was sent after `moment`; returns how long after it that was.
    pub(crate) async fn resumed_after(&mut self, moment: Instant) -> Duration {
        let resumed = timeout(PATIENCE, self.news.wait_for(|news| news.sent > moment)).await;
        let news = *resumed.expect("writes resume in time").expect("the recording goes on");
        news.answered - moment
    }

    /// Reads a key at one node and records the read as linearizable, whatever consistency `query` requests.
    pub(crate) async fn pass_off_as_linearizable(&mut self, endpoint: &str, query: &str) {
        let key = format!("{}000.00000/0", self.recording.head().prefix);
        let called = self.recording.elapsed();
        let answer = http().get(format!("{endpoint}/v1/kv/{key}{query}")).timeout(PATIENCE).send().await.unwrap();
        assert!([200, 404].contains(&answer.status().as_u16()), "{endpoint} does not serve a read");
        let number = |name: &str| {
            let text = answer.headers().get(name)?.to_str().unwrap();
            Some(text.trim_matches('"').parse::<u64>().unwrap())
        };
        let revision = number("quorate-revision");
        let record = (answer.status() == 200).then(|| history::Record {
            value: String::new(),
            mod_revision: number("etag"),
            create_revision: number("quorate-create-revision"),
            version: number("quorate-version"),
        });
        let value = answer.text().await.unwrap();
        let record = record.map(|record| history::Record { value, ..record });
        self.injected.push(Operation {
            id: u64::MAX - self.injected.len() as u64,
            client: u32::MAX,
            node: 0,
            called,
            returned: Some(self.recording.elapsed()),
            action: Action::Get(Get { key, ..Get::default() }),
            outcome: Outcome::Done(Response::Get(GetResponse { revision, record, staleness_ms: None })),
        });
    }

    /// Stops the clients, reads every key at every node once more, and asserts that the history is linearizable.
    pub(crate) async fn judge(self, cluster: &Cluster) {
        self.judgement(cluster).await.unwrap();
    }

    /// Like [`Self::judge`], but returns the checker's result.
    pub(crate) async fn judgement(self, cluster: &Cluster) -> Result<history::Summary, Violation> {
        let nodes = self.recording.head().nodes;
        let ended = self.recording.elapsed();
        let (summary, watches) = self.recording.finish(std::future::pending()).await;
        let mut operations = self.notes.await.unwrap();
        println!("{summary:?} {watches:?}");
        assert!(watches.violations.is_empty() && watches.lagging == 0, "{watches:?}");
        assert!(watches.events >= 50 * watches.watchers, "too few events to check: {watches:?}");
        assert_eq!(summary.keys_without_final_read, 0, "keys without a final read");
        for endpoint in cluster.endpoints() {
            let node = nodes.iter().position(|node| *node == endpoint).unwrap() as u32;
            let served = |operation: &&Operation| operation.node == node && operation.called > ended;
            let served = operations.iter().filter(served).filter(|operation| operation.response().is_some());
            assert!(served.count() as u64 >= summary.keys, "{endpoint} did not serve every key at the end");
        }
        let is = |consistency| {
            move |operation: &&Operation| {
                let freshness = operation.action.freshness();
                freshness.is_some_and(|freshness| freshness.consistency == consistency)
            }
        };
        let count = |consistency| operations.iter().filter(is(consistency)).count();
        let (newest, stale) = (count(Consistency::Linearizable), count(Consistency::Stale));
        let writes = operations.iter().filter(|operation| operation.action.writes()).count();
        assert!(newest > 50 && stale > 0 && writes > 50, "too few operations to tell: {newest}, {stale}, {writes}");
        operations.extend(self.injected);
        let result = history::check_history(&operations);
        result.violations.into_iter().next().map_or(Ok(result.summary), Err)
    }
}
