//! Watches deliver whole revisions in order, once and without gaps. They can be resumed, and never end silently.

mod access;
mod large;
mod stalled;

use std::collections::BTreeMap;
use std::io::BufRead as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate::client::{WatchOptions, WriteOptions};
use quorate::types::{KeyRange, Revision, Selector};
use quorate::wire::{Record, WatchEvent, WatchMessage};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::coordination::proxy::proxy;
use crate::coordination::{client, key};
use crate::http::{Http, header, refused};
use crate::support::{self, PATIENCE};

/// A stream of server-sent events, as a browser reads it.
struct Events {
    response: reqwest::Response,
    text: String,
}

impl Events {
    async fn open(http: &Http, path: &str, headers: &[(&str, &str)]) -> Self {
        let response = http.send("GET", path, headers, "").await;
        assert_eq!(response.status(), 200, "{path}");
        assert_eq!(header(response.headers(), "content-type"), "text/event-stream");
        Self { response, text: String::new() }
    }

    /// Name, id and data of the next event; `None` at the end of the stream.
    async fn next(&mut self) -> Option<(String, u64, WatchMessage)> {
        loop {
            if let Some((event, rest)) = self.text.split_once("\n\n") {
                let field = |name: &str| {
                    event.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
                };
                let message = WatchMessage::from_json(field("data").as_bytes()).unwrap();
                let event = (field("event").to_owned(), field("id").parse().unwrap(), message);
                self.text = rest.to_owned();
                return Some(event);
            }
            let chunk = tokio::time::timeout(PATIENCE, self.response.chunk()).await.expect("the watch sends a message");
            self.text.push_str(std::str::from_utf8(&chunk.unwrap()?).unwrap());
        }
    }
}

/// A watch as lines of JSON.
struct Lines {
    response: reqwest::Response,
    unread: std::io::Cursor<Bytes>,
}

impl Lines {
    async fn open(http: &Http, path: &str, bearer: Option<&str>) -> Self {
        let mut headers = vec![("accept", "application/x-ndjson")];
        headers.extend(bearer.map(|bearer| ("authorization", bearer)));
        let response = http.send("GET", path, &headers, "").await;
        assert_eq!(response.status(), 200, "{path}");
        Self { response, unread: std::io::Cursor::default() }
    }

    /// The next line; `None` at the end of the stream.
    async fn line(&mut self) -> Option<Vec<u8>> {
        let mut line = Vec::new();
        loop {
            self.unread.read_until(b'\n', &mut line).unwrap();
            if line.ends_with(b"\n") {
                return Some(line);
            }
            let chunk = tokio::time::timeout(PATIENCE, self.response.chunk()).await.expect("the watch sends a message");
            self.unread = std::io::Cursor::new(chunk.unwrap()?);
        }
    }

    async fn next(&mut self) -> Option<WatchMessage> {
        Some(WatchMessage::from_json(&self.line().await?).unwrap())
    }
}

fn value(event: &WatchEvent) -> (&[u8], Option<&[u8]>) {
    match event {
        WatchEvent::Put { record, .. } => (&record.key, record.value.as_deref()),
        WatchEvent::Delete { key, .. } => (key, None),
    }
}

#[apply(current_thread_test!)]
async fn changes_arrive_as_server_sent_events_and_resume_after_the_last_event_id() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    http.put("a/0", "before").await;
    let mut events = Events::open(&http, "/v1/watch?prefix=a/&prev=true", &[]).await;
    let (name, begins, _) = events.next().await.unwrap();
    assert_eq!((name.as_str(), begins), ("progress", http.revision().await));
    let put = http.put("a/1", "1").await;
    http.put("b", "not meant").await;
    let body = serde_json::json!({"success": [
        {"put": {"key": "a/1", "value": "2"}}, {"delete": {"key": "a/0"}}, {"put": {"key": "b", "value": ""}},
    ]});
    let txn = http.txn(body).await;
    let (name, id, first) = events.next().await.unwrap();
    assert_eq!((name.as_str(), id), ("changes", put.mod_revision));
    let WatchMessage::Changes { events: changes, .. } = first else { panic!("{first:?}") };
    assert_eq!(changes.iter().map(value).collect::<Vec<_>>(), [(&b"a/1"[..], Some(&b"1"[..]))]);
    let (_, id, both) = events.next().await.unwrap();
    let WatchMessage::Changes { events: changes, .. } = &both else { panic!("{both:?}") };
    assert_eq!(id, txn.revision);
    let prev = |event: &WatchEvent| match event {
        WatchEvent::Put { prev, .. } | WatchEvent::Delete { prev, .. } => prev.clone().unwrap().value.unwrap(),
    };
    let delivered: Vec<_> = changes.iter().map(|event| (value(event), prev(event))).collect();
    assert_eq!(
        delivered,
        [((&b"a/0"[..], None), Bytes::from("before")), ((&b"a/1"[..], Some(&b"2"[..])), Bytes::from("1"))]
    );
    // A client that reconnects gets the changes that it missed, and none twice.
    let last = put.mod_revision.to_string();
    let mut again = Events::open(&http, "/v1/watch?prefix=a/&prev=true", &[("last-event-id", &last)]).await;
    again.next().await.unwrap();
    assert_eq!(again.next().await.unwrap().2, both);
    let mut deletes = Events::open(&http, "/v1/watch?type=delete&from_revision=1", &[]).await;
    deletes.next().await.unwrap();
    let (_, id, message) = deletes.next().await.unwrap();
    let WatchMessage::Changes { events: changes, .. } = message else { panic!("{message:?}") };
    assert_eq!((id, changes.len()), (txn.revision, 1));
}

