//! One backup target that this node can archive to, and this node's status for it.
//!
//! Reading the status never waits for the store.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use xxhash_rust::xxh3::xxh3_64;

use super::messages::{ArchivedPosition, ArchivedSnapshot, ArchivingFailure, PeerTargetStatus, VerificationStatus};
use super::verdict::{ADVICE, Verdict};
use super::window_requests::WindowRequests;
use crate::backup::archiver::{ArchiverHandle, ArchiverStatus};
use crate::backup::maintain::maintenance::ArchiveHealth;
use crate::backup::settings::TargetSettings;
use crate::backup::store::address;
use crate::backup::store::repository::Repository;
use crate::backup::store::target::{self, Options, StoreProvider};
use crate::clock::{self, Instant};
use crate::types::{LogIndex, LogPosition, WallTime};
use crate::{host, latest_value};

/// How often the credentials of a failing store are checked for changes.
const CREDENTIALS_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// A backup target that this node can archive to, and this node's status for it.
pub(super) struct BackupTarget {
    pub(super) settings: TargetSettings,
    pub(super) url_hash: u64,
    /// The URL without secrets, for display.
    pub(super) url: String,
    pub(super) handle: Arc<ArchiverHandle>,
    /// Whether this node is the one that archives.
    pub(super) active: latest_value::Sender<bool>,
    /// Whether this node may write to the target without recipients, and since when.
    pub(super) verdict: latest_value::Sender<(Verdict, WallTime)>,
    /// When this node learned of the target.
    pub(super) began: Instant,
    /// When this node first opened the store.
    opened_at: OnceLock<Instant>,
    /// The results of verifications and drills; `None` until the reports were read.
    pub(super) health: latest_value::Sender<Option<ArchiveHealth>>,
    /// Since when the store can't be opened, and why.
    open_error: Mutex<Option<(WallTime, String)>>,
    /// The declaration in the replicated state; `None` for a target from the configuration.
    pub(super) declared: Option<Bytes>,
    /// Why the last drill could not run on this node.
    drill_trouble: Mutex<Option<ArchivingFailure>>,
    pub(super) window_requests: WindowRequests,
    /// When each time in the status was first found to be in the future.
    future_times: Mutex<BTreeMap<WallTime, Instant>>,
}

impl BackupTarget {
    /// The archiver records in `exposure` how long entries stayed unarchived.
    pub(super) fn new(settings: TargetSettings, exposure: Histogram) -> Self {
        let verdict = if settings.is_plaintext_by_omission() { Verdict::Undecided } else { Verdict::Allowed };
        Self {
            url_hash: url_hash(&settings.url),
            url: target::redacted(&settings.url),
            settings,
            handle: Arc::new(ArchiverHandle::new(exposure)),
            active: latest_value::Sender::new(false),
            verdict: latest_value::Sender::new((verdict, clock::wall())),
            began: clock::now(),
            opened_at: OnceLock::new(),
            health: latest_value::Sender::new(None),
            open_error: Mutex::new(None),
            declared: None,
            drill_trouble: Mutex::new(None),
            window_requests: WindowRequests::default(),
            future_times: Mutex::default(),
        }
    }

    /// Creates a target that was declared through the API.
    pub(super) fn declared(settings: TargetSettings, exposure: Histogram, declaration: Bytes) -> Self {
        Self { declared: Some(declaration), ..Self::new(settings, exposure) }
    }

    /// The age of a time in this target's status. One from the future ages from the moment at which that was noticed.
    pub(super) fn age(&self, since: WallTime) -> Duration {
        let now = clock::wall();
        match now.get().checked_sub(since.get()) {
            Some(millis) => Duration::from_millis(millis),
            None => self.future_times.lock().entry(since).or_insert_with(clock::now).elapsed(),
        }
    }

