//! Admin operations on the cluster: members, leadership, format level, compaction, quotas, backup targets, snapshot and
//! audit log.
//!
//! Each operation authorizes its caller when it is called, which is after the whole request was read. A change is
//! authorized on state that includes every acknowledged change of permissions, and its command carries the caller.

use std::io;

use bytes::Bytes;

use super::{Caller, Permit, Request, Service, ServiceError};
use crate::audit::{AuditLog, ReadPosition};
use crate::clock::{self, Instant};
use crate::node::{
    ArchiveWindows, BackupChange, BackupChangeOptions, BackupChangeResult, BackupError, BackupTargetStatus, Change,
    ChangeOptions, ChangeOutcome, Node, ReadError, SnapshotFile, TransferError, TransferOutcome, TransferPreview,
    WriteError,
};
use crate::state::{Denial, Level, Quota, Quotas, Rejection};
use crate::types::{Member, NodeId, Revision};

/// Declares a quota, or changes its limit.
pub(crate) struct SetQuota {
    /// Empty for the whole store.
    pub(crate) prefix: Bytes,
    pub(crate) limit_bytes: u64,
    /// Whether it applies even if more is stored already.
    pub(crate) force: bool,
}

/// Reads the audit log page by page, for as long as its caller is an administrator.
pub(crate) struct AuditReader {
    node: Node,
    caller: Caller,
    log: AuditLog,
    next: ReadPosition,
    _permit: Permit,
}

impl AuditReader {
    /// The next page and the reader for the rest; `None` at the end.
    pub(crate) async fn next_page(self) -> io::Result<Option<(Bytes, Self)>> {
        let (page, next) = self.log.page(self.next).await?;
        self.node.check_permissions_current().map_err(io::Error::other)?;
        self.node.users().check_admin(&self.caller.principal, clock::wall()).map_err(io::Error::other)?;
        Ok((!page.is_empty()).then_some((page, Self { next, ..self })))
    }
}

impl Service {
    /// Authorizes an admin change, just before it is proposed. Returns the node handle whose commands carry the caller.
    pub(super) async fn authorize_change(&self, caller: &Caller, deadline: Instant) -> Result<Node, ServiceError> {
        self.node.catch_up_before_change(deadline).await?;
        self.check_admin(caller)?;
        self.check_setup_secret(caller)?;
        Ok(self.node.on_behalf_of(caller.principal.clone()))
    }

    /// Authorizes an admin request that this node answers by itself, on permissions of bounded age.
    pub(super) async fn authorize_admin_read(&self, caller: &Caller, deadline: Instant) -> Result<(), ServiceError> {
        self.node.confirm_permissions(deadline).await?;
        self.check_admin(caller)
    }

    /// As [`Self::authorize_admin_read`], for a request that needs the setup secret too.
    pub(super) async fn authorize_export(&self, caller: &Caller, deadline: Instant) -> Result<(), ServiceError> {
        self.authorize_admin_read(caller, deadline).await?;
        self.check_setup_secret(caller)
    }

    /// Adds, changes or removes a member.
    pub(crate) async fn change_members(
        &self,
        request: Request<(&Change, ChangeOptions)>,
    ) -> Result<ChangeOutcome, ServiceError> {
        let Request { caller, deadline, operation: (change, options) } = request;
        Ok(self.authorize_change(&caller, deadline).await?.change_members(change, options, deadline).await?)
    }

    /// Transfers the leadership. Also returns the member that leads now.
    pub(crate) async fn transfer_leadership(
        &self,
        request: Request<NodeId>,
    ) -> Result<(TransferOutcome, Member), ServiceError> {
        let Request { caller, deadline, operation: target } = request;
        let moved = self.authorize_change(&caller, deadline).await?.transfer_leadership(target, deadline).await?;
        let leader = self.node.member(moved.leader);
        Ok((moved, leader))
    }

    /// Checks a leadership transfer, and changes nothing.
    pub(crate) async fn preview_transfer(&self, request: Request<NodeId>) -> Result<TransferPreview, ServiceError> {
        let Request { caller, deadline, operation: target } = request;
        let cluster = self.authorize_change(&caller, deadline).await?.cluster().await;
        Ok(cluster.map_err(TransferError::NotReady)?.preview_transfer(target)?)
    }

    /// Raises the format level. Returns the level that the cluster is at.
    pub(crate) async fn raise_level(&self, request: Request<Level>) -> Result<Level, ServiceError> {
        let Request { caller, deadline, operation: level } = request;
        Ok(self.authorize_change(&caller, deadline).await?.raise_level(level, deadline).await?)
    }

    /// Compacts the history below a revision. Returns the oldest revision that can be read.
    pub(crate) async fn compact(&self, request: Request<Revision>) -> Result<Revision, ServiceError> {
        let Request { caller, deadline, operation: revision } = request;
        Ok(self.authorize_change(&caller, deadline).await?.compact(revision, deadline).await?)
    }

