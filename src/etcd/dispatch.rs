//! The path of a call through the front end, for gRPC and the gateway alike: admission, its messages and its handler.
//!
//! Every call gets a status and is counted, even if its handler panics. A call that can stay open does not count
//! against the in-flight limit. It ends when the node stops or is removed, at the client's deadline, and, if the client
//! requires a leader, when there is none.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use http::request::Parts;

use super::call::{Call, default_deadline};
use super::context::FrontEndState;
use super::error::Error;
use super::framing::message_bytes_max;
use super::methods::{Handler, LEASE_LIST, Messages, Method, RANGE, UnaryHandler, WATCH};
use super::outage::{self, LeaderWait};
use super::outcome::{CallRecord, OpenStream};
use super::reader::{MessageReader, Protocol};
use super::{json, metadata};
use crate::clock::{self, Instant};
use crate::net::{ClientConnection, GaugeGuard, Trust};
use crate::node;
use crate::service::{
    Caller, Credentials, OpenRequest, Permit, RequestKind, Sender, Service, TIMEOUT_MAX, TimedRequest,
};
use crate::telemetry::stages::{self, Stage};

/// A response's records and their encoded form together take at most this multiple of the records' size.
const ENCODING_FACTOR: usize = 2;

/// A request with its head in a box, because each `async fn` on its path stores a copy of its arguments.
pub(super) struct CallRequest {
    pub(super) head: Box<Parts>,
    body: Body,
}

impl From<Request> for CallRequest {
    fn from(request: Request) -> Self {
        let (head, body) = request.into_parts();
        Self { head: Box::new(head), body }
    }
}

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
#[derive(Clone, Copy)]
struct CallOptions {
    protocol: Protocol,
    trust: Trust,
    /// The client's own deadline.
    deadline: Option<Instant>,
    requires_leader: bool,
    leader_wait: LeaderWait,
}

/// Runs the calls of both transports. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct Dispatcher(Arc<FrontEndState>);

impl Dispatcher {
    pub(super) fn new(state: FrontEndState) -> Self {
        Self(Arc::new(state))
    }

    /// Counts and logs a call that is rejected before admission.
    pub(super) fn reject(&self, method: Option<&'static Method>, error: Error) -> Error {
        CallRecord::new(&self.0, method, None, OpenRequest::new(clock::now(), None)).finish(Some(&error));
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
        request: CallRequest,
        client: ClientConnection,
    ) -> impl Future<Output = Result<Reply, Error>> {
        let started = clock::now();
        stages::scope(Stage::Admission, started, self.run(method, protocol, request, client, started))
    }

    async fn run(
        &self,
        method: &'static Method,
        protocol: Protocol,
        request: CallRequest,
        client: ClientConnection,
        started: Instant,
    ) -> Result<Reply, Error> {
        // A stream, or a call that waits for other clients, is never slow.
        let timed = (method.kind == RequestKind::Data && !method.can_stay_open()).then(|| {
            let traceparent = metadata::traceparent(&request.head.headers);
            TimedRequest { protocol: node::Protocol::Grpc, method: method.name(), route: None, traceparent }
        });
        let mut record = CallRecord::new(&self.0, Some(method), Some(client.ip), OpenRequest::new(started, timed));
        let (head, options, reader) = self
            .open(method, protocol, client.trust, request, started)
            .inspect_err(|error| record.finish(Some(error)))?;
        let credentials = self.credentials(&head, protocol);
        record.begin(method, client.ip, &credentials);
        let deadline = options.deadline;
        let result = {
            // Pinned first, so that the wrappers do not copy the future.
            let handling = pin!(self.handle(method, &mut record, (head, credentials), &options, reader));
            AssertUnwindSafe(handling).catch_unwind().await
        };
        match result.unwrap_or(Err(Error::PANICKED)) {
            Ok(HandlerReply::Stream(messages, interruption)) => {
                Ok(Reply::Stream(Box::pin(OpenStream::new(record, messages, interruption)).await.boxed()))
            }
            Ok(HandlerReply::Unary(message)) => {
                self.0.metrics.count_sent(message.len());
                record.finish_before_response(None).await;
                Ok(Reply::Unary(message))
            }
            Err(error) => {
                let is_overdue = error == Error::TIMEOUT && deadline.is_some_and(|deadline| deadline <= clock::now());
                let error = if is_overdue { Error { cause: error.cause, ..Error::DEADLINE_EXCEEDED } } else { error };
                // A call that waits for a lock may have queued already.
                let is_removed =
                    !method.is_waiting && outage::is_unserved(&error) && self.service().monitoring.is_removed();
                let error =
                    if is_removed { Error { cause: error.cause, ..outage::REMOVED } } else { record.adjust(error) };
                record.finish_before_response(Some(&error)).await;
                Err(error)
            }
        }
    }

