//! The remaining time of many leases at once, for listings.
//!
//! The leader does not confirm its leadership for this. The times are for display, and nothing may rely on them.

use std::time::Duration;

use super::{LeaseManager, LeaseTimer};
use crate::clock;
use crate::types::LeaseId;

impl LeaseManager {
    /// The remaining time of each lease that has a timer; `None` unless this node runs the timers.
    pub(in crate::node) async fn remaining_times(&self, leases: &[LeaseId]) -> Option<Vec<Option<Duration>>> {
        if !self.raft.leads() {
            return None;
        }
        self.reduce_backlog().await;
        let mut table = self.table.lock();
        let now = clock::now();
        if !self.raft.leads() || table.term != Some(self.raft.term()) {
            return None;
        }
        table.catch_up(&self.raft, now).ok()?;
        let left = |timer: &LeaseTimer| match timer.is_expiring {
            true => Duration::ZERO,
            false => timer.expires_at.saturating_duration_since(now),
        };
        Some(leases.iter().map(|id| table.running.get(id).map(left)).collect())
    }
}
