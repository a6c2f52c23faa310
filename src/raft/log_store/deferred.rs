//! Keeps the commands of a backlog out of memory until they are applied.
//!
//! openraft collects a whole committed range before it applies any of it, and reads 1,024 entries ahead, whatever their
//! size. It uses only their ids and memberships. So it gets placeholders without commands, and the state store reads
//! the entries again.

use std::io;
use std::ops::Range;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};

use super::wal::Content;
use super::{LogStore, READ_BYTES_MAX};
use crate::raft::types::Entry;

/// Replaces the placeholders of a log by its entries.
#[derive(Clone)]
pub(in crate::raft) struct DeferredReader(LogStore);

impl LogStore {
    /// Makes `entries_stream` return placeholders, on this handle and its later clones.
    pub(in crate::raft) fn defer_reads(&mut self) -> DeferredReader {
        self.defers_reads = true;
        DeferredReader(self.clone())
    }

    /// Reads entries in batches. They must be committed and not yet in a snapshot, so that none is truncated or purged
    /// between two batches.
    pub(super) fn stream(
        &self,
        range: Range<u64>,
        content: Content,
    ) -> impl Stream<Item = io::Result<Entry>> + Send + Unpin + use<> {
        let inner = self.inner.clone();
        let to = range.end;
        let batches = stream::try_unfold(range.start, move |from| {
            let inner = inner.clone();
            async move {
                if from >= to {
                    return Ok(None);
                }
                let entries = inner.read_as(from..to, READ_BYTES_MAX, content).await?;
                let next = entries.last().map(|entry| entry.log_id.index + 1);
                Ok::<_, io::Error>(next.map(|next| (stream::iter(entries).map(Ok), next)))
            }
        });
        batches.try_flatten().boxed()
    }
}

impl DeferredReader {
    /// Replaces consecutive placeholders, and keeps the value that comes with each.
    pub(in crate::raft) fn resolve<T: Send + 'static>(
        &self,
        placeholders: Vec<(Entry, T)>,
    ) -> stream::BoxStream<'static, io::Result<(Entry, T)>> {
        let from = placeholders.first().map_or(0, |(first, _)| first.log_id.index);
        let entries = self.0.stream(from..from + placeholders.len() as u64, Content::Commands);
        let entries = entries.map(Some).chain(stream::repeat_with(|| None));
        let pairs = stream::iter(placeholders).zip(entries).map(|((placeholder, value), entry)| {
            let index = placeholder.log_id.index;
            let entry = entry.transpose()?.filter(|entry| entry.log_id == placeholder.log_id);
            Ok((entry.ok_or_else(|| io::Error::other(format!("entry {index} is missing from the log")))?, value))
        });
        pairs.boxed()
    }
}
