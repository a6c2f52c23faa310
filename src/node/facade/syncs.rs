//! The methods of [`Node`] for syncs, which are mirrors and feeds. Each forwards to `mirrors`.

use std::collections::BTreeMap;

use crate::clock::Instant;
use crate::latest_value;
use crate::node::mirrors::StandbyChecker;
use crate::node::{Node, SourceStatus, StandbyWarning, SyncCheck, SyncChecker, WriteError};
use crate::state::{Level, Mirror, MirrorChange, Mirrors};
use crate::types::{Revision, WallTime};

/// Mirrors and feeds.
impl Node {
    /// All mirrors; none while the node starts.
    #[must_use]
    pub fn mirrors(&self) -> Mirrors {
        self.0.mirrors.mirrors()
    }

    /// Subscribes to changes of the mirrors; `None` while the node starts.
    #[must_use]
    pub fn subscribe_mirrors(&self) -> Option<latest_value::Receiver<Mirrors>> {
        self.0.mirrors.subscribe_mirrors()
    }

    /// The timestamp that a command would get now. It follows the other members' clocks if this node's is wrong.
    pub(crate) fn command_time(&self) -> WallTime {
        self.0.mirrors.command_time()
    }

    /// Whether this node leads, and reaches a quorum. Cheap.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.0.mirrors.leads()
    }

    /// The advertised client URLs of the members.
    #[must_use]
    pub fn client_urls(&self) -> Vec<String> {
        self.0.mirrors.client_urls()
    }

    /// The format level that this node has applied.
    pub(crate) fn applied_level(&self) -> Level {
        self.0.mirrors.applied_level()
    }

    /// Changes mirrors, and raises the format level up to [`Level::FEEDS`] if the change needs it. On return the change
    /// is applied on this node.
    ///
    /// # Errors
    /// As [`Self::write`], and as [`Self::raise_level`].
    pub async fn change_mirrors(&self, change: MirrorChange, deadline: Instant) -> Result<(), WriteError> {
        self.0.mirrors.change_mirrors(&self.1, change, deadline).await
    }

    /// Removes a mirror only if it is paused.
    pub(crate) async fn remove_paused_mirror(&self, name: &str, deadline: Instant) -> Result<(), WriteError> {
        self.0.mirrors.remove_paused_mirror(&self.1, name, deadline).await
    }

    /// The source revision up to which a sync is complete, as far as this node knows.
    #[must_use]
    pub fn synced_revision(&self, name: &str, mirror: &Mirror) -> Revision {
        self.0.mirrors.synced_revision(name, mirror)
    }

    /// The status of a sync's source; `None` unless this node runs the sync.
    #[must_use]
    pub fn source_status(&self, mirror: &str) -> Option<SourceStatus> {
        self.0.mirrors.source_status(mirror)
    }

    /// Records the status of a sync's source; `None` when this node stops running the sync.
    pub fn set_source_status(&self, mirror: &str, status: Option<SourceStatus>) {
        self.0.mirrors.set_source_status(mirror, status);
    }

    /// Installs the function that checks a sync before it is added or switched over.
    pub(crate) fn set_sync_checker(&self, checker: SyncChecker) {
        let _ = self.0.sync_checker.set(checker);
    }

    /// Checks a sync before it is added or switched over. Succeeds if no checker is installed.
    pub(crate) async fn check_sync(&self, check: SyncCheck, deadline: Instant) -> Result<(), WriteError> {
        let Some(checker) = self.0.sync_checker.get() else { return Ok(()) };
        check.run(|check| checker(self.clone(), check), deadline).await
    }

    /// Installs the function that checks a mirror for [`Self::check_standby`].
    pub(crate) fn set_standby_checker(&self, checker: StandbyChecker) {
        self.0.mirrors.set_standby_checker(checker);
    }

    /// Why the applications of a mirror's source could not use this cluster after a switchover or a failover.
    pub(crate) async fn check_standby(&self, name: &str, deadline: Instant) -> Vec<StandbyWarning> {
        self.0.mirrors.check_standby(self.clone(), name, deadline).await
    }

    /// Records why a mirror can't copy users; `None` clears the record.
    pub(crate) fn set_user_copy_problem(&self, name: &str, problem: Option<String>) {
        self.0.mirrors.set_user_copy_problem(name, problem);
    }

    /// Replaces the list of syncs whose files this node cannot use.
    pub(crate) fn set_sync_file_problems(&self, problems: BTreeMap<String, String>) {
        self.0.mirrors.set_sync_file_problems(problems);
    }

    /// Records that a mirror repairs keys from one source replica, whose data no majority has confirmed.
    pub(crate) fn note_unconfirmed_repair(&self, name: &str) {
        self.0.mirrors.note_unconfirmed_repair(name);
    }

    /// Records why a switchover was rolled back; `None` clears the record.
    pub(crate) fn set_failed_switch(&self, name: &str, reason: Option<String>) {
        self.0.mirrors.set_failed_switch(name, reason);
    }

    /// Records why this node pauses a feed; `None` clears the record.
    pub(crate) fn set_pause_reason(&self, name: &str, reason: Option<String>) {
        self.0.mirrors.set_pause_reason(name, reason);
    }

    /// Forgets the pause reasons of the syncs for which `keep` returns `false`.
    pub(crate) fn retain_pause_reasons(&self, keep: impl Fn(&str) -> bool) {
        self.0.mirrors.retain_pause_reasons(keep);
    }

    /// Why a feed is paused, if this node paused it.
    pub(crate) fn pause_reason(&self, name: &str) -> Option<String> {
        self.0.mirrors.pause_reason(name)
    }

    /// Why this node recently rolled back a switchover.
    pub(crate) fn failed_switch(&self, name: &str) -> Option<String> {
        self.0.mirrors.failed_switch(name)
    }
}
