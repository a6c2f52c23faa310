//! Refills a quarantined replica: from a healthy majority if there is one, and otherwise from its own snapshot and log.
//!
//! The marker on the disk is written before anything changes, and removed last. A restart in between therefore starts
//! the repair again, and serves nothing meanwhile. After [`REPAIRS_MAX`] repairs in a day, the replica stays
//! quarantined. It is still refilled, because only snapshots of an intact state let it purge its log.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;

use super::evidence::remove_data;
use crate::clock::{self, Instant};
use crate::encryption::DataFile;
use crate::host;
use crate::node::verify::check::compare::{self, Answers};
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{DifferenceReport, Verifier, VerifyPhase};
use crate::replica::condition::{Event, Finding};
use crate::replica::space::gate::{self, Purpose, Shortage};
use crate::state::StateReader;
use crate::types::{NodeId, WallTime};

/// A machine that needs more repairs than this in [`REPAIRS_WINDOW_MS`] keeps corrupting its data.
const REPAIRS_MAX: usize = 3;
const REPAIRS_WINDOW_MS: u64 = 24 * 3_600 * 1_000;

/// The pause after the first failed attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

impl Verifier {
    /// Returns once the replica is repaired and serves again.
    pub(in crate::node::verify) async fn repair(&self) {
        let mut pause = FIRST_PAUSE;
        let mut attempts = Attempts::default();
        loop {
            let replacements = self.raft.integrity().replacements();
            let Err(error) = self.try_repair(&mut attempts).await else { return };
            attempts.failures += 1;
            let error = error.to_string();
            if self.state().repair_error.replace(error.clone()).as_ref() != Some(&error) {
                tracing::error!(error, "can't refill this replica; retrying");
            }
            self.state().progress = None;
            let replaced = self.raft.integrity().replaced(replacements);
            let _ = tokio::time::timeout(pause, replaced).await;
            pause = (pause * 2).min(attempts.pause_max(clock::now()));
        }
    }

    /// Writes the report to the quarantine marker, unless the replica was repaired meanwhile.
    pub(super) async fn save_marker(&self) -> io::Result<DifferenceReport> {
        let _marker = self.marker.lock().await;
        let evidence = self.evidence.clone();
        let report = self.state().report.clone().unwrap_or_default();
        if !self.is_quarantined() {
            return Ok(report);
        }
        host::blocking(move || evidence.write_marker(&report).map(|()| report)).await?
    }

    /// Keeps the quarantine, if there is one, across a restart.
    pub(in crate::node::verify) async fn record_quarantine(&self) {
        if let Err(error) = self.save_marker().await {
            tracing::error!(%error, "can't record the quarantine; do not restart this node before it is repaired");
        }
    }

    async fn try_repair(&self, attempts: &mut Attempts) -> io::Result<()> {
        let evidence = self.evidence.clone();
        let detected_at = self.save_marker().await?.detected_at;
        self.record_fault().await;
        let since = clock::wall().get().saturating_sub(REPAIRS_WINDOW_MS);
        let mut earlier = host::blocking(move || evidence.repairs()).await?;
        let is_recent = |at: WallTime| at.get() > since && !clock::is_future(at);
        earlier.retain(|one| one.detected_at != detected_at && one.repaired_at.is_some_and(is_recent));
        if earlier.len() < REPAIRS_MAX {
            let report = self.refill(attempts).await?;
            self.finish(DifferenceReport { repaired_at: Some(clock::wall()), ..report }).await?;
            tracing::warn!("this replica was refilled, and serves again");
            return Ok(());
        }
        let condition = self.condition();
        if condition.needs_new_state() || condition.is_corrupt() {
            // Snapshots resume only after a replacement.
            self.step(&mut self.state(), Event::RebuildRejected);
            self.refill(attempts).await?;
        }
        Err(io::Error::other(format!(
            "it was repaired {REPAIRS_MAX} times in 24 hours; replace the machine, or remove the folder 'diverged' in \
             its data directory to allow another repair"
        )))
    }

