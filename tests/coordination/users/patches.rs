//! Granting and revoking single permissions and roles, without overwriting concurrent changes.

use futures::future::join_all;
use serde_json::{Value, json};

use super::{ask, node_with_auth};
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::newest_level;
use crate::http::Http;
use crate::support;

const ROLE: &str = "/v1/auth/roles/app";
const USER: &str = "/v1/auth/users/ada";

fn read(prefix: &str) -> Value {
    json!({ "rights": [{ "right": "read", "prefix": prefix }] })
}

#[apply(current_thread_test!)]
async fn concurrent_grants_are_all_kept_and_only_one_concurrent_creation_succeeds() {
    let (node, http, root) = node_with_auth().await;
    newest_level(&node).await;
    let patch = async |path: &str, body: Value| ask(&http, &root, "PATCH", path, body).await.0;
    for path in [ROLE, USER] {
        let mut statuses = join_all((0..3).map(|_| patch(path, json!({ "create": true })))).await;
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 409, 409]);
    }
    join_all((0..8).map(|number| patch(ROLE, json!({ "grant": read(&format!("{number}/")) })))).await;
    assert_eq!(ask(&http, &root, "GET", ROLE, Value::Null).await.1["rights"].as_array().unwrap().len(), 8);
    join_all(["app", "admin"].map(|role| patch(USER, json!({ "grant": [role] })))).await;
    assert_eq!(ask(&http, &root, "GET", USER, Value::Null).await.1["roles"], json!(["admin", "app"]));
}

#[apply(current_thread_test!)]
async fn a_role_with_a_name_from_etcd_is_managed_by_its_percent_encoded_name() {
    let (node, http, root) = node_with_auth().await;
    newest_level(&node).await;
    let add = http.client.post(format!("{}/v3/auth/role/add", http.url)).header("authorization", &root);
    assert_eq!(add.json(&json!({ "name": "team:a b" })).send().await.unwrap().status(), 200);
    let patch = json!({ "grant": read("b/") });
    for (method, body) in [("GET", Value::Null), ("PUT", read("a/")), ("PATCH", patch), ("DELETE", Value::Null)] {
        let (status, role) = ask(&http, &root, method, "/v1/auth/roles/team%3Aa%20b", body).await;
        assert!(status == 200 && role["name"] == "team:a b", "{method}: {role}");
    }
}

#[apply(current_thread_test!)]
async fn a_rejected_patch_changes_nothing() {
    let (node, http, root) = node_with_auth().await;
    newest_level(&node).await;
    let role = ask(&http, &root, "PUT", ROLE, read("a/")).await;
    let user = ask(&http, &root, "PUT", USER, json!({ "roles": ["app"] })).await;
    for (path, body, status, detail) in [
        (ROLE, json!({ "grant": read("b/"), "revoke": read("typo/") }), 409, "the prefix 'typo/'"),
        (ROLE, json!({ "grant": read(&"x".repeat(5_000)), "revoke": read("a/") }), 400, "4096 bytes"),
        (ROLE, read("b/"), 400, "rights"),
        ("/v1/auth/roles/deleted", json!({ "grant": read("b/") }), 404, "deleted"),
        ("/v1/auth/roles/admin", json!({ "grant": read("b/") }), 409, "can't be changed"),
        (USER, json!({ "grant": ["missing"], "revoke": ["app"], "password": "long enough" }), 404, "missing"),
        (USER, json!({ "revoke": ["app", "admin"] }), 409, "does not have the role admin"),
        ("/v1/auth/users/deleted", json!({ "grant": ["app"] }), 404, "deleted"),
        ("/v1/auth/users/root", json!({ "revoke": ["admin"] }), 409, "no administrator"),
    ] {
        let (found, problem) = ask(&http, &root, "PATCH", path, body).await;
        assert!(found == status && problem["detail"].as_str().unwrap().contains(detail), "{path}: {problem}");
    }
    assert_eq!(ask(&http, &root, "GET", ROLE, Value::Null).await, role);
    assert_eq!(ask(&http, &root, "GET", USER, Value::Null).await, user);
}

#[apply(current_thread_test!)]
async fn the_commands_grant_and_revoke() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let run = |line: &str| cli_output(&http, line).trim().to_owned();
    run("auth role set app read:a/ write:a/");
    assert_eq!(run("auth role grant app --key lock:k"), "app allows: read:a/ write:a/ --key lock:k");
    // This range equals the prefix.
    assert_eq!(run("auth role revoke app --range write:a/ a0"), "app allows: read:a/ --key lock:k");
    run("auth user set ada --role app");
    assert_eq!(run("auth user grant ada admin"), "ada has the roles: admin, app");
    assert_eq!(run("auth user revoke ada app"), "ada has the roles: admin");
}
