//! Handlers for backup targets and alarms: `/v1/backups` and `GET /v1/alarms`. Any node serves them for the whole
//! cluster.

use serde_json::Value;

use super::members;
use crate::api::prelude::*;
use crate::node::{self, BackupChange, BackupChangeOptions};
use crate::service::Request;
use crate::types::{NodeId, WallTime};
use crate::wire::{
    AlarmInfo, AlarmsReply, ArchivePoint, ArchivedFull, ArchivingFailureInfo, BackupChangeReply, BackupDeclaration,
    BackupInfo, BackupOrigin, BackupRunReply, BackupWindowsReply, BackupsReply, FailedCheckInfo, FullSnapshotInfo,
    RestoreWindow, StoreInfo, VerificationInfo,
};

const PATH_PREFIX: &str = "/v1/backups/";

const RUN_SUFFIX: &str = "/run";

/// The largest body that a request to start a backup may have. The body is ignored.
const BODY_BYTES_MAX: usize = 1_024;

/// List backup targets
///
/// As known to this node and the members that it is in contact with. Shows how far each archive reaches, how much data
/// would be lost, and why a node fails to archive.
#[utoipa::path(get, path = "/v1/backups", tag = "operations", responses(
    NotReady,
    (status = 200, description = "all backup targets", body = BackupsReply),
))]
pub(in crate::api) async fn list_backups(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let backups = api.service().backups.list(&call.caller).await?.into_iter().map(BackupInfo::from).collect();
    json(StatusCode::OK, &BackupsReply { backups })
}

/// Get a backup target
#[utoipa::path(get, path = "/v1/backups/{name}", tag = "operations", params(BackupName), responses(
    BackupNotFound, NotReady,
    (status = 200, description = "the backup target", body = BackupInfo),
))]
pub(in crate::api) async fn get_backup(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    json(StatusCode::OK, &BackupInfo::from(api.service().backups.get(&call.caller, name(call)).await?))
}

/// Get the restorable windows of an archive
///
/// A member that has the target reads the manifests in the object store. The response also has the arguments that `quorate
/// restore` needs. It is served without a quorum too.
#[utoipa::path(get, path = "/v1/backups/{name}/windows", tag = "operations", params(BackupName, Timeout), responses(
    BackupNotFound, NotReady,
    (status = 200, description = "the windows and the full snapshots", body = BackupWindowsReply),
    (status = 409, description = "conflict: no member could read the archive in time"),
))]
pub(in crate::api) async fn get_windows(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let name = name(call).strip_suffix("/windows").unwrap_or_default();
    let windows = api.service().backups.archive_windows(call.request(api, name)?).await?;
    json(StatusCode::OK, &BackupWindowsReply::new(name, windows))
}

/// Add a backup target
///
/// Equivalent to a `[[backup]]` block in the configuration of every node, but stored in the cluster. The body refers to
/// credentials and never contains them. The node first tests the object store. This initializes an empty location as a
/// repository, even with `dry_run`. A cluster restored from a backup does not archive to the target automatically.
#[utoipa::path(post, path = "/v1/backups", tag = "operations", params(
    ("dry_run" = Option<bool>, Query, description = "only test the object store, and report the result"),
    ("force" = Option<bool>, Query,
        description = "proceed even if the object store is unusable"),
    Timeout,
), request_body(content = BackupDeclaration), responses(
    BodyErrors, UnknownUntilRepeated,
    (status = 200, description = "with dry_run: the result of the test", body = BackupChangeReply),
    (status = 201, description = "the target was added; all members archive to it or are ready to",
        body = BackupChangeReply),
    (status = 409, description = "conflict: the name or the object store is in use, the store is unusable, or the \
        target needs recipients or plaintext"),
))]
pub(in crate::api) async fn post_backup(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call, true)?;
    let example = "{\"name\": \"main\", \"url\": \"s3://bucket/prefix\"}";
    let block = body::read_object(api, call, body, members::BODY_BYTES_MAX, example).await?;
    change(api, call, BackupChange::Add(block), options, StatusCode::CREATED).await
}

