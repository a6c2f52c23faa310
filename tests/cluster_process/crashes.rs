//! Nodes that are killed, paused or shut down while clients write and read.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::wire::PutReply;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, client_builder};

/// Writers of a test: enough that rounds carry several commands, few enough for two cores.
pub(crate) const WRITERS: usize = 12;

/// The promise: writes resume within three election timeouts, of 1 s each by default.
pub(crate) const RESUME_WITHIN: Duration = Duration::from_secs(3);

/// Allowance for a busy test machine; less than the deadline of the writes that a fault blocks. `scripts/faults` allows
/// less.
pub(crate) const RESUME_SLACK: Duration = Duration::from_secs(5);

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_killed_leader_loses_no_acknowledged_write_and_writes_resume() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    let mut longest = Duration::ZERO;
    for _ in 0..2 {
        load.await_scaled_writes(300).await;
        let leader = cluster.leader().await;
        let killed_at = Instant::now();
        cluster.nodes[leader].kill();
        longest = longest.max(load.resumed_after(killed_at).await);
        load.await_scaled_writes(300).await;
        cluster.nodes[leader].start();
        cluster.nodes[leader].ready().await;
    }
    load.await_scaled_writes(300).await;
    let outcomes = load.stop().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
    println!("writes resumed within {longest:?} of the kill; {} acknowledged", outcomes.acknowledged.len());
    assert!(longest <= RESUME_WITHIN + RESUME_SLACK, "writes resumed after {longest:?}, not {RESUME_WITHIN:?}");
}

#[apply(concurrent_test!)]
async fn all_nodes_killed_at_once_keep_every_acknowledged_write() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut outcomes = crate::cluster_process::load::Outcomes::default();
    for _ in 0..3 {
        let mut load = Load::start(&cluster.endpoints(), WRITERS);
        load.await_scaled_writes(400).await;
        cluster.nodes.iter_mut().for_each(Member::kill);
        outcomes.merge(load.stop().await);
        cluster.start_all().await;
        cluster.converged().await;
        outcomes.check(&cluster).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn sigterm_shuts_a_node_down_cleanly_under_load() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.await_scaled_writes(200).await;
    let follower = cluster.follower().await;
    for at in [follower, cluster.leader().await] {
        let status = cluster.nodes[at].terminate().await;
        assert_eq!(status.code(), Some(0), "{}", cluster.nodes[at].logs());
        load.await_scaled_writes(200).await;
        cluster.nodes[at].start();
        cluster.nodes[at].ready().await;
    }
    load.await_scaled_writes(200).await;
    // Stop all nodes at once under load: the last pending writes have no quorum.
    cluster.nodes.iter_mut().for_each(|node| node.signal("TERM"));
    for node in &mut cluster.nodes {
        let status = node.ended().await;
        assert_eq!(status.code(), Some(0), "{}", node.logs());
        assert!(!node.logs().contains("panicked"), "{}", node.logs());
    }
    let outcomes = load.stop().await;
    cluster.start_all().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// The key that the writer updates and the readers check.
const REGISTER: &str = "register";

/// Backoff after a failed request.
const BACKOFF: Duration = Duration::from_millis(10);

/// How long a paused leader sleeps: well beyond an election timeout.
const PAUSE: Duration = Duration::from_secs(3);

/// A leader that slept through an election must not answer reads from what it knew (etcd issue 20418).
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_was_paused_serves_no_stale_linearizable_read() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let register = Register::start(&cluster.endpoints());
    register.acknowledged(50).await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.nodes[leader].signal("STOP");
        // The pause itself is the fault.
        sleep(PAUSE).await;
        // Only a few writes, because each one sent to the paused node runs into its timeout.
        register.acknowledged(4).await;
        cluster.nodes[leader].signal("CONT");
        register.acknowledged(50).await;
        cluster.nodes[leader].ready().await;
    }
    let reads = register.stop().await;
    assert!(reads.iter().all(|count| *count > 20), "too few reads to tell: {reads:?}");
    cluster.converged().await;
}

/// One writer that numbers its writes to a register, and readers at each node. No read may be older than a write that
/// was acknowledged before it began. Age is compared by revision: a write of unknown outcome may commit late, so a
/// lower number can be newer.
struct Register {
    acknowledged: watch::Receiver<Acknowledged>,
    stop: watch::Sender<bool>,
    writer: JoinSet<BTreeSet<u64>>,
    readers: JoinSet<Vec<u64>>,
}