#[apply(current_thread_test!)]
async fn a_watch_of_compacted_history_reports_the_compaction_and_ends() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for value in ["1", "2", "3"] {
        http.put("a", value).await;
    }
    let newest = http.revision().await;
    let compacted = http.send("POST", "/v1/compact", &[], format!("{{\"revision\":{newest}}}")).await;
    assert_eq!(compacted.status(), 200);
    let mut events = Events::open(&http, "/v1/watch?key=a&from_revision=1", &[]).await;
    events.next().await.unwrap();
    let (name, id, _) = events.next().await.unwrap();
    assert_eq!((name.as_str(), id), ("compacted", newest));
    assert_eq!(events.next().await, None);
    let future = format!("/v1/watch?from_revision={}", newest + 2);
    http.refused(&refused("GET", &future, 400, "bad_request")).await;
}

#[apply(current_thread_test!)]
async fn a_stopping_node_ends_a_watch_with_the_revision_to_resume_from() {
    let mut cluster = support::cluster(1).await;
    let http = Http::new(&cluster.nodes[0].url);
    let put = http.put("a", "1").await;
    let mut events = Events::open(&http, "/v1/watch?key=a", &[]).await;
    events.next().await.unwrap();
    let (_, end) = tokio::join!(cluster.stop(0), events.next());
    let (name, id, _) = end.unwrap();
    assert_eq!((name.as_str(), id), ("end", put.mod_revision));
    assert_eq!(events.next().await, None);
}

/// A proxy that delays responses, splits them at arbitrary bytes, and closes the connection after a few pieces.
async fn fragmenting_proxy(node: &str) -> String {
    const PIECES: usize = 12;
    const PIECE: usize = 97;
    let pass_on = |mut back: OwnedReadHalf, mut writer: OwnedWriteHalf| async move {
        let mut held = vec![0; 64 * 1024];
        let mut pieces = 0;
        while let Ok(len @ 1..) = back.read(&mut held).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
            for piece in held[..len].chunks(PIECE) {
                pieces += 1;
                if writer.write_all(piece).await.is_err() || pieces == PIECES {
                    return;
                }
            }
        }
    };
    proxy(node, pass_on).await
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn no_change_is_lost_through_a_proxy_that_buffers_and_disconnects() {
    const CHANGES: usize = 200;
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let watcher = client([&fragmenting_proxy(&node.url).await[..]]);
    let options = WatchOptions { from_revision: Some(Revision::new(1)), previous: false, deletes: None };
    let watching = async {
        let mut messages = pin!(watcher.watch(&Selector::Range(KeyRange::all()), options));
        let mut delivered = Vec::new();
        while delivered.len() < CHANGES {
            if let WatchMessage::Changes { events, .. } = messages.next().await.unwrap().unwrap() {
                delivered.extend(events.iter().map(|event| String::from_utf8(value(event).0.to_vec()).unwrap()));
            }
        }
        delivered
    };
    let writing = async {
        for number in 0..CHANGES {
            http.put(&format!("k{number}"), "a value").await;
        }
    };
    let both = async { tokio::join!(watching, writing).0 };
    let delivered = tokio::time::timeout(PATIENCE, both).await.expect("all changes are delivered");
    assert_eq!(delivered, (0..CHANGES).map(|number| format!("k{number}")).collect::<Vec<_>>());
}

/// The acknowledged writes by revision: the key, and its value or `None` for a delete.
type Written = BTreeMap<u64, (String, Option<String>)>;

