//! Fuzz targets for the public parsers and a node's client port. Those for private parsers are beside the parsers.
//!
//! Endpoints that make a node connect to an address are not fuzzed through the port; only their bodies are parsed.

#[path = "../src/test_support/fuzz.rs"]
mod fuzzer;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use quorate::internals::backup::format::layout;
use quorate::internals::backup::format::manifest::Manifest;
use quorate::internals::backup::format::report::StoredReport;
use quorate::internals::backup::format::seal::{Identities, OpenReader, Recipients, SealWriter};
use quorate::internals::backup::format::segment::SegmentReader;
use quorate::internals::backup::maintain::schedule::Schedule;
use quorate::internals::backup::store::{address, credentials};
use quorate::internals::config;
use quorate::internals::encryption::MasterKeys;
use quorate::internals::state::{Batch, snapshot};
use quorate::internals::workload::history;
use quorate::types::{ClusterId, Sink};
use quorate::wire::{SyncDeclaration, WatchMessage};

use crate::support;

fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)).unwrap()
}

/// The examples in fixtures of `name hex` lines.
fn examples(formats: &[&str]) -> Vec<Vec<u8>> {
    let text: Vec<u8> = formats.iter().flat_map(|format| fixture(&format!("{format}.txt"))).collect();
    str::from_utf8(&text).unwrap().lines().map(|line| hex::decode(line.split_once(' ').unwrap().1).unwrap()).collect()
}

#[apply(concurrent_test!)]
fn fuzzed_batches_round_trip() {
    let formats = ["commands-v1", "commands-v2", "commands-v4", "commands-v5", "commands-v5-users", "mirrors-v1"];
    fuzzer::run(examples(&formats), |bytes| {
        let Ok(commands) = Batch::from(bytes::Bytes::copy_from_slice(bytes)).commands() else { return false };
        assert_eq!(Batch::new(&commands).commands(), Ok(commands));
        true
    });
}

#[apply(concurrent_test!)]
fn fuzzed_snapshots_are_refused() {
    let sound = ["snapshot-v1.snapshot", "snapshot-v2.snapshot"].map(fixture);
    fuzzer::run(&sound, |bytes| {
        let is_taken = snapshot::verify_stream(bytes).is_ok();
        assert_eq!(is_taken, sound.iter().any(|file| file == bytes));
        is_taken
    });
}

#[apply(concurrent_test!)]
fn fuzzed_objects_of_archives_are_read_or_refused() {
    let (identities, public) = Identities::generate();
    let sealed = [vec![], vec![public]].map(|keys| {
        let mut writer = SealWriter::new(Vec::new(), &Recipients::parse(&keys).unwrap()).unwrap();
        writer.write_all(&[7; 500]).unwrap();
        writer.finish().unwrap().1
    });
    let objects = examples(&["backup-manifest-v1", "backup-proof-v1", "backup-segment-v1"]);
    fuzzer::run(objects.into_iter().chain(sealed), |bytes| {
        let is_whole = |mut reader: SegmentReader<&[u8]>| {
            std::iter::from_fn(|| reader.next_entry().transpose()).all(|entry| entry.is_ok())
        };
        let opened = OpenReader::new(std::io::Cursor::new(bytes.to_vec()), bytes.starts_with(b"age"), &identities);
        Manifest::decode(bytes, ClusterId::new(0xAB), 2).is_ok()
            | serde_json::from_slice::<StoredReport>(bytes).is_ok()
            | SegmentReader::new(bytes).is_ok_and(is_whole)
            | opened.is_ok_and(|mut reader| std::io::copy(&mut reader, &mut std::io::sink()).is_ok())
    });
}

#[apply(concurrent_test!)]
fn fuzzed_settings_are_resolved_or_refused() {
    let node = "name = 'n1'\ndata_dir = 'none'\n";
    let more = [
        "rtt = '80ms'\nhistory = '7d'\ninitial_cluster = ['n1=127.0.0.1:7481', 'n2=[::1]:7483']\naudit = 'read:a,write:'",
        "value_bytes_max = '1MiB'\ncatchup_limit = '5MB/s'\nconnections_max = 9\nremove_silent_after = '9h'\nwrite_time_target = '1s'",
        "[[backup]]\nname = 'main'\nurl = 'file:///none'\nflush_interval = '1s'\ndrill = '0 3 * * 1'",
    ];
    fuzzer::run(more.map(|more| format!("{node}{more}")), |bytes| {
        let Ok(text) = quorate::internals::codec::text::read(bytes) else { return false };
        quorate::internals::harness::resolve_settings(&text, Path::new("quorate.toml")).is_ok()
    });
}

#[apply(concurrent_test!)]
fn fuzzed_addresses_names_and_declarations_are_read_or_refused() {
    let layout = layout::Layout::new(ClusterId::new(7));
    let texts = [
        "s3://bucket/prefix",
        "kafka://h1:9092,h2:9092/topic",
        "nats://h:4222/a.b",
        "https://h:1/hook?a=b",
        "*/5 1-3 * * 1",
        "10GiB",
        &layout.log(1, 9, 3, true),
        r#"{"name":"main","url":"file:///none","flush_interval":"1s"}"#,
        r#"{"source":["http://h:1"],"data":[{"from":"a/","to":"b/"}],"period_ms":1000}"#,
        r#"{"revision":3,"events":[{"type":"delete","key":"a","mod_revision":3}]}"#,
    ];
    fuzzer::run(texts, |bytes| {
        let text = String::from_utf8_lossy(bytes);
        address::parse(&text).is_ok()
            | text.parse::<Sink>().is_ok()
            | text.parse::<Schedule>().is_ok()
            | text.parse::<config::HistoryRetention>().is_ok()
            | text.parse::<quorate::types::BaseUrl>().is_ok()
            | layout.log_range(&text).is_some()
            | layout.manifest_seq(&text).is_some()
            | (config::DECLARE.read)(&text, &[]).is_ok()
            | serde_json::from_slice::<SyncDeclaration>(bytes).is_ok()
            | WatchMessage::from_json(bytes).is_ok()
    });
}