    /// Whether a peer's status refers to this target.
    pub(super) fn matches(&self, reported: &PeerTargetStatus) -> bool {
        reported.name == self.settings.name && reported.url_hash == self.url_hash
    }

    /// Whether `url` refers to this target's object store.
    pub(super) fn is_at(&self, url: &str) -> bool {
        self.url_hash == url_hash(url)
    }

    /// Logs a verdict that differs from the last one.
    pub(super) fn set_verdict(&self, verdict: Verdict) {
        let is_new = self.verdict.send_if_modified(|known| {
            // A refusal that gets another reason keeps its alarm.
            if discriminant(&known.0) != discriminant(&verdict) {
                known.1 = clock::wall();
            }
            std::mem::replace(&mut known.0, verdict) != verdict
        });
        let backup = &self.settings.name;
        match verdict {
            Verdict::Refused(reason) if is_new => {
                tracing::warn!(backup, url = self.url, %reason, "this node does not write to the backup target; {ADVICE}");
            }
            Verdict::Allowed | Verdict::Tolerated if is_new => tracing::warn!(
                backup,
                url = self.url,
                "backups to this target are NOT encrypted: anyone who can read the store can read all data; set recipients"
            ),
            _ => {}
        }
    }

    pub(super) fn allows_writes(&self) -> bool {
        self.verdict.borrow().0.allows_writes()
    }

    /// Why this node stays out of the archive, while it does.
    pub(super) fn refusal(&self) -> Option<ArchivingFailure> {
        let (Verdict::Refused(reason), since) = *self.verdict.borrow() else { return None };
        Some(ArchivingFailure { since, error: format!("{reason}; {ADVICE}") })
    }

    pub(super) fn set_drill_failure(&self, why: Option<String>) {
        let mut trouble = self.drill_trouble.lock();
        let since = trouble.as_ref().map_or_else(clock::wall, |trouble| trouble.since);
        *trouble = why.map(|error| ArchivingFailure { since, error });
    }

    pub(super) fn drill_failure(&self) -> Option<ArchivingFailure> {
        self.drill_trouble.lock().clone()
    }

    fn verification_status(&self) -> Option<VerificationStatus> {
        let health = self.health.borrow();
        let health = health.as_ref()?;
        Some(VerificationStatus {
            verified: health.verified,
            read: health.read,
            drilled: health.drilled,
            failed: health.failed.clone(),
            drills_here: self.settings.drill.is_some(),
            drill_trouble: self.drill_failure(),
        })
    }

    pub(super) fn status(&self) -> ArchiverStatus {
        self.handle.status().borrow().clone()
    }

    pub(super) fn set_open_error(&self, why: Option<String>) {
        let mut open_error = self.open_error.lock();
        *open_error = why.map(|why| (open_error.as_ref().map_or_else(clock::wall, |(since, _)| *since), why));
    }

    pub(super) fn set_opened(&self) {
        self.opened_at.get_or_init(clock::now);
        self.set_open_error(None);
    }

    /// The time since this node first opened the store, or else since it learned of the target.
    pub(super) fn open_for(&self) -> Duration {
        self.opened_at.get().unwrap_or(&self.began).elapsed()
    }

    /// Whether the archiver has neither begun to archive nor failed.
    pub(super) fn is_unread(&self) -> bool {
        let status = self.status();
        status.archived.is_none()
            && !status.full_under_way
            && self.failure(&status).or_else(|| self.refusal()).is_none()
    }

    pub(super) fn is_healthy(&self, status: &ArchiverStatus) -> bool {
        status.healthy && self.open_error.lock().is_none() && self.refusal().is_none()
    }

    /// Why this node can't open the store, while that is so.
    pub(super) fn open_error(&self) -> Option<String> {
        self.open_error.lock().as_ref().map(|(_, why)| why.clone())
    }

