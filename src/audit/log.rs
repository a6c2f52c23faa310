//! Writes the audit log on a dedicated thread.
//!
//! Record numbers have no gaps, even after a crash, which can only truncate the last record. Records that can't be
//! written are counted, and the next written record reports the count. A slow disk applies backpressure to callers. If
//! a file is removed, renamed or truncated, the log continues in a new one and records which numbers are affected.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::files::{self, LogFile, ReadPosition};
use super::record::Record;
use super::search::{self, AuditFilter, AuditMatches, SearchPosition};
use crate::clock::{self, Instant};
use crate::host;
use crate::types::WallTime;
use crate::types::units::rfc3339;

/// The folder of the log in the directory of a node.
pub const FOLDER: &str = host::data_files::AUDIT.name;

/// The capacity of the writer's queue, in records.
const WAITING_MAX: usize = 4_096;

/// Records that no caller waits for are fsynced within this time.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// After a failure, writing is retried at this interval.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The pause after a panic of the writer. Callers wait for it, so it is short.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// How often an idle writer checks that its files are still there.
const IDLE: Duration = Duration::from_secs(1);

/// A new file starts once the current one reaches the log's size limit divided by `FILES`, or `FILE_BYTES_MAX`. Files
/// are read whole.
const FILES: u64 = 8;
const FILE_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// The approximate size of a page for readers.
const PAGE_BYTES: usize = 256 * 1024;

/// A request to the writer thread.
struct WriteRequest {
    /// The record to write. `None` only fsyncs the earlier ones.
    record: Option<Box<Record>>,
    /// Notified once the record is on disk.
    done: Option<oneshot::Sender<()>>,
    /// The request's slot in the queue, released on drop.
    _slot: OwnedSemaphorePermit,
}

/// The part of the writer's state that other threads read.
#[derive(Debug, Default)]
struct WriterStatus {
    parts: Mutex<Vec<LogFile>>,
    write_failure: Mutex<Option<(WallTime, String)>>,
    /// Records that were dropped because the queue was full.
    missed: AtomicU64,
}

/// The audit log of one node: a cheap handle.
#[derive(Debug, Clone)]
pub struct AuditLog {
    folder: Arc<Path>,
    /// Identifies the log. A node that lost its directory starts a new one.
    id: u64,
    writer_status: Arc<WriterStatus>,
    slots: Arc<Semaphore>,
    requests: SyncSender<WriteRequest>,
}

struct Writer {
    folder: Arc<Path>,
    id: u64,
    node: String,
    bytes_max: u64,
    writer_status: Arc<WriterStatus>,
    file: Option<File>,
    /// The number of the next record, and the hash of the last.
    next: u64,
    after: String,
    left_out: u64,
    /// The time of the oldest write that is not fsynced yet.
    unsynced: Option<Instant>,
    /// Whether the newest file was removed or changed, so that the next record starts a new one.
    needs_new_file: bool,
    /// Records that report removed or changed log files, and are not written yet.
    notices: Vec<Record>,
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.create(true).append(true).open(path)
}

impl AuditLog {
    /// Continues the log in a node's directory, or starts one. All its files together take about `bytes_max`.
    ///
    /// # Errors
    /// The I/O error, with its path.
    pub fn open(data_dir: &Path, node: &str, bytes_max: u64) -> Result<Self, (PathBuf, io::Error)> {
        let folder = data_dir.join(FOLDER);
        Self::resume(&folder, node, bytes_max).map_err(|error| (folder, error))
    }

