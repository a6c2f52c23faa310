//! Admin operations on syncs: mirrors of another cluster, and feeds to a sink.
//!
//! Declaring the same sync again changes nothing.

use std::sync::Arc;

use bytes::Bytes;

use super::context::Context;
use super::{Caller, Request, ServiceError};
use crate::clock::Instant;
use crate::node::{Node, SourceStatus, StandbyWarning, SyncCheck, WriteError};
use crate::state::{Denial, EntryKind, Mirror, MirrorChange, MirrorRejection, Rejection, UserChange};
use crate::types::Revision;

/// A sync and its progress, as this node knows it.
pub(crate) struct SyncStatus {
    pub(crate) name: String,
    pub(crate) mirror: Mirror,
    /// The status of the sync's source, which only the leader knows.
    pub(crate) seen: Option<SourceStatus>,
    /// The source revision up to which everything is replicated.
    pub(crate) reached: Revision,
    /// Why this node recently rolled back a switchover, or why it paused a feed.
    pub(crate) failed_switch: Option<String>,
    /// Whether the mirror was just promoted before it had recorded the leases of its keys.
    pub(crate) lost_leases: bool,
}

/// Declares a sync.
pub(crate) struct DeclareSync {
    pub(crate) name: String,
    pub(crate) add: MirrorChange,
    /// The change to propose instead if a sync with this name exists.
    pub(crate) replace: Option<MirrorChange>,
    /// Whether the mirror starts to copy users. Otherwise an existing mirror keeps that setting.
    pub(crate) copies_users: bool,
}

/// Whether the applications of a mirror's source could use this cluster.
pub(crate) struct StandbyStatus {
    /// How many roles, users and tokens are copies, if this mirror copies them.
    pub(crate) copied: Option<[usize; 3]>,
    pub(crate) warnings: Vec<StandbyWarning>,
}

/// What an administrator can do with a declared sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncAction {
    Pause,
    Resume,
    /// Compare every key with the source, or send every key to the sink again.
    Verify,
    /// Start a switchover.
    Switch,
    /// Start or stop copying the source's users.
    CopyUsers(bool),
    /// As `Promote`, but only if the sync is paused.
    RemoveIfPaused,
    /// End the sync and keep its data.
    Promote,
}

/// Whether a feed was declared to send changes only.
fn sends_changes_only(mirror: &Mirror) -> bool {
    serde_json::from_slice::<serde_json::Value>(&mirror.declaration).is_ok_and(|json| json["changes_only"] == true)
}

/// Checks that both clusters allow a mirror to copy users, unless it does so already.
async fn check_copying(
    node: &Node,
    name: &str,
    declaration: &Bytes,
    allows_loop: bool,
    deadline: Instant,
) -> Result<(), ServiceError> {
    let users = node.applied_users()?;
    if users.copying_sync() == Some(name) {
        return Ok(());
    }
    users.check_copying(name)?;
    Ok(node.check_sync(SyncCheck::Users { declaration: declaration.clone(), allows_loop }, deadline).await?)
}

/// The operations on mirrors and feeds.
pub(crate) struct SyncService {
    pub(super) context: Arc<Context>,
}

impl SyncService {
    /// All syncs, by name.
    pub(crate) fn list(&self, caller: &Caller) -> Result<Vec<SyncStatus>, ServiceError> {
        let mirrors = self.context.node.mirrors();
        self.context.check_admin(caller)?;
        Ok(mirrors.iter().map(|(name, mirror)| self.status_of(name, mirror)).collect())
    }

    /// All syncs with the leader's status of each, and whether a leader responded.
    pub(crate) async fn syncs_at_leader(&self, request: Request<()>) -> Result<(Vec<SyncStatus>, bool), ServiceError> {
        let reports = self.context.node.peer_queries()?.syncs(request.deadline).await;
        let mut syncs = self.list(&request.caller)?;
        let Some(mut reports) = reports else { return Ok((syncs, false)) };
        for sync in &mut syncs {
            if let Some(mut report) = reports.remove(&sync.name) {
                sync.seen = report.take_source();
                sync.reached = report.reached;
                sync.failed_switch = report.problem;
            }
        }
        Ok((syncs, true))
    }

    /// The sync with this name.
    pub(crate) fn get(&self, caller: &Caller, name: &str) -> Result<SyncStatus, ServiceError> {
        self.context.check_admin(caller)?;
        self.sync_status(name)
    }

    /// Checks whether the applications of a mirror's source could use this cluster. Changes nothing.
    pub(crate) async fn check_standby(&self, request: Request<&str>) -> Result<StandbyStatus, ServiceError> {
        let node = &self.context.node;
        let Request { caller, deadline, operation: name } = request;
        self.context.authorize_admin_read(&caller, deadline).await?;
        if self.sync_status(name)?.mirror.is_feed() {
            return Err(Denial::Invalid(format!("{name} is a feed; only a mirror makes a standby")).into());
        }
        let warnings = node.check_standby(name, deadline).await;
        self.context.check_admin(&caller)?;
        let users = node.users();
        let copied = (users.copying_sync() == Some(name)).then(|| EntryKind::ALL.map(|kind| users.count_copies(kind)));
        Ok(StandbyStatus { copied, warnings })
    }

