//! etcd's Maintenance service: translates its messages to operations of the service.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tonic::Code;

use super::VERSION;
use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, encode};
use super::snapshot::{Measurement, NativeSnapshot, STORAGE_VERSION, SnapshotStream};
use crate::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use crate::etcd_proto::etcdserverpb::{self as pb, AlarmType};
use crate::host;
use crate::node::{Role, SnapshotFile};
use crate::service::{Permit, Request, RequestKind, ServiceError, SnapshotExport, SnapshotOptions, TIMEOUT_MAX};
use crate::types::{NodeId, Revision};

pub(super) fn methods() -> Vec<Method> {
    use RequestKind::{AdminChange, AdminRead, Monitoring, Snapshot};
    vec![
        Method::unary("/etcdserverpb.Maintenance/Status", &["/v3/maintenance/status"], Monitoring, status),
        Method::unary("/etcdserverpb.Maintenance/Alarm", &["/v3/maintenance/alarm"], Monitoring, alarm),
        Method::unary("/etcdserverpb.Maintenance/Defragment", &["/v3/maintenance/defragment"], AdminRead, defragment),
        Method::unary("/etcdserverpb.Maintenance/Hash", &["/v3/maintenance/hash"], AdminRead, hash),
        Method::unary("/etcdserverpb.Maintenance/HashKV", &["/v3/maintenance/hashkv"], AdminRead, hash_kv),
        Method::stream("/etcdserverpb.Maintenance/Snapshot", &["/v3/maintenance/snapshot"], Snapshot, snapshot),
        Method::unary(
            "/etcdserverpb.Maintenance/MoveLeader",
            &["/v3/maintenance/transfer-leadership"],
            AdminChange,
            move_leader,
        ),
        Method::unary("/etcdserverpb.Maintenance/Downgrade", &["/v3/maintenance/downgrade"], AdminRead, downgrade),
    ]
}

