//! The HTTP contract, against running nodes: every endpoint, and every status and error code that can be provoked.
//!
//! Not covered here: `revision_compacted` (`cluster_process/compaction.rs`), and the limits of the accept loop
//! (`src/listener/accept/tests.rs`).

use std::collections::BTreeSet;

use crate::http::{Headers, Http, Refused, header, problem_of, refused};
use quorate::internals::api::router;
use quorate::internals::harness;
use quorate::server::EtcdConfig;
use quorate::wire::{
    ClusterReply, Code, DeleteReply, LeaderReply, MemberChangeReply, NodeRole, OutcomeKind, Problem, PutReply, Record,
    StatusReply, TxnOpReply, ViewSource,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tower::ServiceExt as _;

use crate::support;

#[apply(current_thread_test!)]
async fn a_key_is_created_updated_read_and_deleted() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let before = http.revision().await;

    let response = http.send("PUT", "/v1/kv/app/one", &[], "first").await;
    assert_eq!(response.status(), 201);
    let etag = header(response.headers(), "etag");
    let created: PutReply = response.json().await.unwrap();
    assert_eq!(created.key, "app/one");
    assert_eq!(
        (created.mod_revision, created.create_revision, created.version, created.lease),
        (before + 1, before + 1, 1, 0)
    );
    assert_eq!(etag, format!("\"{}\"", created.mod_revision));

    let response = http.send("PUT", "/v1/kv/app/one", &[], "second").await;
    assert_eq!(response.status(), 200);
    let updated: PutReply = response.json().await.unwrap();
    assert_eq!((updated.mod_revision, updated.create_revision, updated.version), (before + 2, before + 1, 2));

    let response = http.get("/v1/kv/app/one").await;
    assert_eq!(response.status(), 200);
    let headers = response.headers().clone();
    assert_eq!(header(&headers, "etag"), format!("\"{}\"", updated.mod_revision));
    assert_eq!(header(&headers, "content-type"), "application/octet-stream");
    assert_eq!(header(&headers, "quorate-create-revision"), created.create_revision.to_string());
    assert_eq!((header(&headers, "quorate-version"), header(&headers, "quorate-lease")), ("2".into(), "0".into()));
    assert_eq!(response.bytes().await.unwrap(), "second");

    let response = http.send("HEAD", "/v1/kv/app/one", &[], "").await;
    assert_eq!((response.status().as_u16(), header(response.headers(), "content-length")), (200, "6".into()));

    let record: Record =
        http.send("GET", "/v1/kv/app/one", &[("accept", "application/json")], "").await.json().await.unwrap();
    assert_eq!((record.key.as_ref(), record.value.as_deref()), (&b"app/one"[..], Some(&b"second"[..])));

    let response = http.send("DELETE", "/v1/kv/app/one", &[], "").await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.json::<DeleteReply>().await.unwrap(), DeleteReply { deleted: 1, revision: before + 3 });
    http.refused(&refused("GET", "/v1/kv/app/one", 404, "key_not_found")).await;
    http.refused(&refused("HEAD", "/v1/kv/app/one", 404, "key_not_found")).await;
    http.refused(&refused("DELETE", "/v1/kv/app/one", 404, "key_not_found")).await;
    assert_eq!(http.revision().await, before + 3, "a delete of nothing makes no revision");
}

#[apply(current_thread_test!)]
async fn keys_and_values_are_any_bytes() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let value: Vec<u8> = (0..=255).collect();
    http.put("%00%ff%2F", value.clone()).await;
    assert_eq!(http.get("/v1/kv/%00%FF/").await.bytes().await.unwrap(), value, "an encoded slash is a slash");
    let listing: Value = http.get("/v1/kv?prefix=%00%ff").await.json().await.unwrap();
    assert_eq!(listing["items"][0]["key_base64"], "AP8v");
    assert!(listing["items"][0].get("key").is_none());
    http.put("empty", "").await;
    assert_eq!(http.get("/v1/kv/empty").await.bytes().await.unwrap(), "");
    let listing: Value = http.get("/v1/kv?prefix=empty").await.json().await.unwrap();
    assert_eq!(listing["items"][0]["value"], "");
}

/// Sends a raw request, because an HTTP client would normalize the path.
async fn raw(url: &str, request: &str) -> String {
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

#[apply(current_thread_test!)]
async fn paths_are_not_normalized() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for path in ["a//b", "a/../b", "./a", "a/", "/a", "%2e%2e/a", "A", "a%2Fb"] {
        let put = format!(
            "PUT /v1/kv/{path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{path}",
            path.len()
        );
        assert!(raw(&node.url, &put).await.starts_with("HTTP/1.1 201"), "{path}");
    }
    let keys: BTreeSet<String> =
        http.list("").await.items.iter().map(|item| String::from_utf8(item.key.to_vec()).unwrap()).collect();
    let expected = ["a//b", "a/../b", "./a", "a/", "/a", "../a", "A", "a/b"];
    assert_eq!(keys, expected.into_iter().map(str::to_owned).collect());
    for path in ["%zz", "%", "a%2"] {
        let get = format!("GET /v1/kv/{path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        let answer = raw(&node.url, &get).await;
        assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("\"invalid_key\""), "{path}: {answer}");
    }
}

#[apply(current_thread_test!)]
async fn if_match_and_if_none_match_are_checked_against_the_current_revision_of_the_key() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let put = async |name: &str, value: &str| http.send("PUT", "/v1/kv/k", &[(name, value)], "v").await;
    assert_eq!(put("if-match", "*").await.status(), 412, "the key does not exist");
    assert_eq!(put("if-match", "\"1\"").await.status(), 412);
    assert_eq!(put("if-none-match", "*").await.status(), 201);
    let response = put("if-none-match", "*").await;
    let etag = header(response.headers(), "etag");
    let problem = problem_of(response, 412, "precondition_failed", "if-none-match: *").await;
    assert_eq!(problem.outcome, OutcomeKind::NotApplied);
    assert!(!etag.is_empty(), "a failed precondition tells the current entity tag");
    assert_eq!(put("if-match", &etag).await.status(), 200);
    assert_eq!(put("if-match", &etag).await.status(), 412, "the tag has changed");
    let current = header(http.get("/v1/kv/k").await.headers(), "etag");
    assert_eq!(put("if-match", &format!("\"999\", {current}")).await.status(), 200, "one of a list is enough");
    assert_eq!(put("if-match", "*").await.status(), 200);

    let current = header(http.get("/v1/kv/k").await.headers(), "etag");
    let response = http.send("GET", "/v1/kv/k", &[("if-none-match", &current)], "").await;
    assert_eq!((response.status().as_u16(), header(response.headers(), "etag")), (304, current.clone()));
    assert_eq!(http.send("GET", "/v1/kv/k", &[("if-none-match", "\"1\"")], "").await.status(), 200);
    assert_eq!(http.send("GET", "/v1/kv/k", &[("if-match", "\"1\"")], "").await.status(), 412);
    assert_eq!(http.send("DELETE", "/v1/kv/k", &[("if-match", "\"1\"")], "").await.status(), 412);
    assert_eq!(http.send("DELETE", "/v1/kv/k", &[("if-match", &current)], "").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn the_accept_header_selects_the_raw_value_or_the_json_record_and_their_etags_differ() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let put = http.put("k", "{\"a\":1}").await;
    let get = async |headers: Headers<'_>| http.send("GET", "/v1/kv/k", headers, "").await;
    let value = get(&[("accept", "application/json, text/plain, */*")]).await;
    assert_eq!(
        header(value.headers(), "content-type"),
        "application/octet-stream",
        "equal preferences select the raw value"
    );
    let (value_tag, vary) = (header(value.headers(), "etag"), header(value.headers(), "vary"));
    assert_eq!((value_tag.clone(), vary), (format!("\"{}\"", put.mod_revision), "accept".into()));
    assert_eq!(value.text().await.unwrap(), "{\"a\":1}");
    let record = get(&[("accept", "application/json")]).await;
    let (record_tag, vary) = (header(record.headers(), "etag"), header(record.headers(), "vary"));
    assert_eq!((record_tag.clone(), vary), (format!("\"0{}\"", put.mod_revision), "accept".into()));
    let length = record.content_length();
    assert_eq!(record.json::<Record>().await.unwrap().value.as_deref(), Some(&b"{\"a\":1}"[..]));
    let head = http.send("HEAD", "/v1/kv/k", &[("accept", "application/json")], "").await;
    assert_eq!(header(head.headers(), "content-length").parse().ok(), length);
    assert_eq!(header(head.headers(), "etag"), record_tag);

    let weak = format!("W/{value_tag}");
    for (accept, tag, status) in [
        ("*/*", &value_tag, 304),
        ("*/*", &weak, 304),
        ("*/*", &record_tag, 200),
        ("application/json", &record_tag, 304),
        ("application/json", &value_tag, 200),
    ] {
        let response = get(&[("accept", accept), ("if-none-match", tag)]).await;
        assert_eq!((response.status().as_u16(), header(response.headers(), "vary")), (status, "accept".into()));
        assert_eq!(
            header(response.headers(), "etag") == *tag.trim_start_matches("W/"),
            status == 304,
            "{accept} {tag}"
        );
    }
    for path in ["/v1/kv", "/metrics"] {
        assert_eq!(header(http.get(path).await.headers(), "vary"), "accept", "{path}");
    }
}

