//! `GET /v1/watch`: streams changes as server-sent events or as lines of JSON.
//!
//! All changes of a revision are in one message. Nothing is read ahead for a client that has stopped reading.

mod encode;

use std::time::Duration;

use futures::{FutureExt, stream};
use http::HeaderMap;
use http::header::{self, HeaderName, HeaderValue};

use self::encode::JsonFormat;
use crate::api::prelude::*;
use crate::api::request::accept::{VARY, preference};
use crate::clock;
use crate::node::{ChangeBatch, ReadError};
use crate::service::{Watch, WatchStatus, WatchUpdate, Watcher};
use crate::state::Permission;
use crate::types::limits::JSON_INTEGER_MAX;
use crate::types::{self, KeyRange, Revision};
use crate::wire::{Selector, WatchMessage};

const PARAMETERS: &[&str] =
    &["key", "prefix", "start", "end", "from_revision", "prev", "keys_only", "type", "progress"];

/// The last revision that a client of server-sent events received before it reconnected.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

const EVENTS_TYPE: &str = "text/event-stream";
const LINES_TYPE: &str = "application/x-ndjson";

/// Disables response buffering in nginx and compatible proxies.
const NO_BUFFERING: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));

/// The interval of progress notifications.
const PROGRESS_DEFAULT: Duration = Duration::from_secs(10);
const PROGRESS_MIN: Duration = Duration::from_millis(100);
const PROGRESS_MAX: Duration = Duration::from_secs(60);

/// The delay before a client of server-sent events reconnects.
const RECONNECT_MS: u64 = 1_000;

/// Watch keys
///
/// All changes of a revision arrive in one message, and each revision arrives once and in order. With `Accept:
/// application/x-ndjson`, the same messages are sent as lines. The watch starts with the next change, or at
/// `from_revision` if that is not compacted. It can be resumed on any node. Progress notifications give the revision up
/// to which all changes were delivered.
#[utoipa::path(get, path = "/v1/watch", tag = "keys", params(
    ("key" = Option<String>, Query, description = "one key; without key, prefix, start and end, every key"),
    RangePrefix, RangeStart, RangeEnd,
    ("from_revision" = Option<u64>, Query, description = "the first revision to deliver"),
    ("prev" = Option<bool>, Query, description = "add the previous record to each event, or `prev_missing`"),
    ("keys_only" = Option<bool>, Query, description = "leave the values out; not with prev"),
    ("type" = Option<String>, Query, description = "put or delete: only these"),
    ("progress" = Option<String>, Query,
        description = "interval of progress notifications; 100ms to 1m, 10s by default"),
    ("Last-Event-ID" = Option<u64>, Header, description = "resume after this revision; sent by `EventSource`"),
    ("Quorate-Timeout" = Option<String>, Header, description = "how long to wait for the watch to start; at most 60s"),
), responses(
    TooManyRequests, Unavailable,
    (status = 200, description = "messages, until the client or the node ends it",
        content((WatchMessage = "text/event-stream"), (WatchMessage = "application/x-ndjson"))),
    (status = 400, description = "bad_request, invalid_key, invalid_range"),
))]
pub(in crate::api) async fn watch(api: &Api, call: &Call) -> Result<Response, Failure> {
    let query = call.query(PARAMETERS)?;
    let watch = parse(&query, call.headers(), api.config().idle_timeout)?;
    let keys_only = query.flag("keys_only")?;
    if keys_only && watch.previous {
        return Err(Invalid::request("keys_only and prev are mutually exclusive").into());
    }
    let form = form_of(call.headers());
    let watcher = api.service().watches.open(call.request(api, watch)?, api.shutdown_token()).await?;
    Ok(response(form, WatchStream { api: api.clone(), watcher, form, keys_only, is_first: true }))
}

/// Produces the messages of a streamed response.
pub(in crate::api) trait MessageSource: Send + 'static {
    /// The next encoded messages, and whether they are the last.
    fn next(&mut self) -> impl Future<Output = Result<(Bytes, bool), String>> + Send;
}

