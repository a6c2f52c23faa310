//! Downloads this node's audit log, for administrators.

use std::io;

use bytes::Bytes;

use super::AuditService;
use crate::audit::{AuditLog, ReadPosition};
use crate::clock;
use crate::node::{Node, ReadError};
use crate::service::{Caller, Permit, Request, ServiceError};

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

impl AuditService {
    /// Opens this node's audit log after the record with this sequence number.
    pub(crate) async fn read_audit_log(&self, request: Request<u64>) -> Result<AuditReader, ServiceError> {
        let Request { caller, deadline, operation: after } = request;
        self.context.authorize_export(&caller, deadline).await?;
        let permit = self.context.admission.streams.enter(1)?;
        let log = self.auditor.as_ref().ok_or_else(|| ReadError::NotReady("it keeps no audit log".into()))?.log.clone();
        let unreadable = |error: io::Error| ReadError::NotReady(format!("its audit log can't be read: {error}"));
        let next = log.position_after(after).await.map_err(unreadable)?;
        Ok(AuditReader { node: self.context.node.clone(), caller, log, next, _permit: permit })
    }
}
