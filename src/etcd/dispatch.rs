//! The path of a call through the front end, for gRPC and the gateway alike: admission, its messages and its handler.
//!
//! Every call gets a status and is counted, even if its handler panics. A call that can stay open does not count
//! against the in-flight limit. It ends when the node stops, at the client's deadline, and, if the client requires a
//! leader, when there is none.

use std::future::pending;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::extract::Request;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tonic::Code;

use super::call::Call;
use super::context::FrontEndState;
use super::error::Error;
use super::methods::{Handler, LEASE_LIST, Messages, Method, RANGE};
use super::metrics::code_name;
use super::outcome::{CallRecord, OpenStream};
use super::reader::{MessageReader, Protocol};
use super::{json, metadata};
use crate::clock::{self, Instant};
use crate::net::GaugeGuard;
use crate::node;
use crate::service::{Caller, Credentials, RequestKind, RequestTimer, Service, TIMEOUT_MAX, TimedRequest};
use crate::telemetry::stages::{self, Stage};

/// etcd's default for `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 1536 * 1024;

/// A response's records and their encoded form together take at most this multiple of the records' size.
const ENCODING_FACTOR: usize = 2;

/// The response of a call.
pub(super) enum Reply {
    Unary(Bytes),
    Stream(Messages<Bytes>),
}

/// As [`Reply`], but a stream comes with a future that completes with an error if the stream must end early.
enum HandlerReply {
    Unary(Bytes),
    Stream(Messages<Bytes>, BoxFuture<'static, Error>),
}

/// What the head of a request asks for.
struct CallOptions {
    credentials: Credentials,
    /// The client's own deadline.
    deadline: Option<Instant>,
    requires_leader: bool,
}

/// Runs the calls of both transports. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Dispatcher(Arc<FrontEndState>);

impl Dispatcher {
    pub(super) fn new(state: FrontEndState) -> Self {
        Self(Arc::new(state))
    }

    /// Counts and logs a call that is rejected before admission.
    pub(super) fn reject(&self, method: Option<&Method>, error: Error) -> Error {
        self.0.report(method, Some(&error), None);
        error
    }

    pub(super) fn service(&self) -> &Service {
        &self.0.service
    }

    /// Runs a call.
    pub(super) fn call(
        &self,
        method: &'static Method,
        protocol: Protocol,
        request: Request,
        ip: IpAddr,
    ) -> impl Future<Output = Result<Reply, Error>> {
        let started = clock::now();
        stages::scope(Stage::Admission, started, async move {
            let timer = self.start_timer(method, &request, ip, started);
            let result = self.run(method, protocol, request, ip, started).await;
            if let Some(timer) = timer {
                let (code, http_status) = result
                    .as_ref()
                    .map_or_else(|error| (error.code, error.http_status().as_u16()), |_| (Code::Ok, 200));
                timer.finish(started.elapsed(), (&code_name(code), http_status), || None);
            }
            result
        })
    }

    /// Starts to time a call for data, unless it is a stream or waits for other clients.
    fn start_timer(
        &self,
        method: &Method,
        request: &Request,
        ip: IpAddr,
        started: Instant,
    ) -> Option<RequestTimer<'_>> {
        (method.kind == RequestKind::Data && !method.can_stay_open()).then(|| {
            self.service().timers.time_request(TimedRequest {
                protocol: node::Protocol::Grpc,
                method: method.name(),
                route: None,
                client: Some(ip),
                traceparent: metadata::traceparent(request.headers()),
                started,
            })
        })
    }

    async fn run(
        &self,
        method: &'static Method,
        protocol: Protocol,
        request: Request,
        ip: IpAddr,
        started: Instant,
    ) -> Result<Reply, Error> {
        let (options, reader) =
            self.open(method.kind, protocol, request, started).map_err(|error| self.reject(Some(method), error))?;
        let (mut record, caller) = CallRecord::begin(&self.0, method, ip, &options.credentials, started);
        let deadline = options.deadline;
        let handling = AssertUnwindSafe(self.handle(&mut record, caller, options, (protocol, reader)));
        match handling.catch_unwind().await.unwrap_or(Err(Error::PANICKED)) {
            Ok(HandlerReply::Stream(messages, interruption)) => {
                Ok(Reply::Stream(Box::pin(OpenStream::new(record, messages, interruption)).await.boxed()))
            }
            Ok(HandlerReply::Unary(message)) => {
                record.finish(None).await;
                Ok(Reply::Unary(message))
            }
            Err(error) => {
                let is_overdue = error == Error::TIMEOUT && deadline.is_some_and(|deadline| deadline <= clock::now());
                let error = if is_overdue { Error { cause: error.cause, ..Error::DEADLINE_EXCEEDED } } else { error };
                let error = record.adjust(error);
                record.finish(Some(&error)).await;
                Err(error)
            }
        }
    }

    /// Splits a request into the call options from its headers and a reader for its messages.
    fn open(
        &self,
        kind: RequestKind,
        protocol: Protocol,
        request: Request,
        now: Instant,
    ) -> Result<(CallOptions, MessageReader), Error> {
        let (head, body) = request.into_parts();
        let FrontEndState { service, settings, .. } = &*self.0;
        let options = CallOptions {
            credentials: metadata::token(&head, protocol).unwrap_or_else(|| (settings.http_credentials)(&head)),
            deadline: metadata::timeout(&head)?.map(|timeout| now + timeout),
            requires_leader: metadata::requires_leader(&head, protocol),
        };
        Ok((options, MessageReader::new(Arc::clone(service), kind, protocol, body, settings.body_timeout)))
    }

