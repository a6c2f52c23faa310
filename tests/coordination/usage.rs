//! The stored bytes and the writes by prefix.

use std::time::Duration;

use quorate::client::UsageQuery;
use quorate::wire::UsagePage;
use serde_json::{Value, json};

use crate::coordination::browse::{column, get};
use crate::coordination::client;
use crate::coordination::mirrors::cli_output;
use crate::coordination::syncs::newest_level;
use crate::coordination::users::{ask, node_with_auth, user};
use crate::http::{Http, refused};
use crate::support;

fn rows(usage: &UsagePage) -> Vec<(&str, u64, u64)> {
    usage.groups.iter().map(|group| (str::from_utf8(&group.name).unwrap(), group.sum.count, group.sum.bytes)).collect()
}

#[apply(current_thread_test!)]
async fn prefixes_are_ranked_by_bytes_and_by_writes_across_a_restart_and_a_compaction() {
    let node = support::single_node_restarted_after(async |node| {
        newest_level(node).await;
        let http = Http::new(&node.url);
        for (key, len) in [("/big/a/1", 5_000), ("/big/b/1", 10), ("hot", 1), ("hot", 1), ("hot", 1), ("gone/1", 4)] {
            http.put(key, "x".repeat(len)).await;
        }
    })
    .await;
    let (http, client, mut query) = (Http::new(&node.url), client([node.url.as_str()]), UsageQuery::default());
    http.send("DELETE", "/v1/kv/gone/1", &[], "").await;
    assert_eq!(rows(&client.usage(&query).await.unwrap()), [("/big/", 2, 5_026), ("hot", 1, 4)]);
    let table = cli_output(&http, "usage --depth 2 --limit 1");
    assert!(table.contains("/big/a/") && !table.contains("/big/b/"), "{table}");

    (query.writes_within, query.page_rows) = (Some(Duration::from_hours(1)), Some(2));
    let writes = client.usage(&query).await.unwrap();
    assert_eq!(rows(&writes), [("hot", 3, 12), ("/big/", 2, 5_026), ("gone/", 2, 16)]);
    assert_eq!((writes.total.deletes, writes.compacted, writes.approximate), (1, false, false));
    assert_eq!(get(&http, "/v1/usage?by=writes&rows=2").await["total"]["count"], 2);

    http.send("POST", "/v1/compact", &[], json!({ "revision": http.revision().await - 2 }).to_string()).await;
    let writes = client.usage(&query).await.unwrap();
    assert_eq!((rows(&writes), writes.compacted), (vec![("gone/", 2, 16)], true));
}

#[apply(current_thread_test!)]
async fn the_size_of_a_prefix_is_exact_although_a_page_leaves_out_small_groups() {
    let node = support::single_node().await;
    let (http, client, mut query) = (Http::new(&node.url), client([node.url.as_str()]), UsageQuery::default());
    // The first page ends with a part of `z/` that is smaller than each of its other groups.
    for (prefix, keys, value) in [("a", 1_020, "x".repeat(200)), ("z/", 1_000, String::new())] {
        let put = |number: u32| json!({ "put": { "key": format!("{prefix}{number:04}"), "value": value } });
        http.txn(json!({ "success": (0..keys).map(put).collect::<Vec<_>>() })).await;
    }
    let page = get(&http, "/v1/usage?rows=1000").await;
    assert!(page["groups"].as_array().unwrap().len() <= 502 && page["next_cursor"].is_string());
    query.page_rows = Some(1_000);
    let usage = client.usage(&query).await.unwrap();
    assert_eq!((rows(&usage)[0], usage.total.count, usage.approximate), (("z/", 1_000, 6_000), 2_020, false));
    query.writes_within = Some(Duration::from_hours(1));
    assert!(client.usage(&query).await.unwrap().approximate);

    let foreign = format!("prefix=other/&cursor={}", page["next_cursor"].as_str().unwrap());
    for query in ["by=size", "window=1h", "depth=0", "delimiter=", "rows=50001", "cursor=x", &foreign] {
        http.refused(&refused("GET", &format!("/v1/usage?{query}"), 400, "bad_request")).await;
    }
}

#[apply(current_thread_test!)]
async fn usage_covers_only_a_prefix_that_the_caller_can_read() {
    let (_node, http, root) = node_with_auth().await;
    let rights = json!([{ "right": "read", "prefix": "own/" }, { "right": "write", "prefix": "" }]);
    let ada = user(&http, &root, "ada", rights).await;
    for path in ["/v1/kv/own/k", "/v1/kv/secret/k"] {
        ask(&http, &root, "PUT", path, json!(1)).await;
    }
    for by in ["bytes", "writes"] {
        assert_eq!(ask(&http, &ada, "GET", &format!("/v1/usage?by={by}"), Value::Null).await.0, 403);
        let (_, own) = ask(&http, &ada, "GET", &format!("/v1/usage?by={by}&prefix=own/"), Value::Null).await;
        assert_eq!((column(&own["groups"], "name"), &own["total"]["count"]), (json!(["own/k"]), &json!(1)));
    }
}
