//! Keeps the leases of a group alive on one stream: at once after the grant, and then after each third of the TTL.

use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::agents::Group;
use crate::messages::{KeepAliveRequest, LeaseResponse};

const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// How often etcd's Go client looks for leases that are due, and its pause after an error.
const TICK: Duration = Duration::from_millis(500);

/// The agent and the time of each keepalive without a response, by lease.
type Pending = HashMap<i64, (usize, Instant)>;

fn send_due(group: &Group, requests: &UnboundedSender<KeepAliveRequest>, pending: &mut Pending) {
    let now = Instant::now();
    for number in group.numbers.clone() {
        let agent = &group.fleet.agents[number];
        let id = agent.lease.get();
        let is_due = agent.renewed.get().is_none_or(|renewed| now >= renewed + group.fleet.ttl / 3);
        if id != 0 && is_due && !agent.is_expired.get() && !pending.contains_key(&id) {
            pending.insert(id, (number, now));
            // The responses report a broken stream.
            let _ = requests.send(KeepAliveRequest { id });
        }
    }
}

async fn serve_stream(group: &Group) -> Result<Infallible, Status> {
    let (requests, receiver) = mpsc::unbounded_channel();
    let mut pending = Pending::new();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while pending.is_empty() {
        ticks.tick().await;
        send_due(group, &requests, &mut pending);
    }
    let mut responses = group.connection.open::<_, LeaseResponse>(PATH, receiver).await?;
    loop {
        tokio::select! {
            _ = ticks.tick() => send_due(group, &requests, &mut pending),
            response = responses.message() => {
                let response = response?.ok_or_else(|| Status::unavailable("the stream ended"))?;
                if let Some((number, sent)) = pending.remove(&response.id) {
                    let agent = &group.fleet.agents[number];
                    agent.renewed.set(Some(sent));
                    agent.is_expired.set(response.ttl <= 0);
                }
            }
        }
    }
}

pub(crate) async fn run(group: Rc<Group>) {
    loop {
        let Err(status) = serve_stream(&group).await;
        group.connection.repair(PATH, &status).await;
        tokio::time::sleep(TICK).await;
    }
}
