//! `import` from a live etcd, played by a fake server: a copy at one revision, then a watch.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::fake::{Reaction, Request, Server};
use crate::http::Http;
use crate::support::{self, PATIENCE};

fn kv(key: &str, value: &str, revision: u64, lease: u64) -> Value {
    let [key, value] = [key, value].map(|text| STANDARD.encode(text));
    json!({ "key": key, "value": value, "mod_revision": revision.to_string(), "lease": lease.to_string() })
}

fn answer(body: String, is_last: bool) -> Reaction {
    let (status, headers, body) = (200, Vec::new(), body.into_bytes());
    if is_last { Reaction::Last { status, headers, body } } else { Reaction::Answer { status, headers, body } }
}

/// An etcd at revision 9. At revision 5 it had three keys and a leased one, on two pages. It closes each watch after
/// one batch of events.
fn react(request: &Request) -> Reaction {
    let asked: Value = serde_json::from_slice(&request.body).unwrap();
    let text = |value: &Value| String::from_utf8(STANDARD.decode(value.as_str().unwrap()).unwrap()).unwrap();
    match request.target.as_str() {
        "/v3/kv/range" if asked["count_only"] == true => {
            answer(json!({ "header": { "revision": "9" } }).to_string(), false)
        }
        "/v3/kv/range" => {
            let is_first = text(&asked["key"]) == "\0";
            let (revision, kvs) = match is_first {
                true => ("5", json!([kv("a", "1", 2, 0), kv("b", "2", 3, 0)])),
                // The second page must be requested at the first page's revision.
                false => {
                    assert_eq!((text(&asked["key"]).as_str(), &asked["revision"]), ("b\0", &json!(5)));
                    ("9", json!([kv("worker", "here", 4, 7), kv("z", "3", 5, 0)]))
                }
            };
            answer(json!({ "header": { "revision": revision }, "kvs": kvs, "more": is_first }).to_string(), false)
        }
        "/v3/watch" => {
            let events = match asked["create_request"]["start_revision"].as_u64().unwrap() {
                6 => {
                    json!([{ "kv": kv("a", "new", 6, 0) }, { "type": "DELETE", "kv": kv("b", "", 7, 0) }, { "type": "DELETE", "kv": kv("made-anew", "", 7, 0), "prev_kv": kv("made-anew", "", 4, 7) }])
                }
                8 => {
                    json!([{ "kv": kv("z", "leased", 8, 7), "prev_kv": kv("z", "3", 5, 0) }, { "kv": kv("a", "newer", 9, 0) }, { "kv": kv("c", "4", 9, 0) }])
                }
                other => panic!("unexpected start revision {other}"),
            };
            let created = json!({ "result": { "header": { "revision": "9" }, "created": true } });
            answer(format!("{created}\n{}\n", json!({ "result": { "events": events } })), true)
        }
        other => panic!("{other}"),
    }
}

#[apply(concurrent_test!)]
async fn a_live_etcd_is_copied_at_one_revision_and_watched_until_interrupted() {
    let node = support::single_node().await;
    // There are no changes after revision 9.
    let etcd = Server::start(|_, request| match serde_json::from_slice::<Value>(&request.body).unwrap() {
        asked if asked["create_request"]["start_revision"] == 10 => Reaction::Silence,
        _ => react(request),
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    // Credentials for a proxy in front of etcd.
    let url = etcd.url.replace("://", "://ada:secret@");
    command.args(["import", &url, "--follow", "--prefix", "old/", "--endpoint", &node.url, "--output", "json"]);
    let mut following = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(following.stderr.take().unwrap());
    let http = Http::new(&node.url);
    let stderr = tokio::task::spawn_blocking(move || {
        let (mut stderr, mut line) = (String::new(), String::new());
        while !line.contains("caught up with revision 9") && errors.read_line(&mut line).unwrap() > 0 {
            stderr.push_str(&line);
            line = if line.contains("caught up with revision 9") { line } else { String::new() };
        }
        stderr
    });
    let stderr = tokio::time::timeout(PATIENCE, stderr).await.expect("the import catches up").unwrap();
    let keys = http.list("prefix=old/").await.items;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let keys: Vec<_> = keys.iter().map(|item| (text(&item.key), text(item.value.as_ref().unwrap()))).collect();
    assert_eq!(keys, [("old/a", "newer"), ("old/c", "4")].map(|(key, value)| (key.to_owned(), value.to_owned())));
    let ended = Command::new("kill").args(["-INT", &following.id().to_string()]).status().unwrap();
    let output = tokio::task::spawn_blocking(move || following.wait_with_output().unwrap()).await.unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(ended.success() && output.status.success(), "{stderr}");
    let lines: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(
        (&lines[0]["written"], &lines[1]["followed_to"], &lines[1]["changes"]),
        (&json!(3), &json!(9), &json!(5))
    );
    assert!(stderr.contains("keys with leases were skipped (1)"), "{stderr}");
    assert!(stderr.contains("the key 'old/z' got a lease in etcd"), "{stderr}");
    assert_eq!(lines[1]["deleted_for_lease"], 1);
    assert_eq!(lines[0]["file"], etcd.url.replace("://", "://***@"));
}

#[apply(concurrent_test!)]
async fn an_import_without_a_terminal_reports_each_time_it_catches_up_with_etcd() {
    let node = support::single_node().await;
    // An empty etcd at revision 5. It gets one write when the test raises the revision.
    let revision = Arc::new(AtomicU64::new(5));
    let latest = Arc::clone(&revision);
    let etcd = Server::start(move |_, request| {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let latest = latest.load(Ordering::SeqCst);
        match body["create_request"]["start_revision"].as_u64() {
            None => answer(json!({ "header": { "revision": latest.to_string() } }).to_string(), false),
            Some(start) => {
                let events: Vec<_> = (start..=latest).map(|at| json!({ "kv": kv("a", "1", at, 0) })).collect();
                answer(format!("{}\n", json!({ "result": { "events": events } })), true)
            }
        }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["import", &etcd.url, "--follow", "--endpoint", &node.url]);
    let mut following = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(following.stderr.take().unwrap()).lines().map(Result::unwrap);
    let reported = tokio::task::spawn_blocking(move || {
        let first = lines.find(|line| line.contains("caught up"));
        revision.store(6, Ordering::SeqCst);
        [first, lines.find(|line| line.contains("caught up"))]
    });
    let reported = tokio::time::timeout(PATIENCE, reported).await;
    following.kill().unwrap();
    following.wait().unwrap();
    assert_eq!(
        reported.unwrap().unwrap(),
        [5, 6].map(|at| Some(format!("quorate: caught up with revision {at} of etcd")))
    );
}
