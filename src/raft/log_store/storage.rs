//! Implements openraft's `RaftLogReader` and `RaftLogStorage` on top of `wal`.
//!
//! It follows the contract of both traits in 0.10.2. Entries are readable when `append` returns, and flushed
//! when its callback fires. Votes are durable on return. Writes keep their order.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};

use super::codec::{RECORD_OVERHEAD_BYTES, WalPayload};
use super::flush::Waiter;
use super::wal::{Content, next_index};
use super::{LogStore, READ_BYTES_MAX};
use crate::clock;
use crate::raft::types::{Entry, LogId, LogState, TypeConfig, Vote};
use crate::types::LogPosition;

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open(&range);
        self.inner.read(from..to, u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.inner.read(start..end, READ_BYTES_MAX).await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open(&range);
        self.stream(from..to, if self.defers_reads { Content::Placeholder } else { Content::Commands })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.inner.wal.read().log.marks().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState> {
        let marks = self.inner.wal.read().log.marks();
        Ok(LogState { last_purged_log_id: marks.purged.map(LogId::from), last_log_id: marks.last.map(LogId::from) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        let began = clock::now();
        self.inner
            .write_synced(RECORD_OVERHEAD_BYTES, move |wal| {
                let end = wal.log.save_vote(vote)?;
                wal.ends_at(end);
                Ok(())
            })
            .await?;
        self.inner.context.progress.elections.note_vote(vote, began.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed.map(LogPosition::from) else { return Ok(()) };
        self.inner.context.progress.committed.reach(committed.index.get());
        self.inner
            .write_mark(RECORD_OVERHEAD_BYTES, move |wal| {
                let marks = wal.log.marks();
                // The mark never moves back. A position after the end of the log comes from a snapshot, and is ignored.
                if Some(committed) <= marks.committed || Some(committed) > marks.last {
                    return Ok(());
                }
                wal.log.commit(committed)
            })
            .await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.committed().filter(|_| !self.hides_committed).map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Created before anything can fail, so that the callback is always called.
        let mut flush_callback = self.inner.flush_callback(Waiter::Entries(callback));
        let records: io::Result<Vec<_>> = entries
            .into_iter()
            .map(|entry| {
                self.enabling.note(&entry);
                self.inner.context.progress.appends.note(&entry);
                let position = LogPosition::from(entry.log_id);
                let payload = WalPayload::encode_entry(entry.payload)?;
                Ok((position, payload.encrypted(self.inner.keyring.as_deref(), position)?))
            })
            .collect();
        let records = match records {
            Ok(records) => records,
            Err(error) => {
                flush_callback.refuse(&error);
                return Err(error);
            }
        };
        if let Some((last, _)) = records.last() {
            flush_callback.appended_up_to(last.index.get());
        }
        let count = records.len() as u64;
        let bytes: u64 = records.iter().map(|(_position, payload)| payload.len() as u64).sum();
        self.metrics().appended_entries.inc_by(count);
        self.metrics().appended_bytes.inc_by(bytes);
        let origins = self.inner.keyring.is_none().then(|| self.origins());
        self.inner
            .write(bytes + count * RECORD_OVERHEAD_BYTES, move |wal| match wal.append(records, origins.as_deref()) {
                Ok(()) => wal.flush(true, Some(flush_callback)),
                Err(error) => {
                    flush_callback.refuse(&error);
                    Err(error)
                }
            })
            .await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let last = last_log_id.map(LogPosition::from);
        self.enabling.truncate(next_index(last.as_ref()));
        self.inner
            .write_mark(RECORD_OVERHEAD_BYTES, move |wal| {
                if wal.log.marks().last.is_none_or(|end| next_index(Some(&end)) <= next_index(last.as_ref())) {
                    return Ok(());
                }
                wal.log.truncate(next_index(last.as_ref()))
            })
            .await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let is_covered = self.purge_limit.as_ref().is_none_or(|verified| verified.covers(log_id.index));
        assert!(is_covered, "can't purge the log up to entry {log_id}: no verified snapshot reaches it");
        self.enabling.purge(log_id.index);
        self.inner.purge(log_id.into()).await
    }
}

/// A range of indexes as start (inclusive) and end (exclusive).
fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

/// Replaces the placeholders of a log by its entries.
///
/// Keeps the commands of a backlog out of memory until they are applied.
///
/// openraft collects a whole committed range before it applies any of it, and reads 1,024 entries ahead, whatever their
/// size. It uses only their ids and memberships. So it gets placeholders without commands, and the state store reads
/// the entries again.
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
