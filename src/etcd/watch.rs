//! etcd's Watch service: translates its messages to operations of the service.
//!
//! One task writes all responses of a stream, so `created` precedes a watch's events, and progress follows them. Nothing is
//! read ahead for a client that has stopped reading.

mod events;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tonic::Code;

use self::events::Events;
use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, encode};
use crate::etcd_proto::etcdserverpb::watch_create_request::FilterType;
use crate::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use crate::etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::service::{CreateError, EndReason, NewWatch, RequestKind, StreamUpdate, WatchStream};
use crate::state::Permission;
use crate::types::{Key, KeyRange, Revision, Selector};

/// The id in a response for all watches, or for one that was not created.
const NO_WATCH: i64 = -1;

/// etcd sends the whole text of its gRPC status here.
const PERMISSION_DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

pub(super) fn methods() -> Vec<Method> {
    vec![Method::stream("/etcdserverpb.Watch/Watch", &["/v3/watch"], RequestKind::Data, watch)]
}

async fn watch(call: Arc<Call>, requests: Messages<WatchRequest>) -> Result<Messages<Bytes>, Error> {
    let watches = call.service.watch_stream(call.caller.clone())?;
    let session =
        Session { call, requests: Some(requests), watches, fragmented: HashSet::new(), unsent: VecDeque::new() };
    let responses = stream::try_unfold(Box::new(session), async |mut session| {
        let response = session.next().await.map_err(resumable)?;
        Ok(Some((response, session)))
    });
    Ok(responses.boxed())
}

/// etcd's clients give up their watches unless a stream ends with this code. With it, they authenticate again and resume.
pub(super) fn resumable(mut error: Error) -> Error {
    if error.code == Code::Unauthenticated {
        error.code = Code::Unavailable;
    }
    error
}

/// Why a watch is not created.
enum Refusal {
    /// The stream goes on.
    Reason(String),
    EndsStream(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error.code {
            Code::PermissionDenied => Self::Reason(PERMISSION_DENIED.to_owned()),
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

/// An open Watch stream.
struct Session {
    call: Arc<Call>,
    /// `None` once the client has closed its side. Its watches go on.
    requests: Option<Messages<WatchRequest>>,
    watches: WatchStream,
    /// The watches that accept a revision in several responses.
    fragmented: HashSet<i64>,
    unsent: VecDeque<Bytes>,
}

impl Session {
    async fn next(&mut self) -> Result<Bytes, Error> {
        loop {
            if let Some(response) = self.unsent.pop_front() {
                return Ok(response);
            }
            let requests = &mut self.requests;
            tokio::select! {
                biased;
                request = async { requests.as_mut()?.next().await }, if requests.is_some() => match request {
                    Some(request) => Box::pin(self.handle(request?)).await?,
                    None => self.requests = None,
                },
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
        if cancel_reason == PERMISSION_DENIED {
            self.call.record_denial();
        }
        let response = WatchResponse { created, canceled: true, cancel_reason, ..WatchResponse::default() };
        self.send(id, self.call.service.applied_revision(), response);
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Error> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => match self.create(request).await {
                Ok(()) => {}
                Err(Refusal::Reason(reason)) => self.send_canceled(NO_WATCH, true, reason),
                Err(Refusal::EndsStream(error)) => return Err(error),
            },
            Some(RequestUnion::CancelRequest(request)) if self.watches.cancel(request.watch_id) => {
                self.fragmented.remove(&request.watch_id);
                self.send_canceled(request.watch_id, false, String::new());
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.call.ensure_ready(None).await?;
                self.watches.request_progress();
            }
            Some(RequestUnion::CancelRequest(_)) | None => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Refusal> {
        let start = u64::try_from(request.start_revision)
            .map_err(|_| Refusal::Reason(Error::COMPACTED.message.into_owned()))?;
        // Copied, so that an open watch does not keep the connection's receive buffer.
        let selector = selector(request.key.to_vec().into(), request.range_end.to_vec().into())?;
        self.call.ensure_ready(Some((&[Permission::Watch], (&selector).into()))).await?;
        let watch = NewWatch {
            id: (request.watch_id != 0).then_some(request.watch_id),
            selector,
            start: (start != 0).then_some(Revision::new(start)),
            previous: request.prev_kv,
            puts: !request.filters.contains(&FilterType::Noput.into()),
            deletes: !request.filters.contains(&FilterType::Nodelete.into()),
            notifies: request.progress_notify,
        };
        let (id, revision) =
            self.call.service.add_watch(&mut self.watches, watch).await.map_err(|error| match error {
                CreateError::DuplicateId => Refusal::Reason(DUPLICATE_ID.to_owned()),
                CreateError::TooMany { limit } => {
                    Refusal::Reason(format!("quorate: a stream has at most {limit} watches; open another stream"))
                }
                CreateError::Service(error) => Error::from(error).into(),
            })?;
        if request.fragment {
            self.fragmented.insert(id);
        }
        self.send(id, revision, WatchResponse { created: true, ..WatchResponse::default() });
        Ok(())
    }

    async fn report(&mut self, update: StreamUpdate) -> Result<(), Error> {
        match update {
            StreamUpdate::Changes { id, batches, revision } => {
                let (header, may_fragment) = (self.call.header(revision), self.fragmented.contains(&id));
                let events = Events { header: header.unwrap_or_default(), id, batches, may_fragment };
                self.unsent.extend(events.encode(&self.call.service).await?);
            }
            StreamUpdate::Progress { id, revision } => {
                self.send(id.unwrap_or(NO_WATCH), revision, WatchResponse::default());
            }
            StreamUpdate::Ended { id, reason } => self.report_end(id, &reason),
        }
        Ok(())
    }

    /// Always with `compact_revision` or a reason: etcd's client takes a bare `canceled` for a future revision.
    fn report_end(&mut self, id: i64, reason: &EndReason) {
        self.fragmented.remove(&id);
        let reason = match reason {
            EndReason::Compacted { oldest } => {
                let compact_revision = oldest.get().cast_signed();
                let response = WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() };
                return self.send(id, Revision::ZERO, response);
            }
            EndReason::Denied => PERMISSION_DENIED.to_owned(),
            EndReason::PreviousTooLarge(revision) => format!(
                "quorate: the previous values of revision {revision} are too large to send; list the keys again, or watch without prev_kv"
            ),
        };
        self.send_canceled(id, false, reason);
    }
}
