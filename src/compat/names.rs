//! The old names of types, functions and modules. Each module here is re-exported by the one that it is named after.
//!
//! A type alias can be deprecated, but it can't stand for a trait, a tuple struct's constructor, or an enum in a `use`
//! of its variants. Those are re-exports, for which the compiler gives no warning.

pub(crate) mod api {
    pub use crate::listener::serve;
    pub use crate::listener::serve_with;
    pub use crate::wire as model;
}

pub(crate) mod audit {
    pub use crate::audit::ChainError as Fault;
    pub use crate::audit::first_seq as number;

    #[deprecated = "use `ChainVerifier`"]
    pub type Chain = crate::audit::ChainVerifier;
    #[deprecated = "use `KeyAccess`"]
    pub type Access = crate::audit::KeyAccess;
    #[deprecated = "use `ReadPosition`"]
    pub type Place = crate::audit::ReadPosition;
}

pub(crate) mod backup {
    pub use crate::backup::maintenance as care;
    pub use crate::backup::point_in_time as times;
    pub use crate::backup::report as proof;
}

pub(crate) mod backup_archiver {
    #[deprecated = "use `AppliedState`"]
    pub type Reached = crate::backup::archiver::AppliedState;
    #[deprecated = "use `ArchiveLoss`"]
    pub type Lost = crate::backup::archiver::ArchiveLoss;
    #[deprecated = "use `ArchivedPosition`"]
    pub type Archived = crate::backup::archiver::ArchivedPosition;
    #[deprecated = "use `ArchiverFailure`"]
    pub type Failing = crate::backup::archiver::ArchiverFailure;
    #[deprecated = "use `ArchiverHandle`"]
    pub type Desk = crate::backup::archiver::ArchiverHandle;
    #[deprecated = "use `ArchiverStatus`"]
    pub type Status = crate::backup::archiver::ArchiverStatus;
    #[deprecated = "use `SnapshotStatus`"]
    pub type FullStatus = crate::backup::archiver::SnapshotStatus;
    #[deprecated = "use `UploadStats`"]
    pub type Sent = crate::backup::archiver::UploadStats;
}

pub(crate) mod backup_copy {
    #[deprecated = "use `CopySummary`"]
    pub type Copied = crate::backup::copy::CopySummary;
    #[deprecated = "use `ReencryptOptions`"]
    pub type Reseal<'a> = crate::backup::copy::ReencryptOptions<'a>;
}

pub(crate) mod backup_maintenance {
    #[deprecated = "use `ArchiveHealth`"]
    pub type Health = crate::backup::maintenance::ArchiveHealth;
    #[deprecated = "use `Maintainer`"]
    pub type Caretaker = crate::backup::maintenance::Maintainer;
    #[deprecated = "use `MaintenanceSettings`"]
    pub type Care = crate::backup::maintenance::MaintenanceSettings;
}

pub(crate) mod backup_manifest {
    #[deprecated = "use `ManifestPosition`"]
    pub type Place = crate::backup::manifest::ManifestPosition;
    #[deprecated = "use `ManifestState`"]
    pub type State = crate::backup::manifest::ManifestState;
}

pub(crate) mod backup_plan {
    pub use crate::backup::plan::RestorePoint as Target;

    #[deprecated = "use `PointInfo`"]
    pub type Mark = crate::backup::plan::PointInfo;
}

pub(crate) mod backup_point_in_time {
    #[deprecated = "use `ClockAnomaly`"]
    pub type Astray = crate::backup::point_in_time::ClockAnomaly;
}

pub(crate) mod backup_probe {
    #[deprecated = "use `ProbeResult`"]
    pub type Probed = crate::backup::probe::ProbeResult;
}

pub(crate) mod backup_prune {
    #[deprecated = "use `PruneOptions`"]
    pub type How<'a> = crate::backup::prune::PruneOptions<'a>;
    #[deprecated = "use `PruneSummary`"]
    pub type Pruned = crate::backup::prune::PruneSummary;
}

