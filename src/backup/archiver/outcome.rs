//! Records finished uploads in the manifest chain and reports them.
//!
//! Data is reported as archived only after a manifest in an existing chain lists it. If another node appended first,
//! the remaining work is computed again.

use std::time::Duration;

use super::jobs::{JobOutcome, LogUpload, UploadedObject};
use super::status::{ArchivedPosition, Gap, UploadStats};
use super::worker::{Worker, full_status, later};
use super::{AppliedState, ArchiveError, LogSource, SourceError, rollback};
use crate::backup::format::catalogue::{Catalogue, CatalogueError};
use crate::backup::format::manifest::Object;
use crate::clock;
use crate::types::{LogPosition, Revision};

/// How many times an append is attempted when other nodes keep appending first.
const APPEND_TRIES: u32 = 16;

/// The pause between two attempts to confirm the revision at the end of the archive.
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);

impl<S: LogSource> Worker<'_, S> {
    pub(super) async fn finish(&mut self, done: JobOutcome) -> Result<(), ArchiveError> {
        match done {
            JobOutcome::Shipped(shipment, stored) => {
                self.shipping = false;
                self.record_log_upload(shipment, &stored).await
            }
            JobOutcome::Gone { after, purged } => {
                self.shipping = false;
                if self.shipped == after {
                    self.handle_purged_log(purged);
                } else {
                    // Another node has archived more in the meantime, possibly past the purged entries.
                    self.urgent = true;
                }
                Ok(())
            }
            JobOutcome::Confirmed(state) => {
                self.confirm_at = Some(clock::now() + CONFIRM_PAUSE);
                state.into_iter().for_each(|state| self.record_revision(state));
                Ok(())
            }
            JobOutcome::Full(stored) => {
                self.sending_full = false;
                self.add_full(stored).await
            }
            JobOutcome::Merged(names, stored) => {
                self.merging = false;
                match stored {
                    Some(stored) => self.replace(names, &stored).await,
                    None => Ok(()),
                }
            }
            JobOutcome::Checked(missing) => {
                self.checking = false;
                self.finish_check(missing).await
            }
        }
    }

    /// Reports the revision after an archived entry.
    fn record_revision(&mut self, AppliedState { position, state }: AppliedState) {
        let revise = |known: Revision, is_last: bool| if is_last { state.revision } else { known.max(state.revision) };
        if self.full.is_none() || self.shipped < Some(position) {
            return;
        }
        self.archived = revise(self.archived, self.shipped == Some(position));
        self.handle.update_status(|status| {
            if let Some(archived) = &mut status.archived {
                archived.revision = revise(archived.revision, archived.position == position);
            }
        });
    }

    /// Fails if the object that a check found missing still belongs to the archive.
    async fn finish_check(&mut self, missing: Option<String>) -> Result<(), ArchiveError> {
        if let Some(name) = missing {
            // Another node may have dropped the object or trimmed the manifest, which is not a loss.
            self.chain.refresh(&self.context.repository).await?;
            if self.chain.object(&name).is_some() {
                return Err(CatalogueError::Replaced { name }.into());
            }
            // Read the whole chain: it may be broken in a part that a refresh skips.
            self.chain = Catalogue::read(&self.context.repository, self.context.cluster).await?;
            self.verify_and_sync().await?;
        }
        Ok(())
    }

    async fn record_log_upload(&mut self, shipment: LogUpload, stored: &UploadedObject) -> Result<(), ArchiveError> {
        let sent = &stored.object;
        let last = LogPosition::from(stored.object.last);
        match self.append(stored, Vec::new()).await {
            Err(ArchiveError::Chain(CatalogueError::Overtaken)) => {
                // The other node may have archived the same entries. Continue from the new end of the archive.
                self.overtaken().await?;
                self.urgent = true;
                return Ok(());
            }
            appended => appended?,
        }
        self.shipped = Some(last);
        let complete = last == shipment.upto.position;
        // Report only a revision that the object records, which other replicas have confirmed.
        let known = sent.state.map(|state| Revision::new(state.revision));
        self.archived = known.unwrap_or(self.archived);
        self.handle.update_status(|status| {
            count(&mut status.sent_log, sent);
            status.objects += 1;
            status.object_bytes += sent.bytes;
            let revision = known.or(status.archived.map(|archived| archived.revision)).unwrap_or_default();
            status.archived = later(Some(ArchivedPosition { position: last, revision }), status.archived);
            status.shipped = Some(last);
        });
        self.mark_healthy();
        if complete {
            let exposed = self.covered_at.map(|before| clock::now().saturating_duration_since(before));
            self.covered(shipment.at, exposed);
        } else {
            self.shipping = true;
            self.jobs.push(self.context.ship(LogUpload { after: Some(last), ..shipment }));
        }
        Ok(())
    }

    /// Records a gap: the next entries were purged from the log before they were archived.
    fn handle_purged_log(&mut self, purged: LogPosition) {
        let after = self.shipped.map_or(crate::types::LogIndex::ZERO, |shipped| shipped.index);
        let bridge = self.full.map(|(full, _)| full).filter(|full| full.index >= purged.index);
        let since = clock::wall();
        self.handle.update_status(|status| {
            let since = status.gap.filter(|gap| gap.after == after).map_or(since, |gap| gap.since);
            status.gap = Some(Gap { after, until: bridge.map(|bridge| bridge.index), since });
        });
        let backup = &self.context.settings.name;
        let begins = purged.index.get() + 1;
        match bridge {
            Some(bridge) => {
                tracing::warn!(
                    backup,
                    after = after.get(),
                    until = bridge.index.get(),
                    "a full snapshot bridges a gap in the archive"
                );
                self.shipped = Some(bridge);
                self.handle.update_status(|status| status.shipped = Some(bridge));
                self.urgent = true;
            }
            None => {
                tracing::warn!(
                    backup,
                    after = after.get(),
                    begins,
                    "the log was removed before it was archived; uploading a full snapshot"
                );
                self.bridging = true;
            }
        }
    }

    async fn add_full(&mut self, stored: UploadedObject) -> Result<(), ArchiveError> {
        // If the missing snapshot has the same position as the new one, drop it from the catalogue. An older missing
        // snapshot stays listed, because an operator may put it back.
        let same = self.absent.as_ref().filter(|absent| absent.full.last == stored.object.last);
        let drops = same.filter(|same| same.name == same.full.name).map(|same| same.name.clone()).into_iter().collect();
        let is_listed = self.append_full(&stored, drops).await?;
        self.absent = None;
        let object = stored.object;
        self.note_newest_full();
        self.bridging = false;
        self.urgent = true;
        self.handle.clear_snapshot_request();
        if !is_listed {
            let backup = &self.context.settings.name;
            let position = object.last.index;
            tracing::info!(backup, position, "full snapshot skipped: another node has already archived one");
            self.handle.update_status(|status| status.full_under_way = false);
            self.mark_healthy();
            return Ok(());
        }
        let newest = full_status(&object);
        // Another node may have uploaded a newer snapshot in the meantime.
        self.full = self.full.max(newest.map(|full| (full.position, full.revision)));
        // Schedule from the end of the upload, so that a slow upload does not make the next one due at once.
        self.schedule_full(
            newest.map(|full| full.at).filter(|at| !clock::is_future(*at)).unwrap_or_default().max(clock::wall()),
        );
        let backup = &self.context.settings.name;
        let position = object.last.index;
        tracing::info!(backup, position, bytes = object.bytes, "full snapshot archived");
        self.shipped = self.shipped.or(Some(object.last.into()));
        self.archived = self.archived.max(newest.map_or(Revision::ZERO, |full| full.revision));
        self.handle.update_status(|status| {
            count(&mut status.sent_full, &object);
            status.objects += 1;
            status.object_bytes += object.bytes;
            status.full_under_way = false;
            status.full = newest;
            let revision = newest.map_or(Revision::ZERO, |full| full.revision);
            status.archived = later(Some(ArchivedPosition { position: object.last.into(), revision }), status.archived);
            status.shipped = self.shipped;
        });
        self.mark_healthy();
        Ok(())
    }

    async fn replace(&mut self, names: Vec<String>, stored: &UploadedObject) -> Result<(), ArchiveError> {
        for _ in 0..APPEND_TRIES {
            // Another node may have merged the same log objects in the meantime, which makes this upload redundant.
            if names.iter().any(|name| self.chain.object(name).is_none()) {
                return Ok(());
            }
            match self.append(stored, names.clone()).await {
                Err(ArchiveError::Chain(CatalogueError::Overtaken)) => self.overtaken().await?,
                appended => {
                    appended?;
                    let (objects, bytes) =
                        self.chain.objects().fold((0, 0), |(count, sum), one| (count + 1, sum + one.bytes));
                    self.handle.update_status(|status| {
                        count(&mut status.sent_merged, &stored.object);
                        status.objects = objects;
                        status.object_bytes = bytes;
                    });
                    // Check again at once: another group of log objects may be ready to merge.
                    self.merge_at = clock::now();
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Whether another node's snapshot makes this one unnecessary. `is_first` says that it was uploaded only because
    /// the archive was empty.
    fn is_redundant(&self, snapshot: &Object, is_first: bool) -> bool {
        let Some(newest) = self.newest_full().filter(|newest| newest.name != snapshot.name) else { return false };
        let purged = self.context.source.log_begins_behind();
        let log_continues =
            self.context.settings.log && purged.is_none_or(|purged| purged.index.get() <= newest.last.index);
        // The archived log follows the newer snapshot, so nothing would ever follow an older one.
        newest.last.index > snapshot.last.index || (is_first && (log_continues || newest.last == snapshot.last))
    }

    /// Lists a full snapshot in a manifest, unless it is redundant. Returns whether it is listed.
    async fn append_full(&mut self, stored: &UploadedObject, drops: Vec<String>) -> Result<bool, ArchiveError> {
        let is_first = self.full.is_none() && self.absent.is_none() && !self.handle.is_snapshot_requested();
        for _ in 0..APPEND_TRIES {
            if self.is_redundant(&stored.object, is_first) {
                return Ok(false);
            }
            match self.append(stored, drops.clone()).await {
                Err(ArchiveError::Chain(CatalogueError::Overtaken)) => self.overtaken().await?,
                appended => return appended.map(|()| true),
            }
        }
        Err(ArchiveError::Chain(CatalogueError::Overtaken))
    }

    /// Lists an object in a new manifest. The object must still exist afterwards, and so must the newest full snapshot,
    /// without which the later log can't be restored.
    async fn append(&mut self, stored: &UploadedObject, drops: Vec<String>) -> Result<(), ArchiveError> {
        stored.check()?;
        self.append_manifest(vec![stored.object.clone()], drops).await
    }

    async fn append_manifest(&mut self, adds: Vec<Object>, drops: Vec<String>) -> Result<(), ArchiveError> {
        let repository = &self.context.repository;
        let author = &self.context.author;
        let required: Vec<String> =
            self.full_name.iter().chain(adds.iter().map(|added| &added.name)).cloned().collect();
        self.chain.is_encrypted_at_rest = self.context.source.is_encrypted_at_rest();
        self.chain.is_copy |= self.context.source.is_copy();
        self.chain.keep = self.context.settings.care.keep.as_ref().map(Into::into);
        Ok(self.chain.append_beside(repository, author, adds, drops, &required).await?)
    }

    /// Records a changed retention at once. Until the next upload, `backup prune` would apply the old one.
    pub(super) async fn record_retention(&mut self) -> Result<(), ArchiveError> {
        let keep = self.context.settings.care.keep.as_ref().map(Into::into);
        for _ in 0..APPEND_TRIES {
            if self.full.is_none() || self.chain.keep == keep {
                return Ok(());
            }
            match self.append_manifest(Vec::new(), Vec::new()).await {
                Err(ArchiveError::Chain(CatalogueError::Overtaken)) => self.overtaken().await?,
                appended => return appended,
            }
        }
        Err(ArchiveError::Chain(CatalogueError::Overtaken))
    }

    async fn overtaken(&mut self) -> Result<(), ArchiveError> {
        tracing::debug!(backup = self.context.settings.name, "another node has continued the archive");
        self.handle.update_status(|status| status.overtaken += 1);
        // A machine that was reverted with its memory is overtaken by its own past. The next attempt reports that.
        let end = self.chain.objects().map(|object| object.last.index).max().unwrap_or_default();
        if rollback::detect(&*self.context.source, &self.chain, end).await.is_some() {
            return Err(ArchiveError::Source(SourceError::Failed(
                "the archive has entries that this cluster lacks".to_owned(),
            )));
        }
        self.verify_and_sync().await
    }
}

fn count(sent: &mut UploadStats, object: &Object) {
    sent.objects += 1;
    sent.bytes += object.bytes;
    sent.plain_bytes += object.plain_bytes;
    sent.last_at = Some(clock::wall());
}
