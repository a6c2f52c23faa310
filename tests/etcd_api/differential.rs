//! The differential test: the same requests go to etcd and to Quorate, and the replies must be equal.
//!
//! `cargo test` replays sequences that were recorded from etcd 3.4.23. `scripts/etcd-diff` names an etcd binary in
//! `QUORATE_TEST_ETCD`; the same test then generates new sequences against it. [`accepted`] lists the accepted
//! differences.

mod accepted;
mod generator;
pub(crate) mod grpc;
mod session;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures::{StreamExt, stream};
use serde_json::{Value, json};

use crate::support::{self, PATIENCE};
use accepted::Comparison;
use session::{Action, Session, Step, visit};

/// The seeds of the recorded sample.
const SAMPLE: Range<u64> = 1..5;

/// The number of request sequences that run concurrently. They spend most of their time waiting.
const CONCURRENCY: usize = 6;

/// After a difference the two stores may have diverged, so only the first few are reported.
const DIFFERENCES_MAX: usize = 5;

#[apply(concurrent_test!)]
async fn responses_match_those_of_a_real_etcd() {
    let etcd = std::env::var_os("QUORATE_TEST_ETCD").map(PathBuf::from);
    let seeds = std::env::var("QUORATE_TEST_ETCD_SEEDS").ok().filter(|_| etcd.is_some()).map_or(SAMPLE, |range| {
        let (first, end) = range.split_once("..").expect("a range like 1..100");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let runs = stream::iter(seeds).map(async |seed| {
        let steps = match &etcd {
            Some(binary) => record(binary, seed).await,
            None => load(seed),
        };
        let differences = compare(&steps).await;
        differences.iter().for_each(|difference| println!("seed {seed}, {difference}"));
        (steps.len(), differences.len())
    });
    let counts: Vec<_> = runs.buffer_unordered(CONCURRENCY).collect().await;
    let differing = counts.iter().filter(|(_, differences)| *differences > 0).count();
    let steps: usize = counts.iter().map(|(steps, _)| steps).sum();
    println!("{} sequences, {steps} steps; {differing} sequences differ", counts.len());
    assert_eq!(differing, 0, "sequences with differences");
}

#[apply(one_worker_test!)]
async fn the_comparison_with_etcd_detects_a_changed_revision_error_code_error_text_or_event() {
    type Change = fn(&mut Value) -> Option<()>;
    let changes: [(&str, Change); 5] = [
        ("revision", |reply| {
            *reply.get_mut("header")? = json!(reply["header"].as_i64()? + 1);
            Some(())
        }),
        ("code", |reply| {
            reply["error"] = json!(format!("Unknown: {}", reply["error"].as_str()?.split_once(": ")?.1));
            Some(())
        }),
        ("text", |reply| {
            reply["error"] = json!(format!("{}.", reply["error"].as_str()?));
            Some(())
        }),
        ("record", |reply| reply.get_mut("kvs")?.as_array_mut()?.pop().map(drop)),
        ("event", |reply| {
            *reply.pointer_mut("/events/0/0/0/kv/version")? = json!(1_000);
            Some(())
        }),
    ];
    let runs = changes.map(async |(what, change)| {
        let mut steps = load(SAMPLE.start);
        let at = steps.iter_mut().position(|step| change(&mut step.reply).is_some()).expect(what);
        let differences = compare(&steps[..=at]).await;
        assert_eq!(differences.len(), 1, "{what}: {differences:?}");
        assert!(differences[0].starts_with(&format!("step {at}:")), "{what}: {differences:?}");
    });
    futures::future::join_all(runs).await;
}

#[apply(concurrent_test!)]
fn the_recorded_etcd_responses_include_successes_and_errors_of_every_service() {
    let steps: Vec<Step> = SAMPLE.flat_map(load).collect();
    let methods = |failed: bool| -> BTreeSet<&str> {
        steps.iter().filter(|step| step.reply.get("error").is_some() == failed).map(Step::method).collect()
    };
    let both = ["Range", "Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke", "Lock", "Campaign"];
    for method in both.into_iter().chain(["Proclaim", "Leader", "AuthEnable", "Authenticate", "RoleGet"]) {
        assert!(methods(false).contains(method) && methods(true).contains(method), "{method}");
    }
    let mut fields = BTreeSet::new();
    for mut step in steps {
        visit(&mut step.reply, &mut |name, _| fields.extend([name.to_owned()]));
    }
    for field in ["prev_kv", "more", "response_txn", "created", "cancel_reason", "compact_revision", "members"] {
        assert!(fields.contains(field), "{field}");
    }
}

/// Runs the steps against a new Quorate node, and describes the replies that differ from etcd's.
async fn compare(steps: &[Step]) -> Vec<String> {
    let node = support::single_node_with_etcd(|etcd| {
        (etcd.shared_leases, etcd.short_passwords, etcd.ordering) = (true, true, true);
    })
    .await;
    let mut session = Session::new(&node.url);
    let mut differences = Vec::new();
    for (at, step) in steps.iter().enumerate() {
        let quorate = session.run(&step.action, Some(&step.reply)).await;
        if step.reply.is_null() {
            continue;
        }
        let mut both = Comparison { step, earlier: &steps[..at], etcd: step.reply.clone(), quorate };
        both.ignore_accepted();
        if both.etcd != both.quorate {
            let (action, Comparison { etcd, quorate, .. }) = (json!(step.action), both);
            differences.push(format!("step {at}: {action}\n    etcd:    {etcd}\n    Quorate: {quorate}"));
            // After a difference in a stream or a blocking call, later steps could wait for replies that never come.
            if differences.len() == DIFFERENCES_MAX || !matches!(step.action, Action::Call(..)) {
                break;
            }
        }
    }
    drop(session);
    tokio::task::spawn_blocking(move || drop(node)).await.unwrap();
    differences
}

fn sample_path(seed: u64) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/etcd_api/differential/sample/{seed}.jsonl"))
}

fn load(seed: u64) -> Vec<Step> {
    let text = std::fs::read_to_string(sample_path(seed)).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Generates a sequence against a new etcd.
async fn record(binary: &Path, seed: u64) -> Vec<Step> {
    let etcd = Etcd::start(binary).await;
    let steps = generator::generate(seed, &etcd.url).await;
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() && SAMPLE.contains(&seed) {
        let lines: String = steps.iter().map(|step| json!(step).to_string() + "\n").collect();
        std::fs::write(sample_path(seed), lines).unwrap();
    }
    steps
}

/// An empty etcd with one member. Dropping it kills the process.
struct Etcd {
    url: String,
    process: Child,
    _data: tempfile::TempDir,
}

impl Etcd {
    async fn start(binary: &Path) -> Self {
        let data = tempfile::tempdir().unwrap();
        let ports = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [url, peer] = ports.map(|port| format!("http://{}", port.local_addr().unwrap()));
        let process = Command::new(binary)
            .env_clear()
            .args(["--name", "etcd", "--bcrypt-cost", "4", "--initial-cluster", &format!("etcd={peer}")])
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer, "--data-dir"])
            .arg(data.path().join("etcd"))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut etcd = Self { url, process, _data: data };
        let client = grpc::JsonClient::new(&etcd.url);
        let ready = async {
            while client.call("Range", json!({"key": "a"})).await.get("error").is_some() {
                assert_eq!(etcd.process.try_wait().unwrap(), None, "etcd has exited");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(PATIENCE, ready).await.expect("etcd starts");
        etcd
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
