//! Handlers for `/v1/syncs`: mirrors of another cluster, and feeds to a sink. Creating a sync is idempotent.

use crate::api::prelude::*;
use crate::node::{SourceStatus, StandbyWarning};
use crate::service::{DeclareSync, Request, SyncAction, SyncStatus};
use crate::state::Mirror;
use crate::types::Name;
use crate::wire::{
    AnySyncsReply, ComparedInfo, CopiedCounts, LeaderSyncsReply, StandbyReply, StandbyWarningInfo, SyncDeclaration,
    SyncInfo, SyncState, SyncsReply, ViewSource,
};

const SYNCS: &str = "/v1/syncs/";

/// An example body, for error messages.
const EXAMPLE: &str =
    "{\"source\": [\"http://10.0.0.1:7480\"], \"data\": [{\"from\": \"shop/\", \"into\": \"shop/\"}]}";

/// The most bytes of a declaration.
const DECLARATION_BYTES_MAX: usize = 16 * 1024;

fn info(status: SyncStatus) -> SyncInfo {
    let SyncStatus { name, mirror, seen, reached: revision, failed_switch, lost_leases } = status;
    let warning = lost_leases.then(|| SyncInfo::LEASES_NOT_RECORDED.to_owned());
    let declaration: SyncDeclaration = serde_json::from_slice(&mirror.declaration).unwrap_or_default();
    let SyncDeclaration { source, sink, data, .. } = declaration.redacted();
    let state = match &mirror {
        Mirror { is_paused: true, .. } => SyncState::Paused,
        Mirror { is_switching: true, .. } => SyncState::Switching,
        Mirror { progress, .. } if progress.comparing.is_none() => SyncState::Following,
        Mirror { compared: None, .. } => SyncState::Copying,
        Mirror { .. } => SyncState::Verifying,
    };
    let source_status = seen.as_ref().filter(|seen| seen.at.is_some() && mirror.progress.source.is_some());
    let source_revision = source_status.map(|seen| seen.revision.max(revision).get());
    let lag_status = source_status.filter(|seen| seen.knows_lag(mirror.is_feed()));
    let compared = mirror.compared.filter(|_| !mirror.is_feed());
    SyncInfo {
        name,
        source,
        sink,
        data,
        state,
        source_cluster_id: mirror.progress.source.map(|id| id.get()),
        revision: revision.get(),
        source_revision,
        source_seen_at_unix_ms: source_status.and_then(|seen| seen.at).map(|at| at.get()),
        behind_ms: lag_status.map(|seen| seen.behind_since.map_or(0, |since| since.elapsed().as_millis() as u64)),
        behind_bytes: lag_status.map(|seen| seen.bytes_behind(revision)),
        upstream: source_status.map(|seen| seen.upstream.clone()).unwrap_or_default(),
        trouble: warning.or(seen.and_then(|SourceStatus { trouble, .. }| trouble)).or(failed_switch),
        compared: compared.map(|compared| ComparedInfo {
            at_unix_ms: compared.at.get(),
            revision: compared.revision.get(),
            equal: compared.equal,
            repaired: compared.repaired,
        }),
    }
}

/// The name of the sync in the path, without the action that may follow it.
fn name(call: &Call) -> &str {
    let rest = call.head.uri.path().strip_prefix(SYNCS).unwrap_or_default();
    rest.split_once('/').map_or(rest, |(name, _)| name)
}

/// List syncs
///
/// Shows the progress of each sync. Only the leader knows the lag and the current error; with `view=leader`, any
/// node asks it for them.
#[utoipa::path(get, path = "/v1/syncs", tag = "operations", params(
    ("view" = Option<String>, Query, description = "local (default) or leader"),
), responses(
    (status = 200, description = "all syncs by name, from this node's state", body = AnySyncsReply),
))]
pub(in crate::api) async fn list_syncs(api: &Api, call: &Call) -> Result<Response, Failure> {
    let asks_leader = match call.query(&["view"])?.bytes("view") {
        None | Some(b"local") => false,
        Some(b"leader") => true,
        Some(_) => return Err(Invalid::request("the query parameter \"view\" must be local or leader").into()),
    };
    if asks_leader {
        let (syncs, is_from_leader) = api.service().syncs.syncs_at_leader(call.request(api, ())?).await?;
        let view = if is_from_leader { ViewSource::Leader } else { ViewSource::Local };
        return json(StatusCode::OK, &LeaderSyncsReply { syncs: syncs.into_iter().map(info).collect(), view });
    }
    let syncs = api.service().syncs.list(&call.caller)?.into_iter().map(info).collect();
    json(StatusCode::OK, &SyncsReply { syncs })
}