    /// Splits a request into its head, the call options from that, and a reader for its messages.
    fn open(
        &self,
        method: &Method,
        protocol: Protocol,
        trust: Trust,
        CallRequest { head, body }: CallRequest,
        now: Instant,
    ) -> Result<(Box<Parts>, CallOptions, MessageReader), Error> {
        let service = &self.0.service;
        if method.kind == RequestKind::Data && service.monitoring.is_removed() {
            return Err(outage::REMOVED);
        }
        let is_gzip = protocol == Protocol::Grpc && metadata::is_gzip(&head)?;
        let deadline = metadata::timeout(&head)?.map(|timeout| now + timeout);
        let requires_leader = metadata::requires_leader(&head, protocol);
        let leader_wait = match method.waits_for_leader() && !requires_leader {
            true => LeaderWait::new(now, deadline, method.kind == RequestKind::Data && !method.is_read()),
            false => LeaderWait::none(now),
        };
        let reader = MessageReader::new(Arc::clone(service), method, protocol, is_gzip, body);
        Ok((head, CallOptions { protocol, trust, deadline, requires_leader, leader_wait }, reader))
    }

    fn credentials(&self, head: &Parts, protocol: Protocol) -> Credentials {
        metadata::token(head, protocol).unwrap_or_else(|| (self.0.http.credentials)(head))
    }

    /// The deadline of a step that starts now. The default timeout does not include the time that the request took to
    /// arrive, or waited for memory or a leader.
    fn deadline(&self, options: &CallOptions) -> Instant {
        options.deadline.map_or_else(|| default_deadline(self.service()), |own| own.min(clock::now() + TIMEOUT_MAX))
    }

    /// See [`LeaderWait::wait_to_retry`]. A node that stops does not wait.
    async fn wait_out_outage(&self, options: &CallOptions, error: &Error) -> bool {
        let waiting = options.leader_wait.wait_to_retry(self.service(), error);
        Box::pin(self.service().shutdown.run_until_cancelled(waiting)).await == Some(true)
    }

    /// Admits a call. That can need the leader, for example to check a token that is not known here yet.
    async fn admit(
        &self,
        method: &Method,
        caller: &mut Caller,
        (head, mut credentials): (Box<Parts>, Credentials),
        options: &CallOptions,
    ) -> Result<Option<Permit>, Error> {
        let service = self.service();
        let sender = match options.protocol {
            Protocol::Grpc => Sender::of_grpc(options.trust),
            Protocol::Gateway => (self.0.http.sender)(options.trust, &head),
        };
        loop {
            let deadline = self.deadline(options);
            let error = match service.admitter.admit_etcd(method.kind, caller, credentials, sender, deadline).await {
                Ok(_) if options.requires_leader && is_leaderless(service, method) => {
                    return Err(Error::NO_LEADER);
                }
                Ok(permit) => return Ok(permit),
                Err(error) => Error::from(error),
            };
            if !self.wait_out_outage(options, &error).await {
                return Err(error);
            }
            credentials = self.credentials(&head, options.protocol);
        }
    }

    async fn handle(
        &self,
        method: &'static Method,
        record: &mut CallRecord,
        head: (Box<Parts>, Credentials),
        options: &CallOptions,
        mut reader: MessageReader,
    ) -> Result<HandlerReply, Error> {
        let service = &self.0.service;
        if method.kind == RequestKind::SignIn {
            // Receive the message before admission. Otherwise one unauthenticated connection could fill the in-flight
            // limit with sign-ins whose bodies never arrive.
            Box::pin(reader.read_ahead()).await?;
        }
        let in_flight = GaugeGuard::new(service.metrics.in_flight.clone());
        let permit = self.admit(method, &mut record.caller, head, options).await?;
        let budget = service.admission().response_budget(ENCODING_FACTOR);
        let call = |caller: &Caller| {
            Arc::new(Call {
                service: Arc::clone(service),
                caller: caller.clone(),
                deadline: self.deadline(options),
                has_client_deadline: options.deadline.is_some(),
                leader_wait: options.leader_wait,
                path: method.path,
                kind: method.kind,
                value_bytes_max: service.etcd_config().value_bytes_limit(service.config.value_bytes_max),
                budget: budget.clone(),
            })
        };
        let handler = match &method.handler {
            Handler::Unary(handler) => handler,
            Handler::Stream(handler) => {
                drop((permit, in_flight));
                let mut interruption = self.interruption(method, options.deadline, options.requires_leader);
                let messages = tokio::select! {
                    biased;
                    messages = handler(call(&record.caller), requests(self.clone(), method, options.protocol, reader)) => messages?,
                    error = &mut interruption => return Err(error),
                };
                return Ok(HandlerReply::Stream(messages, interruption));
            }
        };
        let request = decode(service, method, options.protocol, reader.only().await?)?;
        // etcd does not apply its request size limit to Range.
        if request.len() > service.etcd_config().request_bytes_limit() && method.path != RANGE {
            return Err(Error::REQUEST_TOO_LARGE);
        }
        record.note_request(method.kind, &request);
        if options.deadline.is_some_and(|deadline| deadline <= clock::now()) {
            return Err(Error::DEADLINE_EXCEEDED);
        }
        if !method.is_waiting {
            let call = || call(&record.caller);
            return self.unary(method, &**handler, &call, request, options).await.map(HandlerReply::Unary);
        }
        // It cannot run again once it has queued, so it waits out an outage first.
        if !service.monitoring.has_leader() {
            Box::pin(service.shutdown.run_until_cancelled(options.leader_wait.wait(service))).await;
        }
        drop((permit, in_flight));
        reader.release();
        tokio::select! {
            biased;
            response = handler(call(&record.caller), request) => response.map(HandlerReply::Unary),
            // Losing the leader does not interrupt the call: that error would claim that nothing was written.
            error = self.interruption(method, options.deadline, false) => Err(error),
        }
    }

