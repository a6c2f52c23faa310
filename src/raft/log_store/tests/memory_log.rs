//! [`MemoryLog`]: an in-memory log that models durability, for simulations.
//!
//! It keeps the visible state, the durable state, and the records between the two. A write stays pending until the
//! simulation completes it ([`MemoryLog::complete`]) or fails it; pending writes are not bounded. A crash keeps what
//! was synced, plus as many whole pending records as the caller chooses. Clones share one log, so a simulation can keep
//! one as the disk across restarts.
//!
//! It accepts and rejects the same operations as raft-log. Chunks and corruption of synced data are not modelled.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

// `tests/sim` includes this file too, so it can't name the crate.
use super::simulated::{
    Entry, FlushCallback, JournalStats, LogMarks, LogMedium, LogPosition, SimulatedLog, Vote, WalPayload, next_index,
};

/// A log in memory with a model of durability. Clones share one.
#[derive(Clone, Default)]
pub(crate) struct MemoryLog(Arc<Mutex<Medium>>);

/// A record written to the log, as a simulation observes it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LogRecord {
    /// This node's vote.
    Vote(Vote),
    /// An entry after the last one.
    Append(Entry),
    /// The entries after this one are removed.
    Truncate(Option<LogPosition>),
    /// The entries up to this one are gone.
    Purge(LogPosition),
    /// The entries up to this one are committed.
    Commit(LogPosition),
}

#[derive(Debug, Clone)]
enum Record {
    Vote(Vote),
    Append(LogPosition, WalPayload),
    Truncate(Option<LogPosition>),
    Purge(LogPosition),
    Commit(LogPosition),
}

/// The contents of a log.
#[derive(Default, Clone)]
struct LogImage {
    marks: LogMarks,
    entries: BTreeMap<u64, (LogPosition, WalPayload)>,
    bytes: u64,
}

/// The records of one flush.
struct PendingWrite {
    records: usize,
    sync: bool,
    flush_callback: Option<FlushCallback>,
}

#[derive(Default)]
struct Medium {
    exists: bool,
    /// Whether flushes stay pending until [`MemoryLog::complete`].
    held: bool,
    visible: LogImage,
    durable: LogImage,
    /// The records that are in `visible` but not in `durable`, oldest first.
    tail: VecDeque<Record>,
    /// How many records of the tail were written, but not synced.
    written: usize,
    pending: VecDeque<PendingWrite>,
    failed: Option<String>,
    watched: Option<Vec<LogRecord>>,
    stats: JournalStats,
}

impl fmt::Debug for MemoryLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLog").finish_non_exhaustive()
    }
}

impl MemoryLog {
    /// A new log whose flushes complete immediately.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// A new log whose flushes wait for [`Self::complete`]. It collects its records for [`Self::take_records`].
    pub(crate) fn held() -> Self {
        let log = Self::default();
        {
            let mut medium = log.0.lock();
            medium.held = true;
            medium.watched = Some(Vec::new());
        }
        log
    }

    /// The setting with which a log store uses this log.
    pub(crate) fn medium(&self) -> LogMedium {
        LogMedium::Simulated(Arc::new(self.clone()))
    }

    /// The number of pending flushes.
    pub(crate) fn orders(&self) -> usize {
        self.0.lock().pending.len()
    }

    /// Completes the writer's oldest job, and notifies its waiter.
    pub(crate) fn complete(&self) {
        self.finish(true);
    }

    /// Like [`Self::complete`], but simulates a disk that acknowledges an fsync without persisting the data.
    pub(crate) fn pretend(&self) {
        self.finish(false);
    }

    fn finish(&self, honest: bool) {
        let flush_callback = {
            let mut medium = self.0.lock();
            let Some(write) = medium.pending.pop_front() else { return };
            medium.written += write.records;
            medium.stats.writes += 1;
            if write.sync && honest {
                medium.stats.syncs += 1;
                let synced = std::mem::take(&mut medium.written);
                medium.make_durable(synced);
            }
            write.flush_callback
        };
        // Without the lock, because the waiter may write.
        if let Some(flush_callback) = flush_callback {
            flush_callback.finish(Ok(()));
        }
    }

