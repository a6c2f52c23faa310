//! What leases, locks and idempotency keys allow a user to do, over HTTP.

use serde_json::{Value, json};

use super::{ask, node_with_auth, user};
use crate::http::Http;
use crate::support;

async fn send_once(http: &Http, bearer: &str, name: &str, method: &str, path: &str) -> (u16, Value) {
    let answer = http.send(method, path, &[("authorization", bearer), ("idempotency-key", name)], "").await;
    (answer.status().as_u16(), answer.json().await.unwrap())
}

#[apply(current_thread_test!)]
async fn the_lock_permission_allows_locks_and_elections_and_no_puts() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "lock", "prefix": "orders" }])).await;
    assert_eq!(ask(&http, &ada, "POST", "/v1/leases", json!({ "ttl_seconds": 600, "id": 31 })).await.0, 201);
    for value in [vec![0; 3_000_000], vec![0]] {
        let put = http.send("PUT", "/v1/kv/orders/1f?lease=31", &[("authorization", ada.as_str())], value).await;
        assert_eq!(put.status(), 403);
    }
    for value in ["v".repeat(4_000), "new".to_owned()] {
        let campaign = json!({ "lease": 31, "value": value });
        let (status, leader) = ask(&http, &ada, "POST", "/v1/elections/orders", campaign).await;
        assert_eq!((status, &leader["value"]), (200, &json!(value)));
    }
    assert_eq!(ask(&http, &ada, "POST", "/v1/leases/31/keepalive", Value::Null).await.0, 200);
    assert_eq!(ask(&http, &ada, "DELETE", "/v1/elections/orders?lease=31", Value::Null).await.0, 200);

    assert_eq!(ask(&http, &root, "PUT", "/v1/kv/orders/secret", json!(1)).await.0, 201);
    let (status, problem) = ask(&http, &ada, "POST", "/v1/locks/orders", json!({ "ttl_seconds": 600 })).await;
    assert!(status == 409 && !problem.to_string().contains("secret"), "{problem}");
    let (_, problem) = ask(&http, &root, "POST", "/v1/locks/orders", json!({ "ttl_seconds": 600 })).await;
    assert!(problem.to_string().contains("orders/secret"), "{problem}");
}

#[apply(current_thread_test!)]
async fn the_write_and_lock_permissions_disclose_no_lock_key_of_another_user() {
    let (_node, http, root) = node_with_auth().await;
    assert_eq!(ask(&http, &root, "POST", "/v1/auth/disable", Value::Null).await.0, 200);
    let register = async |bearer: &str, name: &str, lease: u64| {
        assert_eq!(ask(&http, bearer, "POST", "/v1/leases", json!({ "ttl_seconds": 600, "id": lease })).await.0, 201);
        let campaign = json!({ "lease": lease, "value": "secret" });
        assert_eq!(ask(&http, bearer, "POST", &format!("/v1/elections/svc/{name}"), campaign).await.0, 200);
    };
    register("", "old", 1).await;
    let (_, enabled) = ask(&http, "", "POST", "/v1/auth/enable", json!({ "user": "root" })).await;
    let root = format!("Bearer {}", enabled["token"].as_str().unwrap());
    register(&root, "db", 2).await;
    for right in ["write", "lock"] {
        let caller = user(&http, &root, right, json!([{ "right": right, "prefix": "svc/" }])).await;
        for (name, lease) in [("old", 1), ("db", 2)] {
            let key = format!("svc/{name}/{lease}");
            let (get, delete) = (json!({ "get": { "key": key } }), json!({ "delete": { "key": "svc/none/f" } }));
            for (method, path, body) in [
                ("GET", format!("/v1/locks/svc/{name}"), Value::Null),
                ("GET", format!("/v1/elections/svc/{name}"), Value::Null),
                ("GET", format!("/v1/elections/svc/{name}?watch=true"), Value::Null),
                ("GET", "/v1/locks?prefix=svc/".to_owned(), Value::Null),
                ("GET", format!("/v1/kv/{key}"), Value::Null),
                ("POST", "/v1/txn".to_owned(), json!({ "success": [get] })),
                ("POST", "/v1/txn".to_owned(), json!({ "success": [delete, get] })),
            ] {
                let (status, problem) = ask(&http, &caller, method, &path, body).await;
                assert_eq!(status, 403, "{right}: {path}: {problem}");
            }
        }
        assert_eq!(ask(&http, &caller, "POST", "/v1/locks/svc/db", json!({ "lease": 2 })).await.0, 403);
        // The holder from before authentication was enabled keeps its lock, but anybody can use that lease.
        let (status, held) = ask(&http, &caller, "POST", "/v1/locks/svc/old", json!({ "lease": 1 })).await;
        assert!(status == 200 && !held.to_string().contains("secret"), "{held}");
    }
    let reader = user(&http, &root, "reader", json!([{ "right": "read", "prefix": "svc/" }])).await;
    assert_eq!(ask(&http, &reader, "GET", "/v1/elections/svc/old", Value::Null).await.1["value"], "secret");
}

