//! Watches that reconnect to any available node.
//!
//! Each change is delivered once and in order: after a disconnect, the watch resumes after the last message. It ends
//! only if the history was compacted or the cluster rejects it.
//!
//! A watch leaves a member that is silent or reports that it has no leader. While no member has a leader, it tries them
//! in turn.

use std::time::Duration;

use bytes::BytesMut;
use futures::stream::{self, Stream};
use http::{HeaderValue, Method, header};
use percent_encoding::percent_encode;

use super::call::Call;
use super::kv::{SEGMENT, range_query};
use super::{Client, Error};
use crate::types::{Revision, Selector};
use crate::wire::WatchMessage;

/// The interval of progress notifications. They show whether the member has a leader.
const PROGRESS: Duration = Duration::from_secs(1);

/// The caller gets one in this many consecutive progress notifications.
const PROGRESS_PER_DELIVERY: u32 = 5;

/// The watch moves to another member after this time without data.
const SILENCE: Duration = Duration::from_secs(5);

/// Replaces [`SILENCE`] if the previous connection timed out, or if the watch does not reconnect: the next message may
/// be large and take long to encode.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The delay before reconnecting.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The longest message that is accepted. One revision can delete 100,000 keys of 4,096 bytes each, 546 MB in base64.
const MESSAGE_BYTES_MAX: usize = 640 * 1024 * 1024;

/// The options of a watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The first revision to deliver; by default the next one.
    pub from_revision: Option<Revision>,
    /// Deliver the previous value with each change; see [`crate::wire::WatchEvent::is_prev_missing`].
    pub previous: bool,
    /// `Some(true)` delivers only deletes, and `Some(false)` only puts.
    pub deletes: Option<bool>,
}

/// The position and connection of a watch.
struct WatchState {
    client: Client,
    query: Vec<String>,
    /// The revision up to which all changes were delivered, once it is known.
    delivered: Option<u64>,
    /// The open response, and the bytes received so far of its next message.
    response: Option<(reqwest::Response, BytesMut)>,
    /// How many bytes of the next message are known to hold no line end.
    searched: usize,
    /// Whether the watch ends instead of reconnecting.
    is_single: bool,
    has_connected: bool,
    is_over: bool,
    /// Whether the next message is the first of its connection.
    is_first: bool,
    /// The progress notifications since the last message that the caller got.
    skipped: u32,
    /// How many members in a row the watch has disconnected from because they had no leader.
    leaderless_members: usize,
    /// Whether a connection timed out, and no later one has delivered more than its first message.
    was_silent: bool,
}

impl Client {
    /// Watches keys. The stream has changes and progress notifications. It ends after [`WatchMessage::Compacted`] or an error.
    pub fn watch(
        &self,
        selector: &Selector,
        options: WatchOptions,
    ) -> impl Stream<Item = Result<WatchMessage, Error>> + Send + use<> {
        self.watching(selector, options, false)
    }

    /// Like [`Self::watch`], but ends instead of reconnecting, so that the caller can check the next node before it
    /// resumes.
    pub fn watch_once(
        &self,
        selector: &Selector,
        options: WatchOptions,
    ) -> impl Stream<Item = Result<WatchMessage, Error>> + Send + use<> {
        self.watching(selector, options, true)
    }

    fn watching(
        &self,
        selector: &Selector,
        options: WatchOptions,
        is_single: bool,
    ) -> impl Stream<Item = Result<WatchMessage, Error>> + Send + use<> {
        let mut query = match selector {
            Selector::Key(key) => vec![format!("key={}", percent_encode(key.as_ref(), SEGMENT))],
            Selector::Range(range) => range_query(range),
        };
        query.push(format!("progress={}ms", PROGRESS.as_millis()));
        query.extend(options.previous.then(|| "prev=true".to_owned()));
        query.extend(options.deletes.map(|deletes| format!("type={}", if deletes { "delete" } else { "put" })));
        let delivered = options.from_revision.map(|from| from.get().saturating_sub(1));
        let watching = WatchState {
            client: self.clone(),
            query,
            delivered,
            response: None,
            searched: 0,
            is_single,
            has_connected: false,
            is_over: false,
            is_first: true,
            skipped: 0,
            leaderless_members: 0,
            was_silent: false,
        };
        stream::unfold(watching, |mut watching| async move {
            if watching.is_over {
                return None;
            }
            let message = watching.next().await.transpose()?;
            watching.is_over = matches!(message, Err(_) | Ok(WatchMessage::Compacted { .. }));
            Some((message, watching))
        })
    }
}

