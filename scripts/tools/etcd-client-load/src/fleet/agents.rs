//! The state of all agents, and of each group that shares a connection.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::connection::Connection;

pub(crate) const OWN_PREFIX: &str = "fleet/agents/";
pub(crate) const SHARED_PREFIX: &str = "fleet/shared/";
pub(crate) const SHARED_KEY: &str = "fleet/shared/config";

pub(crate) fn own_key(number: usize) -> String {
    format!("{OWN_PREFIX}{number:08}")
}

/// The end of the range of a prefix that ends with a slash.
pub(crate) fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Joining,
    Served,
    /// A request was refused, or a watch was canceled.
    Refused,
}

#[derive(Default)]
pub(crate) struct Agent {
    pub(crate) state: Cell<State>,
    /// 0 before the grant.
    pub(crate) lease: Cell<i64>,
    pub(crate) is_expired: Cell<bool>,
    /// When the last acknowledged keepalive was sent.
    pub(crate) renewed: Cell<Option<Instant>>,
    /// The revision after which the watch of the agent's own key resumes. 0 before the watch is created.
    pub(crate) own_revision: Cell<i64>,
    /// The same for the shared prefix.
    pub(crate) shared_revision: Cell<i64>,
    /// The changes of the shared key that were delivered.
    pub(crate) shared_events: Cell<i64>,
}

pub(crate) struct Fleet {
    pub(crate) agents: Vec<Agent>,
    pub(crate) ttl: Duration,
    pub(crate) is_joining: Cell<bool>,
    pub(crate) last_join: Cell<Instant>,
    pub(crate) last_event: Cell<Instant>,
    /// Events that were delivered again, or out of order.
    pub(crate) repeated_events: Cell<usize>,
}

impl Fleet {
    pub(crate) fn new(agents: usize, ttl: Duration) -> Self {
        Self {
            agents: (0..agents).map(|_| Agent::default()).collect(),
            ttl,
            is_joining: Cell::new(true),
            last_join: Cell::new(Instant::now()),
            last_event: Cell::new(Instant::now()),
            repeated_events: Cell::new(0),
        }
    }

    pub(crate) fn served(&self) -> impl Iterator<Item = &Agent> {
        self.agents.iter().filter(|agent| agent.state.get() == State::Served)
    }
}

/// Agents that share a connection, as the users of one client of etcd's Go library do.
pub(crate) struct Group {
    pub(crate) fleet: Rc<Fleet>,
    pub(crate) numbers: Range<usize>,
    pub(crate) connection: Connection,
    /// The agents before this number have asked for their watches, or were refused.
    pub(crate) watching_end: Cell<usize>,
    pub(crate) watch_wanted: Notify,
    pub(crate) watch_answered: Notify,
}