#[apply(concurrent_test!)]
fn fuzzed_files_of_secrets_are_read_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    Identities::generate_into(&path).unwrap();
    let age = std::fs::read_to_string(&path).unwrap();
    fuzzer::run([age, "export AWS_ACCESS_KEY_ID='me'\r\n".into(), "5a".repeat(32)], |bytes| {
        std::fs::remove_file(&path).and_then(|()| std::fs::write(&path, bytes)).unwrap();
        Identities::from_file(&path).is_ok() | credentials::read(&path).is_ok() | MasterKeys::parse(bytes).is_ok()
    });
}

#[apply(concurrent_test!)]
fn fuzzed_histories_are_read_or_refused() {
    fuzzer::run([fixture("history-v1.history")], |bytes| history::read(bytes, &mut |_| {}).is_ok());
}

/// Request line, headers and body.
const REQUESTS: [(&str, &str, &str); 19] = [
    ("PUT /v1/kv/a%2Fb?ttl=30s", "If-None-Match: *\r\nIdempotency-Key: k1\r\nQuorate-Timeout: 5s\r\n", "value"),
    ("PUT /v1/kv/a?lease=77", "If-Match: \"3\", W/\"4\"\r\n", "value"),
    ("PUT /v1/kv/b", "Transfer-Encoding: chunked\r\n", "5\r\nvalue\r\n0\r\n\r\n"),
    ("GET /v1/kv/b?consistency=bounded&max_staleness=2s", "Accept: application/json;q=0.5, */*\r\n", ""),
    ("GET /v1/kv/b?consistency=stale&min_revision=1", "Authorization: Basic YWRhOnBhc3N3b3Jk\r\n", ""),
    ("GET /v1/kv?start=a&end=k&limit=1&order=desc&keys_only=true&revision=2", "", ""),
    ("GET /v1/digest?prefix=a", "", ""),
    ("GET /v1/changes?prefix=a&view=summary&since_unix_ms=1&to_revision=9", "", ""),
    ("GET /v1/undo?prefix=a&to_revision=1&preview_revision=2&lease_ttl=5s", "", ""),
    ("GET /v1/watch?prefix=a&from_revision=1&prev=true", "Last-Event-ID: 2\r\n", ""),
    ("GET /v1/audit?after=1", "", ""),
    ("DELETE /v1/kv?prefix=a", "", ""),
    (
        "POST /v1/txn",
        "",
        r#"{"compare":[{"key":"a","target":"version","op":"==","value":0}],"success":[{"put":{"key":"a","value":"v"}}],"failure":[{"get":{"prefix":"a","limit":2}},{"delete":{"key":"a"}}]}"#,
    ),
    ("POST /v1/leases", "", r#"{"ttl_seconds":30,"id":77}"#),
    ("POST /v1/locks/l", "", r#"{"ttl_seconds":5,"wait_seconds":0}"#),
    ("POST /v1/compact", "", r#"{"revision":1}"#),
    ("PUT /v1/quotas/q", "", r#"{"limit_bytes":20000000}"#),
    ("PUT /v1/auth/roles/r", "", r#"{"rights":[{"right":"read","prefix":"a"}]}"#),
    ("POST /v1/auth/tokens", "", r#"{"user":"ada","ttl_seconds":60}"#),
];

/// The response's status, or `None` if the node waits for more input or for an event.
fn status_of(address: &str, request: &[u8], patience: Duration) -> Option<u16> {
    // Compute `Content-Length` from the mutated body.
    let end = request.windows(4).position(|end| end == b"\r\n\r\n").unwrap_or(request.len());
    let more = format!("\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", request.len().saturating_sub(end + 4));
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(patience)).unwrap();
    stream.write_all(&[&request[..end], more.as_bytes(), request.get(end + 4..).unwrap_or_default()].concat()).ok()?;
    let mut line = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut line).ok()?;
    Some(str::from_utf8(&line[9..]).unwrap().parse().unwrap())
}

#[apply(current_thread_test!)]
async fn fuzzed_requests_cause_no_internal_error_and_the_node_keeps_serving() {
    let node = support::single_node().await;
    let address = node.url.trim_start_matches("http://");
    let requests = REQUESTS.map(|(line, headers, body)| format!("{line} HTTP/1.1\r\n{headers}\r\n{body}"));
    let read = || status_of(address, b"GET /v1/kv HTTP/1.1", support::PATIENCE);
    fuzzer::run(requests, |request| {
        let status = status_of(address, request, Duration::from_millis(200));
        assert_ne!(status, Some(500));
        status.is_some_and(|status| status < 300)
    });
    assert_eq!(read(), Some(200));
}
