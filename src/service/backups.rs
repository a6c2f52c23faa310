//! Admin operations on backup targets, and snapshot downloads.

use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::{Caller, Freshness, Permit, Request, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{
    ArchiveWindows, BackupChange, BackupChangeOptions, BackupChangeResult, BackupError, BackupTargetStatus, ReadError,
    SnapshotFile,
};
use crate::types::NodeId;

/// How long a download waits for a new snapshot by default. The pass that computes its digest has no limit.
const BUILD_TIMEOUT: Duration = Duration::from_hours(1);

/// How long a download waits for a quorum to confirm that this node is current.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The options of a snapshot download.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SnapshotOptions {
    /// The deadline for building the snapshot.
    pub(crate) built_by: Option<Instant>,
    /// Whether to fail instead of returning a snapshot that may be stale.
    pub(crate) must_be_current: bool,
}

/// A snapshot that is ready to be sent.
pub(crate) struct SnapshotExport {
    pub(crate) snapshot: SnapshotFile,
    /// Hold it while the snapshot is sent.
    pub(crate) permit: Permit,
    /// Whether the snapshot may lack writes that were acknowledged before the request.
    pub(crate) may_be_stale: bool,
}

/// The operations on backup targets and snapshots.
pub(crate) struct BackupService {
    pub(super) context: Arc<Context>,
}

impl BackupService {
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

    /// A snapshot file of this moment. Without a quorum it holds what this node has applied, unless it must be current.
    /// The time grows with the store, so the request's deadline does not limit the build.
    pub(crate) async fn snapshot(&self, request: Request<SnapshotOptions>) -> Result<SnapshotExport, ServiceError> {
        let SnapshotOptions { built_by, must_be_current } = request.operation;
        let permit = self.context.admission.await_stream(request.deadline).await?;
        self.authorize_snapshot(&request.caller, request.deadline).await?;
        let may_be_stale = match self.catch_up(request.deadline).await {
            Ok(()) => false,
            Err(error) if must_be_current => return Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, "serving a snapshot that may be stale");
                true
            }
        };
        let began = clock::now();
        let snapshot = self.context.node.snapshot(built_by.unwrap_or(began + BUILD_TIMEOUT)).await?;
        // Authorize again: the snapshot may include writes made after the caller lost the permission.
        self.authorize_snapshot(&request.caller, request.deadline + (clock::now() - began)).await?;
        Ok(SnapshotExport { snapshot, permit, may_be_stale })
    }

    async fn authorize_snapshot(&self, caller: &Caller, deadline: Instant) -> Result<(), ServiceError> {
        if self.context.accepts_stale_permissions() {
            self.context.node.check_not_quarantined()?;
            return self.context.check_admin(caller);
        }
        self.context.authorize_export(caller, deadline).await
    }

    /// Waits until all acknowledged writes are applied here. Leaves half of the time for building the snapshot.
    async fn catch_up(&self, deadline: Instant) -> Result<(), ReadError> {
        let now = clock::now();
        let deadline = now + CATCH_UP_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        self.context.node.read(Freshness::default().options(deadline)).await.map(drop)
    }

    /// Whether a snapshot download may send its next piece. Stale permissions are accepted: the snapshot predates the
    /// last full authorization, and the download must continue if the cluster loses its quorum.
    pub(crate) fn check_download(&self, caller: &Caller) -> Result<(), ServiceError> {
        self.context.node.check_not_quarantined()?;
        Ok(self.context.node.applied_users()?.check_admin(&caller.principal, clock::wall())?)
    }
}