    /// Replaces the state, and returns the report.
    async fn refill(&self, attempts: &mut Attempts) -> io::Result<DifferenceReport> {
        self.set_progress(VerifyPhase::Refilling, 0, 0);
        while self.raft.is_catching_up().await? {
            tokio::time::sleep(FIRST_PAUSE).await;
        }
        let is_replaced = !self.condition().needs_new_state();
        let lacks_space = attempts.rejected_bytes(clock::now()).is_some();
        let survey = self.survey_sources().await;
        if is_replaced {
            // A catch-up is as good as a refill, and no reserve covers another copy beside its snapshot.
            if survey.agreement != Agreement::Differs && !self.condition().is_corrupt() {
                tracing::warn!("a snapshot of another member has replaced the quarantined state");
                self.raft.remove_older_snapshots().await?;
                return self.save_marker().await;
            }
            // No snapshot may be taken of the new state either.
            self.step(&mut self.state(), Event::ReplacementRejected);
        }
        let sources = survey.sources(lacks_space);
        let source = sources.get(attempts.failures % sources.len().max(1)).copied();
        let mut report = self.save_marker().await?;
        let before = *self.raft.applied().borrow();
        let was_broken = self.raft.integrity().is_broken();
        let evidence = self.evidence.clone();
        let prepared = report.clone();
        let folder = host::blocking(move || evidence.prepare_folder(&prepared)).await??;
        let (name, refilled) = match source.ok_or_else(|| io::Error::other("it is the only voter"))? {
            RefillSource::Member(id) => {
                let refill = async { self.raft.refill(id, self.download(id, &folder, attempts).await?, &folder).await };
                (self.names(&[id].into()).concat(), Box::pin(refill).await)
            }
            RefillSource::OwnLog => ("its own snapshot and log".to_owned(), Box::pin(self.rebuild(&folder)).await),
        };
        if let Err(error) = refilled {
            let path = self.raft.refill_path();
            // Best effort, to free disk space.
            let _ = host::blocking(move || std::fs::remove_file(path)).await;
            return Err(io::Error::other(format!("the refill from {name} failed: {error}")));
        }
        tracing::warn!(source = name, quarantine = %folder.display(), "the state of this replica was replaced");
        let after = *self.raft.applied().borrow();
        // A broken state has skipped entries, so its hash is not that of its position.
        let is_other_hash = !was_broken && after.position == before.position && after.hash != before.hash;
        if after.revision < before.revision || is_other_hash {
            let before = before.revision;
            let after = after.revision;
            report.reason += "; writes had wrong outcomes here";
            if before != after {
                report.reason += &format!(", and the revision {before} became {after}");
            }
        }
        self.raft.request_snapshot().await;
        Ok(report)
    }

    async fn rebuild(&self, quarantine: &Path) -> io::Result<()> {
        // The startup has used the same sources. Unlike a rebuild here, it needs no space for a second state.
        if self.condition().is_rebuilt() {
            return Ok(());
        }
        let path = self.raft.refill_path();
        let reader = self.raft.reader();
        // The garbage counts, because the replay may write those versions again.
        let fits = host::blocking(move || check_space(&path, reader.engine_bytes().unwrap_or(0))).await?;
        if let Err(error) = &fits
            && self.raft.integrity().is_broken()
            && self.raft.roster().voters.iter().all(|id| *id == self.raft.id())
        {
            // No other member needs this vote, and a start can replace the state in its own space.
            self.raft.fatal().raise(&format!("the corrupt state can only be rebuilt by a restart: {error}"));
        }
        fits?;
        self.step(&mut self.state(), Event::RebuildRejected);
        self.raft.rebuild_state(quarantine).await
    }

    /// Ends the quarantine.
    async fn finish(&self, report: DifferenceReport) -> io::Result<()> {
        let _marker = self.marker.lock().await;
        let evidence = self.evidence.clone();
        let kept = report.clone();
        host::blocking(move || evidence.finish(&kept)).await??;
        let mut state = self.state();
        state.repair_error = None;
        state.progress = None;
        state.needs_narrowing = false;
        state.report = Some(report.clone());
        state.repaired = Some(report);
        state.differing.clear();
        self.metrics.repairs.inc();
        self.step(&mut state, Event::Repaired);
        self.wake_comparison.notify_one();
        Ok(())
    }

