//! Protected mode: without authentication, other machines and web pages get no data, and an upgrade locks no client out.

use std::process::Command;

use quorate::internals::node::Directory;
use serde_json::Value;
use tonic::Code;

use crate::cluster_process::operator::quorate;
use crate::cluster_process::process::{Cluster, Member, Settings, address, http};
use crate::cluster_process::setup::alone;
use crate::etcd_api::client::{connect, get};

/// Gives a node a second client port. Its callers, and those of the peer port, seem to be on another machine. Returns
/// the URL of that port.
pub(crate) fn expose(node: &mut Member) -> String {
    let remote = address();
    let port = |address: &str| address.rsplit_once(':').unwrap().1.to_owned();
    let ports = [("REMOTE_CLIENT_PORT", port(&remote)), ("REMOTE_PEER_PORT", port(&node.peer_addr))];
    node.preload(include_str!("other_machine.c"), ports);
    node.settings.flags.push(format!("--client-listen=http://{},http://{remote}", node.client_addr));
    format!("http://{remote}")
}

async fn call(method: &str, url: String, headers: &[(&str, &str)], body: &str) -> (u16, String) {
    let request = http().request(method.parse().unwrap(), url).body(body.to_owned());
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let response = request.send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

async fn restart_with(node: &mut Member, flag: &str) {
    node.kill();
    node.settings.flags.push(flag.to_owned());
    node.start();
    node.ready().await;
}

#[apply(concurrent_test!)]
async fn another_machine_gets_only_probes_and_monitoring_until_anonymous_clients_are_allowed() {
    let mut cluster = alone(&[]).await;
    let remote = expose(&mut cluster.nodes[0]);
    cluster.start_all().await;
    let target = format!(r#"{{"name":"loot","url":"file://{}/loot"}}"#, cluster.dir.path().display());
    let node = &mut cluster.nodes[0];
    quorate(node, "", "put secret 1").unwrap();
    quorate(node, "", "quota set hidden/ 1MiB").unwrap();
    for (method, path, body) in [
        ("GET", "/v1/kv/secret", ""),
        ("PUT", "/v1/kv/planted", "1"),
        ("GET", "/v1/watch?prefix=", ""),
        ("GET", "/v1/snapshot", ""),
        ("GET", "/v1/settings", ""),
        ("GET", "/v1/auth/tokens", ""),
        ("POST", "/v1/backups", target.as_str()),
        ("POST", "/v1/auth/enable", "{}"),
    ] {
        let (status, text) = call(method, format!("{remote}{path}"), &[], body).await;
        let problem: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((status, problem["reason"].as_str()), (403, Some("protected_mode")), "{path}: {text}");
        assert!(text.contains("--allow-anonymous"), "{text}");
    }
    assert_eq!(call("POST", format!("{remote}/v3/kv/range"), &[], r#"{"key":"c2VjcmV0"}"#).await.0, 403);
    assert_eq!(get(&connect(&remote), "secret").await.unwrap_err().code(), Code::PermissionDenied);
    let hash = node.status().await.unwrap().state_hash;
    for path in ["/healthz", "/readyz", "/health", "/metrics", "/v1/status", "/v1/cluster", "/v1/auth"] {
        let (status, text) = call("GET", format!("{remote}{path}"), &[], "").await;
        assert!(status == 200 && !text.contains(&hash) && !text.contains("hidden/"), "{path}: {status} {text}");
    }

    restart_with(node, "--allow-anonymous").await;
    assert_eq!(call("GET", format!("{remote}/v1/kv/secret"), &[], "").await, (200, "1".into()));
    assert_eq!(get(&connect(&remote), "planted").await.unwrap().count, 0);
    assert_eq!(call("GET", node.url("/v1/kv/secret"), &[("host", "any.example")], "").await.0, 200);
}

#[apply(concurrent_test!)]
async fn the_setup_secret_enables_authentication_from_another_machine() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "5e".repeat(32));
    std::fs::write(&file, &secret).unwrap();
    let mut cluster = alone(&["--setup-secret-file", file.path().to_str().unwrap()]).await;
    let remote = expose(&mut cluster.nodes[0]);
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    assert!(quorate(node, "", &format!("get a --endpoint {remote}")).unwrap_err().1.contains("protected mode"));
    let root = quorate(node, &secret, &format!("auth enable --endpoint {remote}")).unwrap();
    quorate(node, &root, &format!("put a 1 --endpoint {remote}")).unwrap();
}

#[apply(concurrent_test!)]
async fn the_host_of_a_local_request_must_be_known_until_authentication_is_enabled() {
    let names = ["--advertise-client-url", "http://db.example:1", "--console-origin", "https://proxy.example"];
    let mut cluster = alone(&names).await;
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    for (host, expected) in [("db.example:7480", 200), ("proxy.example", 200), ("evil.example:7480", 403)] {
        assert_eq!(call("GET", node.url("/v1/kv"), &[("host", host)], "").await.0, expected, "{host}");
    }
    let bearer = format!("Bearer {}", quorate(node, "", "auth enable").unwrap());
    assert_eq!(
        call("GET", node.url("/v1/kv"), &[("host", "other.example"), ("authorization", &bearer)], "").await.0,
        200
    );
}

/// Makes a node listen on all addresses, as a node that serves other machines does.
pub(crate) fn listen_everywhere(node: &mut Member) {
    let everywhere = node.client_addr.replace("127.0.0.1", "0.0.0.0");
    node.settings.flags.retain(|flag| !flag.starts_with("--client-listen"));
    let flags = [format!("--client-listen=http://{everywhere}"), format!("--advertise-client-url={}", node.url(""))];
    node.settings.flags.extend(flags);
}

#[apply(concurrent_test!)]
async fn authentication_is_disabled_only_once_every_exposed_member_has_the_setting() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let remote = expose(&mut cluster.nodes[0]);
    listen_everywhere(&mut cluster.nodes[2]);
    cluster.start_all().await;
    let root = quorate(&cluster.nodes[0], "", "auth enable").unwrap();
    let (code, error) = quorate(&cluster.nodes[0], &root, "auth disable").unwrap_err();
    assert!(code == 1 && error.contains("n3 would refuse") && error.contains("--allow-anonymous"), "{error}");

    restart_with(&mut cluster.nodes[2], "--allow-anonymous=false").await;
    cluster.ready().await;
    let watch = http().get(format!("{remote}/v1/watch?prefix=")).bearer_auth(&root).send().await.unwrap();
    assert_eq!(watch.status(), 200);
    quorate(&cluster.nodes[0], &root, "auth disable").unwrap();
    quorate(&cluster.nodes[0], "", "put later 1").unwrap();
    let events = watch.text().await.unwrap();
    assert!(
        events.contains("authentication required") && !events.contains("later"),
        "the watch of another machine ends: {events}"
    );
}

/// Stops a node, and removes what shows that its directory is not from 0.4.0.
async fn make_old(node: &mut Member) {
    node.terminate().await;
    let identity = Directory::open(&node.dir).unwrap().identity(&node.name).unwrap().unwrap();
    Directory::open(&node.dir).unwrap().write_identity(&identity).unwrap();
}

fn config_check(node: &Member) -> (Option<i32>, String) {
    let file = node.dir.with_extension("toml");
    std::fs::write(
        &file,
        format!("name = 'n1'\ndata_dir = '{}'\npeer_addr = '{}'\n", node.dir.display(), node.peer_addr),
    )
    .unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.args(["config", "check"]).arg(file).args(&node.settings.flags).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[apply(concurrent_test!)]
async fn an_open_directory_of_an_earlier_release_starts_only_once_the_operator_has_chosen() {
    let mut cluster = alone(&[]).await;
    listen_everywhere(&mut cluster.nodes[0]);
    cluster.start_all().await;
    let node = &mut cluster.nodes[0];
    quorate(node, "", "put a 1").unwrap();
    make_old(node).await;
    for (value, is_remembered) in [("true", false), ("false", true)] {
        for (code, error) in [config_check(node), node.refusal().await] {
            assert!(code == Some(2) && error.contains("QUORATE_ALLOW_ANONYMOUS=true"), "{code:?} {error}");
        }
        node.settings.env = vec![("QUORATE_ALLOW_ANONYMOUS".into(), value.into())];
        node.start();
        node.ready().await;
        assert_eq!(quorate(node, "", "get a").unwrap(), "1");
        assert_eq!(config_check(node).0 == Some(0), is_remembered, "beside a node with {value}");
        node.terminate().await;
    }
    node.settings.env.clear();
    node.start();
    node.ready().await;
}

#[apply(concurrent_test!)]
async fn a_directory_of_an_earlier_release_with_authentication_starts_unchanged() {
    let mut cluster = alone(&[]).await;
    listen_everywhere(&mut cluster.nodes[0]);
    cluster.start_all().await;
    let node = &mut cluster.nodes[0];
    let root = quorate(node, "", "auth enable").unwrap();
    for is_in_snapshot in [false, true] {
        if is_in_snapshot {
            quorate(node, &root, "snapshot save saved").unwrap();
            assert!(std::fs::read_dir(node.dir.join("snapshots")).unwrap().next().is_some());
        }
        make_old(node).await;
        assert_eq!(config_check(node).0, Some(0), "in a snapshot: {is_in_snapshot}");
        node.start();
        node.ready().await;
    }
}
