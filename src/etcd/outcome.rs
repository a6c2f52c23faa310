//! Describes the end of a call to the service: its audit record, its metrics and its log line.
//!
//! The audit log gets the HTTP status that the gateway would send. Warnings are throttled, because a cluster without a
//! quorum fails every call of every client.

use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use tonic::Code;

use super::context::FrontEndState;
use super::error::Error;
use super::json;
use super::methods::{Messages, Method};
use super::metrics::code_name;
use crate::audit::Record;
use crate::net::{GaugeGuard, WhenWoken};
use crate::service::{Caller, Credentials, OpenRequest, Outcome, RequestKind, ServiceError};

/// A longer request is recorded without its fields.
const AUDITED_BYTES_MAX: usize = 16 * 1024;

/// The end of a call whose client has stopped waiting.
static CANCELLED: Error = Error::fixed(Code::Cancelled, "context canceled");

/// What is known of a call, besides its caller.
struct CallFacts {
    front_end: Arc<FrontEndState>,
    /// `None` for an unknown method.
    method: Option<&'static Method>,
    /// Whether its time is measured: it was not rejected before admission, and can't stay open.
    has_duration: bool,
    /// The caller's unverified credentials, without any password.
    claimed: Credentials,
    /// The request message, if it goes into the audit record.
    message: Option<Bytes>,
}

impl CallFacts {
    fn name(&self) -> &'static str {
        self.method.map_or("unknown", Method::name)
    }

    fn audit_record(&self) -> Record {
        let user = if let Credentials::Certificate(user) = &self.claimed { Some(user.clone()) } else { None };
        Record { request: self.name().to_owned(), user, ..Record::default() }
    }
}

/// A call, and its error if it failed.
struct CallOutcome<'a>(&'a CallFacts, Option<&'a Error>);

impl CallOutcome<'_> {
    fn code(&self) -> Code {
        self.1.map_or(Code::Ok, |error| error.code)
    }
}

impl Outcome for CallOutcome<'_> {
    fn status(&self) -> Option<u16> {
        (self.1 != Some(&CANCELLED)).then(|| self.1.map_or(200, |error| error.http_status().as_u16()))
    }

    fn status_name(&self) -> String {
        code_name(self.code()).to_owned()
    }

    fn audit_status(&self) -> Option<u16> {
        match self.1 {
            Some(error) if *error == Error::USER_EMPTY || *error == Error::AUTH_FAILED => Some(401),
            // Compare the message, not the code: locks and elections send this error with the code `Unknown`.
            Some(error) if error.message == Error::PERMISSION_DENIED.message => Some(403),
            // As in the HTTP API, 504 means that the outcome is unknown.
            Some(error) if *error == Error::TIMEOUT => Some(504),
            _ => self.status(),
        }
    }

    fn cause(&self) -> Option<&ServiceError> {
        self.1?.cause.as_deref()
    }

    fn audit_record(&self) -> Record {
        let Self(facts, error) = *self;
        // A rejected request may have a secret in any field.
        let message = facts.message.clone().filter(|_| matches!(self.audit_status(), Some(200 | 504)));
        Record {
            code: error.map(|_| self.status_name()),
            revision: Some(facts.front_end.service.revision().get()),
            order: facts.method.zip(message).and_then(|(method, message)| json::without_secrets(method.path, message)),
            ..facts.audit_record()
        }
    }

    fn credentials(&self) -> Credentials {
        self.0.claimed.clone()
    }

    fn report(&self, took: Duration) {
        let Self(facts, error) = *self;
        let took = (facts.has_duration && self.status().is_some()).then_some(took);
        facts.front_end.metrics.count(facts.method, self.code(), took);
        let method = facts.name();
        let took_us = took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        let Some(error) = error else { return tracing::debug!(method, took_us, "request answered") };
        let code = code_name(error.code);
        let failure = || error.cause.as_ref().map_or_else(|| error.message.to_string(), ToString::to_string);
        // Warn only of service failures and panics. Other errors come from a bad request, a deadline or a shutdown.
        let has_failed = error.http_status().is_server_error() && (error.cause.is_some() || *error == Error::PANICKED);
        match has_failed.then(|| facts.front_end.log_throttle.admit()).flatten() {
            Some(left_out) => {
                let left_out = Some(left_out).filter(|count| *count > 0);
                tracing::warn!(method, code, took_us, left_out, failure = %failure(), "request failed");
            }
            None => tracing::debug!(method, code, took_us, failure = %failure(), "request refused"),
        }
    }
}

