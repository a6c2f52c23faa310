//! Data written by commit 11088eb opens intact, and is raised to the lowest served format level.
//!
//! That program made `tests/fixtures/*-11088eb.tar.gz`, and its answers are recorded beside each data directory. Leaves
//! out: syncs that reach their other end (in `tests/manual/scenes/all-on.sh`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate::internals::state::Level;
use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, http};

/// An unpacked fixture, and three nodes beside it that are not started.
pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    dir: PathBuf,
    pub(crate) root_token: String,
}

impl Fixture {
    async fn unpack(name: &str, parts: &[&str]) -> Self {
        let cluster = Cluster::prepare(&Settings::default()).await;
        let dir = cluster.dir.path().to_owned();
        unpack_into(&dir, name, parts);
        Self { root_token: fs::read_to_string(dir.join("root.token")).unwrap(), cluster, dir }
    }

    /// A one-node cluster on a data directory from `levels-11088eb.tar.gz`, and the old version's recorded responses.
    async fn single(name: &str) -> (Self, Value) {
        Self::single_of("levels-11088eb", name, &[]).await
    }

    /// Like `single`, for any fixture `file`. Also unpacks the files named in `more`.
    pub(crate) async fn single_of(file: &str, name: &str, more: &[&str]) -> (Self, Value) {
        let answers = format!("{name}.json");
        let mut fixture = Self::unpack(file, &[&[name, &answers, "root.token"], more].concat()).await;
        fixture.keep_first_node();
        fs::rename(fixture.dir.join(name), &fixture.cluster.nodes[0].dir).unwrap();
        let answers = fixture.answers(&answers);
        (fixture, answers)
    }

    /// The three encrypted members of a `cluster-*` fixture, and the recorded responses.
    pub(crate) async fn encrypted(file: &str) -> (Self, Value) {
        let mut fixture = Self::unpack(file, &[]).await;
        let key = format!("--encryption-key-from={}", fixture.dir.join("data.key").display());
        fixture.cluster.nodes.iter_mut().for_each(|node| node.settings.flags.push(key.clone()));
        let answers = fixture.answers("cluster.json");
        (fixture, answers)
    }

    fn keep_first_node(&mut self) {
        self.cluster.nodes.truncate(1);
        self.cluster.nodes[0].initial_cluster = None;
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap()
    }

    pub(crate) fn answers(&self, file: &str) -> Value {
        // The path of a webhook may be a secret, and is no longer shown.
        serde_json::from_str(&self.read(file).replace(":17482/quorate", ":17482/***")).unwrap()
    }

    /// Checks that every member returns the old version's recorded responses, but at the raised format level. Additional
    /// fields are allowed.
    pub(crate) async fn check(&self, answers: &Value) {
        let mut answers = answers.clone();
        answers["/v1/status"]["format"] = json!({ "level": Level::LOWEST_SERVED.get() });
        for node in &self.cluster.nodes {
            // Not all of the recorded requests wait until the node has caught up.
            call(node, Method::GET, "/v1/kv?limit=1", &self.root_token, "").await;
            for (path, expected) in answers.as_object().unwrap() {
                let (_, found) = call(node, Method::GET, path, &self.root_token, "").await;
                assert!(includes(&found, expected), "{} answers {path} with {found}, not {expected}", node.name);
            }
        }
    }

    /// Starts the members, restarts them and writes. The data is checked after each start.
    pub(crate) async fn check_upgrade(&mut self, answers: Value) {
        self.cluster.start_all().await;
        self.check(&answers).await;
        self.cluster.nodes.iter_mut().for_each(Member::kill);
        self.cluster.start_all().await;
        self.check(&answers).await;
        let (_, written) = call(&self.cluster.nodes[0], Method::PUT, "/v1/kv/new", &self.root_token, "1").await;
        assert_eq!(written["mod_revision"], answers["/v1/status"]["revision"].as_u64().unwrap() + 1, "{written}");
    }

    /// Tokens, the password, the quota, the lease, the mirror and the stored response of a `cluster-*` fixture are
    /// in force.
    pub(crate) async fn check_rules(&self) {
        let (node, billing, revoked) = (&self.cluster.nodes[0], self.read("billing.token"), self.read("revoked.token"));
        let password = json!({ "user": "ada", "password": "correct horse" }).to_string();
        for (method, path, token, body, status) in [
            (Method::GET, "/v1/kv/config/colour", "", "", 401),
            (Method::GET, "/v1/kv/config/colour", &revoked, "", 401),
            (Method::GET, "/v1/kv/config/colour", &billing, "", 200),
            (Method::PUT, "/v1/kv/config/colour", &billing, "black", 403),
            (Method::PUT, "/v1/kv/app/small/2", &billing, "over the quota", 507),
            (Method::POST, "/v1/leases/77/keepalive", &billing, "", 200),
            (Method::GET, "/v1/outcomes/first", &billing, "", 200),
            (Method::PUT, "/v1/kv/shop/1", &self.root_token, "mirrored", 409),
            (Method::GET, "/v1/kv/config/colour?revision=7", &self.root_token, "", 410),
            (Method::POST, "/v1/auth/sign-in", "", &password, 201),
        ] {
            let (found, answer) = call(node, method, path, token, body).await;
            assert_eq!(found, status, "{path}: {answer}");
        }
        let again = http().put(node.url("/v1/kv/app/once")).bearer_auth(&billing).header("idempotency-key", "first");
        let again: Value = again.body("once").timeout(PATIENCE).send().await.unwrap().json().await.unwrap();
        assert_eq!(again["version"], 1, "the repeated write is not applied again: {again}");
    }
}

