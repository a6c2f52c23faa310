//! Large pages, transactions and watch messages, also of values that JSON escapes make six times as long.

use quorate::client::WriteOptions;
use quorate::wire::{TxnOp, TxnPut, TxnRequest, WatchEvent, WatchMessage};

use super::Lines;
use crate::coordination::client;
use crate::coordination::syncs::{add, until};
use crate::http::Http;
use crate::support;

const MIB: usize = 1024 * 1024;

/// The events of the first revision from `from` on, with their previous values.
async fn first_changes(http: &Http, from: u64) -> Vec<WatchEvent> {
    let mut lines = Lines::open(http, &format!("/v1/watch?prev=true&from_revision={from}"), None).await;
    loop {
        let line = lines.line().await.unwrap();
        assert!(line.len() <= 64 * MIB, "released clients refuse a message of {} bytes", line.len());
        if let WatchMessage::Changes { events, .. } = WatchMessage::from_json(&line).unwrap() {
            return events;
        }
    }
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn pages_are_bounded_by_their_encoded_size_and_a_mirror_copies_them() {
    let (source, mirror) = (support::single_node().await, support::single_node().await);
    let (http, copy) = (Http::new(&source.url), Http::new(&mirror.url));
    for key in ["z/1", "z/2", "z/3"] {
        http.put(key, vec![0; 1_000_000]).await;
    }
    let first = http.list("prefix=z/").await;
    assert_eq!((first.count, first.items.len()), (3, 2));
    let second = http.list(&format!("cursor={}", first.next_cursor.unwrap())).await;
    assert_eq!((&second.items[0].key[..], second.next_cursor), (&b"z/3"[..], None));
    add(&copy, "/v1/syncs/z", &[&source.url], "z/", "z/").await;
    until("all keys are copied", async || (copy.list("count_only").await.count == 3).then_some(())).await;
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn json_escaping_pushes_neither_a_transaction_nor_its_watch_message_over_the_size_limit() {
    let node = support::single_node().await;
    let value = bytes::Bytes::from(vec![0; 3_000_000]);
    let put = |key: &'static str| TxnOp::Put(TxnPut { key: key.into(), value: value.clone(), lease: 0 });
    let request = TxnRequest { success: vec![put("a"), put("b")], ..TxnRequest::default() };
    let client = client([&node.url[..]]);
    client.txn(&request, WriteOptions::default()).await.unwrap();
    let revision = client.txn(&request, WriteOptions::default()).await.unwrap().value.revision;
    let events = first_changes(&Http::new(&node.url), revision).await;
    assert_eq!(events.len(), 2);
    for event in events {
        assert!(super::value(&event).1 == Some(&value[..]) && event.prev().unwrap().value.as_ref() == Some(&value));
    }
}

#[apply(long_tier!)]
#[apply(current_thread_test!)]
async fn previous_values_that_do_not_fit_in_a_message_are_marked_as_missing() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for number in 10..23 {
        http.put(&format!("k/{number}"), vec![0xFF; 4 * MIB]).await;
    }
    let deleted = http.txn(serde_json::json!({ "success": [{ "delete": { "prefix": "k/" } }] })).await;
    let events = first_changes(&http, deleted.revision).await;
    let seen: Vec<_> = events.iter().map(|event| (event.prev().is_some(), event.is_prev_missing())).collect();
    assert_eq!(seen, [vec![(true, false); 11], vec![(false, true); 2]].concat());
}

#[apply(current_thread_test!)]
async fn watchers_that_wait_for_memory_each_get_all_events_of_a_large_revision_with_the_requested_fields() {
    let node = support::single_node_with(|api| api.answer_bytes_max = MIB).await;
    let http = Http::new(&node.url);
    let mut watchers = Vec::new();
    for options in ["prev=true", "keys_only=true", "prev=false"].repeat(4) {
        watchers.push((options, Lines::open(&http, &format!("/v1/watch?prefix=p/&{options}"), None).await));
    }
    let puts = (0..1_000).map(|number| serde_json::json!({ "put": { "key": format!("p/{number}"), "value": "v" } }));
    http.txn(serde_json::json!({ "success": puts.collect::<Vec<_>>() })).await;
    http.txn(serde_json::json!({ "success": [{ "delete": { "prefix": "p/" } }] })).await;
    let read = async |(options, mut lines): (&str, Lines)| {
        let mut seen = Vec::new();
        while seen.len() < 2 {
            let message: serde_json::Value = serde_json::from_slice(&lines.line().await.unwrap()).unwrap();
            if let Some(events) = message["events"].as_array() {
                let having = |field: &str| events.iter().filter(|event| event.get(field).is_some()).count();
                seen.push((events.len(), having("value"), having("prev")));
            }
        }
        let all_if = |condition: bool| 1_000 * usize::from(condition);
        let expected = [(1_000, all_if(options != "keys_only=true"), 0), (1_000, 0, all_if(options == "prev=true"))];
        assert_eq!(seen, expected, "{options}");
    };
    futures::future::join_all(watchers.into_iter().map(&read)).await;
}