    /// Clears the alarm about the last repair once an operator has removed the quarantined data.
    pub(in crate::node::verify) async fn forget_removed_evidence(&self) {
        let Some(folder) = self.state().repaired.as_ref().map(|report| self.evidence.folder(report)) else { return };
        let checked = folder.clone();
        if matches!(host::blocking(move || checked.try_exists()).await, Ok(Ok(false))) {
            self.state().repaired.take_if(|report| self.evidence.folder(report) == folder);
        }
    }
}

/// A refill whose downloads fail for this long is retried less often.
const BACK_OFF_AFTER: Duration = Duration::from_mins(2);

/// The size of an offer that did not fit is assumed for this long, because each offer costs its source a snapshot.
const OFFER_VALID_FOR: Duration = Duration::from_mins(10);

/// The longest pause between attempts that cost their source little.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The failed attempts of one repair. A repair that keeps failing must not burden the healthy members.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub(super) failures: usize,
    /// When the first of the downloads began that have failed in a row.
    first_download_at: Option<Instant>,
    /// The size and time of the last offer, if it did not fit.
    rejected: Option<(u64, Instant)>,
    downloads: usize,
}

impl Attempts {
    pub(super) fn note_offer(&mut self, file_bytes: u64, fits: bool, now: Instant) {
        self.rejected = (!fits).then_some((file_bytes, now));
        self.first_download_at = fits.then(|| self.first_download_at.unwrap_or(now));
        self.downloads += usize::from(fits);
    }

    /// The limit of the growing pause before the next attempt.
    pub(super) fn pause_max(&self, now: Instant) -> Duration {
        let has_failed_long =
            self.first_download_at.is_some_and(|at| now.saturating_duration_since(at) >= BACK_OFF_AFTER);
        if self.downloads > 1 && has_failed_long { OFFER_VALID_FOR } else { PAUSE_MAX }
    }

    /// The size that must fit before another offer is requested.
    pub(super) fn rejected_bytes(&self, now: Instant) -> Option<u64> {
        let (bytes, at) = self.rejected?;
        (now.saturating_duration_since(at) < OFFER_VALID_FOR).then_some(bytes)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefillSource {
    Member(NodeId),
    /// This member's own snapshot and log.
    OwnLog,
}

/// How the state hashes of the healthy members compare with this replica's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Agreement {
    /// No healthy member has answered.
    Unknown,
    Same,
    /// At least one has another hash.
    Differs,
}

/// What is known about the other members before a refill.
pub(super) struct SourceSurvey {
    pub(super) agreement: Agreement,
    /// The members that have outvoted this replica, now or earlier; empty if none have.
    majority: Vec<NodeId>,
    /// Those of them that are now unhealthy or quarantined.
    unfit: BTreeSet<NodeId>,
    others: Vec<NodeId>,
    voters: BTreeSet<NodeId>,
}

impl SourceSurvey {
    /// The sources to try in turn. An outvoted replica's own snapshots may contain its fault, so they are used only if
    /// all members that outvoted it are now unfit. If a download `lacks_space`, they are also used if the healthy
    /// members have the same state hash.
    pub(super) fn sources(&self, lacks_space: bool) -> Vec<RefillSource> {
        let has_no_source = self.majority.iter().all(|id| self.unfit.contains(id));
        let uses_own_log = has_no_source || lacks_space && self.agreement == Agreement::Same;
        let mut members: Vec<_> = self.majority.iter().copied().filter(|id| self.others.contains(id)).collect();
        if members.is_empty() {
            members = self.others.iter().copied().filter(|id| self.voters.contains(id)).collect();
        }
        let own_log = uses_own_log.then_some(RefillSource::OwnLog);
        own_log.into_iter().chain(members.into_iter().map(RefillSource::Member)).collect()
    }
}

/// Chooses where the new state of a quarantined replica comes from.
impl Verifier {
    /// Asks the other members for their state hashes. A majority among them is recorded in the report.
    pub(super) async fn survey_sources(&self) -> SourceSurvey {
        let others = self.others();
        let roster = self.raft.roster();
        let mut answers = Answers::default();
        let newest = self.raft.integrity().newest_mark();
        if let Some(mine) = newest {
            let ask = |id| async move { (id, self.ask_with_retries(id, Request::Mark(mine.index)).await) };
            answers = Answers::of(mine.index, join_all(others.iter().copied().map(ask)).await);
            if let Some(majority) = compare::outvoting_majority(&roster, &Finding::Corrupt, mine, answers.votes()) {
                self.set_majority(&majority);
            }
        }
        let agreement = if answers.votes().any(|(_, theirs)| Some(theirs) != newest) {
            Agreement::Differs
        } else if answers.votes().next().is_some() {
            Agreement::Same
        } else {
            Agreement::Unknown
        };
        let majority = self.majority();
        let unfit = majority.iter().copied().filter(|id| answers.is_unfit(*id)).collect();
        SourceSurvey { agreement, majority, unfit, others, voters: roster.voters }
    }