pub(crate) mod backup_rebuild {
    #[deprecated = "use `ReplaySummary`"]
    pub type Reached = crate::backup::rebuild::ReplaySummary;
    #[deprecated = "use `ScratchReplay`"]
    pub type Trial = crate::backup::rebuild::ScratchReplay;
}

pub(crate) mod backup_report {
    pub use crate::backup::report::ReportKind as ProofKind;

    #[deprecated = "use `ReportSummary`"]
    pub type Told = crate::backup::report::ReportSummary;
    #[deprecated = "use `StoredReport`"]
    pub type Proof = crate::backup::report::StoredReport;
}

pub(crate) mod backup_repository {
    #[deprecated = "use `ObjectInfo`"]
    pub type Listed = crate::backup::repository::ObjectInfo;
}

pub(crate) mod backup_retention {
    #[deprecated = "use `RetentionPlan`"]
    pub type Plan = crate::backup::retention::RetentionPlan;
    #[deprecated = "use `RetentionPolicy`"]
    pub type Keep = crate::backup::retention::RetentionPolicy;
}

pub(crate) mod backup_seal {
    #[deprecated = "use `SealSummary`"]
    pub type Sealed = crate::backup::seal::SealSummary;
}

pub(crate) mod backup_stage {
    #[deprecated = "use `StagedFiles`"]
    pub type Staged = crate::backup::stage::StagedFiles;
}

pub(crate) mod backup_target {
    pub use crate::backup::target::StoreProvider as Stores;
}

pub(crate) mod backup_trim {
    #[deprecated = "use `TrimSummary`"]
    pub type Trimmed = crate::backup::trim::TrimSummary;
}

pub(crate) mod backup_verify {
    #[deprecated = "use `RestorableRange`"]
    pub type Run = crate::backup::verify::RestorableRange;
    #[deprecated = "use `VerifyOptions`"]
    pub type Scope<'a> = crate::backup::verify::VerifyOptions<'a>;
}

pub(crate) mod client {
    pub use crate::client::SyncAction as SyncOrder;
    pub use crate::compat::client::Lasting;
    pub use crate::migrate::etcd_gateway::Etcd;
    pub use crate::migrate::etcd_gateway::EtcdChange;
    pub use crate::migrate::etcd_gateway::EtcdChanges;
    pub use crate::migrate::etcd_gateway::EtcdKey;
    pub use crate::migrate::etcd_gateway::EtcdPage;

    #[deprecated = "use `Response`"]
    pub type Answer<T> = crate::client::Response<T>;
}

pub(crate) mod codec_text {
    pub use crate::codec::text::TextError as NoText;
}

pub(crate) mod config {
    pub use crate::codec::secret::unquote as bare;
    pub use crate::compat::config::{BackupSettings, ServeConfig, Settings, Tuning};
    pub use crate::config::HistoryRetention as Kept;
}

pub(crate) mod config_paths {
    pub use crate::config::paths::expand_home as at_home;
    pub use crate::config::paths::unquote_unless_exists as named;
}

pub(crate) mod host {
    #[deprecated = "use `HostGuard`"]
    pub type Entered = crate::host::HostGuard;
}

pub(crate) mod host_files {
    pub use crate::host::files::ConnectionKind as Guest;
    pub use crate::host::files::client_connection_capacity as room_for_clients;

    #[deprecated = "use `ReservedFiles`"]
    pub type Kept = crate::host::files::ReservedFiles;
}

pub(crate) mod node {
    pub use crate::node::BootstrapError as FormingError;
    pub use crate::node::RecoverySource as Opened;
    pub use crate::node::RestoreDirectory as Emptied;
    pub use crate::node::ViewSource as Source;
    pub use crate::node::WatchError as Lost;

