//! Decides which requests are audited: admin requests, sign-ins and denials always, and access to keys by rule.
//!
//! An admin request's record is on disk before the response is sent. If the client disconnects, the request is recorded
//! without an outcome. Records contain no secrets or values. Denials beyond a few per second are only counted.

mod reader;
pub(super) mod search;
pub(super) mod writers;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::audit_trail::{AuditTrail, ClaimedCaller, record_created};
use super::context::Context;
use super::{Caller, Credentials, EventThrottle, JwtRejection, RequestKind};
use crate::audit::{AuditLog, Record};
use crate::state::Grant;

/// The audit log of a node, with its rules.
struct Auditor {
    log: AuditLog,
    /// Which accesses to keys are recorded.
    rules: Arc<[Grant]>,
    refusals: EventThrottle,
}

/// A request that may need an audit record.
pub(crate) struct AuditEvent {
    auditor: Arc<Auditor>,
    trail: Arc<AuditTrail>,
    /// `None` once the request has ended.
    record: Option<Record>,
    is_admin_request: bool,
}

/// A record that is not written yet.
pub(crate) struct PendingAuditWrite {
    log: AuditLog,
    record: Record,
    must_fsync: bool,
}

impl PendingAuditWrite {
    /// Returns once the request may be answered.
    pub(crate) async fn finish(self) {
        self.log.append(self.record, self.must_fsync).await;
    }

    /// Queues the record without waiting, for the end of a stream.
    pub(crate) fn finish_later(self) {
        self.log.try_append(self.record);
    }
}

/// How a request ended.
pub(crate) struct RequestOutcome {
    /// Method and target, without secrets.
    pub(crate) request: String,
    pub(crate) request_id: Option<String>,
    pub(crate) code: Option<String>,
    pub(crate) revision: u64,
    /// The body of an admin request, without secrets.
    pub(crate) admin_body: Option<serde_json::Value>,
    /// Why the request's JWT was rejected, if it was.
    pub(crate) jwt_rejection: Option<JwtRejection>,
}

impl AuditEvent {
    /// Records the keys that an open stream has accessed since the last call. The stream may not end for days.
    pub(crate) fn record_new_accesses(&self) {
        let mut seen = self.trail.seen.lock();
        let Some(record) = self.record.as_ref().filter(|_| seen.recorded < seen.keys.len()) else { return };
        let mut record = Record { keys: seen.take_new_keys(), ..record.clone() };
        seen.caller.clone().fill(&mut record);
        self.auditor.log.try_append(record);
    }

    /// The record with the caller and the keys; `None` if there is nothing to record.
    fn take(&mut self, is_refused: bool) -> Option<Record> {
        let mut record = self.record.take()?;
        let mut seen = std::mem::take(&mut *self.trail.seen.lock());
        seen.keys.drain(..seen.recorded);
        let is_recorded = self.is_admin_request || is_refused || !seen.keys.is_empty();
        seen.caller.fill(&mut record);
        record.keys = seen.keys;
        is_recorded.then_some(record)
    }
}

impl Drop for AuditEvent {
    fn drop(&mut self) {
        let Some(record) = self.take(false) else { return };
        // Records without a user are throttled, because anonymous clients can start any number of requests.
        let admitted = if record.user.is_some() { Some(0) } else { self.auditor.refusals.admit() };
        if let Some(left_out) = admitted {
            self.auditor.log.try_append(Record { left_out, ..record });
        }
    }
}

/// Writes, reads and searches the audit log.
pub(crate) struct AuditService {
    context: Arc<Context>,
    auditor: OnceLock<Arc<Auditor>>,
}

