//! Decides which requests are audited: admin requests, sign-ins and denials always, and access to keys by rule.
//!
//! An admin request's record is on disk before the response is sent. If the client disconnects, the request is recorded
//! without an outcome. Records contain no secrets or values. Denials beyond a few per second are only counted.

pub(super) mod search;

use std::sync::Arc;

use parking_lot::Mutex;

use super::audit_trail::{AuditTrail, ClaimedCaller, record_created};
use super::context::Context;
use super::{Caller, EventThrottle, JwtRejection, Outcome, RequestKind, ServiceError};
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
    pub(super) fn finish_later(self) {
        self.log.try_append(self.record);
    }
}

impl AuditEvent {
    pub(super) fn trail(&self) -> Arc<AuditTrail> {
        Arc::clone(&self.trail)
    }

    /// Records the keys that were accessed since the last call.
    pub(super) fn record_new_accesses(&self) {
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
    auditor: Option<Arc<Auditor>>,
}

impl AuditService {
    /// With a log, access to keys is recorded if it matches one of the rules.
    pub(super) fn new(context: Arc<Context>, log: Option<(AuditLog, Vec<Grant>)>) -> Self {
        let auditor =
            |(log, rules): (_, Vec<_>)| Auditor { log, rules: rules.into(), refusals: EventThrottle::default() };
        Self { context, auditor: log.map(auditor).map(Arc::new) }
    }

    /// Starts the record of a request, if one may be needed.
    pub(super) fn begin(&self, kind: Option<RequestKind>, request: impl FnOnce() -> Record) -> Option<AuditEvent> {
        let is_admin_request = kind.is_some_and(RequestKind::is_audited);
        let auditor = self.auditor.as_ref().filter(|auditor| is_admin_request || !auditor.rules.is_empty())?;
        let trail = Arc::new(AuditTrail { rules: Arc::clone(&auditor.rules), seen: Mutex::default() });
        Some(AuditEvent { auditor: Arc::clone(auditor), trail, record: Some(request()), is_admin_request })
    }

    /// Records a denial within a stream that stays open.
    pub(crate) fn record_denial(&self, caller: &Caller, request: &str) {
        let Some(auditor) = &self.auditor else { return };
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
    pub(super) fn end(
        &self,
        audit_event: Option<AuditEvent>,
        caller: &Caller,
        outcome: &impl Outcome,
    ) -> Option<PendingAuditWrite> {
        let auditor = self.auditor.as_ref()?;
        let status = outcome.audit_status()?;
        let is_denied = matches!(status, 401 | 403);
        if audit_event.is_none() && !is_denied {
            return None;
        }
        let is_admin_request = audit_event.as_ref().is_some_and(|event| event.is_admin_request);
        // Anyone can send malformed admin requests, so they are throttled too.
        let is_refused = is_denied || is_admin_request && (400..500).contains(&status);
        let admitted = if is_refused { auditor.refusals.admit() } else { Some(auditor.refusals.suppressed()) };
        let created = audit_event.as_ref().map(|event| std::mem::take(&mut event.trail.seen.lock().created));
        let observed = match audit_event {
            Some(mut audit_event) => Some(audit_event.take(is_refused)?),
            None => None,
        };
        let left_out = admitted?;
        let mut record = outcome.audit_record();
        match observed {
            Some(Record { user, token, keys, .. }) => record = Record { user, token, keys, ..record },
            None => ClaimedCaller::of(&outcome.credentials(), &self.context.node.users()).fill(&mut record),
        }
        record.order = record.order.filter(|_| is_admin_request);
        if let Some(ServiceError::Jwt(JwtRejection { check, detail, user })) = outcome.cause() {
            record.order = Some(serde_json::json!({ "jwt_rejected": check.name(), "detail": detail }));
            record.user.clone_from(user);
        }
        let request_id = outcome.request_id().map(str::to_owned);
        let mut record = Record { client: caller.client(), request_id, status: Some(status), left_out, ..record };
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
