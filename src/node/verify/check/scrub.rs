//! The scrub: rereads the state store, the snapshot files and the log from the disk, and compares the index of keys.
//!
//! A throttled scrub keeps to a byte rate, and rests [`REST_FACTOR`] times as long as it works. A corrupt snapshot or
//! log chunk fails its own checksum, so it needs no vote. It is replaced by a new snapshot of the state, which the
//! same scrub has just verified.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::compare;
use super::slices::{RETRIES, retry_pause};
use crate::clock;
use crate::host::{self, page_cache};
use crate::node::verify;
use crate::node::verify::alarms::describe_lost;
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{ScrubResult, ScrubSpeed, ScrubSummary, Verifier, VerifyPhase};
use crate::raft::SnapshotHandle;
use crate::rate_limit::ByteRateLimiter;
use crate::replica::condition::{Event, Finding};
use crate::state::snapshot::{SnapshotError, SnapshotScrub};
use crate::state::{Slice, SliceContents};
use crate::storage::{self, VerifiedValues};
use crate::types::NodeId;

/// A throttled scrub rests this many times as long as it works, so that it takes 2 % of one core.
const REST_FACTOR: u32 = 49;

/// The longest pause of a throttled scrub. On an overloaded machine, a step's duration is mostly waiting, not work.
const REST_MAX: Duration = Duration::from_secs(10);

/// Internal records are read at full speed once the compaction backlog reaches this percentage of the size at which
/// writes wait.
const BACKLOG_PERCENT_MAX: usize = 25;

/// The timeout for the snapshot that replaces a corrupt file.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_hours(1);

/// How often a scrub checks whether its comparison of the state hash is done.
const COMPARISON_POLL: Duration = Duration::from_millis(20);

/// The subjects of the alarm `scrub_corrupt_file`.
const SNAPSHOTS: &str = "snapshots";
const LOG: &str = "log";
const VALUES: &str = "values";

/// Why a part of a scrub did not pass.
enum Fault {
    Incomplete(String),
    Corrupt(String),
}

impl From<storage::Error> for Fault {
    fn from(error: storage::Error) -> Self {
        match error.on_read() {
            error @ storage::Error::Damaged(_) => Self::Corrupt(error.to_string()),
            error => Self::Incomplete(format!("stored data can't be read: {error}")),
        }
    }
}

impl From<SnapshotError> for Fault {
    fn from(error: SnapshotError) -> Self {
        let is_lost = |source: &io::Error| source.kind() == io::ErrorKind::NotFound;
        if error.is_damage() || matches!(&error, SnapshotError::Io { source, .. } if is_lost(source)) {
            Self::Corrupt(error.to_string())
        } else {
            Self::Incomplete(format!("a snapshot can't be read: {error}"))
        }
    }
}

impl From<crate::raft::LogError> for Fault {
    fn from(error: crate::raft::LogError) -> Self {
        match error {
            crate::raft::LogError::Damaged { file, offset, reason } => {
                Self::Corrupt(format!("{} is corrupt at byte {offset}: {reason}", file.display()))
            }
            error => Self::Incomplete(error.to_string()),
        }
    }
}

/// One scrub in progress.
struct Scrub<'a> {
    verifier: &'a Verifier,
    is_throttled: bool,
    limiter: ByteRateLimiter,
    /// Identifies the state that is checked: the number of times that the state had been replaced.
    replacements: u64,
    /// The time worked since the last rest.
    worked: Duration,
    /// Whether a majority has the same keys, even if other members have not answered.
    are_keys_confirmed: bool,
    /// Whether a majority that includes this replica has outvoted a member with different keys.
    has_outvoted: bool,
    /// Locked only by the step that is running.
    verified: Arc<Mutex<VerifiedValues>>,
    records: u64,
    bytes: u64,
}