#[apply(current_thread_test!)]
async fn if_match_accepts_the_etag_of_a_value_or_a_record_but_no_weak_one() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let mut current = http.put("k", "v").await.mod_revision;
    for tag in ["\"R\"", "\"0R\"", "\"R-gzip\"", "\"999999\", \"0R\"", "W/\"R\", \"R\""] {
        let tag = tag.replace('R', &current.to_string());
        let response = http.send("PUT", "/v1/kv/k", &[("if-match", &tag)], "v").await;
        assert_eq!(response.status(), 200, "{tag}");
        current = response.json::<PutReply>().await.unwrap().mod_revision;
    }
    let weak = format!("W/\"{current}\"");
    for method in ["PUT", "DELETE", "GET"] {
        let weak = &[("if-match", &weak[..])];
        let reported =
            http.refused(&Refused { headers: weak, ..refused(method, "/v1/kv/k", 412, "precondition_failed") }).await;
        assert!(reported.detail.contains("without the W/"), "{}", reported.detail);
    }
    let unless = http.send("PUT", "/v1/kv/k", &[("if-none-match", &weak)], "v").await;
    assert_eq!(unless.status(), 412, "the key is at this revision");
    let unless = http.send("PUT", "/v1/kv/k", &[("if-none-match", "W/\"999999\"")], "v").await;
    assert_eq!(unless.status(), 200);
}

#[apply(current_thread_test!)]
async fn head_reports_the_length_of_every_value() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for (key, value) in [("empty", ""), ("short", "value")] {
        http.put(key, value).await;
        let response = http.send("HEAD", &format!("/v1/kv/{key}"), &[], "").await;
        assert_eq!(header(response.headers(), "content-length"), value.len().to_string(), "{key}");
    }
    let unchanged = http.send("HEAD", "/v1/kv/short", &[("if-none-match", "*")], "").await;
    assert_eq!((unchanged.status().as_u16(), header(unchanged.headers(), "content-length")), (304, String::new()));
}

#[apply(current_thread_test!)]
async fn a_client_receives_an_early_rejection_after_sending_a_large_request_body() {
    let cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes[(leader + 1) % 3].url.trim_start_matches("http://").trim_end_matches('/').to_owned();
    let body = vec![b'x'; 12 * 1024 * 1024];
    for (path, header, status) in [
        ("/v1/kv/k", "prefer: redirect", 307),
        ("/v1/kv/k", "a: b", 413),
        ("/v1/kv/k?unknown=1", "a: b", 400),
        ("/v1/kv/k", "if-match: 7", 400),
        ("/v1/kv/k", "origin: null", 403),
        ("/nothing", "a: b", 404),
        ("/v1/status", "a: b", 405),
    ] {
        let mut stream = tokio::net::TcpStream::connect(&follower).await.unwrap();
        let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\n{header}\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&body).await.unwrap_or_else(|error| panic!("{path} {header}: {error}"));
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&answer), format!("HTTP/1.1 {status}"), "{path} {header}");
    }
}

#[apply(current_thread_test!)]
async fn multipart_forms_are_refused_and_urlencoded_bodies_are_stored_verbatim() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let form = &[("content-type", "multipart/form-data; boundary=x")];
    let body = "--x\r\ncontent-disposition: form-data; name=\"file\"\r\n\r\nvalue\r\n--x--\r\n".to_owned();
    let reported =
        http.refused(&Refused { headers: form, body, ..refused("PUT", "/v1/kv/k", 400, "bad_request") }).await;
    assert!(reported.detail.contains("--data-binary @FILE"), "{}", reported.detail);
    assert_eq!(http.revision().await, 0);
    // This is curl's default content type.
    let plain = &[("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(http.send("PUT", "/v1/kv/k", plain, "a=b+c&d").await.status(), 201);
    assert_eq!(http.get("/v1/kv/k").await.text().await.unwrap(), "a=b+c&d");
}

#[apply(current_thread_test!)]
async fn metrics_come_in_the_format_that_is_asked_for() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("k", "v").await;
    let prometheus = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,\
                      text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    for (accept, open) in [
        ("*/*", true),
        (prometheus, true),
        ("text/plain", false),
        ("text/plain;version=0.0.4;q=1,*/*;q=0.1", false),
        ("application/openmetrics-text;q=0.2, text/plain;q=0.3", false),
    ] {
        let response = http.send("GET", "/metrics", &[("accept", accept)], "").await;
        let kind = header(response.headers(), "content-type");
        let text = response.text().await.unwrap();
        let expected = if open { "application/openmetrics-text; version=1.0.0" } else { "text/plain; version=0.0.4" };
        assert!(kind.starts_with(expected), "{accept}: {kind}");
        assert_eq!(text.ends_with("# EOF\n"), open, "{accept}");
        let family = if open { "quorate_http_requests" } else { "quorate_http_requests_total" };
        assert!(text.contains(&format!("\n# TYPE {family} counter\n")), "{accept}");
        assert!(
            text.contains("\nquorate_http_requests_total{route=\"/v1/kv/{key}\",method=\"PUT\",status=\"201\"} 1\n")
        );
    }
}

#[apply(current_thread_test!)]
async fn http_2_works_with_prior_knowledge() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let client = reqwest::Client::builder().http2_prior_knowledge().no_proxy().tls_certs_only([]).build().unwrap();
    let http = Http { client, ..http };
    let value = "x".repeat(4 * 1024 * 1024);
    let response = http.send("PUT", "/v1/kv/k", &[], value.clone()).await;
    assert_eq!((response.version(), response.status().as_u16()), (reqwest::Version::HTTP_2, 201));
    assert_eq!(http.get("/v1/kv/k").await.text().await.unwrap(), value);
    let head = http.send("HEAD", "/v1/kv/k", &[], "").await;
    assert_eq!(header(head.headers(), "content-length"), value.len().to_string());
    let large = Refused { body: value + "x", ..refused("PUT", "/v1/kv/k", 413, "value_too_large") };
    http.refused(&large).await;
    http.refused(&refused("GET", "/v1/kv/none", 404, "key_not_found")).await;
    let rebound = &[("host", "evil.example")];
    http.refused(&Refused { headers: rebound, ..refused("GET", "/v1/kv/k", 400, "bad_request") }).await;
}