/// A response that streams the messages of `source`.
pub(in crate::api) fn response(form: Form, source: impl MessageSource) -> Response {
    let pieces = stream::unfold(Some(source), |source| async move {
        let mut source = source?;
        Some(match source.next().await {
            Ok((piece, is_last)) => (Ok(piece), (!is_last).then_some(source)),
            // Aborts the connection, so that the client sees that the stream is incomplete.
            Err(why) => {
                tracing::debug!(why, "watch aborted");
                (Err(std::io::Error::other(why)), None)
            }
        })
    });
    let mut response = Response::new(Body::from_stream(pieces));
    let headers = response.headers_mut();
    let media_type = if form == Form::Events { EVENTS_TYPE } else { LINES_TYPE };
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::VARY, VARY);
    headers.insert(NO_BUFFERING.0, NO_BUFFERING.1);
    response
}

/// The format of a stream: server-sent events, or lines of JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Form {
    Events,
    Lines,
}

impl Form {
    /// Writes a message, and returns whether it is the last.
    pub(in crate::api) fn write(self, message: &WatchMessage, out: &mut Vec<u8>) -> Result<bool, String> {
        self.begin(message.name(), message.revision(), out);
        serde_json::to_writer(&mut *out, message).map_err(|error| error.to_string())?;
        self.end(out);
        Ok(message.is_last())
    }

    fn begin(self, event: &str, id: u64, out: &mut Vec<u8>) {
        if self == Self::Events {
            out.extend_from_slice(format!("event: {event}\nid: {id}\ndata: ").as_bytes());
        }
    }

    fn end(self, out: &mut Vec<u8>) {
        out.extend_from_slice(if self == Self::Events { b"\n\n" } else { b"\n" });
    }
}

pub(in crate::api) fn form_of(headers: &HeaderMap) -> Form {
    let lines = preference(headers, LINES_TYPE);
    let wants_lines = lines.named && lines.weight > 0 && lines.weight >= preference(headers, EVENTS_TYPE).weight;
    if wants_lines { Form::Lines } else { Form::Events }
}

fn parse(query: &Query<'_>, headers: &HeaderMap, idle_timeout: Duration) -> Result<Watch, Invalid> {
    let bytes = |name| query.bytes(name).map(Bytes::copy_from_slice);
    let selector = Selector::of_parts(bytes("key"), bytes("prefix"), bytes("start"), bytes("end"), false);
    let selector = selector.map_err(Invalid::request)?.map(Selector::into_state).transpose()?;
    let from = query.revision("from_revision", 1)?.map(|from| Revision::new(from.get() - 1));
    let last = headers.get(&LAST_EVENT_ID).map(last_event_id).transpose()?;
    if let (Some(from), Some(last)) = (from, last)
        && last < from
    {
        let detail = format!("last-event-id is {last}, which lies before from_revision; leave one of them out");
        return Err(Invalid::request(detail));
    }
    let deletes = match query.bytes("type") {
        None => None,
        Some(b"put") => Some(false),
        Some(b"delete") => Some(true),
        Some(_) => return Err(Invalid::request("the query parameter \"type\" must be put or delete")),
    };
    let progress = query.duration("progress", PROGRESS_MAX)?.unwrap_or(PROGRESS_DEFAULT);
    if progress < PROGRESS_MIN {
        return Err(Invalid::request("the query parameter \"progress\" must be 100ms at least"));
    }
    Ok(Watch {
        selector: selector.unwrap_or_else(|| types::Selector::Range(KeyRange::all())),
        permissions: &[Permission::Watch],
        after_revision: last.or(from),
        previous: query.flag("prev")?,
        deletes,
        // Notifications must come often enough to keep the idle timeout from closing the connection.
        progress: progress.min(idle_timeout / 2),
    })
}

fn last_event_id(value: &HeaderValue) -> Result<Revision, Invalid> {
    let id = value.to_str().ok().and_then(|text| text.parse().ok()).filter(|id| *id <= JSON_INTEGER_MAX);
    id.map(Revision::new).ok_or_else(|| {
        let shown = crate::api::request::query::shown(value.as_bytes());
        Invalid::request(format!("the header last-event-id is \"{shown}\"; it must be the id of a message of a watch"))
    })
}

impl From<WatchStatus> for WatchMessage {
    fn from(status: WatchStatus) -> Self {
        match status {
            WatchStatus::Progress { revision, leader } => {
                Self::Progress { revision: revision.get(), leader, at_unix_ms: clock::wall().get() }
            }
            WatchStatus::Compacted { oldest } => Self::Compacted { revision: oldest.get() },
            WatchStatus::End { revision, why } => Self::End { revision: revision.get(), reason: why },
        }
    }
}