impl AuditService {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context, auditor: OnceLock::new() }
    }

    /// Enables auditing. Access to keys is recorded if it matches one of `rules`.
    pub(crate) fn set_audit_log(&self, log: AuditLog, rules: &[Grant]) {
        let _ = self.auditor.set(Arc::new(Auditor { log, rules: rules.into(), refusals: EventThrottle::default() }));
    }

    /// The log to which this node records.
    fn audit_log(&self) -> Option<&AuditLog> {
        self.auditor.get().map(|auditor| &auditor.log)
    }

    /// Starts a request: returns its caller, not authenticated yet, and its audit record if one may be needed.
    pub(crate) fn begin(
        &self,
        kind: Option<RequestKind>,
        client: Option<IpAddr>,
        request: impl FnOnce() -> Record,
    ) -> (Caller, Option<AuditEvent>) {
        let is_admin_request = kind.is_some_and(RequestKind::is_audited);
        let Some(auditor) = self.auditor.get().filter(|auditor| is_admin_request || !auditor.rules.is_empty()) else {
            return (Caller::new(client, None), None);
        };
        let trail = Arc::new(AuditTrail { rules: Arc::clone(&auditor.rules), seen: Mutex::default() });
        let caller = Caller::new(client, Some(Arc::clone(&trail)));
        (caller, Some(AuditEvent { auditor: Arc::clone(auditor), trail, record: Some(request()), is_admin_request }))
    }

    /// Records a denial within a stream that stays open.
    pub(crate) fn record_denial(&self, caller: &Caller, request: &str) {
        let Some(auditor) = self.auditor.get() else { return };
        let Some(left_out) = auditor.refusals.admit() else { return };
        auditor.log.try_append(Record {
            request: request.to_owned(),
            user: caller.user().map(str::to_owned),
            token: caller.token().map(str::to_owned),
            client: caller.client(),
            keys: caller.trail.as_ref().map(|trail| trail.seen.lock().take_new_keys()).unwrap_or_default(),
            status: Some(403),
            left_out,
            ..Record::default()
        });
    }

    /// Records how a request ended, if required. A request without an audit event is recorded only if it was denied.
    pub(crate) fn end(
        &self,
        audit_event: Option<AuditEvent>,
        status: u16,
        ended: impl FnOnce() -> RequestOutcome,
        request: impl FnOnce() -> (Record, Credentials),
    ) -> Option<PendingAuditWrite> {
        let auditor = self.auditor.get()?;
        let is_denied = matches!(status, 401 | 403);
        if audit_event.is_none() && !is_denied {
            return None;
        }
        // Anyone can send malformed admin requests, so they are throttled too.
        let is_refused = is_denied
            || (400..500).contains(&status)
                && audit_event.as_ref().is_some_and(|audit_event| audit_event.is_admin_request);
        let admitted = if is_refused { auditor.refusals.admit() } else { Some(auditor.refusals.suppressed()) };
        let created = audit_event.as_ref().map(|event| std::mem::take(&mut event.trail.seen.lock().created));
        let (is_admin_request, mut record) = match audit_event {
            Some(mut audit_event) => (audit_event.is_admin_request, audit_event.take(is_refused)?),
            None => {
                admitted?;
                let (mut record, credentials) = request();
                ClaimedCaller::of(&credentials, &self.context.node.users()).fill(&mut record);
                (false, record)
            }
        };
        let left_out = admitted?;
        let RequestOutcome { request, request_id, code, revision, admin_body, jwt_rejection } = ended();
        let status = Some(status);
        let revision = Some(revision);
        let mut order = admin_body.filter(|_| is_admin_request);
        if let Some(JwtRejection { check, detail, user }) = jwt_rejection {
            order = Some(serde_json::json!({ "jwt_rejected": check.name(), "detail": detail }));
            record.user = user;
        }
        let mut record = Record { request, request_id, status, code, revision, order, left_out, ..record };
        record_created(&mut record, &created.unwrap_or_default());
        Some(PendingAuditWrite { log: auditor.log.clone(), record, must_fsync: is_admin_request && !is_refused })
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn an_admin_request_whose_client_disconnected_is_recorded_without_an_outcome() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        let auditor = Arc::new(Auditor { log: log.clone(), rules: [].into(), refusals: EventThrottle::default() });
        let begin = |request: &str, is_admin_request| {
            let trail = Arc::new(AuditTrail { rules: [].into(), seen: Mutex::default() });
            let record = Some(Record { request: request.to_owned(), ..Record::default() });
            AuditEvent { auditor: Arc::clone(&auditor), trail, record, is_admin_request }
        };
        drop(begin("PUT /v1/quotas", true));
        drop(begin("GET /v1/kv/a", false));
        log.close().await;
        let (page, _) = log.page(log.position_after(1).await.unwrap()).await.unwrap();
        let records = String::from_utf8(page.into()).unwrap();
        assert!(
            records.lines().count() == 2 && records.contains("PUT /v1/quotas") && !records.contains("status"),
            "{records}"
        );
    }
}