    /// The members that have outvoted this replica.
    fn majority(&self) -> Vec<NodeId> {
        self.state().report.iter().flat_map(|report| &report.witnesses).map(|(id, _)| *id).collect()
    }
}

/// A part of a snapshot is requested this often before the attempt fails.
const PART_TRIES: usize = 3;

/// Refuses a refill that would fill the disk: the member would then exit, and its vote be lost.
pub(super) fn check_space(file: &Path, needed: u64) -> io::Result<()> {
    let Err(Shortage { free }) = gate::admit(Purpose::Refill, file.parent().unwrap_or(file), needed) else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "it needs about {} of disk space, and {} are free; add space, or see 'A replica is quarantined' in the runbooks",
        bytesize::ByteSize(needed),
        bytesize::ByteSize(free)
    )))
}

/// A state from a recent snapshot does not get the garbage of the old one.
fn new_state_bytes(reader: &StateReader) -> u64 {
    reader.engine_bytes().unwrap_or(0).saturating_sub(reader.live_and_garbage_bytes().1)
}

/// Downloads another member's snapshot for a refill, if the disk has space for it.
impl Verifier {
    /// Downloads a snapshot that covers everything applied here, so that no local snapshot is needed any more, and the
    /// entries that led to the difference are not replayed. Returns its SHA-256.
    pub(super) async fn download(
        &self,
        source: NodeId,
        quarantine: &Path,
        attempts: &mut Attempts,
    ) -> io::Result<[u8; 32]> {
        let failure = |response: Option<Response>| {
            io::Error::other(match response {
                Some(Response::Failed(reason)) => reason,
                Some(Response::Quarantined) => "it is quarantined too".to_owned(),
                Some(Response::Unavailable) => "it has no recent snapshot yet".to_owned(),
                _ => "it does not answer".to_owned(),
            })
        };
        if let Some(file_bytes) = attempts.rejected_bytes(clock::now()) {
            self.make_space(file_bytes, quarantine).await?;
        }
        let position = self.raft.applied().borrow().position;
        let (sha256, file_bytes) = match self.ask_with_retries(source, Request::Offer(position)).await {
            Some(Response::Offer { sha256, file_bytes }) => (sha256, file_bytes),
            other => return Err(failure(other)),
        };
        let checked = self.make_space(file_bytes, quarantine).await;
        attempts.note_offer(file_bytes, checked.is_ok(), clock::now());
        checked?;
        let path = self.raft.refill_path();
        let mut file = host::blocking(move || DataFile::create(&path)).await??;
        // That file keeps new transfers from beginning. No reserve covers two downloads.
        if self.raft.is_catching_up().await? || !self.raft.integrity().awaits_refill() {
            return Err(io::Error::other("this member is receiving the leader's snapshot instead"));
        }
        let mut offset = 0;
        let mut tries = 0;
        while offset < file_bytes {
            match self.ask(source, Request::Part { sha256, offset }).await {
                Some(Response::Part(bytes)) if !bytes.is_empty() => {
                    offset += bytes.len() as u64;
                    tries = 0;
                    let disk = self.raft.disk().clone();
                    let path = self.raft.refill_path();
                    let write = move || {
                        // The log has grown since the first check.
                        disk.check_snapshot(&path, bytes.len() as u64)?;
                        // Each part is synced, because one large fsync would delay those of the log.
                        file.write_all(&bytes).and_then(|()| file.sync_all()).map(|()| file)
                    };
                    file = host::blocking(write).await??;
                    self.set_progress(VerifyPhase::Refilling, offset, file_bytes);
                }
                None if tries + 1 < PART_TRIES => tries += 1,
                other => return Err(failure(other)),
            }
        }
        Ok(sha256)
    }