    fn resume(folder: &Path, node: &str, bytes_max: u64) -> io::Result<Self> {
        fs::DirBuilder::new().mode(0o700).recursive(true).create(folder)?;
        let mut parts = files::list(folder)?;
        let mut next = 1;
        let mut after = String::new();
        let mut was_cut = false;
        while let Some(newest) = parts.last_mut() {
            let text = fs::read(newest.path(folder))?;
            let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            was_cut |= whole < text.len();
            if whole == 0 {
                // The newest file is empty, so the log continues after the previous one.
                fs::remove_file(newest.path(folder))?;
                parts.pop();
                continue;
            }
            newest.bytes = whole as u64;
            open(&newest.path(folder))?.set_len(newest.bytes)?;
            let lines: Vec<&[u8]> = text[..whole].split_inclusive(|byte| *byte == b'\n').collect();
            next = newest.first + lines.len() as u64;
            let last = lines.last().and_then(|line| std::str::from_utf8(line).ok());
            after = last
                .and_then(|line| Record::open(line.trim_end()))
                .map_or_else(String::new, |(_, hash)| hash.to_owned());
            break;
        }
        let id = parts.last().map_or_else(host::random, |part| part.log);
        let folder: Arc<Path> = folder.into();
        let writer_status = Arc::new(WriterStatus::default());
        *writer_status.parts.lock() = parts;
        let (requests, waiting) = sync_channel(WAITING_MAX);
        let writer = Writer {
            folder: Arc::clone(&folder),
            id,
            node: node.to_owned(),
            bytes_max,
            writer_status: Arc::clone(&writer_status),
            file: None,
            next,
            after,
            left_out: u64::from(was_cut),
            unsynced: None,
            needs_new_file: false,
            notices: Vec::new(),
        };
        std::thread::Builder::new().name("audit".into()).spawn(move || writer.run_restarting(&waiting))?;
        let log = Self { folder, id, writer_status, slots: Arc::new(Semaphore::new(WAITING_MAX)), requests };
        log.try_append(Record {
            request: format!("started, version {}", env!("CARGO_PKG_VERSION")),
            ..Record::default()
        });
        Ok(log)
    }

    /// Queues a record without waiting. If the queue is full, the record is dropped and counted.
    pub(crate) fn try_append(&self, record: Record) {
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok();
        let request = slot.map(|slot| WriteRequest { record: Some(Box::new(record)), done: None, _slot: slot });
        if request.is_none_or(|request| self.requests.try_send(request).is_err()) {
            self.writer_status.missed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues a record, and waits for a free slot if necessary. With `durable`, it is on disk on return unless writing
    /// fails.
    pub async fn append(&self, record: Record, durable: bool) {
        let (done, written) = oneshot::channel();
        if self.enqueue(Some(Box::new(record)), durable.then_some(done)).await && durable {
            let _ = written.await;
        }
    }

    /// Records that the node is stopping, and fsyncs the log.
    pub async fn close(&self) {
        self.append(Record { request: "stopped".to_owned(), ..Record::default() }, true).await;
    }

    /// Waits for a free slot, then queues a request.
    async fn enqueue(&self, record: Option<Box<Record>>, done: Option<oneshot::Sender<()>>) -> bool {
        let Ok(slot) = Arc::clone(&self.slots).acquire_owned().await else { return false };
        self.requests.try_send(WriteRequest { record, done, _slot: slot }).is_ok()
    }

    /// Since when writing has been failing, and why.
    pub(crate) fn write_failure(&self) -> Option<(WallTime, String)> {
        self.writer_status.write_failure.lock().clone()
    }

    /// Distinguishes this log from those of other nodes with the same name.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// The position of the record after `seq`, or of the oldest record if that one was removed.
    ///
    /// # Errors
    /// An I/O error.
    pub(crate) async fn position_after(&self, seq: u64) -> io::Result<ReadPosition> {
        self.flush().await;
        let folder = Arc::clone(&self.folder);
        let parts = self.writer_status.parts.lock().clone();
        host::blocking(move || files::position_after(&folder, &parts, seq)).await.map_err(io::Error::other)?
    }

    /// Waits until the records that are queued have been written.
    async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if self.enqueue(None, Some(done)).await {
            let _ = written.await;
        }
    }

    /// One step of a search: up to `limit` matching records before `from`, or before the end of the log, newest first.
    pub(crate) async fn search(
        &self,
        filter: AuditFilter,
        from: Option<SearchPosition>,
        limit: usize,
    ) -> io::Result<AuditMatches> {
        if from.is_none() {
            self.flush().await;
        }
        let folder = Arc::clone(&self.folder);
        let parts = self.writer_status.parts.lock().clone();
        host::blocking(move || search::search(&folder, &parts, &filter, from, limit)).await.map_err(io::Error::other)?
    }

    /// The next complete lines, and the position after them. Empty at the end of the log.
    ///
    /// # Errors
    /// An I/O error.
    pub async fn page(&self, from: ReadPosition) -> io::Result<(Bytes, ReadPosition)> {
        let folder = Arc::clone(&self.folder);
        let parts = self.writer_status.parts.lock().clone();
        let read = host::blocking(move || files::page(&folder, &parts, from, PAGE_BYTES));
        read.await.map_err(io::Error::other)?.map(|(text, position)| (text.into(), position))
    }
}

impl Writer {
    /// A panic counts as a failed write, which raises `audit_failing`.
    fn run_restarting(mut self, requests: &Receiver<WriteRequest>) {
        while catch_unwind(AssertUnwindSafe(|| self.run(requests))).is_err() {
            tracing::error!("the writer of the audit log panicked; restarting it after a pause");
            // The number of lost records is unknown.
            self.left_out = self.left_out.saturating_add(1);
            self.note_result(Err(io::Error::other("its writer panicked; see the node's standard error")));
            std::thread::sleep(RESTART_PAUSE);
        }
    }