    /// Fails all pending flushes, and rejects further writes until the next crash.
    pub(crate) fn fail(&self, reason: &str) {
        let pending = {
            let mut medium = self.0.lock();
            medium.failed = Some(reason.to_owned());
            std::mem::take(&mut medium.pending)
        };
        for flush_callback in pending.into_iter().filter_map(|write| write.flush_callback) {
            flush_callback.finish(Err(io::Error::other(reason.to_owned())));
        }
    }

    /// The number of records that a crash may keep or lose: those submitted to the writer but not synced. A crash
    /// always loses records that were not submitted.
    pub(crate) fn unsynced(&self) -> usize {
        self.0.lock().submitted()
    }

    /// Simulates a power cut: keeps everything that was synced, and the first `keep` records after it. The node that
    /// used the log must be gone. Clears a failure.
    pub(crate) fn crash(&self, keep: usize) {
        let pending = {
            let mut medium = self.0.lock();
            let kept = keep.min(medium.submitted());
            medium.make_durable(kept);
            medium.tail.clear();
            medium.written = 0;
            medium.failed = None;
            medium.visible = medium.durable.clone();
            std::mem::take(&mut medium.pending)
        };
        // Dropping the callbacks notifies their waiters, which no longer exist.
        drop(pending);
    }

    /// The records written since the last call, in order.
    pub(crate) fn take_records(&self) -> Vec<LogRecord> {
        self.0.lock().watched.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The contents of the log, as records that would rebuild it.
    ///
    /// # Errors
    /// An entry can't be decoded.
    pub(crate) fn image(&self) -> io::Result<Vec<LogRecord>> {
        let medium = self.0.lock();
        let LogImage { marks, entries, .. } = &medium.visible;
        let mut records: Vec<_> = marks.purged.map(Record::Purge).into_iter().collect();
        records.extend(entries.values().map(|(position, payload)| Record::Append(*position, payload.clone())));
        records.extend(marks.vote.map(Record::Vote));
        records.extend(marks.committed.map(Record::Commit));
        records.iter().map(LogRecord::try_from).collect()
    }

    /// Whether this entry, or a purge mark that covers it, would survive a power cut.
    pub(crate) fn durably_holds(&self, position: LogPosition) -> bool {
        let medium = self.0.lock();
        let entry = medium.durable.entries.get(&position.index.get());
        entry.is_some_and(|(found, _)| *found == position)
            || medium.durable.marks.purged.is_some_and(|purged| purged.index >= position.index)
    }

    /// The vote that a power cut would leave.
    pub(crate) fn durable_vote(&self) -> Option<Vote> {
        self.0.lock().durable.marks.vote
    }

    /// The bytes that the entries would take on a disk.
    pub(crate) fn size(&self) -> u64 {
        self.0.lock().visible.bytes
    }
}

impl SimulatedLog for MemoryLog {
    fn exists(&self) -> bool {
        self.0.lock().exists
    }

    fn open(&self) {
        self.0.lock().exists = true;
    }

    fn marks(&self) -> LogMarks {
        self.0.lock().visible.marks
    }

    fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.0.lock().write(Record::Vote(vote))
    }

    fn append(&self, entries: Vec<(LogPosition, WalPayload)>) -> io::Result<()> {
        let mut medium = self.0.lock();
        entries.into_iter().try_for_each(|(position, payload)| medium.write(Record::Append(position, payload)))
    }

    fn truncate(&self, index: u64) -> io::Result<()> {
        let mut medium = self.0.lock();
        let purged = medium.visible.marks.purged;
        let keep = if index == next_index(purged.as_ref()) {
            purged
        } else {
            let kept = index.checked_sub(1).and_then(|before| medium.visible.entries.get(&before));
            Some(kept.ok_or_else(|| refused(format!("there is no entry before {index}")))?.0)
        };
        medium.write(Record::Truncate(keep))
    }

    fn purge(&self, upto: LogPosition) -> io::Result<()> {
        let mut medium = self.0.lock();
        if upto.index.get() < next_index(medium.visible.marks.purged.as_ref()) {
            return Ok(());
        }
        medium.write(Record::Purge(upto))
    }

    fn commit(&self, upto: LogPosition) -> io::Result<()> {
        self.0.lock().write(Record::Commit(upto))
    }

    fn flush(&self, sync: bool, flush_callback: Option<FlushCallback>) -> io::Result<()> {
        let held = {
            let mut medium = self.0.lock();
            medium.usable()?;
            let records = medium.tail.len() - medium.submitted();
            medium.pending.push_back(PendingWrite { records, sync, flush_callback });
            medium.held
        };
        if !held {
            self.complete();
        }
        Ok(())
    }

