//! The one place where a client's request ends, for every protocol: [`Service::finish`].
//!
//! It records the outcome in the audit log, the metrics, the series of the last hour and the slow-request log. Requests
//! that are rejected before admission, streams, and requests whose client has left end here too.

use std::net::IpAddr;

use super::audit::{AuditEvent, PendingAuditWrite};
use super::{Caller, Outcome, RequestKind, Service, ServiceError, TimedRequest};
use crate::audit::Record;
use crate::clock::{self, Instant};

/// A request from its head to [`Service::finish`].
pub(crate) struct OpenRequest {
    started: Instant,
    /// `None` unless it is a request for data that does not wait for other clients.
    timed: Option<TimedRequest>,
    audit_event: Option<AuditEvent>,
    is_audited: bool,
    is_finished: bool,
}

impl OpenRequest {
    /// A request that is audited only if it is denied. Finish a timed one inside its `stages::scope`.
    pub(crate) const fn new(started: Instant, timed: Option<TimedRequest>) -> Self {
        Self { started, timed, audit_event: None, is_audited: false, is_finished: false }
    }

    /// Audits the keys that an open stream has accessed since the last call. The stream may not end for days.
    pub(crate) fn record_new_accesses(&self) {
        self.audit_event.iter().for_each(AuditEvent::record_new_accesses);
    }

    /// Whether the request may get an audit record even if it is not denied.
    pub(crate) const fn may_be_audited(&self) -> bool {
        self.audit_event.is_some()
    }
}

impl Service {
    /// Starts the audit record of a request, if it may need one. Returns its caller, who is not authenticated yet.
    pub(crate) fn begin(
        &self,
        request: &mut OpenRequest,
        kind: Option<RequestKind>,
        client: Option<IpAddr>,
        record: impl FnOnce() -> Record,
    ) -> Caller {
        request.audit_event = self.audit.begin(kind, record);
        Caller::new(client, request.audit_event.as_ref().map(AuditEvent::trail))
    }

    /// The audit record that a response must wait for. A stream's first message waits for it too.
    pub(crate) fn audit_response(
        &self,
        caller: &Caller,
        request: &mut OpenRequest,
        outcome: &impl Outcome,
    ) -> Option<PendingAuditWrite> {
        self.audit.end(request.audit_event.take(), caller, outcome)
    }

    /// Waits until the response may be sent, and then calls [`Self::finish`].
    pub(crate) async fn finish_before_response(
        &self,
        caller: &Caller,
        request: &mut OpenRequest,
        outcome: &impl Outcome,
    ) {
        request.is_audited = true;
        if let Some(pending) = self.audit_response(caller, request, outcome) {
            Box::pin(pending.finish()).await;
        }
        self.finish(caller, request, outcome);
    }

    /// Ends a request without waiting. Only the first call counts, so a front end can call it again when the request is
    /// dropped. `caller` has its user if admission has authenticated one.
    pub(crate) fn finish(&self, caller: &Caller, request: &mut OpenRequest, outcome: &impl Outcome) {
        if std::mem::replace(&mut request.is_finished, true) {
            return;
        }
        if !request.is_audited
            && let Some(pending) = self.audit_response(caller, request, outcome)
        {
            pending.finish_later();
        }
        let took = clock::now().saturating_duration_since(request.started);
        if let Some(ServiceError::Busy(reason)) = outcome.cause() {
            self.metrics.count_refusal(*reason);
        }
        if let Some(timed) = &request.timed {
            self.timer.record(timed, caller, (request.started, took), outcome);
        }
        outcome.report(took);
    }
}