#[apply(current_thread_test!)]
async fn listings_are_complete_and_ordered_at_one_revision() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for number in 0..25 {
        http.put(&format!("p/{number:02}"), format!("v{number}")).await;
    }
    http.put("q", "outside").await;
    let all = http.list("prefix=p/").await;
    assert_eq!((all.count, all.items.len(), all.next_cursor), (25, 25, None));
    assert!(all.items.is_sorted_by(|a, b| a.key < b.key));
    assert_eq!(http.list("start=p/05&end=p/10").await.count, 5);
    assert_eq!(http.list("start=p/20&end=").await.count, 6, "an empty end is the end of the key space");
    assert_eq!(http.list("").await.count, 26);
    let counted = http.list("prefix=p/&count_only=true").await;
    assert_eq!((counted.count, counted.items.len()), (25, 0));
    let keys = http.list("prefix=p/&keys_only=true&order=desc&limit=3").await;
    assert_eq!(keys.items.iter().map(|item| item.key.clone()).collect::<Vec<_>>(), ["p/24", "p/23", "p/22"]);
    assert!(keys.items.iter().all(|item| item.value.is_none()));
    assert_eq!(http.list("prefix=nothing").await.count, 0);

    for order in ["asc", "desc"] {
        let mut page = http.list(&format!("prefix=p/&limit=10&order={order}")).await;
        let (revision, mut items) = (page.revision, page.items.clone());
        // Writes between pages must not be visible.
        http.put("p/03x", "new").await;
        http.put("p/20", "changed").await;
        assert_eq!(http.send("DELETE", "/v1/kv/p/15", &[], "").await.status(), 200);
        while let Some(cursor) = page.next_cursor {
            page = http.list(&format!("cursor={cursor}&limit=10")).await;
            assert_eq!((page.revision, page.count), (revision, 25));
            items.extend(page.items);
        }
        assert_eq!(items.len(), 25, "{order}");
        let at_revision = http.list(&format!("prefix=p/&revision={revision}&order={order}")).await;
        assert_eq!(items, at_revision.items, "{order}");
        http.put("p/15", "back").await;
        assert_eq!(http.send("DELETE", "/v1/kv/p/03x", &[], "").await.status(), 200);
    }
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn an_ndjson_stream_returns_the_whole_range() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let puts: Vec<Value> =
        (0..1_000).map(|number| json!({"put": {"key": format!("s/{number:05}"), "value": "x".repeat(100)}})).collect();
    http.txn(json!({"success": puts})).await;
    for number in 0..1_500 {
        http.put(&format!("t/{number:05}"), "y").await;
    }
    let response = http.send("GET", "/v1/kv", &[("accept", "application/x-ndjson")], "").await;
    assert_eq!(
        (response.status().as_u16(), header(response.headers(), "content-type")),
        (200, "application/x-ndjson".into())
    );
    let text = response.text().await.unwrap();
    let records: Vec<Record> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(records.len(), 2_500);
    assert!(records.is_sorted_by(|a, b| a.key < b.key));
    let response =
        http.send("GET", "/v1/kv?prefix=s/&order=desc&keys_only", &[("accept", "application/x-ndjson")], "").await;
    let text = response.text().await.unwrap();
    let records: Vec<Record> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(records.len() == 1_000 && records.is_sorted_by(|a, b| a.key > b.key) && records[0].value.is_none());
}

#[apply(current_thread_test!)]
async fn a_range_delete_needs_an_explicit_range() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for key in ["a/1", "a/2", "b/1", "c"] {
        http.put(key, "v").await;
    }
    let delete = async |query: &str| -> u64 {
        http.send("DELETE", &format!("/v1/kv?{query}"), &[], "").await.json::<DeleteReply>().await.unwrap().deleted
    };
    assert_eq!(delete("prefix=a/").await, 2);
    let revision = http.revision().await;
    assert_eq!(delete("prefix=a/").await, 0);
    assert_eq!(http.revision().await, revision, "a delete of nothing makes no revision");
    assert_eq!(delete("start=b&end=c").await, 1);
    http.refused(&refused("DELETE", "/v1/kv", 400, "bad_request")).await;
    http.refused(&refused("DELETE", "/v1/kv?start=a", 400, "bad_request")).await;
    http.refused(&refused("DELETE", "/v1/kv?start=b&end=a", 400, "invalid_range")).await;
    assert_eq!(http.list("").await.count, 1);
    assert_eq!(delete("prefix=").await, 1);
}

#[apply(current_thread_test!)]
async fn transactions_compare_and_write_in_one_revision() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let a = http.put("a", "1").await;
    for key in ["tmp/1", "tmp/2", "tmp/3"] {
        http.put(key, "x").await;
    }
    let before = http.revision().await;
    let request = json!({"compare": [{"key": "a", "target": "mod_revision", "op": "==", "value": a.mod_revision}],
        "success": [{"put": {"key": "a", "value": "2"}}, {"get": {"key": "a"}},
            {"get": {"key": "b"}}, {"delete": {"prefix": "tmp/"}}],
        "failure": [{"get": {"key": "a"}}]});
    let reply = http.txn(request.clone()).await;
    assert_eq!((reply.succeeded, reply.revision, reply.responses.len()), (true, before + 1, 4));
    let TxnOpReply::Put(put) = &reply.responses[0] else { panic!("{reply:?}") };
    assert_eq!((put.mod_revision, put.version), (before + 1, 2));
    let TxnOpReply::Get(own) = &reply.responses[1] else { panic!("{reply:?}") };
    assert_eq!(own.items[0].value.as_deref(), Some(&b"2"[..]), "a get sees the transaction's own writes");
    let TxnOpReply::Get(absent) = &reply.responses[2] else { panic!("{reply:?}") };
    assert_eq!((absent.count, absent.items.len()), (0, 0));
    assert!(matches!(&reply.responses[3], TxnOpReply::Delete(deleted) if deleted.deleted == 3));

    let reply = http.txn(request).await;
    assert_eq!((reply.succeeded, reply.revision), (false, before + 1), "a branch that only reads makes no revision");
    let compare = |target: &str, op: &str, value: Value| json!({"compare": [{"key": "a", "target": target, "op": op, "value": value}]});
    for (target, op, value, holds) in [
        ("value", "==", json!("2"), true),
        ("value", "<", json!("3"), true),
        ("value", ">=", json!("3"), false),
        ("version", ">", json!(1), true),
        ("version", "<=", json!(1), false),
        ("create_revision", "!=", json!(a.create_revision), false),
        ("lease", "==", json!(0), true),
    ] {
        assert_eq!(http.txn(compare(target, op, value.clone())).await.succeeded, holds, "{target} {op} {value}");
    }
    let absent = json!({"compare": [{"key": "none", "target": "version", "op": "==", "value": 0}]});
    assert!(http.txn(absent).await.succeeded);
}

#[apply(current_thread_test!)]
async fn transactions_support_range_compares_nesting_and_previous_and_kept_values() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let keep = json!({"success": [{"put": {"key": "absent", "keep_value": true}}]}).to_string();
    problem_of(http.send("POST", "/v1/txn", &[], keep.clone()).await, 404, "key_not_found", &keep).await;
    let first = http.put("a/1", "one").await;
    http.put("a/2", "two").await;
    let reply = http
        .txn(json!({
            "compare": [{"prefix": "a/", "target": "version", "op": "==", "value": 1},
                {"prefix": "none/", "target": "version", "op": "==", "value": 0}],
            "success": [
                {"put": {"key": "a/1", "value": "new", "prev": true}},
                {"put": {"key": "a/1", "keep_value": true, "keep_lease": true}},
                {"txn": {"compare": [{"key": "a/1", "target": "value", "op": "==", "value": "one"}],
                    "success": [{"get": {"prefix": "a/", "sort": "value", "order": "desc", "limit": 1}}]}},
                {"get": {"prefix": "a/", "revision": first.mod_revision}},
                {"get": {"prefix": "a/", "count_only": true}},
                {"delete": {"prefix": "a/", "prev": true}},
            ],
        }))
        .await;
    assert!(reply.succeeded, "{reply:?}");
    let body = serde_json::to_value(&reply.responses).unwrap();
    assert_eq!((&body[0]["put"]["prev"]["value"], &body[0]["put"]["version"]), (&json!("one"), &json!(2)));
    assert_eq!(body[1]["put"].get("prev"), None);
    let inner = &body[2]["txn"];
    assert_eq!(inner["succeeded"], true, "a nested compare sees the state before the transaction: {inner}");
    let found = &inner["responses"][0]["get"];
    assert_eq!(
        (&found["items"][0]["value"], &found["more"], &found["count"]),
        (&json!("two"), &json!(true), &json!(2))
    );
    assert_eq!(body[3]["get"]["items"][0]["value"], "one");
    assert_eq!(body[4]["get"], json!({"count": 2, "more": false, "items": []}));
    let gone: Vec<_> = body[5]["delete"]["prev"].as_array().unwrap().iter().map(|record| &record["value"]).collect();
    assert_eq!((json!(gone), &body[5]["delete"]["deleted"]), (json!(["new", "two"]), &json!(2)));
}

#[apply(current_thread_test!)]
async fn reads_honour_the_requested_consistency_level_and_revision() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let first = http.put("k", "old").await;
    let second = http.put("k", "new").await;
    let response = http.get("/v1/kv/k?consistency=linearizable").await;
    assert!(!response.headers().contains_key("quorate-staleness-ms"));
    for query in ["consistency=stale", "consistency=bounded&max_staleness=2s"] {
        let response = http.get(&format!("/v1/kv/k?{query}")).await;
        let reported = header(response.headers(), "quorate-staleness-ms");
        assert!(
            response.status() == 200 && (reported == "unknown" || reported.parse::<u64>().is_ok()),
            "{query}: {reported}"
        );
        assert!(query == "consistency=stale" || reported.parse::<u64>().unwrap() <= 2_000, "{query}: {reported}");
    }
    let old = http.get(&format!("/v1/kv/k?revision={}", first.mod_revision)).await;
    assert_eq!(header(old.headers(), "quorate-revision"), first.mod_revision.to_string());
    assert_eq!(old.bytes().await.unwrap(), "old");
    assert_eq!(http.get(&format!("/v1/kv/k?min_revision={}", second.mod_revision)).await.bytes().await.unwrap(), "new");
    http.refused(&refused("GET", "/v1/kv/k?revision=1000000", 400, "bad_request")).await;
    let late = Refused {
        headers: &[("quorate-timeout", "200ms")],
        ..refused("GET", "/v1/kv/k?min_revision=1000000", 503, "not_ready")
    };
    assert!(http.refused(&late).await.retryable);
}

