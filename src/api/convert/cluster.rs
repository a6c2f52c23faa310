//! Converts the status of a node, of the cluster and of its witness to JSON types, and the request for a witness.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use crate::node::{self, Change, ClusterStatus, WitnessStatus};
use crate::state;
use crate::types::{DesiredRole, NodeId, build};
use crate::wire::{
    AddWitnessRequest, AlarmInfo, ClusterOverview, ClusterReply, FormatInfo, MemberInfo, MemberRole, NodeRole,
    PeerInfo, PendingChange, QuorumInfo, QuotaInfo, SizesInfo, StatusReply, Timers, TransferPreview, ViewSource,
    WitnessInfo,
};

impl From<node::Role> for NodeRole {
    fn from(role: node::Role) -> Self {
        match role {
            node::Role::Leader => Self::Leader,
            node::Role::Follower => Self::Follower,
            node::Role::Candidate => Self::Candidate,
            node::Role::Learner => Self::Learner,
            node::Role::Starting => Self::Starting,
            node::Role::Shutdown => Self::Shutdown,
            node::Role::Removed => Self::Removed,
        }
    }
}

impl From<node::NodeStatus> for StatusReply {
    fn from(status: node::NodeStatus) -> Self {
        let (heartbeat_ms, election_min_ms, election_max_ms) = status.timers_ms;
        let alarm = |alarm: &node::Alarm| AlarmInfo::of(status.id, &status.member.name, alarm);
        let alarms = status.alarms.iter().map(alarm).collect();
        Self {
            name: status.member.name,
            id: status.id.get(),
            cluster_id: status.cluster_id.get(),
            version: build::reported_version(),
            role: status.role.into(),
            leader: status.leader.map(Into::into),
            term: status.term.get(),
            last_log_index: status.last_log_index.map(|index| index.get()),
            commit_index: status.committed_index.map(|index| index.get()),
            applied_index: status.applied_index.map(|index| index.get()),
            snapshot_index: status.snapshot_index.map(|index| index.get()),
            purged_index: status.purged_index.map(|index| index.get()),
            revision: status.revision.get(),
            compacted_revision: status.compacted_revision.get(),
            format: Some(FormatInfo {
                level: status.levels.level.get(),
                newest: status.levels.newest.get(),
                held_back_by: status.levels.reasons(),
            }),
            state_hash: status.state_hash,
            sizes: SizesInfo {
                log_bytes: status.sizes.log_bytes,
                state_bytes: status.sizes.state_bytes,
                overlay_bytes: status.sizes.overlay_bytes,
                snapshot_bytes: status.sizes.snapshot_bytes,
            },
            ready: status.readiness.is_ok(),
            not_ready_reason: status.readiness.err(),
            peer_addr: status.member.peer_addr,
            client_url: status.member.client_url,
            zone: status.member.zone,
            timers: Timers { heartbeat_ms, election_min_ms, election_max_ms, rtt_ms: Some(status.timers_rtt_ms) },
            peers: status.neighbours.iter().map(PeerInfo::from).collect(),
            fsync_ms: status.sync_time.map(ms),
            time_unix_ms: Some(status.wall.get()),
            alarms,
            quotas: status.quotas.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<node::MemberStatus> for MemberInfo {
    fn from(member: node::MemberStatus) -> Self {
        Self {
            id: member.id.get(),
            name: member.member.name,
            role: if member.voter { MemberRole::Voter } else { MemberRole::Learner },
            zone: member.member.zone,
            peer_addr: member.member.peer_addr,
            client_url: member.member.client_url,
            reachable: member.reachable,
            matched_index: member.matched_index.map(|index| index.get()),
            lag_entries: member.lag_entries,
            rtt_ms: member.rtt_ms,
            priority: member.member.priority,
            pending: match member.member.wish {
                DesiredRole::Stay => None,
                DesiredRole::Vote { .. } => Some(PendingChange::Promotion),
                DesiredRole::Leave => Some(PendingChange::Removal),
            },
            version: member.version,
        }
    }
}

impl From<&node::PeerLatency> for PeerInfo {
    fn from(neighbour: &node::PeerLatency) -> Self {
        Self { id: neighbour.id.get(), rtt_ms: neighbour.rtt.map(ms) }
    }
}

/// Milliseconds with their fraction, to the microsecond.
fn ms(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e3
}

impl TransferPreview {
    pub(crate) fn new(preview: node::TransferPreview) -> Self {
        let node::TransferPreview { leader, target, term, lag_entries, warnings } = preview;
        let would_move = leader.0 != target.0;
        let leader = leader.into();
        let to = target.into();
        Self { dry_run: true, leader, to, term: term.get(), would_move, lag_entries, warnings }
    }
}

impl From<state::Quota> for QuotaInfo {
    fn from(quota: state::Quota) -> Self {
        let state::Quota { prefix, limit_bytes, used_bytes } = quota;
        Self { prefix, limit_bytes: Some(limit_bytes), used_bytes, counting: used_bytes.is_none() }
    }
}

impl AddWitnessRequest {
    pub(crate) fn into_change(self) -> Change {
        let Self { url, options, credentials_file, replaces } = self;
        // A repeated request is recognized by its declaration.
        let url =
            url.strip_suffix('/').filter(|rest| !rest.ends_with('/') && !rest.is_empty()).unwrap_or(&url).to_owned();
        let declaration =
            json!({"name": "witness", "url": url, "options": options, "credentials_file": credentials_file});
        Change::add_witness(url, declaration.to_string(), replaces.map(NodeId::new))
    }
}

impl ClusterOverview {
    pub(crate) fn new(status: ClusterStatus, witness: Option<WitnessStatus>) -> Self {
        let members: Vec<MemberInfo> = status.members.into_iter().map(Into::into).collect();
        let mut cluster = ClusterReply {
            cluster_id: status.cluster_id.get(),
            term: status.term.get(),
            leader: status.leader.map(|id| id.get()),
            view: match status.source {
                node::ViewSource::Leader => ViewSource::Leader,
                node::ViewSource::Local => ViewSource::Local,
            },
            quorum: QuorumInfo::of(&members),
            members,
        };
        let Some(witness) = witness else { return Self { zones: cluster.zones(), cluster, witness: None } };
        let reachable_outside = |zone: Option<&str>| -> BTreeSet<NodeId> {
            let voters = cluster.members.iter().filter(|member| member.role == MemberRole::Voter && member.reachable);
            voters.filter(|voter| Some(voter.zone.as_str()) != zone).map(|voter| NodeId::new(voter.id)).collect()
        };
        let votes = |voters: BTreeSet<NodeId>| voters.len() as u64 + u64::from(witness.supports(&voters));
        let voters = cluster.quorum.voters + 1;
        let reachable = votes(reachable_outside(None));
        let replicas = witness.replicas();
        let needed = voters / 2 + 1;
        let spare = if replicas.is_empty() { reachable.saturating_sub(needed) } else { 0 };
        cluster.quorum = QuorumInfo { voters, needed, reachable, spare };
        let mut zones = cluster.zones();
        for zone in &mut zones {
            zone.may_fail_now = votes(reachable_outside(Some(&zone.zone))) >= needed;
        }
        let has_error = |id: &NodeId| witness.reports.get(id).is_some_and(|report| report.error.is_some());
        let witness = WitnessInfo {
            id: witness.id.get(),
            url: Some(witness.url.clone()).filter(|url| !url.is_empty()),
            engaged: !replicas.is_empty(),
            stale: reachable < needed && !witness.is_readable(),
            replicas: replicas.into_iter().map(NodeId::get).collect(),
            unreachable_from: reachable_outside(None).into_iter().filter(has_error).map(NodeId::get).collect(),
        };
        Self { cluster, zones, witness: Some(witness) }
    }
}
