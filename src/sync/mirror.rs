//! One round of a mirror: checks the source, then compares (`compare`) or replicates changes (`replicate`).
//!
//! `switchover` runs instead during a switchover, and `runner` retries.

use std::collections::BTreeSet;
use std::time::Duration;

use super::runner::{Interrupt, SyncRunner};
use super::source::Source;
use crate::client::Error;
use crate::state::{ComparisonProgress, Mirror, MirrorProgress};
use crate::types::{ClusterId, Revision, WallTime};
use crate::wire::{SyncDeclaration, SyncInfo, SyncPart, SyncState};

/// How often all keys are compared by default, in milliseconds.
const VERIFY_MS: u64 = 24 * 60 * 60 * 1_000;

const ADD_AGAIN: &str = "if that is intended, promote the mirror and add it again with overwrite";

impl SyncRunner {
    /// Runs one round.
    pub(super) async fn mirror(&mut self, mirror: Mirror, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let source = self.connect(declaration).await?;
        let handled = self.handled_faults();
        let faults = tokio::select! {
            biased;
            faults = source.wait_for_fault(&handled) => faults,
            followed = Box::pin(self.follow(&source, mirror, declaration)) => return followed,
        };
        self.compare_after_fault(faults).await
    }

    async fn follow(
        &mut self,
        source: &Source,
        mirror: Mirror,
        declaration: &SyncDeclaration,
    ) -> Result<(), Interrupt> {
        let progress = mirror.progress;
        let parts = &declaration.data;
        let contacted_at = self.status.at;
        let newest = match self.verify_source(source, parts, &progress).await {
            Ok(newest) => newest,
            Err(error) => {
                // A source that is behind the mirror may have had a corrupt replica. Check now, because its alarm can
                // be gone once it has caught up.
                if self.status.at != contacted_at
                    && let Ok(Some(faults)) = source.new_faults(&self.handled_faults()).await
                {
                    self.compare_after_fault(faults).await?;
                }
                return Err(error);
            }
        };
        let is_new = progress.source.is_none();
        match source.leader_syncs().await {
            Ok(theirs) => {
                if is_new {
                    self.wait_for_switchover(&theirs)?;
                }
                self.refuse_loop(theirs, declaration)?;
            }
            Err(error @ Error::Unavailable { .. }) if is_new => return Err(error.into()),
            // Only an administrator can list syncs, and only a switchover needs that role.
            Err(_) => {}
        }
        self.finish_copy(source, parts, &progress, newest).await?;
        let compared_at = mirror.compared.map_or(WallTime::ZERO, |compared| compared.at);
        let verify_at = WallTime::new(compared_at.get().saturating_add(declaration.verify_ms.unwrap_or(VERIFY_MS)));
        // `compared_at` is the timestamp of a command. By a clock that is ahead, the next comparison could always
        // be due.
        let now = self.node.command_time();
        if now >= verify_at || compared_at.is_future_at(now) {
            // Compare at the mirror's own revision, so that newer changes at the source don't count as differences. The
            // watch replicates them afterwards.
            return self.begin_comparing(&progress, progress.revision).await.map(drop);
        }
        let Some(period) = declaration.period_ms.map(Duration::from_millis) else {
            return Box::pin(self.replicate(source, parts, progress, None, false)).await.map(drop);
        };
        let at = Box::pin(self.replicate(source, parts, progress, Some(newest), false)).await?;
        self.report(None);
        self.wait_for_period(period, &at).await
    }

    /// Connects to a working member of the source.
    pub(super) async fn connect(&mut self, declaration: &SyncDeclaration) -> Result<Source, Interrupt> {
        let mut source = Box::pin(Source::connect(self.client.clone(), &self.files, declaration, self.member))
            .await
            .map_err(Interrupt::Failed)?;
        self.member = source.position;
        // Reported at once. The round continues with longer timeouts, because the source may only be slow.
        if let Some(why) = source.unreachable.take() {
            self.report(Some(why));
        }
        Ok(source)
    }

    /// Checks that the source is the cluster that the data came from, and returns its newest revision.
    pub(super) async fn verify_source(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        at: &MirrorProgress,
    ) -> Result<Revision, Interrupt> {
        let (cluster, newest) = source.identify(parts).await?;
        self.observe_revision(newest);
        check_source_identity(at, self.node.status_without_sizes().cluster_id, cluster, newest)
            .map_err(Interrupt::Failed)?;
        if at.revision > Revision::ZERO && source.was_rolled_back(at.revision, newest).await? {
            return Err(Interrupt::Failed(format!(
                "the source was rolled back to an earlier copy: it has lost data; {ADD_AGAIN}"
            )));
        }
        Ok(newest)
    }

