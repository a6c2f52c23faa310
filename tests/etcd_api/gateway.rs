//! The JSON gateway under /v3/, with /version and /health.

use std::time::Duration;

use reqwest::Response;
use serde_json::{Value, json};

use crate::etcd_api::transport::{enable_auth, eventually, outlast_idle_timeout};
use crate::http::{Headers, Http};
use crate::support;

async fn send(http: &Http, path: &str, headers: Headers<'_>, body: impl ToString) -> Response {
    let request = http.client.post(format!("{}{path}", http.url)).body(body.to_string());
    headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).send().await.unwrap()
}

/// The status, and the body without its header.
async fn call(http: &Http, path: &str, headers: Headers<'_>, body: impl ToString) -> (u16, Value) {
    let response = send(http, path, headers, body).await;
    let (status, mut body) = (response.status().as_u16(), response.json::<Value>().await.unwrap());
    body.as_object_mut().unwrap().remove("header");
    (status, body)
}

fn error(code: u8, text: &str) -> Value {
    json!({"error": text, "message": text, "code": code})
}

/// The next chunk, which must be exactly one line.
async fn next_line(response: &mut Response) -> Value {
    let chunk = response.chunk().await.unwrap().unwrap();
    assert!(chunk.ends_with(b"\n"));
    serde_json::from_slice(&chunk).unwrap()
}

#[apply(current_thread_test!)]
async fn a_v2_request_gets_no_json_that_could_mean_a_missing_key() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for method in [reqwest::Method::GET, reqwest::Method::PUT] {
        let response = http.client.request(method, format!("{}/v2/keys/a", node.url)).send().await.unwrap();
        assert_eq!(response.status(), 404);
        assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
        assert_eq!(response.text().await.unwrap(), "404 page not found\n");
    }
}

#[apply(current_thread_test!)]
async fn messages_have_the_json_form_of_etcd() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let get = async |path| http.client.get(format!("{}{path}", node.url)).send().await.unwrap();
    assert_eq!(
        get("/version").await.text().await.unwrap(),
        r#"{"etcdserver":"3.6.0","etcdcluster":"3.6.0","storage":"3.6.0"}"#
    );
    assert_eq!(get("/health").await.json::<Value>().await.unwrap(), json!({"health": "true", "reason": ""}));
    assert_eq!(get("/v3/kv/range").await.status(), 405);

    let put = json!({"key": "YQ==", "value": "MQ==", "lease": null, "unknown": {"field": 1}});
    let header = &send(&http, "/v3/kv/put", &[], put).await.json::<Value>().await.unwrap()["header"];
    assert_eq!(header["revision"], "2");
    assert!(header["cluster_id"].is_string() && header["member_id"].is_string() && header["raft_term"].is_string());
    assert_eq!(http.get("/v1/kv/a").await.text().await.unwrap(), "1");
    let txn = json!({
        "compare": [{"target": "MOD", "key": "YQ==", "mod_revision": "2"}, {"target": 1, "key": "Yg==", "createRevision": 0}],
        "success": [{"request_range": {"key": "YQ=="}}],
    });
    let record = json!({"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ=="});
    let range = json!({"header": {"revision": "2"}, "kvs": [record], "count": "1"});
    let expected = json!({"succeeded": true, "responses": [{"response_range": range}]});
    assert_eq!(call(&http, "/v3beta/kv/txn", &[], txn).await, (200, expected));
    http.put("b", "x".repeat(300_000)).await;
    let (_, large) = call(&http, "/v3/kv/range", &[], json!({"key": "Yg=="})).await;
    assert_eq!(large["kvs"][0]["value"], "eHh4".repeat(100_000));
}

#[apply(current_thread_test!)]
async fn base64_may_have_line_breaks() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let txn = json!({"success": [{"request_put": {"key": "YQ==\n", "value": "eHh4\r\neXl5\n"}}]});
    assert_eq!(call(&http, "/v3/kv/txn", &[], txn).await.0, 200);
    assert_eq!(http.get("/v1/kv/a").await.text().await.unwrap(), "xxxyyy");
}

