//! Reads committed entries only when they are applied, so that a backlog is never fully in memory.
//!
//! openraft collects a whole committed range before it applies any of it, and reads 1,024 entries ahead, whatever their
//! size. It uses only their indexes. So it gets placeholders, which the state store replaces.

use std::io;
use std::ops::Range;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};

use super::{LogStore, READ_BYTES_MAX};
use crate::raft::types::{Entry, LeaderId, LogId, Payload};
use crate::types::{NodeId, Term};

pub(super) fn placeholder(index: u64) -> Entry {
    let leader_id = LeaderId { term: Term::ZERO, node_id: NodeId::ZERO };
    Entry { log_id: LogId { leader_id, index }, payload: Payload::Blank }
}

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
    pub(super) fn stream(&self, range: Range<u64>) -> impl Stream<Item = io::Result<Entry>> + Send + Unpin + use<> {
        let (inner, to) = (self.inner.clone(), range.end);
        let batches = stream::try_unfold(range.start, move |from| {
            let inner = inner.clone();
            async move {
                if from >= to {
                    return Ok(None);
                }
                let entries = inner.read(from..to, READ_BYTES_MAX).await?;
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
        let entries = self.0.stream(from..from + placeholders.len() as u64);
        let entries = entries.map(Some).chain(stream::repeat_with(|| None));
        let pairs = stream::iter(placeholders).zip(entries).map(|((placeholder, value), entry)| {
            let index = placeholder.log_id.index;
            let entry = entry.transpose()?.filter(|entry| entry.log_id.index == index);
            Ok((entry.ok_or_else(|| io::Error::other(format!("entry {index} is missing from the log")))?, value))
        });
        pairs.boxed()
    }
}