    /// Completes the first copy, a comparison, or the scan for leases, before the mirror watches for changes. Returns
    /// [`Interrupt::Changed`] if the progress has changed.
    pub(super) async fn finish_copy(
        &mut self,
        source: &Source,
        parts: &[SyncPart],
        at: &MirrorProgress,
        newest: Revision,
    ) -> Result<(), Interrupt> {
        if at.source.is_none() {
            let (cluster, newest) = source.identify(parts).await?;
            self.save_progress(
                &mut at.clone(),
                MirrorProgress { source: Some(cluster), revision: newest, ..at.clone() },
            )
            .await?;
            return Err(Interrupt::Changed);
        }
        if at.comparing.is_some() {
            Box::pin(self.compare(source, parts, at.clone(), newest)).await?;
            return Err(Interrupt::Changed);
        }
        if !self.lacks_leases() {
            return Ok(());
        }
        match Box::pin(self.scan_leases(source, parts, at)).await {
            Err(Interrupt::Compacted) => self.begin_comparing(at, newest).await.map(drop),
            scanned => scanned,
        }
    }

    /// Ends the round if this is the reverse mirror of a switchover that is not complete. Its first copy would delete
    /// the writes that the switchover has yet to replicate.
    fn wait_for_switchover(&self, theirs: &[SyncInfo]) -> Result<(), Interrupt> {
        let own = Some(self.node.status_without_sizes().cluster_id.get());
        let forward = theirs.iter().find(|sync| sync.name == self.name && sync.source_cluster_id == own);
        match forward.filter(|sync| sync.state == SyncState::Switching).map(|sync| &sync.trouble) {
            None => Ok(()),
            Some(None) => Err(Interrupt::Changed),
            Some(Some(trouble)) => Err(Interrupt::Failed(format!(
                "it waits for the other cluster's switchover, which is stuck: {trouble}. Fix that, or run 'quorate sync \
                 pause {}' here to let it roll back",
                self.name
            ))),
        }
    }

    /// Rejects a source that mirrors these keys from this cluster, directly or indirectly: no cluster could write them.
    fn refuse_loop(&mut self, theirs: Vec<SyncInfo>, declaration: &SyncDeclaration) -> Result<(), Interrupt> {
        let own = self.node.status_without_sizes().cluster_id.get();
        let overlap = |one: &str, other: &str| one.starts_with(other) || other.starts_with(one);
        let feeds_the_source_keys = |sync: &SyncInfo| {
            let is_active = !matches!(sync.state, SyncState::Paused | SyncState::Switching);
            let brings = |part: &SyncPart| declaration.data.iter().any(|own| overlap(&part.into, &own.from));
            is_active && sync.sink.is_none() && sync.data.iter().any(brings)
        };
        let mut upstream = BTreeSet::new();
        let mut trouble = None;
        for sync in theirs.into_iter().filter(feeds_the_source_keys) {
            let clusters: Vec<u64> = sync.source_cluster_id.into_iter().chain(sync.upstream).collect();
            if clusters.contains(&own) {
                trouble = Some(format!(
                    "the source mirrors these keys from this cluster, by its sync {}; promote one of the two mirrors",
                    sync.name
                ));
            }
            upstream.extend(clusters);
        }
        self.status.upstream = upstream.into_iter().collect();
        trouble.map_or(Ok(()), |why| Err(Interrupt::Failed(why)))
    }

    /// Starts a full comparison at a revision of the source.
    pub(super) async fn begin_comparing(
        &mut self,
        at: &MirrorProgress,
        revision: Revision,
    ) -> Result<MirrorProgress, Interrupt> {
        let now = MirrorProgress { revision, comparing: Some(ComparisonProgress::default()), ..at.clone() };
        self.save_progress(&mut at.clone(), now).await?;
        Err(Interrupt::Changed)
    }
}

/// Rejects a source that was replaced or has lost data: the keys that it lacks would be deleted here.
pub(super) fn check_source_identity(
    at: &MirrorProgress,
    own: ClusterId,
    source: ClusterId,
    newest: Revision,
) -> Result<(), String> {
    if source == own {
        return Err("the source is this cluster itself".to_owned());
    }
    if let Some(known) = at.source.filter(|known| *known != source) {
        return Err(format!("the source was cluster {known} and is {source} now; {ADD_AGAIN}"));
    }
    if newest < at.revision {
        let was = at.revision;
        return Err(format!("the source is at revision {newest} and was at {was}: it has lost data; {ADD_AGAIN}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