/// The state of an open watch response.
struct WatchStream {
    api: Api,
    watcher: Watcher,
    form: Form,
    keys_only: bool,
    is_first: bool,
}

impl MessageSource for WatchStream {
    async fn next(&mut self) -> Result<(Bytes, bool), String> {
        let mut out = Vec::new();
        if std::mem::take(&mut self.is_first) && self.form == Form::Events {
            out.extend_from_slice(format!("retry: {RECONNECT_MS}\n").as_bytes());
        }
        let status = match self.watcher.next().await.map_err(|error| error.to_string())? {
            // Boxed, so that an idle watch stays small.
            WatchUpdate::Changes(batch) => {
                match Box::pin(self.encode(batch)).await.map_err(|error| error.to_string())? {
                    Ok(messages) => return Ok((messages, false)),
                    Err(end) => end,
                }
            }
            WatchUpdate::Status(status) => status,
        };
        let is_last = self.form.write(&status.into(), &mut out)?;
        Ok((out.into(), is_last))
    }
}

impl WatchStream {
    /// The messages for these changes, or the last message if the watch ends while it waits for memory.
    async fn encode(&mut self, mut batch: ChangeBatch) -> Result<Result<Bytes, WatchStatus>, ReadError> {
        let admission = self.api.admission();
        let format = JsonFormat { form: self.form, keys_only: self.keys_only };
        // Watchers share the encoded bytes, but each reserves memory for all of them: a single stalled watcher keeps
        // them allocated.
        let bytes = batch.encoded_size(format).await?;
        let memory = if let Some(memory) = admission.reserve_stream_part(bytes).now_or_never() {
            memory
        } else {
            self.watcher.put_back(batch);
            let memory = tokio::select! {
                biased;
                memory = admission.reserve_stream_part(bytes) => memory,
                end = self.watcher.interrupted() => return Ok(Err(end)),
            };
            batch = match self.watcher.read_again().await? {
                WatchUpdate::Changes(batch) => batch,
                WatchUpdate::Status(end) => return Ok(Err(end)),
            };
            memory
        };
        Ok(Ok(memory.answer(batch.encode(format).await?.bytes.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(raw: &str, last: Option<&'static str>) -> Result<Watch, String> {
        let mut headers = HeaderMap::new();
        headers.extend(last.map(|last| (LAST_EVENT_ID, HeaderValue::from_static(last))));
        let query = Query::parse(Some(raw), PARAMETERS).map_err(|invalid| invalid.detail)?;
        parse(&query, &headers, Duration::from_secs(75)).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_watch_resumes_after_last_event_id_and_starts_now_by_default() {
        let after_revision = |raw, last| watch(raw, last).unwrap().after_revision;
        assert_eq!(after_revision("key=a", None), None);
        assert_eq!(after_revision("from_revision=7", None), Some(Revision::new(6)));
        assert_eq!(after_revision("from_revision=7", Some("6")), Some(Revision::new(6)));
        assert_eq!(after_revision("from_revision=7", Some("9")), Some(Revision::new(9)));
        assert!(watch("from_revision=7", Some("5")).unwrap_err().contains("lies before from_revision"));
    }

    #[test]
    fn malformed_watches_are_refused() {
        for raw in
            ["key=", "key=a&prefix=b", "from_revision=0", "type=both", "progress=1ms", "progress=2m", "prev=maybe"]
        {
            assert!(watch(raw, None).is_err(), "{raw}");
        }
        for last in ["", "x", "-1", "99999999999999999"] {
            assert!(watch("", Some(last)).is_err(), "{last}");
        }
    }

    #[test]
    fn ndjson_is_sent_only_if_the_client_prefers_it_by_name() {
        for (accept, form) in [
            (None, Form::Events),
            (Some("*/*"), Form::Events),
            (Some("text/event-stream"), Form::Events),
            (Some("application/x-ndjson"), Form::Lines),
            (Some("application/x-ndjson;q=0.5, text/event-stream"), Form::Events),
        ] {
            let mut headers = HeaderMap::new();
            headers.extend(accept.map(|accept| (header::ACCEPT, HeaderValue::from_static(accept))));
            assert_eq!(form_of(&headers), form, "{accept:?}");
        }
    }
}
