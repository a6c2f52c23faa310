//! The method names of earlier releases. Each forwards to the method that replaced it.

use std::path::PathBuf;
use std::time::Duration;

use super::{
    AdvertisedLocation, Alarm, History, LeaseTime, Levels, MirrorRetention, Node, NodeConfig, PeerLatency, ReadError,
    SourceStatus, WatchSpec, Watcher, WriteError,
};
use crate::audit::AuditLog;
use crate::clock::Instant;
use crate::latest_value;
use crate::state::{Level, Mirror, Mirrors, Quotas};
use crate::types::{LeaseId, Revision};

impl Node {
    #[doc(hidden)]
    pub fn audit_to(&self, log: AuditLog) {
        self.set_audit_log(log);
    }

    #[doc(hidden)]
    pub fn follow(&self, spec: WatchSpec) -> Result<Watcher, ReadError> {
        self.watch(spec)
    }

    #[doc(hidden)]
    pub fn follows_no_more(&self) -> Option<String> {
        self.unavailable_reason()
    }

    #[doc(hidden)]
    pub async fn hand_over(&self) {
        self.step_down().await;
    }

    #[doc(hidden)]
    pub fn make_known(&self, config: &NodeConfig, here: AdvertisedLocation) {
        self.advertise(config, here);
    }

    #[doc(hidden)]
    pub fn asks_for_users(&self) -> bool {
        self.is_auth_enabled_locally()
    }

    #[doc(hidden)]
    pub fn may_hold(&self, requested: Revision) -> Result<(), ReadError> {
        self.check_pinned(requested)
    }

    #[doc(hidden)]
    pub fn keep_history(&self, history: History, held: MirrorRetention, data_dir: PathBuf) {
        self.start_auto_compaction(history, held, data_dir);
    }

    #[doc(hidden)]
    pub async fn keep_lease(&self, lease: LeaseId, deadline: Instant) -> Result<LeaseTime, WriteError> {
        self.keep_lease_alive(lease, deadline).await
    }

    #[doc(hidden)]
    pub fn quotas_here(&self) -> Quotas {
        self.local_quotas()
    }

    #[doc(hidden)]
    pub fn own_alarms(&self) -> Vec<Alarm> {
        self.local_alarms()
    }

    #[doc(hidden)]
    pub fn neighbours(&self) -> Vec<PeerLatency> {
        self.peer_latencies()
    }

    #[doc(hidden)]
    pub fn sync_time(&self) -> Option<Duration> {
        self.fsync_latency()
    }

    #[doc(hidden)]
    pub fn levels(&self) -> Levels {
        self.format_levels()
    }

    #[doc(hidden)]
    pub fn has_level(&self, needed: Level) -> Result<(), WriteError> {
        self.require_level(needed)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn mirror_news(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.subscribe_mirrors()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn mirror_reached(&self, name: &str, mirror: &Mirror) -> Revision {
        self.synced_revision(name, mirror)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn source_seen(&self, mirror: &str) -> Option<SourceStatus> {
        self.source_status(mirror)
    }

    #[doc(hidden)]
    pub fn note_source(&self, mirror: &str, status: Option<SourceStatus>) {
        self.set_source_status(mirror, status);
    }
}

impl Watcher {
    #[doc(hidden)]
    pub fn given(&mut self) -> Revision {
        self.delivered()
    }
}