    /// Checks that this node could run a sync. Changes nothing.
    pub(crate) async fn check_sync(&self, request: Request<DeclareSync>) -> Result<(), ServiceError> {
        let Request { caller, deadline, operation: DeclareSync { name, add, copies_users, .. } } = request;
        let node = self.context.authorize_change(&caller, deadline).await?;
        if let MirrorChange::Add { declaration, .. } = &add {
            node.check_sync(SyncCheck::Source(declaration.clone()), deadline).await?;
            if copies_users {
                check_copying(&node, &name, declaration, true, deadline).await?;
            }
        }
        Ok(())
    }

    /// Declares a sync, and returns its status.
    pub(crate) async fn declare_sync(&self, request: Request<DeclareSync>) -> Result<SyncStatus, ServiceError> {
        let Request { caller, deadline, operation: DeclareSync { name, add, replace, copies_users } } = request;
        let node = self.context.authorize_change(&caller, deadline).await?;
        if let MirrorChange::Add { declaration, is_paused, .. } = &add {
            node.check_sync(SyncCheck::Files(declaration.clone()), deadline).await?;
            if copies_users {
                check_copying(&node, &name, declaration, *is_paused, deadline).await?;
            }
        }
        match (node.change_mirrors(add, deadline).await, replace) {
            (Err(WriteError::Rejected(Rejection::Mirror(MirrorRejection::Exists { .. }))), Some(replace)) => {
                node.change_mirrors(replace, deadline).await?;
            }
            (added, _) => added?,
        }
        if copies_users && let Err(error) = node.change_users(UserChange::set_copying(&name, true), deadline).await {
            let why = format!("the sync {name} is saved, but may not copy users yet; repeat the request ({error})");
            return Err(WriteError::OutcomeUnknown(why).into());
        }
        self.sync_status(&name)
    }

    /// Acts on the named sync. Returns its status afterwards, or its last status if it has ended.
    pub(crate) async fn control_sync(&self, request: Request<(&str, SyncAction)>) -> Result<SyncStatus, ServiceError> {
        let Request { caller, deadline, operation: (name, action) } = request;
        let mut node = self.context.authorize_change(&caller, deadline).await?;
        let before = self.sync_status(name)?;
        let invalid = |why: String| Err(Denial::Invalid(why).into());
        let change = match action {
            SyncAction::Verify if sends_changes_only(&before.mirror) => {
                return invalid(format!("{name} sends only changes, not existing keys"));
            }
            SyncAction::Switch if before.mirror.is_feed() => {
                return invalid(format!("{name} has no source to switch over with"));
            }
            SyncAction::Pause => MirrorChange::Pause { name: name.to_owned(), is_paused: true },
            SyncAction::Resume => MirrorChange::Pause { name: name.to_owned(), is_paused: false },
            SyncAction::Verify => MirrorChange::Compare { name: name.to_owned() },
            SyncAction::Switch => {
                node.check_sync(SyncCheck::Switch(name.to_owned()), deadline).await?;
                // The checks take time, in which the caller may lose its role.
                node = self.context.authorize_change(&caller, deadline).await?;
                MirrorChange::Switch { name: name.to_owned() }
            }
            SyncAction::CopyUsers(copies) => {
                if copies {
                    check_copying(&node, name, &before.mirror.declaration, false, deadline).await?;
                }
                node.change_users(UserChange::set_copying(name, copies), deadline).await?;
                return Ok(before);
            }
            SyncAction::RemoveIfPaused => {
                node.remove_paused_mirror(name, deadline).await?;
                return Ok(before);
            }
            SyncAction::Promote => MirrorChange::Remove { name: name.to_owned() },
        };
        let lost_leases = action == SyncAction::Promote && self.lacks_leases(&before);
        node.change_mirrors(change, deadline).await?;
        Ok(SyncStatus { lost_leases, ..self.sync_status(name).unwrap_or(before) })
    }

    /// Whether a mirror has not recorded its source's leases. That happens if it was copying at an old format level,
    /// and its source has been unreachable since.
    fn lacks_leases(&self, status: &SyncStatus) -> bool {
        let has_copied = !status.mirror.is_feed() && status.mirror.progress.source.is_some();
        has_copied && !self.context.node.mirrors().has_source_leases(&status.name)
    }

    fn sync_status(&self, name: &str) -> Result<SyncStatus, ServiceError> {
        let mirrors = self.context.node.mirrors();
        let unknown = || WriteError::Rejected(Rejection::Mirror(MirrorRejection::Unknown { name: name.to_owned() }));
        Ok(self.status_of(name, mirrors.get(name).ok_or_else(unknown)?))
    }

    fn status_of(&self, name: &str, mirror: &Mirror) -> SyncStatus {
        let syncs = self.context.node.syncs();
        let seen = syncs.source_status(name);
        let reached = syncs.synced_revision(name, mirror);
        let failed_switch = syncs.failed_switch(name).or_else(|| syncs.pause_reason(name));
        SyncStatus { name: name.to_owned(), mirror: mirror.clone(), seen, reached, failed_switch, lost_leases: false }
    }
}
