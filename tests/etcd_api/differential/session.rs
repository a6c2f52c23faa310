//! Runs the steps of a sequence against one server, etcd or Quorate.
//!
//! Replies are normalized only where two runs of etcd would differ too: ids, tokens, sizes, the time left of a lease,
//! the order of a set, and how events are batched.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::grpc::{JsonClient, Replies, next};
use crate::support::PATIENCE;

/// How long etcd must be silent before its events count as complete. It catches watchers up every 100 ms, and the
/// progress notifications of 3.4 can overtake events.
const ETCD_SILENCE: Duration = Duration::from_millis(500);

/// How long Quorate may take for an event that etcd has sent.
const EVENT_TIMEOUT: Duration = Duration::from_secs(15);

/// What a client does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    /// Calls a method.
    Call(String, Value),
    /// Starts a call that blocks, and waits until it has written its key.
    Start(String, Value),
    /// Returns the reply to the call that was started.
    Join,
    /// Sends further calls with the last token of this user. An unknown name is sent as the token itself.
    As(Option<String>),
    /// Sends a request on the watch stream, and returns its reply. A progress reply includes the events before it.
    Watch(Value),
    /// Sends a request on the watch stream that has no reply. If one comes, it is among the next events.
    WatchSilently(Value),
    /// Returns what has arrived on the watch stream, by watch id.
    Events,
    /// Closes the watch stream. The next request opens a new one.
    CloseWatch,
    /// Starts to observe an election, and returns the first reply.
    Observe(Value),
    /// Returns the next reply to the observer.
    Observed,
}

/// An action with etcd's reply.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) action: Action,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub(super) reply: Value,
}

impl Step {
    /// The method that it calls, if any.
    pub(super) fn method(&self) -> &str {
        match &self.action {
            Action::Call(method, _) | Action::Start(method, _) => method,
            Action::Watch(_) | Action::WatchSilently(_) | Action::Events => "Watch",
            Action::Observe(_) | Action::Observed => "Observe",
            Action::Join | Action::As(_) | Action::CloseWatch => "",
        }
    }
}

/// The client side of one sequence.
pub(super) struct Session {
    client: JsonClient,
    tokens: BTreeMap<String, String>,
    started: Option<JoinHandle<Value>>,
    watch: Option<WatchStream>,
    observer: Option<Replies>,
    /// The ids that the server chose for leases. Requests and replies have [`CHOSEN_LEASE`] in their place.
    chosen_leases: Vec<Value>,
}

/// Stands for the id that the server chose for the last lease that was requested without one.
pub(super) const CHOSEN_LEASE: i64 = 999_999;

/// A token that no server gave out.
pub(super) const FOREIGN_TOKEN: &str = "foreign.1";

impl Session {
    pub(super) fn new(url: &str) -> Self {
        let (client, tokens) = (JsonClient::new(url), BTreeMap::new());
        Self { client, tokens, started: None, watch: None, observer: None, chosen_leases: Vec::new() }
    }

    /// Runs an action. Against Quorate, `expected` is etcd's reply, which says how many events to wait for.
    pub(super) async fn run(&mut self, action: &Action, expected: Option<&Value>) -> Value {
        let mut reply = Value::Null;
        match action {
            Action::Call(method, request) => reply = self.call(method, request.clone()).await,
            Action::Start(method, request) => self.start(method.clone(), request.clone()).await,
            Action::Join => reply = self.started.take().unwrap().await.unwrap(),
            Action::As(user) => {
                let token = user.as_ref().map(|user| self.tokens.get(user).unwrap_or(user).as_str());
                self.client = self.client.with_token(token);
            }
            Action::Watch(request) => reply = self.watch().request(request).await,
            Action::WatchSilently(request) => self.watch().send(request),
            Action::Events => reply = self.watch().events(expected).await,
            Action::CloseWatch => self.watch = None,
            Action::Observe(request) => {
                reply = next(self.observer.insert(self.client.open("Observe", stream::iter([request.clone()])))).await;
            }
            Action::Observed => reply = next(self.observer.as_mut().unwrap()).await,
        }
        visit(&mut reply, &mut |name, value| {
            if ["cluster_id", "member_id", "raft_term"].contains(&name) {
                *value = json!("set");
            } else if ["ID", "lease"].contains(&name) && self.chosen_leases.contains(value) {
                *value = json!(CHOSEN_LEASE);
            }
        });
        if reply["leases"].is_array() {
            reply["leases"].as_array_mut().unwrap().sort_by_key(Value::to_string);
        }
        shorten_headers(&mut reply);
        reply
    }

