//! Feeds to Kafka, against a stand-in for one broker.
//!
//! The stand-in speaks ApiVersions v3, Metadata v1 and Produce v3. It enforces two rules of Kafka's log: a batch may
//! not exceed `max.message.bytes`, and a compacted topic rejects a batch that has a record without a key.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use bytes::{Buf as _, BufMut as _};
use serde_json::{Value, json};

use super::add;
use crate::coordination::mirrors::{await_sync_error, cli_output};
use crate::coordination::syncs::{syncs, until};
use crate::http::Http;
use crate::support;

const TOPIC: &str = "changes";
const PARTITIONS: i32 = 2;

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const API_VERSIONS: i16 = 18;

const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_RECORD: i16 = 87;

/// The bytes of a record batch before its number of records.
const BATCH_HEADER_BYTES: usize = 57;

#[derive(Debug, Clone)]
struct Record {
    partition: i32,
    key: Option<String>,
    value: Option<Value>,
    headers: BTreeMap<String, String>,
}

struct Broker {
    port: u16,
    is_compacted: bool,
    max_message_bytes: usize,
    log: Mutex<Vec<Record>>,
}

impl Broker {
    fn start(is_compacted: bool, max_message_bytes: usize) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let broker = Arc::new(Self { port, is_compacted, max_message_bytes, log: Mutex::default() });
        let shared = broker.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let broker = shared.clone();
                std::thread::spawn(move || broker.serve(stream));
            }
        });
        broker
    }

    fn url(&self) -> String {
        format!("kafka://127.0.0.1:{}/{TOPIC}", self.port)
    }

    /// Waits until the broker has `count` records, and returns them.
    async fn records(&self, count: usize) -> Vec<Record> {
        until("the records arrive", async || Some(self.log.lock().unwrap().clone()).filter(|log| log.len() >= count))
            .await
    }

    fn serve(&self, mut stream: TcpStream) -> std::io::Result<()> {
        loop {
            let mut len = [0; 4];
            stream.read_exact(&mut len)?;
            let mut request = vec![0; u32::from_be_bytes(len) as usize];
            stream.read_exact(&mut request)?;
            let mut request = &request[..];
            let (api, _version, correlation_id) = (request.get_i16(), request.get_i16(), request.get_i32());
            let _client_id = string(&mut request);
            let mut response = correlation_id.to_be_bytes().to_vec();
            match api {
                API_VERSIONS => api_versions(&mut response),
                METADATA => self.metadata(&mut response),
                PRODUCE => self.produce(request, &mut response),
                other => panic!("the stand-in has no API {other}"),
            }
            stream.write_all(&[&(response.len() as u32).to_be_bytes()[..], &response].concat())?;
        }
    }

    fn metadata(&self, out: &mut Vec<u8>) {
        // One broker with the id 0 and no rack, which is also the controller.
        put_numbers(out, &[1, 0]);
        put_string(out, "127.0.0.1");
        out.put_i32(self.port.into());
        out.put_i16(-1);
        // One topic without an error, which is not internal.
        put_numbers(out, &[0, 1]);
        out.put_i16(0);
        put_string(out, TOPIC);
        out.put_u8(0);
        out.put_i32(PARTITIONS);
        for partition in 0..PARTITIONS {
            out.put_i16(0);
            // The broker is the leader, the only replica and the only in-sync replica.
            put_numbers(out, &[partition, 0, 1, 0, 1, 0]);
        }
    }

    fn produce(&self, mut request: &[u8], out: &mut Vec<u8>) {
        let request = &mut request;
        let (_transaction, acks, _timeout) = (string(request), request.get_i16(), request.get_i32());
        assert_eq!((acks, request.get_i32(), string(request).as_str(), request.get_i32()), (-1, 1, TOPIC, 1));
        let (partition, batch_bytes) = (request.get_i32(), request.get_i32() as usize);
        request.advance(BATCH_HEADER_BYTES);
        let count = request.get_i32();
        let records: Vec<Record> = (0..count).map(|_| record(request, partition)).collect();
        let error = if batch_bytes > self.max_message_bytes {
            MESSAGE_TOO_LARGE
        } else if self.is_compacted && records.iter().any(|record| record.key.is_none()) {
            INVALID_RECORD
        } else {
            self.log.lock().unwrap().extend(records);
            0
        };
        out.put_i32(1);
        put_string(out, TOPIC);
        put_numbers(out, &[1, partition]);
        out.put_i16(error);
        // The base offset, the append time and the throttle time.
        out.put_bytes(0, 8 + 8 + 4);
    }
}

fn api_versions(out: &mut Vec<u8>) {
    out.put_i16(0);
    // A compact array has its length plus one, and each of its items ends with its number of tagged fields.
    out.put_u8(4);
    for (api, version) in [(PRODUCE, 3), (METADATA, 1), (API_VERSIONS, 3)] {
        for number in [api, version, version] {
            out.put_i16(number);
        }
        out.put_u8(0);
    }
    out.put_i32(0);
    out.put_u8(0);
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[i32]) {
    out.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

fn string(input: &mut &[u8]) -> String {
    let len = input.get_i16().max(0) as usize;
    String::from_utf8(input.copy_to_bytes(len).to_vec()).unwrap()
}

/// A zigzag varint.
fn varint(input: &mut &[u8]) -> i64 {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = input.get_u8();
        number |= i64::from(byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            return (number >> 1) ^ -(number & 1);
        }
    }
}

