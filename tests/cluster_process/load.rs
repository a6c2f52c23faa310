//! Writers that record the outcome of each write, and the check of those outcomes against every node.
//!
//! Each write has its own key. An acknowledged key must exist, a rejected key must not, and a key of unknown outcome
//! may. Ordering and reads are checked in `registers`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::wire::Record;
use tokio::time::{Instant, sleep};

use crate::cluster_process::process::{Cluster, Member, PATIENCE, client_builder, http};
use crate::cluster_process::recorder::{self, Answer, ClientHandle, Clients};
use crate::scale::short_or_long;

/// Long, so that the tests notice if one lost write blocks the others.
const WRITE_DEADLINE: Duration = Duration::from_secs(20);

/// Backoff after a failed write.
const BACKOFF: Duration = Duration::from_millis(10);

/// Each run of writers has keys of its own.
static RUNS: AtomicU64 = AtomicU64::new(0);

/// The outcomes of writes, as reported to the clients.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    /// Key to the revision of its acknowledgement.
    pub(crate) acknowledged: BTreeMap<String, u64>,
    pub(crate) refused: BTreeSet<String>,
    pub(crate) unknown: BTreeSet<String>,
    /// Responses that no client should see.
    pub(crate) unexpected: Vec<String>,
}

impl Outcomes {
    pub(crate) fn merge(&mut self, other: Self) {
        self.acknowledged.extend(other.acknowledged);
        self.refused.extend(other.refused);
        self.unknown.extend(other.unknown);
        self.unexpected.extend(other.unexpected);
    }

    /// Checks the outcomes against the data of every node.
    pub(crate) async fn check(&self, cluster: &Cluster) {
        for node in &cluster.nodes {
            self.check_on(node).await;
        }
    }

    /// Checks the outcomes against the data of one node.
    pub(crate) async fn check_on(&self, node: &Member) {
        assert!(self.unexpected.is_empty(), "{:#?}", self.unexpected);
        let stored = stored(node).await;
        let lost: Vec<_> = self.acknowledged.iter().filter(|(key, at)| stored.get(*key) != Some(at)).collect();
        assert!(lost.is_empty(), "{}: {} acknowledged writes are lost, as {:?}", node.name, lost.len(), lost[0]);
        let ghosts: Vec<_> = self.refused.iter().filter(|key| stored.contains_key(*key)).collect();
        assert!(ghosts.is_empty(), "{}: {} refused writes are there: {ghosts:?}", node.name, ghosts.len());
    }
}

/// The writers' keys in one node's local state, with their revisions. Also checks their values.
async fn stored(node: &Member) -> BTreeMap<String, u64> {
    let asked = http()
        .get(node.url("/v1/kv?prefix=load/&consistency=stale"))
        .header("accept", "application/x-ndjson")
        .timeout(PATIENCE)
        .send()
        .await
        .unwrap();
    assert_eq!(asked.status(), 200);
    let text = asked.text().await.unwrap();
    text.lines()
        .map(|line| {
            let record: Record = serde_json::from_str(line).unwrap();
            let key = String::from_utf8(record.key.to_vec()).unwrap();
            assert_eq!(record.value.as_deref(), Some(value_of(&key).as_bytes()), "{}: a wrong value", node.name);
            assert_eq!(record.version, 1, "{}: {key} was written more than once", node.name);
            (key, record.mod_revision)
        })
        .collect()
}

/// A value of typical length, derived from the key.
fn value_of(key: &str) -> String {
    format!("{key:=<256}")
}

/// Running writers.
pub(crate) struct Load(Clients<Outcomes>);

impl Load {
    /// Starts writers at different nodes. A writer moves to the next node after each failure.
    pub(crate) fn start(endpoints: &[String], writers: usize) -> Self {
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        let mut clients = Clients::new();
        for writer in 0..writers {
            let endpoints = endpoints.to_vec();
            clients.join(|handle| write(format!("load/{run}-{writer}"), endpoints, writer, handle));
        }
        Self(clients)
    }

    /// Waits until `more` further writes are acknowledged.
    pub(crate) async fn acknowledged(&mut self, more: u64) {
        self.0.acknowledged(more).await;
    }

    /// Waits for `writes` acknowledgements in a long test run, and for a fifth as many in a short one.
    pub(crate) async fn await_scaled_writes(&mut self, writes: u64) {
        self.acknowledged(short_or_long(writes / 5, writes)).await;
    }

    /// Waits for the acknowledgement of a write that was sent after `moment`; returns how long after it that was.
    pub(crate) async fn resumed_after(&mut self, moment: Instant) -> Duration {
        self.0.resumed_after(moment).await
    }

    /// Stops the writers and returns their outcomes.
    pub(crate) async fn stop(self) -> Outcomes {
        let mut all = Outcomes::default();
        self.0.stop().await.into_iter().for_each(|outcomes| all.merge(outcomes));
        assert!(!all.acknowledged.is_empty(), "nothing was acknowledged");
        all
    }
}

async fn write(prefix: String, endpoints: Vec<String>, first: usize, handle: ClientHandle) -> Outcomes {
    let client = client_builder().build().unwrap();
    let (mut outcomes, mut endpoint) = (Outcomes::default(), first);
    for number in 0_u64.. {
        if !handle.is_open() {
            break;
        }
        let key = format!("{prefix}-{number}");
        let sent = Instant::now();
        match put(&client, &endpoints[endpoint % endpoints.len()], &key, WRITE_DEADLINE).await {
            // Each key is written only once.
            Answer::Done(reply) if reply.version != 1 => outcomes.unexpected.push(format!("{key}: {reply:?}")),
            Answer::Done(reply) => {
                outcomes.acknowledged.insert(key, reply.mod_revision);
                handle.acknowledged(sent);
                continue;
            }
            Answer::Refused => drop(outcomes.refused.insert(key)),
            Answer::Unknown => drop(outcomes.unknown.insert(key)),
            Answer::Unexpected(what) => outcomes.unexpected.push(what),
        }
        endpoint += 1;
        sleep(BACKOFF).await;
    }
    outcomes
}

/// Writes one of the load's keys.
pub(crate) async fn put(client: &reqwest::Client, endpoint: &str, key: &str, deadline: Duration) -> Answer {
    recorder::put(client, endpoint, key, value_of(key), deadline).await
}
