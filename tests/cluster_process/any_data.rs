//! Whatever either API accepts passes unchanged through every way of copying data, and no copy reuses a revision.
//!
//! Set `QUORATE_TEST_DATA_SEED` to generate different keys, values and leases.

use std::collections::BTreeMap;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster_process::archive::Archived;
use crate::cluster_process::process::{Member, PATIENCE, POLL, Settings, http};
use crate::cluster_process::recovering::recover;

/// Ids and TTLs at the limits of etcd's API, and beyond what JSON numbers hold.
const LEASES: [(i64, u64); 5] =
    [(1, 3_600), (-31, 91 * 86_400), (i64::MIN, 9_000_000_000), (i64::MAX, 7_200), ((1 << 53) + 1, 400 * 86_400)];

/// Bytes with a special meaning in URLs, JSON, UTF-8 or key ranges.
const FRAGMENTS: [&[u8]; 16] = [
    b".",
    b"..",
    b"/",
    b"\0",
    b"\xFF",
    b"%",
    b"%2F",
    b"?",
    b"#",
    b"+",
    b" ",
    b"\r\n",
    b"\"",
    b"\\",
    b"\xEF\xBB\xBF",
    b"a",
];

/// The value and the TTL of each key.
type Data = BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>;

fn quorate(node: &Member, arguments: &[&str]) -> (Value, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).args(["--output", "json", "--timeout", "60s", "--endpoint", &node.url("")]);
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{arguments:?}: {errors}");
    (serde_json::from_slice(&output.stdout).unwrap_or_default(), errors)
}

/// Sends a POST, and retries it if an election interrupts it.
async fn post(node: &Member, path: &str, body: Value) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let response = http().post(node.url(path)).json(&body).timeout(PATIENCE).send().await.unwrap();
        let (status, reply) = (response.status(), response.json::<Value>().await.unwrap());
        if status.is_success() || reply["message"] == "etcdserver: lease already exists" {
            return reply;
        }
        assert!(status.is_server_error() && Instant::now() < deadline, "{path}: {reply}");
        sleep(POLL).await;
    }
}

async fn put(node: &Member, key: &[u8], value: &[u8], lease: i64) -> u64 {
    let body = json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(value), "lease": lease.to_string() });
    post(node, "/v3/kv/put", body).await["header"]["revision"].as_str().unwrap().parse().unwrap()
}

