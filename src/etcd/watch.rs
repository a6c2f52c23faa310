//! etcd's Watch service: translates its messages to operations of the service.
//!
//! One task writes all responses of a stream, so `created` precedes a watch's events, and progress follows them.
//! Nothing is read ahead for a client that has stopped reading.

mod events;
mod queue;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use tonic::Code;

use self::events::Events;
use self::queue::RequestQueue;
use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, WATCH, encode};
use crate::etcd_proto::etcdserverpb::watch_create_request::FilterType;
use crate::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use crate::etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::node::ChangeBatch;
use crate::service::{CreateError, EndReason, NewWatch, Permit, RequestKind, ServiceError, StreamUpdate, WatchStream};
use crate::state::Permission;
use crate::types::{Key, KeyRange, Revision, Selector};

/// The id in a response for all watches, or for one that was not created.
const NO_WATCH: i64 = -1;

/// The `cancel_reason` of a denied watch. etcd puts the whole text of its gRPC status there.
const PERMISSION_DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

/// The memory of a queued request beside its keys, by estimate.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// How much of Tokio's cooperative budget (128 per poll) each request consumes, so that a stream that creates hundreds
/// of watches lets other tasks run. `yield_now` is not enough, because the stream is polled again after each response.
const REQUEST_BUDGET: usize = 16;

/// Changes up to this size are sent without any wait.
const SMALL_BYTES_MAX: usize = 8 * 1024;

/// The most compacted watches that a stream remembers. Some clients never cancel them.
const COMPACTED_MAX: usize = 1_024;

pub(super) fn methods() -> Vec<Method> {
    vec![Method::stream(WATCH, &["/v3/watch"], RequestKind::Data, watch)]
}

async fn watch(call: Arc<Call>, requests: Messages<WatchRequest>) -> Result<Messages<Bytes>, Error> {
    let watches = call.service.watches.open_stream(call.caller.clone())?;
    let requests = Some(requests);
    let queue = RequestQueue::new(watches.catch_up());
    let fragmented = HashSet::new();
    let compacted = VecDeque::new();
    let unsent = VecDeque::new();
    let session = Session { call, requests, queue, lacks_memory: false, watches, fragmented, compacted, unsent };
    let responses = stream::try_unfold(Box::new(session), async |mut session| {
        let response = session.next().await.map_err(resumable)?;
        Ok(Some((response, session)))
    });
    Ok(responses.boxed())
}

/// Turns `UNAUTHENTICATED` into `UNAVAILABLE`. With that code, etcd's clients authenticate again and resume the stream;
/// otherwise they abandon their watches.
pub(super) fn resumable(mut error: Error) -> Error {
    if error.code == Code::Unauthenticated {
        error.code = Code::Unavailable;
    }
    error
}

/// Why a watch is not created.
enum Refusal {
    /// Only this watch is rejected. The stream stays open.
    Reason(String),
    /// Like [`Self::Reason`], and the denial is audited.
    Denied,
    EndsStream(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error.code {
            Code::PermissionDenied => Self::Denied,
            Code::ResourceExhausted => Self::Reason(error.message.into_owned()),
            _ => Self::EndsStream(error),
        }
    }
}

/// The keys of a watch. An empty `end` means one key, and only `\0` means all keys from there on.
fn selector(key: Bytes, end: Bytes) -> Result<Selector, Refusal> {
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key };
    let selector = match &end[..] {
        [] => Key::new(key).map(Selector::Key).map_err(|error| error.to_string()),
        [0] => KeyRange::new(key, None).map(Selector::Range).map_err(|error| error.to_string()),
        _ if end <= key => return Err(Refusal::Reason(EMPTY_RANGE.to_owned())),
        _ => KeyRange::new(key, Some(end)).map(Selector::Range).map_err(|error| error.to_string()),
    };
    selector.map_err(|why| Refusal::Reason(format!("quorate: {why}")))
}

/// A request that was read and is queued.
enum Request {
    Create { watch: NewWatch, may_fragment: bool },
    Cancel(i64),
    Progress,
    Refused(Refusal),
}

