//! The bounded set of cluster events that this node has in memory.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::clock;
use crate::types::WallTime;

/// The most events of alarms, and the most other events. A flapping alarm must not displace the elections.
const EVENTS_MAX: usize = 200;

/// A longer subject or detail is truncated.
const TEXT_BYTES_MAX: usize = 400;

/// One event. Events sort by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClusterEvent {
    /// By the clock of `node`.
    pub(crate) at: WallTime,
    /// The name of the member that recorded the event.
    pub(crate) node: String,
    /// Text, so that a member can pass on the kinds of a newer version.
    pub(crate) kind: String,
    /// The name of the alarm that was raised or cleared.
    pub(crate) alarm: Option<String>,
    pub(crate) subject: String,
    pub(crate) detail: String,
}

/// The hash of an event.
pub(in crate::node) type EventId = u64;

/// One message of an exchange between two members.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct EventOffer {
    /// All events that the sender has.
    pub(super) known: BTreeSet<EventId>,
    /// The events that the receiver lacks, as far as the sender knows.
    pub(super) events: Vec<ClusterEvent>,
}

/// The newest events of all members.
#[derive(Debug, Default)]
pub(in crate::node) struct EventLog {
    node: String,
    /// The events of alarms are in the second map.
    events: Mutex<[BTreeMap<ClusterEvent, EventId>; 2]>,
    /// Notified when an exchange with the other members is due.
    pub(super) changed: Notify,
}

fn truncated(text: &str) -> String {
    match text.char_indices().find(|(at, _)| *at >= TEXT_BYTES_MAX) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text.to_owned(),
    }
}

impl EventLog {
    pub(in crate::node) fn new(node: String) -> Self {
        Self { node, ..Self::default() }
    }

    /// Records an event that happens now.
    pub(in crate::node) fn record(&self, kind: &str, alarm: Option<&str>, subject: &str, detail: &str) {
        self.insert(ClusterEvent {
            at: clock::wall(),
            node: self.node.clone(),
            kind: kind.to_owned(),
            alarm: alarm.map(str::to_owned),
            subject: truncated(subject),
            detail: truncated(detail),
        });
        self.changed.notify_one();
    }

    fn insert(&self, event: ClusterEvent) {
        let id = xxh3_64(&postcard::to_vec(&event).unwrap_or_default());
        let mut all = self.events.lock();
        let events = &mut all[usize::from(event.alarm.is_some())];
        events.insert(event, id);
        if events.len() > EVENTS_MAX {
            events.pop_first();
        }
    }

    /// The first message of an exchange.
    pub(super) fn first_offer(&self) -> EventOffer {
        EventOffer {
            known: self.events.lock().iter().flat_map(BTreeMap::values).copied().collect(),
            events: Vec::new(),
        }
    }

    /// Stores another member's events, and returns those that it lacks.
    pub(in crate::node) fn merge(&self, offer: EventOffer) -> EventOffer {
        offer.events.into_iter().for_each(|event| self.insert(event));
        let mut reply = EventOffer::default();
        for (event, id) in self.events.lock().iter().flatten() {
            reply.known.insert(*id);
            if !offer.known.contains(id) {
                reply.events.push(event.clone());
            }
        }
        reply
    }

    pub(super) fn newest_first(&self) -> Vec<ClusterEvent> {
        let mut events: Vec<_> = self.events.lock().iter().flat_map(BTreeMap::keys).cloned().collect();
        events.sort_unstable_by(|one, other| other.cmp(one));
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_alarms_is_bounded_and_displaces_no_election_on_any_member() {
        let one = EventLog::new("n1".into());
        let other = EventLog::new("n2".into());
        one.record("leader_elected", None, "n1", "");
        for number in 0..2 * EVENTS_MAX {
            other.record("alarm_raised", Some("quota_full"), &number.to_string(), &"€".repeat(TEXT_BYTES_MAX));
        }
        let last = other.merge(one.merge(other.merge(one.first_offer())));
        let events = one.newest_first();
        assert_eq!((last.events.len(), events.len()), (0, EVENTS_MAX + 1));
        assert_eq!(events, other.newest_first());
        assert!(events.iter().all(|event| event.detail.len() < TEXT_BYTES_MAX + 8));
    }
}
