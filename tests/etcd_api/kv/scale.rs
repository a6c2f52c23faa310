//! Large ranges. Their cost is measured in rows read, not in time.

use std::sync::Arc;

use quorate::internals::clock;
use quorate::internals::node::{Consistency, ReadOptions};
use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::{Principal, StateConfig, StateMachine, Txn, TxnOp};
use quorate::types::{Key, KeyRange, LeaseId, LogIndex, LogPosition, NodeId, Revision, Term, WallTime};

use super::*;
use crate::storage::MemoryEngine;
use crate::support::PATIENCE;

/// More than a transaction over HTTP may return.
const KEYS: i64 = 12_000;
const PAGE: i64 = 200;

fn name(number: i64) -> String {
    format!("k/{number:06}")
}

pub(super) async fn fill(node: &TestNode, keys: i64, value: &str) {
    let value = bytes(value);
    let put = |number| TxnOp::Put { key: Key::new(name(number)).unwrap(), value: value.clone(), lease: LeaseId::ZERO };
    for first in (0..keys).step_by(1_000) {
        let txn = Txn { success: (first..keys.min(first + 1_000)).map(put).collect(), ..Txn::default() };
        node.node.write(txn, Principal::Anonymous, None, clock::now() + PATIENCE).await.unwrap();
    }
}

async fn rows_read(nodes: &[TestNode]) -> i64 {
    let (consistency, deadline) = (Consistency::Stale, clock::now() + PATIENCE);
    let options = ReadOptions { consistency, min_revision: None, at_revision: None, local_only: false, deadline };
    let mut rows = 0;
    for node in nodes {
        rows += node.node.read(options).await.unwrap().view.rows_read();
    }
    rows.cast_signed()
}

/// Lists all keys as Kubernetes does, each page at the next member. Keys are created and deleted between the pages.
async fn list_while_writing(clients: &[Client]) {
    let mut request = RangeRequest { limit: PAGE, ..between("k/", "k0") };
    for (page, client) in (0..KEYS / PAGE).zip(clients.iter().cycle()) {
        let response = range(client, request.clone()).await.unwrap();
        let left = KEYS - page * PAGE;
        assert_eq!((response.count, response.more), (left, left > PAGE), "page {page}");
        assert_eq!(response.kvs[0].key, name(page * PAGE));
        request.key = [&response.kvs[PAGE as usize - 1].key[..], b"\0"].concat().into();
        if page == 0 {
            request.revision = revision(response.header);
        }
        let added = |suffix| put_op(&format!("{}{suffix}", name(KEYS - 1 - page)), "");
        txn(client, all_of([delete_op(&name(KEYS - 1 - page), ""), added("a"), added("b")])).await.unwrap();
    }
}

// If every page counted the rest of the range, these lists would read 30 rows for each key.
#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn a_paged_list_reads_each_key_a_few_times_also_if_its_pages_go_to_different_members() {
    for (members, rows_per_key) in [(1, 3), (3, 7)] {
        let cluster = cluster(members).await;
        let clients: Vec<_> = cluster.nodes.iter().map(|node| connect(&node.url)).collect();
        fill(&cluster.nodes[0], KEYS, "v").await;
        let before = rows_read(&cluster.nodes).await;
        list_while_writing(&clients).await;
        let rows = rows_read(&cluster.nodes).await - before;
        assert!((KEYS..=rows_per_key * KEYS).contains(&rows), "{members} members read {rows} rows for {KEYS} keys");
    }
}

#[apply(one_worker_test!)]
async fn counts_of_a_large_prefix_read_few_rows_while_it_changes() {
    let (node, client) = start().await;
    let (http, nodes) = (Http::new(&node.url), [node]);
    fill(&nodes[0], KEYS, "v").await;
    let count_only = RangeRequest { count_only: true, ..between("k/", "k0") };
    assert_eq!(range(&client, count_only.clone()).await.unwrap().count, KEYS);
    let before = rows_read(&nodes).await;
    for added in 1..=10 {
        put(&client, &format!("{}a", name(added * 997)), "").await.unwrap();
        assert_eq!(range(&client, count_only.clone()).await.unwrap().count, KEYS + added);
        let first = range(&client, RangeRequest { limit: 1, ..between("k/", "k0") }).await.unwrap();
        assert_eq!((first.count, first.kvs.len(), first.more), (KEYS + added, 1, true));
        assert_eq!(http.list("prefix=k/&limit=1").await.count.cast_signed(), KEYS + added);
    }
    let rows = rows_read(&nodes).await - before;
    assert!(rows < KEYS, "30 counts read {rows} rows");
}

