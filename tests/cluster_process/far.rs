//! A WAN cluster, with a delay of 40 ms each way between any two members.
//!
//! `FAR_CLUSTER_SECONDS` sets how long the cluster must run without an election. Release testing uses 600
//! on an idle machine, and setting it also enforces the promised latencies exactly. Otherwise the limits allow for a
//! busy machine, but by less than a round trip, so that an extra round trip is still detected.

use std::time::Duration;

use reqwest::Method;
use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::RESUME_SLACK;
use crate::cluster_process::links::Links;
use crate::cluster_process::load::Load;
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, client_builder, without_elections};
use crate::cluster_process::registers::Registers;
use crate::scale::short_or_long;

/// The one-way delay.
pub(crate) const DELAY: Duration = Duration::from_millis(40);

pub(crate) const RTT: Duration = Duration::from_millis(80);

/// The promised put latency, as a multiple of one round trip plus one fsync.
const PUT_FACTOR: f64 = 1.2;

/// Allowance for a machine that also runs other tests or builds.
const BUSY_SLACK: Duration = Duration::from_millis(40);

/// The number of requests per measurement.
const SAMPLES: usize = 25;

pub(crate) fn settings() -> Settings {
    Settings::flags(&["--rtt", "80ms"])
}

fn client() -> reqwest::Client {
    client_builder().build().unwrap()
}

/// The median latency of a request, which must succeed. `no_quorum` is retried, because a busy machine may stall the
/// leader for half a second.
pub(crate) async fn median(samples: usize, mut request: impl FnMut(usize) -> reqwest::RequestBuilder) -> Duration {
    let (mut times, mut refused) = (Vec::new(), 0);
    while times.len() < samples {
        let started = Instant::now();
        let answer = request(times.len()).timeout(PATIENCE).send().await.unwrap();
        let status = answer.status();
        let body = answer.text().await.unwrap();
        if body.contains("\"no_quorum\"") && refused < samples {
            refused += 1;
            continue;
        }
        assert!(status.is_success(), "{status} {body}");
        times.push(started.elapsed());
    }
    times.sort();
    times[times.len() / 2]
}

/// Repeats `measure` until its median is within the limit for `round_trips`. It returns that median and the fsync time.
/// Load on the machine slows down some attempts; an extra round trip slows down all.
async fn assert_latency(what: &str, round_trips: u32, mut measure: impl AsyncFnMut() -> (Duration, Duration)) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (took, fsync) = measure().await;
        println!("{what} took {took:?}; fsync {fsync:?}");
        if took <= allowed(round_trips, fsync) {
            return;
        }
        assert!(trial_seconds().is_none() && Instant::now() < deadline, "{what} took {took:?}; fsync {fsync:?}");
    }
}

/// Checks that the node `at` serves stale and bounded reads of `key` without asking another member, and leaves the node
/// isolated. It must have confirmed its freshness before, as any linearizable read does.
pub(crate) async fn assert_reads_are_local(cluster: &Cluster, links: &Links, at: usize, key: &str) {
    let client = client();
    for is_isolated in [false, true] {
        if is_isolated {
            links.isolate(at, cluster.nodes.len());
        }
        for consistency in ["stale", "bounded&max_staleness=1h"].repeat(SAMPLES) {
            let url = cluster.nodes[at].url(&format!("/v1/kv/{key}?consistency={consistency}"));
            let response = client.get(url).timeout(PATIENCE).send().await.unwrap();
            assert_eq!(response.status(), 200, "{consistency}, isolated: {is_isolated}");
            // A read that asks the leader reports 0. An earlier confirmation is at least a round trip old.
            let staleness_ms: u64 = response.headers()["quorate-staleness-ms"].to_str().unwrap().parse().unwrap();
            assert_ne!(staleness_ms, 0, "a {consistency} read asked the leader");
        }
    }
}

