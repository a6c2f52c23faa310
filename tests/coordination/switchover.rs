//! Switchover and promotion: the checks before, the rollback, and locks and TTLs on the new writable side.

use std::fs;
use std::path::Path;

use quorate::internals::state::{MirrorChange, MirrorProgress, MirrorStep};
use quorate::types::{ClusterId, Revision};
use quorate::wire::SyncState;
use serde_json::{Value, json};

use crate::coordination::mirrors::{await_sync_error, cli_output, run_cli};
use crate::coordination::syncs::{add, alarm, caught_up, equal, newest_level, pairs, syncs, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support::{self, PATIENCE, TestNode};

/// A source, and a cluster that mirrors its prefix `k/`.
struct Pair {
    source: TestNode,
    mirror: TestNode,
    there: Http,
    here: Http,
}

impl Pair {
    async fn new() -> Self {
        Self::of(support::single_node().await).await
    }

    async fn of(source: TestNode) -> Self {
        let mirror = support::single_node().await;
        newest_level(&source).await;
        newest_level(&mirror).await;
        Self { there: Http::new(&source.url), here: Http::new(&mirror.url), source, mirror }
    }

    async fn start(&self) {
        add(&self.here, "/v1/syncs/k", &[&self.source.url], "k/", "k/").await;
        caught_up(&self.here, &self.there).await;
    }

    async fn start_with_token(&self, bearer: &str) {
        let files = self.mirror.data.join("sync-files");
        fs::create_dir_all(&files).unwrap();
        fs::write(files.join("token"), bearer.trim_start_matches("Bearer ")).unwrap();
        cli_output(&self.here, &format!("sync add k --from {} --data k/ --remote-token-file token", self.source.url));
        until("it follows", async || (syncs(&self.here).await[0].state == SyncState::Following).then_some(())).await;
    }

    /// Stops the mirror with a quota.
    async fn block(&self) {
        assert_eq!(self.here.send("PUT", "/v1/quotas/k/", &[], r#"{"limit_bytes":20}"#).await.status(), 200);
        self.there.put("k/large", "x".repeat(100)).await;
        await_sync_error(&self.here, "the quota").await;
    }

    /// Marks the mirror as switching without the usual checks, as if a previous leader had begun the switchover.
    async fn inherit_switch(&self) {
        let switch = MirrorChange::Switch { name: "k".into() };
        self.mirror.node.change_mirrors(switch, quorate::internals::clock::now() + PATIENCE).await.unwrap();
    }

    async fn follows_again(&self) {
        until("it follows again", async || (syncs(&self.here).await[0].state == SyncState::Following).then_some(()))
            .await;
        assert_eq!(self.here.send("PUT", "/v1/kv/k/x", &[], "x").await.status(), 409);
    }

    async fn refuses_switch(&self, because: &str) {
        let (code, output) = run_cli(&self.here, Path::new("."), "sync switch k");
        assert!(code == Some(1) && output.contains("nothing was changed") && output.contains(because), "{output}");
        assert_ne!(syncs(&self.here).await[0].state, SyncState::Switching);
    }
}

async fn post(http: &Http, path: &str, body: Value) -> (u16, Value) {
    let answer = http.send("POST", path, &[], body.to_string()).await;
    (answer.status().as_u16(), answer.json().await.unwrap())
}

async fn ttl_of(http: &Http, key: &str) -> Value {
    let lease = http.list(&format!("prefix={key}")).await.items[0].lease;
    http.get(&format!("/v1/leases/{lease}")).await.json::<Value>().await.unwrap()["ttl_seconds"].clone()
}

#[apply(current_thread_test!)]
async fn a_stuck_or_paused_mirror_refuses_to_switch_and_the_source_stays_writable() {
    let pair = Pair::new().await;
    pair.start().await;
    pair.block().await;
    pair.refuses_switch("the quota").await;
    cli_output(&pair.here, "sync pause k");
    pair.refuses_switch("it is paused").await;
    pair.there.put("k/1", "1").await;
}

#[apply(current_thread_test!)]
async fn a_switchover_without_the_admin_role_at_the_source_or_a_reverse_mirror_fails_and_is_not_retried() {
    let (source, _, root) = node_with_auth().await;
    let pair = Pair::of(source).await;
    let rights = json!([{ "right": "read", "prefix": "k/" }, { "right": "watch", "prefix": "k/" }]);
    pair.start_with_token(&user(&pair.there, &root, "mirror", rights).await).await;
    pair.refuses_switch("role admin").await;
    pair.inherit_switch().await;
    assert!(alarm(&pair.mirror, "sync_switch_failed").await.contains("the switchover failed"));
    pair.follows_again().await;

    ask(&pair.there, &root, "PUT", "/v1/auth/users/mirror", json!({ "roles": ["admin"] })).await;
    pair.refuses_switch("could not mirror this cluster").await;
    assert_eq!(ask(&pair.there, &root, "PUT", "/v1/kv/k/1", json!(1)).await.0, 201);
    until("it still follows", async || (pairs(&pair.here, "k/").await.len() == 1).then_some(())).await;
}

#[apply(current_thread_test!)]
async fn a_switchover_that_cannot_finish_makes_the_source_writable_again() {
    let pair = Pair::new().await;
    pair.start().await;
    pair.block().await;
    add(&pair.there, "/v1/syncs/k?overwrite=true&paused=true", &[&pair.mirror.url], "k/", "k/").await;
    assert_eq!(pair.there.send("PUT", "/v1/kv/k/1", &[], "1").await.status(), 409);
    pair.inherit_switch().await;
    let detail = alarm(&pair.mirror, "sync_switch_failed").await;
    assert!(detail.contains("rolled back") && detail.contains("the quota"), "{detail}");
    pair.follows_again().await;
    pair.there.put("k/1", "1").await;
}

#[apply(current_thread_test!)]
async fn a_switchover_past_its_commit_point_is_completed_and_cannot_be_rolled_back() {
    let pair = Pair::new().await;
    pair.there.put("k/1", "1").await;
    pair.start().await;
    add(&pair.there, "/v1/syncs/k?overwrite=true", &[&pair.mirror.url], "k/", "k/").await;
    assert_eq!(pair.there.send("DELETE", "/v1/syncs/k?if_paused=true", &[], "").await.status(), 409);
    pair.inherit_switch().await;
    until("it is complete", async || syncs(&pair.here).await.is_empty().then_some(())).await;
    pair.here.put("k/2", "2").await;
    equal((&pair.here, "k/"), (&pair.there, "k/")).await;
}

#[apply(current_thread_test!)]
async fn resuming_the_reverse_mirror_before_the_last_changes_are_replicated_loses_no_write() {
    let pair = Pair::new().await;
    pair.start().await;
    pair.block().await;
    add(&pair.there, "/v1/syncs/k?overwrite=true&paused=true", &[&pair.mirror.url], "k/", "k/").await;
    pair.inherit_switch().await;
    assert_eq!(pair.there.send("POST", "/v1/syncs/k/resume", &[], "").await.status(), 200);
    await_sync_error(&pair.there, "waits for the other cluster's switchover").await;
    assert_eq!(pair.here.send("DELETE", "/v1/quotas/k/", &[], "").await.status(), 200);
    until("it is complete", async || syncs(&pair.here).await.is_empty().then_some(())).await;
    pair.here.put("k/2", "2").await;
    equal((&pair.here, "k/"), (&pair.there, "k/")).await;
    assert_eq!(pair.here.get("/v1/kv/k/large").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn a_lock_keeps_its_holder_and_fencing_token_across_a_switchover_and_later_tokens_are_higher() {
    let pair = Pair::new().await;
    for _ in 0..30 {
        pair.there.put("other", "raises the revision").await;
    }
    // One lease is found by the first copy, the other in a watch event.
    assert_eq!(pair.there.send("PUT", "/v1/kv/k/ttl?ttl=10m", &[], "1").await.status(), 201);
    pair.start().await;
    let (_, held) = post(&pair.there, "/v1/locks/k/lock", json!({ "ttl_seconds": 300 })).await;
    for (writable, old) in [(&pair.here, &pair.there), (&pair.there, &pair.here)] {
        caught_up(writable, old).await;
        assert!(cli_output(writable, "sync switch k").contains("is switched"));
        assert_eq!(old.send("PUT", "/v1/kv/k/x", &[], "x").await.status(), 409);
        assert_eq!(writable.get("/v1/locks/k/lock").await.json::<Value>().await.unwrap(), held);
        assert_eq!(post(writable, "/v1/locks/k/lock", json!({ "ttl_seconds": 300 })).await.1["code"], "lock_held");
        let keepalive = format!("/v1/leases/{}/keepalive", held["lease"]);
        assert_eq!(writable.send("POST", &keepalive, &[], "").await.status(), 200);
        assert_eq!(ttl_of(writable, "k/ttl").await, 600);
        let (_, next) = post(writable, "/v1/locks/k/second", json!({ "ttl_seconds": 300 })).await;
        assert!(next["fencing_token"].as_u64() > held["fencing_token"].as_u64(), "{next} after {held}");
        let release = format!("/v1/locks/k/second?lease={}", next["lease"]);
        assert_eq!(writable.send("DELETE", &release, &[], "").await.status(), 200);
    }
    let release = format!("/v1/locks/k/lock?lease={}", held["lease"]);
    assert_eq!(pair.there.send("DELETE", &release, &[], "").await.status(), 200);
    assert_eq!(post(&pair.there, "/v1/locks/k/lock", json!({ "ttl_seconds": 300 })).await.0, 200);
}

#[apply(current_thread_test!)]
async fn after_a_standby_is_promoted_other_users_keys_and_locks_expire_and_fencing_tokens_are_higher() {
    let (source, _, root) = node_with_auth().await;
    let pair = Pair::of(source).await;
    let rights = json!([{ "right": "read", "prefix": "k/" }, { "right": "watch", "prefix": "k/" }]);
    let reader = user(&pair.there, &root, "mirror", rights).await;
    pair.start_with_token(&reader).await;
    let (_, held) = ask(&pair.there, &root, "POST", "/v1/locks/k/lock", json!({ "ttl_seconds": 3 })).await;
    ask(&pair.there, &root, "PUT", "/v1/kv/k/ttl?ttl=10m", json!(1)).await;
    until("the keys are copied", async || (!pairs(&pair.here, "k/ttl").await.is_empty()).then_some(())).await;
    let other_key = format!("/v1/leases/{}?key=k/ttl", held["lease"]);
    assert_ne!(ask(&pair.there, &reader, "GET", &other_key, Value::Null).await.0, 200);
    drop(pair.source);
    cli_output(&pair.here, "sync promote k");
    assert_eq!(ttl_of(&pair.here, "k/ttl").await, 600);
    let (status, next) = post(&pair.here, "/v1/locks/k/lock", json!({ "ttl_seconds": 30, "wait_seconds": 25 })).await;
    assert!(status == 200 && next["fencing_token"].as_u64() > held["fencing_token"].as_u64(), "{next} after {held}");
}

#[apply(current_thread_test!)]
async fn a_mirrored_lease_keeps_its_ttl_although_some_of_its_keys_were_deleted_during_the_initial_sync() {
    let pair = Pair::new().await;
    post(&pair.there, "/v1/leases", json!({ "ttl_seconds": 600, "id": 7 })).await;
    for key in ["a", "b", "c"] {
        assert_eq!(pair.there.send("PUT", &format!("/v1/kv/k/{key}?lease=7"), &[], "1").await.status(), 201);
    }
    // The quota stalls the initial copy at the revision that still has all three keys.
    assert_eq!(pair.here.send("PUT", "/v1/quotas/k/", &[], r#"{"limit_bytes":1}"#).await.status(), 200);
    add(&pair.here, "/v1/syncs/k", &[&pair.source.url], "k/", "k/").await;
    await_sync_error(&pair.here, "the quota").await;
    pair.there.txn(json!({ "success": [{ "delete": { "key": "k/a" } }, { "delete": { "key": "k/c" } }] })).await;
    assert_eq!(pair.here.send("PUT", "/v1/quotas/k/", &[], r#"{"limit_bytes":100}"#).await.status(), 200);
    equal((&pair.there, "k/"), (&pair.here, "k/")).await;
    cli_output(&pair.here, "sync promote k");
    assert_eq!(ttl_of(&pair.here, "k/b").await, 600);
}

#[apply(current_thread_test!)]
async fn locks_with_the_large_and_negative_lease_ids_of_etcd_survive_a_promotion() {
    let pair = Pair::new().await;
    pair.start().await;
    let mut locks = Vec::new();
    for id in ["9223372036854775807", "-31"] {
        post(&pair.there, "/v1/leases", json!({ "ttl_seconds": 600, "id": id })).await;
        locks.push((id, post(&pair.there, &format!("/v1/locks/k/{id}"), json!({ "lease": id })).await.1));
    }
    equal((&pair.there, "k/"), (&pair.here, "k/")).await;
    cli_output(&pair.here, "sync promote k");
    for (id, held) in locks {
        assert_eq!(pair.here.get(&format!("/v1/locks/k/{id}")).await.json::<Value>().await.unwrap(), held);
        assert_eq!(
            cli_output(&pair.here, &format!("lease keepalive {id} --once")).trim(),
            format!("lease {id} expires in 10m")
        );
    }
}

#[apply(current_thread_test!)]
async fn a_promotion_warns_if_the_source_was_lost_before_its_leases_were_recorded() {
    let pair = Pair::new().await;
    pair.start().await;
    assert!(!cli_output(&pair.here, "sync promote k").contains("may not expire"));
    // This mirror never reaches a source. Fake the progress of a copy below format level 9, which records no leases.
    add(&pair.here, "/v1/syncs/old", &[&pair.mirror.url], "old/", "old/").await;
    let was = pair.mirror.node.mirrors().get("old").unwrap().progress.clone();
    let now = MirrorProgress { source: Some(ClusterId::new(1)), revision: Revision::new(5), comparing: None };
    let take = MirrorChange::Take { name: "old".into(), was, steps: vec![MirrorStep { now, writes: Vec::new() }] };
    pair.mirror.node.change_mirrors(take, quorate::internals::clock::now() + PATIENCE).await.unwrap();
    assert!(cli_output(&pair.here, "sync promote old").contains("may not expire"));
}

#[apply(current_thread_test!)]
async fn a_lock_key_that_was_mirrored_without_its_lease_does_not_block_the_lock() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("lock/1a2b3c4d5e6f70", "").await;
    let (status, held) = post(&http, "/v1/locks/lock", json!({ "ttl_seconds": 30 })).await;
    assert_eq!(status, 200, "{held}");
    assert_eq!(http.get("/v1/locks/lock").await.json::<Value>().await.unwrap(), held);
    assert_eq!(post(&http, "/v1/locks/lock", json!({ "ttl_seconds": 30 })).await.1["code"], "lock_held");
}