#[apply(current_thread_test!)]
async fn a_bad_request_gets_the_error_of_etcd_and_changes_nothing() {
    let node = support::single_node().await;
    let (http, put) = (Http::new(&node.url), r#"{"key":"YQ=="}"#);
    assert_eq!(call(&http, "/v3/kv/put", &[], put).await, (200, json!({})));
    let large = |bytes: usize| json!({"key": "YQ==", "value": "eHh4".repeat(bytes / 3)}).to_string();
    for (path, body, status, code, text) in [
        ("/v3/kv/put", "", 400, 3, "etcdserver: key is not provided"),
        ("/v3/kv/put", r#"{"key":"YQ==","lease":5}"#, 404, 5, "etcdserver: requested lease not found"),
        ("/v3/kv/put", r#"{"key":"YQ==""#, 400, 3, "unexpected EOF"),
        ("/v3/kv/put", "[]", 400, 3, "quorate: a request must be a JSON object"),
        ("/v3/kv/put", &large(1_600_000), 400, 3, "etcdserver: request is too large"),
        ("/v3/kv/nothing", put, 404, 5, "Not Found"),
    ] {
        assert_eq!(call(&http, path, &[], body).await, (status, error(code, text)), "{body:.100}");
    }
    let misspelled = r#"{"compare":[{"target":"mod","key":"Yg=="}],"success":[{"request_put":{"key":"YQ=="}}]}"#;
    for (path, body) in [("/v3/kv/txn", misspelled), ("/v3/kv/put", r#"{"key":"?"}"#), ("/v3/kv/put", &put.repeat(2))] {
        let (status, answer) = call(&http, path, &[], body).await;
        assert_eq!((status, &answer["code"]), (400, &json!(3)), "{body}: {answer}");
    }
    assert_eq!(call(&http, "/v3/kv/put", &[], large(2_200_000)).await.1["code"], 8);
    for header in [("origin", "http://page.example"), ("host", "rebound.example")] {
        assert_eq!(send(&http, "/v3/kv/put", &[header], put).await.status(), 403, "{header:?}");
    }
    assert_eq!(http.revision().await, 2);
}

#[apply(current_thread_test!)]
async fn a_token_is_accepted_with_and_without_a_scheme() {
    let node = support::single_node().await;
    let (http, token, put) = (Http::new(&node.url), enable_auth(&node.url).await, r#"{"key":"YQ=="}"#);
    assert_eq!(call(&http, "/v3/kv/put", &[], put).await, (400, error(3, "etcdserver: user name is empty")));
    let foreign = call(&http, "/v3/kv/put", &[("authorization", "AbCdEfGhIjKlMnOp.12")], put).await;
    assert_eq!(foreign, (401, error(16, "etcdserver: invalid auth token")));
    let bearer = format!("Bearer {token}");
    for header in [("authorization", &*token), ("authorization", &bearer), ("grpc-metadata-token", &token)] {
        assert_eq!(call(&http, "/v3/kv/put", &[header], put).await.0, 200, "{}", header.0);
    }
    assert_eq!(http.send("GET", "/v1/kv/a", &[("authorization", &token)], "").await.status(), 400);
}

#[apply(current_thread_test!)]
async fn a_stream_has_one_line_for_each_message_and_ends_with_its_requests_or_an_error() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    assert_eq!(
        call(&http, "/v3/lease/grant", &[], r#"{"ID":5,"TTL":"600"}"#).await.1,
        json!({"ID": "5", "TTL": "600"})
    );
    let mut renewed = send(&http, "/v3/lease/keepalive", &[], "{\"ID\":\"5\"}\n{\"ID\":6}\n").await;
    assert_eq!(next_line(&mut renewed).await["result"]["ID"], "5");
    assert_eq!(next_line(&mut renewed).await["result"]["ID"], "6");
    assert_eq!(renewed.chunk().await.unwrap(), None);
    let mut failed = send(&http, "/v3/lease/keepalive", &[], r#"{"ID":"five"}"#).await;
    let error = &next_line(&mut failed).await["error"];
    assert_eq!((&error["grpc_code"], &error["http_code"]), (&json!(3), &json!(400)), "{error}");
    assert_eq!(failed.chunk().await.unwrap(), None);
}

#[apply(current_thread_test!)]
async fn a_quiet_watch_stays_open_until_its_client_leaves() {
    let node = support::single_node_with(|api| api.idle_timeout = Duration::from_secs(1)).await;
    let mut watch = send(&Http::new(&node.url), "/v3/watch", &[], r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert_eq!(next_line(&mut watch).await["result"]["created"], true);
    outlast_idle_timeout(&node.url).await;
    Http::new(&node.url).put("a", "1").await;
    assert_eq!(next_line(&mut watch).await["result"]["events"][0]["kv"]["value"], "MQ==");
    let has_streams = async |count: u8| {
        let metrics = Http::new(&node.url).get("/metrics").await.text().await.unwrap();
        metrics.contains(&format!("\nquorate_grpc_streams {count}\n"))
    };
    assert!(has_streams(1).await);
    drop(watch);
    eventually("the stream ends", async || has_streams(0).await).await;
}

#[apply(concurrent_test!)]
async fn a_node_that_has_not_started_reports_no_status_and_no_members() {
    let dir = tempfile::tempdir().unwrap();
    let config = quorate::server::MemberConfig::new("n1", dir.path(), "127.0.0.1:0", "127.0.0.1:0");
    let server = quorate::server::Server::bind(config).await.unwrap();
    quorate::internals::tls::install();
    let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    for method in ["maintenance/status", "cluster/member/list"] {
        let response =
            http.post(format!("http://{}/v3/{method}", server.client_addr())).body("{}").send().await.unwrap();
        assert_eq!(response.status(), 503, "{method}: {:?}", response.text().await);
    }
    server.stop().await;
}
