//! The last write that this node refused for space, which etcd's API reports as the alarm `NOSPACE`.
//!
//! Unlike etcd's alarm, it blocks no write, and it clears without an operator. A load balancer sends no writes to a
//! member that reports it, so clearing must not depend on a later write.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::state::{Quota, Quotas};

/// How long a refusal by the store's quota counts, unless space is freed earlier.
const QUOTA_EXPIRY: Duration = Duration::from_mins(10);

/// How long a refusal for disk space counts. A disk that stays full has the alarm `disk_nearly_full`.
const DISK_EXPIRY: Duration = Duration::from_secs(60);

/// Why a write was refused.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) enum Shortage {
    /// The quota of the whole store had no space for a write of at most this size.
    Quota {
        bytes: u64,
    },
    Disk,
}

/// The last refusal, and its time.
#[derive(Debug, Default)]
pub(in crate::node) struct NoSpaceAlarm(Mutex<Option<(Shortage, Instant)>>);

impl NoSpaceAlarm {
    pub(in crate::node) fn raise(&self, shortage: Shortage) {
        *self.0.lock() = Some((shortage, clock::now()));
    }

    pub(in crate::node) fn disarm(&self) {
        *self.0.lock() = None;
    }

    pub(in crate::node) fn is_active(&self, quotas: &Quotas) -> bool {
        let free = |quota: Quota| quota.limit_bytes.saturating_sub(quota.used_bytes.unwrap_or_default());
        self.0.lock().is_some_and(|(shortage, at)| match shortage {
            Shortage::Quota { bytes } => {
                clock::now() < at + QUOTA_EXPIRY && quotas.get(b"").is_some_and(|quota| free(quota) < bytes)
            }
            Shortage::Disk => clock::now() < at + DISK_EXPIRY,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_for_disk_space_expires_without_a_further_write() {
        let alarm = NoSpaceAlarm::default();
        let quotas = Quotas::default();
        alarm.raise(Shortage::Disk);
        assert!(alarm.is_active(&quotas));
        tokio::time::advance(DISK_EXPIRY).await;
        assert!(!alarm.is_active(&quotas));
    }
}