    /// The ongoing failure, if any.
    pub(super) fn failure(&self, status: &ArchiverStatus) -> Option<ArchivingFailure> {
        let open_error = self.open_error.lock().clone().map(|(since, error)| ArchivingFailure { since, error });
        let failing = status.failing.as_ref();
        open_error
            .or_else(|| failing.map(|failing| ArchivingFailure { since: failing.since, error: failing.error.clone() }))
    }

    /// All writes before this time are archived. A node without a leader knows nothing of later ones.
    pub(super) fn covered_at(&self, had_leader_at: Option<Instant>) -> Option<Instant> {
        self.handle.status().borrow().covered_at.min(had_leader_at)
    }

    /// This node's status for the target, as sent to peers. The target needs the log after `needed`. This node has the
    /// log from after `purged` up to `applied`.
    pub(super) fn peer_status(
        &self,
        needed: Option<LogIndex>,
        purged: Option<LogPosition>,
        applied: u64,
        had_leader_at: Option<Instant>,
    ) -> PeerTargetStatus {
        let status = self.status();
        let archived = archived_position(&status);
        let continues = needed.zip(purged).is_none_or(|(needed, purged)| purged.index <= needed);
        let age = self.covered_at(had_leader_at).map(|at| clock::now().saturating_duration_since(at));
        let active = *self.active.borrow();
        PeerTargetStatus {
            name: self.settings.name.clone(),
            url_hash: self.url_hash,
            url: self.url.clone(),
            durable: self.settings.durable,
            encrypted: !self.settings.recipients.is_empty(),
            healthy: self.is_healthy(&status),
            active,
            continues,
            archived,
            behind_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            full: status.full.map(|full| ArchivedSnapshot { revision: full.revision, at: full.at, bytes: full.bytes }),
            // A request stays with its node, which may have stopped archiving since.
            full_under_way: status.full_under_way || (active && self.handle.is_snapshot_requested()),
            objects: status.objects,
            object_bytes: status.object_bytes,
            trouble: self.refusal().or_else(|| self.failure(&status)),
            shipped: status.shipped.map(|shipped| shipped.index),
            errors: status.errors,
            held_entries: self.settings.log.then(|| applied.saturating_sub(needed.map_or(0, LogIndex::get))),
            proofs: self.verification_status(),
        }
    }
}

/// The options of a store, with its current credentials.
///
/// # Errors
/// A credential can't be resolved on this node.
pub(super) async fn options(settings: &TargetSettings) -> Result<Options, String> {
    store_access(settings).await.map(|access| access.options)
}

/// All that a store is opened with.
#[derive(PartialEq, Eq)]
pub(super) struct StoreAccess {
    pub(super) options: Options,
    /// The options together with `~/.aws` and key files, to detect a change of those.
    merged: Option<Options>,
    pub(super) expiry_warning: Option<String>,
}

/// Reads the current credentials of a store.
pub(super) async fn store_access(settings: &TargetSettings) -> Result<StoreAccess, String> {
    let mut options = settings.options.clone();
    let credentials = settings.credentials.clone();
    let url = settings.url.clone();
    // A credentials file may be on a slow disk.
    let resolving = host::blocking(move || {
        let expiry_warning = credentials.refresh(&mut options)?;
        Ok(StoreAccess { merged: target::current_settings(&url, &options), options, expiry_warning })
    });
    resolving.await.map_err(|error| error.to_string())?
}

