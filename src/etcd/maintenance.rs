//! etcd's Maintenance service: translates its messages to operations of the service.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tonic::Code;

use super::VERSION;
use super::call::Call;
use super::error::Error;
use super::methods::{Messages, Method, encode};
use crate::codec::sha256::Sha256;
use crate::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use crate::etcd_proto::etcdserverpb::{self as pb, AlarmType};
use crate::host;
use crate::node::{Role, SnapshotFile};
use crate::service::{Permit, Request, RequestKind, ServiceError, SnapshotExport, SnapshotOptions, TIMEOUT_MAX};
use crate::state::snapshot::etcd_padding;
use crate::types::{NodeId, Revision};

/// A snapshot is sent in blobs of this many bytes.
const BLOB_BYTES: u64 = 256 * 1024;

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
    Ok(pb::HashResponse { header: call.header(revision), hash: hash as u32 })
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
    let opening = snapshot.clone();
    let file = host::blocking(move || opening.reader()).await.map_err(io::Error::from).flatten();
    let download = Download {
        file: file.map_err(unreadable)?,
        remaining: snapshot.size + etcd_padding(snapshot.size) as u64,
        sha256: Sha256::new(),
        snapshot,
        _permit: permit,
    };
    let next = move |download: Option<Download>| {
        let call = Arc::clone(&call);
        async move {
            let Some(download) = download else { return Ok(None) };
            let header = call.header(download.snapshot.revision);
            let read = host::blocking(move || download.next_blob()).await.map_err(io::Error::from).flatten();
            let (blob, rest) = read.map_err(unreadable)?;
            call.service.backups.check_download(&call.caller)?;
            let remaining_bytes = rest.as_ref().map_or(0, |rest| rest.remaining);
            let response = pb::SnapshotResponse { header, remaining_bytes, blob, version: String::new() };
            Ok::<_, Error>(Some((encode(&response), rest)))
        }
    };
    Ok(stream::try_unfold(Some(download), next).boxed())
}

fn unreadable(error: io::Error) -> Error {
    ServiceError::Internal(format!("the snapshot file can't be read: {error}")).into()
}

/// A snapshot that is being sent in etcd's framing: the file, zeros up to a whole sector, and the SHA-256 of both.
struct Download {
    file: Box<dyn Read + Send>,
    /// The bytes before the SHA-256 that are still to be sent.
    remaining: u64,
    sha256: Sha256,
    snapshot: SnapshotFile,
    _permit: Permit,
}

impl Download {
    /// The next blob, and the download of the rest if there is one. Blocks on the disk.
    fn next_blob(mut self) -> io::Result<(Bytes, Option<Self>)> {
        if self.remaining == 0 {
            return Ok((Bytes::copy_from_slice(&self.sha256.finalize()), None));
        }
        let mut blob = vec![0; self.remaining.min(BLOB_BYTES) as usize];
        self.remaining -= blob.len() as u64;
        // Blobs are whole sectors, so all padding is in the last one.
        let file_bytes = blob.len() - if self.remaining == 0 { etcd_padding(self.snapshot.size) } else { 0 };
        self.file.read_exact(&mut blob[..file_bytes])?;
        self.sha256.update(&blob[..file_bytes]);
        // The new checksum must not vouch for a file that was corrupted on disk.
        if self.remaining == 0 && self.sha256.clone().finalize() != self.snapshot.sha256 {
            return Err(io::Error::other("it does not match its SHA-256"));
        }
        self.sha256.update(&blob[file_bytes..]);
        Ok((blob.into(), Some(self)))
    }
}