#[apply(concurrent_test!)]
async fn no_change_is_missed_or_delivered_twice_across_a_failover() {
    let mut cluster = support::cluster(3).await;
    let leader = cluster.leader().await;
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url.clone()).collect();
    // The writers use the surviving nodes. The watcher starts at the leader, which is stopped.
    let others: Vec<&str> = urls.iter().enumerate().filter(|(at, _)| *at != leader).map(|(_, url)| &url[..]).collect();
    let watcher = client(std::iter::once(&urls[leader][..]).chain(others.iter().copied()));
    let options = WatchOptions { from_revision: Some(Revision::new(1)), previous: true, deletes: None };
    // The last revision to wait for. It is unknown until the writers finish.
    let last = Arc::new(AtomicU64::new(u64::MAX));
    let until = last.clone();
    let watching = tokio::spawn(async move {
        let mut messages = pin!(watcher.watch(&Selector::Range(KeyRange::prefix("k").unwrap()), options));
        let (mut delivered, mut settled) = (Vec::new(), 0);
        while settled < until.load(Ordering::Relaxed) {
            match messages.next().await.unwrap().unwrap() {
                WatchMessage::Changes { revision, events } => {
                    assert!(
                        revision > settled,
                        "revision {revision} was delivered already, or settled before: {settled}"
                    );
                    settled = revision;
                    delivered.extend(events.into_iter().map(|event| (revision, event)));
                }
                WatchMessage::Progress { revision, .. } => settled = settled.max(revision),
                other => panic!("{other:?}"),
            }
        }
        delivered
    });
    let write = |writer: usize, rounds: std::ops::Range<usize>| {
        let client = client(others.iter().copied());
        async move {
            let mut written = Written::new();
            for round in rounds {
                let name = format!("k{}", (writer + round) % 5);
                if round % 7 == 6 {
                    let reply = client.delete(&key(name.clone()), WriteOptions::default()).await.unwrap().value;
                    if reply.deleted == 1 {
                        written.insert(reply.revision, (name, None));
                    }
                } else {
                    let value = format!("{writer}-{round}");
                    let put = client.put(&key(name.clone()), value.clone().into(), WriteOptions::default()).await;
                    written.insert(put.unwrap().value.mod_revision, (name, Some(value)));
                }
            }
            written
        }
    };
    let writers = async {
        let mut written = Written::new();
        let (a, b) = tokio::join!(write(0, 0..60), write(1, 0..60));
        cluster.stop(leader).await;
        let (c, d) = tokio::join!(write(2, 60..120), write(3, 60..120));
        for part in [a, b, c, d] {
            written.extend(part);
        }
        written
    };
    let written = writers.await;
    last.store(*written.keys().next_back().unwrap(), Ordering::Relaxed);
    let delivered = tokio::time::timeout(PATIENCE, watching).await.expect("all changes are delivered").unwrap();
    let mut state: BTreeMap<String, String> = BTreeMap::new();
    for ((revision, event), (expected, (name, text))) in delivered.iter().zip(&written) {
        let (key, value) = value(event);
        let value = value.map(|value| String::from_utf8(value.to_vec()).unwrap());
        assert_eq!((revision, key, &value), (expected, name.as_bytes(), text));
        let (WatchEvent::Put { prev, .. } | WatchEvent::Delete { prev, .. }) = event;
        let prev = prev.as_ref().map(|Record { value, .. }| value.clone().unwrap());
        assert_eq!(prev.as_deref(), state.get(name).map(String::as_bytes), "what was there before {revision}");
        match text {
            Some(text) => state.insert(name.clone(), text.clone()),
            None => state.remove(name),
        };
    }
    assert_eq!(delivered.len(), written.len());
}

#[apply(current_thread_test!)]
async fn an_idle_watch_gets_progress_notifications_that_report_a_lost_leader() {
    let mut cluster = support::cluster(2).await;
    let http = Http::new(&cluster.nodes[0].url);
    let put = http.put("a", "1").await;
    let mut events = Events::open(&http, "/v1/watch?key=a&progress=100ms", &[]).await;
    for _ in 0..3 {
        let (name, id, message) = events.next().await.unwrap();
        let WatchMessage::Progress { leader: Some(_), .. } = message else { panic!("{message:?}") };
        assert_eq!((name.as_str(), id), ("progress", put.mod_revision));
    }
    cluster.stop(1).await;
    let lost =
        async { while !matches!(events.next().await.unwrap().2, WatchMessage::Progress { leader: None, .. }) {} };
    tokio::time::timeout(Duration::from_secs(30), lost).await.expect("a watch says that nobody leads");
}