#[apply(current_thread_test!)]
async fn bad_requests_get_the_matching_problem_document_and_change_nothing() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("k", "v").await;
    let before = http.get("/v1/status").await.json::<StatusReply>().await.unwrap();
    let long_key = format!("/v1/kv/{}", "x".repeat(4_097));
    let long_prefix = format!("/v1/kv?prefix={}", "x".repeat(4_098));
    let get = [
        ("/v1/kv/", 400, "invalid_key"),
        (&long_key, 400, "invalid_key"),
        (&long_prefix, 400, "invalid_range"),
        ("/v1/kv/k?unknown=1", 400, "bad_request"),
        ("/v1/kv/k?consistency=fresh", 400, "bad_request"),
        ("/v1/kv/k?consistency=bounded", 400, "bad_request"),
        ("/v1/kv/k?max_staleness=2s", 400, "bad_request"),
        ("/v1/kv/k?consistency=bounded&max_staleness=soon", 400, "bad_request"),
        ("/v1/kv/k?revision=0", 400, "bad_request"),
        ("/v1/kv/k?revision=-1", 400, "bad_request"),
        ("/v1/kv/k?revision=9007199254740992", 400, "bad_request"),
        ("/v1/kv/k?revision=1&revision=1", 400, "bad_request"),
        ("/v1/kv/k?min_revision=x", 400, "bad_request"),
        ("/v1/kv/absent", 404, "key_not_found"),
        ("/v1/kv?limit=0", 400, "bad_request"),
        ("/v1/kv?limit=10001", 400, "bad_request"),
        ("/v1/kv?cursor=bm90IG9uZQ", 400, "bad_request"),
        ("/v1/kv?order=sideways", 400, "bad_request"),
        ("/v1/kv?start=b&end=a", 400, "invalid_range"),
        ("/v1/kv?start=a&end=a", 400, "invalid_range"),
        ("/v1/kv?prefix=a&start=b", 400, "bad_request"),
        ("/v1/kv?keys_only=perhaps", 400, "bad_request"),
        ("/v1/status?verbose=1", 400, "bad_request"),
        ("/v1/nothing", 404, "not_found"),
        ("/", 404, "not_found"),
        ("/v1/status/", 404, "not_found"),
        ("/v9/kv/k", 404, "not_found"),
        ("/v1/txn", 405, "method_not_allowed"),
    ];
    for (path, status, code) in get {
        http.refused(&refused("GET", path, status, code)).await;
    }
    let on_key = |headers| Refused { headers, ..refused("PUT", "/v1/kv/k", 400, "bad_request") };
    for headers in [
        &[("if-match", "7")][..],
        &[("if-match", "W/7")],
        &[("if-match", "*"), ("if-none-match", "*")],
        &[("quorate-timeout", "forever")],
        &[("quorate-timeout", "61s")],
        &[("idempotency-key", "")],
        &[("idempotency-key", "a"), ("idempotency-key", "b")],
    ] {
        http.refused(&on_key(headers)).await;
    }
    for (method, path, allowed) in [
        ("PATCH", "/v1/kv/k", "GET, HEAD, PUT, DELETE"),
        ("POST", "/v1/kv", "GET, DELETE"),
        ("DELETE", "/v1/txn", "POST"),
        ("POST", "/healthz", "GET, HEAD"),
    ] {
        http.refused(&refused(method, path, 405, "method_not_allowed")).await;
        assert_eq!(header(http.send(method, path, &[], "").await.headers(), "allow"), allowed);
    }
    let large = Refused { body: "x".repeat(4 * 1024 * 1024 + 1), ..refused("PUT", "/v1/kv/k", 413, "value_too_large") };
    http.refused(&large).await;
    for (name, value) in [("a", "x".repeat(70_000))] {
        http.refused(&Refused { headers: &[(name, &value)], ..refused("GET", "/v1/kv/k", 431, "bad_request") }).await;
    }
    let after = http.get("/v1/status").await.json::<StatusReply>().await.unwrap();
    assert_eq!((before.revision, before.state_hash), (after.revision, after.state_hash));
}

#[apply(current_thread_test!)]
async fn bad_transactions_get_the_matching_problem_document_and_change_nothing() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let before = http.revision().await;
    let put = json!({"put": {"key": "k", "value": "v"}});
    let many = json!({"success": vec![put.clone(); 1_025]}).to_string();
    let large = json!({"success": [{"put": {"key": "k", "value": "x".repeat(4 * 1024 * 1024 + 1)}}]}).to_string();
    let huge = format!("{{\"success\":[{}]}}", " ".repeat(17 * 1024 * 1024));
    let with = |second: Value| json!({"success": [put.clone(), second]}).to_string();
    let cases = [
        (String::new(), 400, "bad_request"),
        ("{".to_owned(), 400, "bad_request"),
        ("[]".to_owned(), 400, "bad_request"),
        ("null".to_owned(), 400, "bad_request"),
        (json!({"sucess": []}).to_string(), 400, "bad_request"),
        (with(json!({"move": {}})), 400, "bad_request"),
        (with(json!({"put": {"key": "k"}})), 400, "bad_request"),
        (with(json!({"put": {"key": "k", "key_base64": "aw==", "value": ""}})), 400, "bad_request"),
        (with(json!({"put": {"key": "k", "value": "", "lease": 1}})), 404, "lease_not_found"),
        (with(json!({"put": {"key": "k", "value": "", "lease": 9_007_199_254_740_992_u64}})), 400, "bad_request"),
        (with(json!({"put": {"key": "", "value": ""}})), 400, "invalid_key"),
        (with(json!({"get": {"start": "b", "end": "a"}})), 400, "invalid_range"),
        (with(json!({"get": {"key": "k", "limit": 10_001}})), 400, "bad_request"),
        (with(json!({"delete": {"start": "a"}})), 400, "bad_request"),
        (json!({"compare": [{"key": "k", "target": "age", "op": "==", "value": 1}]}).to_string(), 400, "bad_request"),
        (
            json!({"compare": [{"key": "k", "target": "version", "op": "~", "value": 1}]}).to_string(),
            400,
            "bad_request",
        ),
        (many, 400, "bad_request"),
        (large, 413, "value_too_large"),
        (huge, 413, "value_too_large"),
    ];
    for (body, status, code) in cases {
        http.refused(&Refused { body, ..refused("POST", "/v1/txn", status, code) }).await;
    }
    assert_eq!(http.revision().await, before);
    assert_eq!(http.list("").await.count, 0);
}

#[apply(current_thread_test!)]
async fn status_health_and_metrics_describe_the_node() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("k", "v").await;
    let status: StatusReply = http.get("/v1/status").await.json().await.unwrap();
    assert!(status.ready && status.not_ready_reason.is_none());
    assert_eq!(status.leader.map(|leader| leader.id), Some(status.id));
    assert!(status.applied_index.is_some() && status.commit_index >= status.applied_index);
    assert_eq!(status.state_hash.len(), 32);
    let cluster: ClusterReply = http.get("/v1/cluster").await.json().await.unwrap();
    assert_eq!((cluster.cluster_id, cluster.leader, cluster.members.len()), (status.cluster_id, Some(status.id), 1));
    assert_eq!((cluster.quorum.voters, cluster.quorum.needed), (1, 1));

    assert_eq!(http.get("/healthz").await.text().await.unwrap(), "ok\n");
    assert_eq!(http.get("/readyz").await.text().await.unwrap(), "ready\n");
    assert_eq!(http.send("HEAD", "/readyz", &[], "").await.status(), 200);
    let metrics = http.get("/metrics").await.text().await.unwrap();
    assert!(
        metrics.contains("http_requests_total{route=\"/v1/kv/{key}\",method=\"PUT\",status=\"201\"} 1"),
        "{metrics}"
    );
    assert!(metrics.ends_with("# EOF\n"));
    let document: Value = http.get("/openapi.json").await.json().await.unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    assert!(document["paths"]["/v1/kv/{key}"]["put"].is_object());
}

