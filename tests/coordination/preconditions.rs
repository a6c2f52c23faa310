//! Every route evaluates a conditional header, or rejects the request.

use serde_json::Value;

use crate::http::{Http, problem_of};
use crate::support;

const DATE: &str = "Sat, 01 Jan 2000 00:00:00 GMT";

/// The method and a path of every operation in the OpenAPI document, and of the other HTTP front ends.
async fn operations(http: &Http) -> Vec<(String, String)> {
    let others = [("POST", "/v3/kv/put"), ("GET", "/health"), ("GET", "/console/")];
    let mut operations = Vec::from(others.map(|(method, path)| (method.to_owned(), path.to_owned())));
    let document: Value = http.get("/openapi.json").await.json().await.unwrap();
    for (template, methods) in document["paths"].as_object().unwrap() {
        let path = template.replace(['{', '}'], "");
        operations.extend(methods.as_object().unwrap().keys().map(|method| (method.to_uppercase(), path.clone())));
    }
    assert!(operations.contains(&("PUT".to_owned(), "/v1/auth/roles/name".to_owned())));
    operations
}

#[apply(current_thread_test!)]
async fn no_route_ignores_a_precondition_that_does_not_hold() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let revision = http.put("key", "kept").await.mod_revision;
    for (method, path) in operations(&http).await {
        let is_read = method == "GET" || method == "HEAD";
        let mut conditions =
            vec![("if-match", "\"99\""), ("if-none-match", "*"), ("if-unmodified-since", DATE), ("if", "([\"99\"])")];
        if !is_read {
            conditions.extend([("if-modified-since", DATE), ("if-range", "\"99\"")]);
        }
        for (name, value) in conditions {
            let request = format!("{method} {path} with {name}");
            let response = http.send(&method, &path, &[(name, value)], "").await;
            let status = match (path.as_str(), name) {
                ("/v1/kv/key", "if-none-match") if is_read => 304,
                ("/v1/kv/key", "if-match" | "if-none-match") => 412,
                _ => 400,
            };
            assert_eq!(response.status(), status, "{request}");
            if status == 400 && method != "HEAD" {
                let detail = problem_of(response, 400, "bad_request", &request).await.detail;
                assert!(detail.contains(&format!("the header {name} ")), "{request}: {detail}");
            }
        }
    }
    assert_eq!(http.revision().await, revision);
}

#[apply(current_thread_test!)]
async fn a_cache_that_revalidates_gets_the_full_response() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("key", "value").await;
    for path in ["/v1/kv/key", "/v1/kv/key?dataref=data", "/v1/kv", "/v1/status"] {
        for header in [("if-none-match", "\"99\""), ("if-modified-since", DATE), ("if-range", DATE), ("if-match", "*")]
        {
            assert_eq!(http.send("GET", path, &[header], "").await.status(), 200, "{path} with {header:?}");
        }
    }
}

#[apply(current_thread_test!)]
async fn a_dataref_is_conditional_and_if_match_overrides_a_date() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let tag = format!("\"{}\"", http.put("key", "value").await.mod_revision);
    for (header, status) in [
        (("if-match", "\"99\""), 412),
        (("if-match", &tag), 200),
        (("if-none-match", "*"), 304),
        (("if-none-match", &tag), 200),
    ] {
        assert_eq!(http.send("GET", "/v1/kv/key?dataref=data", &[header], "").await.status(), status, "{header:?}");
    }
    let both = [("if-match", tag.as_str()), ("if-unmodified-since", DATE)];
    assert_eq!(http.send("PUT", "/v1/kv/key", &both, "new").await.status(), 200);
}