impl Verifier {
    fn new_scrub(&self, speed: ScrubSpeed) -> Scrub<'_> {
        Scrub {
            verifier: self,
            is_throttled: speed == ScrubSpeed::Throttled,
            limiter: ByteRateLimiter::new(Some(self.config.scrub_bytes_per_second)),
            replacements: self.raft.integrity().replacements(),
            worked: Duration::ZERO,
            are_keys_confirmed: false,
            has_outvoted: false,
            verified: Arc::default(),
            records: 0,
            bytes: 0,
        }
    }

    /// Scrubs only the log, after a repair: a corrupt value file may also be a chunk of the log. Cancel-safe.
    pub(in crate::node::verify) async fn scrub_log(&self) {
        let mut scrub = self.new_scrub(ScrubSpeed::Full);
        match scrub.check_log().await {
            Ok(()) => {}
            Err(Fault::Corrupt(what)) => scrub.note_files(LOG, &ScrubResult::Corrupt(what)),
            Err(Fault::Incomplete(reason)) => tracing::warn!(reason, "can't scrub the log; run `quorate verify`"),
        }
    }

    /// Runs one scrub, and records its result. Cancel-safe.
    pub(in crate::node::verify) async fn scrub(&self, speed: ScrubSpeed) {
        let started = clock::now();
        let rounds = {
            let mut state = self.state();
            state.wants_comparison = true;
            state.rounds
        };
        self.wake_comparison.notify_one();
        let mut scrub = self.new_scrub(speed);
        let mut seen = self.condition();
        let result = tokio::select! {
            biased;
            result = scrub.run() => result,
            // A failed read is reported before its step returns. The repair would cancel this scrub without a result.
            reason = self.raft.integrity().next_corruption(&mut seen) => {
                self.report_finding(Finding::Corrupt, seen.replacements(), reason.clone());
                ScrubResult::Corrupt(reason)
            }
        };
        while !matches!(result, ScrubResult::Corrupt(_)) && self.state().rounds == rounds {
            tokio::time::sleep(COMPARISON_POLL).await;
        }
        let Scrub { records, bytes, .. } = scrub;
        let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(records, bytes, duration_ms, ?result, "scrub finished");
        self.metrics.scrubs.inc();
        verify::stamp(&self.metrics.last_scrub);
        self.state().last_scrub =
            Some(ScrubSummary { finished_at: clock::wall(), duration_ms, records, bytes, result });
    }
}