    fn read(
        &self,
        from: u64,
        to: u64,
        take: &mut dyn FnMut(LogPosition, WalPayload) -> io::Result<bool>,
    ) -> io::Result<()> {
        let medium = self.0.lock();
        for (position, payload) in medium.visible.entries.range(from..to).map(|(_, entry)| entry) {
            if !take(*position, payload.clone())? {
                break;
            }
        }
        Ok(())
    }

    fn stats(&self) -> JournalStats {
        let medium = self.0.lock();
        let cached_entries = medium.visible.entries.len() as u64;
        JournalStats { cached_entries, cached_bytes: medium.visible.bytes, ..medium.stats }
    }
}

impl Medium {
    fn usable(&self) -> io::Result<()> {
        self.failed.as_ref().map_or(Ok(()), |reason| Err(io::Error::other(reason.clone())))
    }

    /// The number of records in the tail that were submitted to the writer.
    fn submitted(&self) -> usize {
        self.written + self.pending.iter().map(|write| write.records).sum::<usize>()
    }

    fn write(&mut self, record: Record) -> io::Result<()> {
        self.usable()?;
        self.visible.apply(&record)?;
        if let Some(watched) = &mut self.watched {
            watched.push(LogRecord::try_from(&record)?);
        }
        self.tail.push_back(record);
        Ok(())
    }

    fn make_durable(&mut self, records: usize) {
        for record in self.tail.drain(..records) {
            // Can't fail: `visible` has accepted the same sequence of records.
            let applied = self.durable.apply(&record);
            debug_assert!(applied.is_ok(), "{applied:?}");
        }
    }
}

impl LogImage {
    fn apply(&mut self, record: &Record) -> io::Result<()> {
        let marks = &mut self.marks;
        match record {
            Record::Vote(vote) => {
                let is_monotonic = Some(vote) >= marks.vote.as_ref();
                if !is_monotonic {
                    return Err(refused(format!("vote {vote} is before {:?}", marks.vote)));
                }
                marks.vote = Some(*vote);
            }
            Record::Append(position, payload) => {
                let out_of_order = Some(*position) <= marks.last;
                let gap = marks.last.is_some() && position.index.get() != next_index(marks.last.as_ref());
                if out_of_order || gap {
                    return Err(refused(format!("{position} can't be appended after {:?}", marks.last)));
                }
                marks.last = Some(*position);
                self.bytes += payload.record_bytes();
                self.entries.insert(position.index.get(), (*position, payload.clone()));
            }
            Record::Truncate(keep) => {
                if *keep < marks.committed {
                    return Err(refused(format!("{:?} is committed and can't be truncated", marks.committed)));
                }
                if marks.last > *keep {
                    marks.last = *keep;
                }
                let gone = self.entries.split_off(&next_index(keep.as_ref()));
                self.bytes -= size(&gone);
            }
            Record::Purge(upto) => {
                marks.purged = marks.purged.max(Some(*upto));
                marks.last = marks.last.max(Some(*upto));
                let kept = self.entries.split_off(&next_index(Some(upto)));
                self.bytes -= size(&std::mem::replace(&mut self.entries, kept));
            }
            Record::Commit(upto) => {
                if Some(*upto) < marks.committed || Some(*upto) > marks.last {
                    return Err(refused(format!("{upto} can't be committed: {marks:?}")));
                }
                marks.committed = Some(*upto);
            }
        }
        Ok(())
    }
}

impl TryFrom<&Record> for LogRecord {
    type Error = io::Error;

    fn try_from(record: &Record) -> io::Result<Self> {
        Ok(match record {
            Record::Vote(vote) => Self::Vote(*vote),
            Record::Append(position, payload) => Self::Append(payload.clone().decode_entry(*position)?),
            Record::Truncate(keep) => Self::Truncate(*keep),
            Record::Purge(upto) => Self::Purge(*upto),
            Record::Commit(upto) => Self::Commit(*upto),
        })
    }
}

/// The size of the entries, as raft-log counts it.
fn size(entries: &BTreeMap<u64, (LogPosition, WalPayload)>) -> u64 {
    entries.values().map(|(_, payload)| payload.record_bytes()).sum()
}

/// The error that raft-log returns for an invalid operation.
fn refused(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}
