//! Access control and auditing: JWTs, rate limits, and the `audit` commands.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate::internals::workload::Credentials;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster_process::process::{Cluster, PATIENCE, Settings, http};
use crate::cluster_process::registers::Registers;
use crate::cluster_process::second_cluster::await_alarm;

/// Writes the JWKS of a new issuer to `path`. Returns a function that signs claims.
pub(crate) fn issuer(path: &Path) -> impl Fn(&Value) -> String + use<> {
    let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
    let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let key = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap();
    let public = key.public_key().as_ref();
    let (x, y) = (BASE64.encode(&public[1..33]), BASE64.encode(&public[33..]));
    let keys = json!({ "keys": [{ "kty": "EC", "crv": "P-256", "x": x, "y": y }] });
    std::fs::write(path, keys.to_string()).unwrap();
    move |claims| {
        let signed = format!("{}.{}", BASE64.encode(r#"{"alg":"ES256"}"#), BASE64.encode(claims.to_string()));
        let signature = key.sign(&random, signed.as_bytes()).unwrap();
        format!("{signed}.{}", BASE64.encode(signature))
    }
}

fn quorate(endpoint: &str, token: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).args(["--endpoint", endpoint]).env("QUORATE_TOKEN", token).output().unwrap()
}

#[apply(concurrent_test!)]
async fn a_node_that_requires_authentication_serves_no_keys_without_it_and_keeps_it_enabled() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "5e".repeat(32));
    std::fs::write(&file, &secret).unwrap();
    let flags = ["--require-auth", "--setup-secret-file", file.path().to_str().unwrap()];
    let cluster = Cluster::start(&Settings::flags(&flags)).await;
    let url = cluster.nodes[0].url("");
    for request in [
        http().put(format!("{url}/v1/kv/a")).body("x"),
        http().get(format!("{url}/v1/kv/a?consistency=stale")),
        http().post(format!("{url}/v1/leases")).body(r#"{"ttl_seconds":60}"#),
        http().post(format!("{url}/v3/kv/put")).body(r#"{"key":"YQ=="}"#),
        http().post(format!("{url}/v3/kv/range")).body(r#"{"key":"YQ=="}"#),
        http().post(format!("{url}/v3/maintenance/hash")).body("{}"),
        http().post(format!("{url}/v3/maintenance/hashkv")).body("{}"),
    ] {
        let response = request.send().await.unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert!(status == 503 && text.contains("--require-auth"), "{status} {text}");
    }
    let detail = "authentication is disabled, so this node serves no keys (--require-auth)";
    await_alarm(&cluster.nodes[0], "open_access", Some(detail)).await;
    let status: Value = http().get(format!("{url}/v1/status")).send().await.unwrap().json().await.unwrap();
    assert_eq!(status["state_hash"], "");

    let enabled = http()
        .post(format!("{url}/v1/auth/enable"))
        .bearer_auth(&secret)
        .body(r#"{"user":"root"}"#)
        .send()
        .await
        .unwrap();
    let root = enabled.json::<Value>().await.unwrap()["token"].as_str().unwrap().to_owned();
    let put = quorate(&url, &root, &["put", "a", "x"]);
    assert!(String::from_utf8_lossy(&put.stdout).ends_with("revision 1\n"), "{put:?}");

    let disabled = quorate(&url, &root, &["auth", "disable"]);
    let error = String::from_utf8_lossy(&disabled.stderr);
    assert!(disabled.status.code() == Some(1) && error.contains("--require-auth"), "{disabled:?}");
    assert_eq!(http().get(format!("{url}/v1/kv/a")).send().await.unwrap().status(), 401);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_node_that_requires_authentication_delivers_a_feed_only_once_it_is_enabled() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "5e".repeat(32));
    std::fs::write(&file, &secret).unwrap();
    let flags = ["--require-auth", "--setup-secret-file", file.path().to_str().unwrap()];
    let cluster = Cluster::start(&Settings::flags(&flags)).await;
    let (url, hook) = (cluster.nodes[0].url(""), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let sink = format!("http://{}/", hook.local_addr().unwrap());
    let added = quorate(&url, &secret, &["sync", "add", "hook", "--data", "app/", "--to", &sink]);
    assert!(added.status.success(), "{added:?}");
    assert!(timeout(Duration::from_secs(2), hook.accept()).await.is_err(), "the feed sent an empty snapshot");

    let enabled = quorate(&url, &secret, &["auth", "enable"]);
    assert!(enabled.status.success(), "{enabled:?}");
    timeout(PATIENCE, hook.accept()).await.unwrap().unwrap();
}

#[apply(concurrent_test!)]
async fn a_jwt_user_is_authenticated_rate_limited_and_audited_across_members() {
    let dir = tempfile::tempdir().unwrap();
    let sign = issuer(&dir.path().join("jwks.json"));
    let path = dir.path().join("jwks.json").display().to_string();
    let flags = ["--jwt-keys", &path, "--jwt-issuer", "test", "--jwt-audience", "quorate", "--audit", "write:orders/"];
    // Trace Quorate and the libraries that see requests, to check below that no secret is logged.
    let log = ("RUST_LOG".to_owned(), "quorate=trace,hyper=trace,h2=trace,tower=trace,warn".to_owned());
    let flags = Settings::flags(&[&flags[..], &["--client-rate-max", "2"]].concat());
    let mut cluster = Cluster::start(&Settings { env: vec![log], ..flags }).await;
    let url = cluster.nodes[0].url("");
    let enabled = http().post(format!("{url}/v1/auth/enable")).body(r#"{"user":"root"}"#).send().await.unwrap();
    let root = enabled.json::<Value>().await.unwrap()["token"].as_str().unwrap().to_owned();
    for (path, body) in [
        ("roles/clerk", json!({ "rights": [{ "right": "write", "prefix": "orders/" }] })),
        ("users/ada", json!({ "roles": ["clerk"] })),
    ] {
        let done = http().put(format!("{url}/v1/auth/{path}")).bearer_auth(&root).body(body.to_string()).send().await;
        assert_eq!(done.unwrap().status(), 200);
    }
    let expires = quorate::internals::clock::wall().get() / 1_000 + 600;
    let claims = |audience: &str| json!({ "sub": "ada", "iss": "test", "aud": audience, "exp": expires });
    let put = async |node: usize, key: &str, token: &str| {
        let put = http().put(cluster.nodes[node].url(&format!("/v1/kv/{key}"))).bearer_auth(token).body("x").send();
        put.await.unwrap().status().as_u16()
    };
    let ada = sign(&claims("quorate"));
    assert_eq!((put(1, "orders/1", &ada).await, put(1, "others/1", &ada).await), (201, 403));
    assert_eq!(put(1, "orders/1", &sign(&claims("others"))).await, 401);

    // One user's rate limit affects neither other users nor health checks.
    let mut statuses = Vec::new();
    while !statuses.contains(&429) {
        assert!(statuses.len() < 1_000, "nothing is refused");
        statuses.push(put(2, "orders/2", &ada).await);
    }
    assert!(statuses.len() > 2, "{statuses:?}");
    assert_eq!(put(2, "orders/3", &root).await, 201);
    assert_eq!(http().get(cluster.nodes[2].url("/readyz")).send().await.unwrap().status(), 200);

    let endpoint = cluster.nodes[0].url("");
    let found =
        quorate(&endpoint, &root, &["audit", "search", "--user", "ada", "--key", "orders/1", "--output", "json"]);
    let (text, errors) = (String::from_utf8_lossy(&found.stdout), String::from_utf8_lossy(&found.stderr));
    assert!(found.status.success(), "{errors}");
    let records: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(records.len(), 1, "{text}");
    assert_eq!((&records[0]["node"], &records[0]["status"]), (&json!("n2"), &json!(201)));
    let verified = quorate(&endpoint, &root, &["audit", "verify", "--output", "json"]);
    let chains = String::from_utf8_lossy(&verified.stdout).into_owned();
    assert!(verified.status.success() && chains.lines().count() == 3, "{chains}");
    let hash =
        serde_json::from_str::<Value>(chains.lines().nth(1).unwrap()).unwrap()["hash"].as_str().unwrap().to_owned();

    let secrets = [root.splitn(3, '_').nth(2).unwrap(), ada.rsplit('.').next().unwrap()];
    for node in &cluster.nodes {
        assert!(secrets.iter().all(|secret| !node.logs().contains(secret)), "{} logs secrets", node.name);
    }

    // Tamper with a node's audit log: attribute one of ada's records to bob.
    cluster.nodes[1].terminate().await;
    let folder = cluster.nodes[1].dir.join("audit");
    let file = std::fs::read_dir(&folder).unwrap().next().unwrap().unwrap().path();
    let node = cluster.nodes[1].dir.display().to_string();
    let verify = |more: &[&str]| quorate(&endpoint, &root, &[&["audit", "verify", &node], more].concat());
    assert!(verify(&["--holds", &hash]).status.success());
    let text = std::fs::read_to_string(&file).unwrap();
    let changed = 1 + text.lines().position(|line| line.contains("orders/1")).unwrap();
    std::fs::write(&file, text.replacen("\"user\":\"ada\"", "\"user\":\"bob\"", 1)).unwrap();
    let refused = verify(&[]);
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains(&format!("{}:{changed}: this record was changed", file.display())), "{stderr}");
    // Truncation is detected only with a hash that was saved earlier.
    std::fs::write(&file, text.lines().take(2).map(|line| format!("{line}\n")).collect::<String>()).unwrap();
    assert_eq!((verify(&[]).status.code(), verify(&["--holds", &hash]).status.code()), (Some(0), Some(4)));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn all_members_reject_the_same_writes_when_authentication_is_enabled_under_load() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let token = format!("quorate_0123456789abcdef_{}", "A".repeat(43));
    let mut load = Registers::start_with(Credentials { tls: None, token: Some(token.clone()) }, &cluster.endpoints());
    let anonymous = cluster.nodes.iter().map(async |node| {
        let (client, url) = (http(), node.url(&format!("/v1/kv/{}", node.name)));
        for value in 0_u32..100_000 {
            let status = client.put(&url).body(value.to_string()).send().await.unwrap().status();
            if status == 401 {
                return (node.name.clone(), value);
            }
        }
        panic!("{} still accepts anonymous writes", node.name);
    });
    let enable = async {
        load.acknowledged(100).await;
        let admin_request =
            http().post(cluster.nodes[1].url("/v1/auth/enable")).json(&json!({"user": "root", "token": token}));
        assert_eq!(admin_request.send().await.unwrap().status(), 201);
    };
    let (refused, ()) = tokio::join!(futures::future::join_all(anonymous), enable);
    // Replaying the log must give the same results as the first time.
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.ready().await;
    load.acknowledged(100).await;
    load.judge(&cluster).await;
    for (key, value) in refused {
        let read = http().get(cluster.nodes[2].url(&format!("/v1/kv/{key}"))).bearer_auth(&token).send().await;
        assert!(read.unwrap().json::<u32>().await.unwrap() < value, "{key} has what was refused");
    }
    assert!(quorate(&cluster.nodes[0].url(""), &token, &["auth", "disable"]).status.success());
    cluster.converged().await;
}