#[apply(current_thread_test!)]
async fn a_downloaded_snapshot_matches_its_digest() {
    use base64::Engine as _;
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let put = http.put("k", vec![7; 300_000]).await;
    let response = http.get("/v1/snapshot").await;
    assert_eq!(response.status(), 200);
    let headers = response.headers().clone();
    assert!(header(&headers, "quorate-snapshot-revision").parse::<u64>().unwrap() >= put.mod_revision);
    let length = header(&headers, "content-length").parse::<usize>().unwrap();
    let bytes = response.bytes().await.unwrap();
    assert_eq!(bytes.len(), length);
    let digest = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(&bytes));
    assert_eq!(header(&headers, "repr-digest"), format!("sha-256=:{digest}:"));
}

#[apply(current_thread_test!)]
async fn request_ids_are_echoed_and_detail_headers_are_sent_on_request() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let response = http.send("GET", "/v1/kv/none", &[("x-request-id", "my-request")], "").await;
    assert_eq!(header(response.headers(), "x-request-id"), "my-request");
    assert_eq!(response.json::<Problem>().await.unwrap().request_id, "my-request");
    let names = ["quorate-term", "quorate-served-by", "quorate-leader", "quorate-cluster", "quorate-consistency"];
    let plain = http.get("/v1/status").await;
    assert!(names.iter().all(|name| !plain.headers().contains_key(*name)));
    let detailed = http.send("GET", "/v1/kv?consistency=stale", &[("quorate-details", "1")], "").await;
    assert!(names.iter().all(|name| detailed.headers().contains_key(*name)), "{:?}", detailed.headers());
    assert_eq!(header(detailed.headers(), "quorate-consistency"), "stale");
}

