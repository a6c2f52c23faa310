//! Checks before a sync (a mirror or a feed) is added or switched over, and the alarms of syncs.
//!
//! The checks need files and the other cluster, so `sync` installs them in the node, where `service` can reach them.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::MirrorManager;
use super::set_entry;
use crate::clock::{self, Instant};
use crate::node::Node;
use crate::node::alarms::cause::{Cause, Causes};
use crate::node::request::WriteError;
use crate::state::{Mirror, MirrorRejection, Rejection};
use crate::types::AlarmName;

/// How long the alarms `sync_unconfirmed` and `sync_switch_failed` stay active. A new switchover clears the latter.
const FAILURE_REPORTED_FOR: Duration = Duration::from_hours(1);

/// A check ends this long before the request's deadline, so that the client receives the reason.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// A read-only check that runs before a sync is added or switched over.
#[derive(Debug, Clone)]
pub(crate) enum SyncCheck {
    /// This node can read the files that a declaration names.
    Files(Bytes),
    /// As `Files`, and this node can read and watch the keys at the declaration's source.
    Source(Bytes),
    /// A switchover of the mirror with this name can finish.
    Switch(String),
    /// A declaration's source exports its users to this node. The reverse mirror of a switchover is declared while its
    /// source still copies users from here, so it `allows_loop`.
    Users { declaration: Bytes, allows_loop: bool },
}

/// A reason why an application of a mirror's source could not use this cluster after a switchover or a failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StandbyWarning {
    /// One of [`Self::CODES`].
    pub(crate) code: &'static str,
    pub(crate) text: String,
}

impl StandbyWarning {
    pub(crate) const USERS_NOT_COPIED: &str = "standby_users_not_copied";
    pub(crate) const USERS_STALE: &str = "standby_users_stale";
    pub(crate) const USERS_CLASH: &str = "standby_users_clash";
    pub(crate) const CERTIFICATE: &str = "standby_certificate";
    pub(crate) const UNCHECKED: &str = "standby_unchecked";
    pub(crate) const CODES: [&str; 5] =
        [Self::USERS_NOT_COPIED, Self::USERS_STALE, Self::USERS_CLASH, Self::CERTIFICATE, Self::UNCHECKED];
}

/// Runs the checks of syncs.
type SyncChecker = Box<dyn Fn(Node, SyncCheck) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Finds the warnings for the mirror with this name, by the deadline.
type StandbyChecker = Box<dyn Fn(Node, String, Instant) -> BoxFuture<'static, Vec<StandbyWarning>> + Send + Sync>;

impl Node {
    /// Checks a sync before it is added or switched over. Succeeds if no checker is installed.
    pub(crate) async fn check_sync(&self, check: SyncCheck, deadline: Instant) -> Result<(), WriteError> {
        let Some((checker, _)) = self.syncs().health.checkers.get() else { return Ok(()) };
        let time = deadline.saturating_duration_since(clock::now()).saturating_sub(RESPONSE_MARGIN);
        let checked = tokio::time::timeout(time.max(RESPONSE_MARGIN), checker(self.clone(), check.clone())).await;
        let timed_out = || Err("the checks did not finish in time; try again with a longer timeout".to_owned());
        checked.unwrap_or_else(|_| timed_out()).map_err(|why| {
            let refusal = match check {
                SyncCheck::Switch(name) => MirrorRejection::CannotSwitch(format!(
                    "the sync {name} cannot switch, and nothing was changed: {why}"
                )),
                SyncCheck::Files(_) | SyncCheck::Source(_) | SyncCheck::Users { .. } => MirrorRejection::Invalid(why),
            };
            Rejection::from(refusal).into()
        })
    }

    /// Why the applications of a mirror's source could not use this cluster after a switchover or a failover.
    pub(crate) async fn check_standby(&self, name: &str, deadline: Instant) -> Vec<StandbyWarning> {
        let Some((_, checker)) = self.syncs().health.checkers.get() else {
            let text = format!("{name} was not checked, because this node does not run syncs yet");
            return vec![StandbyWarning { code: StandbyWarning::UNCHECKED, text }];
        };
        let now = clock::now();
        let deadline = now + deadline.saturating_duration_since(now).saturating_sub(RESPONSE_MARGIN);
        checker(self.clone(), name.to_owned(), deadline).await
    }
}

/// The problems of syncs, other than the replication errors in `SourceStatus`.
#[derive(Default)]
pub(super) struct Health {
    /// Why this node cannot use the files of a sync, by name.
    file_problems: Mutex<BTreeMap<String, String>>,
    /// When and why the last switchover was rolled back, by name.
    failed_switches: Mutex<BTreeMap<String, (Instant, String)>>,
    /// When each mirror last repaired keys from source data that no majority had confirmed.
    unconfirmed_repairs: Mutex<BTreeMap<String, Instant>>,
    /// Why this node paused a feed, by name.
    pause_reasons: Mutex<BTreeMap<String, String>>,
    /// Why a mirror can't copy users, by name.
    user_copy_problems: Mutex<BTreeMap<String, String>>,
    checkers: OnceLock<(SyncChecker, StandbyChecker)>,
}

