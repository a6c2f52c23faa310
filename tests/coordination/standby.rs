//! A mirror that copies users, and the warnings about applications that a standby would lock out.

use std::fs;
use std::path::Path;

use futures::future::join_all;
use quorate::internals::state::UserChange;
use serde_json::{Value, json};

use crate::coordination::mirrors::run_cli;
use crate::coordination::syncs::{newest_level, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support::{self, PATIENCE, TestNode};

/// A cluster with authentication enabled.
struct Site {
    node: TestNode,
    http: Http,
    /// The `Authorization` header of its own administrator.
    root: String,
}

/// Stores a token as a file for syncs.
fn store_token(node: &TestNode, name: &str, bearer: &str) {
    let files = node.data.join("sync-files");
    fs::create_dir_all(&files).unwrap();
    fs::write(files.join(name), bearer.trim_start_matches("Bearer ")).unwrap();
}

impl Site {
    async fn new() -> Self {
        let (node, http, root) = node_with_auth().await;
        newest_level(&node).await;
        store_token(&node, "own", &root);
        Self { node, http, root }
    }

    /// Runs a command as the administrator.
    fn run(&self, line: &str) -> (Option<i32>, String) {
        run_cli(&self.http, &self.node.data, &format!("{line} --token-file sync-files/own"))
    }

    fn output(&self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {output}");
        output
    }

    async fn admin(&self, method: &str, path: &str, body: Value) -> Value {
        let (status, reply) = ask(&self.http, &self.root, method, path, body).await;
        assert!(status < 300, "{method} {path}: {reply}");
        reply
    }

    /// Waits until a read with this header has this status: 404 if it is allowed.
    async fn await_status(&self, bearer: &str, status: u16) {
        let what = format!("a read is answered with {status}");
        let read = async || ask(&self.http, bearer, "GET", "/v1/kv/k/absent", Value::Null).await.0;
        until(&what, async || (read().await == status).then_some(())).await;
    }

    async fn sign_in(&self, password: &str) -> u16 {
        let body = json!({ "user": "app", "password": password });
        ask(&self.http, "Basic Og==", "POST", "/v1/auth/sign-in", body).await.0
    }

    /// The warnings of `doctor` about this cluster as a standby, each as its code and its text.
    fn warnings(&self) -> Vec<String> {
        let diagnosis: Value = serde_json::from_str(&self.output("doctor --output json")).unwrap();
        let line = |warning: &Value| format!("{}: {}", warning["code"].as_str().unwrap(), warning["text"]);
        let lines = diagnosis["warnings"].as_array().unwrap().iter().map(line);
        lines.filter(|line| line.starts_with("standby_")).collect()
    }

    async fn await_no_warnings(&self) {
        until("doctor has no warnings", async || self.warnings().is_empty().then_some(())).await;
    }

    async fn await_following(&self) {
        let follows = async || self.admin("GET", "/v1/syncs/k", Value::Null).await["state"] == "following";
        until("it follows", async || follows().await.then_some(())).await;
    }
}

/// A source with the user `app`, and a standby that can read it with the token of the source's `root`.
struct Pair {
    source: Site,
    standby: Site,
    /// The `Authorization` header of `app`.
    app: String,
}

impl Pair {
    async fn new() -> Self {
        let (source, standby) = (Site::new().await, Site::new().await);
        let app = user(&source.http, &source.root, "app", json!([{ "right": "read", "prefix": "k/" }])).await;
        store_token(&source.node, "mirror", &source.root);
        store_token(&standby.node, "mirror", &source.root);
        Self { source, standby, app }
    }

    fn add(&self, options: &str) -> String {
        format!("sync add k --from {} --data k/ --remote-token-file {options}", self.source.node.url)
    }

    async fn copying() -> Self {
        let pair = Self::new().await;
        pair.standby.output(&pair.add("mirror --copy-users"));
        pair.standby.await_status(&pair.app, 404).await;
        pair
    }
}

fn token_id(bearer: &str) -> &str {
    bearer.split('_').nth(1).unwrap()
}

#[apply(current_thread_test!)]
async fn after_a_failover_the_tokens_and_passwords_of_the_source_work_at_the_standby() {
    let pair = Pair::new().await;
    pair.source.admin("PUT", "/v1/auth/users/app", json!({ "password": "correct horse" })).await;
    pair.standby.output(&pair.add("mirror --copy-users"));
    pair.standby.await_status(&pair.app, 404).await;
    let Pair { source, standby, app } = pair;
    drop(source);
    standby.output("sync promote k");
    standby.await_status(&app, 404).await;
    assert_eq!(standby.sign_in("correct horse").await, 201);
    standby.output("auth user remove app");
}

#[apply(current_thread_test!)]
async fn revocations_at_the_source_reach_the_standby_and_close_its_watches() {
    let Pair { source, standby, app } = Pair::copying().await;
    let (code, output) = standby.run(&format!("auth token revoke {}", token_id(&app)));
    assert!(code == Some(1) && output.contains("is read-only because a mirror copies it"), "{output}");
    let watch = standby.http.send("GET", "/v1/watch?prefix=k/", &[("authorization", app.as_str())], "").await;
    assert_eq!(watch.status(), 200);
    source.admin("PUT", "/v1/auth/roles/app", json!({ "rights": [] })).await;
    standby.await_status(&app, 403).await;
    tokio::time::timeout(PATIENCE, watch.text()).await.expect("the watch is closed").unwrap();
    source.admin("DELETE", &format!("/v1/auth/tokens/{}", token_id(&app)), Value::Null).await;
    standby.await_status(&app, 401).await;
}

#[apply(current_thread_test!)]
async fn a_switchover_copies_the_last_changes_of_users_and_the_reverse_mirror_goes_on_copying() {
    let Pair { source, standby, app } = Pair::copying().await;
    for (name, new, old) in [("first", &standby, &source), ("second", &source, &standby)] {
        new.await_following().await;
        new.await_no_warnings().await;
        let late = user(&old.http, &old.root, name, json!([])).await;
        assert!(new.output("sync switch k").contains("is switched"));
        assert_eq!(ask(&new.http, &late, "GET", "/v1/auth", Value::Null).await.0, 200);
        new.admin("DELETE", &format!("/v1/auth/users/{name}"), Value::Null).await;
        old.await_status(&late, 401).await;
        old.await_status(&app, 404).await;
    }
}

#[apply(current_thread_test!)]
async fn doctor_and_a_switchover_warn_until_users_are_copied_current_and_free_of_clashes() {
    let pair = Pair::new().await;
    let standby = &pair.standby;
    standby.output(&pair.add("mirror"));
    standby.await_following().await;
    let has_only = |code: &str, command: &str| {
        let warnings = standby.warnings();
        assert!(warnings.len() == 1 && warnings[0].starts_with(code) && warnings[0].contains(command), "{warnings:?}");
    };
    has_only("standby_users_not_copied", "run 'quorate sync copy-users k'");
    assert!(standby.run("sync switch k").1.contains("would be locked out"));

    standby.output("auth user set app");
    assert!(standby.output("sync copy-users k").contains("the mirror k copies users (users: 0, roles: 1, tokens: 1)"));
    has_only("standby_users_clash", "run: quorate auth user remove app");
    standby.output("auth user remove app");
    standby.await_no_warnings().await;
    standby.await_status(&pair.app, 404).await;

    standby.output("sync pause k");
    has_only("standby_users_stale", "run 'quorate sync resume k'");
}

#[apply(current_thread_test!)]
async fn only_an_administrator_exports_hashes_and_each_export_is_audited() {
    let pair = Pair::new().await;
    let (source, standby) = (&pair.source, &pair.standby);
    for (method, body) in [("GET", Value::Null), ("POST", json!({}))] {
        assert_eq!(ask(&source.http, &pair.app, method, "/v1/auth/export", body).await.0, 403);
    }
    store_token(&standby.node, "reader", &pair.app);
    let (code, output) = standby.run(&pair.add("reader --copy-users"));
    assert!(code == Some(1) && output.contains("the token of an administrator of the source"), "{output}");
    assert!(standby.output("sync list").contains("no syncs"));

    assert_eq!(source.admin("GET", "/v1/auth/export", Value::Null).await["parts"], json!([]));
    assert_ne!(source.admin("POST", "/v1/auth/export", json!({})).await["parts"], json!([]));
    let audit = source.http.send("GET", "/v1/audit", &[("authorization", source.root.as_str())], "").await;
    let records = audit.text().await.unwrap();
    let records = records.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let exports = records.filter(|record| record["request"] == "POST /v1/auth/export" && record["status"] == 200);
    assert_eq!(exports.map(|record| record["user"].clone()).collect::<Vec<_>>(), [json!("root")]);
}

#[apply(current_thread_test!)]
async fn users_are_copied_neither_from_nor_to_a_cluster_without_authentication() {
    let (site, open) = (Site::new().await, support::single_node().await);
    newest_level(&open).await;
    let (code, output) = site.run(&format!("sync add k --from {} --data k/ --copy-users", open.url));
    assert!(code == Some(1) && output.contains("exported only while authentication is enabled"), "{output}");
    store_token(&open, "mirror", &site.root);
    let add = format!("sync add k --from {} --data k/ --remote-token-file mirror --copy-users", site.node.url);
    let (code, output) = run_cli(&Http::new(&open.url), Path::new("."), &add);
    assert!(code == Some(1) && output.contains("only to a cluster with authentication enabled"), "{output}");
}

#[apply(current_thread_test!)]
async fn two_clusters_cannot_copy_users_from_each_other() {
    let Pair { source, standby, .. } = Pair::copying().await;
    let add = format!("sync add back --from {} --data back/ --remote-token-file mirror --copy-users", standby.node.url);
    let (code, output) = source.run(&add);
    assert!(code == Some(1) && output.contains("the source copies its users from this cluster"), "{output}");
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn ten_thousand_users_are_copied_in_few_commands_and_so_is_a_revocation() {
    let pair = Pair::new().await;
    let (source, standby) = (&pair.source.node.node, &pair.standby.node.node);
    for first in (2..10_000).step_by(100) {
        let create = |number: usize| {
            let (name, password) = (format!("user-{number}"), Some("h".repeat(200)));
            source.change_users(
                UserChange::SetUser { name, roles: None, password },
                quorate::internals::clock::now() + PATIENCE,
            )
        };
        join_all((first..10_000).take(100).map(create)).await.into_iter().for_each(Result::unwrap);
    }
    let entries = || standby.status().applied_index.unwrap().get();
    let before = entries();
    pair.standby.output(&pair.add("mirror --copy-users"));
    pair.standby.await_status(&pair.app, 404).await;
    assert_eq!(standby.users().users().count(), 10_000);
    assert!((20..60).contains(&(entries() - before)), "{} entries", entries() - before);
    let before = entries();
    pair.source.admin("DELETE", "/v1/auth/users/app", Value::Null).await;
    pair.standby.await_status(&pair.app, 401).await;
    assert!(entries() - before < 5, "{} entries", entries() - before);
}
