//! JSON types for an operator's overview: own permissions, the dry run of a leadership transfer, restorable
//! windows, the leader's view of syncs, and audit search.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::bytestring::PrefixField;
use super::kv::any_of;
use super::{
    LeaderInfo, LeaderReply, RangeRight, RangeRightFields, RightFields, RightInfo, SyncInfo, SyncsReply, ViewSource,
};

/// The responses of `POST /v1/cluster/leader`, for the OpenAPI document.
pub(crate) struct AnyTransferReply;

any_of!(AnyTransferReply: LeaderReply, TransferPreview);

/// The responses of `GET /v1/syncs`, for the OpenAPI document.
pub(crate) struct AnySyncsReply;

any_of!(AnySyncsReply: SyncsReply, LeaderSyncsReply);

/// The caller's effective permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PermissionsReply {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The caller; `null` if anonymous.
    pub user: Option<String>,
    /// The caller's roles, including those of JWT claim mappings.
    pub roles: Vec<String>,
    /// Whether the caller administers the cluster. `rights` then has `admin` on all keys.
    pub admin: bool,
    /// The permissions of all roles on prefixes.
    #[schema(value_type = Vec<RightFields>)]
    pub rights: Vec<RightInfo>,
    /// The permissions of all roles on single keys and ranges.
    #[schema(value_type = Vec<RangeRightFields>)]
    pub ranges: Vec<RangeRight>,
    /// The prefixes that mirrors make read-only, as far as they overlap these permissions.
    pub mirrored: Vec<MirroredPrefix>,
    /// The largest value that this node accepts, in bytes.
    pub value_bytes_max: u64,
}

/// A prefix that only a mirror writes to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MirroredPrefix {
    /// The prefix.
    #[serde(flatten, serialize_with = "PrefixField::write", deserialize_with = "PrefixField::read")]
    #[schema(value_type = PrefixField)]
    pub prefix: Bytes,
}

/// The result of a dry run of a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TransferPreview {
    /// Always `true`.
    pub dry_run: bool,
    /// The current leader.
    pub leader: LeaderInfo,
    /// The target of the transfer.
    pub to: LeaderInfo,
    /// The current term.
    pub term: u64,
    /// `false` if the target already is the leader.
    pub would_move: bool,
    /// How many log entries the target lacks.
    pub lag_entries: u64,
    /// Warnings about the result, one sentence each.
    pub warnings: Vec<String>,
}

/// What can be restored from an archive, and what `quorate restore` needs for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupWindowsReply {
    /// The name of the backup target.
    pub name: String,
    /// The URL of the object store, for `--from`.
    pub url: String,
    /// The cluster id, for `--cluster`.
    pub cluster: String,
    /// Whether the archive has encrypted objects, which need `--identity`.
    pub encrypted: bool,
    /// The options of the object store that are known to hold no secret, for `--store-option`.
    pub store_options: BTreeMap<String, String>,
    /// The parts of the history in which every point can be restored, oldest first. There is a gap between two windows.
    pub windows: Vec<RestoreWindow>,
    /// The full snapshots, oldest first.
    pub fulls: Vec<ArchivedFull>,
    /// Whether older entries were left out. At most 1,000 windows and 1,000 snapshots are listed.
    pub truncated: bool,
}

/// A part of the history in which every point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RestoreWindow {
    /// The earliest point.
    pub from: ArchivePoint,
    /// The last point.
    pub to: ArchivePoint,
}

/// A point in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ArchivePoint {
    /// The Raft log entry.
    pub index: u64,
    /// The revision after that entry; `null` if the manifests do not have it.
    pub revision: Option<u64>,
    /// The time in milliseconds since the Unix epoch; `null` if the manifests do not have it.
    pub time_unix_ms: Option<u64>,
}

/// A full snapshot in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ArchivedFull {
    /// The point that it restores.
    #[serde(flatten)]
    pub point: ArchivePoint,
    /// Its stored size in bytes.
    pub bytes: u64,
}

/// All syncs, with the lag that the leader reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LeaderSyncsReply {
    /// Sorted by name.
    pub syncs: Vec<SyncInfo>,
    /// `local` if no leader responded. The lag and the errors are then unknown.
    pub view: ViewSource,
}

/// One page of an audit search. It can be empty although there is a next page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AuditSearchPage {
    /// The records of all members, newest first, with the fields that they are stored with.
    #[schema(value_type = Vec<Object>)]
    pub records: Vec<Value>,
    /// The cursor of the next page; `null` on the last page.
    pub next_cursor: Option<String>,
    /// The names of the members that did not respond for this page or an earlier one. Their records are missing from then on.
    pub silent: Vec<String>,
}
