//! Watches and keepalives fail over from a member that has no leader or stops responding.

use std::time::Duration;

use futures::StreamExt as _;
use quorate::client::{Client, WatchOptions};
use quorate::types::{Key, LeaseId, Selector};
use quorate::wire::WatchMessage;

use crate::fake::{Reaction, Server, json};

const PATIENCE: Duration = Duration::from_secs(50);

fn client(servers: &[&Server]) -> Client {
    Client::builder().endpoints(servers.iter().map(|server| server.url.clone())).timeout(PATIENCE).build().unwrap()
}

fn progress(revision: u64, leader: Option<&str>) -> WatchMessage {
    WatchMessage::Progress { revision, leader: leader.map(str::to_owned), at_unix_ms: 0 }
}

fn changes(revision: u64) -> WatchMessage {
    WatchMessage::Changes { revision, events: Vec::new() }
}

/// A member that sends these messages to each watch, and then nothing.
fn member(messages: &[WatchMessage]) -> Server {
    let lines: String = messages.iter().map(|message| serde_json::to_string(message).unwrap() + "\n").collect();
    Server::script([Reaction::Unfinished(lines.into())])
}

/// The first messages of a watch.
async fn watch(servers: &[&Server], count: usize) -> Vec<WatchMessage> {
    let messages = client(servers).watch(&Selector::Key(Key::new("k").unwrap()), WatchOptions::default());
    tokio::time::timeout(PATIENCE, messages.take(count).map(Result::unwrap).collect()).await.unwrap()
}

#[apply(current_thread_test!)]
async fn a_watch_delivers_events_from_a_leaderless_member_and_then_resumes_at_the_next_endpoint() {
    let cut_off = member(&[progress(1, None), changes(2), progress(3, None), changes(99)]);
    let healthy = member(&[progress(3, Some("n2")), changes(4)]);
    let expected = [progress(1, None), changes(2), progress(3, None), progress(3, Some("n2")), changes(4)];
    assert_eq!(watch(&[&cut_off, &healthy], 5).await, expected);
    assert!(healthy.requests()[0].target.ends_with("from_revision=4"));
}

#[apply(current_thread_test!)]
async fn a_watch_fails_over_when_its_member_stops_responding_or_closes_the_stream() {
    let silent = member(&[progress(1, Some("n1"))]);
    let stopping = member(&[WatchMessage::End { revision: 1, reason: "it stops".to_owned() }]);
    let healthy = member(&[changes(2)]);
    assert_eq!(watch(&[&silent, &stopping, &healthy], 2).await, [progress(1, Some("n1")), changes(2)]);
}

#[apply(current_thread_test!)]
async fn a_watch_reconnects_less_often_after_finding_every_member_leaderless() {
    let leaderless = member(&(1..=6).map(|revision| progress(revision, None)).collect::<Vec<_>>());
    let revisions: Vec<_> = watch(&[&leaderless], 5).await.iter().map(WatchMessage::revision).collect();
    assert_eq!(revisions, [1, 2, 1, 6, 1]);
}

#[apply(current_thread_test!)]
async fn a_keepalive_tries_every_endpoint_with_a_short_timeout_before_using_a_longer_timeout() {
    let renewed = json(200, r#"{"id":1,"ttl_seconds":5}"#);
    let (first, second) = (Server::script([Reaction::Silence, renewed]), Server::script([Reaction::HangUp]));
    client(&[&first, &second]).keep_lease_alive(LeaseId::new(1), None).await.unwrap();
    let timeouts = |server: &Server| -> Vec<u64> {
        let requests = server.requests();
        requests
            .iter()
            .map(|sent| sent.header("quorate-timeout").unwrap().trim_end_matches("ms").parse().unwrap())
            .collect()
    };
    assert!(matches!(timeouts(&first)[..], [1_000, later] if later > 1_000), "{:?}", timeouts(&first));
    assert_eq!(timeouts(&second), [1_000]);
}
