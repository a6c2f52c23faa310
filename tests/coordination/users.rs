//! Authentication and authorization on every endpoint and every route to a key.

mod callers;
mod disclosure;
mod identity;
mod patches;

use std::time::Duration;

use quorate::internals::api::openapi_json;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::http::Http;
use crate::support;

/// How long a watch may take to notice a revoked permission.
const PATIENCE: Duration = Duration::from_secs(30);

/// A node with authentication enabled, and the `Authorization` header of its first administrator.
pub(crate) async fn node_with_auth() -> (support::TestNode, Http, String) {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let answer = http.send("POST", "/v1/auth/enable", &[], r#"{"user":"root"}"#).await;
    assert_eq!(answer.status(), 201, "{}", answer.text().await.unwrap());
    let new: Value = answer.json().await.unwrap();
    let bearer = format!("Bearer {}", new["token"].as_str().unwrap());
    (node, http, bearer)
}

#[apply(current_thread_test!)]
async fn enabling_authentication_can_be_repeated_with_the_same_token() {
    let node = support::single_node().await;
    let client = quorate::client::Client::builder().endpoints([node.url.clone()]).build().unwrap();
    let (root, token) = ("root".parse().unwrap(), format!("quorate_0123456789abcdef_{}", "A".repeat(43)));
    for _ in 0..2 {
        assert_eq!(client.enable_auth(&root, Some(token.clone())).await.unwrap().value.token, token);
    }
}

pub(crate) async fn ask(http: &Http, bearer: &str, method: &str, path: &str, body: Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = http.send(method, path, &[("authorization", bearer)], body).await;
    let status = answer.status().as_u16();
    (status, serde_json::from_slice(&answer.bytes().await.unwrap()).unwrap_or_default())
}

/// Creates a user with these permissions. Returns its `Authorization` header.
pub(crate) async fn user(http: &Http, root: &str, name: &str, rights: Value) -> String {
    let (status, reply) = ask(http, root, "PUT", &format!("/v1/auth/roles/{name}"), json!({ "rights": rights })).await;
    assert_eq!(status, 200, "{reply}");
    let (status, reply) = ask(http, root, "PUT", &format!("/v1/auth/users/{name}"), json!({ "roles": [name] })).await;
    assert_eq!(status, 200, "{reply}");
    let (status, new) = ask(http, root, "POST", "/v1/auth/tokens", json!({ "user": name })).await;
    assert_eq!(status, 201, "{new}");
    format!("Bearer {}", new["token"].as_str().unwrap())
}

#[apply(current_thread_test!)]
async fn every_endpoint_authenticates_and_authorizes_its_caller() {
    let (_node, http, root) = node_with_auth().await;
    let nobody = user(&http, &root, "nobody", json!([])).await;
    let wrong = "Bearer quorate_0123456789abcdef_AAAA";
    let document: Value = serde_json::from_slice(&openapi_json()).unwrap();
    // Paths that need no credentials, and paths that any user may call because they reveal no key.
    let open = ["/healthz", "/readyz", "/openapi.json", "/v1/auth/sign-in"];
    let for_users = [
        "/v1/status",
        "/v1/cluster",
        "/v1/cluster/series",
        "/v1/cluster/events",
        "/v1/alarms",
        "/metrics",
        "/v1/auth",
        "/v1/auth/permissions",
        "/v1/auth/tokens",
        "/v1/leases",
        "/v1/syntax/yaml",
    ];
    let mut asked = 0;
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let target =
                path.replace("{id}", "7").replace("{key}", "k").replace("{name}", "n").replace("{prefix}", "p");
            let body = match path.as_str() {
                "/v1/txn" => json!({ "failure": [{ "get": { "key": "k" } }] }),
                "/v1/locks/{name}" | "/v1/elections/{name}" if method == "POST" => json!({ "ttl_seconds": 10 }),
                _ if ["PUT", "POST", "PATCH"].contains(&method.as_str()) => json!({}),
                _ => Value::Null,
            };
            let target = if method == "DELETE" && path == "/v1/kv" { format!("{target}?prefix=") } else { target };
            let target = target.replace("/v1/undo", "/v1/undo?key=k&to_revision=0&preview_revision=0");
            let target = if path == "/v1/history" { format!("{target}?key=k") } else { target };
            let target =
                if method == "DELETE" && path.contains("{name}") && !path.contains("auth") && !path.contains("backups")
                {
                    format!("{target}?lease=7")
                } else {
                    target
                };
            if open.contains(&path.as_str()) {
                continue;
            }
            asked += 1;
            let reply =
                http.send(&method, &target, &[], if body.is_null() { String::new() } else { body.to_string() }).await;
            assert_eq!(reply.status(), 401, "{method} {target} without credentials");
            assert!(reply.headers().contains_key("www-authenticate"));
            assert_eq!(
                ask(&http, wrong, &method, &target, body.clone()).await.0,
                401,
                "{method} {target} with a wrong token"
            );
            let (status, reply) = ask(&http, &nobody, &method, &target, body).await;
            if for_users.contains(&path.as_str()) || (method == "GET" && path == "/v1/cluster/bootstrap") {
                assert_ne!(status, 403, "{method} {target}: {reply}");
            } else if path.starts_with("/v1/leases/")
                || path.starts_with("/v1/outcomes/")
                || path == "/v1/auth/tokens/{id}"
            {
                assert_eq!(status, 404, "{method} {target}: there is none, {reply}");
            } else {
                assert_eq!(status, 403, "{method} {target} with too few rights: {reply}");
            }
        }
    }
    assert!(asked > 45, "{asked}");
}