    async fn call(&mut self, method: &str, mut request: Value) -> Value {
        if let Some(chosen) = self.chosen_leases.last() {
            visit(&mut request, &mut |name, value| {
                if ["ID", "lease"].contains(&name) && *value == CHOSEN_LEASE {
                    value.clone_from(chosen);
                }
            });
        }
        let mut reply = self.client.call(method, request.clone()).await;
        if reply.get("error").is_some() {
            return reply;
        }
        let member = reply["header"]["member_id"].clone();
        match method {
            "LeaseGrant" if request.get("ID").is_none() => self.chosen_leases.extend(reply.get("ID").cloned()),
            "LeaseTimeToLive" => {
                if (1..=reply["grantedTTL"].as_i64().unwrap_or(0)).contains(&reply["TTL"].as_i64().unwrap_or(0)) {
                    reply["TTL"] = json!("running");
                }
                if let Some(Value::Array(keys)) = reply.get_mut("keys") {
                    keys.sort_by_key(Value::to_string);
                }
            }
            "Authenticate" => {
                let token = std::mem::replace(&mut reply["token"], json!("set"));
                self.tokens.insert(request["name"].as_str().unwrap().to_owned(), token.as_str().unwrap().to_owned());
            }
            // A hash can be 0, and is then left out.
            "Hash" | "HashKV" => reply["hash"] = json!("any"),
            "Status" | "MemberList" => visit(&mut reply, &mut |name, value| match name {
                "leader" | "ID" if *value == member => *value = json!("this member"),
                "version" | "dbSize" | "dbSizeInUse" | "raftIndex" | "raftTerm" | "raftAppliedIndex" | "name"
                | "peerURLs" | "clientURLs" => *value = json!("set"),
                _ => {}
            }),
            _ => {}
        }
        reply
    }

    async fn start(&mut self, method: String, request: Value) {
        let client = self.client.clone();
        let revision = async || self.client.call("Range", json!({"key": "a"})).await["header"]["revision"].clone();
        let before = revision().await;
        let call = tokio::spawn(async move { client.call(&method, request).await });
        let written = async {
            while !call.is_finished() && revision().await == before {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(PATIENCE, written).await.expect("the call writes its key");
        self.started = Some(call);
    }

    fn watch(&mut self) -> &mut WatchStream {
        self.watch.get_or_insert_with(|| {
            let (requests, sent) = mpsc::unbounded();
            WatchStream { requests, replies: self.client.open("Watch", sent), arrived: BTreeMap::new() }
        })
    }
}

struct WatchStream {
    requests: mpsc::UnboundedSender<Value>,
    replies: Replies,
    /// By watch id: the events of each revision, and other responses.
    arrived: BTreeMap<String, Vec<Value>>,
}

impl WatchStream {
    fn send(&self, request: &Value) {
        // If the stream has ended, its error is the next reply.
        let _ = self.requests.unbounded_send(request.clone());
    }

    async fn request(&mut self, request: &Value) -> Value {
        self.send(request);
        loop {
            let mut reply = next(&mut self.replies).await;
            let is_reply = match request.as_object().unwrap().keys().next().unwrap().as_str() {
                "create_request" => reply["created"] == true,
                "cancel_request" => reply["canceled"] == true && reply.get("compact_revision").is_none(),
                _ => reply["watch_id"] == -1,
            };
            if is_reply || reply.get("error").is_some() {
                if request.get("progress_request").is_some() {
                    reply["events"] = json!(std::mem::take(&mut self.arrived));
                }
                return reply;
            }
            self.store(reply);
        }
    }

    async fn events(&mut self, expected: Option<&Value>) -> Value {
        loop {
            let wait = match expected.and_then(|reply| reply["events"].as_object()) {
                None => ETCD_SILENCE,
                Some(all) if all.iter().any(|(id, items)| self.lacks(id, items)) => EVENT_TIMEOUT,
                // A surplus event is detected by the next step that reads this stream.
                Some(_) => break,
            };
            let Ok(Some(reply)) = timeout(wait, self.replies.next()).await else { break };
            self.store(reply);
        }
        json!({"events": std::mem::take(&mut self.arrived)})
    }

    /// Whether the last item that etcd sent to this watcher has yet to come.
    fn lacks(&self, id: &str, expected: &Value) -> bool {
        let position = |item: &Value| item[0]["kv"]["mod_revision"].as_i64().unwrap_or(i64::MAX);
        let last = self.arrived.get(id).and_then(|items| items.last());
        last.map(position) < expected.as_array().and_then(|items| items.last()).map(position)
    }

    /// Records a watch response. A revision split over two responses becomes two items, which shows as a difference.
    fn store(&mut self, mut reply: Value) {
        let items = self.arrived.entry(reply["watch_id"].as_i64().unwrap_or(0).to_string()).or_default();
        let revision = |event: &Value| event["kv"]["mod_revision"].as_i64();
        let header = reply["header"]["revision"].as_i64();
        match reply.get_mut("events").and_then(Value::as_array_mut) {
            Some(events) if events.iter().all(|event| revision(event) <= header) => {
                items.extend(events.chunk_by(|one, other| revision(one) == revision(other)).map(|same| json!(same)));
            }
            _ => items.push(reply),
        }
    }
}

/// Calls `each` with the name and the value of every field, at any depth.
pub(super) fn visit(json: &mut Value, each: &mut dyn FnMut(&str, &mut Value)) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, each)),
        Value::Object(fields) => {
            for (name, value) in fields {
                each(name, value);
                visit(value, each);
            }
        }
        _ => {}
    }
}

/// Replaces a header that has all its fields by its revision.
fn shorten_headers(reply: &mut Value) {
    visit(reply, &mut |name, header| {
        if name == "header" && ["cluster_id", "member_id", "raft_term"].iter().all(|id| header.get(id).is_some()) {
            *header = json!(header["revision"].as_i64().unwrap_or(0));
        }
    });
}
