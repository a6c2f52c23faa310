//! User names and claims as identity providers issue them, rejected JWTs, and credentials that are renewed.

use std::path::Path;
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::StreamExt as _;
use quorate::client::{Builder, Client, Error, ReadOptions, WatchOptions, WriteOptions};
use quorate::internals::api::{JwtKeys, JwtSettings};
use quorate::types::{Selector, UserName};
use quorate::wire::{Code, NewTokenRequest, SetUserRequest, WatchMessage};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{PATIENCE, ask, node_with_auth};
use crate::coordination::key;
use crate::http::Http;
use crate::support;

fn signing_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

/// A JWT with valid standard claims, unless `claims` replaces them.
fn jwt(claims: &Value) -> String {
    let mut all = json!({ "iss": "https://id.example", "aud": "quorate", "exp": u32::MAX });
    all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
    let signed = [json!({ "alg": "EdDSA" }), all].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signing_key().sign(signed.as_bytes())))
}

/// A node that accepts these JWTs and has the role `app`, and its administrator's token.
async fn node_with_jwt() -> (support::TestNode, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let public = json!({ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(signing_key().public_key()) });
    std::fs::write(&file, json!({ "keys": [public] }).to_string()).unwrap();
    let [issuer, audience, claim] = ["https://id.example", "quorate", "sub"].map(str::to_owned);
    let keys = JwtKeys::open(JwtSettings { keys: file.path().to_owned(), issuer, audience, claim }).unwrap();
    let node = support::single_node_with_jwt(keys).await;
    let enabled = builder(&node).build().unwrap().enable_auth_as(&name("root@corp.example"), None).await;
    let root = enabled.unwrap().value.token;
    let rights = json!({ "rights": [{ "right": "read", "prefix": "app/" }, { "right": "write", "prefix": "app/" }] });
    assert_eq!(ask(&Http::new(&node.url), &format!("Bearer {root}"), "PUT", "/v1/auth/roles/app", rights).await.0, 200);
    (node, root)
}

fn builder(node: &support::TestNode) -> Builder {
    Client::builder().endpoints([node.url.clone()]).timeout(PATIENCE).retry_writes(true)
}

fn client(node: &support::TestNode, token: &str) -> Client {
    builder(node).token(token).build().unwrap()
}

fn name(text: &str) -> UserName {
    text.parse().unwrap()
}

fn with_role(role: &str) -> SetUserRequest {
    SetUserRequest { roles: Some(vec![role.to_owned()]), password: None }
}

async fn put(client: &Client, name: &str) -> Result<(), Option<Code>> {
    client.put(&key(name), "v".into(), WriteOptions::default()).await.map(drop).map_err(|error| error.code())
}

#[apply(current_thread_test!)]
async fn identity_provider_subjects_work_as_user_names_with_jwts_tokens_and_passwords() {
    let (node, root) = node_with_jwt().await;
    let (root, file) = (client(&node, &root), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, "correct: horse\n").unwrap();
    for user in ["system:serviceaccount:shop:api", "auth0|5f7c8e", "repo:a/b:environment:x%3Ay#?+ü"] {
        let request = SetUserRequest { password: Some("correct: horse".into()), ..with_role("app") };
        assert_eq!(root.put_user(&name(user), &request).await.unwrap().value.name, user);
        let token = root.create_token(&NewTokenRequest { user: Some(user.into()), ..NewTokenRequest::default() }).await;
        let callers = [
            client(&node, &jwt(&json!({ "sub": user }))),
            client(&node, &token.unwrap().value.token),
            builder(&node).password_file(name(user), file.path()).build().unwrap(),
        ];
        for caller in &callers {
            assert_eq!(caller.auth().await.unwrap().value.user.as_deref(), Some(user));
            assert_eq!(
                (put(caller, "app/1").await, put(caller, "b").await),
                (Ok(()), Err(Some(Code::PermissionDenied)))
            );
        }
        root.delete_user(&name(user)).await.unwrap();
        assert_eq!(put(&callers[0], "app/1").await, Err(Some(Code::Unauthenticated)));
    }
}

