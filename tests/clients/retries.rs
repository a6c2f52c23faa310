//! Which requests the client retries, at which endpoint, and which error it returns otherwise.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate::client::{Client, Consistency, Error, ListOptions, Precondition, ReadOptions, WriteOptions};
use quorate::types::{Key, KeyRange, Revision};
use quorate::wire::Code;

use crate::fake::{Reaction, Server, json, nobody, problem};

const PUT_REPLY: &str = r#"{"key":"k","create_revision":7,"mod_revision":7,"version":1,"lease":0}"#;

fn client(endpoints: &[&str]) -> Client {
    let endpoints = endpoints.iter().map(ToString::to_string);
    Client::builder().endpoints(endpoints).timeout(Duration::from_secs(5)).build().unwrap()
}

fn key() -> Key {
    Key::new("k").unwrap()
}

async fn put(client: &Client) -> Result<u64, Error> {
    let answer = client.put(&key(), Bytes::from_static(b"v"), WriteOptions::default()).await?;
    Ok(answer.value.mod_revision)
}

async fn get(client: &Client) -> Result<Option<Bytes>, Error> {
    Ok(client.get(&key(), ReadOptions::default()).await?.value.and_then(|record| record.value))
}

fn put_done() -> Reaction {
    json(200, PUT_REPLY)
}

fn value() -> Reaction {
    let headers = ["quorate-revision", "etag", "quorate-create-revision", "quorate-version"];
    let headers = headers.map(|name| (name.to_owned(), if name == "etag" { "\"7\"" } else { "7" }.to_owned()));
    Reaction::Answer { status: 200, headers: headers.into(), body: b"v".into() }
}

fn half(reaction: Reaction) -> Reaction {
    match reaction {
        Reaction::Answer { status, headers, body } => {
            Reaction::Half { status, headers, body: [body, vec![0; 9]].concat() }
        }
        other => other,
    }
}

#[apply(current_thread_test!)]
async fn a_write_that_was_never_sent_goes_to_the_next_endpoint() {
    let server = Server::script([put_done()]);
    assert_eq!(put(&client(&[&nobody(), &server.url])).await.unwrap(), 7);
    assert_eq!(server.requests().len(), 1);
}

#[apply(current_thread_test!)]
async fn an_error_response_is_reported_in_preference_to_a_connection_error_of_another_endpoint() {
    let survivor = Server::start(|_, _| problem(503, "no_quorum", true, "not_applied"));
    let error = get(&client(&[&nobody(), &survivor.url, &nobody()])).await.unwrap_err();
    assert!(error.to_string().contains(&format!("{}: because of no_quorum", survivor.url)), "{error}");
}

#[apply(current_thread_test!)]
async fn a_write_whose_connection_broke_has_an_unknown_outcome_and_is_not_retried() {
    for breaking in [Reaction::HangUp, half(put_done())] {
        let (broken, other) = (Server::script([breaking]), Server::script([put_done()]));
        let error = put(&client(&[&broken.url, &other.url])).await.unwrap_err();
        assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
        assert_eq!((broken.requests().len(), other.requests().len()), (1, 0));
    }
}

fn idempotent_client(endpoints: &[&str]) -> Client {
    let endpoints = endpoints.iter().map(ToString::to_string);
    Client::builder().endpoints(endpoints).timeout(Duration::from_secs(5)).retry_writes(true).build().unwrap()
}

#[apply(current_thread_test!)]
async fn a_write_with_an_idempotency_key_is_retried_until_its_outcome_is_known() {
    let unknown = || problem(504, "outcome_unknown", false, "unknown");
    let (broken, other) = (Server::script([Reaction::HangUp]), Server::script([unknown(), put_done()]));
    assert_eq!(put(&idempotent_client(&[&broken.url, &other.url])).await.unwrap(), 7);
    let sent: Vec<_> = broken.requests().into_iter().chain(other.requests()).collect();
    let names: Vec<_> = sent.iter().map(|request| request.header("idempotency-key").unwrap()).collect();
    assert_eq!(other.requests().len(), 2);
    assert!(names.iter().all(|name| *name == names[0] && name.len() == 32), "{names:?}");
    // If no retry learns the write's outcome before the deadline, it stays unknown, whatever the last error was.
    let lost = Server::start(|attempt, _| if attempt == 0 { Reaction::HangUp } else { unavailable() });
    let options = WriteOptions { timeout: Some(Duration::from_secs(1)), ..WriteOptions::default() };
    let error = idempotent_client(&[&lost.url]).put(&key(), Bytes::new(), options).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
}

fn unavailable() -> Reaction {
    problem(503, "no_leader", true, "not_applied")
}