#[apply(current_thread_test!)]
async fn a_forbidden_key_is_denied_on_every_route() {
    let (_node, http, root) = node_with_auth().await;
    for key in ["open/a", "closed/a"] {
        assert_eq!(ask(&http, &root, "PUT", &format!("/v1/kv/{key}"), json!("v")).await.0, 201);
    }
    let ada = user(
        &http,
        &root,
        "ada",
        json!([{ "right": "read", "prefix": "open/" }, { "right": "write", "prefix": "open/" }]),
    )
    .await;
    let txn = |part: Value| ("POST", "/v1/txn".to_owned(), part);
    let of = |prefix: &str| {
        let key = format!("{prefix}/a");
        vec![
            ("GET", format!("/v1/kv/{key}"), Value::Null),
            ("GET", format!("/v1/kv?prefix={prefix}/"), Value::Null),
            ("GET", format!("/v1/kv?prefix={prefix}/&count_only=true"), Value::Null),
            ("GET", format!("/v1/kv/{key}?revision=2&consistency=stale"), Value::Null),
            txn(json!({ "compare": [{ "key": key, "target": "version", "op": ">", "value": 0 }] })),
            txn(json!({ "failure": [{ "get": { "key": key } }] })),
            txn(json!({ "success": [{ "txn": { "failure": [{ "put": { "key": key, "value": "x" } }] } }] })),
            txn(json!({ "success": [{ "put": { "key": key, "value": "x", "prev": true } }] })),
            txn(json!({ "success": [{ "delete": { "prefix": format!("{prefix}/") } }] })),
        ]
    };
    for (method, path, body) in of("open") {
        let (status, reply) = ask(&http, &ada, method, &path, body.clone()).await;
        assert_eq!(status, 200, "{method} {path} {body}: {reply}");
    }
    for (method, path, body) in of("closed") {
        let (status, reply) = ask(&http, &ada, method, &path, body.clone()).await;
        assert_eq!((status, &reply["code"]), (403, &json!("permission_denied")), "{method} {path} {body}: {reply}");
        assert!(reply["detail"].as_str().unwrap().contains("closed/"), "{reply}");
    }
    // Another user's cursor grants no access.
    ask(&http, &root, "PUT", "/v1/kv/closed/b", json!("v")).await;
    let (_, page) = ask(&http, &root, "GET", "/v1/kv?prefix=closed/&limit=1", Value::Null).await;
    let cursor = page["next_cursor"].as_str().unwrap();
    assert_eq!(ask(&http, &ada, "GET", &format!("/v1/kv?cursor={cursor}"), Value::Null).await.0, 403);
}