/// Unpacks these `parts` of a fixture, or all of it if there are none.
pub(crate) fn unpack_into(dir: &Path, name: &str, parts: &[&str]) {
    let file = format!("{}/tests/fixtures/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let done = Command::new("tar").args(["-xzf", &file, "-C"]).arg(dir).args(parts).status().unwrap();
    assert!(done.success(), "tar can't unpack {file}");
}

/// The status, and the body if it is JSON.
pub(crate) async fn call(node: &Member, method: Method, path: &str, token: &str, body: &str) -> (u16, Value) {
    let request = http().request(method, node.url(path)).header("quorate-timeout", "60s").body(body.to_owned());
    let request = if token.is_empty() { request } else { request.bearer_auth(token) };
    let response = request.timeout(PATIENCE).send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

/// Whether `found` equals `expected`, apart from further fields in its objects.
fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            expected.iter().all(|(name, field)| found.get(name).is_some_and(|found| includes(found, field)))
        }
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len() && found.iter().zip(expected).all(|(found, item)| includes(found, item))
        }
        _ => found == expected,
    }
}

#[apply(concurrent_test!)]
async fn a_data_directory_of_each_format_level_opens_intact_and_upgrades_to_the_newest_level() {
    for level in 2..=8 {
        let (mut fixture, answers) = Fixture::single(&format!("level-{level}")).await;
        assert_eq!(answers["/v1/status"]["format"]["level"], level);
        fixture.check_upgrade(answers).await;
        assert!(fixture.cluster.nodes[0].has_converted_its_state(), "the state of level {level} was rebuilt");
    }
}

#[apply(concurrent_test!)]
async fn a_log_that_spans_all_format_levels_replays_to_the_same_state() {
    let (mut fixture, answers) = Fixture::single("level-8").await;
    fs::remove_dir_all(fixture.cluster.nodes[0].dir.join("state")).unwrap();
    fixture.cluster.start_all().await;
    fixture.check(&answers).await;
}

#[apply(concurrent_test!)]
async fn a_member_that_crashed_on_a_mirrored_key_starts_again() {
    let (mut fixture, answers) = Fixture::single("crashed").await;
    fixture.check_upgrade(answers).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_encrypted_cluster_with_every_feature_opens_intact_and_upgrades_to_the_newest_level() {
    let (mut fixture, answers) = Fixture::encrypted("cluster-11088eb").await;
    fixture.check_upgrade(answers).await;
    fixture.check_rules().await;
}

pub(crate) fn archive_flags(dir: &Path) -> Vec<String> {
    vec![format!("--from=file://{}/archive", dir.display()), format!("--identity={}/key.txt", dir.display())]
}

pub(crate) fn snapshot_flags(dir: &Path) -> Vec<String> {
    vec![format!("--from={}/saved.snapshot", dir.display())]
}

/// Restores from a part of a `cluster-*` fixture.
pub(crate) async fn check_restored(file: &str, from: impl Fn(&Path) -> Vec<String>) -> Fixture {
    let mut fixture = Fixture::unpack(file, &[]).await;
    fixture.keep_first_node();
    let node = &fixture.cluster.nodes[0];
    fs::remove_dir_all(&node.dir).unwrap();
    let done = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["restore", "--yes", "--bump-revision=0", "--name=n1", "--peer-addr", &node.peer_addr, "--data-dir"])
        .arg(&node.dir)
        .args(from(&fixture.dir))
        .output()
        .unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    // A restore creates a new cluster id and pauses all syncs, so adjust the expected responses.
    let mut answers = fixture.answers("cluster.json");
    answers["/v1/status"].as_object_mut().unwrap().retain(|name, _| name != "cluster_id" && name != "state_hash");
    answers["/v1/syncs"]["syncs"].as_array_mut().unwrap().iter_mut().for_each(|sync| sync["state"] = json!("paused"));
    fixture.check_upgrade(answers).await;
    fixture.check_rules().await;
    fixture
}

#[apply(concurrent_test!)]
async fn an_archive_with_every_feature_is_restored() {
    check_restored("cluster-11088eb", archive_flags).await;
}

#[apply(concurrent_test!)]
async fn a_snapshot_file_with_every_feature_is_restored() {
    check_restored("cluster-11088eb", snapshot_flags).await;
}