    /// Fails unless a snapshot of this size fits, with the state that it is loaded into.
    async fn make_space(&self, file_bytes: u64, quarantine: &Path) -> io::Result<()> {
        let path = self.raft.refill_path();
        let reader = self.raft.reader();
        let disk = self.raft.disk().clone();
        let quarantine = quarantine.to_owned();
        let work = move || {
            let needed = file_bytes.saturating_add(new_state_bytes(&reader));
            // The load leaves some space for the log, and would fail only after the whole download.
            let check =
                || check_space(&path, needed).and_then(|()| disk.check_snapshot(&path.with_file_name("."), needed));
            // A restart just after the swap repeats the refill, and no reserve covers a third state.
            if check().is_err() && quarantine.join("state").exists() {
                remove_data(&quarantine)?;
            }
            check()
        };
        host::blocking(work).await?
    }
}

#[cfg(test)]
mod tests {
    use super::Agreement::{Differs, Same, Unknown};
    use super::*;

    #[test]
    fn a_refill_whose_downloads_fail_for_two_minutes_backs_off() {
        let mut attempts = Attempts::default();
        let start = crate::clock::now();
        let pauses = [0, 119, 120, 150].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            attempts.note_offer(7, true, now);
            attempts.pause_max(now).as_secs()
        });
        assert_eq!(pauses, [30, 30, 600, 600]);
    }

    #[test]
    fn neither_a_wait_for_a_source_nor_one_long_download_makes_a_refill_back_off() {
        let mut attempts = Attempts::default();
        let later = crate::clock::now() + BACK_OFF_AFTER;
        assert_eq!(attempts.pause_max(later), PAUSE_MAX);
        attempts.note_offer(7, true, later);
        assert_eq!(attempts.pause_max(later + BACK_OFF_AFTER), PAUSE_MAX);
    }

    #[test]
    fn an_offer_that_does_not_fit_counts_for_ten_minutes_or_until_one_fits() {
        let mut attempts = Attempts::default();
        let start = crate::clock::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        attempts.note_offer(7, false, start);
        assert_eq!([599, 600].map(|seconds| attempts.rejected_bytes(after(seconds))), [Some(7), None]);
        attempts.note_offer(5, true, after(300));
        assert_eq!(attempts.rejected_bytes(after(300)), None);
    }

    /// The sources of member 1 beside the voters 2 and 3 and the learner 4. Its own log is 0.
    fn sources(majority: &[u64], unfit: &[u64], agreement: Agreement, lacks_space: bool) -> Vec<u64> {
        let survey = SourceSurvey {
            agreement,
            majority: majority.iter().copied().map(NodeId::new).collect(),
            unfit: unfit.iter().copied().map(NodeId::new).collect(),
            others: [2, 3, 4].map(NodeId::new).into(),
            voters: [1, 2, 3].map(NodeId::new).into(),
        };
        let number = |source| match source {
            RefillSource::Member(id) => id.get(),
            RefillSource::OwnLog => 0,
        };
        survey.sources(lacks_space).into_iter().map(number).collect()
    }

    #[test]
    fn an_outvoted_replica_uses_its_own_log_only_if_its_majority_is_unfit_or_agrees_and_a_download_does_not_fit() {
        assert_eq!(sources(&[], &[], Unknown, false), [0, 2, 3], "it was not outvoted");
        assert_eq!(sources(&[2, 3], &[], Differs, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Differs, true), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Unknown, true), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Same, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[], Same, true), [0, 2, 3]);
        assert_eq!(sources(&[2, 3], &[2], Differs, false), [2, 3]);
        assert_eq!(sources(&[2, 3], &[2, 3], Unknown, false), [0, 2, 3]);
        assert_eq!(sources(&[3, 8], &[], Differs, false), [3], "8 was removed");
        assert_eq!(sources(&[8, 9], &[], Differs, false), [2, 3], "both were removed");
    }
}