#[derive(Clone, Copy, Default)]
struct Acknowledged {
    count: u64,
    /// The revision of the newest acknowledged write.
    revision: u64,
}

impl Register {
    fn start(endpoints: &[String]) -> Self {
        let (stop, stopped) = watch::channel(false);
        let (progress, acknowledged) = watch::channel(Acknowledged::default());
        let (mut writer, mut readers) = (JoinSet::new(), JoinSet::new());
        writer.spawn(write(endpoints.to_vec(), progress, stopped.clone()));
        for endpoint in endpoints {
            for _ in 0..2 {
                readers.spawn(read(endpoint.clone(), acknowledged.clone(), stopped.clone()));
            }
        }
        Self { acknowledged, stop, writer, readers }
    }

    /// Waits until `more` further writes are acknowledged.
    async fn acknowledged(&self, more: u64) {
        let wanted = self.acknowledged.borrow().count + more;
        let mut progress = self.acknowledged.clone();
        let reached = progress.wait_for(|progress| progress.count >= wanted);
        tokio::time::timeout(PATIENCE, reached).await.expect("in time").expect("the writer runs");
    }

    /// Stops the clients. Returns each reader's number of successful reads.
    async fn stop(mut self) -> Vec<usize> {
        self.stop.send_replace(true);
        let refused = self.writer.join_next().await.expect("there is one writer").unwrap();
        let mut reads = Vec::new();
        while let Some(reader) = self.readers.join_next().await {
            let seen = reader.unwrap();
            let ghost = seen.iter().find(|number| refused.contains(number));
            assert!(ghost.is_none(), "write {ghost:?} was refused and is there");
            reads.push(seen.len());
        }
        reads
    }
}

/// A client that keeps its connections: thousands of short ones would only fill the system's tables.
fn client() -> reqwest::Client {
    client_builder().build().unwrap()
}

/// Writes until stopped; the numbers of the writes that were refused.
async fn write(
    endpoints: Vec<String>,
    progress: watch::Sender<Acknowledged>,
    stopped: watch::Receiver<bool>,
) -> BTreeSet<u64> {
    let (client, mut refused) = (client(), BTreeSet::new());
    for number in 1_u64.. {
        if *stopped.borrow() {
            break;
        }
        let endpoint = &endpoints[usize::try_from(number).unwrap() % endpoints.len()];
        let request = client.put(format!("{endpoint}/v1/kv/{REGISTER}")).body(number.to_string());
        let answer = request.header("quorate-timeout", "1s").timeout(Duration::from_secs(2)).send().await;
        match answer {
            Ok(answer) if answer.status().is_success() => {
                let Ok(reply) = answer.json::<PutReply>().await else { continue };
                progress.send_modify(|progress| {
                    *progress = Acknowledged { count: progress.count + 1, revision: reply.mod_revision };
                });
                continue;
            }
            Ok(answer) if answer.status() == 503 => drop(refused.insert(number)),
            Ok(_) | Err(_) => {}
        }
        sleep(BACKOFF).await;
    }
    refused
}

/// Reads until stopped; the numbers that were seen.
async fn read(
    endpoint: String,
    acknowledged: watch::Receiver<Acknowledged>,
    stopped: watch::Receiver<bool>,
) -> Vec<u64> {
    let (client, mut seen) = (client(), Vec::new());
    while !*stopped.borrow() {
        let least = acknowledged.borrow().revision;
        // Longer than the pause: a read that was waiting in the paused process comes back when it wakes up.
        let request = client.get(format!("{endpoint}/v1/kv/{REGISTER}")).timeout(PAUSE * 3);
        let Ok(answer) = request.header("quorate-timeout", "1s").send().await else {
            sleep(BACKOFF).await;
            continue;
        };
        match answer.status().as_u16() {
            200 => {
                let tag = answer.headers()["etag"].to_str().unwrap().trim_matches('"').to_owned();
                let revision: u64 = tag.parse().unwrap();
                assert!(revision >= least, "{endpoint} served revision {revision} after {least} was acknowledged");
                let Ok(text) = answer.text().await else { continue };
                seen.push(text.parse().unwrap());
            }
            404 => assert_eq!(least, 0, "{endpoint} knows no key after revision {least} was acknowledged"),
            503 => sleep(BACKOFF).await,
            other => panic!("{endpoint} answered a read with {other}"),
        }
    }
    seen
}
