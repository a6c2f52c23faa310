//! Finding past changes and undoing them, over HTTP and with the command line.

use std::path::Path;

use serde_json::{Value, json};

use crate::coordination::browse::{column, get};
use crate::coordination::mirrors::{cli_output, run_cli};
use crate::coordination::syncs::{add, caught_up, newest_level, pairs, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::fake::{self, Reaction, Server};
use crate::http::{Http, refused};
use crate::support;

pub(crate) async fn start() -> (support::TestNode, Http) {
    let node = support::single_node().await;
    newest_level(&node).await;
    let http = Http::new(&node.url);
    (node, http)
}

pub(crate) async fn send(http: &Http, method: &str, path: &str, body: &str) -> Value {
    let response = http.send(method, path, &[], body.to_owned()).await;
    let (status, reply) = (response.status(), response.json::<Value>().await.unwrap());
    assert!(status.is_success(), "{method} {path}: {reply}");
    reply
}

pub(crate) async fn delete(http: &Http, prefix: &str) -> u64 {
    send(http, "DELETE", &format!("/v1/kv?prefix={prefix}"), "").await["revision"].as_u64().unwrap()
}

pub(crate) async fn fill(http: &Http, prefix: &str, keys: usize, lease: u64) {
    let put = |number| json!({ "put": { "key": format!("{prefix}{number:04}"), "value": "v", "lease": lease } });
    for some in (0..keys).map(put).collect::<Vec<_>>().chunks(1_000) {
        http.txn(json!({ "success": some })).await;
    }
}

pub(crate) fn cli_json(http: &Http, line: &str) -> Value {
    let output = cli_output(http, &format!("{line} --output json"));
    // Notes follow the JSON.
    serde_json::Deserializer::from_str(&output).into_iter().next().unwrap().unwrap()
}

pub(crate) fn cli_failure(http: &Http, line: &str, code: i32, texts: &[&str]) {
    let (exit, output) = run_cli(http, Path::new("."), line);
    assert!(exit == Some(code) && texts.iter().all(|text| output.contains(text)), "{line}: {exit:?} {output}");
}

#[apply(current_thread_test!)]
async fn changes_are_counted_and_a_delete_in_parts_is_one_mass_delete() {
    let (_node, http) = start().await;
    fill(&http, "app/a/", 1_100, 0).await;
    let (first, last) = (delete(&http, "app/a/0").await, delete(&http, "app/a/").await);
    http.put("app/%FF", "v").await;
    http.put("other", "v").await;
    let summary = cli_json(&http, "changes app/ --since 1h --limit 2");
    let sum = |name: &str| summary["periods"].as_array().unwrap().iter().map(|one| one[name].as_u64().unwrap()).sum();
    assert_eq!((sum("puts"), sum("deletes")), (1_101_u64, 1_100_u64));
    let mass = ["first_revision", "revision", "deletes", "prefix"].map(|name| column(&summary["mass_deletes"], name));
    assert_eq!(json!(mass), json!([[first], [last], [1_100], ["app/a/"]]));
    assert_eq!(column(&summary["revisions"], "key_base64"), json!(["YXBwL/8=", null]));
    let deleted: Value = (0..1_100).rev().map(|number| format!("app/a/{number:04}")).collect();
    assert_eq!(column(&cli_json(&http, "changes app/ --deleted"), "key"), deleted);
    assert_eq!(cli_json(&http, "changes app/ --deleted --until 1h"), json!([]));

    send(&http, "POST", "/v1/compact", &json!({ "revision": first }).to_string()).await;
    let page = get(&http, "/v1/changes?prefix=app/").await;
    assert_eq!((column(&page["events"], "deletes"), &page["truncated"]), (json!([0, 100]), &json!(true)));
}

#[apply(current_thread_test!)]
async fn callers_see_only_readable_changes_and_only_administrators_see_the_writer() {
    let (_node, http, root) = node_with_auth().await;
    let call = async |who: &str, method: &str, path: &str| ask(&http, who, method, path, Value::Null).await;
    let rights = json!([{ "right": "read", "prefix": "audited/a/" }, { "right": "write", "prefix": "audited/b/" }]);
    let ada = user(&http, &root, "ada", rights).await;
    let puts = ["audited/a/1", "audited/b/1"].map(|key| json!({ "put": { "key": key, "value": "" } }));
    ask(&http, &root, "POST", "/v1/txn", json!({ "success": puts })).await;
    // The second delete changes nothing, but its response has the same revision.
    for who in [&ada, &root] {
        assert_eq!(call(who, "DELETE", "/v1/kv?prefix=audited/b/").await.1["revision"], 2);
    }
    call(&root, "PUT", "/v1/kv/audited/b/2").await;

    let events = &call(&ada, "GET", "/v1/changes").await.1["events"];
    assert_eq!((column(events, "puts"), column(events, "prefix")), (json!([1]), json!(["audited/a/"])));
    assert_eq!(call(&ada, "GET", "/v1/changes?view=deleted").await.1["events"], json!([]));
    assert_eq!(column(&call(&ada, "GET", "/v1/changes?view=summary").await.1["periods"], "deletes"), json!([0]));
    for (method, path) in [
        ("GET", "/v1/changes?prefix=audited/b/"),
        ("GET", "/v1/audit/writers?revisions=1"),
        ("GET", "/v1/undo?prefix=audited/&to_revision=1"),
        ("POST", "/v1/undo?prefix=audited/a/&to_revision=0&preview_revision=2"),
        ("POST", "/v1/undo?prefix=audited/b/&to_revision=1&preview_revision=2"),
    ] {
        assert_eq!(call(&ada, method, path).await.0, 403, "{method} {path}");
    }
    let find = async || {
        let page = call(&root, "GET", "/v1/audit/writers?revisions=1,2,3").await.1;
        (page["writers"][0]["revision"] == 3).then(|| column(&page["writers"], "user"))
    };
    assert_eq!(until("the writes are recorded", find).await, json!(["root", "ada", "root"]));
}

#[apply(current_thread_test!)]
async fn an_undo_writes_no_key_that_changed_after_its_preview() {
    let (_node, http) = start().await;
    fill(&http, "p/", 6, 0).await;
    for key in ["p/0000", "p/0001"] {
        delete(&http, key).await;
    }
    for key in ["p/0002", "p/0003", "p/0004", "p/extra"] {
        http.put(key, "bad").await;
    }
    http.put("p/0005", "v").await;
    let preview = cli_json(&http, "undo --prefix p/ --before 2 --dry-run");
    assert_eq!(
        column(&preview["items"], "action"),
        json!(["create", "create", "change", "change", "change", "delete"])
    );

    for key in ["p/0001", "p/0003", "p/later"] {
        http.put(key, "new").await;
    }
    delete(&http, "p/0001").await;
    let before = delete(&http, "p/0004").await;
    let line = format!("undo --prefix p/ --before 2 --yes --preview-revision {}", preview["preview_revision"]);
    for _ in 0..2 {
        cli_failure(&http, &line, 1, &["not put back: p/0001, p/0003, p/0004;"]);
        assert_eq!(http.revision().await, before + 1);
    }
    let expected = json!([["0000", "v"], ["0002", "v"], ["0003", "new"], ["0005", "v"], ["later", "new"]]);
    assert_eq!(json!(pairs(&http, "p/").await), expected);
}

#[apply(current_thread_test!)]
async fn an_undo_keeps_live_leases_replaces_ended_ones_and_leaves_locks_alone() {
    let (_node, http) = start().await;
    for (lease, prefix, keys) in [(1, "p/live/", 1), (2, "p/ended/", 1_030)] {
        send(&http, "POST", "/v1/leases", &json!({ "id": lease, "ttl_seconds": 600 }).to_string()).await;
        fill(&http, prefix, keys, lease).await;
    }
    send(&http, "POST", "/v1/locks/p/lock", r#"{"ttl_seconds":600}"#).await;
    let line = format!("undo --prefix p/ --before {} --reattach --yes", delete(&http, "p/").await);
    send(&http, "DELETE", "/v1/leases/2", "").await;
    let holder = send(&http, "POST", "/v1/locks/p/lock", r#"{"ttl_seconds":600}"#).await["lease"].clone();

    let done = cli_json(&http, &line);
    assert_eq!(json!([done["create"], done["lease_ended"], done["lock_claim"]]), json!([1, 1_030, 2]));
    assert_eq!(column(&get(&http, "/v1/kv?prefix=p/").await["items"], "lease"), json!([1, holder]));
    assert_eq!(cli_json(&http, &format!("{line} --lease-ttl 5m"))["create"], 1_030);
    let leases = column(&get(&http, "/v1/kv?prefix=p/ended/&limit=2000").await["items"], "lease");
    assert_eq!(leases, json!(vec![&leases[0]; 1_030]));
    assert_eq!(get(&http, &format!("/v1/leases/{}", leases[0])).await["ttl_seconds"], 300);
}

#[apply(current_thread_test!)]
async fn an_undo_of_large_binary_data_resumes_after_a_quota_and_stops_at_compaction() {
    let (_node, http) = start().await;
    let quota = async |mib: u64| {
        send(&http, "PUT", "/v1/quotas/p/", &json!({ "limit_bytes": mib << 20 }).to_string()).await;
    };
    let value = vec![0xFE_u8; 4 << 20];
    quota(9).await;
    for key in ["p/%FF%00", "p/%FF%FF"] {
        http.put(key, value.clone()).await;
    }
    delete(&http, "p/").await;
    quota(5).await;
    let pinned = "--to-revision 2 --preview-revision 3";
    let texts = ["quota", "this batch was not written", "1 of 2 keys are confirmed", pinned];
    cli_failure(&http, "undo --prefix p/ --before 3 --yes", 1, &texts);
    quota(9).await;
    let done = cli_json(&http, &format!("undo --prefix p/ {pinned} --yes"));
    assert_eq!(json!([done["create"], done["already_restored"]]), json!([1, 1]));
    assert!(http.get("/v1/kv/p/%FF%FF").await.bytes().await.unwrap() == value);

    let path = format!("/v1/undo?prefix=p/&to_revision=2&preview_revision={}", delete(&http, "p/").await);
    let next = format!("{path}&cursor={}", send(&http, "POST", &path, "").await["next_cursor"].as_str().unwrap());
    send(&http, "POST", "/v1/compact", r#"{"revision":3}"#).await;
    http.refused(&refused("POST", &next, 410, "revision_compacted")).await;
    cli_failure(&http, "undo --prefix p/ --before 3 --yes", 1, &["restore --from ARCHIVE --to-revision 2 --prefix"]);
}

#[apply(current_thread_test!)]
async fn an_undo_skips_mirrored_keys() {
    let ((_node, http), (_source, source)) = (start().await, start().await);
    source.put("m/a", "v").await;
    add(&http, "/v1/syncs/m", &[&source.url], "m/", "p/m/").await;
    caught_up(&http, &source).await;
    http.put("p/own", "v").await;
    assert_eq!(cli_json(&http, "undo --prefix p/ --to-revision 0 --yes")["mirrored"], 1);
    assert_eq!(json!(pairs(&http, "p/").await), json!([["m/a", "v"]]));
}

#[apply(current_thread_test!)]
async fn malformed_requests_for_changes_and_undo_change_nothing() {
    let (_node, http) = start().await;
    http.put("k", "v").await;
    for (method, path) in [
        ("GET", "/v1/changes?view=all"),
        ("GET", "/v1/changes?since_unix_ms=2&until_unix_ms=1"),
        ("GET", "/v1/changes?cursor=x"),
        ("GET", "/v1/audit/writers?revisions=1,x"),
        ("POST", "/v1/undo?to_revision=0&preview_revision=1"),
        ("POST", "/v1/undo?key=k&to_revision=0"),
        ("POST", "/v1/undo?key=k&to_revision=1&preview_revision=0"),
        ("POST", "/v1/undo?key=k&to_revision=0&preview_revision=9"),
    ] {
        http.refused(&refused(method, path, 400, "bad_request")).await;
    }
    cli_failure(&http, "undo k --before 1", 2, &["--yes"]);
    cli_failure(&http, "undo k --to-time 2001-01-01T00:00:00Z --yes", 1, &["does not reach back", "later changes"]);
    assert_eq!(cli_json(&http, "undo k --to-time 0s --yes")["to_revision"], 1);
    assert!(cli_output(&http, "undo p/ --before 1 --yes").contains("give --prefix"));
    assert!(cli_output(&http, "undo --prefix k* --before 1 --yes").contains("leave out the '*'"));
    assert_eq!(http.revision().await, 1);
}

#[apply(current_thread_test!)]
async fn a_batch_with_an_unknown_outcome_is_repeated_and_never_reported_as_rejected() {
    let page = json!({ "to_revision": 1, "approximate": false, "preview_revision": 2, "revision": 2, "atomic": true,
        "counts": { "create": 1 }, "items": [], "next_cursor": null });
    let (page, line) = (|| fake::json(200, &page.to_string()), "undo k --before 2 --yes");
    let node = Server::script([page(), Reaction::HangUp, page()]);
    assert_eq!(cli_json(&Http::new(&node.url), line)["create"], 1);
    let node =
        Server::script([page(), Reaction::HangUp, fake::problem(410, "revision_compacted", false, "not_applied")]);
    cli_failure(&Http::new(&node.url), line, 3, &["not known", "--preview-revision 2"]);
}

/// The only page of an undo of one key.
fn undo_page(action: &str, is_approximate: bool) -> Reaction {
    let page = json!({ "to_revision": 1, "approximate": is_approximate, "preview_revision": 2, "revision": 2,
        "atomic": true, "counts": { action: 1 }, "items": [{ "action": action, "key": "k" }], "next_cursor": null });
    fake::json(200, &page.to_string())
}

#[apply(current_thread_test!)]
async fn an_undo_to_an_approximate_time_is_not_written_unseen() {
    let node = Server::script([undo_page("delete", true)]);
    let texts = ["nothing was changed", "--to-revision 1 --preview-revision 2"];
    cli_failure(&Http::new(&node.url), "undo k --to-time 10m --yes", 1, &texts);
}

#[apply(current_thread_test!)]
async fn an_undo_reports_a_lease_that_ended_after_its_preview() {
    let node = Server::script([undo_page("create", false), undo_page("lease_ended", false)]);
    cli_failure(&Http::new(&node.url), "undo k --before 2 --yes", 1, &["not put back", "--lease-ttl"]);
}

#[apply(current_thread_test!)]
async fn a_confirmed_dry_run_fails_if_a_lease_has_ended_since() {
    let (_node, http) = start().await;
    send(&http, "POST", "/v1/leases", r#"{"id":1,"ttl_seconds":600}"#).await;
    fill(&http, "p/", 1, 1).await;
    delete(&http, "p/").await;
    assert_eq!(cli_json(&http, "undo --prefix p/ --to-revision 1 --reattach --dry-run")["create"], 1);
    send(&http, "DELETE", "/v1/leases/1", "").await;
    cli_failure(
        &http,
        "undo --prefix p/ --to-revision 1 --preview-revision 2 --reattach --yes",
        1,
        &["not put back", "p/0000"],
    );
}

#[apply(current_thread_test!)]
async fn the_parts_of_a_large_lease_are_one_mass_delete() {
    let (_node, http) = start().await;
    send(&http, "POST", "/v1/leases", r#"{"id":1,"ttl_seconds":600}"#).await;
    fill(&http, "p/", 10_100, 1).await;
    send(&http, "DELETE", "/v1/leases/1", "").await;
    assert_eq!(column(&get(&http, "/v1/changes?view=summary").await["events"], "deletes"), json!([10_100]));
}

#[apply(current_thread_test!)]
async fn an_undo_attaches_no_key_to_a_replacement_lease_of_another_user() {
    let (_node, http, root) = node_with_auth().await;
    let call = async |method: &str, path: &str| ask(&http, &root, method, path, Value::Null).await.1;
    let ada = user(&http, &root, "ada", json!([{ "right": "write", "prefix": "ada/" }])).await;
    ask(&http, &root, "POST", "/v1/leases", json!({ "id": 1, "ttl_seconds": 600 })).await;
    let puts = ["p/a", "p/b"].map(|key| json!({ "put": { "key": key, "value": "", "lease": 1 } }));
    ask(&http, &root, "POST", "/v1/txn", json!({ "success": puts })).await;
    call("DELETE", "/v1/leases/1").await;
    let undo = "/v1/undo?to_revision=1&preview_revision=2&lease_ttl=1h";
    call("POST", &format!("{undo}&key=p/a")).await;
    let id = call("GET", "/v1/kv?prefix=p/").await["items"][0]["lease"].as_u64().unwrap();
    call("DELETE", &format!("/v1/leases/{id}")).await;
    ask(&http, &ada, "POST", "/v1/leases", json!({ "id": id, "ttl_seconds": 600 })).await;
    assert_eq!(call("POST", &format!("{undo}&key=p/b")).await["counts"], json!({ "conflict": 1 }));
}

#[apply(current_thread_test!)]
async fn an_undo_leaves_a_key_on_the_lease_that_another_user_renews() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "read", "prefix": "p/" }, { "right": "write", "prefix": "p/" }]);
    let (owner, operator) =
        (user(&http, &root, "owner", rights.clone()).await, user(&http, &root, "operator", rights).await);
    ask(&http, &owner, "POST", "/v1/leases", json!({ "id": 1, "ttl_seconds": 600 })).await;
    let put = |key, value| json!({ "put": { "key": key, "value": value, "lease": 1 } });
    for writes in
        [[put("p/a", "right"), put("p/b", "right")], [put("p/a", "wrong"), json!({ "delete": { "key": "p/b" } })]]
    {
        assert_eq!(ask(&http, &owner, "POST", "/v1/txn", json!({ "success": writes })).await.0, 200);
    }
    let undo = "/v1/undo?prefix=p/&to_revision=1&preview_revision=2&live_leases=write";
    let (_, done) = ask(&http, &operator, "POST", undo, Value::Null).await;
    assert_eq!(done["counts"], json!({ "change": 1, "create": 1 }), "{done}");
    let items = ask(&http, &root, "GET", "/v1/kv?prefix=p/", Value::Null).await.1["items"].take();
    assert_eq!(column(&items, "value"), json!(["right", "right"]));
    assert_eq!(items[0]["lease"], 1);
    assert!(items[1]["lease"].as_u64() > Some(1), "a deleted key gets a lease of the caller: {items}");
}
