//! Values that JSON escapes make six times as long, in pages, transactions and watch messages.

use quorate::api::model::{TxnOp, TxnPut, TxnRequest, WatchEvent, WatchMessage};
use quorate::client::WriteOptions;

use super::Lines;
use crate::http::Http;
use crate::syncs::{add, until};
use crate::{client, support};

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

#[tokio::test]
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

#[tokio::test]
async fn escapes_take_neither_a_transaction_nor_its_watch_message_over_the_limit() {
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

#[tokio::test]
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
