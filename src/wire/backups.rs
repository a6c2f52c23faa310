//! JSON types of `/v1/backups` and `GET /v1/alarms`. Unknown values are `null`, and URLs contain no secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// All backup targets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupsReply {
    /// Sorted by name.
    pub backups: Vec<BackupInfo>,
}

/// A backup target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupInfo {
    /// Its name.
    pub name: String,
    /// The URL of the object store.
    pub url: String,
    /// Whether the archive is encrypted.
    pub encrypted: bool,
    /// Whether it counts for writes with `durability=offsite`.
    pub durable: bool,
    /// The id of the node that archives; `null` if none can.
    pub active: Option<u64>,
    /// The ids of the nodes that could archive and were heard from recently.
    pub candidates: Vec<u64>,
    /// Last entry of the log that is archived.
    pub archived_index: Option<u64>,
    /// The newest revision known to be archived.
    pub archived_revision: Option<u64>,
    /// The recovery point objective: writes of the last this many milliseconds may not be archived yet.
    pub rpo_ms: Option<u64>,
    /// The newest full snapshot that is archived; `null` if there is none, or until a node has read the archive.
    pub full: Option<FullSnapshotInfo>,
    /// Whether a full snapshot is being uploaded.
    pub full_under_way: bool,
    /// Objects in the archive, without those that are dropped but not yet deleted; `null` until a node has found any.
    pub objects: Option<u64>,
    /// Their stored size in bytes; `null` if `objects` is.
    pub bytes: Option<u64>,
    /// Why nodes fail to archive, if some do.
    pub troubles: Vec<ArchivingFailureInfo>,
    /// Where the target is defined.
    pub origin: BackupOrigin,
    /// The definition given to `POST /v1/backups`; `null` for a target from the configuration.
    #[schema(value_type = Option<BackupDeclaration>)]
    pub declared: Option<Value>,
    /// Why no node archives to the target, for example because it was inherited from a restored cluster.
    pub idle: Option<String>,
    /// The verification report of the archive; `null` until it has been read.
    pub proofs: Option<VerificationInfo>,
    /// Failed archiving attempts on all nodes that reported, since each started.
    pub errors: u64,
    /// Entries of the log that are kept until they are archived; `null` where the log is not archived.
    pub held_entries: Option<u64>,
}

/// Where a backup target is defined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupOrigin {
    /// In the configuration of the nodes, where it must be changed.
    Config,
    /// Through the API.
    Api,
}

/// The verification report of an archive. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ProofsInfo)]
pub struct VerificationInfo {
    /// The end of the last verification, at any level, that found no corruption.
    pub verified_unix_ms: Option<u64>,
    /// The end of the last one that read everything.
    pub read_unix_ms: Option<u64>,
    /// The end of the last successful restore drill, which restores, starts and reads a node.
    pub drilled_unix_ms: Option<u64>,
    /// The last failed check.
    pub failed: Option<FailedCheckInfo>,
    /// Whether the node that archives runs restore drills; if not, run them where the private key is.
    pub drills_here: bool,
    /// Why the last drill could not run on that node, if so.
    pub drill_error: Option<String>,
}

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = FailedInfo)]
pub struct FailedCheckInfo {
    /// When it ended, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// Its first finding.
    pub finding: String,
}

/// A backup target, equivalent to a `[[backup]]` block of the configuration. It refers to credentials and never
/// contains them. docs/reference/backup-targets.md describes each field and its default.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupDeclaration {
    /// Its name.
    pub name: String,
    /// The URL of the object store: `s3://`, `az://`, `gs://` or `file://`.
    pub url: String,
    /// Which way data goes: `out`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direction: Option<String>,
    /// What is archived: `log` and `full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Vec<String>>,
    /// The schedule of full snapshots: five cron fields, in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<String>,
    /// The longest delay before writes are uploaded, such as `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_interval: Option<String>,
    /// The amount of writes that triggers an earlier upload, such as `4MiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_bytes: Option<String>,
    /// The period whose log objects are merged into one, such as `5m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merge_interval: Option<String>,
    /// Public keys that the archive is encrypted to; none means plaintext.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recipients: Option<Vec<String>>,
    /// Asks for a plaintext archive. Without recipients, an encrypted node or an encrypted archive needs that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plaintext: Option<bool>,
    /// Non-secret settings of the object store, under the cloud provider's names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<BTreeMap<String, String>>,
    /// A file on each node with further settings, as `NAME=VALUE` lines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<String>,
    /// Further settings, each given as the name of an environment variable on each node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_env: Option<BTreeMap<String, String>>,
    /// The bandwidth limit for everything but the newest entries, such as `50MiB/s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<String>,
    /// Whether it counts for `durability=offsite`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durable: Option<bool>,
    /// The verification schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify: Option<String>,
    /// The verification level, 1 to 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify_level: Option<u8>,
    /// A file of private keys on each node, for verification and drills.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity_file: Option<String>,
    /// The schedule of restore drills, or `never`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<String>,
    /// The retention policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub keep: Option<Value>,
    /// The pruning schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prune: Option<String>,
}

/// The result of adding, changing or removing a backup target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupChangeReply {
    /// The name of the target.
    pub name: String,
    /// Whether the object store was only tested, and nothing changed.
    pub dry_run: bool,
    /// The definition after the change; `null` after a removal.
    #[schema(value_type = Option<BackupDeclaration>)]
    pub declared: Option<Value>,
    /// The result of testing the object store; `null` if it was not tested or is unusable.
    pub store: Option<StoreInfo>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// The result of testing an object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreInfo {
    /// Whether an empty location was just initialized as a repository.
    pub made: bool,
    /// Whether the credentials allow deletes, which only pruning needs; `null` if not tested.
    pub can_delete: Option<bool>,
    /// The store's clock minus the node's clock, in milliseconds; `null` if unknown.
    pub skew_ms: Option<i64>,
    /// The clusters that have an archive there, as folders are named.
    pub clusters: Vec<String>,
}

/// A full snapshot in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = FullInfo)]
pub struct FullSnapshotInfo {
    /// Its revision.
    pub revision: u64,
    /// When it was made, in milliseconds since the Unix epoch.
    pub time_unix_ms: u64,
    /// Its length as it is stored, in bytes.
    pub bytes: u64,
}

/// Why a node fails to archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = TroubleInfo)]
pub struct ArchivingFailureInfo {
    /// The id of the node.
    pub node: u64,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// The last error.
    pub error: String,
}

/// A full backup was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupRunReply {
    /// The name of the target.
    pub name: String,
    /// The id of the node that will do it.
    pub node: u64,
}

/// The active alarms, and the last fault of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlarmsReply {
    /// The alarms of all members that answered.
    pub alarms: Vec<AlarmInfo>,
    /// The names of members that did not respond, and whose alarms are unknown.
    pub silent: Vec<String>,
    /// Present if a replica has ever been wrong. Data that was read before this revision may have come from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault_revision: Option<u64>,
    /// The log index of the last membership change, if there was one since the bootstrap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership_index: Option<u64>,
    /// The revision of the next write, if it skips revisions after a promotion or a migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_revision: Option<u64>,
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlarmInfo {
    /// The stable name of the alarm.
    pub name: String,
    /// The subject of the alarm, such as the name of a member or of a backup target.
    pub subject: String,
    /// The name of the node that raised it.
    pub node: String,
    /// The id of that node.
    pub node_id: u64,
    /// Since when, by that node's clock, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// A description of the problem.
    pub detail: String,
    /// What to do.
    pub action: String,
}