impl Request {
    fn create(request: &WatchCreateRequest) -> Result<Self, Refusal> {
        let start = u64::try_from(request.start_revision)
            .map_err(|_| Refusal::Reason(Error::COMPACTED.message.into_owned()))?;
        let watch = NewWatch {
            id: (request.watch_id != 0).then_some(request.watch_id),
            // Copied, so that an open watch does not keep the connection's receive buffer.
            selector: selector(request.key.to_vec().into(), request.range_end.to_vec().into())?,
            start: (start != 0).then_some(Revision::new(start)),
            previous: request.prev_kv,
            puts: !request.filters.contains(&FilterType::Noput.into()),
            deletes: !request.filters.contains(&FilterType::Nodelete.into()),
            notifies: request.progress_notify,
        };
        Ok(Self::Create { watch, may_fragment: request.fragment })
    }
}

/// An open Watch stream.
struct Session {
    call: Arc<Call>,
    /// `None` once the client has closed its side. Its watches continue.
    requests: Option<Messages<WatchRequest>>,
    /// Each request with its share of the memory for reading ahead.
    queue: RequestQueue<(Request, Option<Permit>)>,
    /// Whether the last request found no read-ahead memory. If so, no more requests are read ahead.
    lacks_memory: bool,
    watches: WatchStream,
    /// The watches that accept a revision in several responses.
    fragmented: HashSet<i64>,
    /// The watches that a compaction has ended. As in etcd, the client's own cancel still gets a response.
    compacted: VecDeque<i64>,
    unsent: VecDeque<Bytes>,
}

impl Session {
    async fn next(&mut self) -> Result<Bytes, Error> {
        loop {
            if let Some(response) = self.unsent.pop_front() {
                return Ok(response);
            }
            tokio::task::consume_budget().await;
            let may_read = self.queue.is_empty() || self.queue.wants_more() && !self.lacks_memory;
            let requests = self.requests.as_mut().filter(|_| may_read);
            let is_reading = requests.is_some();
            tokio::select! {
                biased;
                request = async { requests?.next().await }, if is_reading => match request {
                    Some(request) => self.enqueue(request),
                    None => self.requests = None,
                },
                (request, _) = self.queue.next() => Box::pin(self.handle(request)).await?,
                updates = self.watches.next() => {
                    for update in updates? {
                        self.report(update).await?;
                    }
                }
            }
        }
    }

    fn send(&mut self, watch_id: i64, revision: Revision, response: WatchResponse) {
        self.unsent.push_back(encode(&WatchResponse { header: self.call.header(revision), watch_id, ..response }));
    }

    fn send_canceled(&mut self, id: i64, created: bool, cancel_reason: String) {
        let response = WatchResponse { created, canceled: true, cancel_reason, ..WatchResponse::default() };
        self.send(id, self.call.service.revision(), response);
    }

    fn send_denied(&mut self, id: i64, created: bool) {
        self.call.record_denial();
        self.send_canceled(id, created, PERMISSION_DENIED.to_owned());
    }

    fn enqueue(&mut self, request: Result<WatchRequest, Error>) {
        let (request, key_bytes) = match request.map(|request| request.request_union) {
            Ok(Some(RequestUnion::CreateRequest(request))) => (
                Request::create(&request).unwrap_or_else(Request::Refused),
                request.key.len() + request.range_end.len(),
            ),
            Ok(Some(RequestUnion::CancelRequest(request))) => (Request::Cancel(request.watch_id), 0),
            Ok(Some(RequestUnion::ProgressRequest(_))) => (Request::Progress, 0),
            Ok(None) => return,
            Err(error) => (Request::Refused(Refusal::EndsStream(error)), 0),
        };
        let permit = self.call.service.admission().watch_requests.enter(REQUEST_OVERHEAD_BYTES + key_bytes).ok();
        self.lacks_memory = permit.is_none();
        let starts_now = matches!(&request, Request::Create { watch, .. } if watch.start.is_none());
        self.queue.push((request, permit), starts_now);
    }