#[apply(current_thread_test!)]
async fn a_stream_beyond_the_concurrency_limit_is_refused_with_429() {
    let node = support::single_node_with(|config| config.streams_max = 1).await;
    let http = Http::new(&node.url);
    for number in 0..24 {
        http.put(&format!("large/{number}"), vec![b'x'; 1024 * 1024]).await;
    }
    let ndjson = &[("accept", "application/x-ndjson")];
    // The response exceeds all socket buffers, so the stream stays open until it is read.
    let held = http.send("GET", "/v1/kv", ndjson, "").await;
    let second = Refused { headers: ndjson, ..refused("GET", "/v1/kv", 429, "too_many_requests") };
    assert!(http.refused(&second).await.retryable);
    assert_eq!(http.get("/readyz").await.status(), 200);
    assert!(held.bytes().await.unwrap().len() > 24 * 1024 * 1024);
    assert_eq!(http.send("GET", "/v1/kv?keys_only", ndjson, "").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn any_node_takes_any_request() {
    let cluster = support::cluster(3).await;
    let https: Vec<Http> = cluster.nodes.iter().map(|node| Http::new(&node.url)).collect();
    for (number, http) in https.iter().enumerate() {
        let put = http.put(&format!("n/{number}"), "v").await;
        for other in &https {
            let response = other.get(&format!("/v1/kv/n/{number}")).await;
            assert_eq!(response.status(), 200, "what was acknowledged is seen by every linearizable read");
            assert_eq!(header(response.headers(), "etag"), format!("\"{}\"", put.mod_revision));
        }
    }
    let leader = cluster.leader().await;
    let follower = &https[(leader + 1) % 3];
    let redirect = &[("prefer", "redirect")];
    let response = follower.send("PUT", "/v1/kv/r%2F1", redirect, "v").await;
    assert_eq!(response.status(), 307);
    let location = header(response.headers(), "location");
    assert_eq!(location, format!("{}/v1/kv/r%2F1", cluster.nodes[leader].url.trim_end_matches('/')));
    assert_eq!(https[leader].send("PUT", "/v1/kv/r%2F1", redirect, "v").await.status(), 201);
    // One node's cursor works at another.
    let page = https[0].list("prefix=n/&limit=2").await;
    let rest = https[1].list(&format!("cursor={}", page.next_cursor.unwrap())).await;
    assert_eq!((rest.revision, rest.items.len()), (page.revision, 1));
    for http in &https {
        let reported: ClusterReply = http.get("/v1/cluster").await.json().await.unwrap();
        assert_eq!((reported.view, reported.leader), (ViewSource::Leader, Some(leader as u64 + 1)));
        assert_eq!(
            (reported.quorum.voters, reported.quorum.needed, reported.quorum.reachable, reported.quorum.spare),
            (3, 2, 3, 1)
        );
        assert!(reported.members.iter().all(|member| member.reachable && member.lag_entries.is_some()), "{reported:?}");
    }
}

#[apply(current_thread_test!)]
async fn a_member_that_lost_its_leader_reports_not_ready_and_no_leader() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[(leader + 1) % 3].url);
    // Stop the leader last, or the two followers could elect a new one.
    for other in [(leader + 2) % 3, leader] {
        cluster.stop(other).await;
    }
    let deadline = quorate::internals::clock::now() + support::PATIENCE;
    let status = loop {
        let status: StatusReply = http.get("/v1/status").await.json().await.unwrap();
        if !status.ready || quorate::internals::clock::now() > deadline {
            break status;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    };
    assert_eq!((status.ready, status.leader), (false, None));
    assert_eq!(status.not_ready_reason.as_deref(), Some("there is no leader at present"));
    let reported: ClusterReply = http.get("/v1/cluster").await.json().await.unwrap();
    assert_eq!(
        (reported.view, reported.leader, reported.quorum.reachable, reported.quorum.spare),
        (ViewSource::Local, None, 1, 0)
    );
    let me = reported.members.iter().find(|member| member.id == status.id).unwrap();
    assert!(me.reachable && reported.members.iter().filter(|member| member.reachable).count() == 1, "{reported:?}");
    let quick = &[("quorate-timeout", "300ms")];
    let refused = http.refused(&Refused { headers: quick, ..refused("GET", "/v1/kv/k", 503, "no_leader") }).await;
    assert_eq!(refused.leader, None, "the error must not name a lost leader");
}

#[apply(current_thread_test!)]
async fn the_leadership_moves_on_request_through_any_node() {
    let mut cluster = support::cluster(3).await;
    let https: Vec<Http> = cluster.nodes.iter().map(|node| Http::new(&node.url)).collect();
    let order = |to: u64| json!({"to": to}).to_string();
    for (asked, http) in https.iter().enumerate() {
        let leader = cluster.leader().await;
        let to = cluster.nodes[(leader + 1) % 3].node.status();
        let response = http.send("POST", "/v1/cluster/leader", &[], order(to.id.get())).await;
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert_eq!(status, 200, "asked at {asked}: {text}");
        let reply: LeaderReply = serde_json::from_str(&text).unwrap();
        assert_eq!((reply.leader.id, reply.moved), (to.id.get(), true), "asked at {asked}");
        assert_eq!((reply.leader.name, reply.leader.client_url), (to.member.name, to.member.client_url));
        let again = http.send("POST", "/v1/cluster/leader", &[], order(to.id.get())).await;
        let again: LeaderReply = again.json().await.unwrap();
        assert_eq!((again.leader.id, again.term, again.moved), (to.id.get(), reply.term, false), "it leads already");
    }
    for http in &https {
        let post = |status, code, body: &str| Refused {
            body: body.to_owned(),
            ..refused("POST", "/v1/cluster/leader", status, code)
        };
        let unknown = http.refused(&post(404, "member_not_found", &order(9))).await;
        assert_eq!(unknown.detail, "there is no member 9; the voters are 1 (n1), 2 (n2), 3 (n3)");
        for body in ["", "{}", "[2]", "{\"to\":\"n2\"}", "{\"to\":2,\"force\":true}"] {
            http.refused(&post(400, "bad_request", body)).await;
        }
        http.refused(&refused("GET", "/v1/cluster/leader", 405, "method_not_allowed")).await;
    }
    // The leader checks that the target is reachable before it starts a transfer.
    let leader = cluster.leader().await;
    let (gone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (term, to) = (cluster.nodes[leader].node.status().term, cluster.nodes[gone].node.status().id.get());
    cluster.stop(gone).await;
    let lost = Refused { body: order(to), ..refused("POST", "/v1/cluster/leader", 409, "conflict") };
    let reported = https[other].refused(&lost).await;
    assert!(reported.detail.starts_with(&format!("the leader can't reach n{to}")), "{}", reported.detail);
    assert_eq!(cluster.nodes[leader].node.status().term, term, "nothing was begun");
}

#[apply(current_thread_test!)]
async fn members_are_changed_through_any_node_and_invalid_changes_are_explained() {
    let mut cluster = support::cluster(3).await;
    let https: Vec<Http> = cluster.nodes.iter().map(|node| Http::new(&node.url)).collect();
    cluster.leader().await;
    let path = |id: u64| format!("/v1/cluster/members/{id}");
    // Through each node in turn.
    for (http, id) in https.iter().zip([2, 3, 1]) {
        let dry = http.send("DELETE", &format!("{}?dry_run=true", path(id)), &[], "").await;
        assert_eq!(dry.status(), 200);
        let reported: MemberChangeReply = dry.json().await.unwrap();
        assert_eq!((reported.id, reported.dry_run, reported.done), (Some(id), true, false));
        assert_eq!(
            (reported.before.voters, reported.before.spare, reported.after.voters, reported.after.spare),
            (3, 1, 2, 0)
        );
        assert_eq!(reported.after.zones.iter().map(|zone| zone.voters).sum::<u64>(), 2);
        assert!(reported.warnings[0].starts_with("2 voters survive no more failures than 1 would"), "{reported:?}");

        let body = json!({"zone": "dc1", "priority": 0}).to_string();
        let changed = http.send("PATCH", &path(id), &[], body).await;
        assert_eq!(changed.status(), 200);
        let reported: MemberChangeReply = changed.json().await.unwrap();
        assert_eq!((reported.id, reported.dry_run, reported.done), (Some(id), false, true));
    }
    let reported: ClusterReply = https[0].get("/v1/cluster").await.json().await.unwrap();
    for member in &reported.members {
        assert_eq!((member.zone.as_str(), member.priority, member.pending), ("dc1", 0, None));
        let commit = option_env!("QUORATE_COMMIT").filter(|commit| !commit.is_empty());
        let suffix = commit.map(|commit| format!("+{commit}")).unwrap_or_default();
        assert_eq!(member.version, Some(format!("{}{suffix}", env!("CARGO_PKG_VERSION"))));
    }
    let http = &https[1];
    for (method, path, status, code, body, why) in [
        (
            "DELETE",
            path(9),
            404,
            "member_not_found",
            "",
            "there is no member 9; the members are 1 (n1), 2 (n2), 3 (n3)",
        ),
        ("DELETE", path(9) + "x", 400, "bad_request", "", "\"9x\" is not a member id"),
        ("DELETE", path(2) + "?force=maybe", 400, "bad_request", "", "force"),
        ("PATCH", path(2), 400, "bad_request", "{}", "changes nothing"),
        ("PATCH", path(2), 400, "bad_request", "[]", "the body is a list"),
        ("PATCH", path(2), 400, "bad_request", "{\"role\":\"leader\"}", "unknown variant `leader`"),
        ("PATCH", path(2), 409, "conflict", "{\"name\":\"n1\"}", "n1 is the name of member 1 already"),
        ("PATCH", path(2), 409, "conflict", "{\"peer_addr\":\"127.0.0.1:1\"}", "does not answer at 127.0.0.1:1"),
        ("POST", "/v1/cluster/members".into(), 400, "bad_request", "{\"name\":\"n4\"}", "missing field `peer_addr`"),
        (
            "POST",
            "/v1/cluster/members".into(),
            409,
            "conflict",
            "{\"name\":\"n4\",\"peer_addr\":\"127.0.0.1:1\"}",
            "the leader can't reach n4 at 127.0.0.1:1",
        ),
    ] {
        let reported = http.refused(&Refused { body: body.to_owned(), ..refused(method, &path, status, code) }).await;
        assert!(reported.detail.contains(why), "{method} {path} {body}: {}", reported.detail);
    }
    http.refused(&refused("GET", &path(2), 405, "method_not_allowed")).await;
    // With one member down, only that member can be removed.
    let leader = cluster.leader().await;
    let (down, up) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(down).await;
    let dry_run = path(up as u64 + 1) + "?dry_run=true";
    let lost = refused("DELETE", &dry_run, 409, "would_lose_quorum");
    let deadline = quorate::internals::clock::now() + support::PATIENCE;
    while https[leader].send("DELETE", lost.path, &[], "").await.status() == 200 {
        assert!(quorate::internals::clock::now() < deadline, "the leader does not notice the stopped member");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let reported = https[leader].refused(&lost).await;
    assert!(
        reported.detail.contains("2 voters would be left, of which 2 must agree, but only 1"),
        "{}",
        reported.detail
    );
    let removed = https[up].send("DELETE", &path(down as u64 + 1), &[], "").await;
    assert_eq!(removed.status(), 200);
    let reported: MemberChangeReply = removed.json().await.unwrap();
    assert_eq!((reported.after.voters, reported.after.reachable), (2, 2));
}

#[apply(current_thread_test!)]
async fn a_leader_without_a_quorum_steps_down() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[leader].url);
    http.put("k", "v").await;
    for other in (0..3).filter(|other| *other != leader) {
        cluster.stop(other).await;
    }
    let deadline = quorate::internals::clock::now() + support::PATIENCE;
    let status = loop {
        let status: StatusReply = http.get("/v1/status").await.json().await.unwrap();
        if !status.ready || quorate::internals::clock::now() > deadline {
            break status;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    };
    assert_eq!((status.ready, status.role, status.leader), (false, NodeRole::Follower, None));
    assert_eq!(status.not_ready_reason.as_deref(), Some("it can't reach a quorum and is no longer the leader"));
    let reported: ClusterReply = http.get("/v1/cluster").await.json().await.unwrap();
    assert_eq!((reported.view, reported.leader), (ViewSource::Local, None));
    // Requests fail at once, however long their timeout.
    let patient = &[("quorate-timeout", "50s")];
    let began = quorate::internals::clock::now();
    let write = Refused { headers: patient, ..refused("PUT", "/v1/kv/k", 503, "no_quorum") };
    assert_eq!(http.refused(&write).await.outcome, OutcomeKind::NotApplied);
    http.refused(&Refused { headers: patient, ..refused("GET", "/v1/kv/k", 503, "no_quorum") }).await;
    http.refused(&Refused { headers: patient, ..refused("GET", "/readyz", 503, "not_ready") }).await;
    let body = json!({"to": (leader + 1) % 3 + 1}).to_string();
    let order = Refused { headers: patient, body, ..refused("POST", "/v1/cluster/leader", 503, "no_quorum") };
    http.refused(&order).await;
    assert!(began.elapsed() < std::time::Duration::from_secs(40), "{:?}", began.elapsed());
    assert_eq!(http.get("/v1/kv/k?consistency=stale").await.status(), 200);
}

#[apply(current_thread_test!)]
async fn requests_from_foreign_web_pages_are_refused() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let page = &[("origin", "http://evil.example"), ("content-type", "text/plain")];
    let body = json!({"success": [{"put": {"key": "k", "value": "planted"}}]}).to_string();
    let post = Refused { headers: page, body, ..refused("POST", "/v1/txn", 403, "permission_denied") };
    assert_eq!(http.refused(&post).await.outcome, OutcomeKind::NotApplied);
    http.refused(&Refused { headers: page, ..refused("GET", "/v1/kv/k", 403, "permission_denied") }).await;
    http.refused(&refused("OPTIONS", "/v1/kv/k", 405, "method_not_allowed")).await;
    let rebound = &[("host", "evil.example:7480")];
    http.refused(&Refused { headers: rebound, ..refused("GET", "/v1/kv/k", 403, "permission_denied") }).await;
    http.refused(&Refused { headers: rebound, ..refused("GET", "/v1/snapshot", 403, "permission_denied") }).await;
    assert_eq!(http.send("GET", "/healthz", rebound, "").await.status(), 200);
    assert_eq!(http.revision().await, 0, "nothing was written");

    http.put("script", "alert(1)").await;
    let embedded = &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors"), ("sec-fetch-dest", "script")];
    http.refused(&Refused { headers: embedded, ..refused("GET", "/v1/kv/script", 403, "permission_denied") }).await;
    assert_eq!(header(http.get("/v1/kv/script").await.headers(), "x-content-type-options"), "nosniff");
}

#[apply(current_thread_test!)]
async fn malformed_http_gets_a_problem_document_too() {
    let node = support::single_node().await;
    let long = "x".repeat(70_000);
    let many: String = (0..200).map(|number| format!("x-{number}: 1\r\n")).collect();
    for (request, status) in [
        ("GET /v1/kv/a b HTTP/1.1\r\nhost: x\r\n\r\n".to_owned(), 400),
        ("GET /v1/kv/a HTTP/1.1\r\nhost: x\r\na: \0\r\n\r\n".to_owned(), 400),
        ("hello\r\n\r\n".to_owned(), 400),
        ("GET /v1/kv/a HTTP/1.1\r\nconnection: close\r\n\r\n".to_owned(), 400),
        (format!("GET /v1/kv/{long} HTTP/1.1\r\nhost: x\r\n\r\n"), 414),
        (format!("GET /v1/kv/a HTTP/1.1\r\nhost: x\r\n{many}\r\n"), 431),
        // After a valid request on the same connection.
        ("GET /healthz HTTP/1.1\r\nhost: x\r\n\r\nGET /a b HTTP/1.1\r\n\r\n".to_owned(), 400),
    ] {
        let answer = raw(&node.url, &request).await;
        let shown = &request[..request.len().min(60)];
        let last = answer.rfind(&format!("HTTP/1.1 {status} ")).map(|at| &answer[at..]);
        let last = last.unwrap_or_else(|| panic!("{shown}: {answer}"));
        assert!(last.contains("application/problem+json"), "{shown}: {answer}");
        let problem: Problem = serde_json::from_str(last.split("\r\n\r\n").nth(1).unwrap()).unwrap();
        assert_eq!((problem.status, problem.code), (status, Code::BadRequest), "{shown}");
    }
}

#[apply(current_thread_test!)]
async fn a_large_content_length_without_a_body_blocks_no_other_client() {
    let node = support::single_node_with(|api| api.in_flight_bytes_max = 17 * 1024 * 1024).await;
    let http = Http::new(&node.url);
    let address = node.url.trim_start_matches("http://").to_owned();
    let mut idlers = Vec::new();
    for _ in 0..32 {
        let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 4000000\r\n\r\n").await.unwrap();
        idlers.push(stream);
    }
    http.put("k", "x".repeat(4 * 1024 * 1024)).await;
    // With `Expect: 100-continue`, an oversized body is refused before it is sent.
    let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
    let ask = b"PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 99000000\r\n\r\n";
    stream.write_all(ask).await.unwrap();
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 413");
}

#[apply(current_thread_test!)]
async fn without_a_quorum_requests_fail_within_their_deadline_and_state_their_outcome() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let http = Http::new(&cluster.nodes[leader].url);
    http.put("k", "v").await;
    for other in (0..3).filter(|other| *other != leader) {
        cluster.stop(other).await;
    }
    let quick = &[("quorate-timeout", "1500ms")];
    let began = quorate::internals::clock::now();
    let response = http.send("GET", "/v1/kv/k", quick, "").await;
    let code = response.json::<Problem>().await.unwrap().code;
    assert!(matches!(code, Code::NoQuorum | Code::NoLeader), "{code}");
    let response = http.send("PUT", "/v1/kv/k", quick, "w").await;
    let status = response.status().as_u16();
    let problem: Problem = response.json().await.unwrap();
    match status {
        503 => assert!(
            matches!(problem.code, Code::NoQuorum | Code::NoLeader) && problem.outcome == OutcomeKind::NotApplied
        ),
        504 => {
            assert_eq!((problem.code, problem.outcome), (Code::OutcomeUnknown, OutcomeKind::Unknown));
            assert!(!problem.retryable);
        }
        other => panic!("{other}: {problem:?}"),
    }
    // Two requests of 1.5 s each. With the default deadline they would take 5 s each.
    assert!(began.elapsed() < std::time::Duration::from_secs(9), "{:?}", began.elapsed());
    let ready = Refused { headers: quick, ..refused("GET", "/readyz", 503, "not_ready") };
    http.refused(&ready).await;
    assert_eq!(http.get("/healthz").await.status(), 200);
    assert_eq!(http.get("/v1/kv/k?consistency=stale").await.status(), 200);
    let local = &[("prefer", "local"), ("quorate-timeout", "1500ms")];
    let bounded = "/v1/kv/k?consistency=bounded&max_staleness=1ms";
    http.refused(&Refused { headers: local, ..refused("GET", bounded, 503, "stale_beyond_bound") }).await;
}