impl Scrub<'_> {
    async fn run(&mut self) -> ScrubResult {
        let result_of = |checked: Result<(), Fault>| match checked {
            Ok(()) => ScrubResult::Ok,
            Err(Fault::Incomplete(why)) => ScrubResult::Incomplete(why),
            Err(Fault::Corrupt(what)) => ScrubResult::Corrupt(what),
        };
        let verifier = self.verifier;
        let checks_index = verifier.others().is_empty() || verifier.condition().finding().is_some();
        let records = result_of(self.judge_records(checks_index).await);
        if matches!(records, ScrubResult::Corrupt(_)) {
            return records;
        }
        let mut keys = result_of(Box::pin(self.compare_keys()).await);
        if self.has_outvoted && !checks_index && !matches!(keys, ScrubResult::Corrupt(_)) {
            // This replica is in the majority, but the majority may be wrong, so check the local key index too.
            keys = keys.max(result_of(self.judge_records(true).await));
        }
        if matches!(keys, ScrubResult::Corrupt(_)) {
            return keys;
        }
        let are_records_intact = records == ScrubResult::Ok;
        let are_keys_confirmed = keys == ScrubResult::Ok || self.are_keys_confirmed;
        verifier.step(&mut verifier.state(), Event::Scrubbed { are_records_intact, are_keys_confirmed });
        let values = verifier.raft.integrity().corrupt_values();
        values.wait_for_search().await;
        let lost = values.lost();
        // Each snapshot would count as corrupt, and so would the one that replaces it.
        let mut snapshots = ScrubResult::Corrupt(describe_lost(&lost));
        if lost.is_empty() {
            snapshots = result_of(Box::pin(self.check_snapshots()).await);
            self.note_files(SNAPSHOTS, &snapshots);
        }
        let log = result_of(Box::pin(self.check_log()).await);
        self.note_files(LOG, &log);
        let repaired = match std::mem::take(&mut verifier.state().repaired_values) {
            repaired if repaired.is_empty() => ScrubResult::Ok,
            repaired => ScrubResult::Corrupt(format!("corrupt values were repaired: {repaired}")),
        };
        self.note_files(VALUES, &repaired);
        if lost.is_empty() { records.max(keys).max(snapshots).max(log).max(repaired) } else { snapshots }
    }

    /// Raises or clears the alarm about one kind of files.
    fn note_files(&self, subject: &'static str, result: &ScrubResult) {
        let corrupt_files = &mut self.verifier.state().corrupt_files;
        match result {
            ScrubResult::Ok => drop(corrupt_files.remove(subject)),
            ScrubResult::Incomplete(_) => {}
            ScrubResult::Corrupt(what) => {
                self.verifier.metrics.differences.inc();
                corrupt_files.insert(subject, what.clone());
            }
        }
    }

    /// Runs a step on a blocking thread, and counts its time.
    async fn work<T, E>(&mut self, step: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, Fault>
    where
        T: Send + 'static,
        E: Into<Fault> + Send + 'static,
    {
        let timed = host::blocking(move || {
            let started = clock::now();
            (step(), started.elapsed())
        });
        let (result, took) = timed.await.map_err(|error| Fault::Incomplete(error.to_string()))?;
        self.worked += took;
        result.map_err(Into::into)
    }

    /// Counts the bytes of a step, and rests if the scrub is throttled.
    async fn rest(&mut self, bytes: u64, is_throttled: bool) {
        self.bytes += bytes;
        self.verifier.metrics.scrub_bytes.inc_by(bytes);
        let worked = std::mem::take(&mut self.worked);
        if is_throttled {
            self.limiter.turn(bytes).await;
            tokio::time::sleep((worked * REST_FACTOR).min(REST_MAX)).await;
        }
    }

    /// Checks the records, and reports corruption as a finding.
    async fn judge_records(&mut self, checks_index: bool) -> Result<(), Fault> {
        let checked = Box::pin(self.check_records(checks_index)).await;
        if let Err(Fault::Corrupt(what)) = &checked {
            self.verifier.report_finding(Finding::Corrupt, self.replacements, what.clone());
        }
        checked
    }

    async fn check_records(&mut self, checks_index: bool) -> Result<(), Fault> {
        let verifier = self.verifier;
        let reader = self.verifier.raft.reader();
        verifier.set_progress(VerifyPhase::Records, 0, 0);
        let source = reader.clone();
        let others = verifier.others();
        // A scrub request reaches all members at once. They take turns to reopen their stores, so that a quorum keeps
        // working.
        let turn = others.iter().filter(|id| **id < verifier.raft.id()).count();
        if verifier.state().pending.is_some() {
            tokio::time::sleep(verifier.peers.timers.election_min * u32::try_from(turn).unwrap_or(0)).await;
        }
        let mut scrub = self.work(move || source.drop_engine_caches().map(|()| source.scrub(checks_index))).await?;
        // Reopening the engine mostly waits for the disk, so it does not count as work for the throttle.
        self.worked = Duration::ZERO;
        self.verified.lock().enter_store(&verifier.raft.integrity().state_dir());
        loop {
            let verified = Arc::clone(&self.verified);
            let step;
            (step, scrub) = self.work(move || scrub.step(&mut verified.lock()).map(|step| (step, scrub))).await?;
            self.records += step.records;
            if step.is_last {
                drop(scrub);
                self.rest(step.bytes, self.is_throttled).await;
                return Ok(());
            }
            let (done, total) = scrub.progress();
            verifier.set_progress(VerifyPhase::Records, done, total);
            let can_wait = !scrub.delays_compaction() || reader.compaction_backlog_percent() < BACKLOG_PERCENT_MAX;
            if can_wait && !self.is_throttled && !self.worked.is_zero() && reader.is_compacting() {
                // Compaction runs only between steps.
                tokio::time::sleep(self.worked.min(REST_MAX)).await;
            }
            self.rest(step.bytes, self.is_throttled && can_wait).await;
            if verifier.raft.integrity().replacements() != self.replacements {
                return Err(Fault::Incomplete("the state was replaced by a snapshot during the scrub".into()));
            }
        }
    }

    /// Compares all keys and their metadata with the other members, each slice at the newest revision.
    async fn compare_keys(&mut self) -> Result<(), Fault> {
        let verifier = self.verifier;
        let mut members = BTreeSet::from_iter(verifier.others());
        let mut skipped = BTreeSet::new();
        let mut start = Some(Bytes::new());
        let mut keys = 0;
        while let Some(from) = start.filter(|_| !members.is_empty()) {
            verifier.set_progress(VerifyPhase::Keys, keys, 0);
            let (mine, answers) = self.compare_slice(from, &members).await?;
            let (answered, silent) = members.iter().partition(|id| answers.iter().any(|(other, _)| other == *id));
            members = answered;
            skipped.extend::<BTreeSet<NodeId>>(silent);
            for odd in self.judge_slice(&mine, answers)? {
                // That member must find the difference itself, because no member quarantines another.
                tracing::warn!(member = odd.get(), "a member's keys differ from the majority's; asking it to scrub");
                verifier.ask(odd, Request::Status { start: Some(ScrubSpeed::Full) }).await;
                members.remove(&odd);
                self.has_outvoted = true;
            }
            // The scrub of each other member makes this node read the same slice again, so that work counts too.
            self.worked *= u32::try_from(members.len() + 1).unwrap_or(1);
            self.rest(mine.bytes, self.is_throttled).await;
            keys += mine.entries.len() as u64;
            start = if let Slice::Keys { end, .. } = mine.covered { end } else { None };
        }
        members.insert(verifier.raft.id());
        self.are_keys_confirmed = compare::is_majority(&verifier.raft.roster(), &members);
        if skipped.is_empty() {
            return Ok(());
        }
        Err(Fault::Incomplete(format!("the keys were not compared with {}", verifier.names(&skipped).join(", "))))
    }

    /// Reads the next slice of keys, and returns it with the digests of the members that have answered.
    async fn compare_slice(
        &mut self,
        start: Bytes,
        members: &BTreeSet<NodeId>,
    ) -> Result<(SliceContents, Vec<(NodeId, u128)>), Fault> {
        let verifier = self.verifier;
        for _ in 0..RETRIES {
            let reader = verifier.raft.reader();
            let slice = Slice::Keys { at: reader.applied().revision, start: start.clone(), end: None, values: false };
            let read = self.work(move || reader.read_slice(&slice)).await.inspect_err(|fault| {
                if let Fault::Corrupt(what) = fault {
                    verifier.report_finding(Finding::Corrupt, self.replacements, what.clone());
                }
            });
            let Ok(mine) = read? else {
                retry_pause().await;
                continue;
            };
            let covered = &mine.covered;
            let asked = members.iter().copied().map(|id| async move {
                match verifier.ask_with_retries(id, Request::Digest(covered.clone())).await {
                    Some(Response::Digest(digest)) => Some((id, digest)),
                    _ => None,
                }
            });
            let answers: Vec<_> = futures::future::join_all(asked).await.into_iter().flatten().collect();
            // Retry if answers are missing because the other members may have compacted the slice's revision.
            let is_compacted =
                matches!(mine.covered, Slice::Keys { at, .. } if at < verifier.raft.reader().applied().compacted);
            if answers.len() == members.len() || !is_compacted {
                return Ok((mine, answers));
            }
        }
        Err(Fault::Incomplete("compactions kept overtaking the comparison of keys".into()))
    }

    /// Returns the members whose digest differs from this replica's. Fails if there are any, unless a majority agrees
    /// with this replica.
    fn judge_slice(&self, mine: &SliceContents, answers: Vec<(NodeId, u128)>) -> Result<Vec<NodeId>, Fault> {
        let raft = &self.verifier.raft;
        let mut groups = compare::groups(answers);
        let mut supporters = groups.remove(&mine.digest()).unwrap_or_default();
        supporters.insert(raft.id());
        if groups.is_empty() || compare::is_majority(&raft.roster(), &supporters) {
            return Ok(groups.into_values().flatten().collect());
        }
        let opposed = groups.into_values().max_by_key(BTreeSet::len).unwrap_or_default();
        let reason = format!("the index of keys differs from that of {}", self.verifier.names(&opposed).join(", "));
        self.verifier.report_finding(Finding::Keys(opposed), self.replacements, reason.clone());
        Err(Fault::Corrupt(reason))
    }

    async fn check_snapshots(&mut self) -> Result<(), Fault> {
        let raft = &self.verifier.raft;
        let files = raft.snapshot_files();
        if raft.integrity().replacements() != self.replacements {
            // The directory may have been that of another state.
            self.verified = Arc::default();
        }
        let mut done = 0;
        let total = files.iter().map(SnapshotHandle::data_bytes).sum();
        let mut result = Ok(());
        // A handle keeps its snapshot on disk, so only one is held at a time.
        let paths: Vec<_> = files.into_iter().map(|file| file.path().to_owned()).collect();
        for path in &paths {
            let Some(file) = raft.snapshot_files().into_iter().find(|file| file.path() == path) else { continue };
            match self.check_snapshot(&file, &paths[0], (done, total)).await {
                Err(Fault::Corrupt(what)) => {
                    let outcome = match raft.replace_snapshot(&file, &what, clock::now() + SNAPSHOT_TIMEOUT).await {
                        Ok(()) => "it was replaced by a new snapshot".to_owned(),
                        Err(error) => format!("no new snapshot could be taken: {error}"),
                    };
                    result = Err(Fault::Corrupt(format!("{}: {what}; {outcome}", file.path().display())));
                }
                checked => result = result.and(checked),
            }
            done += file.data_bytes();
        }
        result
    }

    /// `newest` is the snapshot that was the newest when the scrub of the snapshots began.
    async fn check_snapshot(
        &mut self,
        file: &SnapshotHandle,
        newest: &Path,
        (done, total): (u64, u64),
    ) -> Result<(), Fault> {
        let is_shared = file.is_shared();
        let file = file.clone();
        let verified = Arc::clone(&self.verified);
        let open = move || {
            page_cache::evict(file.path());
            SnapshotScrub::open(file.path(), &mut verified.lock()).map(Box::new)
        };
        let mut scrub = self.work(open).await?;
        while !scrub.is_done() {
            self.verifier.set_progress(VerifyPhase::Snapshots, done + scrub.checked_bytes(), total);
            let verified = Arc::clone(&self.verified);
            let bytes;
            (bytes, scrub) =
                self.work(move || scrub.step::<Fault>(&mut verified.lock()).map(|bytes| (bytes, scrub))).await?;
            // An outdated shared snapshot keeps more and more value files that nothing else needs.
            let raft = &self.verifier.raft;
            let is_outdated = is_shared && raft.snapshot_files().first().is_none_or(|file| file.path() != newest);
            // No snapshot is removed or replaced while it is read, and the reserve has no space for that.
            let is_tight = raft.disk().report().is_short || raft.disk().usage().is_some_and(|disk| disk.is_tight());
            self.rest(bytes, self.is_throttled && !is_outdated && !is_tight).await;
        }
        Ok(())
    }

    async fn check_log(&mut self) -> Result<(), Fault> {
        let what = match self.read_log().await {
            Err(Fault::Corrupt(what)) => what,
            checked => return checked,
        };
        let outcome = match self.verifier.raft.purge_log(clock::now() + SNAPSHOT_TIMEOUT).await {
            Ok(()) => "a new snapshot was taken, so that the log before it can be purged".to_owned(),
            Err(error) => format!("no new snapshot could be taken: {error}"),
        };
        Err(Fault::Corrupt(format!("{what}; {outcome}")))
    }

    async fn read_log(&mut self) -> Result<(), Fault> {
        let raft = self.verifier.raft.clone();
        let mut scrub = self.work(move || raft.scrub_log()).await?;
        let mut done = 0;
        let total = scrub.total_bytes();
        loop {
            self.verifier.set_progress(VerifyPhase::Log, done, total);
            let read;
            (read, scrub) = self.work(move || scrub.step().map(|read| (read, scrub))).await?;
            let Some(bytes) = read else { return Ok(()) };
            done += bytes;
            self.rest(bytes, self.is_throttled).await;
        }
    }
}