/// Get a sync
#[utoipa::path(get, path = "/v1/syncs/{name}", tag = "operations", params(SyncName), responses(
    NotFound,
    (status = 200, description = "the current state on this node", body = SyncInfo),
))]
pub(in crate::api) fn get_sync(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    json(StatusCode::OK, &info(api.service().syncs.get(&call.caller, name(call))?))
}

/// Check a mirror as a standby
///
/// Reports why an application of the source could not use this cluster after a switchover or a failover: its users are
/// not copied, are stale or clash, or its CA does not verify this cluster. The node contacts the source for that.
#[utoipa::path(get, path = "/v1/syncs/{name}/standby", tag = "operations", params(
    ("name" = String, Path, description = "the name of the mirror"),
    Timeout,
), responses(
    NotFound,
    (status = 200, description = "the result of the checks", body = StandbyReply),
))]
pub(in crate::api) async fn check_standby(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let status = api.service().syncs.check_standby(call.request(api, name(call))?).await?;
    let copied = status.copied.map(|counts| {
        let [roles, users, tokens] = counts.map(|count| count as u64);
        CopiedCounts { users, roles, tokens }
    });
    let warning = |StandbyWarning { code, text }| StandbyWarningInfo { code: code.to_owned(), text };
    json(StatusCode::OK, &StandbyReply { copied, warnings: status.warnings.into_iter().map(warning).collect() })
}

/// Create a mirror or a feed
///
/// With a `source`, the sync copies all keys under the prefixes from another cluster, then replicates every change once
/// and in order. Until the sync ends, other writes to these prefixes are rejected with 409 conflict. Existing keys
/// under them require `overwrite`, and are replaced.
///
/// With a `sink`, the sync sends every key and then every change to a webhook, NATS or Kafka, as CloudEvents, at least
/// once and in order per key.
///
/// `overwrite` also replaces a sync of the same name, if it writes the same keys.
#[utoipa::path(put, path = "/v1/syncs/{name}", tag = "operations", params(
    ("name" = String, Path, description = "the name: 1 to 64 of the characters a-z, A-Z, 0-9, '.', '_' and '-'"),
    ("overwrite" = Option<bool>, Query,
        description = "proceed even if keys exist; keys that the source lacks are deleted"),
    ("copy_users" = Option<bool>, Query, description = "also copy the source's users, roles and tokens; requires an \
        administrator's token for the source"),
    ("dry_run" = Option<bool>, Query,
        description = "only check that this node has the files, and can read and watch the source"),
    ("paused" = Option<bool>, Query,
        description = "create the sync paused: it only blocks other writers until it is resumed"),
    Timeout,
), request_body(content = SyncDeclaration), responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "the dry run passed; nothing was changed", body = SyncDeclaration),
    (status = 201, description = "the sync was created", body = SyncInfo),
    (status = 409, description = "conflict: the name or a prefix is in use, or keys exist"),
))]
pub(in crate::api) async fn put_sync(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let query = call.plain_query(&["overwrite", "paused", "dry_run", "copy_users"])?;
    let overwrites = query.flag("overwrite")?;
    let is_paused = query.flag("paused")?;
    let deadline = call.deadline(api)?;
    let name: Name = name(call).parse().map_err(|error| Invalid::request(format!("the name of a sync: {error}")))?;
    let buffered = body::read_audited(api, call, body, DECLARATION_BYTES_MAX).await?;
    let declaration: SyncDeclaration = body::object(&buffered.bytes, EXAMPLE)?;
    let add = declaration.add(&name, is_paused, overwrites)?;
    let replace = overwrites.then(|| declaration.replace(&name)).transpose()?;
    let copies_users = query.flag("copy_users")?;
    let operation = DeclareSync { name: name.to_string(), add, replace, copies_users };
    let request = Request { caller: call.caller.clone(), deadline, operation };
    if query.flag("dry_run")? {
        api.service().syncs.check_sync(request).await?;
        return json(StatusCode::OK, &declaration.redacted());
    }
    json(StatusCode::CREATED, &info(api.service().syncs.declare_sync(request).await?))
}

