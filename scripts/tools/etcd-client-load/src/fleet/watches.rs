//! The watches of a group, on one stream.
//!
//! Like etcd's Go client, it creates one watch at a time, resumes each after its last event when the stream breaks, and
//! gives up a watch that the server cancels.

use std::cell::Cell;
use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Instant;

use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::Status;

use crate::agents::{Agent, Group, SHARED_PREFIX, State, own_key, prefix_end};
use crate::connection::{RETRY_PAUSE, is_token_error, log_once};
use crate::messages::{WatchCreateRequest, WatchRequest, WatchResponse};

const PATH: &str = "/etcdserverpb.Watch/Watch";

#[derive(Clone, Copy)]
struct Watch {
    number: usize,
    is_shared: bool,
}

impl Watch {
    fn following(self) -> Self {
        Self { number: self.number + usize::from(self.is_shared), is_shared: !self.is_shared }
    }

    fn revision(self, agent: &Agent) -> &Cell<i64> {
        if self.is_shared { &agent.shared_revision } else { &agent.own_revision }
    }
}

struct Stream<'a> {
    group: &'a Group,
    requests: UnboundedSender<WatchRequest>,
    next: Watch,
    creating: Option<Watch>,
    by_id: HashMap<i64, Watch>,
}

impl Stream<'_> {
    fn create_next(&mut self) {
        while self.creating.is_none() && self.next.number < self.group.watching_end.get() {
            let watch = self.next;
            self.next = watch.following();
            let agent = &self.group.fleet.agents[watch.number];
            if agent.state.get() == State::Refused {
                continue;
            }
            let (key, range_end) = match watch.is_shared {
                true => (SHARED_PREFIX.to_owned(), prefix_end(SHARED_PREFIX)),
                false => (own_key(watch.number), String::new()),
            };
            let revision = watch.revision(agent).get();
            let start_revision = if revision == 0 { 0 } else { revision + 1 };
            // The responses report a broken stream.
            let _ = self
                .requests
                .send(WatchRequest { create: Some(WatchCreateRequest { key, range_end, start_revision }) });
            self.creating = Some(watch);
        }
    }

    fn receive(&mut self, response: WatchResponse) -> Result<(), Status> {
        if is_token_error(&response.cancel_reason) {
            return Err(Status::unauthenticated(response.cancel_reason));
        }
        let watch = if response.created { self.creating.take() } else { self.by_id.get(&response.watch_id).copied() };
        let Some(watch) = watch else { return Ok(()) };
        let fleet = &self.group.fleet;
        let agent = &fleet.agents[watch.number];
        let revision = watch.revision(agent);
        if response.canceled {
            log_once(&format!("a watch was canceled: {}", response.cancel_reason));
            agent.state.set(State::Refused);
            self.group.watch_answered.notify_one();
        } else if response.created {
            self.by_id.insert(response.watch_id, watch);
            if revision.get() == 0 {
                revision.set(response.header.unwrap_or_default().revision);
            }
            if watch.is_shared && agent.state.get() == State::Joining {
                agent.state.set(if fleet.is_joining.get() { State::Served } else { State::Refused });
                self.group.watch_answered.notify_one();
            }
        }
        for record in response.events.into_iter().filter_map(|event| event.kv) {
            if record.mod_revision <= revision.get() {
                fleet.repeated_events.set(fleet.repeated_events.get() + 1);
                continue;
            }
            revision.set(record.mod_revision);
            agent.shared_events.set(agent.shared_events.get() + i64::from(watch.is_shared));
            fleet.last_event.set(Instant::now());
        }
        Ok(())
    }
}

async fn serve_stream(group: &Group) -> Result<Infallible, Status> {
    let (requests, receiver) = mpsc::unbounded_channel();
    let next = Watch { number: group.numbers.start, is_shared: false };
    let mut stream = Stream { group, requests, next, creating: None, by_id: HashMap::new() };
    stream.create_next();
    while stream.creating.is_none() {
        group.watch_wanted.notified().await;
        stream.create_next();
    }
    let mut responses = group.connection.open(PATH, receiver).await?;
    loop {
        tokio::select! {
            () = group.watch_wanted.notified() => {}
            response = responses.message() => {
                stream.receive(response?.ok_or_else(|| Status::unavailable("the stream ended"))?)?;
            }
        }
        stream.create_next();
    }
}

pub(crate) async fn run(group: Rc<Group>) {
    loop {
        let Err(status) = serve_stream(&group).await;
        group.connection.repair(PATH, &status).await;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