/// The mean time of one fdatasync of a node's log.
async fn fsync(cluster: &Cluster, at: usize) -> Duration {
    let text = client().get(cluster.nodes[at].url("/metrics")).send().await.unwrap().text().await.unwrap();
    let value = |name: &str| -> f64 {
        let line = text.lines().find(|line| line.starts_with(&format!("{name} "))).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    let micros = value("quorate_raft_log_fsync_microseconds_total") / value("quorate_raft_log_fsyncs_total").max(1.0);
    Duration::from_secs_f64(micros / 1e6)
}

/// `FAR_CLUSTER_SECONDS`, if it is set.
fn trial_seconds() -> Option<u64> {
    std::env::var("FAR_CLUSTER_SECONDS").ok().map(|text| text.parse().unwrap())
}

/// The latency limit for a request that needs `round_trips` round trips and one fsync.
fn allowed(round_trips: u32, fsync: Duration) -> Duration {
    let promised = (RTT * round_trips + fsync).mul_f64(PUT_FACTOR);
    if trial_seconds().is_some() { promised } else { promised + BUSY_SLACK }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn puts_and_reads_take_one_round_trip_and_forwarded_puts_at_most_two() {
    let (cluster, links) = Links::start_far(&settings(), 3, DELAY).await;
    let (client, mut follower) = (client(), 0);
    for (what, method, at_leader, round_trips) in [
        ("a put", Method::PUT, true, 1),
        ("a forwarded put", Method::PUT, false, 2),
        ("a read at the leader", Method::GET, true, 1),
        ("a read at a follower", Method::GET, false, 1),
    ] {
        assert_latency(what, round_trips, async || {
            // A busy machine may have had an election since the last attempt.
            let leader = cluster.leader().await;
            follower = (leader + 1) % cluster.nodes.len();
            let url = cluster.nodes[if at_leader { leader } else { follower }].url("/v1/kv/far");
            let request = |number: usize| {
                if method == Method::PUT { client.put(&url).body(number.to_string()) } else { client.get(&url) }
            };
            // Warm up the connections.
            median(3, request).await;
            let took = median(SAMPLES, request).await;
            (took, fsync(&cluster, leader).await.max(fsync(&cluster, follower).await))
        })
        .await;
    }
    assert_reads_are_local(&cluster, &links, follower, "far").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn many_writers_do_not_wait_for_each_others_round_trips() {
    let (cluster, _links) = Links::start_far(&settings(), 3, DELAY).await;
    assert_latency("a put of the median writer", 1, async || measure_writers(&cluster).await).await;
}

/// The median latency of eight concurrent writers at the current leader, and that leader's fsync time.
async fn measure_writers(cluster: &Cluster) -> (Duration, Duration) {
    let leader = cluster.leader().await;
    let url = cluster.nodes[leader].url("");
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let url = format!("{url}/v1/kv/many/{writer}");
        writers.spawn(async move {
            let client = client();
            median(2, |number| client.put(&url).body(number.to_string())).await;
            // Stagger the writers.
            sleep(RTT * writer / 8).await;
            median(SAMPLES, |number| client.put(&url).body(number.to_string())).await
        });
    }
    let mut medians = Vec::new();
    while let Some(median) = writers.join_next().await {
        medians.push(median.unwrap());
    }
    medians.sort();
    (medians[medians.len() / 2], fsync(cluster, leader).await)
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_with_high_latency_links_has_no_spurious_elections() {
    without_elections(trial_seconds().map(|_| 1), idle_loaded_and_lossy).await;
}

async fn idle_loaded_and_lossy() -> Result<(), String> {
    let (cluster, links) = Links::start_far(&settings(), 3, DELAY).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    let seconds = trial_seconds().unwrap_or(short_or_long(12, 20));
    // Idle, under load, and with packets lost.
    sleep(Duration::from_secs(seconds / 3)).await;
    let load = Load::start(&cluster.endpoints(), 4);
    sleep(Duration::from_secs(seconds / 3)).await;
    links.lose(50, RTT);
    let end = Instant::now() + Duration::from_secs(seconds - seconds / 3 * 2);
    while Instant::now() < end {
        for node in &cluster.nodes {
            let status = node.status().await.unwrap();
            let leads = status.leader.map(|leader| leader.name);
            if (status.term, leads.as_ref()) != (term, Some(&cluster.nodes[leader].name)) {
                return Err(format!("term {} of {leads:?} at {}, which was {term}", status.term, node.name));
            }
        }
        sleep(POLL).await;
    }
    links.heal();
    let outcomes = load.stop().await;
    assert!(
        outcomes.refused.is_empty() && outcomes.unknown.is_empty(),
        "{:?} {:?}",
        outcomes.refused,
        outcomes.unknown
    );
    cluster.converged().await;
    outcomes.check(&cluster).await;
    Ok(())
}

/// Three election timeouts of 1.6 s each.
const FAR_RESUME_WITHIN: Duration = Duration::from_millis(4_800);

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_with_high_latency_links_survives_a_leader_that_is_killed_or_receives_no_messages() {
    let (mut cluster, links) = Links::start_far(&settings(), 3, DELAY).await;
    let mut registers = Registers::start(&cluster.endpoints());
    registers.acknowledged(60).await;
    for kill in [true, false] {
        let leader = cluster.leader().await;
        if kill {
            cluster.nodes[leader].kill();
        } else {
            links.cut(&(0..3).filter(|at| *at != leader).map(|at| (at, leader)).collect::<Vec<_>>());
        }
        let resumed = registers.resumed_after(Instant::now()).await;
        println!("killed {kill}: puts resumed within {resumed:?}");
        assert!(resumed <= FAR_RESUME_WITHIN + RESUME_SLACK, "killed {kill}: puts resumed after {resumed:?}");
        registers.acknowledged(60).await;
        if kill {
            cluster.nodes[leader].start();
            links.know(&cluster);
        }
        links.heal();
        cluster.ready().await;
        registers.acknowledged(60).await;
    }
    registers.judge(&cluster).await;
    cluster.converged().await;
}

#[apply(concurrent_test!)]
async fn local_reads_see_each_write_and_doctor_names_a_voter_without_read_leases() {
    let settings = Settings::flags(&["--rtt", "80ms", "--local-reads", "--read-leases"]);
    let (mut cluster, links) = Links::start_far(&settings, 3, DELAY).await;
    let (client, deadline) = (client(), Instant::now() + PATIENCE);
    let text = async |url: String| client.get(url).send().await.unwrap().text().await.unwrap();
    let mut rounds_with_grant = 0;
    for number in 0.. {
        median(1, |_| client.put(cluster.nodes[number % 3].url("/v1/kv/far")).body(number.to_string())).await;
        let reader = &cluster.nodes[cluster.follower().await];
        assert_eq!(text(reader.url("/v1/kv/far")).await, number.to_string());
        let metrics = text(reader.url("/metrics")).await;
        let count = metrics.lines().find_map(|line| line.strip_prefix("quorate_raft_local_reads_total ")).unwrap();
        rounds_with_grant += u32::from(count != "0");
        if rounds_with_grant == 6 {
            break;
        }
        assert!(Instant::now() < deadline, "no local read: {}", reader.logs());
    }
    let (at, endpoints) = (cluster.follower().await, cluster.endpoints().join(","));
    let node = &mut cluster.nodes[at];
    assert!(node.terminate().await.success());
    node.settings.flags.retain(|flag| flag != "--read-leases");
    node.start();
    links.know(&cluster);
    let node = &mut cluster.nodes[at];
    node.ready().await;
    let mut doctor = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    let running = tokio::task::spawn_blocking(move || doctor.args(["doctor", "--endpoint", &endpoints]).output());
    let output = String::from_utf8(running.await.unwrap().unwrap().stdout).unwrap();
    assert!(output.contains(&format!("add --read-leases to {}\n", node.name)), "{output}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_reader_logs_why_it_gets_no_grant() {
    let cluster = Cluster::start(&Settings::flags(&["--local-reads"])).await;
    let has_warned = async || {
        cluster.nodes.iter().any(|node| node.logs().contains("the leader runs without --read-leases")).then_some(())
    };
    crate::cluster_process::verification::until("a warning", has_warned).await;
}