    #[deprecated = "use `ArchivedPosition`"]
    pub type Archived = crate::node::ArchivedPosition;
    #[deprecated = "use `ArchivedSnapshot`"]
    pub type Full = crate::node::ArchivedSnapshot;
    #[deprecated = "use `ArchivingFailure`"]
    pub type Trouble = crate::node::ArchivingFailure;
    #[deprecated = "use `BackupChangeResult`"]
    pub type BackupChanged = crate::node::BackupChangeResult;
    #[deprecated = "use `BackupTargetStatus`"]
    pub type PlaceStatus = crate::node::BackupTargetStatus;
    #[deprecated = "use `DeclarationParser`"]
    pub type Declare = crate::node::DeclarationParser;
    #[deprecated = "use `DrillSettings`"]
    pub type DrillOrder = crate::node::DrillSettings;
    #[deprecated = "use `ProbeResult`"]
    pub type Tried = crate::backup::probe::ProbeResult;
    #[deprecated = "use `VerificationStatus`"]
    pub type Proofs = crate::node::VerificationStatus;
    #[deprecated = "use `AdvertisedAddress`"]
    pub type Said = crate::node::AdvertisedAddress;
    #[deprecated = "use `AdvertisedLocation`"]
    pub type Whereabouts = crate::node::AdvertisedLocation;
    #[deprecated = "use `ChangeBatch`"]
    pub type Found = crate::node::ChangeBatch;
    #[deprecated = "use `ChangeOutcome`"]
    pub type Changed = crate::node::ChangeOutcome;
    #[deprecated = "use `FormatLevels`"]
    pub type Levels = crate::node::FormatLevels;
    #[deprecated = "use `PeerLatency`"]
    pub type Neighbour = crate::node::PeerLatency;
    #[deprecated = "use `RecoverOptions`"]
    pub type Founding = crate::node::RecoverOptions;
    #[deprecated = "use `RestoredCluster`"]
    pub type Restored = crate::node::RestoredCluster;
    #[deprecated = "use `SourceStatus`"]
    pub type SourceSeen = crate::node::SourceStatus;
    #[deprecated = "use `TransferOutcome`"]
    pub type Moved = crate::node::TransferOutcome;
    #[deprecated = "use `UnfinishedRecovery`"]
    pub type Unfinished = crate::node::UnfinishedRecovery;
    #[deprecated = "use `WatchSpec`"]
    pub type Wanted = crate::node::WatchSpec;
    #[deprecated = "use `Watcher`"]
    pub type Follower = crate::node::Watcher;
}

pub(crate) mod raft {
    pub use crate::raft::LeaderTransferError as MoveError;
    pub use crate::raft::RecoverError as RefoundError;
    pub use crate::raft::RevisionBump as Raise;
    pub use crate::raft::StartupError as RecoveryError;
    pub use crate::raft::create_cluster as found;
    pub use crate::raft::lower_thread_priority as stand_back;
    pub use crate::raft::recover as refound;

    #[deprecated = "use `EntryCounts`"]
    pub type Counted = crate::raft::EntryCounts;
    #[deprecated = "use `InitialMember`"]
    pub type Founder = crate::raft::InitialMember;
    #[deprecated = "use `Recovered`"]
    pub type Refounded = crate::raft::Recovered;
    #[deprecated = "use `LostEntries`"]
    pub type Forgetful = crate::raft::LostEntries;
}

pub(crate) mod root {
    pub use crate::latest_value as watch;
}

pub(crate) mod server {
    pub use crate::compat::server::{ServerConfig, ServerOptions};

    #[deprecated = "use `AuditConfig`"]
    pub type Audit = crate::server::AuditConfig;
    #[deprecated = "use `MemberConfig`"]
    pub type Extras = ServerOptions;
}

pub(crate) mod state {
    pub use crate::compat::command::{Command, Operation};
    pub use crate::state::CheckpointWork as Work;
    pub use crate::state::MirrorRejection as MirrorRefusal;
    pub use crate::state::Permission as Right;

    #[deprecated = "use `ComparisonProgress`"]
    pub type Comparing = crate::state::ComparisonProgress;
    #[deprecated = "use `ComparisonResult`"]
    pub type Compared = crate::state::ComparisonResult;
    #[deprecated = "use `ExtendedState`"]
    pub type Later = crate::state::ExtendedState;
    #[deprecated = "use `AuthenticatedCaller`"]
    pub type Identity = crate::state::AuthenticatedCaller;
    #[deprecated = "use `KeySpan`"]
    pub type Keys<'a> = crate::state::KeySpan<'a>;
    #[deprecated = "use `MirrorProgress`"]
    pub type Progress = crate::state::MirrorProgress;
    #[deprecated = "use `RemovedRecords`"]
    pub type Removed = crate::state::RemovedRecords;
}

