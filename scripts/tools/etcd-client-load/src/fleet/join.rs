//! The agents of a group join one after the other: a grant, a put, and two watches.

use std::rc::Rc;
use std::time::Instant;

use tonic::{Code, Status};

use crate::agents::{Fleet, Group, State, own_key};
use crate::connection::{REQUEST_TIME_MAX, RETRY_PAUSE, is_token_error};
use crate::messages::{GrantRequest, LeaseResponse};

fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unknown)
        || status.message().contains("too many requests")
        || is_token_error(status.message())
}

/// `None` if the request is refused, or the time to join is over.
async fn repeat<T>(fleet: &Fleet, request: impl AsyncFn() -> Result<T, Status>) -> Option<T> {
    while fleet.is_joining.get() {
        match request().await {
            Err(status) if is_transient(&status) => tokio::time::sleep(RETRY_PAUSE).await,
            result => return result.ok(),
        }
    }
    None
}

async fn register(group: &Group, number: usize) -> Option<()> {
    let Group { fleet, connection, .. } = group;
    let request = GrantRequest { ttl: fleet.ttl.as_secs() as i64 };
    let grant = async || connection.call("/etcdserverpb.Lease/LeaseGrant", request.clone(), REQUEST_TIME_MAX).await;
    let lease: LeaseResponse = repeat(fleet, grant).await?;
    fleet.agents[number].lease.set(lease.id);
    repeat(fleet, async || connection.put(&own_key(number), lease.id, REQUEST_TIME_MAX).await).await?;
    Some(())
}

pub(crate) async fn run(group: Rc<Group>) {
    for number in group.numbers.clone() {
        let agent = &group.fleet.agents[number];
        if register(&group, number).await.is_none() {
            agent.state.set(State::Refused);
        }
        group.watching_end.set(number + 1);
        group.watch_wanted.notify_one();
        while agent.state.get() == State::Joining {
            group.watch_answered.notified().await;
        }
        if agent.state.get() == State::Served {
            group.fleet.last_join.set(Instant::now());
        }
    }
}