#[apply(current_thread_test!)]
async fn the_client_drops_the_idempotency_key_of_a_write_whose_response_is_too_large_to_store() {
    let Reaction::Answer { status, headers, body } = problem(400, "bad_request", false, "not_applied") else {
        panic!()
    };
    let mut body: serde_json::Value = serde_json::from_slice(&body).unwrap();
    body["reason"] = "stored_response_too_large".into();
    let rejection = Reaction::Answer { status, headers, body: body.to_string().into() };
    let server = Server::script([rejection, put_done(), put_done()]);
    let client = idempotent_client(&[&server.url]);
    put(&client).await.unwrap();
    put(&client).await.unwrap();
    let named: Vec<_> = server.requests().iter().map(|request| request.header("idempotency-key").is_some()).collect();
    assert_eq!(named, [true, false, true]);
}

#[apply(current_thread_test!)]
async fn no_request_fails_after_the_server_closes_an_idle_connection() {
    let Reaction::Answer { status, headers, body } = put_done() else { panic!("it answers") };
    let server = Server::script([Reaction::Last { status, headers, body }, put_done()]);
    let client = client(&[&server.url]);
    put(&client).await.unwrap();
    server.hung_up().await;
    // Let the runtime notice the closed socket.
    tokio::task::yield_now().await;
    assert_eq!(put(&client).await.unwrap(), 7);
    assert_eq!(server.requests().len(), 2);
}

#[apply(current_thread_test!)]
async fn a_write_that_times_out_has_an_unknown_outcome() {
    let (silent, other) = (Server::script([Reaction::Silence]), Server::script([put_done()]));
    let client = client(&[&silent.url, &other.url]);
    // The timeout is long enough for the request to be sent.
    let options = WriteOptions { timeout: Some(Duration::from_secs(1)), ..WriteOptions::default() };
    let error = client.put(&key(), Bytes::new(), options).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
    assert_eq!((silent.requests().len(), other.requests().len()), (1, 0));
}

#[apply(current_thread_test!)]
async fn a_write_that_surely_was_not_applied_is_sent_again() {
    let no_leader = problem(503, "no_leader", true, "not_applied");
    let (first, second) = (Server::script([no_leader.clone()]), Server::script([no_leader, put_done()]));
    assert_eq!(put(&client(&[&first.url, &second.url])).await.unwrap(), 7);
    assert_eq!((first.requests().len(), second.requests().len()), (2, 2));
}

#[apply(current_thread_test!)]
async fn an_unknown_outcome_is_reported_as_unknown_even_if_it_is_retryable() {
    for retryable in [true, false] {
        let server = Server::script([problem(504, "outcome_unknown", retryable, "unknown")]);
        let error = put(&client(&[&server.url])).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::OutcomeUnknown));
        assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
        assert_eq!(server.requests().len(), 1);
    }
}

#[apply(current_thread_test!)]
async fn a_write_with_a_failed_precondition_is_not_retried() {
    let refusal = problem(412, "precondition_failed", false, "not_applied");
    let (server, other) = (Server::script([refusal]), Server::script([put_done()]));
    let error = put(&client(&[&server.url, &other.url])).await.unwrap_err();
    assert!(matches!(&error, Error::Refused(problem) if problem.code == Code::PreconditionFailed), "{error}");
    assert_eq!((server.requests().len(), other.requests().len()), (1, 0));
}

#[apply(current_thread_test!)]
async fn a_read_is_retried_at_the_next_endpoint_after_a_disconnect_a_timeout_or_a_503() {
    let unready = problem(503, "not_ready", true, "not_applied");
    for trouble in [Reaction::HangUp, half(value()), Reaction::Silence, unready] {
        let (broken, other) = (Server::script([trouble]), Server::script([value()]));
        let client = client(&[&broken.url, &other.url]);
        let options = ReadOptions { timeout: Some(Duration::from_secs(2)), ..ReadOptions::default() };
        let record = client.get(&key(), options).await.unwrap().value.unwrap();
        assert_eq!((record.value, record.mod_revision), (Some(Bytes::from_static(b"v")), 7));
        assert_eq!((broken.requests().len(), other.requests().len()), (1, 1));
    }
}

#[apply(current_thread_test!)]
async fn the_client_keeps_using_the_last_endpoint_that_responded() {
    let server = Server::script([value()]);
    let broken = Server::script([Reaction::HangUp]);
    let client = client(&[&broken.url, &server.url]);
    for _ in 0..3 {
        get(&client).await.unwrap();
    }
    assert_eq!((broken.requests().len(), server.requests().len()), (1, 3));
}

#[apply(current_thread_test!)]
async fn unreachable_endpoints_give_unavailable_within_the_deadline() {
    let client = Client::builder().endpoints([nobody(), nobody()]).timeout(Duration::from_secs(1)).build().unwrap();
    let began = tokio::time::Instant::now();
    for error in [put(&client).await.unwrap_err(), get(&client).await.unwrap_err()] {
        assert!(matches!(error, Error::Unavailable { attempts: 4.., .. }), "{error}");
    }
    assert!(began.elapsed() < Duration::from_secs(20));
}