async fn status(call: Arc<Call>, _: pb::StatusRequest) -> Result<pb::StatusResponse, Error> {
    call.service.monitoring.check_joined()?;
    let header = call.current_header().await;
    let status = call.service.monitoring.status(&call.caller)?;
    let mut errors = Vec::new();
    if status.leader.is_none() {
        errors.push(Error::NO_LEADER.message.into_owned());
    }
    if call.service.quotas.has_no_space() {
        errors.push(format!("memberID:{} alarm:NOSPACE ", status.id));
    }
    // The size must not be 0, because etcdctl divides by it.
    let db_size = (status.sizes.state_bytes + status.sizes.overlay_bytes).max(1).cast_signed();
    // Without a quota, the disk is the limit.
    let capacity = || Some(call.service.monitoring.disk_free_bytes()?.saturating_add(db_size.cast_unsigned()));
    let quota = call.service.quotas.store_limit().or_else(capacity);
    Ok(pb::StatusResponse {
        header,
        version: VERSION.to_owned(),
        db_size,
        db_size_in_use: db_size,
        leader: status.leader.map_or(0, |(id, _)| id.get()),
        raft_index: status.committed_index.map_or(0, |index| index.get()),
        raft_applied_index: status.applied_index.map_or(0, |index| index.get()),
        raft_term: status.term.get(),
        errors,
        is_learner: status.role == Role::Learner,
        storage_version: VERSION.to_owned(),
        db_size_quota: quota.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(i64::MAX),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

async fn alarm(call: Arc<Call>, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
    let is_no_space = request.alarm == AlarmType::None as i32 || request.alarm == AlarmType::Nospace as i32;
    let members = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) if is_no_space => call.service.quotas.members_without_space(&call.caller).await?,
        Ok(AlarmAction::Get) => BTreeSet::new(),
        Ok(AlarmAction::Deactivate) if is_no_space => {
            let member = (request.member_id != 0).then_some(NodeId::new(request.member_id));
            call.service.quotas.disarm(call.request(member)).await?
        }
        action => {
            call.service.maintenance.authorize_maintenance(call.request(())).await?;
            if action != Ok(AlarmAction::Deactivate) {
                return Err(Error::fixed(Code::Unimplemented, "quorate: alarms can't be raised on request"));
            }
            BTreeSet::new()
        }
    };
    let alarms =
        members.into_iter().map(|id| pb::AlarmMember { member_id: id.get(), alarm: AlarmType::Nospace as i32 });
    Ok(pb::AlarmResponse { header: call.current_header().await, alarms: alarms.collect() })
}

/// Disk space is freed in the background, so there is nothing to do.
async fn defragment(call: Arc<Call>, _: pb::DefragmentRequest) -> Result<pb::DefragmentResponse, Error> {
    call.service.maintenance.authorize_maintenance(call.request(())).await?;
    Ok(pb::DefragmentResponse { header: None })
}

async fn hash(call: Arc<Call>, _: pb::HashRequest) -> Result<pb::HashResponse, Error> {
    call.ensure_ready(None).await?;
    let (hash, revision) = call.service.maintenance.state_hash(call.request(())).await?;
    // An empty store has the hash 0, which the JSON gateway would omit.
    Ok(pb::HashResponse { header: call.header(revision), hash: (hash as u32).max(1) })
}

async fn hash_kv(call: Arc<Call>, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Error> {
    call.ensure_ready(None).await?;
    let at = (request.revision > 0).then(|| Revision::new(request.revision.cast_unsigned()));
    let found = call.service.maintenance.keys_hash(call.request(at)).await?;
    Ok(pb::HashKvResponse {
        header: call.header(call.service.revision()),
        hash: found.hash as u32,
        compact_revision: if found.compacted == Revision::ZERO { -1 } else { found.compacted.get().cast_signed() },
        hash_revision: found.revision.get().cast_signed(),
    })
}

async fn move_leader(call: Arc<Call>, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, Error> {
    if call.service.monitoring.leader().is_none() || call.service.monitoring.other_leader().is_some() {
        return Err(Error::NOT_LEADER);
    }
    call.service.members.transfer_leadership(call.request(NodeId::new(request.target_id))).await?;
    Ok(pb::MoveLeaderResponse { header: None })
}

async fn downgrade(call: Arc<Call>, _: pb::DowngradeRequest) -> Result<pb::DowngradeResponse, Error> {
    call.service.maintenance.authorize_maintenance(call.request(())).await?;
    let why = "quorate: etcd's downgrade procedure does not apply; 'quorate level show' shows which versions can run";
    Err(Error::fixed(Code::Unimplemented, why))
}

async fn snapshot(call: Arc<Call>, _: Messages<pb::SnapshotRequest>) -> Result<Messages<Bytes>, Error> {
    let request =
        Request { deadline: call.service.deadline(Some(TIMEOUT_MAX)), ..call.request(SnapshotOptions::default()) };
    let SnapshotExport { snapshot, permit, .. } = call.service.backups.snapshot(request).await?;
    let has_database = call.service.etcd_config().snapshots;
    let file = open_snapshot(snapshot.clone(), has_database).await?;
    let next = move |mut download: Download| {
        let call = Arc::clone(&call);
        async move {
            let header = call.header(download.snapshot.revision);
            let (blob, download) = read(move || Ok((download.file.next_part()?, download))).await?;
            let Some(blob) = blob else { return Ok(None) };
            call.service.backups.check_download(&call.caller)?;
            let remaining_bytes = download.file.remaining;
            let version = if has_database { STORAGE_VERSION.to_owned() } else { String::new() };
            let response = pb::SnapshotResponse { header, remaining_bytes, blob, version };
            Ok::<_, Error>(Some((encode(&response), download)))
        }
    };
    Ok(stream::try_unfold(Download { file, snapshot, _permit: permit }, next).boxed())
}

async fn open_snapshot(snapshot: SnapshotFile, has_database: bool) -> Result<SnapshotStream, Error> {
    let path = snapshot.path.clone();
    let bytes = snapshot.size;
    let sha256 = snapshot.sha256;
    let native = NativeSnapshot { file: read(move || snapshot.reader()).await?, bytes, sha256 };
    if !has_database {
        return Ok(SnapshotStream::without_database(native));
    }
    // One part at a time, so that the work ends if the client disconnects.
    let mut has_more = true;
    let mut measurement = read(move || Measurement::begin(&path, native)).await?;
    while has_more {
        (has_more, measurement) = read(move || Ok((measurement.advance()?, measurement))).await?;
    }
    read(move || measurement.finish()).await
}

/// Reads from a snapshot on a blocking thread.
async fn read<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, Error> {
    let result = host::blocking(work).await.map_err(io::Error::from).flatten();
    result.map_err(|error| ServiceError::Internal(format!("the snapshot file can't be read: {error}")).into())
}

/// A snapshot that is being sent.
struct Download {
    file: SnapshotStream,
    snapshot: SnapshotFile,
    _permit: Permit,
}