    /// Runs a unary handler. Runs it again if it has changed nothing, and lacked only memory or a leader.
    async fn unary(
        &self,
        method: &Method,
        handler: &UnaryHandler,
        call: &(impl Fn() -> Arc<Call> + Sync),
        request: Bytes,
        options: &CallOptions,
    ) -> Result<Bytes, Error> {
        // etcd never rejects a call for lack of response memory, so a call without a deadline waits for that memory up
        // to the longest allowed timeout.
        let wait_until = if options.deadline.is_some() { self.deadline(options) } else { clock::now() + TIMEOUT_MAX };
        loop {
            let listing = match method.path {
                LEASE_LIST => Some(Box::pin(self.service().admission().listing(self.deadline(options))).await?),
                _ => None,
            };
            let call = call();
            let response = tokio::select! {
                biased;
                response = handler(Arc::clone(&call), request.clone()) => response,
                // A removed member never receives the entries that a read waits for.
                () = self.service().monitoring.removal().cancelled(), if method.is_read() => Err(outage::REMOVED),
            };
            drop(listing);
            let Err(error) = &response else { return response };
            if !call.budget.wait_to_retry(wait_until).await && !self.wait_out_outage(options, error).await {
                return response;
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
        let is_data = method.kind == RequestKind::Data;
        Box::pin(async move {
            let overdue = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = shared.service.shutdown.cancelled(), if ends_at_shutdown => Error::STOPPED,
                () = shared.service.monitoring.removal().cancelled(), if is_data => Error::STOPPED,
                () = overdue => Error::DEADLINE_EXCEEDED,
                () = shared.service.monitoring.cut_off(), if needs_leader => Error::NO_LEADER,
            }
        })
    }
}

/// Whether this member refuses a call with require-leader.
///
/// When a leader dies, etcd's Go client signs in and reopens its watches elsewhere at once, which is during the
/// election. After "no leader" it abandons them. So these two calls are refused only when an open watch would end too.
fn is_leaderless(service: &Service, method: &Method) -> bool {
    let resumes_watch = || method.path == WATCH || method.kind == RequestKind::SignIn;
    !service.monitoring.has_leader() && (!resumes_watch() || service.monitoring.is_cut_off())
}

/// A request message as protocol buffers.
fn decode(service: &Service, method: &Method, protocol: Protocol, message: Bytes) -> Result<Bytes, Error> {
    match protocol {
        Protocol::Grpc => Ok(message),
        Protocol::Gateway => json::to_protobuf(
            &json::descriptor(method.path)?.input(),
            &message,
            message_bytes_max(service, method.path),
        ),
    }
}

/// The request messages of a method with a stream of responses. They end after an error.
fn requests(
    dispatcher: Dispatcher,
    method: &'static Method,
    protocol: Protocol,
    reader: MessageReader,
) -> Messages<Bytes> {
    let next = move |state: Option<(Dispatcher, MessageReader)>| async move {
        let (dispatcher, mut reader) = state?;
        let is_single = protocol == Protocol::Gateway
            && json::descriptor(method.path).is_ok_and(|descriptor| !descriptor.is_client_streaming());
        let message = if is_single { reader.only().await } else { reader.next().await.transpose()? };
        let message = message.and_then(|message| decode(dispatcher.service(), method, protocol, message));
        dispatcher.0.metrics.count_received(message.as_ref().map_or(0, Bytes::len));
        let state = (message.is_ok() && !is_single).then_some((dispatcher, reader));
        Some((message, state))
    };
    stream::unfold(Some((dispatcher, reader)), next).fuse().boxed()
}