/// Change a backup target
///
/// Only for targets added through the API. Given fields replace the current values, `null` restores the default, and
/// `{}` changes nothing. The result is tested like a new target. In a cluster restored from a backup, any change, even
/// `{}`, resumes archiving into a folder of this cluster.
#[utoipa::path(patch, path = "/v1/backups/{name}", tag = "operations", params(
    BackupName,
    ("dry_run" = Option<bool>, Query, description = "only test the object store, and report the result"),
    ("force" = Option<bool>, Query,
        description = "proceed even if the object store is unusable"),
    Timeout,
), request_body(content = BackupDeclaration), responses(
    BodyErrors, BackupNotFound, UnknownUntilRepeated,
    (status = 200, description = "the target was changed; with dry_run, the result of the test",
        body = BackupChangeReply),
    (status = 409, description = "conflict: as for POST; or the target is defined in the configuration, or was changed \
        concurrently"),
))]
pub(in crate::api) async fn patch_backup(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    let options = options(call, true)?;
    let name = name(call).to_owned();
    let patch = body::read_object(api, call, body, members::BODY_BYTES_MAX, "{\"full\": \"0 4 * * *\"}").await?;
    change(api, call, BackupChange::Update(name, patch), options, StatusCode::OK).await
}

/// Remove a backup target
///
/// Only for targets added through the API. Archiving stops; the archive is kept.
#[utoipa::path(delete, path = "/v1/backups/{name}", tag = "operations", params(
    BackupName,
    ("force" = Option<bool>, Query, description = "has no effect"),
    Timeout,
), responses(
    BackupNotFound, TooManyRequests, Unavailable,
    (status = 200, description = "the target was removed", body = BackupChangeReply),
    (status = 409, description = "conflict: the target is defined in the configuration"),
    (status = 504, description = "outcome_unknown; repeat the request to learn the outcome; 404 then means that the \
        removal succeeded"),
))]
pub(in crate::api) async fn delete_backup(api: &Api, call: &mut Call) -> Result<Response, Failure> {
    let options = options(call, false)?;
    let name = name(call).to_owned();
    change(api, call, BackupChange::Remove(name), options, StatusCode::OK).await
}

/// The name of the backup target in the request path.
fn name(call: &Call) -> &str {
    call.head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default()
}

fn options(call: &Call, allows_dry_run: bool) -> Result<BackupChangeOptions, Invalid> {
    let known: &[&'static str] = if allows_dry_run { &["dry_run", "force"] } else { &["force"] };
    let query = call.plain_query(known)?;
    Ok(BackupChangeOptions { dry_run: query.flag("dry_run")?, force: query.flag("force")? })
}

async fn change(
    api: &Api,
    call: &Call,
    mut change: BackupChange,
    options: BackupChangeOptions,
    success: StatusCode,
) -> Result<Response, Failure> {
    let warnings = match &mut change {
        BackupChange::Add(block) | BackupChange::Update(_, block) => crate::wire::spelling::normalize_backup(block),
        BackupChange::Remove(_) => Vec::new(),
    };
    let changed = api.service().backups.change_backups(call.request(api, (change, options))?).await?;
    let status = if options.dry_run { StatusCode::OK } else { success };
    let mut reply = BackupChangeReply::of(changed, options.dry_run);
    reply.warnings.extend(warnings);
    json(status, &reply)
}

/// Start a full backup
///
/// In addition to the schedule. The node that archives takes a snapshot and uploads it in the background. `GET` shows
/// when it is complete.
#[utoipa::path(post, path = "/v1/backups/{name}/run", tag = "operations", params(BackupName, Timeout), responses(
    BackupNotFound, NotReady,
    (status = 202, description = "the full backup was requested", body = BackupRunReply),
    (status = 408, description = "bad_request: the body arrived too slowly"),
    (status = 409, description = "conflict: no node can currently archive to this target"),
    (status = 413, description = "value_too_large"),
))]
pub(in crate::api) async fn run_backup(api: &Api, call: &mut Call, body: Body) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    let deadline = call.deadline(api)?;
    body::read(body, BODY_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let path = call.head.uri.path();
    let name = path.strip_prefix(PATH_PREFIX).and_then(|rest| rest.strip_suffix(RUN_SUFFIX)).unwrap_or_default();
    let node =
        api.service().backups.run_backup(Request { caller: call.caller.clone(), deadline, operation: name }).await?;
    json(StatusCode::ACCEPTED, &BackupRunReply { name: name.to_owned(), node: node.get() })
}

/// List alarms
///
/// The alarms of all members, each with a recommended action.
#[utoipa::path(get, path = "/v1/alarms", tag = "operations", responses(
    NotReady,
    (status = 200, description = "all active alarms", body = AlarmsReply),
))]
pub(in crate::api) async fn list_alarms(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let (alarms, silent) = api.service().monitoring.alarms(&call.caller).await?;
    let alarms = alarms.iter().map(|raised| AlarmInfo::of(raised.member, &raised.member_name, &raised.alarm)).collect();
    let monitoring = &api.service().monitoring;
    let fault_revision = monitoring.fault_revision();
    let membership_index = monitoring.membership_index();
    let next_revision = monitoring.revision_after_skip();
    json(StatusCode::OK, &AlarmsReply { alarms, silent, fault_revision, membership_index, next_revision })
}