    /// Like [`Self::compact`], but rejects a revision that is already compacted. Returns the newest revision.
    pub(crate) async fn compact_once(&self, request: Request<Revision>) -> Result<Revision, ServiceError> {
        let Request { caller, deadline, operation: revision } = request;
        self.authorize_change(&caller, deadline).await?.compact_once(revision, deadline).await?;
        Ok(self.node.revision().max(revision))
    }

    /// All quotas, and the bytes stored in all if no quota counts them.
    pub(crate) async fn quotas(&self, request: Request<()>) -> Result<(Quotas, Option<u64>), ServiceError> {
        let quotas = self.node.quotas(request.deadline).await?;
        self.check_admin(&request.caller)?;
        if quotas.get(b"").is_some() {
            return Ok((quotas, None));
        }
        Ok((quotas, Some(self.node.stored_bytes(Bytes::new(), request.deadline).await?)))
    }

    /// The quota of a prefix.
    pub(crate) async fn quota(&self, request: Request<Bytes>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: prefix } = request;
        let quota = self.node.quotas(deadline).await?.get(&prefix);
        self.check_admin(&caller)?;
        Ok(quota.ok_or(WriteError::Rejected(Rejection::NoSuchQuota { prefix }))?)
    }

    /// Declares a quota, or changes its limit.
    pub(crate) async fn set_quota(&self, request: Request<SetQuota>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: SetQuota { prefix, limit_bytes, force } } = request;
        if limit_bytes == 0 {
            let why = "limit_bytes is 0, which would allow nothing; it must be 1 at least, and DELETE removes a quota";
            return Err(Denial::Invalid(why.into()).into());
        }
        Ok(self.authorize_change(&caller, deadline).await?.set_quota(prefix, limit_bytes, force, deadline).await?)
    }

    /// Removes the quota of a prefix, and returns it.
    pub(crate) async fn remove_quota(&self, request: Request<Bytes>) -> Result<Quota, ServiceError> {
        let Request { caller, deadline, operation: prefix } = request;
        Ok(self.authorize_change(&caller, deadline).await?.remove_quota(prefix, deadline).await?)
    }

    /// The status of all backup targets. Served without a quorum too, because a recovery starts with it.
    pub(crate) async fn backups(&self, caller: &Caller) -> Result<Vec<BackupTargetStatus>, ServiceError> {
        let targets = self.node.backups().await?;
        self.check_admin(caller)?;
        Ok(targets)
    }

    /// The status of one backup target.
    pub(crate) async fn backup(&self, caller: &Caller, name: &str) -> Result<BackupTargetStatus, ServiceError> {
        let mut targets = self.backups(caller).await?;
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
        let target = self.backup(&caller, name).await?;
        let windows = self.node.peer_queries()?.archive_windows(&target, deadline).await;
        self.check_admin(&caller)?;
        Ok(windows?)
    }

    /// Declares, changes or removes a backup target.
    pub(crate) async fn change_backups(
        &self,
        request: Request<(BackupChange, BackupChangeOptions)>,
    ) -> Result<BackupChangeResult, ServiceError> {
        let Request { caller, deadline, operation: (change, options) } = request;
        Ok(self.authorize_change(&caller, deadline).await?.change_backups(change, options, deadline).await?)
    }

    /// Starts a full backup to the named target. Returns the member that sends it. Proposes nothing, so it needs no
    /// quorum.
    pub(crate) async fn run_backup(&self, request: Request<&str>) -> Result<NodeId, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        self.authorize_export(&caller, deadline).await?;
        Ok(self.node.send_full(name, deadline).await?)
    }

    /// A snapshot file of this moment, and the permit to hold while it is sent.
    pub(crate) async fn snapshot(&self, request: Request<()>) -> Result<(SnapshotFile, Permit), ServiceError> {
        let permit = self.admission.streams.enter(1)?;
        self.authorize_export(&request.caller, request.deadline).await?;
        let snapshot = self.node.snapshot(request.deadline).await?;
        // The file may hold writes from after the first check.
        self.authorize_export(&request.caller, request.deadline).await?;
        Ok((snapshot, permit))
    }

    /// Opens this node's audit log after the record with this sequence number.
    pub(crate) async fn read_audit_log(&self, request: Request<u64>) -> Result<AuditReader, ServiceError> {
        let Request { caller, deadline, operation: after } = request;
        self.authorize_export(&caller, deadline).await?;
        let permit = self.admission.streams.enter(1)?;
        let log = self.audit_log().ok_or_else(|| ReadError::NotReady("it keeps no audit log".to_owned()))?.clone();
        let unreadable = |error: io::Error| ReadError::NotReady(format!("its audit log can't be read: {error}"));
        let next = log.position_after(after).await.map_err(unreadable)?;
        Ok(AuditReader { node: self.node.clone(), caller, log, next, _permit: permit })
    }
}
