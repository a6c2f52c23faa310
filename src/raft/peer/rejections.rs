//! Logs and remembers rejected peer messages, on the sender and on the receiver.
//!
//! After a recovery, a leftover node of the old cluster calls members that now have another cluster id. openraft treats
//! a rejection as an unreachable peer and retries forever, so the reason is kept here, one per member. The same
//! rejection is logged once per [`LOG_INTERVAL`].

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::types::{ClusterId, NodeId};

/// The interval between log lines about the same rejection. A rejection also counts as recent for this long: with any
/// timers, a node without a leader calls the others more often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Recent rejections of this node's messages by other members, and of other clusters' messages by this node.
#[derive(Debug, Default)]
pub(in crate::raft) struct Rejections {
    latest: Mutex<BTreeMap<NodeId, RejectionRecord>>,
    /// When a message from another cluster was last logged.
    foreign_logged_at: Mutex<Option<Instant>>,
    /// The other cluster that called last, and when.
    foreign_caller: Mutex<Option<(ClusterId, Instant)>>,
}

#[derive(Debug)]
struct RejectionRecord {
    reason: String,
    at: Instant,
    logged_at: Instant,
}

impl Rejections {
    /// Records that member `by` has rejected a message of this node.
    pub(in crate::raft) fn note(&self, by: NodeId, address: &str, reason: &str) {
        self.note_at(clock::now(), by, address, reason);
    }

    fn note_at(&self, now: Instant, by: NodeId, address: &str, reason: &str) {
        let mut latest = self.latest.lock();
        let known = latest.get(&by).filter(|known| known.reason == reason).map(|known| known.logged_at);
        let logged_at =
            known.filter(|logged_at| now.saturating_duration_since(*logged_at) < LOG_INTERVAL).unwrap_or_else(|| {
                tracing::warn!(member = by.get(), address, reason, "a member rejects this node's messages");
                now
            });
        latest.insert(by, RejectionRecord { reason: reason.to_owned(), at: now, logged_at });
    }

    /// The latest rejection, if it is recent.
    pub(in crate::raft) fn recent(&self) -> Option<String> {
        self.recent_at(clock::now())
    }

    fn recent_at(&self, now: Instant) -> Option<String> {
        let latest = self.latest.lock();
        let (by, refusal) = latest.iter().max_by_key(|(_, refusal)| refusal.at)?;
        let fresh = now.saturating_duration_since(refusal.at) < LOG_INTERVAL;
        fresh.then(|| format!("member {by} rejects this node: {}", refusal.reason))
    }

    /// The other cluster whose message was recently rejected.
    pub(in crate::raft) fn recent_foreign_cluster(&self) -> Option<ClusterId> {
        self.foreign_caller.lock().filter(|(_, at)| at.elapsed() < LOG_INTERVAL).map(|(cluster, _)| cluster)
    }

    /// Logs that a message from another cluster was rejected, at most once per [`LOG_INTERVAL`].
    pub(in crate::raft) fn note_foreign_cluster(&self, cluster: ClusterId, error: &dyn std::fmt::Display) {
        *self.foreign_caller.lock() = Some((cluster, clock::now()));
        let mut logged_at = self.foreign_logged_at.lock();
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(clock::now());
            tracing::warn!(%error, "rejected a message from a node of another cluster");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_rejection_is_reported_until_it_expires() {
        let refusals = Rejections::default();
        let start = clock::now();
        assert_eq!(refusals.recent(), None);
        refusals.note_at(start, NodeId::new(2), "h2:1", "no");
        refusals.note_at(start + LOG_INTERVAL / 2, NodeId::new(3), "h3:1", "never");
        assert_eq!(refusals.recent_at(start + LOG_INTERVAL).as_deref(), Some("member 3 rejects this node: never"));
        assert_eq!(refusals.recent_at(start + LOG_INTERVAL * 3 / 2), None);
    }

    #[test]
    fn the_same_rejection_is_logged_once_per_interval() {
        let refusals = Rejections::default();
        let start = clock::now();
        for (at, reason, logged_at) in [
            (start, "no", start),
            (start + LOG_INTERVAL / 2, "no", start),
            (start + LOG_INTERVAL, "no", start + LOG_INTERVAL),
            (start + LOG_INTERVAL * 3 / 2, "never", start + LOG_INTERVAL * 3 / 2),
        ] {
            refusals.note_at(at, NodeId::new(2), "h2:1", reason);
            assert_eq!(refusals.latest.lock()[&NodeId::new(2)].logged_at, logged_at);
        }
    }
}
