//! The program under the name `etcd`: its version, a start from etcd's variables, the flags that restrict access, and
//! the hint of `serve`.

mod bootstrap;
mod members;

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster_process::links::Links;
use crate::cluster_process::process::{Cluster, Member, Settings, http, without_elections};
use crate::cluster_process::returning::returned;
use crate::cluster_process::setup::alone;
use crate::etcd_api::cluster::eventually;

const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

#[apply(concurrent_test!)]
async fn a_program_named_etcd_starts_from_etcds_settings_and_serve_takes_over_with_the_printed_file() {
    let mut cluster = alone(&[]).await;
    let (link, file) = (cluster.dir.path().join("etcd"), cluster.dir.path().join("quorate.toml"));
    std::os::unix::fs::symlink(PROGRAM, &link).unwrap();
    let version = Command::new(&link).arg("--version").output().unwrap().stdout;
    assert!(version.starts_with(b"etcd Version: 3.6."));

    let node = &mut cluster.nodes[0];
    node.settings.env = vec![("ETCD_DATA_DIR".into(), node.dir.display().to_string())];
    let etcd = format!(
        "'{}' -snapshot-count 5 --listen-client-urls=http://{} --listen-peer-urls http://{}",
        link.display(),
        node.client_addr,
        node.peer_addr
    );
    node.settings.prelude = Some(format!("exec {etcd}"));
    node.start();
    node.ready().await;
    assert_eq!(http().put(node.url("/v1/kv/a")).body("1").send().await.unwrap().status(), 201);
    assert_eq!(node.logs().matches("--snapshot-count").count(), 1);
    assert!(node.terminate().await.success());

    let file = file.display();
    node.settings.prelude = Some(format!("{etcd} --print-config >'{file}'; exec \"$0\" serve --config '{file}'"));
    node.start();
    node.ready().await;
    assert_eq!(http().get(node.url("/v1/kv/a")).send().await.unwrap().text().await.unwrap(), "1");
}

#[apply(concurrent_test!)]
async fn serve_points_to_etcd_mode_only_when_it_is_given_etcds_flags() {
    for (flag, has_hint) in [("--snapshot-count=5", true), ("--initial-cluster=a=http://h:1", true), ("--zoom", false)]
    {
        let output = Command::new(PROGRAM).args(["serve", flag]).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), error.contains("'quorate etcd'")), (Some(2), has_hint), "{error}");
    }
}

#[apply(concurrent_test!)]
async fn the_printed_file_names_the_variables_that_it_lacks_without_their_values() {
    let mut command = Command::new(PROGRAM);
    command.args(["etcd", "--print-config"]).env("QUORATE_ENCRYPTION_KEY_FROM", "command:echo hunter2");
    let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
    assert!(printed.contains("QUORATE_ENCRYPTION_KEY_FROM") && !printed.contains("hunter2"), "{printed}");
}

#[apply(concurrent_test!)]
async fn help_has_gos_spelling_too() {
    let output = Command::new(PROGRAM).args(["etcd", "-help"]).output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"Run one node"), "{output:?}");
}

fn etcd_command(node: &Member, flags: &str) -> String {
    let (dir, clients, peers) = (node.dir.display(), &node.client_addr, &node.peer_addr);
    format!(
        "exec \"$0\" etcd --data-dir '{dir}' --listen-client-urls http://{clients} --listen-peer-urls http://{peers} {flags}"
    )
}

fn start_as_etcd(node: &mut Member, flags: &str) {
    node.settings.prelude = Some(etcd_command(node, flags));
    node.start();
}

