//! Undoing one change or only deletes, live leases, and all or nothing: from the history and from an archive.

use serde_json::{Value, json};

use crate::coordination::browse::{column, get};
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::{pairs, until};
use crate::coordination::undo::{cli_failure, cli_json, delete, fill, send, start};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::{Http, refused};

/// Writes pairs such as `a=1 b=2` under `p/` in one revision. A name without a value is deleted.
async fn write(http: &Http, changes: &str) {
    let operation = |change: &str| match change.split_once('=') {
        Some((name, value)) => json!({ "put": { "key": format!("p/{name}"), "value": value } }),
        None => json!({ "delete": { "key": format!("p/{change}") } }),
    };
    http.txn(json!({ "success": changes.split(' ').map(operation).collect::<Value>() })).await;
}

async fn contents(http: &Http) -> String {
    pairs(http, "p/").await.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// Archives the node, and returns the folder and the command that restores `p/` from it.
async fn archive(http: &Http) -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    send(http, "POST", "/v1/backups", &json!({ "name": "main", "url": url }).to_string()).await;
    await_archived(http).await;
    (folder, format!("restore --yes --from {url} --prefix p/ --into {}", http.url))
}

async fn await_archived(http: &Http) {
    let revision = http.revision().await;
    let is_archived = async || {
        let status = get(http, "/v1/backups/main").await;
        (status["full"].is_object() && status["archived_revision"].as_u64() >= Some(revision)).then_some(())
    };
    until("the writes are archived", is_archived).await;
}

#[apply(current_thread_test!)]
async fn only_deleted_keys_come_back() {
    let (_node, http) = start().await;
    for changes in ["a=1 b=1 c=1 late=1 sum=1", "a", "b=2 sum=2 temp=1", "b c", "c=3 new=1 late temp"] {
        write(&http, changes).await;
    }
    let done = cli_json(&http, "undo --prefix p/ --change 2..4 --only-deleted --yes");
    assert_eq!(json!([done["create"], done["recreated"]]), json!([2, 1]));
    assert_eq!(contents(&http).await, "a=1 b=2 c=3 new=1 sum=2");
    cli_output(&http, "undo --prefix p/ --to-revision 1 --only-deleted --yes");
    assert_eq!(contents(&http).await, "a=1 b=2 c=3 late=1 new=1 sum=2");
}

#[apply(current_thread_test!)]
async fn a_deleted_key_gets_the_value_of_its_last_delete_in_the_range() {
    for uses_archive in [false, true] {
        let (_node, http) = start().await;
        write(&http, "again=1 back=1 changed=1 late=1 twice=1").await;
        let (_folder, restore) = archive(&http).await;
        for changes in
            ["changed=2 new=2 twice", "twice=3 again back", "changed new twice", "again=5 back=5", "again late"]
        {
            write(&http, changes).await;
        }
        await_archived(&http).await;
        let command = if uses_archive { &restore } else { "undo --prefix p/ --yes" };
        assert_eq!(cli_json(&http, &format!("{command} --change 2..4 --only-deleted"))["create"], 4);
        assert_eq!(contents(&http).await, "again=1 back=5 changed=2 new=2 twice=3");
    }
}