fn nullable_text(input: &mut &[u8]) -> Option<String> {
    let len = usize::try_from(varint(input)).ok()?;
    Some(String::from_utf8(input.copy_to_bytes(len).to_vec()).unwrap())
}

fn record(input: &mut &[u8], partition: i32) -> Record {
    let (_len, _attributes, _time, _offset) = (varint(input), input.get_u8(), varint(input), varint(input));
    let (key, value, headers) = (nullable_text(input), nullable_text(input), varint(input));
    let headers = (0..headers).map(|_| (nullable_text(input).unwrap(), nullable_text(input).unwrap())).collect();
    Record { partition, key, value: value.map(|value| serde_json::from_str(&value).unwrap()), headers }
}

fn of_type<'a>(records: &'a [Record], kind: &str) -> Vec<&'a Record> {
    records.iter().filter(|record| record.value.as_ref().is_some_and(|event| event["type"] == kind)).collect()
}

#[apply(concurrent_test!)]
async fn status_events_have_a_key_only_on_a_compacted_topic() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for is_compacted in [false, true] {
        let broker = Broker::start(is_compacted, 1 << 20);
        let key = format!("{is_compacted}/k");
        http.put(&key, "1").await;
        let declared = json!({ "sink": broker.url(), "data": [{ "from": key }] });
        add(&http, &format!("/v1/syncs/{is_compacted}"), declared).await;
        broker.records(5).await;
        http.send("DELETE", &format!("/v1/kv/{key}"), &[], "").await;
        let records = broker.records(6).await;
        for kind in ["quorate.snapshot", "quorate.progress"] {
            let status = of_type(&records, kind);
            assert_eq!(status[0].partition + status[1].partition, 1, "both partitions get it");
            let source = status[0].value.as_ref().unwrap()["source"].as_str().unwrap();
            let expected = is_compacted.then(|| format!("{source}/{kind}"));
            assert!(status.iter().all(|record| record.key == expected), "{status:?}");
        }
        assert_eq!(of_type(&records, "quorate.delete")[0].key, Some(key), "without the option, it is no tombstone");
    }
}

#[apply(concurrent_test!)]
async fn tombstones_replace_deletes() {
    let node = support::single_node().await;
    let (http, broker) = (Http::new(&node.url), Broker::start(true, 1 << 20));
    let sink = format!("{}#tombstones", broker.url());
    cli_output(&http, &format!("sync add topic --to {} --data k/ --changes-only --tombstones", broker.url()));
    assert_eq!(syncs(&http).await[0].sink, Some(sink));
    http.put("k/1", "1").await;
    http.send("DELETE", "/v1/kv/k/1", &[], "").await;
    let records = broker.records(2).await;
    let (put, tombstone) = (&records[0], &records[1]);
    assert_eq!((tombstone.key.as_deref(), &tombstone.value, tombstone.partition), (Some("k/1"), &None, put.partition));
    assert_eq!((&*tombstone.headers["ce_type"], &*tombstone.headers["ce_subject"]), ("quorate.delete", "k/1"));
}

#[apply(concurrent_test!)]
async fn batches_and_values_are_cut_down_to_max_message_bytes() {
    let node = support::single_node().await;
    let (http, broker) = (Http::new(&node.url), Broker::start(false, 4_000));
    let declared = json!({ "sink": broker.url(), "data": [{ "from": "k/" }], "changes_only": true });
    add(&http, "/v1/syncs/topic", declared).await;
    let value = |number: usize| "x".repeat(if number == 20 { 5_000 } else { 500 });
    let keys: Vec<String> = (0..60).map(|number| format!("k/{number:02}")).collect();
    let put = |number: usize| json!({ "put": { "key": keys[number], "value": value(number) } });
    http.txn(json!({ "success": (0..60).map(put).collect::<Vec<_>>() })).await;
    let mut records = broker.records(60).await;
    // The sort is stable, so each partition keeps its order.
    records.sort_by_key(|record| record.partition);
    assert!(records.is_sorted_by_key(|record| (record.partition, record.key.clone())));
    records.sort_by_key(|record| record.key.clone());
    assert_eq!(records.iter().filter_map(|record| record.key.clone()).collect::<Vec<_>>(), keys);
    for (number, record) in records.iter().enumerate() {
        let event = record.value.as_ref().unwrap();
        assert_eq!(
            (event.get("dataref").is_some(), event["data"].get("value").is_none()),
            (number == 20, number == 20)
        );
    }

    // Unlike an oversized value, an oversized key cannot be replaced with a `dataref` URL.
    http.put(&format!("k/{}", "k".repeat(3_000)), "1").await;
    await_sync_error(&http, "raise max.message.bytes").await;
}