#[apply(one_worker_test!)]
async fn paging_over_http_reads_each_key_a_few_times_with_and_without_a_cursor() {
    let nodes = [single_node().await];
    let http = Http::new(&nodes[0].url);
    fill(&nodes[0], KEYS, "v").await;
    for has_cursor in [true, false] {
        let before = rows_read(&nodes).await;
        let mut query = format!("prefix=k/&limit={PAGE}");
        for page in 0..KEYS / PAGE {
            let listing = http.list(&query).await;
            assert_eq!(listing.count.cast_signed(), if has_cursor { KEYS } else { KEYS - page * PAGE });
            query = match listing.next_cursor.filter(|_| has_cursor) {
                Some(cursor) => format!("cursor={cursor}&limit={PAGE}"),
                None => format!("start={}&end=k0&limit={PAGE}", name((page + 1) * PAGE)),
            };
        }
        let rows = rows_read(&nodes).await - before;
        assert!(rows <= 4 * KEYS, "{rows} rows for {KEYS} keys, cursor: {has_cursor}");
    }
}

/// Runs the count queries that an HTTP listing makes when it is paged with `revision` and `start`.
#[apply(concurrent_test!)]
fn counts_of_pages_at_a_revision_before_the_last_checkpoint_read_each_key_a_few_times() {
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
    let put = |number| {
        let put = TxnOp::Put { key: Key::new(name(number)).unwrap(), value: bytes("v"), lease: LeaseId::ZERO };
        let operation = Operation::Txn(Txn { success: vec![put], ..Txn::default() });
        Command::new(WallTime::ZERO, operation)
    };
    let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(0) };
    machine.apply_entry(position, &(0..=KEYS).map(put).collect::<Vec<_>>()).unwrap();
    machine.publish();
    machine.checkpointer().run().unwrap();
    let view = machine.reader().view_at(Revision::new(KEYS.cast_unsigned())).unwrap();
    for first in (0..KEYS).step_by(PAGE as usize) {
        let rest = KeyRange::new(name(first), Some(bytes("k0"))).unwrap();
        assert_eq!(view.count(&rest).unwrap().cast_signed(), KEYS - first);
    }
    assert!(view.rows_read().cast_signed() <= 3 * KEYS, "{} rows for {KEYS} keys", view.rows_read());
}

#[apply(one_worker_test!)]
async fn a_large_range_without_a_limit_returns_all_keys() {
    let (node, client) = start().await;
    fill(&node, KEYS, "v").await;
    let all = || range_op("k/", "k0");
    let responses = [
        range(&client, between("k/", "k0")).await.unwrap(),
        // Nine full ranges scan more keys than a writing transaction may, but this transaction only reads.
        first_range(txn(&client, all_of(vec![all(); 9])).await.unwrap()),
        first_range(txn(&client, all_of([all(), put_op("x", "")])).await.unwrap()),
    ];
    for response in responses {
        assert_eq!((response.kvs.len() as i64, response.count, response.more), (KEYS, KEYS, false));
    }
    let counts = vec![Request::RequestRange(RangeRequest { count_only: true, ..between("k/", "k0") }); 9];
    let refused = txn(&client, all_of(counts.into_iter().chain([put_op("y", "")]))).await.unwrap_err();
    assert!(refused.message().contains("more than 100000 keys"), "{refused}");
    assert_eq!(get(&client, "y").await.unwrap().count, 0);
}

#[apply(one_worker_test!)]
async fn a_range_larger_than_the_memory_for_responses_is_served() {
    const MIB: usize = 1024 * 1024;
    let node = single_node_with(|api| api.answer_bytes_max = 16 * MIB).await;
    let (client, value) = (connect(&node.url), "v".repeat(MIB));
    for number in 0..20 {
        put(&client, &name(number), &value).await.unwrap();
    }
    assert_eq!(range(&client, between("k/", "k0")).await.unwrap().kvs.len(), 20);
}

