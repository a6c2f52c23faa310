//! What an operator's overview needs from any member: own permissions, a transfer's dry run, lag, archives and audit
//! search.

use quorate::client::AuditSearch;
use quorate::types::NodeId;
use serde_json::{Value, json};

use crate::coordination::browse::{column, get};
use crate::coordination::client;
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::{add, caught_up, newest_level, until};
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::{Http, Refused, refused};
use crate::support;

#[apply(current_thread_test!)]
async fn the_permissions_endpoint_lists_the_callers_permissions_and_accessible_mirrored_prefixes() {
    let (source, (node, http, root)) = (support::single_node().await, node_with_auth().await);
    newest_level(&node).await;
    let there = Http::new(&source.url);
    let open = get(&there, "/v1/auth/permissions").await;
    assert_eq!((&open["enabled"], &open["admin"]), (&json!(false), &json!(true)));
    assert!(cli_output(&there, "auth permissions").starts_with("authentication is disabled"));
    let data = json!([{ "from": "shop/" }, { "from": "hidden/" }]);
    assert_eq!(ask(&http, &root, "PUT", "/v1/syncs/m", json!({ "source": [source.url], "data": data })).await.0, 201);
    let read = json!({ "right": "read", "prefix": "shop/a" });
    let ada = user(&http, &root, "ada", json!([read])).await;
    let more = json!({ "rights": [read], "ranges": [{ "right": "write", "key": "k" }] });
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/roles/more", more.clone()).await.0, 200);
    assert_eq!(ask(&http, &root, "PUT", "/v1/auth/users/ada", json!({ "roles": ["ada", "more"] })).await.0, 200);
    let expected = json!({ "enabled": true, "user": "ada", "roles": ["ada", "more"], "admin": false, "rights": [read],
        "ranges": more["ranges"], "mirrored": [{ "prefix": "shop/" }], "value_bytes_max": 4 * 1024 * 1024 });
    assert_eq!(ask(&http, &ada, "GET", "/v1/auth/permissions", Value::Null).await, (200, expected));

    let boss = user(&http, &root, "boss", json!([{ "right": "admin", "prefix": "" }])).await;
    let (_, all) = ask(&http, &boss, "GET", "/v1/auth/permissions", Value::Null).await;
    assert_eq!((&all["admin"], column(&all["mirrored"], "prefix")), (&json!(true), json!(["shop/", "hidden/"])));
}

#[apply(current_thread_test!)]
async fn a_dry_run_of_a_leadership_transfer_changes_nothing_and_is_validated_like_a_real_transfer() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let (asked, target) = ((leader + 1) % 3, (leader + 2) % 3);
    let (http, client) = (Http::new(&cluster.nodes[asked].url), client([cluster.nodes[asked].url.as_str()]));
    let id = cluster.nodes[target].node.status().id;
    let preview = until("the target is ready", async || client.preview_leadership_transfer(id).await.ok()).await.value;
    assert_eq!((preview.to.id, preview.would_move), (id.get(), preview.leader.id != id.get()));
    assert!(cli_output(&http, &format!("leader transfer {id} --dry-run")).starts_with("dry run: "));
    let after = get(&http, "/v1/cluster").await;
    assert!(after["leader"] != id.get() || !preview.would_move, "{after}");
    assert_eq!((&after["zones"][0]["voters"], &after["zones"][0]["may_fail"]), (&json!(3), &json!(false)));

    let dry_run = |id: NodeId, status, code| Refused {
        body: json!({ "to": id }).to_string(),
        ..refused("POST", "/v1/cluster/leader?dry_run=true", status, code)
    };
    http.refused(&dry_run(NodeId::new(99), 404, "member_not_found")).await;
    cluster.stop(target).await;
    until("the member is missed", async || (get(&http, "/v1/cluster").await["quorum"]["reachable"] == 2).then_some(()))
        .await;
    http.refused(&dry_run(id, 409, "conflict")).await;
}