#[apply(current_thread_test!)]
async fn a_response_that_is_not_from_quorate_is_an_error() {
    let page = || Reaction::Answer { status: 200, headers: Vec::new(), body: b"<html>hello".into() };
    let error = get(&client(&[&Server::script([page()]).url])).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { attempts: 1, .. }), "{error}");
    assert!(error.to_string().contains("status 200, '<html>hello'"), "{error}");
    let error = put(&client(&[&Server::script([page()]).url])).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { .. }), "{error}");
}

#[apply(current_thread_test!)]
async fn an_absent_key_is_not_an_error() {
    let server = Server::script([problem(404, "key_not_found", false, "not_applied")]);
    let client = client(&[&server.url]);
    let answer = client.get(&key(), ReadOptions::default()).await.unwrap();
    assert_eq!((answer.value, answer.revision), (None, Revision::new(7)));
    let deleted = client.delete(&key(), WriteOptions::default()).await.unwrap().value;
    assert_eq!((deleted.deleted, deleted.revision), (0, 7));
}

#[apply(current_thread_test!)]
async fn options_are_encoded_in_the_request() {
    let server = Server::start(|_, request| if request.method == "GET" { value() } else { put_done() });
    let client = client(&[&server.url]);
    let consistency = Consistency::Bounded { max_staleness: Duration::from_secs(2) };
    let timeout = Some(Duration::from_secs(50));
    let options = ReadOptions { consistency, min_revision: Some(Revision::new(5)), revision: None, timeout };
    client.get(&Key::new("a/ü").unwrap(), options).await.unwrap();
    for precondition in [Precondition::Match(Revision::new(3)), Precondition::Absent] {
        let options = WriteOptions { precondition, ..WriteOptions::default() };
        client.put(&key(), Bytes::from_static(b"\xff"), options).await.unwrap();
    }
    let [get, put_match, put_absent] = &server.requests()[..] else { panic!("three requests were sent") };
    assert_eq!(get.target, "/v1/kv/a/%C3%BC?consistency=bounded&max_staleness=2000ms&min_revision=5");
    let budget = get.header("quorate-timeout").and_then(|text| text.strip_suffix("ms")?.parse::<u64>().ok());
    assert!(budget.is_some_and(|budget| (20_000..=50_000).contains(&budget)), "{budget:?}");
    assert_eq!((put_match.header("if-match"), put_match.body.as_slice()), (Some("\"3\""), &b"\xff"[..]));
    assert_eq!(put_absent.header("if-none-match"), Some("*"));
}

#[apply(current_thread_test!)]
async fn a_listing_follows_its_cursors() {
    let page = |items: &str, next: &str| json(200, &format!(r#"{{"revision":7,"count":3,"items":[{items}]{next}}}"#));
    let item = |key: &str| {
        format!(r#"{{"key":"{key}","value":"v","create_revision":1,"mod_revision":1,"version":1,"lease":0}}"#)
    };
    let server =
        Server::script([page(&[item("a"), item("b")].join(","), r#","next_cursor":"x/=""#), page(&item("c"), "")]);
    let client = client(&[&server.url]);
    let records: Vec<_> = client.list(KeyRange::all(), ListOptions::default()).try_collect().await.unwrap();
    assert_eq!(records.iter().map(|record| &record.key[..]).collect::<Vec<_>>(), [b"a", b"b", b"c"]);
    let targets: Vec<_> = server.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv?start=&end=", "/v1/kv?start=&end=&cursor=x%2F%3D"]);
}

#[apply(current_thread_test!)]
async fn enabling_authentication_is_retried_with_the_setup_secret_and_then_with_the_new_token() {
    let done = || json(201, r#"{"id":"1","user":"root","token":"new","expires_unix_ms":null}"#);
    let refused = || problem(401, "unauthenticated", false, "not_applied");
    let (secret, new) = ("Bearer secret", "Bearer new");
    for (script, shown, outcome) in [
        (vec![Reaction::HangUp, done()], &[secret, secret][..], "Ok"),
        (vec![Reaction::HangUp, refused(), done()], &[secret, secret, new], "Ok"),
        (vec![Reaction::HangUp, refused()], &[secret, secret, new], "Err(OutcomeUnknown"),
        (vec![refused()], &[secret], "Err(Refused"),
    ] {
        let server = Server::script(script);
        let client = Client::builder().endpoints([server.url.clone()]).token("secret".to_owned()).build().unwrap();
        let result = client.enable_auth(&"root".parse().unwrap(), Some("new".into())).await.map(drop);
        assert!(format!("{result:?}").starts_with(outcome), "{result:?}");
        assert_eq!(server.requests().iter().filter_map(|sent| sent.header("authorization")).collect::<Vec<_>>(), shown);
    }
}