/// Writes random keys, values and leases, and returns them. Only lock claims start with `lock/`.
async fn write_anything(node: &Member) -> Data {
    let seed = std::env::var("QUORATE_TEST_DATA_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut random, mut data) = (SmallRng::seed_from_u64(seed), Data::new());
    for (id, ttl) in LEASES {
        post(node, "/v3/lease/grant", json!({ "ID": id.to_string(), "TTL": ttl })).await;
        let lock = json!({ "name": STANDARD.encode(format!("lock/{id}")), "lease": id.to_string() });
        data.insert(bytes(&post(node, "/v3/lock/lock", lock).await["key"]), (Vec::new(), Some(ttl)));
    }
    let draw = |random: &mut SmallRng, least| -> Vec<u8> {
        (0..random.random_range(least..6)).flat_map(|_| FRAGMENTS.choose(random).unwrap().to_vec()).collect()
    };
    let mut keys = FRAGMENTS.map(<[u8]>::to_vec).to_vec();
    keys.extend([0, 0xFF, b'/'].map(|byte| vec![byte; 4_096]));
    keys.extend((0..60).map(|_| draw(&mut random, 1)));
    for key in keys {
        let (value, lease) = (draw(&mut random, 0), LEASES.get(random.random_range(0..8)));
        put(node, &key, &value, lease.map_or(0, |lease| lease.0)).await;
        data.insert(key, (value, lease.map(|lease| lease.1)));
    }
    // As a JSON string, each zero byte would be escaped to six bytes.
    let largest = vec![0; 4 * 1024 * 1024];
    let put = json!({ "put": { "key": "largest", "value_base64": STANDARD.encode(&largest) } });
    post(node, "/v1/txn", json!({ "success": [put] })).await;
    data.insert("largest".into(), (largest, None));
    data
}

fn bytes(field: &Value) -> Vec<u8> {
    STANDARD.decode(field.as_str().unwrap_or_default()).unwrap()
}

async fn check(what: &str, node: &Member, expected: &Data) {
    let all = post(node, "/v3/kv/range", json!({ "key": "AA==", "range_end": "AA==" })).await;
    let mut found = Data::new();
    for record in all["kvs"].as_array().unwrap() {
        let mut ttl = None;
        if let Some(id) = record.get("lease") {
            let lease = post(node, "/v3/lease/timetolive", json!({ "ID": id })).await;
            ttl = Some(lease["grantedTTL"].as_str().unwrap().parse().unwrap());
        }
        found.insert(bytes(&record["key"]), (bytes(&record["value"]), ttl));
    }
    for key in found.keys().chain(expected.keys()) {
        let shown = [&found, expected].map(|data| data.get(key).map(|(value, ttl)| (value.len(), *ttl)));
        assert!(found.get(key) == expected.get(key), "{what}: {shown:?} for '{}'", key.escape_ascii());
    }
}

/// A member of no cluster, with its own addresses and no archive.
fn new_node(archived: &Archived, name: &str) -> Member {
    let mut node = archived.cluster.later(name, &[]);
    node.settings = Settings::default();
    node
}

async fn empty_cluster(archived: &Archived, name: &str) -> Member {
    let mut node = new_node(archived, name);
    node.initial_cluster = Some(format!("{name}={}", node.peer_addr));
    node.start();
    node.ready().await;
    quorate(&node, &["level", "raise"]);
    node
}

/// Starts a standby cluster, and waits until its mirror has finished the initial copy.
async fn standby_of(archived: &Archived) -> Member {
    let node = empty_cluster(archived, "standby").await;
    quorate(&node, &["sync", "add", "all", "--data", "", "--from", &archived.cluster.endpoints().join(",")]);
    let deadline = Instant::now() + PATIENCE;
    loop {
        let reply: Value = http().get(node.url("/v1/syncs")).send().await.unwrap().json().await.unwrap();
        if reply["syncs"][0]["state"] == "following" && !reply["syncs"][0]["compared"].is_null() {
            return node;
        }
        assert!(Instant::now() < deadline, "the standby has no copy: {reply}");
        sleep(POLL).await;
    }
}

async fn restore(archived: &Archived, name: &str, source: &[&str]) -> Member {
    let mut node = new_node(archived, name);
    let place = ["--name", name, "--peer-addr", &node.peer_addr, "--data-dir", node.dir.to_str().unwrap()];
    quorate(&node, &[&["restore", "--yes", "--from"], source, &place].concat());
    node.start();
    node.ready().await;
    node
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn arbitrary_keys_and_values_survive_a_restore_drill_restores_an_export_and_a_switchover() {
    let archived = Archived::start("flush_interval = '100ms'", &[]).await;
    let (source, url) = (&archived.cluster.nodes[0], archived.url());
    let data = write_anything(source).await;
    let index = archived.cluster.converged().await.applied_index.unwrap();
    archived.archived(index).await;

    assert_eq!(quorate(source, &["backup", "drill", &url, "--to-index", &index.to_string()]).0["keys"], data.len());
    check("restore", &restore(&archived, "restored", &[&url]).await, &data).await;

    let node = empty_cluster(&archived, "prefix").await;
    quorate(&node, &["restore", "--yes", "--from", &url, "--prefix", "", "--into", &node.url("")]);
    let without_claims: Data = data.clone().into_iter().filter(|(key, _)| !key.starts_with(b"lock/")).collect();
    check("restore --prefix", &node, &without_claims).await;

    let (node, file) = (empty_cluster(&archived, "imported").await, archived.cluster.dir.path().join("export.jsonl"));
    quorate(source, &["export", file.to_str().unwrap()]);
    quorate(&node, &["import", file.to_str().unwrap(), "--include-leased"]);
    check("import", &node, &without_claims.into_iter().map(|(key, (value, _))| (key, (value, None))).collect()).await;

    let node = standby_of(&archived).await;
    quorate(&node, &["sync", "switch", "all"]);
    check("switchover", &node, &data).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn revisions_rise_across_recoveries_restores_of_earlier_states_and_a_promotion() {
    let mut archived = Archived::start("flush_interval = '100ms'", &[]).await;
    let (first, url) = (&archived.cluster.nodes[0], archived.url());
    let mut revisions = vec![put(first, b"key", b"", 0).await];
    let standby = standby_of(&archived).await;
    quorate(&standby, &["sync", "pause", "all"]);
    let (status, file) = (archived.cluster.converged().await, archived.cluster.dir.path().join("first.snapshot"));
    quorate(first, &["snapshot", "save", file.to_str().unwrap()]);
    archived.archived(status.applied_index.unwrap()).await;

    archived.cluster.nodes.iter_mut().for_each(Member::kill);
    let survivor = &mut archived.cluster.nodes[0];
    recover(survivor, &["--as-new-cluster", "--yes"]).unwrap();
    survivor.start();
    survivor.ready().await;
    revisions.push(put(survivor, b"key", b"", 0).await);
    let index = survivor.status().await.unwrap().applied_index.unwrap();
    archived.archived(index).await;

    let earlier = [&url, "--cluster", &status.cluster_id.to_string()];
    let (_, warning) =
        quorate(&standby, &[&["restore", "plan", "--bump-revision=1000", "--from"][..], &earlier].concat());
    assert!(warning.contains("fencing tokens go back"), "{warning}");
    // These clusters have no backup target, so nothing records their revisions.
    for (name, source) in [("second", &earlier[..]), ("third", &[file.to_str().unwrap()]), ("fourth", &earlier)] {
        revisions.push(put(&restore(&archived, name, source).await, b"key", b"", 0).await);
    }
    quorate(&standby, &["sync", "promote", "all"]);
    revisions.push(put(&standby, b"key", b"", 0).await);
    assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
}
