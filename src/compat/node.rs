//! The methods of earlier releases in `node`. Each forwards to its replacement.

use std::time::Duration;

use crate::audit::AuditLog;
use crate::clock::Instant;
use crate::latest_value;
use crate::node::{
    AdvertisedLocation, Alarm, FormatLevels, LeaseTime, Node, NodeConfig, NodeFeatures, PeerLatency, ReadError,
    SourceStatus, VerifyConfig, WatchSpec, Watcher, WriteError,
};
use crate::state::{Level, Mirror, Mirrors, Quotas};
use crate::types::{LeaseId, Revision};

impl Node {
    #[deprecated = "set `MemberConfig::audit`"]
    pub fn set_audit_log(&self, log: AuditLog) {
        self.enable(NodeFeatures { audit: Some(log), ..NodeFeatures::default() });
    }

    #[deprecated = "set `MemberConfig::read_leases`"]
    pub fn enable_read_leases(&self) {
        self.enable(NodeFeatures { read_leases: true, ..NodeFeatures::default() });
    }

    #[deprecated = "set `MemberConfig::verify`"]
    pub fn configure_verification(&self, config: VerifyConfig) {
        self.enable(NodeFeatures { verify: Some(config), ..NodeFeatures::default() });
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::audit`"]
    pub fn audit_to(&self, log: AuditLog) {
        self.set_audit_log(log);
    }

    #[doc(hidden)]
    #[deprecated = "use `watch`"]
    pub fn follow(&self, spec: WatchSpec) -> Result<Watcher, ReadError> {
        self.watch(spec)
    }

    #[doc(hidden)]
    #[deprecated = "use `unavailable_reason`"]
    pub fn follows_no_more(&self) -> Option<String> {
        self.unavailable_reason()
    }

    #[doc(hidden)]
    #[deprecated = "use `step_down`"]
    pub async fn hand_over(&self) {
        self.step_down().await;
    }

    #[doc(hidden)]
    #[deprecated = "use `advertise`"]
    pub fn make_known(&self, config: &NodeConfig, here: AdvertisedLocation) {
        self.advertise(config, here);
    }

    #[doc(hidden)]
    #[deprecated = "use `is_auth_enabled_locally`"]
    pub fn asks_for_users(&self) -> bool {
        self.is_auth_enabled_locally()
    }

    #[doc(hidden)]
    #[deprecated = "use `check_pinned`"]
    pub fn may_hold(&self, requested: Revision) -> Result<(), ReadError> {
        self.check_pinned(requested)
    }

    #[doc(hidden)]
    #[deprecated = "use `keep_lease_alive`"]
    pub async fn keep_lease(&self, lease: LeaseId, deadline: Instant) -> Result<LeaseTime, WriteError> {
        self.keep_lease_alive(lease, deadline).await
    }

    #[doc(hidden)]
    #[deprecated = "use `local_quotas`"]
    pub fn quotas_here(&self) -> Quotas {
        self.local_quotas()
    }

    #[doc(hidden)]
    #[deprecated = "use `local_alarms`"]
    pub fn own_alarms(&self) -> Vec<Alarm> {
        self.local_alarms()
    }

    #[doc(hidden)]
    #[deprecated = "use `peer_latencies`"]
    pub fn neighbours(&self) -> Vec<PeerLatency> {
        self.peer_latencies()
    }

    #[doc(hidden)]
    #[deprecated = "use `fsync_latency`"]
    pub fn sync_time(&self) -> Option<Duration> {
        self.fsync_latency()
    }

    #[doc(hidden)]
    #[deprecated = "use `format_levels`"]
    pub fn levels(&self) -> FormatLevels {
        self.format_levels()
    }

    #[doc(hidden)]
    #[deprecated = "use `require_level`"]
    pub fn has_level(&self, needed: Level) -> Result<(), WriteError> {
        self.require_level(needed)
    }

    #[doc(hidden)]
    #[deprecated = "use `subscribe_mirrors`"]
    #[must_use]
    pub fn mirror_news(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.subscribe_mirrors()
    }

    #[doc(hidden)]
    #[deprecated = "use `synced_revision`"]
    #[must_use]
    pub fn mirror_reached(&self, name: &str, mirror: &Mirror) -> Revision {
        self.synced_revision(name, mirror)
    }

    #[doc(hidden)]
    #[deprecated = "use `source_status`"]
    #[must_use]
    pub fn source_seen(&self, mirror: &str) -> Option<SourceStatus> {
        self.source_status(mirror)
    }

    #[doc(hidden)]
    #[deprecated = "use `set_source_status`"]
    pub fn note_source(&self, mirror: &str, status: Option<SourceStatus>) {
        self.set_source_status(mirror, status);
    }
}

impl Watcher {
    #[doc(hidden)]
    #[deprecated = "use `delivered`"]
    pub fn given(&mut self) -> Revision {
        self.delivered()
    }
}