/// Delete a sync
///
/// Like `promote`: the keys are kept and become writable. A sink receives no more events.
#[utoipa::path(delete, path = "/v1/syncs/{name}", tag = "operations", params(
    SyncName,
    ("if_paused" = Option<bool>, Query,
        description = "only if the sync is paused; this is how a switchover is rolled back"),
    Timeout,
), responses(
    NotFound, Unavailable, OutcomeUnknown,
    (status = 200, description = "the last status of the sync", body = SyncInfo),
    (status = 409, description = "conflict: it is not paused"),
))]
pub(in crate::api) async fn delete_sync(api: &Api, call: &Call) -> Result<Response, Failure> {
    let if_paused = call.plain_query(&["if_paused"])?.flag("if_paused")?;
    control(api, call, if if_paused { SyncAction::RemoveIfPaused } else { SyncAction::Promote }).await
}

async fn control(api: &Api, call: &Call, action: SyncAction) -> Result<Response, Failure> {
    let status = api.service().syncs.control_sync(call.request(api, (name(call), action))?).await?;
    json(if action == SyncAction::Switch { StatusCode::ACCEPTED } else { StatusCode::OK }, &info(status))
}

/// Pause, resume, verify, switch or promote a sync
///
/// `pause` stops replication; the prefixes stay read-only. `verify` compares every key with the source and repairs
/// differences, or sends everything to a sink again. `switch` checks both directions, then starts a switchover that
/// loses no write: the source becomes read-only, the last changes are replicated, the source starts to mirror this
/// cluster, and clients write here. If it cannot finish it is rolled back: the sync is `following` again, and the
/// leader's `trouble` has the reason. `promote` ends the sync without the changes that have not arrived: use it when
/// the source is lost. `copy-users` makes a mirror keep a read-only copy of the source's users, roles and tokens, and
/// `stop-copying-users` ends that.
#[utoipa::path(post, path = "/v1/syncs/{name}/{order}", tag = "operations", params(
    SyncName,
    ("order" = String, Path, description = "pause, resume, verify, switch, promote, copy-users or stop-copying-users"),
    ("force" = Option<bool>, Query,
        description = "accepted for `switch`, and has no effect"),
    Timeout,
), responses(
    NotFound, Unavailable, OutcomeUnknown,
    (status = 200, description = "the status of the sync; after promote, its last status", body = SyncInfo),
    (status = 202, description = "the switchover is in progress; it is complete once the sync no longer exists here",
        body = SyncInfo),
    (status = 409, description = "conflict: the checks before a switchover failed"),
))]
pub(in crate::api) async fn order_sync(api: &Api, call: &Call) -> Result<Response, Failure> {
    let order = call.head.uri.path().rsplit('/').next().unwrap_or_default();
    call.plain_query(if order == "switch" { &["force"] } else { &[] })?.flag("force")?;
    let action = match order {
        "pause" => SyncAction::Pause,
        "resume" => SyncAction::Resume,
        "verify" => SyncAction::Verify,
        "switch" => SyncAction::Switch,
        "promote" => SyncAction::Promote,
        "copy-users" => SyncAction::CopyUsers(true),
        "stop-copying-users" => SyncAction::CopyUsers(false),
        other => {
            let actions = "pause, resume, verify, switch, promote, copy-users or stop-copying-users";
            let detail = format!("'{other}' is not a sync action; use {actions}");
            return Err(Invalid::request(detail).into());
        }
    };
    control(api, call, action).await
}