#[apply(current_thread_test!)]
async fn a_user_without_a_role_can_neither_revoke_nor_renew_a_lease_with_keys() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "write", "prefix": "" }])).await;
    let (_, own) = ask(&http, &ada, "PUT", "/v1/kv/own?ttl=600s", json!(1)).await;
    ask(&http, &ada, "PUT", "/v1/kv/shared?ttl=600s", json!(1)).await;
    let (_, shared) = ask(&http, &root, "PUT", "/v1/kv/shared?ttl=600s", json!(2)).await;
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/users/ada", json!({ "roles": [] })).await.0, 200);
    for put in [own, shared] {
        let lease = format!("/v1/leases/{}", put["lease"]);
        assert_eq!(ask(&http, &ada, "DELETE", &lease, Value::Null).await.0, 403);
        assert_eq!(ask(&http, &ada, "POST", &format!("{lease}/keepalive"), Value::Null).await.0, 403);
    }
    assert_eq!(ask(&http, &root, "GET", "/v1/kv/shared", Value::Null).await, (200, json!(2)));
}

#[apply(current_thread_test!)]
async fn a_write_retried_after_authentication_was_disabled_or_enabled_is_applied_once() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "write", "prefix": "ada/" }])).await;
    let bob = user(&http, &root, "bob", json!([])).await;
    let first = send_once(&http, &ada, "one", "PUT", "/v1/kv/ada/a").await;
    assert_eq!(ask(&http, &root, "POST", "/v1/auth/disable", Value::Null).await.0, 200);
    assert_eq!(send_once(&http, &ada, "one", "PUT", "/v1/kv/ada/a").await, first);
    let second = send_once(&http, &ada, "two", "PUT", "/v1/kv/ada/b").await;
    assert_eq!(ask(&http, &root, "POST", "/v1/auth/enable", json!({ "user": "root" })).await.0, 201);
    assert_eq!(send_once(&http, &ada, "two", "PUT", "/v1/kv/ada/b").await, second);
    assert_eq!((first.0, second.0), (201, 201));
    for outcome in ["/v1/outcomes/one", "/v1/outcomes/two"] {
        assert_eq!(ask(&http, &ada, "GET", outcome, Value::Null).await.0, 200);
        assert_eq!(ask(&http, &bob, "GET", outcome, Value::Null).await.0, 404);
    }
}