#[apply(current_thread_test!)]
async fn a_watch_ends_once_its_permission_is_revoked() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "watch", "prefix": "a/" }])).await;
    let headers = [("authorization", ada.as_str()), ("accept", "application/x-ndjson")];
    let mut watch = http.send("GET", "/v1/watch?prefix=a/&progress=100ms", &headers, "").await;
    assert_eq!(watch.status(), 200);
    assert_eq!(ask(&http, &ada, "GET", "/v1/kv?prefix=a/", Value::Null).await.0, 403, "to watch is not to read");
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/roles/ada", json!({ "rights": [] })).await.0, 200);
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/a/secret", json!("v")).await.0, 201);
    let mut reply = String::new();
    while let Some(piece) = timeout(PATIENCE, watch.chunk()).await.expect("the watch ends").unwrap() {
        reply += std::str::from_utf8(&piece).unwrap();
    }
    assert!(!reply.contains("secret"), "{reply}");
    assert!(reply.lines().last().unwrap().contains("ada may not watch"), "{reply}");
}

#[apply(current_thread_test!)]
async fn passwords_tokens_stored_responses_and_leases_belong_to_one_user() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "write", "prefix": "" }]);
    let (ada, bob) = (user(&http, &root, "ada", rights.clone()).await, user(&http, &root, "bob", rights).await);
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/users/ada", json!({ "password": "correct horse" })).await.0, 200);
    let sign_in = |password: &str| json!({ "user": "ada", "password": password });
    let (status, reply) = ask(&http, "", "POST", "/v1/auth/sign-in", Value::Null).await;
    assert_eq!(status, 400, "{reply}");
    for (password, status) in [("wrong horse", 401), ("correct horse", 201)] {
        let answer = http.send("POST", "/v1/auth/sign-in", &[], sign_in(password).to_string()).await;
        assert_eq!(answer.status(), status);
        if status == 201 {
            let token = answer.json::<Value>().await.unwrap()["token"].as_str().unwrap().to_owned();
            let (_, me) = ask(&http, &format!("Bearer {token}"), "GET", "/v1/auth", Value::Null).await;
            assert_eq!((&me["user"], &me["enabled"]), (&json!("ada"), &json!(true)));
            let (_, tokens) = ask(&http, &ada, "GET", "/v1/auth/tokens", Value::Null).await;
            assert_eq!(tokens["tokens"].as_array().unwrap().len(), 2, "{tokens}");
            assert!(!tokens.to_string().contains(token.splitn(3, '_').nth(2).unwrap()));
            let id = token.split('_').nth(1).unwrap();
            assert_eq!(ask(&http, &bob, "DELETE", &format!("/v1/auth/tokens/{id}"), Value::Null).await.0, 404);
            assert_eq!(ask(&http, &ada, "DELETE", &format!("/v1/auth/tokens/{id}"), Value::Null).await.0, 200);
            assert_eq!(ask(&http, &format!("Bearer {token}"), "GET", "/v1/auth", Value::Null).await.0, 401);
        }
    }
    for (password, status) in [("seven c", 400), ("eight ch", 200), (&*"x".repeat(1_025), 400)] {
        let (reply, _) = ask(&http, &root, "PUT", "/v1/auth/users/bob", json!({ "password": password })).await;
        assert_eq!(reply, status, "{} characters", password.len());
    }
    // The same idempotency key of two users names two requests.
    for (who, key) in [(&ada, "one"), (&bob, "two")] {
        let headers = [("authorization", who.as_str()), ("idempotency-key", "same")];
        assert_eq!(http.send("PUT", &format!("/v1/kv/{key}"), &headers, "v").await.status(), 201);
        let (status, reply) = ask(&http, who, "GET", "/v1/outcomes/same", Value::Null).await;
        assert_eq!((status, reply.to_string().contains(key)), (200, true), "{reply}");
    }
    let (_, lease) = ask(&http, &ada, "POST", "/v1/leases", json!({ "ttl_seconds": 60 })).await;
    let path = format!("/v1/leases/{}", lease["id"]);
    assert_eq!(ask(&http, &bob, "GET", &path, Value::Null).await.0, 403);
    assert_eq!(ask(&http, &bob, "POST", &format!("{path}/keepalive"), Value::Null).await.0, 403);
    assert_eq!(ask(&http, &bob, "DELETE", &path, Value::Null).await.0, 403);
    assert_eq!(ask(&http, &ada, "POST", &format!("{path}/keepalive"), Value::Null).await.0, 200);
}