impl WatchState {
    /// The next message; `None` if the connection has ended and the watch must not reconnect.
    async fn next(&mut self) -> Result<Option<WatchMessage>, Error> {
        loop {
            let Some((response, text)) = &mut self.response else {
                if self.has_connected && self.is_single {
                    return Ok(None);
                }
                self.has_connected = true;
                self.is_first = true;
                self.searched = 0;
                self.response = Some((self.open().await?, BytesMut::new()));
                continue;
            };
            if let Some(end) = text[self.searched..].iter().position(|byte| *byte == b'\n') {
                let line = text.split_to(std::mem::take(&mut self.searched) + end + 1);
                let message = WatchMessage::from_json(&line).map_err(|error| Error::Integrity(error.to_string()))?;
                self.delivered = self.delivered.max(Some(message.revision()));
                if self.receive(&message) {
                    self.skipped = 0;
                    return Ok(Some(message));
                }
                continue;
            }
            self.searched = text.len();
            let silence = if self.is_single || self.was_silent { SILENCE_MAX } else { SILENCE };
            match tokio::time::timeout(silence, response.chunk()).await {
                Ok(Ok(Some(chunk))) if text.len() + chunk.len() <= MESSAGE_BYTES_MAX => text.extend_from_slice(&chunk),
                Ok(Ok(Some(_))) => {
                    return Err(Error::Integrity(format!("a message has more than {MESSAGE_BYTES_MAX} bytes")));
                }
                // Drop any partial message: the next connection sends it again in full.
                Ok(Ok(None) | Err(_)) => {
                    self.response = None;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(_) => {
                    self.was_silent = true;
                    self.leave_member();
                }
            }
        }
    }

    /// Acts on a message, and returns whether the caller gets it.
    fn receive(&mut self, message: &WatchMessage) -> bool {
        // Never disconnect on the first message: a member without a leader may still have changes to deliver.
        let is_first = std::mem::take(&mut self.is_first);
        self.was_silent &= is_first;
        match message {
            WatchMessage::End { .. } => {
                self.leave_member();
                false
            }
            WatchMessage::Progress { leader, .. } if !is_first => {
                self.skipped += 1;
                let is_due = self.skipped >= PROGRESS_PER_DELIVERY;
                if leader.is_some() {
                    self.leaderless_members = 0;
                } else if is_due || self.leaderless_members < self.client.inner.endpoints.len() {
                    self.leaderless_members += 1;
                    self.leave_member();
                    return true;
                }
                is_due
            }
            WatchMessage::Changes { .. } => {
                self.leaderless_members = 0;
                true
            }
            _ => true,
        }
    }

    /// Closes the connection. The next one goes to another endpoint, if there is one.
    fn leave_member(&mut self) {
        if let Some((response, _)) = self.response.take() {
            self.client.inner.endpoints.avoid(response.url().as_str());
        }
    }

    /// Opens the watch after the last delivered revision. Once that revision is known, it retries for as long as the
    /// cluster is unavailable.
    async fn open(&self) -> Result<reqwest::Response, Error> {
        let from = self.delivered.map(|delivered| format!("from_revision={}", delivered + 1));
        let call = Call::read(Method::GET, "/v1/watch".to_owned()).query(&self.query).query(from.as_slice());
        let call = call.header(header::ACCEPT, HeaderValue::from_static("application/x-ndjson"));
        loop {
            match self.client.open(call.clone()).await {
                Ok((_, response)) => return Ok(response),
                Err(Error::Unavailable { .. }) if self.delivered.is_some() => tokio::time::sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }
}