#[apply(current_thread_test!)]
async fn backup_targets_are_added_changed_and_removed() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    let json_type = &[("content-type", "application/json")];
    let send = async |method: &str, path: &str, body: Value| {
        let response = http.send(method, path, json_type, body.to_string()).await;
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    let (status, tried) = send("POST", "/v1/backups?dry_run=true", json!({"name": "main", "url": url})).await;
    assert_eq!((status, &tried["dry_run"], &tried["store"]["made"]), (200, &json!(true), &json!(true)), "{tried}");
    let block = json!({"name": "main", "url": url, "full": "0 3 * * *"});
    let (status, added) = send("POST", "/v1/backups", block.clone()).await;
    assert_eq!((status, &added["declared"], &added["store"]["made"]), (201, &block, &json!(false)), "{added}");
    let (_, reported) = send("GET", "/v1/backups/main", Value::Null).await;
    assert_eq!((&reported["origin"], &reported["declared"]), (&json!("api"), &block), "{reported}");
    let (status, changed) = send("PATCH", "/v1/backups/main", json!({"full": null, "durable": false})).await;
    assert_eq!(
        (status, &changed["declared"]),
        (200, &json!({"name": "main", "url": url, "durable": false})),
        "{changed}"
    );
    let body = |body: Value| body.to_string();
    for case in [
        Refused {
            body: body(json!({"name": "main", "url": "s3://b/x"})),
            ..refused("POST", "/v1/backups", 409, "conflict")
        },
        Refused { body: body(json!({"name": "other", "url": url})), ..refused("POST", "/v1/backups", 409, "conflict") },
        Refused { body: body(json!({"name": "other"})), ..refused("POST", "/v1/backups", 400, "bad_request") },
        Refused { body: body(json!([])), ..refused("POST", "/v1/backups", 400, "bad_request") },
        Refused { body: "x".repeat(20_000), ..refused("POST", "/v1/backups", 413, "value_too_large") },
        Refused { body: body(json!({"name": "x"})), ..refused("PATCH", "/v1/backups/main", 400, "bad_request") },
        Refused { body: body(json!({"full": "x"})), ..refused("PATCH", "/v1/backups/main", 400, "bad_request") },
        Refused { body: body(json!({})), ..refused("PATCH", "/v1/backups/other", 404, "backup_not_found") },
        refused("DELETE", "/v1/backups/other", 404, "backup_not_found"),
        refused("DELETE", "/v1/backups/main?dry_run=true", 400, "bad_request"),
        refused("PUT", "/v1/backups/main", 405, "method_not_allowed"),
    ] {
        http.refused(&case).await;
    }
    let (status, gone) = send("DELETE", "/v1/backups/main", Value::Null).await;
    assert_eq!((status, &gone["declared"]), (200, &Value::Null), "{gone}");
    http.refused(&refused("GET", "/v1/backups/main", 404, "backup_not_found")).await;
}

#[apply(current_thread_test!)]
async fn without_a_backup_target_offsite_durability_is_refused() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    assert_eq!(http.get("/v1/backups").await.json::<Value>().await.unwrap(), json!({"backups": []}));
    let reported: Value = http.get("/v1/alarms").await.json().await.unwrap();
    let of_backups = |alarm: &&Value| alarm["name"].as_str().unwrap().starts_with("backup_");
    assert_eq!(reported["alarms"].as_array().unwrap().iter().find(of_backups), None);
    assert_eq!(reported["silent"], json!([]));
    let before = http.revision().await;
    for case in [
        refused("GET", "/v1/backups/main", 404, "backup_not_found"),
        refused("POST", "/v1/backups/main/run", 404, "backup_not_found"),
        refused("PUT", "/v1/kv/k?durability=offsite", 409, "conflict"),
        refused("DELETE", "/v1/kv/k?durability=offsite", 409, "conflict"),
        refused("DELETE", "/v1/kv?prefix=&durability=offsite", 409, "conflict"),
        refused("PUT", "/v1/kv/k?durability=sure", 400, "bad_request"),
        refused("GET", "/v1/kv/k?durability=offsite", 400, "bad_request"),
    ] {
        http.refused(&case).await;
    }
    let txn = json!({"success": [{"put": {"key": "k", "value": "v"}}]}).to_string();
    http.refused(&Refused { body: txn, ..refused("POST", "/v1/txn?durability=offsite", 409, "conflict") }).await;
    assert_eq!(http.revision().await, before, "nothing was changed");
    assert_eq!(http.send("PUT", "/v1/kv/k?durability=quorum", &[], "v").await.status(), 201);
}