/// Opens the store of a target.
///
/// # Errors
/// The reason why this node can't open it.
pub(super) async fn open(
    stores: &StoreProvider,
    settings: &TargetSettings,
    options: Options,
) -> Result<Repository, String> {
    let stores = stores.clone();
    let url = settings.url.clone();
    // The directory of a file:// URL may be on a slow disk.
    let opening = host::blocking(move || stores.open_existing(&url, &options));
    opening.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Returns once the store is failing and its credentials have changed from those in use.
pub(super) async fn renewed(target: &BackupTarget, in_use: &StoreAccess) {
    loop {
        tokio::time::sleep(CREDENTIALS_CHECK_INTERVAL).await;
        let fails = target.failure(&target.status()).is_some();
        if fails && store_access(&target.settings).await.is_ok_and(|access| access != *in_use) {
            return;
        }
    }
}

/// Identifies the store of a URL, however the URL is spelled.
pub(super) fn url_hash(url: &str) -> u64 {
    xxh3_64(address::normal(&target::redacted(url)).as_bytes())
}

fn archived_position(status: &ArchiverStatus) -> Option<ArchivedPosition> {
    status.archived.map(|archived| ArchivedPosition { position: archived.position, revision: archived.revision })
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::backup::archiver::EXPOSURE_BUCKETS;
    use crate::backup::store::credentials::Credentials;
    use crate::types::{NodeId, Term};

    #[test]
    fn a_node_can_continue_the_archive_only_if_it_has_not_purged_unarchived_entries() {
        let target = BackupTarget::new(TargetSettings::sample(), Histogram::new(EXPOSURE_BUCKETS));
        let purged = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(8) };
        let continues =
            |needed: Option<u64>| target.peer_status(needed.map(LogIndex::new), Some(purged), 10, None).continues;
        assert!(continues(Some(8)) && continues(Some(9)) && continues(None));
        assert!(!continues(Some(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_rpo_of_a_node_without_a_leader_grows_although_its_own_log_is_archived() {
        let target = BackupTarget::new(TargetSettings::sample(), Histogram::new(EXPOSURE_BUCKETS));
        let cut_off_at = clock::now();
        tokio::time::sleep(Duration::from_secs(9)).await;
        target.handle.covered(clock::now(), None);
        let behind_ms = |had_leader_at| target.peer_status(None, None, 10, had_leader_at).behind_ms;
        assert_eq!([Some(clock::now()), Some(cut_off_at), None].map(behind_ms), [Some(0), Some(9_000), None]);
    }

    #[test]
    fn equivalent_object_store_urls_have_the_same_hash() {
        assert_eq!(url_hash("s3://bucket/te am"), url_hash("S3://bucket//te%20am/"));
        assert_ne!(url_hash("s3://bucket/team"), url_hash("s3://bucket/te%20am"));
    }

    #[tokio::test]
    async fn a_change_of_a_file_that_only_the_store_client_reads_is_a_change_of_credentials() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for option in ["google_service_account", "ca_bundle"] {
            let options = Options::from([(option.to_owned(), file.path().display().to_string())]);
            let settings = TargetSettings { url: "gs://bucket".into(), options, ..TargetSettings::sample() };
            let with_key = async |key: &str| {
                std::fs::write(file.path(), format!(r#"{{"private_key":"{key}"}}"#)).unwrap();
                store_access(&settings).await.unwrap()
            };
            assert!(with_key("old").await == with_key("old").await, "{option}");
            assert!(with_key("old").await != with_key("new").await, "{option}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn credentials_that_were_renewed_are_detected_once_the_store_fails() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        std::fs::write(&file, "AWS_SESSION_TOKEN=old\n").unwrap();
        let credentials = Credentials { file: Some(file.clone()), ..Credentials::default() };
        let target = BackupTarget::new(
            TargetSettings { credentials, ..TargetSettings::sample() },
            Histogram::new(EXPOSURE_BUCKETS),
        );
        let in_use = store_access(&target.settings).await.unwrap();
        let noticed = || tokio::time::timeout(3 * CREDENTIALS_CHECK_INTERVAL, renewed(&target, &in_use));
        target.set_open_error(Some("expired".into()));
        assert!(noticed().await.is_err(), "the credentials are unchanged");
        std::fs::write(&file, "AWS_SESSION_TOKEN=new\n").unwrap();
        assert!(noticed().await.is_ok());
        target.set_open_error(None);
        assert!(noticed().await.is_err(), "a working store is not reopened");
    }
}
