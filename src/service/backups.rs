//! Admin operations on backup targets, and snapshot downloads.

use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::{Caller, Permit, Request, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{
    ArchiveWindows, BackupChange, BackupChangeOptions, BackupChangeResult, BackupError, BackupTargetStatus,
    SnapshotFile,
};
use crate::types::NodeId;

/// How long a download waits for a new snapshot by default. The pass that computes its digest has no limit.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The operations on backup targets and snapshots.
pub(crate) struct BackupService {
    context: Arc<Context>,
}

impl BackupService {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context }
    }

    /// The status of all backup targets. Served without a quorum too, because a recovery starts with it.
    pub(crate) async fn list(&self, caller: &Caller) -> Result<Vec<BackupTargetStatus>, ServiceError> {
        let targets = self.context.node.backups().await?;
        self.context.check_admin(caller)?;
        Ok(targets)
    }

    /// The status of one backup target.
    pub(crate) async fn get(&self, caller: &Caller, name: &str) -> Result<BackupTargetStatus, ServiceError> {
        let mut targets = self.list(caller).await?;
        if let Some(at) = targets.iter().position(|target| target.name == name) {
            return Ok(targets.swap_remove(at));
        }
        let known: Vec<_> = targets.into_iter().map(|target| target.name).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(BackupError::Unknown { name: name.to_owned(), known }.into())
    }

    /// What can be restored from the archive of a backup target. Served without a quorum too.
    pub(crate) async fn archive_windows(&self, request: Request<&str>) -> Result<ArchiveWindows, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        let target = self.get(&caller, name).await?;
        let windows = self.context.node.peer_queries()?.archive_windows(&target, deadline).await;
        self.context.check_admin(&caller)?;
        Ok(windows?)
    }

    /// Declares, changes or removes a backup target.
    pub(crate) async fn change_backups(
        &self,
        request: Request<(BackupChange, BackupChangeOptions)>,
    ) -> Result<BackupChangeResult, ServiceError> {
        let Request { caller, deadline, operation: (change, options) } = request;
        Ok(self.context.authorize_change(&caller, deadline).await?.change_backups(change, options, deadline).await?)
    }

    /// Starts a full backup to the named target. Returns the member that sends it. Proposes nothing, so it needs no
    /// quorum.
    pub(crate) async fn run_backup(&self, request: Request<&str>) -> Result<NodeId, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        self.context.authorize_export(&caller, deadline).await?;
        Ok(self.context.node.send_full(name, deadline).await?)
    }

    /// A snapshot file of this moment, and the permit to hold while it is sent. The time grows with the store, so the
    /// request's deadline limits only the authorization.
    pub(crate) async fn snapshot(&self, request: Request<()>) -> Result<(SnapshotFile, Permit), ServiceError> {
        self.snapshot_by(request, None).await
    }

    /// Like [`Self::snapshot`], with an optional deadline for building the snapshot.
    pub(crate) async fn snapshot_by(
        &self,
        request: Request<()>,
        built_by: Option<Instant>,
    ) -> Result<(SnapshotFile, Permit), ServiceError> {
        let permit = self.context.admission.streams.enter(1)?;
        self.context.authorize_export(&request.caller, request.deadline).await?;
        let began = clock::now();
        let snapshot = self.context.node.streamed_snapshot(built_by.unwrap_or(began + BUILD_TIMEOUT)).await?;
        // Authorize again: the snapshot may include writes made after the caller lost the permission.
        self.context.authorize_export(&request.caller, request.deadline + (clock::now() - began)).await?;
        Ok((snapshot, permit))
    }

    /// Whether a snapshot download may send its next piece. Stale permissions are accepted: the snapshot predates the
    /// last full authorization, and the download must continue if the cluster loses its quorum.
    pub(crate) fn check_download(&self, caller: &Caller) -> Result<(), ServiceError> {
        self.context.node.check_not_quarantined()?;
        Ok(self.context.node.applied_users()?.check_admin(&caller.principal, clock::wall())?)
    }
}
