//! Records how a call ended: in the audit log, the metrics and the log.
//!
//! The audit log gets the HTTP status that the gateway would send.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use http::StatusCode;
use tonic::Code;

use super::context::FrontEndState;
use super::error::Error;
use super::json;
use super::methods::{Messages, Method};
use super::metrics::code_name;
use crate::audit::Record;
use crate::clock::{self, Instant};
use crate::net::{GaugeGuard, WhenWoken};
use crate::service::{AuditEvent, Caller, Credentials, PendingAuditWrite, RequestKind, RequestOutcome, ServiceError};

/// A longer request is recorded without its fields.
const AUDITED_BYTES_MAX: usize = 16 * 1024;

/// A call that has not ended. If it is dropped, the call counts as cancelled.
pub(super) struct CallRecord {
    front_end: Arc<FrontEndState>,
    pub(super) method: &'static Method,
    pub(super) started: Instant,
    client: IpAddr,
    /// The caller's unverified credentials, without any password.
    claimed: Credentials,
    audit_event: Option<AuditEvent>,
    /// The request, if it goes into the audit record.
    request: Option<Bytes>,
    is_counted: bool,
}

fn audit_record(method: &Method, client: IpAddr, credentials: &Credentials) -> Record {
    let user = if let Credentials::Certificate(user) = credentials { Some(user.clone()) } else { None };
    Record { request: method.name().to_owned(), client: Some(client), user, ..Record::default() }
}

impl CallRecord {
    pub(super) fn begin(
        front_end: &Arc<FrontEndState>,
        method: &'static Method,
        client: IpAddr,
        credentials: &Credentials,
        started: Instant,
    ) -> (Self, Caller) {
        front_end.metrics.count_start(Some(method));
        let record = || audit_record(method, client, credentials);
        let (caller, audit_event) = front_end.service.audit.begin(Some(method.kind), Some(client), record);
        let claimed = match credentials {
            Credentials::Nothing | Credentials::Malformed(_) => Credentials::Nothing,
            Credentials::Token(token) => Credentials::Token(token.clone()),
            Credentials::Certificate(user) => Credentials::Certificate(user.clone()),
            Credentials::Password { user, .. } => Credentials::Password { user: user.clone(), password: String::new() },
        };
        let front_end = Arc::clone(front_end);
        (Self { front_end, method, started, client, claimed, audit_event, request: None, is_counted: false }, caller)
    }

    pub(super) fn note_request(&mut self, request: &Bytes) {
        self.front_end.metrics.count_received(request.len());
        if self.audit_event.is_some() && self.method.kind != RequestKind::Data && request.len() <= AUDITED_BYTES_MAX {
            self.request = Some(request.clone());
        }
    }

    /// The service has one denial for all unauthenticated callers. etcd's error depends on the kind of credentials.
    pub(super) fn adjust(&self, error: Error) -> Error {
        let status = match self.claimed {
            _ if error != Error::INVALID_TOKEN => return error,
            Credentials::Token(_) => return error,
            Credentials::Nothing | Credentials::Malformed(_) => Error::USER_EMPTY,
            Credentials::Certificate(_) => Error::PERMISSION_DENIED,
            Credentials::Password { .. } => Error::AUTH_FAILED,
        };
        Error { cause: error.cause, ..status }
    }

    /// Ends a call that has no open stream. Returns once the response may be sent.
    pub(super) async fn finish(&mut self, error: Option<&Error>) {
        if let Some(pending) = self.audit(error) {
            Box::pin(pending.finish()).await;
        }
        let took = (!self.method.can_stay_open()).then(|| clock::now().saturating_duration_since(self.started));
        self.count(error, took);
    }

    fn count(&mut self, error: Option<&Error>, took: Option<Duration>) {
        if !std::mem::replace(&mut self.is_counted, true) {
            self.front_end.report(Some(self.method), error, took);
        }
    }

    fn audit(&mut self, error: Option<&Error>) -> Option<PendingAuditWrite> {
        let status = match error {
            None => StatusCode::OK,
            Some(error) if *error == Error::USER_EMPTY || *error == Error::AUTH_FAILED => StatusCode::UNAUTHORIZED,
            // Compare the message, not the code: locks and elections send this error with the code `Unknown`.
            Some(error) if error.message == Error::PERMISSION_DENIED.message => StatusCode::FORBIDDEN,
            // As in the HTTP API, 504 means that the outcome is unknown.
            Some(error) if *error == Error::TIMEOUT => StatusCode::GATEWAY_TIMEOUT,
            Some(error) => error.http_status(),
        };
        let service = &self.front_end.service;
        let method = self.method;
        // A rejected request may have a secret in any field.
        let request = self.request.take().filter(|_| matches!(status, StatusCode::OK | StatusCode::GATEWAY_TIMEOUT));
        let outcome = || RequestOutcome {
            request: method.name().to_owned(),
            request_id: None,
            code: error.map(|error| code_name(error.code).to_owned()),
            revision: service.revision().get(),
            admin_body: request.and_then(|request| json::without_secrets(method.path, request)),
            jwt_rejection: match error.and_then(|error| error.cause.as_deref()) {
                Some(ServiceError::Jwt(rejection)) => Some(rejection.clone()),
                _ => None,
            },
        };
        let denied = || (audit_record(method, self.client, &self.claimed), std::mem::take(&mut self.claimed));
        service.audit.end(self.audit_event.take(), status.as_u16(), outcome, denied)
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.count(Some(&Error::fixed(Code::Cancelled, "context canceled")), None);
    }
}

/// The responses of a stream. They end with the first error, a panic of the handler, or an interruption.
pub(super) struct OpenStream {
    record: CallRecord,
    /// `None` once the stream has ended.
    source: Option<(Messages<Bytes>, WhenWoken<BoxFuture<'static, Error>>)>,
    _open: GaugeGuard,
}

impl OpenStream {
    /// Returns once the first response may be sent.
    pub(super) async fn new(
        mut record: CallRecord,
        messages: Messages<Bytes>,
        interruption: BoxFuture<'static, Error>,
    ) -> Self {
        // The keys of a data stream are not known yet. They are recorded as its requests name them.
        if record.method.kind != RequestKind::Data
            && let Some(pending) = record.audit(None)
        {
            pending.finish().await;
        }
        let open = GaugeGuard::new(record.front_end.metrics.streams.clone());
        Self { record, source: Some((messages, WhenWoken::new(interruption))), _open: open }
    }
}

impl Stream for OpenStream {
    type Item = Result<Bytes, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { record, source, .. } = &mut *self;
        let Some((messages, interruption)) = source else { return Poll::Ready(None) };
        let polled = match interruption.poll_unpin(cx) {
            Poll::Ready(error) => Ok(Poll::Ready(Some(Err(error)))),
            Poll::Pending => catch_unwind(AssertUnwindSafe(|| messages.poll_next_unpin(cx))),
        };
        if let Some(audit_event) = &record.audit_event {
            audit_event.record_new_accesses();
        }
        let error = match ready!(polled.unwrap_or(Poll::Ready(Some(Err(Error::PANICKED))))) {
            Some(Ok(message)) => {
                record.front_end.metrics.count_sent(message.len());
                return Poll::Ready(Some(Ok(message)));
            }
            Some(Err(error)) => Some(record.adjust(error)),
            None => None,
        };
        *source = None;
        if let Some(pending) = record.audit(error.as_ref()) {
            pending.finish_later();
        }
        record.count(error.as_ref(), None);
        Poll::Ready(error.map(Err))
    }
}