impl MirrorManager {
    /// Installs the functions for [`Node::check_sync`] and [`Node::check_standby`].
    pub(crate) fn set_checkers(&self, sync: SyncChecker, standby: StandbyChecker) {
        let _ = self.health.checkers.set((sync, standby));
    }

    /// Records why a mirror can't copy users; `None` clears the record.
    pub(crate) fn set_user_copy_problem(&self, name: &str, problem: Option<String>) {
        set_entry(&self.health.user_copy_problems, name, problem);
    }

    pub(super) fn user_copy_problem(&self, name: &str) -> Option<String> {
        self.health.user_copy_problems.lock().get(name).cloned()
    }

    /// Replaces the list of syncs whose files this node cannot use.
    pub(crate) fn set_sync_file_problems(&self, problems: BTreeMap<String, String>) {
        *self.health.file_problems.lock() = problems;
    }

    /// Records why a switchover was rolled back; `None` clears the record.
    pub(crate) fn set_failed_switch(&self, name: &str, reason: Option<String>) {
        set_entry(&self.health.failed_switches, name, reason.map(|reason| (clock::now(), reason)));
    }

    /// Records that a mirror repairs keys from one source replica, whose data no majority has confirmed.
    pub(crate) fn note_unconfirmed_repair(&self, name: &str) {
        self.health.unconfirmed_repairs.lock().insert(name.to_owned(), clock::now());
    }

    /// Records why this node pauses a feed; `None` clears the record.
    pub(crate) fn set_pause_reason(&self, name: &str, reason: Option<String>) {
        set_entry(&self.health.pause_reasons, name, reason);
    }

    /// Forgets the pause reasons of the syncs for which `keep` returns `false`.
    pub(crate) fn retain_pause_reasons(&self, keep: impl Fn(&str) -> bool) {
        self.health.pause_reasons.lock().retain(|name, _| keep(name));
    }

    /// Why a feed is paused, if this node paused it.
    pub(crate) fn pause_reason(&self, name: &str) -> Option<String> {
        let is_paused = self.mirrors().get(name).is_some_and(|mirror| mirror.is_paused);
        self.health.pause_reasons.lock().get(name).filter(|_| is_paused).cloned()
    }

    /// Why this node recently rolled back a switchover.
    pub(crate) fn failed_switch(&self, name: &str) -> Option<String> {
        let mirrors = self.mirrors();
        let mut failed = self.health.failed_switches.lock();
        failed.retain(|name, (at, _)| at.elapsed() < FAILURE_REPORTED_FOR && mirrors.get(name).is_some());
        failed.get(name).map(|(_, reason)| reason.clone())
    }

    /// The alarms of all syncs.
    pub(in crate::node) fn alarm_causes(&self) -> Causes {
        let mut found = Causes::new();
        self.health.unconfirmed_repairs.lock().retain(|_, at| at.elapsed() < FAILURE_REPORTED_FOR);
        for (name, mirror) in self.mirrors().iter() {
            let mut raise = |alarm: AlarmName, detail: &str, action: &'static str| {
                let detail = detail.to_owned();
                found.push((name.to_owned(), Cause { name: alarm, since: None, detail, action }));
            };
            if let Some(trouble) = self.source_status(name).and_then(|status| status.trouble) {
                raise(
                    AlarmName::SyncStuck,
                    &trouble,
                    "'quorate sync list' shows the details; docs/operate/syncs.md says what to do",
                );
            }
            if let Some(problem) = self.health.file_problems.lock().get(name) {
                let action =
                    "copy the sync's files from another member to this node's sync-files directory (--sync-files)";
                raise(
                    AlarmName::SyncFilesMissing,
                    &format!("the sync would stop if this node became leader: {problem}"),
                    action,
                );
            }
            if let Some(reason) = self.failed_switch(name) {
                raise(AlarmName::SyncSwitchFailed, &reason, "fix the cause, then run 'quorate sync switch' again");
            }
            if self.health.unconfirmed_repairs.lock().contains_key(name) {
                let detail = "a comparison has overwritten keys with those of one replica, which nothing confirms";
                raise(AlarmName::SyncUnconfirmed, detail, "run 'quorate verify' at the source");
            }
            if mirror.is_paused && self.leads() {
                let (detail, action) = paused(mirror);
                raise(AlarmName::SyncPaused, self.pause_reason(name).as_deref().unwrap_or(detail), action);
            }
        }
        found
    }
}

/// The detail and action of the alarm for a paused sync.
fn paused(mirror: &Mirror) -> (&'static str, &'static str) {
    if mirror.is_feed() {
        let detail = "the feed is paused, by 'sync pause', 'recover' or 'restore', or because its webhook answered 410; \
                      its sink receives no changes";
        (detail, "run 'quorate sync resume', or 'quorate sync remove' if this cluster must not send changes")
    } else if mirror.progress.source.is_none() {
        // Don't advise resuming: during a switchover, that would discard the writes that the other cluster has not
        // fetched yet.
        let detail = "the mirror is paused and has never run, as during a switchover; its keys are read-only";
        (detail, "if the other cluster is switching, wait; otherwise run 'quorate sync promote' to accept writes here")
    } else {
        let detail = "the mirror is paused, by 'sync pause', 'recover' or 'restore'; its keys are read-only and stale";
        (detail, "run 'quorate sync resume', or 'quorate sync promote' to accept writes here")
    }
}