#[apply(current_thread_test!)]
async fn deletes_around_a_compaction_are_restored_in_two_ranges() {
    let (_node, http) = start().await;
    write(&http, "a=1 b=1").await;
    let (_folder, restore) = archive(&http).await;
    for changes in ["a=2", "a", "b=4"] {
        write(&http, changes).await;
    }
    send(&http, "POST", "/v1/compact", r#"{"revision":3}"#).await;
    write(&http, "b").await;
    await_archived(&http).await;
    let line = |range: &str| format!("{restore} --only-deleted --change {range}");
    cli_failure(&http, &line("2..5"), 1, &["--change 4..5 first, and then --change 2..3"]);
    for range in ["4..5", "2..3"] {
        cli_output(&http, &line(range));
    }
    assert_eq!(contents(&http).await, "a=2 b=4");
}

#[apply(current_thread_test!)]
async fn a_key_whose_lease_began_within_the_range_never_comes_back_without_one() {
    let (_node, http) = start().await;
    write(&http, "a=1").await;
    let (_folder, restore) = archive(&http).await;
    write(&http, "a=2").await;
    for (id, key) in [(1, "p/live"), (2, "p/revoked")] {
        send(&http, "POST", "/v1/leases", &json!({ "id": id, "ttl_seconds": 600 }).to_string()).await;
        http.txn(json!({ "success": [{ "put": { "key": key, "value": "v", "lease": id } }] })).await;
    }
    assert!(http.send("DELETE", "/v1/leases/2", &[], String::new()).await.status().is_success());
    let last = delete(&http, "p/live").await;
    await_archived(&http).await;
    let done = cli_json(&http, &format!("{restore} --change 2..{last} --only-deleted --new-leases"));
    assert_eq!(json!([done["create"], done["lease_ended"]]), json!([1, 1]));
    assert!(get(&http, "/v1/kv?prefix=p/live").await["items"][0]["lease"].as_u64() > Some(0));
}

#[apply(current_thread_test!)]
async fn one_change_is_reverted_whole_unless_a_part_is_allowed() {
    for uses_archive in [false, true] {
        let (_node, http) = start().await;
        write(&http, "a=1 b=1 x=1 y=1").await;
        let (_folder, restore) = archive(&http).await;
        for changes in ["a=2 b c=2", "x=3 y=3", "y=4 z=4"] {
            write(&http, changes).await;
        }
        await_archived(&http).await;
        let command = if uses_archive { &restore } else { "undo --prefix p/ --yes" };
        for _ in 0..2 {
            assert!(!cli_output(&http, &format!("{command} --change 2")).contains("also changed"));
            assert_eq!(contents(&http).await, "a=1 b=1 x=3 y=4 z=4");
        }
        cli_failure(&http, &format!("{command} --change 3"), 1, &["p/y; nothing was changed", "--partial"]);
        assert_eq!(http.revision().await, 5);
        cli_failure(&http, &format!("{command} --change 3 --partial"), 1, &["changed again", "p/y"]);
        assert_eq!(contents(&http).await, "a=1 b=1 x=1 y=4 z=4");
    }
}

#[apply(current_thread_test!)]
async fn a_rewind_deletes_a_leaders_key_only_on_request_and_never_frees_a_lock() {
    for uses_archive in [false, true] {
        let (_node, http) = start().await;
        write(&http, "a=1").await;
        let (_folder, restore) = archive(&http).await;
        send(&http, "PUT", "/v1/kv/p/leader?ttl=1h", "n1").await;
        write(&http, "a=2 b=2").await;
        let token = send(&http, "POST", "/v1/locks/p/~lock", r#"{"ttl_seconds":600}"#).await["fencing_token"].take();
        await_archived(&http).await;
        let command = if uses_archive { &restore } else { "undo --prefix p/ --yes" };
        let rewind = format!("{command} --to-revision 1{}", if uses_archive { " --replace" } else { "" });
        assert_eq!(cli_json(&http, &format!("{command} --change 2"))["live_lease"], 1);
        let values = async || column(&get(&http, "/v1/kv?prefix=p/").await["items"], "value");
        for option in ["", " --skip-leased"] {
            assert_eq!(cli_json(&http, &format!("{rewind}{option}"))["live_lease"], 1);
            assert_eq!(values().await, json!(["1", "n1", ""]));
        }
        let preview = "/v1/undo?prefix=p/&to_revision=1";
        assert_eq!(get(&http, preview).await["counts"], json!({ "live_lease": 1, "lock_claim": 1 }));
        assert!(get(&http, &format!("{preview}&live_leases=write")).await["warning"].is_string());
        assert!(cli_output(&http, &format!("{rewind} --include-leased")).contains("to skip them: p/leader"));
        assert_eq!(values().await, json!(["1", ""]));
        assert_eq!(get(&http, "/v1/locks/p/~lock").await["fencing_token"], token);
    }
}

#[apply(current_thread_test!)]
async fn an_empty_prefix_overwrites_the_whole_store_only_on_request() {
    let (_node, http) = start().await;
    write(&http, "a=1").await;
    let (_folder, restore) = archive(&http).await;
    let restore = restore.replace("--prefix p/", "--prefix=") + " --replace";
    for command in [&restore, "undo --prefix= --yes"] {
        write(&http, "b=2").await;
        cli_failure(&http, &format!("{command} --to-revision 1"), 2, &["matches every key", "--all-keys"]);
        assert_eq!(contents(&http).await, "a=1 b=2");
        cli_output(&http, &format!("{command} --to-revision 1 --all-keys"));
        assert_eq!(contents(&http).await, "a=1");
    }
    let (_source, source) = start().await;
    let mirror = format!("sync add all --from {} --data= --overwrite", source.url);
    cli_failure(&http, &mirror, 2, &["replace all 1 keys", "--all-keys"]);
    for line in ["quota set  1GiB", "quota delete "] {
        cli_failure(&http, line, 2, &["the prefix is empty"]);
    }
    source.put("other", "1").await;
    cli_output(&http, &format!("{mirror} --all-keys"));
    // The whole store is mirrored already.
    cli_output(&http, &mirror);
}

#[apply(current_thread_test!)]
async fn a_revert_does_not_split_a_transaction_unnoticed() {
    let (_node, http) = start().await;
    send(&http, "POST", "/v1/leases", r#"{"id":1,"ttl_seconds":600}"#).await;
    write(&http, "a=100 b=200").await;
    let (_folder, restore) = archive(&http).await;
    let put = |key, value, lease| json!({ "put": { "key": key, "value": value, "lease": lease } });
    http.txn(json!({ "success": [put("p/a", "50", 0), put("p/b", "250", 1)] })).await;
    await_archived(&http).await;
    for command in [&restore, "undo --prefix p/ --yes"] {
        cli_failure(&http, &format!("{command} --change 2"), 1, &["p/b; nothing was changed", "--partial"]);
    }
    let whole = cli_output(&http, "undo --prefix p/ --change 2 --dry-run");
    assert!(whole.contains("would be rejected") && !whole.contains("also changed"), "{whole}");
    let half = cli_output(&http, "undo --prefix p/a --change 2 --partial --dry-run");
    assert!(half.contains("also changed other keys") && half.contains("--preview-revision 2 --partial"), "{half}");
    assert_eq!(contents(&http).await, "a=50 b=250");
    let half = cli_output(&http, &format!("{} --change 2", restore.replace("--prefix p/", "--prefix p/a")));
    assert!(half.contains("also changed other keys"), "{half}");
}

#[apply(current_thread_test!)]
async fn an_archive_brings_back_a_resigned_leader_only_on_request() {
    let (_node, http) = start().await;
    send(&http, "PUT", "/v1/kv/p/leader?ttl=1h", "n1").await;
    let (_folder, restore) = archive(&http).await;
    delete(&http, "p/").await;
    let line = format!("{restore} --to-revision 1 --only-deleted");
    assert_eq!(cli_json(&http, &line)["detached"], 1);
    assert_eq!(cli_json(&http, &format!("{line} --new-leases"))["create"], 1);
}

#[apply(current_thread_test!)]
async fn a_deleted_key_returns_to_its_live_lease_only_on_request() {
    let (_node, http) = start().await;
    send(&http, "POST", "/v1/leases", r#"{"id":1,"ttl_seconds":600}"#).await;
    fill(&http, "p/", 1, 1).await;
    let line = format!("undo --prefix p/ --change {} --only-deleted --yes", delete(&http, "p/").await);
    assert_eq!(cli_json(&http, &line)["detached"], 1);
    assert_eq!(cli_json(&http, &format!("{line} --reattach"))["create"], 1);
    assert_eq!(column(&get(&http, "/v1/kv?prefix=p/").await["items"], "lease"), json!([1]));
}

#[apply(current_thread_test!)]
async fn all_or_nothing_keeps_a_sum_and_a_partial_undo_is_not_atomic() {
    // The second transfer happens to give `b` its old balance.
    for transfer in ["b=140 c=110", "b=100 c=150"] {
        let (_node, http) = start().await;
        for changes in ["a=100 b=100 c=100", "a=50 b=150", transfer] {
            write(&http, changes).await;
        }
        let path = "/v1/undo?prefix=p/&to_revision=1&preview_revision=2";
        http.refused(&refused("POST", &format!("{path}&all_or_nothing"), 409, "conflict")).await;
        cli_failure(&http, "undo --prefix p/ --before 2 --preview-revision 2 --all-or-nothing --yes", 1, &["p/b"]);
        assert_eq!(http.revision().await, 3);
        let partial = send(&http, "POST", path, "").await;
        assert_eq!(json!([partial["counts"]["change"], partial["atomic"]]), json!([1, false]));
    }
}

#[apply(current_thread_test!)]
async fn ten_thousand_keys_come_back_in_one_revision_and_more_are_rejected() {
    let (_node, http) = start().await;
    fill(&http, "p/a/", 10_000, 0).await;
    write(&http, "b=1").await;
    let deleted = delete(&http, "p/").await;
    let path = format!("/v1/undo?mode=undelete&all_or_nothing&to_revision={}&preview_revision={deleted}", deleted - 1);
    http.refused(&refused("POST", &format!("{path}&prefix=p/"), 409, "conflict")).await;
    for action in ["create", "already_restored"] {
        let done = send(&http, "POST", &format!("{path}&prefix=p/a/"), "").await;
        assert_eq!(
            json!([done["counts"], done["atomic"], done["revision"]]),
            json!([{ action: 10_000 }, true, deleted + 1])
        );
    }
}

#[apply(current_thread_test!)]
async fn an_archive_fills_the_gaps_of_a_large_prefix() {
    let (_node, http) = start().await;
    fill(&http, "p/", 2_400, 0).await;
    let (_folder, restore) = archive(&http).await;
    for prefix in ["p/1", "p/23"] {
        delete(&http, prefix).await;
    }
    write(&http, "0000=newer extra=1").await;
    let line = format!("{restore} --to-revision 3 --only-deleted");
    cli_failure(&http, &format!("{line} --all-or-nothing"), 1, &["do not fit in one transaction"]);
    cli_failure(&http, &format!("{line} --replace"), 2, &["leave it out"]);
    cli_failure(&http, &format!("{line} --change 4"), 2, &["sets the restore point"]);
    let done = cli_json(&http, &line);
    assert_eq!(json!([done["create"], done["transactions"]]), json!([1_100, 2]));
    let page = get(&http, "/v1/kv?prefix=p/&limit=1").await;
    assert_eq!(json!([page["count"], page["items"][0]["value"]]), json!([2_401, "newer"]));
}

#[apply(current_thread_test!)]
async fn a_wrong_or_forgotten_mode_never_rewinds() {
    let (_node, http) = start().await;
    write(&http, "a=1 b=1").await;
    let path = "/v1/undo?prefix=p/&to_revision=0&preview_revision=1";
    let page = get(&http, &format!("{path}&mode=revert&through_revision=1&limit=1")).await;
    let cursor = format!("cursor={}", page["next_cursor"].as_str().unwrap());
    for options in [
        "mode=deleted",
        "mode=revert",
        "through_revision=1",
        "mode=revert&through_revision=2",
        "mode=undelete&live_leases=write",
        &cursor,
        &format!("mode=revert&through_revision=1&all_or_nothing&{cursor}"),
    ] {
        http.refused(&refused("POST", &format!("{path}&{options}"), 400, "bad_request")).await;
    }
    for change in ["0", "2..1", "1 --before 1"] {
        cli_failure(&http, &format!("undo --prefix p/ --yes --change {change}"), 2, &["--change"]);
    }
    assert_eq!(http.revision().await, 1);
}

#[apply(current_thread_test!)]
async fn every_mode_needs_both_permissions_before_it_names_a_key() {
    let (_node, http, root) = node_with_auth().await;
    for value in 1..=2 {
        ask(&http, &root, "PUT", "/v1/kv/p/secret", json!(value)).await;
    }
    for right in ["read", "write"] {
        let token = user(&http, &root, right, json!([{ "right": right, "prefix": "p/" }])).await;
        for mode in ["revert", "undelete"] {
            let path = format!(
                "/v1/undo?prefix=p/&mode={mode}&to_revision=0&through_revision=1&preview_revision=2&all_or_nothing"
            );
            let (status, reply) = ask(&http, &token, "POST", &path, Value::Null).await;
            assert!(status == 403 && !reply.to_string().contains("secret"), "{right} {mode}: {reply}");
        }
    }
}
