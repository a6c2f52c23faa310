//! Logs and remembers rejected peer messages, on the sender and on the receiver.
//!
//! After a recovery, a leftover node of the old cluster calls members that now have another cluster id. openraft treats
//! a rejection as an unreachable peer and retries forever, so the reason is kept here, one per member. The same
//! rejection is logged once per [`PAUSE`].

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::types::NodeId;

/// From one line about the same thing to the next. A refusal counts as the present state for as long: a node without a
/// leader calls the others more often than that, whatever its timers.
const PAUSE: Duration = Duration::from_secs(60);

/// What other members say when they refuse this node's messages, and what this node refuses.
#[derive(Debug, Default)]
pub(in crate::raft) struct Rejections {
    latest: Mutex<BTreeMap<NodeId, RejectionRecord>>,
    /// When a message from another cluster was last logged.
    stranger_told: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct RejectionRecord {
    reason: String,
    at: Instant,
    told: Instant,
}

impl Rejections {
    /// A member has refused a message of this node.
    pub(in crate::raft) fn note(&self, by: NodeId, address: &str, reason: &str) {
        self.note_at(clock::now(), by, address, reason);
    }

    fn note_at(&self, now: Instant, by: NodeId, address: &str, reason: &str) {
        let mut latest = self.latest.lock();
        let known = latest.get(&by).filter(|known| known.reason == reason).map(|known| known.told);
        let told = known.filter(|told| now.saturating_duration_since(*told) < PAUSE).unwrap_or_else(|| {
            tracing::warn!(member = by.get(), address, reason, "a member rejects this node's messages");
            now
        });
        latest.insert(by, RejectionRecord { reason: reason.to_owned(), at: now, told });
    }

    /// The latest refusal, if there was one of late.
    pub(in crate::raft) fn recent(&self) -> Option<String> {
        self.recent_at(clock::now())
    }

    fn recent_at(&self, now: Instant) -> Option<String> {
        let latest = self.latest.lock();
        let (by, refusal) = latest.iter().max_by_key(|(_, refusal)| refusal.at)?;
        let fresh = now.saturating_duration_since(refusal.at) < PAUSE;
        fresh.then(|| format!("member {by} rejects this node: {}", refusal.reason))
    }

    /// A message of another cluster has come, and was refused.
    pub(in crate::raft) fn note_foreign_cluster(&self, error: &dyn std::fmt::Display) {
        let mut told = self.stranger_told.lock();
        if told.is_none_or(|told| told.elapsed() >= PAUSE) {
            *told = Some(clock::now());
            tracing::warn!(%error, "rejected a message from a node of another cluster");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_known_for_a_while_and_the_latest_counts() {
        let (refusals, start) = (Rejections::default(), clock::now());
        assert_eq!(refusals.recent(), None);
        refusals.note_at(start, NodeId::new(2), "h2:1", "no");
        refusals.note_at(start + PAUSE / 2, NodeId::new(3), "h3:1", "never");
        assert_eq!(refusals.recent_at(start + PAUSE).as_deref(), Some("member 3 rejects this node: never"));
        assert_eq!(refusals.recent_at(start + PAUSE * 3 / 2), None);
    }

    #[test]
    fn the_same_refusal_is_told_once_in_a_while() {
        let (refusals, start) = (Rejections::default(), clock::now());
        for (at, reason, told) in [
            (start, "no", start),
            (start + PAUSE / 2, "no", start),
            (start + PAUSE, "no", start + PAUSE),
            (start + PAUSE * 3 / 2, "never", start + PAUSE * 3 / 2),
        ] {
            refusals.note_at(at, NodeId::new(2), "h2:1", reason);
            assert_eq!(refusals.latest.lock()[&NodeId::new(2)].told, told);
        }
    }
}