#[apply(current_thread_test!)]
async fn a_user_cannot_get_the_stored_idempotent_response_of_another_user() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "write", "prefix": "app/" }])).await;
    let bob = user(&http, &root, "bob", json!([{ "right": "lock", "prefix": "app/" }])).await;
    assert_eq!(send_once(&http, &ada, "one", "PUT", "/v1/kv/app/secret").await.0, 201);
    assert_eq!(ask(&http, &ada, "GET", "/v1/outcomes/one", Value::Null).await.0, 200);
    for other in [&bob, &root] {
        assert_eq!(ask(&http, other, "GET", "/v1/outcomes/one%0Aada", Value::Null).await.0, 404);
    }
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn a_retried_revocation_of_a_large_lease_does_not_revoke_a_newer_lease_with_the_same_id() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let grant = async || ask(&http, "", "POST", "/v1/leases", json!({ "ttl_seconds": 600, "id": 77 })).await.0;
    assert_eq!(grant().await, 201);
    // One revision deletes 10,000 keys at most.
    for part in 0..10 {
        let put = |number| json!({ "put": { "key": format!("old/{part}/{number}"), "value": "", "lease": 77 } });
        let puts: Vec<Value> = (0..1_001).map(put).collect();
        assert_eq!(ask(&http, "", "POST", "/v1/txn", json!({ "success": puts })).await.0, 200);
    }
    let first = send_once(&http, "", "revoke", "DELETE", "/v1/leases/77").await;
    assert_eq!((first.0, http.list("count_only").await.count), (200, 0));
    assert_eq!(grant().await, 201);
    assert_eq!(ask(&http, "", "PUT", "/v1/kv/new?lease=77", json!(1)).await.0, 201);
    assert_eq!(send_once(&http, "", "revoke", "DELETE", "/v1/leases/77").await, first);
    assert_eq!(ask(&http, "", "GET", "/v1/kv/new", Value::Null).await, (200, json!(1)));
}

#[apply(current_thread_test!)]
async fn a_waiter_that_loses_its_permission_is_refused_and_leaves_the_queue() {
    let (_node, http, root) = node_with_auth().await;
    let ada = user(&http, &root, "ada", json!([{ "right": "lock", "prefix": "l/" }])).await;
    assert_eq!(ask(&http, &root, "POST", "/v1/locks/l", json!({ "ttl_seconds": 600 })).await.0, 200);
    let claims = async || ask(&http, &root, "GET", "/v1/kv?prefix=l/", Value::Null).await.1["count"].clone();
    let revoke = async {
        while claims().await != 2 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        assert_eq!(ask(&http, &root, "PUT", "/v1/auth/users/ada", json!({ "roles": [] })).await.0, 200);
    };
    let wait = ask(&http, &ada, "POST", "/v1/locks/l", json!({ "ttl_seconds": 600, "wait_seconds": 60 }));
    let ((status, problem), ()) = tokio::join!(wait, revoke);
    assert_eq!((status, claims().await), (403, json!(1)), "{problem}");
}

#[apply(current_thread_test!)]
async fn a_lease_lists_every_key_that_the_caller_may_read_among_many_unreadable_keys() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "write", "prefix": "" }, { "right": "read", "prefix": "a" }]);
    let ada = user(&http, &root, "ada", rights).await;
    assert_eq!(ask(&http, &ada, "POST", "/v1/leases", json!({ "ttl_seconds": 600, "id": 5 })).await.0, 201);
    // One page holds 10,000 keys.
    for prefix in 'a'..='k' {
        let put = |n| json!({ "put": { "key": format!("{prefix}{n}"), "value": "", "lease": 5 } });
        let txn = json!({ "success": (0..1_000).map(put).collect::<Vec<_>>() }).to_string();
        let headers = [("authorization", ada.as_str()), ("quorate-timeout", "60s")];
        assert_eq!(http.send("POST", "/v1/txn", &headers, txn).await.status(), 200);
    }
    let (_, lease) = ask(&http, &ada, "GET", "/v1/leases/5", Value::Null).await;
    assert_eq!((lease["keys"].as_array().unwrap().len(), &lease["more_keys"]), (1_000, &json!(false)));
    assert_eq!(ask(&http, &root, "GET", "/v1/leases/5", Value::Null).await.1["more_keys"], true);
}
