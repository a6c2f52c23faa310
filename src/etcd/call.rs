//! [`Call`]: an admitted request of an etcd client, as its handler sees it.

use std::sync::Arc;
use std::time::Duration;

use super::error::Error;
use super::outage::LeaderWait;
use crate::clock::Instant;
use crate::etcd_proto::etcdserverpb::ResponseHeader;
use crate::node::Consistency;
use crate::service::{Access, Caller, Request, RequestKind, ResponseBudget, Service, Write};
use crate::state::{KeySpan, Permission, Txn, TxnReply};
use crate::types::Revision;

/// etcd's timeout for a call without a deadline.
const DEFAULT_TIMEOUT_MIN: Duration = Duration::from_secs(7);

pub(super) fn default_deadline(service: &Service) -> Instant {
    service.deadline(None).max(service.deadline(Some(DEFAULT_TIMEOUT_MIN)))
}

/// One call of a method. A stream keeps it while it is open.
pub(super) struct Call {
    pub(super) service: Arc<Service>,
    pub(super) caller: Caller,
    /// When the caller of a unary method stops waiting.
    pub(super) deadline: Instant,
    /// Whether the client set the deadline.
    pub(super) has_client_deadline: bool,
    /// For the handler of a stream. The dispatcher runs a unary handler again by itself.
    pub(super) leader_wait: LeaderWait,
    /// The gRPC path of the method, such as `/etcdserverpb.KV/Range`.
    pub(super) path: &'static str,
    pub(super) kind: RequestKind,
    /// The largest value that this node accepts, in bytes.
    pub(super) value_bytes_max: usize,
    /// The memory for the response of a unary method.
    pub(super) budget: ResponseBudget,
}

impl Call {
    /// An operation on behalf of the caller of a unary method.
    pub(super) fn request<O>(&self, operation: O) -> Request<O> {
        Request { caller: self.caller.clone(), deadline: self.deadline, operation }
    }

    /// An operation for one message of a stream, with a deadline of its own.
    pub(super) fn stream_request<O>(&self, operation: O) -> Request<O> {
        Request { caller: self.caller.clone(), deadline: default_deadline(&self.service), operation }
    }

    /// Audits a denial that does not end the stream, such as that of one watcher.
    pub(super) fn record_denial(&self) {
        self.service.audit.record_denial(&self.caller, self.path.trim_start_matches('/'));
    }

    /// The header of a response at the newest revision here, for a method that neither reads nor writes keys.
    pub(super) async fn current_header(&self) -> Option<ResponseHeader> {
        // An empty etcd reports revision 1, so try to advance a store at revision 0. If that fails, respond anyway.
        if !self.service.keys.has_first_revision() && self.service.monitoring.leader().is_some() {
            let _ = self.ensure_ready(None).await;
        }
        self.header(self.service.revision())
    }

    /// The header of a response at this revision.
    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let (cluster_id, member_id, raft_term) = self.service.monitoring.responder();
        Some(ResponseHeader { cluster_id, member_id, revision: revision.get().cast_signed(), raft_term })
    }

    /// Advances a store at revision 0 to revision 1, where an empty etcd starts. A handler calls it before it writes or
    /// reports a revision. It changes nothing unless the caller is authenticated and has one of the permissions on the
    /// keys.
    pub(super) async fn ensure_ready(&self, wanted: Option<(&[Permission], KeySpan<'_>)>) -> Result<(), Error> {
        self.ensure_ready_for(wanted.map_or(Access::Any, |(permissions, keys)| Access::Keys(permissions, keys))).await
    }

    pub(super) async fn ensure_ready_for(&self, access: Access<'_>) -> Result<(), Error> {
        if self.service.keys.has_first_revision() {
            return Ok(());
        }
        // Use a fresh deadline: on a long-lived stream, `self.deadline` may have passed long ago.
        Ok(Box::pin(self.service.keys.take_first_revision(self.stream_request(access))).await?)
    }

    /// Like [`Self::ensure_ready_for`], but a serializable read goes on at revision 0 if there is no quorum.
    pub(super) async fn ensure_readable(&self, access: Access<'_>, consistency: Consistency) -> Result<(), Error> {
        const QUORUM_WAIT: Duration = Duration::from_secs(2);
        if consistency == Consistency::Linearizable || self.service.keys.has_first_revision() {
            return self.ensure_ready_for(access).await;
        }
        // The read has its own authorization.
        let _ = Box::pin(tokio::time::timeout(QUORUM_WAIT, self.ensure_ready_for(access))).await;
        Ok(())
    }

    pub(super) async fn write_txn(&self, txn: Txn) -> Result<TxnReply, Error> {
        self.ensure_ready_for(Access::Txn(&txn)).await?;
        self.service.keys.reserve_reply(self.request(&txn), &self.budget).await?;
        let bytes = txn.size().bytes;
        let write = Write { txn, bytes, offsite: false, idempotency_key: None };
        Ok(self.service.keys.write(self.request(write)).await?)
    }
}
