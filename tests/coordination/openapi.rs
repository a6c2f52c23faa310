//! The OpenAPI document against a node's responses. `scripts/openapi-client` tests a client generated from it.

use serde_json::{Value, json};

use super::users::{ask, node_with_auth, user};
use crate::http::{Http, header};
use crate::support;

fn document() -> Value {
    serde_json::from_slice(&quorate::internals::api::openapi_json()).unwrap()
}

/// The path, the method and the description of every operation.
fn operations(document: &Value) -> Vec<(&str, String, &Value)> {
    let mut all = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            all.push((path.as_str(), method.to_uppercase(), operation));
        }
    }
    all
}

fn names(object: &Value) -> Vec<&str> {
    object.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect()
}

fn strings(array: &Value) -> Vec<&str> {
    array.as_array().unwrap().iter().map(|text| text.as_str().unwrap()).collect()
}

#[apply(current_thread_test!)]
async fn the_document_says_which_operations_need_credentials_and_how_they_are_rejected() {
    let (_node, http, root) = node_with_auth().await;
    let nobody = user(&http, &root, "nobody", json!([])).await;
    let document = document();
    let mut denied = 0;
    for (path, method, operation) in operations(&document) {
        let target = path.replace(['{', '}'], "");
        let anonymous = http.send(&method, &target, &[], "").await;
        assert_eq!(anonymous.status() == 401, operation["security"] != json!([]), "{method} {path}");
        let unauthorized = http.send(&method, &target, &[("authorization", nobody.as_str())], "").await;
        denied += usize::from(unauthorized.status() == 403);
        for response in [anonymous, unauthorized] {
            let status = response.status();
            if status == 401 || status == 403 {
                let described = &operation["responses"][status.as_str()];
                assert!(described.is_object(), "{method} {path} {status}");
                let sent = if method == "HEAD" { vec![] } else { vec![header(response.headers(), "content-type")] };
                assert_eq!(names(&described["content"]), sent, "{method} {path} {status}");
            }
        }
    }
    assert!(denied > 40, "{denied}");
    let challenge = header(http.get("/v1/kv/key").await.headers(), "www-authenticate").to_lowercase();
    for (index, name) in ["token", "password"].into_iter().enumerate() {
        assert_eq!(names(&document["security"][index]), [name]);
        let scheme = document["components"]["securitySchemes"][name]["scheme"].as_str().unwrap();
        assert!(challenge.contains(scheme), "{challenge}");
    }
}

#[apply(current_thread_test!)]
async fn responses_for_a_key_have_exactly_the_documented_headers_and_media_type() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let document = document();
    let (any, stale) = (("accept", "*/*"), ("if-match", "\"99\""));
    for (method, sent, status) in [
        ("put", any, "201"),
        ("put", any, "200"),
        ("get", any, "200"),
        ("head", any, "200"),
        ("get", ("if-none-match", "*"), "304"),
        ("get", stale, "412"),
        ("put", stale, "412"),
        ("delete", stale, "412"),
        ("delete", any, "200"),
    ] {
        let response = http.send(&method.to_uppercase(), "/v1/kv/a%2Fb", &[sent], "").await;
        assert_eq!(response.status().as_str(), status, "{method}");
        let described = &document["paths"]["/v1/kv/{key}"][method]["responses"][status];
        let mut received = names(&document["components"]["headers"]);
        received.retain(|name| response.headers().contains_key(*name));
        assert_eq!(names(&described["headers"]), received, "{method} {status}");
        assert_eq!(received.contains(&"ETag"), (method, status) != ("delete", "200"));
        if method != "head" && status != "304" {
            assert_eq!(names(&described["content"]), [header(response.headers(), "content-type")]);
        }
    }
}

#[apply(current_thread_test!)]
async fn parameters_accept_the_values_of_their_enums_and_reject_others() {
    let (_node, http, root) = node_with_auth().await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/k", json!(1)).await.0, 201);
    let headers = [("authorization", root.as_str())];
    let document = document();
    for (method, path, name, target) in [
        ("get", "/v1/kv", "consistency", "/v1/kv?consistency="),
        ("get", "/v1/kv", "order", "/v1/kv?order="),
        ("put", "/v1/kv/{key}", "durability", "/v1/kv/k?durability="),
        ("get", "/v1/kv/{key}", "dataref", "/v1/kv/k?revision=1&dataref="),
        ("get", "/v1/watch", "type", "/v1/watch?type="),
        ("get", "/v1/changes", "view", "/v1/changes?view="),
        ("get", "/v1/undo", "mode", "/v1/undo?key=k&to_revision=1&mode="),
        ("get", "/v1/undo", "live_leases", "/v1/undo?key=k&to_revision=1&live_leases="),
        ("get", "/v1/usage", "by", "/v1/usage?by="),
        ("get", "/v1/syncs", "view", "/v1/syncs?view="),
        ("post", "/v1/syncs/{name}/{order}", "order", "/v1/syncs/absent/"),
    ] {
        let parameters = document["paths"][path][method]["parameters"].as_array().unwrap();
        let parameter = parameters.iter().find(|parameter| parameter["name"] == name).unwrap();
        let schema = document.pointer(parameter["schema"]["$ref"].as_str().unwrap().trim_start_matches('#')).unwrap();
        let method = method.to_uppercase();
        let (status, rejection) = ask(&http, &root, &method, &format!("{target}other"), Value::Null).await;
        assert_eq!(status, 400, "{target}: {rejection}");
        for value in strings(&schema["enum"]) {
            let (extra, expected) = match value {
                "bounded" => ("&max_staleness=1m", 200),
                "revert" | "undelete" => ("&through_revision=2", 200),
                // The node has no backup target and no sync.
                "offsite" => ("", 409),
                _ if method == "POST" => ("", 404),
                _ => ("", 200),
            };
            let response = http.send(&method, &format!("{target}{value}{extra}"), &headers, "").await;
            assert_eq!(response.status().as_u16(), expected, "{target}{value}");
        }
    }
}

#[apply(current_thread_test!)]
async fn comparison_operators_do_what_their_documented_names_say() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    assert_eq!(http.put("k", "v").await.version, 1);
    let document = document();
    let schema = &document["components"]["schemas"]["CompareOperator"];
    let (operators, titles) = (strings(&schema["enum"]), strings(&schema["x-enum-varnames"]));
    assert_eq!((operators.len(), titles.len()), (6, 6));
    for (operand, expected) in [
        (0, ["NOT_EQUAL", "GREATER", "GREATER_OR_EQUAL"]),
        (1, ["EQUAL", "LESS_OR_EQUAL", "GREATER_OR_EQUAL"]),
        (2, ["NOT_EQUAL", "LESS", "LESS_OR_EQUAL"]),
    ] {
        for (op, title) in operators.iter().zip(&titles) {
            let compare = json!({ "key": "k", "target": "version", "op": op, "value": operand });
            let reply = http.txn(json!({ "compare": [compare] })).await;
            assert_eq!(reply.succeeded, expected.contains(title), "1 {title} {operand}");
        }
    }
}