#[apply(current_thread_test!)]
async fn a_password_file_keeps_the_quotes_and_spaces_of_its_password() {
    let (node, root) = node_with_jwt().await;
    let (root, file) = (client(&node, &root), tempfile::NamedTempFile::new().unwrap());
    for password in ["'correct horse'", " correct horse "] {
        let request = SetUserRequest { password: Some(password.into()), ..with_role("app") };
        root.put_user(&name("ada"), &request).await.unwrap();
        std::fs::write(&file, format!("\u{feff}{password}\r\n\r\n")).unwrap();
        let ada = builder(&node).password_file(name("ada"), file.path()).build().unwrap();
        assert_eq!(put(&ada, "app/1").await, Ok(()), "{password}");
    }
}

#[apply(current_thread_test!)]
async fn an_unsupported_algorithm_is_not_reported_as_a_malformed_jwt() {
    let (node, _) = node_with_jwt().await;
    let token = jwt(&json!({ "sub": "root@corp.example" }));
    for algorithm in ["ES512", "ES256K"] {
        let header = URL_SAFE_NO_PAD.encode(json!({ "alg": algorithm }).to_string());
        let bearer = format!("Bearer {header}.{}", token.split_once('.').unwrap().1);
        let (status, problem) = ask(&Http::new(&node.url), &bearer, "GET", "/v1/kv/a", Value::Null).await;
        assert!(status == 401 && problem["detail"].as_str().unwrap().contains("unknown key or algorithm"), "{problem}");
    }
}