impl BackupChangeReply {
    /// Converts the result of changing a backup target.
    pub(crate) fn of(changed: node::BackupChangeResult, dry_run: bool) -> Self {
        let store = changed.tried.map(|tried| StoreInfo {
            made: tried.made,
            can_delete: tried.can_delete,
            skew_ms: tried.skew_millis,
            clusters: tried.clusters.iter().map(|cluster| format!("{:016x}", cluster.get())).collect(),
        });
        let declared = changed.declared.as_deref().map(declared);
        Self { name: changed.name, dry_run, declared, store, warnings: changed.warnings }
    }
}

/// Parses the stored definition of a backup target.
fn declared(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_default()
}

impl AlarmInfo {
    /// An alarm of a node.
    pub(crate) fn of(id: NodeId, node: &str, alarm: &node::Alarm) -> Self {
        Self {
            name: alarm.name.clone(),
            subject: alarm.subject.clone(),
            node: node.to_owned(),
            node_id: id.get(),
            since_unix_ms: alarm.since.get(),
            detail: alarm.detail.clone(),
            action: alarm.action.clone(),
        }
    }
}

impl From<node::BackupTargetStatus> for BackupInfo {
    fn from(target: node::BackupTargetStatus) -> Self {
        let ids = |ids: &[NodeId]| ids.iter().map(|id| id.get()).collect();
        let trouble = |(node, trouble): (NodeId, node::ArchivingFailure)| ArchivingFailureInfo {
            node: node.get(),
            since_unix_ms: trouble.since.get(),
            error: trouble.error,
        };
        Self {
            name: target.name,
            url: target.url,
            encrypted: target.encrypted,
            durable: target.durable,
            active: target.active.map(NodeId::get),
            candidates: ids(&target.candidates),
            archived_index: target.archived.map(|archived| archived.position.index.get()),
            archived_revision: target.archived.map(|archived| archived.revision.get()),
            rpo_ms: target.behind.map(|behind| u64::try_from(behind.as_millis()).unwrap_or(u64::MAX)),
            full: target.full.map(|full| FullSnapshotInfo {
                revision: full.revision.get(),
                time_unix_ms: full.at.get(),
                bytes: full.bytes,
            }),
            full_under_way: target.full_under_way,
            objects: target.objects.map(|(count, _)| count),
            bytes: target.objects.map(|(_, bytes)| bytes),
            troubles: target.troubles.into_iter().map(trouble).collect(),
            origin: match target.origin {
                node::BackupOrigin::Config => BackupOrigin::Config,
                node::BackupOrigin::Api => BackupOrigin::Api,
            },
            declared: target.declared.as_deref().map(declared),
            idle: target.idle,
            proofs: target.proofs.map(VerificationInfo::from),
            errors: target.errors,
            held_entries: target.held_entries,
        }
    }
}

impl From<node::VerificationStatus> for VerificationInfo {
    fn from(proofs: node::VerificationStatus) -> Self {
        let ms = |at: Option<WallTime>| at.map(WallTime::get);
        Self {
            verified_unix_ms: ms(proofs.verified),
            read_unix_ms: ms(proofs.read),
            drilled_unix_ms: ms(proofs.drilled),
            failed: proofs.failed.map(|(at, finding)| FailedCheckInfo { time_unix_ms: at.get(), finding }),
            drills_here: proofs.drills_here,
            drill_error: proofs.drill_trouble.map(|trouble| trouble.error),
        }
    }
}

impl BackupWindowsReply {
    pub(crate) fn new(name: &str, archive: node::ArchiveWindows) -> Self {
        let node::ArchiveWindows { url, cluster, encrypted, store_options, windows, fulls, truncated } = archive;
        let point =
            |node::ArchivePoint { index, revision, time_unix_ms }| ArchivePoint { index, revision, time_unix_ms };
        let windows =
            windows.into_iter().map(|(from, to)| RestoreWindow { from: point(from), to: point(to) }).collect();
        let fulls = fulls.into_iter().map(|(at, bytes)| ArchivedFull { point: point(at), bytes }).collect();
        Self { name: name.to_owned(), url, cluster, encrypted, store_options, windows, fulls, truncated }
    }
}