async fn quota(http: &Http, path: &str) -> Value {
    let response = http.get(path).await;
    assert_eq!(response.status(), 200, "{path}");
    response.json().await.unwrap()
}

async fn set_quota(http: &Http, path: &str, limit: u64) -> Value {
    let response = http.send("PUT", path, &[], json!({"limit_bytes": limit}).to_string()).await;
    assert_eq!(response.status(), 200, "{path}");
    response.json().await.unwrap()
}

#[apply(current_thread_test!)]
async fn a_full_quota_rejects_writes_on_any_node_until_space_is_freed() {
    let cluster = support::cluster(3).await;
    let [http, other] = [0, 1].map(|at| Http::new(&cluster.nodes[at].url));
    http.put("t/a", "x".repeat(97)).await;
    http.put("u", "x".repeat(99)).await;
    assert_eq!(
        quota(&other, "/v1/quotas").await,
        json!({"prefix": "", "limit_bytes": null, "used_bytes": 200, "counting": false, "quotas": []})
    );
    let mine = json!({"prefix": "t/", "limit_bytes": 200, "used_bytes": 100, "counting": false});
    assert_eq!(set_quota(&http, "/v1/quotas/t/", 200).await, mine);
    assert_eq!(set_quota(&other, "/v1/quotas/t/", 200).await, mine, "the same again");
    assert_eq!(quota(&other, "/v1/quotas/t%2F").await, mine);
    http.put("t/b", "x".repeat(97)).await;

    let before = http.revision().await;
    for body in ["x".repeat(98), "x".repeat(1_000)] {
        let much = Refused { body, ..refused("PUT", "/v1/kv/t/b", 507, "quota_exceeded") };
        let problem = other.refused(&much).await;
        assert_eq!((problem.outcome, problem.retryable), (OutcomeKind::NotApplied, false));
        for said in ["'t/'", "allows 200 bytes", "200 are used", "quorate quota set"] {
            assert!(problem.detail.contains(said), "{}", problem.detail);
        }
    }
    let txn = json!({"success": [{"put": {"key": "free", "value": "v"}}, {"put": {"key": "t/c", "value": "v"}}]});
    let txn = Refused { body: txn.to_string(), ..refused("POST", "/v1/txn", 507, "quota_exceeded") };
    http.refused(&txn).await;
    assert_eq!(http.revision().await, before, "nothing was changed");

    // Writes that add no bytes under the prefix still succeed, and so do others once space is freed.
    http.put("t/b", "y".repeat(97)).await;
    http.put("u", "y".repeat(500)).await;
    http.txn(json!({"success": [{"delete": {"key": "t/a"}}, {"put": {"key": "t/c", "value": "x".repeat(97)}}]})).await;
    let status: StatusReply = other.get("/v1/status").await.json().await.unwrap();
    assert_eq!(status.quotas.iter().map(|quota| quota.used_bytes).collect::<Vec<_>>(), [Some(200)]);
    assert_eq!(other.send("DELETE", "/v1/kv/t/b", &[], "").await.status(), 200);
    http.put("t/d", "x".repeat(97)).await;
    let too_low = Refused { body: "{\"limit_bytes\": 199}".into(), ..refused("PUT", "/v1/quotas/t/", 409, "conflict") };
    assert!(http.refused(&too_low).await.detail.contains("200 bytes are stored"));
    let forced = other.send("PUT", "/v1/quotas/t/?force=true", &[], "{\"limit_bytes\": 150}").await;
    assert_eq!(
        (forced.status().as_u16(), forced.json::<Value>().await.unwrap()["used_bytes"].as_u64()),
        (200, Some(200))
    );

    let all = set_quota(&http, "/v1/quotas", 1_000).await;
    assert_eq!(all, json!({"prefix": "", "limit_bytes": 1_000, "used_bytes": 701, "counting": false}));
    let raw = set_quota(&http, "/v1/quotas/%FF", 1_000).await;
    assert_eq!(raw, json!({"prefix_base64": "/w==", "limit_bytes": 1_000, "used_bytes": 0, "counting": false}));
    let listed = quota(&other, "/v1/quotas").await;
    assert_eq!(listed["used_bytes"], 701);
    let prefixes: Vec<_> = listed["quotas"].as_array().unwrap().iter().map(|quota| quota["prefix"].clone()).collect();
    assert_eq!(prefixes, [json!(""), json!("t/"), Value::Null]);
    let metrics = other.get("/metrics").await.text().await.unwrap();
    assert!(metrics.contains("quorate_quota_used_bytes{prefix=\"t/\"} 200"), "{metrics}");

    for path in ["/v1/quotas", "/v1/quotas/t/", "/v1/quotas/%ff"] {
        assert_eq!(other.send("DELETE", path, &[], "").await.status(), 200, "{path}");
        http.refused(&refused("DELETE", path, 404, "quota_not_found")).await;
    }
    http.refused(&refused("GET", "/v1/quotas/t/", 404, "quota_not_found")).await;
    http.put("t/e", "x".repeat(1_000)).await;
}

#[apply(current_thread_test!)]
async fn bad_quotas_get_the_matching_problem_document_and_change_nothing() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("t/a", "x".repeat(97)).await;
    let long = format!("/v1/quotas/{}", "x".repeat(4_097));
    for (path, body, status, code) in [
        ("/v1/quotas/t/", "", 400, "bad_request"),
        ("/v1/quotas/t/", "[100]", 400, "bad_request"),
        ("/v1/quotas/t/", "{}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": 0}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": -1}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": 1.5}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": \"1 horse\"}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": 9007199254740992}", 400, "bad_request"),
        ("/v1/quotas/t/", "{\"limit_bytes\": 100, \"used_bytes\": 1}", 400, "bad_request"),
        ("/v1/quotas/t/?force=perhaps", "{\"limit_bytes\": 100}", 400, "bad_request"),
        ("/v1/quotas/t/?dry_run=true", "{\"limit_bytes\": 100}", 400, "bad_request"),
        ("/v1/quotas/", "{\"limit_bytes\": 100}", 400, "invalid_key"),
        ("/v1/quotas/%zz", "{\"limit_bytes\": 100}", 400, "invalid_key"),
        (&long, "{\"limit_bytes\": 100}", 400, "invalid_key"),
        // Limits below the current usage.
        ("/v1/quotas/t/", "{\"limit_bytes\": 99}", 409, "conflict"),
        ("/v1/quotas", "{\"limit_bytes\": 99}", 409, "conflict"),
    ] {
        let problem = http.refused(&Refused { body: body.into(), ..refused("PUT", path, status, code) }).await;
        assert_eq!(problem.outcome, OutcomeKind::NotApplied, "{path} {body}");
    }
    http.refused(&refused("POST", "/v1/quotas", 405, "method_not_allowed")).await;
    assert_eq!(quota(&http, "/v1/quotas").await["quotas"], json!([]));
    // A quota that is too low is declared first and then rolled back.
    set_quota(&http, "/v1/quotas/other", 1).await;
    let low = Refused { body: "{\"limit_bytes\": 99}".into(), ..refused("PUT", "/v1/quotas/t/", 409, "conflict") };
    let problem = http.refused(&low).await;
    assert!(problem.detail.starts_with("100 bytes are stored for 't/'"), "{}", problem.detail);
    http.refused(&refused("GET", "/v1/quotas/t/", 404, "quota_not_found")).await;
}

#[apply(current_thread_test!)]
async fn a_panic_in_a_handler_fails_only_its_request() {
    let node = support::single_node().await;
    let router = router(harness::api(node.node.clone(), EtcdConfig::default(), None));
    let put = async |body| {
        let request = axum::http::Request::put("/v1/kv/a").header("host", "localhost").body(body).unwrap();
        let Ok(response) = router.clone().oneshot(request).await;
        (response.status(), axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap())
    };
    let chunks = futures::stream::repeat_with(|| -> std::io::Result<Vec<u8>> { panic!("for the test") });
    let (status, body) = put(axum::body::Body::from_stream(chunks)).await;
    let problem: Problem = serde_json::from_slice(&body).unwrap();
    assert_eq!((status.as_u16(), problem.code, problem.outcome), (500, Code::Internal, OutcomeKind::Unknown));
    assert_eq!(put("value".into()).await.0, 201);
}