    async fn handle(
        &self,
        record: &mut CallRecord,
        mut caller: Caller,
        CallOptions { credentials, deadline: client_deadline, requires_leader }: CallOptions,
        (protocol, mut reader): (Protocol, MessageReader),
    ) -> Result<HandlerReply, Error> {
        let (FrontEndState { service, settings, .. }, method) = (&*self.0, record.method);
        if method.kind == RequestKind::SignIn {
            // Receive the message before admission. Otherwise one unauthenticated connection could fill the in-flight
            // limit with sign-ins whose bodies never arrive.
            Box::pin(reader.read_ahead()).await?;
        }
        let in_flight = GaugeGuard::new(settings.in_flight.clone());
        let deadline = service
            .deadline(client_deadline.map(|client_deadline| client_deadline.saturating_duration_since(record.started)));
        let permit = service.admitter.admit_etcd(method.kind, &mut caller, credentials, deadline).await?;
        if requires_leader && !service.monitoring.has_leader() {
            return Err(Error::NO_LEADER);
        }
        let (value_bytes_max, budget) =
            (settings.value_bytes_max, service.admission().response_budget(ENCODING_FACTOR));
        let call = |deadline| {
            let (service, caller, budget) = (Arc::clone(service), caller.clone(), budget.clone());
            Arc::new(Call { service, caller, deadline, path: method.path, kind: method.kind, value_bytes_max, budget })
        };
        let handler = match &method.handler {
            Handler::Unary(handler) => handler,
            Handler::Stream(handler) => {
                drop((permit, in_flight));
                let mut interruption = self.interruption(method, client_deadline, requires_leader);
                let messages = tokio::select! {
                    biased;
                    messages = handler(call(deadline), requests(method, protocol, reader)) => messages?,
                    error = &mut interruption => return Err(error),
                };
                return Ok(HandlerReply::Stream(messages, interruption));
            }
        };
        let request = decode(method, protocol, reader.only().await?)?;
        // etcd does not apply its request size limit to Range.
        if request.len() > REQUEST_BYTES_MAX && method.path != RANGE {
            return Err(Error::REQUEST_TOO_LARGE);
        }
        record.note_request(&request);
        // The default timeout does not include the time that the request took to arrive, or waited for memory.
        let deadline = || if client_deadline.is_some() { deadline } else { service.deadline(None) };
        if client_deadline.is_some_and(|client_deadline| client_deadline <= clock::now()) {
            return Err(Error::DEADLINE_EXCEEDED);
        }
        if method.is_waiting {
            drop((permit, in_flight));
            reader.release();
            return tokio::select! {
                biased;
                response = handler(call(deadline()), request) => response.map(HandlerReply::Unary),
                // Losing the leader does not interrupt the call: that error would claim that nothing was written.
                error = self.interruption(method, client_deadline, false) => Err(error),
            };
        }
        // etcd never rejects a call for lack of response memory, so a call without a deadline waits for that memory up
        // to the longest allowed timeout.
        let wait_until = if client_deadline.is_some() { deadline() } else { record.started + TIMEOUT_MAX };
        loop {
            let listing = match method.path {
                LEASE_LIST => Some(Box::pin(service.admission().listing(deadline())).await?),
                _ => None,
            };
            let response = handler(call(deadline()), request.clone()).await;
            drop(listing);
            if response.is_ok() || !budget.wait_to_retry(wait_until).await {
                return response.map(HandlerReply::Unary);
            }
        }
    }

    /// Completes when a call that is still open must end.
    fn interruption(
        &self,
        method: &Method,
        deadline: Option<Instant>,
        needs_leader: bool,
    ) -> BoxFuture<'static, Error> {
        let shared = Arc::clone(&self.0);
        // A snapshot download is finite, so it gets the drain timeout as other requests do.
        let ends_at_shutdown = method.kind != RequestKind::Snapshot;
        Box::pin(async move {
            let overdue = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = shared.settings.shutdown.cancelled(), if ends_at_shutdown => Error::STOPPED,
                () = overdue => Error::DEADLINE_EXCEEDED,
                () = shared.service.monitoring.cut_off(), if needs_leader => Error::NO_LEADER,
            }
        })
    }
}

/// A request message as protocol buffers.
fn decode(method: &Method, protocol: Protocol, message: Bytes) -> Result<Bytes, Error> {
    match protocol {
        Protocol::Grpc => Ok(message),
        Protocol::Gateway => json::to_protobuf(&json::descriptor(method.path)?.input(), &message),
    }
}

/// The request messages of a method with a stream of responses. They end after an error.
fn requests(method: &'static Method, protocol: Protocol, reader: MessageReader) -> Messages<Bytes> {
    let next = move |reader: Option<MessageReader>| async move {
        let mut reader = reader?;
        let is_single = protocol == Protocol::Gateway
            && json::descriptor(method.path).is_ok_and(|descriptor| !descriptor.is_client_streaming());
        let message = if is_single { reader.only().await } else { reader.next().await.transpose()? };
        let message = message.and_then(|message| decode(method, protocol, message));
        let reader = (message.is_ok() && !is_single).then_some(reader);
        Some((message, reader))
    };
    stream::unfold(Some(reader), next).fuse().boxed()
}