/// A call that has not ended. If it is dropped, the call counts as cancelled.
pub(super) struct CallRecord {
    pub(super) caller: Caller,
    request: OpenRequest,
    facts: CallFacts,
}

impl CallRecord {
    pub(super) fn new(
        front_end: &Arc<FrontEndState>,
        method: Option<&'static Method>,
        client: Option<IpAddr>,
        request: OpenRequest,
    ) -> Self {
        front_end.metrics.count_start(method);
        let front_end = Arc::clone(front_end);
        let facts = CallFacts { front_end, method, has_duration: false, claimed: Credentials::Nothing, message: None };
        Self { caller: Caller::new(client, None), request, facts }
    }

    /// Starts the audit record of a call that goes on to admission.
    pub(super) fn begin(&mut self, method: &Method, client: IpAddr, credentials: &Credentials) {
        let Self { caller, request, facts } = self;
        facts.has_duration = !method.can_stay_open();
        facts.claimed = match credentials {
            Credentials::Password { user, .. } => Credentials::Password { user: user.clone(), password: String::new() },
            other => other.clone(),
        };
        let record = || Record { client: Some(client), ..facts.audit_record() };
        *caller = facts.front_end.service.begin(request, Some(method.kind), Some(client), record);
    }

    pub(super) fn note_request(&mut self, kind: RequestKind, message: &Bytes) {
        self.facts.front_end.metrics.count_received(message.len());
        if self.request.may_be_audited() && kind != RequestKind::Data && message.len() <= AUDITED_BYTES_MAX {
            self.facts.message = Some(message.clone());
        }
    }

    /// The service has one denial for all unauthenticated callers. etcd's error depends on the kind of credentials.
    pub(super) fn adjust(&self, error: Error) -> Error {
        let status = match self.facts.claimed {
            _ if error != Error::INVALID_TOKEN => return error,
            Credentials::Token(_) => return error,
            Credentials::Nothing | Credentials::Malformed(_) => Error::USER_EMPTY,
            Credentials::Certificate(_) => Error::PERMISSION_DENIED,
            Credentials::Password { .. } => Error::AUTH_FAILED,
        };
        Error { cause: error.cause, ..status }
    }

    /// Ends a call that has no open stream. Returns once the response may be sent.
    pub(super) async fn finish_before_response(&mut self, error: Option<&Error>) {
        let Self { caller, request, facts } = self;
        facts.front_end.service.finish_before_response(caller, request, &CallOutcome(facts, error)).await;
    }

    /// Ends a call without waiting for its audit record.
    pub(super) fn finish(&mut self, error: Option<&Error>) {
        let Self { caller, request, facts } = self;
        facts.front_end.service.finish(caller, request, &CallOutcome(facts, error));
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.finish(Some(&CANCELLED));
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
        let CallRecord { caller, request, facts } = &mut record;
        // The keys of a data stream are not known yet. They are recorded as its requests name them.
        if facts.method.is_some_and(|method| method.kind != RequestKind::Data)
            && let Some(pending) = facts.front_end.service.audit_response(caller, request, &CallOutcome(facts, None))
        {
            pending.finish().await;
        }
        let open = GaugeGuard::new(facts.front_end.metrics.streams.clone());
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
        record.request.record_new_accesses();
        let error = match ready!(polled.unwrap_or(Poll::Ready(Some(Err(Error::PANICKED))))) {
            Some(Ok(message)) => {
                record.facts.front_end.metrics.count_sent(message.len());
                return Poll::Ready(Some(Ok(message)));
            }
            Some(Err(error)) => Some(record.adjust(error)),
            None => None,
        };
        *source = None;
        record.finish(error.as_ref());
        Poll::Ready(error.map(Err))
    }
}
