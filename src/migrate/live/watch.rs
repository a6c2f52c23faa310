//! A watch on all keys of an etcd, which returns whole revisions without gaps.
//!
//! Every revision of etcd has at least one event, so the events alone prove how far the watch has come. A watch on a
//! prefix would depend on progress notifications, which can overtake events in older versions of etcd.

use std::collections::VecDeque;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tonic::{Status, Streaming};

use super::connection::{Connection, PROBE_TIMEOUT, SourceError};
use super::pager::OPEN;
use crate::etcd_proto::Client;
use crate::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use crate::etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::etcd_proto::mvccpb::Event;

/// The longest wait for a message, after which the caller checks whether etcd is alive.
pub(super) const QUIET_INTERVAL: Duration = Duration::from_millis(500);

/// A watch that is silent for this many intervals although etcd is ahead is created again. The number doubles each time.
const QUIET_INTERVALS_MAX: u32 = 6;

/// After this many silent watches in a row, the next revision is treated as compacted.
const STALLS_MAX: u32 = 3;

/// A watch on all keys that reconnects, and detects missing revisions.
pub(super) struct Watch {
    connection: Connection,
    stream: Option<Streaming<WatchResponse>>,
    with_previous: bool,
    /// The events of whole revisions that have not been taken, and the last of these revisions.
    queue: VecDeque<Event>,
    received: i64,
    /// The events of a response that has more fragments.
    fragments: Vec<Event>,
    quiet_intervals: u32,
    stalls: u32,
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Watch {
    /// A watch on the changes after a revision. It connects on first use.
    pub(super) fn new(connection: Connection, after: i64, with_previous: bool) -> Self {
        let queue = VecDeque::new();
        let fragments = Vec::new();
        let quiet_intervals = 0;
        let stalls = 0;
        Self { connection, stream: None, with_previous, queue, received: after, fragments, quiet_intervals, stalls }
    }

    /// The next revisions, up to `last`. Returns `None` if etcd sent nothing for [`QUIET_INTERVAL`].
    pub(super) async fn next(&mut self, last: i64) -> Result<Option<Vec<Event>>, SourceError> {
        while self.queue.is_empty() {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => self.create().await?,
            };
            let Ok(message) = tokio::time::timeout(QUIET_INTERVAL, stream.message()).await else {
                self.stream = Some(stream);
                return Ok(None);
            };
            // Treat any stream error as temporary. A permanent one is reported when the watch is created again.
            let response = message.map_err(|status| self.connection.fail(self.reason(&status)))?;
            self.receive(response.ok_or_else(|| self.connection.fail("the watch has ended"))?)?;
            self.stream = Some(stream);
        }
        let count = self.queue.partition_point(|event| revision_of(event) <= last);
        Ok(Some(self.queue.drain(..count).collect()))
    }

    fn reason(&self, status: &Status) -> String {
        format!("the watch after revision {} has ended: {}", self.received, status.message())
    }

    /// Drops the stream. The next one starts after the last whole revision.
    pub(super) fn disconnect(&mut self) {
        self.stream = None;
    }

    /// Records that the watch was quiet although etcd has later revisions.
    pub(super) fn note_lag(&mut self) -> Result<(), SourceError> {
        self.quiet_intervals += 1;
        if self.quiet_intervals < QUIET_INTERVALS_MAX << self.stalls {
            return Ok(());
        }
        self.stream = None;
        self.quiet_intervals = 0;
        self.stalls += 1;
        Err(if self.stalls < STALLS_MAX { self.connection.fail("the watch is silent") } else { self.lost() })
    }

    fn lost(&self) -> SourceError {
        let message = format!("etcd no longer has the changes after revision {}", self.received);
        SourceError::Compacted(self.connection.describe(message))
    }

    async fn create(&mut self) -> Result<Streaming<WatchResponse>, SourceError> {
        self.fragments.clear();
        let request = WatchCreateRequest {
            key: OPEN,
            range_end: OPEN,
            start_revision: self.received + 1,
            prev_kv: self.with_previous,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let create = async |client: Client| {
            let requests = stream::iter([request.clone()]).chain(stream::pending());
            let mut stream = client.stream::<_, WatchResponse>("/etcdserverpb.Watch/Watch", requests).await?;
            match stream.message().await? {
                Some(first) if first.compact_revision != 0 => Ok(None),
                // etcd 3.4 reports an expired token of a watch as a missing permission. A read tells them apart.
                Some(first) if first.canceled => Err(Status::failed_precondition(first.cancel_reason)),
                Some(_) => Ok(Some(stream)),
                None => Err(Status::unavailable("the watch has ended")),
            }
        };
        let mut created = self.connection.call(PROBE_TIMEOUT, &create).await;
        if matches!(created, Err(SourceError::Denied(_))) {
            self.connection.revision().await?;
            created = self.connection.call(PROBE_TIMEOUT, &create).await;
        }
        let stream = created?.ok_or_else(|| self.lost())?;
        // Older etcd versions accept a watch that starts at the compacted revision, and leave out that revision's
        // deletes.
        match self.connection.probe(self.received).await {
            Err(SourceError::Compacted(_)) => Err(self.lost()),
            Err(error @ SourceError::Unavailable(_)) => Err(error),
            // The tracker's own reads report other errors, such as a revision that went back.
            _ => Ok(stream),
        }
    }

    fn receive(&mut self, response: WatchResponse) -> Result<(), SourceError> {
        if response.compact_revision != 0 {
            return Err(self.lost());
        }
        if response.canceled {
            return Err(self.connection.fail(format!("etcd cancelled the watch: {}", response.cancel_reason)));
        }
        if !response.events.is_empty() {
            self.quiet_intervals = 0;
            self.stalls = 0;
        }
        self.fragments.extend(response.events);
        if response.fragment {
            return Ok(());
        }
        let mut last = self.received;
        for revision in self.fragments.iter().map(revision_of) {
            // In older etcd versions, a compaction removes the deletes of its own revision without cancelling the
            // watch.
            if revision <= self.received || !(last..=last + 1).contains(&revision) {
                return Err(self.lost());
            }
            last = revision;
        }
        self.received = last;
        self.queue.extend(self.fragments.drain(..));
        Ok(())
    }
}
