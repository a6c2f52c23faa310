//! Operating mirrors: commands, the configuration file, periods, and a source that requires authentication, is lost or
//! is empty.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

use quorate::internals::state::MirrorChange;
use serde_json::json;

use crate::coordination::syncs::{add, caught_up, equal, pairs, syncs, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support::{self, PATIENCE};

/// Runs a command, and returns its exit code and all output. Blocking is safe: members have their own threads.
pub(crate) fn run_cli(http: &Http, folder: &Path, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.args(["--endpoint", &http.url]).args(line.split(' ')).current_dir(folder).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The output of a command that must succeed.
pub(crate) fn cli_output(http: &Http, line: &str) -> String {
    let (code, output) = run_cli(http, Path::new("."), line);
    assert_eq!(code, Some(0), "{line}: {output}");
    output
}

pub(crate) async fn await_sync_error(http: &Http, by: &str) {
    until(by, async || syncs(http).await.remove(0).trouble.filter(|why| why.contains(by))).await;
}

#[apply(current_thread_test!)]
async fn sync_rejoin_saves_the_keys_that_differ_from_the_source_to_a_file() {
    let (old, new, folder) = (support::single_node().await, support::single_node().await, tempfile::tempdir().unwrap());
    let (http, there) = (Http::new(&old.url), Http::new(&new.url));
    for (side, prefix) in [(&http, "k/"), (&there, "copy/")] {
        let put = |number| json!({ "put": { "key": format!("{prefix}b{number}"), "value": "same" } });
        side.txn(json!({ "success": (0..600).map(put).collect::<Vec<_>>() })).await;
        side.put(&format!("{prefix}changed"), prefix).await;
    }
    http.put("k/alone", "1").await;
    there.put("copy/newer", "2").await;
    let rejoin = |from: &str, file: &str| {
        let (code, output) =
            run_cli(&http, folder.path(), &format!("sync rejoin k --from {from} --data copy/=k/ --save {file}"));
        (code, output, fs::read_to_string(folder.path().join(file)).unwrap())
    };
    let (code, output, saved) = rejoin(&old.url, "all.jsonl");
    assert!(
        code != Some(0) && output.contains("this cluster itself") && output.contains("are saved in all.jsonl"),
        "{output}"
    );
    assert_eq!(saved.lines().count(), 602);
    assert!(cli_output(&http, "sync promote k").contains("its first copy was not finished"));

    let (code, output, saved) = rejoin(&new.url, "lost.jsonl");
    assert!(code == Some(0) && output.contains("differed (2)"), "{output}");
    assert_eq!(saved, "{\"key\":\"k/alone\",\"value\":\"1\"}\n{\"key\":\"k/changed\",\"value\":\"k/\"}\n");
    assert_eq!(pairs(&http, "k/").await, pairs(&there, "copy/").await);
    let (code, _, again) = rejoin(&new.url, "lost.jsonl");
    assert_eq!((code, again), (Some(2), saved), "what was saved is not written over");
}

#[apply(current_thread_test!)]
async fn any_member_reports_the_lag_and_last_contact_of_a_lost_source() {
    let (source, cluster) = (support::single_node().await, support::cluster(3).await);
    let at = cluster.leader().await;
    let [there, leader, follower] =
        [&source, &cluster.nodes[at], &cluster.nodes[(at + 1) % 3]].map(|node| Http::new(&node.url));
    // A quota makes the mirror lag.
    assert_eq!(leader.send("PUT", "/v1/quotas/k/", &[], r#"{"limit_bytes":20}"#).await.status(), 200);
    there.put("k/1", "1").await;
    add(&leader, "/v1/syncs/k", &[&source.url], "k/", "k/").await;
    caught_up(&leader, &there).await;
    there.put("k/2", "x".repeat(97)).await;
    await_sync_error(&leader, "the quota").await;
    drop(source);
    await_sync_error(&leader, there.url.trim_start_matches("http://")).await;
    let metrics = leader.get("/metrics").await.text().await.unwrap();
    assert!(metrics.contains("quorate_sync_behind_bytes{sync=\"k\"} 100"), "{metrics}");
    for line in ["sync list", "status", "sync promote k"] {
        let output = cli_output(&follower, line);
        assert!(
            output.contains(" 1 (about 100 B") && output.contains("the source was last seen at 2"),
            "{line}: {output}"
        );
    }
}

#[apply(current_thread_test!)]
async fn a_mirror_deletes_no_keys_when_its_source_comes_back_empty() {
    let (here, folder, address) = (support::single_node().await, tempfile::tempdir().unwrap(), free_address());
    let http = Http::new(&here.url);
    let (source, there) = start_process(folder.path(), &address, "").await;
    there.put("k/1", "1").await;
    add(&http, "/v1/syncs/k", &[&there.url], "k/", "k/").await;
    caught_up(&http, &there).await;
    drop(source);
    fs::remove_dir_all(folder.path().join("data")).unwrap();
    let _empty = start_process(folder.path(), &address, "").await;
    cli_output(&http, "sync verify k");
    await_sync_error(&http, "add it again with overwrite").await;
    assert_eq!(pairs(&http, "k/").await, [("1".to_owned(), "1".to_owned())]);
}

#[apply(current_thread_test!)]
async fn a_source_with_authentication_is_mirrored_once_the_token_file_allows_read_and_watch() {
    let ((_source, there, root), here) = (node_with_auth().await, support::single_node().await);
    let (http, files) = (Http::new(&here.url), here.data.join("sync-files"));
    let rights = json!([{ "right": "read", "prefix": "k/" }, { "right": "watch", "prefix": "k/" }]);
    let bearer = user(&there, &root, "mirror", rights).await;
    fs::create_dir_all(&files).unwrap();
    fs::write(files.join("token"), "quorate_0123456789abcdef_AAAA").unwrap();
    ask(&there, &root, "PUT", "/v1/kv/k/1", json!(1)).await;
    cli_output(&http, &format!("sync add k --from {} --data k/ --remote-token-file token", there.url));
    await_sync_error(&http, "token").await;
    fs::write(files.join("token"), bearer.trim_start_matches("Bearer ")).unwrap();
    until("it is copied", async || (pairs(&http, "k/").await.len() == 1).then_some(())).await;
    ask(&there, &root, "PUT", "/v1/kv/k/2", json!(2)).await;
    until("it is followed", async || (pairs(&http, "k/").await.len() == 2).then_some(())).await;
}

#[apply(current_thread_test!)]
async fn a_periodic_mirror_applies_changes_once_per_period() {
    let (source, here) = (support::single_node().await, support::single_node().await);
    let (there, http) = (Http::new(&source.url), Http::new(&here.url));
    cli_output(&http, &format!("sync add k --from {} --data k/ --period 1s", source.url));
    caught_up(&http, &there).await;
    let began = quorate::internals::clock::now();
    for value in ["1", "2", "3"] {
        there.put("k/1", value).await;
        equal((&there, "k/"), (&http, "k/")).await;
    }
    assert!(began.elapsed().as_secs() >= 2, "two periods lie between three rounds");
}

#[apply(current_thread_test!)]
async fn scheduled_verification_does_not_count_a_pending_change_as_a_difference() {
    let (source, here) = (support::single_node().await, support::single_node().await);
    let (there, http) = (Http::new(&source.url), Http::new(&here.url));
    there.put("k/1", "0").await;
    // Bypass the API, whose minimum interval is one minute.
    let declared =
        json!({ "source": [source.url], "data": [{ "from": "k/" }], "period_ms": 1_000, "verify_ms": 1_000 });
    let (declaration, prefixes) = (declared.to_string().into(), vec!["k/".into()]);
    let add = MirrorChange::Add { name: "k".into(), declaration, prefixes, is_paused: false, overwrites: false };
    here.node.change_mirrors(add, quorate::internals::clock::now() + PATIENCE).await.unwrap();
    let first = caught_up(&http, &there).await.compared.unwrap();
    let next = until("it is compared again", async || {
        there.put("k/1", there.revision().await.to_string()).await;
        syncs(&http).await[0].compared.filter(|compared| *compared != first)
    })
    .await;
    assert_eq!((next.equal, next.repaired), (1, 0));
    equal((&there, "k/"), (&http, "k/")).await;
    assert_eq!(http.revision().await, there.revision().await, "each change has its own revision");
}

#[apply(current_thread_test!)]
async fn a_node_declares_its_configured_syncs_and_logs_the_first_keys_that_it_repairs() {
    let (source, folder) = (support::single_node().await, tempfile::tempdir().unwrap());
    let there = Http::new(&source.url);
    there.put("k/first", "1").await;
    let block =
        format!("[[sync]]\nname = 'k'\nsource = ['{}']\ndata = [{{ from = 'k/', into = 'copy/' }}]", source.url);
    let (_node, http) = start_process(folder.path(), &free_address(), &block).await;
    caught_up(&http, &there).await;
    cli_output(&http, "sync pause k");
    for number in 10..22 {
        there.put(&format!("k/{number}"), "missed").await;
    }
    let compact = json!({ "revision": there.revision().await }).to_string();
    assert_eq!(there.send("POST", "/v1/compact", &[], compact).await.status(), 200);
    cli_output(&http, "sync resume k");
    equal((&there, "k/"), (&http, "copy/")).await;
    let log = async || fs::read_to_string(folder.path().join("log")).ok().filter(|log| log.contains("copy/19"));
    let log = until("the keys are named", log).await;
    assert_eq!(log.matches("differs from the source").count(), 10, "{log}");
}

/// A node process that is killed on drop.
struct NodeProcess(Child);

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn free_address() -> String {
    format!("127.0.0.1:{}", crate::ports::reserve(1))
}

/// Starts a node whose configuration file ends with `more`. Its `data` and `log` are in `folder`.
async fn start_process(folder: &Path, address: &str, more: &str) -> (NodeProcess, Http) {
    let peers = free_address();
    let config = format!("name = 'n1'\ndata_dir = 'data'\nclient_addr = '{address}'\npeer_addr = '{peers}'\n{more}\n");
    fs::write(folder.join("node.toml"), format!("initial_cluster = ['n1={peers}']\n{config}")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command
        .args(["serve", "--config", "node.toml"])
        .current_dir(folder)
        .stderr(File::create(folder.join("log")).unwrap());
    let (mut node, http) = (NodeProcess(command.spawn().unwrap()), Http::new(&format!("http://{address}")));
    until("the node serves", async || {
        assert_eq!(node.0.try_wait().unwrap(), None, "{:?}", fs::read_to_string(folder.join("log")));
        http.client.get(format!("{}/readyz", http.url)).send().await.ok()?.error_for_status().ok()
    })
    .await;
    (node, http)
}