#[apply(concurrent_test!)]
async fn a_disabled_gateway_serves_no_keys_but_still_the_version_and_health() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    start_as_etcd(node, "--enable-grpc-gateway=false");
    node.ready().await;
    for path in ["/v3/kv/range", "/v3beta/kv/range", "/v3/kv/put"] {
        assert_eq!(http().post(node.url(path)).body(r#"{"key":"YQ=="}"#).send().await.unwrap().status(), 404, "{path}");
    }
    for path in ["/version", "/health"] {
        assert_eq!(http().get(node.url(path)).send().await.unwrap().status(), 200, "{path}");
    }
}

#[apply(concurrent_test!)]
async fn only_an_origin_that_cors_names_can_call_the_gateway_and_it_can_call_nothing_else() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    start_as_etcd(node, "--cors '*, https://App.example:443/'");
    node.ready().await;
    assert!(node.logs().contains("wildcards are not supported"));
    for (method, path, origin, status) in [
        ("OPTIONS", "/v3/kv/put", "https://app.example", 200),
        ("POST", "/v3/kv/put", "https://app.example", 200),
        ("POST", "/v3/kv/unknown", "https://app.example", 404),
        ("GET", "/health", "https://app.example", 200),
        ("PUT", "/v1/kv/a", "https://app.example", 403),
        ("OPTIONS", "/v3/kv/put", "http://app.example", 403),
        ("POST", "/v3/kv/put", "https://other.example", 403),
    ] {
        let request = http().request(method.parse().unwrap(), node.url(path)).header("origin", origin);
        let response = request.body(if method == "POST" { r#"{"key":"YQ=="}"# } else { "" }).send().await.unwrap();
        let allowed = response.headers().get("access-control-allow-origin").map(|value| value.to_str().unwrap());
        assert_eq!(
            (response.status().as_u16(), allowed),
            (status, (status != 403).then_some(origin)),
            "{method} {path}"
        );
    }
}

#[apply(concurrent_test!)]
async fn a_root_password_in_the_environment_stops_a_bootstrap_but_not_a_restart() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    node.settings.env = vec![("ETCD_ROOT_PASSWORD".into(), "hunter2".into())];
    start_as_etcd(node, "");
    assert_eq!(node.ended().await.code(), Some(2));
    assert!(node.logs().contains("etcdctl auth enable") && !node.logs().contains("hunter2"));
    for password in ["", "hunter2"] {
        node.settings.env[0].1 = password.into();
        node.start();
        node.ready().await;
        node.kill();
    }
}

#[apply(concurrent_test!)]
async fn a_member_with_a_root_password_in_its_environment_rejoins_after_it_has_lost_its_disk() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let listed: Vec<_> = cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer_addr)).collect();
    let node = &mut cluster.nodes[0];
    let old = node.status().await.unwrap().id;
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    node.settings.env = vec![("ETCD_ROOT_PASSWORD".into(), "hunter2".into())];
    start_as_etcd(node, &format!("--name {} --initial-cluster {}", node.name, listed.join(",")));
    returned(&cluster, 0, old).await;
    assert!(cluster.nodes[0].logs().contains("bootstraps no cluster"));
}

/// Calls the JSON gateway. An error is its message.
async fn call(node: &Member, path: &str, body: Value) -> Result<Value, String> {
    let reply: Value = http().post(node.url(path)).json(&body).send().await.unwrap().json().await.unwrap();
    reply["message"].as_str().map(str::to_owned).map_or(Ok(reply), Err)
}