#[apply(current_thread_test!)]
async fn a_follower_reports_mirror_lag_and_the_restorable_time_ranges_of_an_archive() {
    let (source, cluster, folder) =
        (support::single_node().await, support::cluster(3).await, tempfile::tempdir().unwrap());
    let at = cluster.leader().await;
    let [there, leader, follower] =
        [&source, &cluster.nodes[at], &cluster.nodes[(at + 1) % 3]].map(|node| Http::new(&node.url));
    let client = client([follower.url.as_str()]);
    newest_level(&cluster.nodes[at]).await;
    there.put("k/1", "1").await;
    add(&leader, "/v1/syncs/k", &[&source.url], "k/", "k/").await;
    caught_up(&leader, &there).await;
    until("the follower has the leader's lag", async || {
        let reply = client.syncs_at_leader().await.unwrap().value;
        reply.syncs.first().filter(|sync| sync.source_revision == Some(1) && sync.behind_ms == Some(0)).map(drop)
    })
    .await;
    follower.refused(&refused("GET", "/v1/syncs?view=all", 400, "bad_request")).await;

    follower.refused(&refused("GET", "/v1/backups/main/windows", 404, "backup_not_found")).await;
    let url = format!("file://{}", folder.path().join("mounted").display());
    std::fs::create_dir(folder.path().join("mounted")).unwrap();
    let added = leader.send("POST", "/v1/backups", &[], json!({ "name": "main", "url": url }).to_string()).await;
    assert_eq!(added.status(), 201, "{}", added.text().await.unwrap());
    // The second round reads only the new manifests.
    for _ in 0..2 {
        let revision = Some(leader.put("own", "v").await.mod_revision);
        let archive = until("the write can be restored", async || {
            let archive = client.backup_windows("main").await.ok()?.value;
            archive.windows.last().is_some_and(|window| window.to.revision == revision).then_some(archive)
        });
        let archive = archive.await;
        assert_eq!((archive.windows.len(), archive.windows[0].from.index), (1, archive.fulls[0].point.index));
        let time =
            quorate::internals::rfc3339(quorate::types::WallTime::new(archive.windows[0].to.time_unix_ms.unwrap()));
        cli_output(
            &follower,
            &format!("restore plan --from {} --cluster {} --to-time {time}", archive.url, archive.cluster),
        );
    }
    std::fs::rename(folder.path().join("mounted"), folder.path().join("gone")).unwrap();
    follower.refused(&refused("GET", "/v1/backups/main/windows", 409, "conflict")).await;
}

#[apply(current_thread_test!)]
async fn an_audit_search_merges_the_logs_of_all_members_and_names_unresponsive_members() {
    let mut cluster = support::cluster(3).await;
    let members: Vec<Http> = cluster.nodes.iter().map(|node| Http::new(&node.url)).collect();
    for number in 0..7 {
        members[number % 3].put(&format!("audited/{number}"), "v").await;
    }
    let client = client([members[0].url.as_str()]);
    let search = AuditSearch { request: Some("PUT /v1/kv/".into()), page_records: Some(2), ..AuditSearch::default() };
    let records = until("every member responds", async || {
        let (mut records, mut cursor) = (Vec::new(), None);
        loop {
            let page = client.search_audit(&search, cursor.as_deref()).await.unwrap().value;
            assert!(page.records.len() <= 2);
            records.extend(page.records);
            cursor = page.next_cursor;
            if cursor.is_none() || !page.silent.is_empty() {
                return page.silent.is_empty().then_some(records);
            }
        }
    });
    let records = records.await;
    assert!(records.is_sorted_by(|one, next| one["time"].as_str() >= next["time"].as_str()), "{records:?}");
    let mut requests: Vec<_> = records.iter().map(|record| record["request"].as_str().unwrap()).collect();
    requests.sort_unstable();
    assert_eq!(requests, (0..7).map(|number| format!("PUT /v1/kv/audited/{number}")).collect::<Vec<_>>());

    cluster.stop(2).await;
    let page = until("only one member is silent", async || {
        Some(get(&members[0], "/v1/audit/search?key=audited/4").await).filter(|page| page["silent"] == json!(["n3"]))
    });
    assert_eq!(column(&page.await["records"], "node"), json!(["n2"]));
    let writers = get(&members[0], "/v1/audit/writers?revisions=1").await;
    assert!(writers["silent"].as_array().unwrap().contains(&json!("n3")), "{writers}");
    let first = get(&members[0], "/v1/audit/search?limit=1").await;
    let later = get(&members[0], &format!("/v1/audit/search?cursor={}", first["next_cursor"].as_str().unwrap())).await;
    assert!(
        later["silent"].as_array().unwrap().contains(&json!("n3")),
        "the last page must not look complete: {later}"
    );
    for query in ["cursor=AAAA", "limit=0", "since_unix_ms=2&until_unix_ms=1", "until_unix_ms=999999999999999"] {
        members[0].refused(&refused("GET", &format!("/v1/audit/search?{query}"), 400, "bad_request")).await;
    }
}
