//! The JSON types of the HTTP API, shared by the server and the client.
//!
//! Byte strings are plain strings if they are UTF-8, and base64 in `…_base64` otherwise. Numbers in requests are below
//! 2^53; a larger lease id is a string. Unknown fields are an error in a request and are ignored in a response, so an
//! older client can talk to a newer server.
//!
//! This module does not depend on the server's internals. `api::convert` converts from and to their types, and checks
//! the configurable limits.

mod backups;
mod bootstrap;
mod browse;
mod byte_fields;
mod bytestring;
mod changes;
mod cluster;
mod compare;
mod digest;
mod events;
mod kv;
pub(crate) mod lease_id;
mod leases;
mod locks;
mod members;
mod operation;
mod overview;
mod problem;
mod quotas;
mod roles;
mod selector;
mod series;
mod settings;
pub(crate) mod size;
pub(crate) mod spelling;
mod syncs;
mod syntax;
mod txn;
mod txn_reply;
mod usage;
mod users;
mod verify;
mod watch;
mod witness;

pub use backups::{
    AlarmInfo, AlarmsReply, ArchivingFailureInfo, BackupChangeReply, BackupDeclaration, BackupInfo, BackupOrigin,
    BackupRunReply, BackupsReply, FailedCheckInfo, FullSnapshotInfo, StoreInfo, VerificationInfo,
};
pub(crate) use bootstrap::{BootstrapReply, BootstrapRequest};
pub(crate) use browse::{AnyLeasesPage, AnyListing};
pub use browse::{
    HistoryPage, KeyVersion, LeaseDetails, LeaseDetailsPage, LockClaim, LockDetails, LocksPage, OlderVersions,
    SearchPage, TreePage, VersionKind,
};
pub(crate) use bytestring::Encoded;
pub(crate) use changes::{ChangeEvent, ChangePeriod, ChangesPage, RevisionWriter, UndoItem, UndoReply, WritersPage};
pub use cluster::{
    ClusterReply, CompactReply, CompactRequest, FormatInfo, LeaderInfo, LeaderReply, LeaderRequest, LevelReply,
    LevelRequest, MemberInfo, MemberRole, NodeRole, PeerInfo, PendingChange, QuorumInfo, SizesInfo, StatusReply,
    Timers, ViewSource,
};
pub(crate) use compare::RANGE_IN_RANGE;
pub use compare::{Compare, CompareOperator, CompareTarget};
pub use digest::DigestReply;
pub use events::{ClusterEventInfo, ClusterEventsReply};
pub use kv::{DeleteReply, Listing, PutReply, RawBytes, Record};
pub use leases::{GrantLeaseRequest, LeaseInfo, LeaseReply, LeasesReply, OutcomeReply};
pub use locks::{CampaignRequest, LockReply, LockRequest};
pub use members::{AddMemberRequest, MemberChangeReply, QuorumReport, UpdateMemberRequest, ZoneReport};
pub use operation::{
    QueryOptions, SortBy, SortOrder, TxnDelete, TxnDeleteWithPrev, TxnGet, TxnOp, TxnPut, TxnQuery, TxnUpdate,
};
pub(crate) use overview::{AnySyncsReply, AnyTransferReply};
pub use overview::{
    ArchivePoint, ArchivedFull, AuditSearchPage, BackupWindowsReply, LeaderSyncsReply, MirroredPrefix,
    PermissionsReply, RestoreWindow, TransferPreview, ZoneStatus,
};
pub use problem::{Code, Invalid, LeaderHint, OutcomeKind, Problem, Reason};
pub use quotas::{QuotaInfo, QuotasReply, SetQuotaRequest};
pub use roles::{RangeRight, RangeRightFields, RoleDetails, RoleDetailsReply, RolePatch, RoleRights, UserPatch};
pub use selector::Selector;
pub use series::{LinkInfo, MemberSeries, SeriesReply, SeriesStatus, SeriesValues};
pub use settings::SettingsReply;
pub use syncs::{ComparedInfo, SaslMechanism, SyncDeclaration, SyncInfo, SyncPart, SyncState, SyncsReply};
pub(crate) use syncs::{CopiedCounts, StandbyReply, StandbyWarningInfo};
pub(crate) use syntax::{SyntaxErrorInfo, SyntaxReply};
pub use txn::TxnRequest;
pub use txn_reply::{
    DeletedReply, DeletedWithPrevReply, GetReply, GrantedReply, NestedTxnReply, QueryReply, TxnOpReply, TxnReply,
    UpdatedReply,
};
pub use usage::{UsageGroup, UsagePage, UsageTotal};
pub use users::{
    AuthReply, EnableAuthRequest, NewTokenReply, NewTokenRequest, RightFields, RightInfo, RightName, RoleInfo,
    RolesReply, SetRoleRequest, SetUserRequest, SignInRequest, TokenInfo, TokensReply, UserInfo, UsersReply,
};
pub(crate) use users::{UserExportPart, UserExportReply, UserExportRequest};
pub use verify::{
    DifferenceInfo, DifferingRangeInfo, ReplicaInfo, ReplicaState, ScrubInfo, ScrubResult, VerifyProgressInfo,
    VerifyReply,
};
pub use watch::{WatchEvent, WatchMessage};
pub use witness::{AddWitnessRequest, WitnessInfo};

#[cfg(test)]
mod tests;
