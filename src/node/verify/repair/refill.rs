//! Refills a quarantined replica: from a healthy majority if there is one, and otherwise from its own snapshot and log.
//!
//! The marker on the disk is written before anything changes, and removed last. A restart in between therefore starts
//! the repair again, and serves nothing meanwhile. After [`REPAIRS_MAX`] repairs in a day, the replica stays
//! quarantined. It is still refilled, because only snapshots of an intact state let it purge its log.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::attempts::Attempts;
use super::download::check_space;
use super::sources::{Agreement, RefillSource};
use crate::clock;
use crate::host;
use crate::node::verify::{DifferenceReport, Verifier, VerifyPhase};
use crate::replica::condition::Event;
use crate::types::WallTime;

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