#[apply(one_worker_test!)]
async fn writes_do_not_wait_for_a_client_that_reads_an_oversized_response() {
    const MIB: usize = 1024 * 1024;
    // From "k/" to "k0".
    let all = json!({"key": "ay8=", "range_end": "azA="});
    for (path, body) in [("range", all.clone()), ("txn", json!({"success": [{"request_range": all}]}))] {
        let node = single_node_with(|api| api.answer_bytes_max = 16 * MIB).await;
        let (client, http) = (connect(&node.url), Http::new(&node.url));
        for number in 0..17 {
            put(&client, &name(number), &"v".repeat(MIB)).await.unwrap();
        }
        let request = http.client.post(format!("{}/v3/kv/{path}", node.url)).header("grpc-timeout", "60S");
        let unread = request.json(&body).send().await.unwrap();
        assert_eq!(unread.status(), 200);
        let metrics = http.client.get(format!("{}/metrics", node.url)).send().await.unwrap().text().await.unwrap();
        let counted =
            metrics.lines().find_map(|line| line.strip_prefix("quorate_http_in_flight_bytes{kind=\"answers\"} "));
        // The gateway's JSON encoding reserves no memory in addition to the protobuf message.
        assert_eq!(counted.unwrap().parse::<usize>().unwrap() / MIB, 17, "{path}");
        put(&client, "a", "1").await.unwrap();
    }
}

#[apply(one_worker_test!)]
async fn a_transaction_of_counts_stops_at_its_deadline() {
    // Too few keys for the count index, so each count scans all of them.
    const FEW_KEYS: i64 = 500;
    let nodes = [single_node_with(|api| api.scans_max = 1).await];
    let (client, http) = (connect(&nodes[0].url), Http::new(&nodes[0].url));
    fill(&nodes[0], FEW_KEYS, "v").await;
    put(&client, "a", "1").await.unwrap();
    let count = json!({"request_range": {"key": "ay8=", "range_end": "azA=", "count_only": true}});
    let counts = json!({"success": vec![json!({"request_txn": {"success": vec![count; 100]}}); 10]});
    let request = http.client.post(format!("{}/v3/kv/txn", http.url)).header("grpc-timeout", "100m");
    let status = request.json(&counts).send().await.unwrap().status();
    // Only one scan runs at a time, so this range returns only after the transaction has stopped scanning.
    range(&client, between("a", "b")).await.unwrap();
    let rows = rows_read(&nodes).await;
    assert!(status == 200 || rows < 1_000 * FEW_KEYS, "{status} after {rows} rows");
}

#[apply(one_worker_test!)]
async fn only_the_member_that_receives_a_write_reads_its_ranges_at_past_revisions() {
    const FEW_KEYS: i64 = 1_000;
    let cluster = cluster(3).await;
    let clients: Vec<_> = cluster.nodes.iter().map(|node| connect(&node.url)).collect();
    put(&clients[0], "a", "").await.unwrap();
    fill(&cluster.nodes[0], FEW_KEYS, "v").await;
    let all = DeleteRangeRequest { key: bytes("k/"), range_end: bytes("k0"), prev_kv: false };
    let past = revision(delete(&clients[0], all).await.unwrap().header) - 1;
    get(&clients[1], "a").await.unwrap();
    let before = rows_read(&cluster.nodes[1..2]).await;
    let read = |revision| Request::RequestRange(RangeRequest { revision, limit: 1, ..between("k/", "k0") });
    let reads = (0..10).map(|number| read(past - number % 2));
    let first = first_range(txn(&clients[0], all_of(reads.chain([put_op("a", "1")]))).await.unwrap());
    assert_eq!((first.count, first.more, &first.kvs[0].key), (FEW_KEYS, true, &bytes(&name(0))));
    assert_eq!(get(&clients[1], "a").await.unwrap().kvs[0].value, "1");
    // The other member scans the deleted keys once, unless its background sweep has found them already.
    let rows = rows_read(&cluster.nodes[1..2]).await - before;
    assert!(rows <= 5 * FEW_KEYS / 2, "{rows} rows");
}