#[apply(current_thread_test!)]
async fn a_user_name_may_be_that_of_an_identity_provider() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for (user, status) in [("ada", 200), ("a%20b", 400), ("a%zz", 400), ("a%FF", 400), ("claim:groups", 400)] {
        assert_eq!(http.send("PUT", &format!("/v1/auth/users/{user}"), &[], "{}").await.status(), status, "{user}");
    }
    assert_eq!(http.send("PUT", "/v1/auth/users/ada@corp.example", &[], "{}").await.status(), 200);
    assert_eq!(http.get("/v1/auth/users/ada%40corp.example").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn a_jwt_claim_grants_roles_only_while_its_role_mapping_exists() {
    let (node, root) = node_with_jwt().await;
    let (root, mapping) = (client(&node, &root), name("claim:realm_access.roles=Shop Team"));
    let claims = json!({ "sub": "auth0|1", "realm_access": { "roles": ["admin", "app", "Shop Team"] } });
    let guest = client(&node, &jwt(&claims));
    assert_eq!(put(&guest, "app/1").await, Err(Some(Code::Unauthenticated)));
    root.put_user(&mapping, &with_role("app")).await.unwrap();
    assert_eq!(guest.auth().await.unwrap().value.roles, ["app"]);
    assert_eq!((put(&guest, "app/1").await, put(&guest, "b").await), (Ok(()), Err(Some(Code::PermissionDenied))));
    guest.get(&key("app/1"), ReadOptions::default()).await.unwrap();
    let lease = quorate::types::LeaseId::new(guest.grant_lease(60).await.unwrap().value.id);
    guest.lock(&key("app/lock"), lease, 0).await.unwrap();
    guest.keep_lease_alive(lease, None).await.unwrap();
    assert_eq!(guest.users().await.unwrap_err().code(), Some(Code::PermissionDenied));
    let other_claim = client(&node, &jwt(&json!({ "sub": "eve", "roles": ["Shop Team"], "name": "Shop Team" })));
    assert_eq!(put(&other_claim, "app/1").await, Err(Some(Code::Unauthenticated)));

    root.put_user(&mapping, &with_role("admin")).await.unwrap();
    guest.put_user(&name("bob"), &with_role("app")).await.unwrap();
    let mut watch = std::pin::pin!(guest.watch(&Selector::Key(key("app/2")), WatchOptions::default()));
    timeout(PATIENCE, watch.next()).await.unwrap().unwrap().unwrap();
    root.delete_user(&mapping).await.unwrap();
    put(&root, "app/2").await.unwrap();
    let rest: Vec<_> = timeout(PATIENCE, watch.collect()).await.unwrap();
    assert!(!rest.iter().any(|message| matches!(message, Ok(WatchMessage::Changes { .. }))), "{rest:?}");
    assert_eq!(rest.last().unwrap().as_ref().unwrap_err().code(), Some(Code::Unauthenticated));
}

#[apply(current_thread_test!)]
async fn a_rejected_jwt_is_answered_and_audited_with_its_reason() {
    let (node, root) = node_with_jwt().await;
    let http = Http::new(&node.url);
    let cases = [
        (json!({ "sub": "ada", "iss": "https://id.example/" }), "issuer", "wrong issuer"),
        (json!({ "sub": "ada", "aud": "others" }), "audience", "wrong audience"),
        (json!({ "sub": "ada", "exp": 1_000 }), "expired", "has expired"),
        (json!({ "sub": "ada" }), "unknown_user", "unknown user"),
    ];
    for (claims, _, detail) in &cases {
        let (status, problem) = ask(&http, &format!("Bearer {}", jwt(claims)), "GET", "/v1/kv/a", Value::Null).await;
        assert!(status == 401 && problem["detail"].as_str().unwrap().contains(detail), "{problem}");
    }
    let log = http.send("GET", "/v1/audit", &[("authorization", &format!("Bearer {root}"))], "").await;
    let log = log.text().await.unwrap();
    let records = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let denied = records.filter(|record| record["status"] == 401 && record["user"] == "ada");
    let reasons: Vec<Value> = denied.map(|record| record["order"]["jwt_rejected"].clone()).collect();
    assert_eq!(reasons, cases.map(|(_, reason, _)| json!(reason)), "{log}");
    assert!(!log.contains("eyJ"), "{log}");
}

/// Replaces a file in one step, as the kubelet does.
fn replace(path: &Path, content: &str) {
    std::fs::write(path.with_extension("new"), content).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

#[apply(concurrent_test!)]
async fn a_watch_command_outlives_its_token_when_the_file_is_renewed_late() {
    let (node, _, root) = node_with_auth().await;
    let (root, dir) = (client(&node, root.trim_start_matches("Bearer ")), tempfile::tempdir().unwrap());
    let (path, request) = (dir.path().join("token"), NewTokenRequest::default());
    let first = root.create_token(&request).await.unwrap().value;
    replace(&path, &first.token);
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["watch", "k", "--from", "1", "--timeout", "60s", "--endpoint", &node.url, "--token-file"]).arg(&path);
    let mut watch = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(watch.stdout.take().unwrap()));
    put(&root, "k").await.unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "1\tput\tk\tv");
    root.revoke_token(&first.id.parse().unwrap()).await.unwrap();
    put(&root, "k").await.unwrap();
    replace(&path, &root.create_token(&request).await.unwrap().value.token);
    let second = lines.next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(second.unwrap().unwrap(), "2\tput\tk\tv");
}

#[apply(current_thread_test!)]
async fn a_write_rejected_for_an_old_password_is_retried_with_the_new_password_and_applied_once() {
    let (node, _, root) = node_with_auth().await;
    let (root, dir) = (client(&node, root.trim_start_matches("Bearer ")), tempfile::tempdir().unwrap());
    let path = dir.path().join("password");
    let password = |text: &str| SetUserRequest { password: Some(text.into()), ..with_role("admin") };
    root.put_user(&name("ada"), &password("first password")).await.unwrap();
    replace(&path, "wrong password");
    let ada = builder(&node).retry_writes(false).password_file(name("ada"), &path).build().unwrap();
    assert!(matches!(ada.auth().await, Err(Error::Refused(_))));
    replace(&path, "first password");
    put(&ada, "k").await.unwrap();
    root.put_user(&name("ada"), &password("second password")).await.unwrap();
    replace(&path, "second password");
    put(&ada, "k").await.unwrap();
    assert_eq!(ada.get(&key("k"), ReadOptions::default()).await.unwrap().revision.get(), 2);
}
