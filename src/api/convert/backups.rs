//! Converts the status of backup targets, archives and alarms to JSON types.

use serde_json::Value;

use crate::node;
use crate::types::{NodeId, WallTime};
use crate::wire::{
    AlarmInfo, ArchivePoint, ArchivedFull, ArchivingFailureInfo, BackupChangeReply, BackupInfo, BackupOrigin,
    BackupWindowsReply, FailedCheckInfo, FullSnapshotInfo, RestoreWindow, StoreInfo, VerificationInfo,
};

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