    fn run(&mut self, requests: &Receiver<WriteRequest>) {
        loop {
            let fails = self.writer_status.write_failure.lock().is_some();
            let pause = if self.unsynced.is_some() { SYNC_EVERY } else { IDLE };
            match requests.recv_timeout(if fails { RETRY_EVERY } else { pause }) {
                Ok(first) => self.process(std::iter::once(first).chain(requests.try_iter().take(WAITING_MAX))),
                Err(RecvTimeoutError::Timeout) if fails => {
                    self.check_files(true);
                    let again = "records can be written again".to_owned();
                    let outcome = self.write(vec![Record { request: again, ..Record::default() }]);
                    self.note_result(outcome);
                }
                Err(RecvTimeoutError::Timeout) => self.process(std::iter::empty()),
                Err(RecvTimeoutError::Disconnected) => return self.sync(),
            }
            if self.unsynced.is_some_and(|since| since.elapsed() >= SYNC_EVERY) {
                self.sync();
            }
        }
    }

    fn process(&mut self, requests: impl Iterator<Item = WriteRequest>) {
        let mut records = Vec::new();
        let mut waiting = Vec::new();
        for WriteRequest { record, done, .. } in requests {
            records.extend(record.map(|record| *record));
            waiting.extend(done);
        }
        // A busy writer checks the newest file only; an idle one, or one that a reader waits for, checks all.
        self.check_files(records.is_empty());
        if !records.is_empty() || !self.notices.is_empty() {
            let count: u64 = records.iter().map(|record| 1 + record.left_out).sum();
            let outcome = self.write(records);
            if outcome.is_err() {
                self.left_out += count;
            }
            self.note_result(outcome);
        }
        if !waiting.is_empty() {
            self.sync();
        }
        for done in waiting {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
    }

    /// Records whether the last disk operation succeeded.
    fn note_result(&self, outcome: io::Result<()>) {
        let mut write_failure = self.writer_status.write_failure.lock();
        let since = write_failure.take().map(|(since, _)| since);
        *write_failure = outcome.err().map(|error| (since.unwrap_or_else(clock::wall), error.to_string()));
    }

    fn sync(&mut self) {
        if self.unsynced.take().is_some()
            && let Some(Err(error)) = self.file.as_ref().map(File::sync_data)
        {
            self.note_result(Err(error));
        }
    }

    /// Detects log files that another program has removed, renamed or truncated. Checks only the newest unless `all`.
    fn check_files(&mut self, all: bool) {
        let parts = self.writer_status.parts.lock().clone();
        let from = if all { 0 } else { parts.len().saturating_sub(1) };
        for (at, part) in parts.iter().enumerate().skip(from) {
            let path = part.path(&self.folder);
            let next = parts.get(at + 1);
            let found = match fs::metadata(&path) {
                Ok(found) => Some(found),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => None,
                Err(_) => continue,
            };
            let open = self.file.as_ref().filter(|_| next.is_none()).and_then(|file| file.metadata().ok());
            let is_replaced = open.zip(found.as_ref()).is_some_and(|(open, found)| open.ino() != found.ino());
            let bytes = found.map_or(0, |found| found.len());
            if bytes == part.bytes && !is_replaced {
                continue;
            }
            if next.is_none() {
                self.sync();
                self.file = None;
                self.needs_new_file = true;
            }
            let mut known = self.writer_status.parts.lock();
            known.iter_mut().filter(|known| known.first == part.first).for_each(|known| known.bytes = bytes);
            known.retain(|known| known.bytes > 0);
            let first = part.first;
            let last = next.map_or(self.next, |next| next.first).saturating_sub(1);
            tracing::warn!(path = %path.display(), first, last, "an audit file was removed or changed; the log continues");
            let request = format!("audit files were removed or changed: records {first} to {last}");
            self.notices.push(Record { request, ..Record::default() });
        }
    }

    /// Opens the file that takes the next record.
    fn current_file(&mut self) -> io::Result<LogFile> {
        let newest = self.writer_status.parts.lock().last().copied().filter(|_| !self.needs_new_file);
        let newest = newest.filter(|part| part.bytes < (self.bytes_max / FILES).min(FILE_BYTES_MAX));
        let part = newest.unwrap_or(LogFile { first: self.next, log: self.id, bytes: 0 });
        if newest.is_none() || self.file.is_none() {
            self.sync();
            // Not recursively: a data directory that was removed must not come back.
            if fs::DirBuilder::new().mode(0o700).create(&self.folder).is_ok() {
                File::open(self.folder.join(".."))?.sync_all()?;
            }
            let file = open(&part.path(&self.folder))?;
            File::open(&self.folder)?.sync_all()?;
            self.file = Some(file);
        }
        Ok(part)
    }

    /// Writes all of the records, or none.
    fn write(&mut self, records: Vec<Record>) -> io::Result<()> {
        let part = self.current_file()?;
        let mut text = String::new();
        let mut next = self.next;
        let mut after = self.after.clone();
        let mut left_out = self.left_out;
        left_out += self.writer_status.missed.swap(0, Ordering::Relaxed);
        self.left_out = left_out;
        for record in self.notices.iter().cloned().chain(records) {
            let time = rfc3339(clock::wall());
            let left_out = record.left_out + std::mem::take(&mut left_out);
            let record = Record { seq: next, time, node: self.node.clone(), left_out, after, ..record };
            let (line, hash) = record.line();
            text.push_str(&line);
            text.push('\n');
            next += 1;
            after = hash;
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        if let Err(error) = file.write_all(text.as_bytes()) {
            // Remove a partial write, which would otherwise corrupt the next record.
            let cut = file.set_len(part.bytes);
            // Reopen next time: this may be a new file that is not in `parts` yet.
            self.file = None;
            return cut.and(Err(error));
        }
        self.notices.clear();
        self.needs_new_file = false;
        self.next = next;
        self.after = after;
        self.left_out = left_out;
        self.unsynced.get_or_insert_with(clock::now);
        let mut parts = self.writer_status.parts.lock();
        parts.retain(|other| *other != part);
        parts.push(LogFile { bytes: part.bytes + text.len() as u64, ..part });
        while parts.len() > 1 && parts.iter().map(|part| part.bytes).sum::<u64>() > self.bytes_max {
            let oldest = parts.remove(0).path(&self.folder);
            if let Err(error) = fs::remove_file(&oldest) {
                tracing::warn!(path = %oldest.display(), %error, "can't remove an old audit log file");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::ChainVerifier;

    async fn all(log: &AuditLog, position_after: u64) -> Vec<String> {
        let mut text = Vec::new();
        let mut position = log.position_after(position_after).await.unwrap();
        loop {
            let (page, next) = log.page(position).await.unwrap();
            if page.is_empty() {
                return String::from_utf8(text).unwrap().lines().map(str::to_owned).collect();
            }
            text.extend_from_slice(&page);
            position = next;
        }
    }

    fn record(request: &str) -> Record {
        Record { request: request.to_owned(), ..Record::default() }
    }

    /// Verifies the chain, and returns the number, the request and the count of dropped records of each line.
    fn verified(lines: &[String]) -> Vec<(u64, String, u64)> {
        let mut chain = ChainVerifier::default();
        let mut read = |line: &String| chain.read(line).map(|record| (record.seq, record.request, record.left_out));
        lines.iter().map(|line| read(line).unwrap()).collect()
    }

    /// The panic is an overflow, which only a build with debug assertions checks.
    #[cfg(debug_assertions)]
    #[tokio::test]
    async fn the_writer_continues_after_a_panic() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        log.flush().await;
        log.append(Record { left_out: u64::MAX, ..record("bad") }, true).await;
        log.flush().await;
        assert!(log.write_failure().is_some_and(|(_, why)| why.contains("panicked")));
        log.append(record("next"), true).await;
        assert_eq!(log.write_failure(), None);
        assert_eq!(verified(&all(&log, 1).await), [(2, "next".to_owned(), 1)]);
    }

    #[tokio::test]
    async fn the_hash_chain_continues_after_a_crash_truncates_a_record() {
        let dir = tempfile::tempdir().unwrap();
        let open = || AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        let log = open();
        log.append(record("one"), true).await;
        let path = fs::read_dir(dir.path().join(FOLDER)).unwrap().next().unwrap().unwrap().path();
        drop(log);
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"{\"seq\":3,\"ti").unwrap();
        let log = open();
        log.close().await;
        let started = format!("started, version {}", env!("CARGO_PKG_VERSION"));
        let expected = [(1, started.as_str(), 0), (2, "one", 0), (3, started.as_str(), 1), (4, "stopped", 0)];
        let expected = expected.map(|(seq, request, left_out)| (seq, request.to_owned(), left_out));
        assert_eq!(verified(&all(&log, 0).await), expected);
        assert_eq!(verified(&all(&log, 2).await), expected[2..]);
        assert_eq!(all(&log, 4).await.len() + all(&log, u64::MAX).await.len(), 0);
    }

    #[tokio::test]
    async fn a_new_file_without_a_complete_record_does_not_break_the_chain() {
        let dir = tempfile::tempdir().unwrap();
        let open = || AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        let log = open();
        log.append(record("one"), true).await;
        let part = LogFile { first: 3, log: log.id(), bytes: 0 };
        for cut_off in ["", "{\"seq\":3"] {
            fs::write(part.path(&dir.path().join(FOLDER)), cut_off).unwrap();
            open().append(record("more"), true).await;
        }
        assert_eq!(verified(&all(&open(), 0).await).len(), 7);
    }

    #[tokio::test]
    async fn rotation_removes_the_oldest_files_and_keeps_a_valid_chain() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 16 * 1024).unwrap();
        for number in 0..200 {
            log.append(record(&format!("request {number}")), number % 50 == 49).await;
        }
        let left = verified(&all(&log, 0).await);
        assert!(left[0].0 > 1 && left.last().unwrap().0 == 201, "{left:?}");
        let taken = files::list(&dir.path().join(FOLDER)).unwrap().iter().map(|part| part.bytes).sum::<u64>();
        assert!((8 * 1024..=16 * 1024).contains(&taken), "{taken}");
    }

    #[tokio::test]
    async fn a_write_failure_is_reported_and_lost_records_are_counted_after_recovery() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
        log.append(record("one"), true).await;
        drop(log);
        let folder = dir.path().join(FOLDER);
        fs::remove_dir_all(&folder).unwrap();
        let again = AuditLog::open(dir.path(), "n1", 0).unwrap();
        again.append(record("two"), true).await;
        fs::remove_dir_all(dir.path()).unwrap();
        again.append(record("three"), true).await;
        assert!(again.write_failure().unwrap().1.contains("No such file"), "{:?}", again.write_failure());
        fs::create_dir(dir.path()).unwrap();
        again.append(record("four"), true).await;
        assert_eq!(again.write_failure(), None);
        let records = verified(&all(&again, 0).await);
        assert!(records[0].1.starts_with("audit files were removed"), "{records:?}");
        assert_eq!((records[0].0, records[0].2), (3, 1), "the first record that can be written counts the lost one");
        assert_eq!(records.last().unwrap().1, "four");
    }

