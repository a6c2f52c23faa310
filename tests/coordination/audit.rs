//! The audit log records all admin requests, key access that matches a rule, and no secrets.

use quorate::internals::audit::{ChainVerifier, Record};
use serde_json::{Value, json};

use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::Http;

/// A node's audit records, with their hash chain verified, and the raw text.
async fn records(http: &Http, root: &str) -> (Vec<Record>, String) {
    let answer = http.send("GET", "/v1/audit", &[("authorization", root)], "").await;
    assert_eq!(answer.status(), 200);
    let (text, mut chain) = (answer.text().await.unwrap(), ChainVerifier::default());
    (text.lines().map(|line| chain.read(line).unwrap()).collect(), text)
}

#[apply(current_thread_test!)]
async fn admin_requests_sign_ins_and_denials_are_audited_without_secrets() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "read", "prefix": "a/" }])).await;
    let (password, wrong) = ("correct horse", "correct horsf");
    let (status, _) = ask(&http, &root, "PUT", "/v1/auth/users/ada", json!({ "password": password })).await;
    assert_eq!(status, 200);
    let sign_in = |password: &str| json!({ "user": "ada", "password": password });
    assert_eq!(ask(&http, "Basic Og==", "POST", "/v1/auth/sign-in", sign_in(password)).await.0, 201);
    assert_eq!(ask(&http, "Basic Og==", "POST", "/v1/auth/sign-in", sign_in(wrong)).await.0, 401);
    assert_eq!(ask(&http, &ada, "GET", "/v1/kv/a/1", Value::Null).await.0, 404);
    assert_eq!(ask(&http, &ada, "GET", "/v1/kv/b?consistency=stale", Value::Null).await.0, 403);
    assert_eq!(ask(&http, "Bearer quorate_0123456789abcdef_AAAA", "GET", "/v1/kv/a", Value::Null).await.0, 401);
    assert_eq!(ask(&http, &root, "PUT", "/v1/quotas/a/?force=true", json!({ "limit_bytes": 9 })).await.0, 200);

    let (records, text) = records(&http, &root).await;
    let summary = |record: &Record| {
        let (user, order) = (record.user.clone().unwrap_or_default(), record.order.clone().unwrap_or_default());
        (user, record.request.clone(), record.status.unwrap_or_default(), order)
    };
    let expected = |user: &str, request: &str, status, order| (user.to_owned(), request.to_owned(), status, order);
    let all: Vec<_> = records.iter().map(summary).collect();
    assert!(all[0].1.starts_with("started"), "{all:?}");
    let right = json!({ "rights": [{ "right": "read", "prefix": "a/" }] });
    assert_eq!(
        all[1..],
        [
            expected("", "POST /v1/auth/enable", 201, json!({ "user": "root" })),
            expected("root", "PUT /v1/auth/roles/ada", 200, right),
            expected("root", "PUT /v1/auth/users/ada", 200, json!({ "roles": ["ada"] })),
            expected("root", "POST /v1/auth/tokens", 201, json!({ "user": "ada" })),
            expected("root", "PUT /v1/auth/users/ada", 200, json!({})),
            expected("ada", "POST /v1/auth/sign-in", 201, json!({ "user": "ada" })),
            expected("ada", "POST /v1/auth/sign-in", 401, Value::Null),
            expected("ada", "GET /v1/kv/b", 403, Value::Null),
            expected("", "GET /v1/kv/a", 401, Value::Null),
            expected("root", "PUT /v1/quotas/a/?force=true", 200, json!({ "limit_bytes": 9 })),
            expected("root", "GET /v1/audit", 200, Value::Null),
        ]
    );
    assert!(records[1..].iter().all(|record| record.client.unwrap().is_loopback()));
    assert_eq!(
        (records[7].code.as_deref(), records[8].code.as_deref()),
        (Some("unauthenticated"), Some("permission_denied"))
    );
    let secrets = [&root, &ada].map(|bearer| bearer.splitn(3, '_').nth(2).unwrap().to_owned());
    for secret in [&secrets[0], &secrets[1], password, wrong] {
        assert!(!text.contains(secret), "{secret}");
    }
    let later = http.send("GET", "/v1/audit?after=12", &[("authorization", &root)], "").await.text().await.unwrap();
    assert!(later.starts_with("{\"seq\":13,") && later.lines().count() == 1, "{later}");
}

#[apply(current_thread_test!)]
async fn key_access_that_matches_a_rule_is_audited_on_every_route() {
    let (_node, http, root) = node_with_auth().await;
    let txn = |part: Value| ("POST", "/v1/txn", part);
    let inner = json!({ "txn": { "failure": [{ "put": { "key": "audited/a", "value": "x" } }] } });
    let ways = [
        ("PUT", "/v1/kv/audited/a", json!("v"), json!([{ "right": "write", "key": "audited/a" }])),
        ("GET", "/v1/kv/audited/a", Value::Null, json!([{ "right": "read", "key": "audited/a" }])),
        ("GET", "/v1/kv?start=a&end=b", Value::Null, json!([{ "right": "read", "start": "a", "end": "b" }])),
        (
            "DELETE",
            "/v1/kv?prefix=audited/",
            Value::Null,
            json!([{ "right": "write", "start": "audited/", "end": "audited0" }]),
        ),
    ];
    let txns = [
        (txn(json!({ "success": [inner] })), json!([{ "right": "write", "key": "audited/a" }])),
        (
            txn(json!({ "compare": [{ "key": "audited/b", "target": "version", "op": ">", "value": 0 }] })),
            json!([{ "right": "read", "key": "audited/b" }]),
        ),
    ];
    let txns = txns.map(|((method, path, body), keys)| (method, path, body, keys));
    let mut expected = Vec::new();
    for (method, path, body, keys) in ways.into_iter().chain(txns) {
        let (status, reply) = ask(&http, &root, method, path, body).await;
        assert!(status < 300, "{method} {path}: {reply}");
        expected.push((format!("{method} {path}"), keys));
    }
    // These keys match no rule.
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/other", json!("v")).await.0, 201);
    assert_eq!(ask(&http, &root, "GET", "/v1/kv?prefix=o", Value::Null).await.0, 200);
    let (records, _) = records(&http, &root).await;
    let audited = records.iter().filter(|record| !record.keys.is_empty());
    let audited: Vec<_> =
        audited.map(|record| (record.request.clone(), serde_json::to_value(&record.keys).unwrap())).collect();
    assert_eq!(audited, expected);
}