#[apply(concurrent_test!)]
async fn the_log_goes_to_the_listed_files_and_to_standard_error_if_one_cannot_be_opened() {
    let mut cluster = alone(&[]).await;
    let (file, missing) = (cluster.dir.path().join("etcd.log"), cluster.dir.path().join("missing/etcd.log"));
    let node = &mut cluster.nodes[0];
    let starts = |log: String| log.matches(r#""message":"starting""#).count();
    for (more, expected) in [(String::new(), (1, 0)), (format!(",{}", missing.display()), (2, 1))] {
        start_as_etcd(node, &format!("--log-outputs '{}{more}'", file.display()));
        node.ready().await;
        node.kill();
        assert_eq!((starts(std::fs::read_to_string(&file).unwrap()), starts(node.logs())), expected);
    }
    assert!(node.logs().contains("can't open the log file"));
    let line: Value = serde_json::from_str(std::fs::read_to_string(&file).unwrap().lines().next().unwrap()).unwrap();
    for (etcds, own) in [("ts", "timestamp"), ("caller", "target"), ("msg", "message")] {
        assert_eq!(line[etcds], line[own].as_str().unwrap());
    }
    node.peer_addr = crate::cluster_process::process::address();
    start_as_etcd(node, &format!("--log-outputs '{}' --name other", file.display()));
    assert!(!node.ended().await.success());
    assert!(std::fs::read_to_string(&file).unwrap().contains("belongs to node default, not other"));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn with_etcds_ordering_a_serializable_read_sees_the_writes_through_its_member() {
    let settings = Settings::flags(&["--etcd-ordering", "--rtt=100ms"]);
    let (cluster, _links) = Links::start_far(&settings, 3, Duration::from_millis(25)).await;
    // The read waits only briefly, and only while there is a leader.
    without_elections(None, || async {
        let follower = &cluster.nodes[cluster.follower().await];
        for _ in 0..20 {
            let put = call(follower, "/v3/kv/put", json!({"key": "YQ=="})).await?;
            let read = call(follower, "/v3/kv/range", json!({"key": "YQ==", "serializable": true})).await?;
            if read["kvs"][0]["mod_revision"] != put["header"]["revision"] {
                return Err(format!("{read} after {put}"));
            }
        }
        Ok(())
    })
    .await;
}

#[apply(concurrent_test!)]
async fn with_port_zero_each_start_listens_on_a_free_port_and_publishes_it() {
    let mut cluster = alone(&[]).await;
    let node = &mut cluster.nodes[0];
    for (count, path) in [(1, "/v3/kv/put"), (2, "/v3/kv/range")] {
        (node.client_addr, node.peer_addr) = ("127.0.0.1:0".into(), "127.0.0.1:0".into());
        start_as_etcd(node, "");
        let serving = |node: &Member| {
            let lines = node.logs();
            let lines = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.filter(|line| line["message"] == "serving").nth(count - 1)
        };
        eventually(async || serving(node).is_some()).await;
        node.client_addr = serving(node).unwrap()["clients"].as_str().unwrap().into();
        assert_eq!(call(node, path, json!({"key": "YQ=="})).await.unwrap()["header"]["revision"], "2");
        let url = json!([node.url("")]);
        let logs = node.logs();
        let mut lines = logs.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let peers = lines.find(|line| line["message"] == "starting").unwrap()["peers"].clone();
        let peer_url = json!([format!("http://{}", peers.as_str().unwrap())]);
        members::until(node, "/v3/cluster/member/list", json!({}), |list| {
            list.as_ref().is_ok_and(|list| {
                let member = &list["members"][0];
                member["clientURLs"] == url && member["peerURLs"] == peer_url
            })
        })
        .await;
        node.kill();
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_role_root_is_added_once_and_deleted_only_with_etcds_setting() {
    let exists = Some("etcdserver: role name already exists".to_owned());
    let invalid = Some("etcdserver: invalid auth management".to_owned());
    for (setting, repeated, deleted, left) in
        [(true, exists, None, Value::Null), (false, None, invalid, json!(["root"]))]
    {
        let mut cluster = alone(&[]).await;
        let node = &mut cluster.nodes[0];
        start_as_etcd(node, &format!("--election-timeout 100 --quorate-set etcd_root_role={setting}"));
        node.ready().await;
        let role = async |verb: &str| {
            call(node, &format!("/v3/auth/role/{verb}"), json!({"name": "root", "role": "root"})).await
        };
        call(node, "/v3/auth/user/add", json!({"name": "u", "options": {"no_password": true}})).await.unwrap();
        call(node, "/v3/auth/user/grant", json!({"user": "u", "role": "root"})).await.unwrap();
        // As in a cluster whose role was added before the addition was recorded.
        assert_eq!(role("list").await.unwrap()["roles"], json!(["root"]));
        role("add").await.unwrap();
        assert_eq!(http().delete(node.url("/v1/auth/roles/admin")).send().await.unwrap().status(), 404);
        assert_eq!((role("add").await.err(), role("delete").await.err()), (repeated, deleted));
        assert_eq!(role("list").await.unwrap()["roles"], left);
    }
}