    #[tokio::test]
    async fn the_log_continues_after_its_file_is_removed_or_rotated() {
        let changes: [fn(&Path); 5] = [
            |file| fs::remove_file(file).unwrap(),
            |file| fs::remove_dir_all(file.parent().unwrap()).unwrap(),
            |file| fs::rename(file, file.with_extension("jsonl.1")).unwrap(),
            // Simulate logrotate in its `create` mode, and then in its `copytruncate` mode.
            |file| fs::rename(file, file.with_extension("jsonl.1")).and_then(|()| fs::write(file, "")).unwrap(),
            |file| fs::write(file, "").unwrap(),
        ];
        for change in changes {
            let dir = tempfile::tempdir().unwrap();
            let log = AuditLog::open(dir.path(), "n1", 1 << 20).unwrap();
            log.append(record("one"), true).await;
            let mut lines = all(&log, 0).await;
            change(&fs::read_dir(dir.path().join(FOLDER)).unwrap().next().unwrap().unwrap().path());
            log.append(record("two"), true).await;
            assert_eq!(log.write_failure(), None);
            drop(log);
            // After a restart, the new records are still chained to the removed ones.
            lines.extend(all(&AuditLog::open(dir.path(), "n1", 1 << 20).unwrap(), 0).await);
            let requests: Vec<String> = verified(&lines).into_iter().map(|(_, request, _)| request).collect();
            assert_eq!(requests[1..4], ["one", "audit files were removed or changed: records 1 to 2", "two"]);
        }
    }
}