    async fn handle(&mut self, request: Request) -> Result<(), Error> {
        let outcome = match request {
            Request::Create { watch, may_fragment } => self.create(watch, may_fragment).await,
            Request::Cancel(id) => {
                if self.watches.cancel(id) || self.forget_compacted(id) {
                    self.fragmented.remove(&id);
                    self.send_canceled(id, false, String::new());
                }
                Ok(())
            }
            Request::Progress => {
                self.call.ensure_ready(None).await?;
                self.watches.request_progress();
                Ok(())
            }
            Request::Refused(refusal) => Err(refusal),
        };
        match outcome {
            Ok(()) => {}
            Err(Refusal::Reason(reason)) => self.send_canceled(NO_WATCH, true, reason),
            Err(Refusal::Denied) => self.send_denied(NO_WATCH, true),
            Err(Refusal::EndsStream(error)) => return Err(error),
        }
        for _ in 0..REQUEST_BUDGET {
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Returns whether a compaction had ended this watch.
    fn forget_compacted(&mut self, id: i64) -> bool {
        self.compacted.iter().position(|other| *other == id).and_then(|at| self.compacted.remove(at)).is_some()
    }

    async fn create(&mut self, watch: NewWatch, may_fragment: bool) -> Result<(), Refusal> {
        self.call.ensure_ready(Some((&[Permission::Watch], (&watch.selector).into()))).await?;
        let (id, revision) =
            self.call.service.watches.add_watch(&mut self.watches, watch).await.map_err(|error| match error {
                CreateError::DuplicateId => Refusal::Reason(DUPLICATE_ID.to_owned()),
                CreateError::Service(ServiceError::Busy(reason)) => {
                    self.call.service.metrics.count_refusal(reason);
                    Error::from(reason).into()
                }
                CreateError::Service(error) => Error::from(error).into(),
            })?;
        self.forget_compacted(id);
        if may_fragment {
            self.fragmented.insert(id);
        }
        self.send(id, revision, WatchResponse { created: true, ..WatchResponse::default() });
        Ok(())
    }

    /// Sends an update. Before a long wait, changes are dropped and later read again, so a waiting stream holds none.
    async fn report(&mut self, mut update: StreamUpdate) -> Result<(), Error> {
        let mut has_yielded = false;
        let mut memory = None;
        loop {
            let (id, batches, revision) = match update {
                StreamUpdate::Changes { id, batches, revision } => (id, batches, revision),
                StreamUpdate::Progress { id, revision } => {
                    self.send(id.unwrap_or(NO_WATCH), revision, WatchResponse::default());
                    return Ok(());
                }
                StreamUpdate::Ended { id, reason } => {
                    self.report_end(id, &reason);
                    return Ok(());
                }
            };
            let is_small = batches.iter().map(ChangeBatch::memory).sum::<usize>() <= SMALL_BYTES_MAX;
            if !is_small && !std::mem::replace(&mut has_yielded, true) {
                // Lets other tasks run, and earlier responses be sent. If the client does not read those, this stream
                // stops here, before it holds memory or queues for it.
                self.watches.put_back(batches);
                tokio::task::yield_now().await;
            } else {
                let header = self.call.header(revision);
                let may_fragment = self.fragmented.contains(&id);
                let created_at =
                    self.watches.created_at(id).filter(|_| self.call.service.etcd_config().watch_store_revision);
                let revision_min = created_at.map_or(0, |revision| revision.get().cast_signed());
                let events = Events { header: header.unwrap_or_default(), revision_min, id, batches, may_fragment };
                let admission = self.call.service.admission();
                let bytes = events.size().await?;
                if let Some(memory) = memory.or_else(|| admission.reserve_stream_part(bytes).now_or_never()) {
                    let (written, ends) = events.encode().await?;
                    let written = memory.answer(written);
                    let mut start = 0;
                    self.unsent
                        .extend(ends.into_iter().map(|end| written.slice(std::mem::replace(&mut start, end)..end)));
                    return Ok(());
                }
                self.watches.put_back(events.batches);
                memory = Some(admission.reserve_stream_part(bytes).await);
            }
            let Some(again) = self.watches.read_again().await? else { return Ok(()) };
            update = again;
        }
    }

    /// Always sends `compact_revision` or a reason: etcd's client interprets a bare `canceled` as a future revision.
    fn report_end(&mut self, id: i64, reason: &EndReason) {
        self.fragmented.remove(&id);
        let reason = match reason {
            EndReason::Compacted { oldest } => {
                self.compacted.truncate(COMPACTED_MAX - 1);
                self.compacted.push_front(id);
                let compact_revision = oldest.get().cast_signed();
                let response = WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() };
                return self.send(id, Revision::ZERO, response);
            }
            EndReason::Denied => return self.send_denied(id, false),
            EndReason::PreviousTooLarge(revision) => format!(
                "quorate: the previous values of revision {revision} are too large to send; list the keys again, or watch without prev_kv"
            ),
        };
        self.send_canceled(id, false, reason);
    }
}
