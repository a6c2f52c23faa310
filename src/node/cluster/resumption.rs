//! Whether a member may serve after it was restarted or cut off, since a recovery may have replaced its cluster (ADR
//! 35).
//!
//! Such a member is *unconfirmed*: its writes, linearizable reads and keepalives wait for `resumption_check`. That
//! check confirms the member, or finds a successor, for which the member then holds back.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock::Uptime;
use crate::latest_value;
use crate::node::datadir::successor::Successor;
use crate::types::ClusterId;

/// A confirmation lapses if it is not renewed for this long. A machine that was suspended was cut off too.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(10);

/// What a member knows about the successors of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Successors {
    /// The member holds back for this one.
    pub(in crate::node) held_for: Option<Successor>,
    /// The member's cluster has gone on beside this one, which can't stop it any more.
    pub(in crate::node) ignored: Option<ClusterId>,
}

/// What a member reports to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct ResumptionReport {
    /// Whether it has stayed with a quorum since its own check.
    pub(in crate::node) is_confirmed: bool,
    pub(in crate::node) successors: Successors,
}

/// The state of one member.
pub(in crate::node) struct Resumption {
    epoch: Uptime,
    /// In milliseconds since `epoch`. Every request reads this and `is_held`.
    confirmed_until_ms: AtomicU64,
    is_held: AtomicBool,
    successors: Mutex<Successors>,
    changes: latest_value::Sender<()>,
}

impl Resumption {
    pub(super) fn new() -> Self {
        Self {
            epoch: Uptime::now(),
            confirmed_until_ms: AtomicU64::new(0),
            is_held: AtomicBool::new(false),
            successors: Mutex::default(),
            changes: latest_value::Sender::new(()),
        }
    }

    fn elapsed_ms(&self, more: Duration) -> u64 {
        u64::try_from((self.epoch.elapsed() + more).as_millis()).unwrap_or(u64::MAX)
    }

    pub(in crate::node) fn is_confirmed(&self) -> bool {
        !self.is_held() && self.elapsed_ms(Duration::ZERO) < self.confirmed_until_ms.load(Ordering::Relaxed)
    }

    pub(in crate::node) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }

    pub(in crate::node) fn successors(&self) -> Successors {
        self.successors.lock().clone()
    }

    pub(in crate::node) fn report(&self, is_cut_off: bool) -> ResumptionReport {
        ResumptionReport { is_confirmed: self.is_confirmed() && !is_cut_off, successors: self.successors() }
    }

    /// Confirms the member, or renews its confirmation.
    pub(super) fn confirm(&self) {
        let was_confirmed = self.is_confirmed();
        self.confirmed_until_ms.store(self.elapsed_ms(CONFIRMATION_AGE_MAX), Ordering::Relaxed);
        if !was_confirmed {
            self.changes.send_replace(());
        }
    }

    pub(super) fn revoke_confirmation(&self) {
        self.confirmed_until_ms.store(0, Ordering::Relaxed);
    }

    /// Holds back, unless the successor is ignored or there is one already.
    pub(super) fn hold_for(&self, successor: Successor) {
        let mut known = self.successors.lock();
        if known.held_for.is_some() || known.ignored == Some(successor.cluster) {
            return;
        }
        let Successor { cluster, address, relation } = &successor;
        tracing::error!(%cluster, address, ?relation, "refusing requests: another cluster serves in place of this one");
        known.held_for = Some(successor);
        self.is_held.store(true, Ordering::Relaxed);
        self.changes.send_replace(());
    }

    /// Never holds back for this cluster again.
    pub(super) fn ignore(&self, cluster: ClusterId) {
        let mut known = self.successors.lock();
        known.ignored = Some(cluster);
        if known.held_for.take_if(|successor| successor.cluster == cluster).is_some() {
            tracing::warn!(%cluster, "serving again, beside the other cluster");
            self.is_held.store(false, Ordering::Relaxed);
            self.changes.send_replace(());
        }
    }

    /// Returns once the member is confirmed, or holds back.
    pub(in crate::node) async fn decided(&self) {
        self.wait_until(|| self.is_confirmed() || self.is_held()).await;
    }

    /// Returns once the member holds back.
    pub(in crate::node) async fn held(&self) {
        self.wait_until(|| self.is_held()).await;
    }

    async fn wait_until(&self, is_reached: impl Fn() -> bool) {
        let mut changes = self.changes.subscribe();
        while !is_reached() {
            changes.next_change().await;
        }
    }
}