pub(crate) mod storage {
    pub use crate::compat::engines::{EncryptedEngine, SledEngine};

    #[deprecated = "use `LinkedFile`"]
    pub type Linked = crate::storage::LinkedFile;
    #[deprecated = "use `LogChunk`"]
    pub type Chunk = crate::storage::LogChunk;
    #[deprecated = "use `LogOrigin`"]
    pub type Origin = crate::storage::LogOrigin;
    #[deprecated = "use `LoggedValue`"]
    pub type Logged<'a> = crate::storage::LoggedValue<'a>;
    #[deprecated = "use `ValueOwner`"]
    pub type Owner = crate::storage::ValueOwner;
}

pub(crate) mod tls {
    pub use crate::tls::remedy as what_to_do;

    #[deprecated = "use `CertificateAuthority`"]
    pub type Authority = crate::tls::CertificateAuthority;
    #[deprecated = "use `IssuedCertificate`"]
    pub type Issued = crate::tls::IssuedCertificate;
}

pub(crate) mod types {
    pub use crate::types::DesiredRole as Wish;
    pub use crate::types::InternalRevision as Turn;
}

pub(crate) mod wire {
    #[deprecated = "use `ArchivingFailureInfo`"]
    pub type TroubleInfo = crate::wire::ArchivingFailureInfo;
    #[deprecated = "use `FailedCheckInfo`"]
    pub type FailedInfo = crate::wire::FailedCheckInfo;
    #[deprecated = "use `FullSnapshotInfo`"]
    pub type FullInfo = crate::wire::FullSnapshotInfo;
    #[deprecated = "use `VerificationInfo`"]
    pub type ProofsInfo = crate::wire::VerificationInfo;
    #[deprecated = "use `DeletedWithPrevReply`"]
    pub type TakenReply = crate::wire::DeletedWithPrevReply;
    #[deprecated = "use `NestedTxnReply`"]
    pub type InnerReply = crate::wire::NestedTxnReply;
    #[deprecated = "use `QueryReply`"]
    pub type FoundReply = crate::wire::QueryReply;
    #[deprecated = "use `TxnDeleteWithPrev`"]
    pub type TxnTake = crate::wire::TxnDeleteWithPrev;
}

pub(crate) mod workload {
    #[deprecated = "use `Credentials`"]
    pub type Access = crate::workload::Credentials;
    #[deprecated = "use `LastAcknowledged`"]
    pub type News = crate::workload::LastAcknowledged;
}

pub(crate) mod workload_history {
    pub use crate::workload::history::Response as Answer;
    pub use crate::workload::history::check_history as judge;

    #[deprecated = "use `CheckResult`"]
    pub type Judgement = crate::workload::history::CheckResult;
    #[deprecated = "use `DeleteResponse`"]
    pub type DeleteAnswer = crate::workload::history::DeleteResponse;
    #[deprecated = "use `FailedResponse`"]
    pub type FailedAnswer = crate::workload::history::FailedResponse;
    #[deprecated = "use `FailureCause`"]
    pub type Cause = crate::workload::history::FailureCause;
    #[deprecated = "use `GetResponse`"]
    pub type GetAnswer = crate::workload::history::GetResponse;
    #[deprecated = "use `Header`"]
    pub type Head = crate::workload::history::Header;
    #[deprecated = "use `ListResponse`"]
    pub type ListAnswer = crate::workload::history::ListResponse;
    #[deprecated = "use `ListedRecord`"]
    pub type Listed = crate::workload::history::ListedRecord;
    #[deprecated = "use `PutResponse`"]
    pub type PutAnswer = crate::workload::history::PutResponse;
    #[deprecated = "use `TxnResult`"]
    pub type TxnAnswer = crate::workload::history::TxnResult;
}
