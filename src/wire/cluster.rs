//! JSON types for the status, settings and events of a node and its cluster, leadership, the format level and
//! compaction. Unknown values are `null`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::backups::AlarmInfo;
use super::quotas::QuotaInfo;
use crate::types::{Member, NodeId};

/// The current Raft role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// Orders the writes.
    Leader,
    /// Follows a leader and votes.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Not yet a member, or its log is being replayed.
    Starting,
    /// Stopped.
    Shutdown,
    /// Removed from the cluster.
    Removed,
}

impl NodeRole {
    /// The name on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Starting => "starting",
            Self::Shutdown => "shutdown",
            Self::Removed => "removed",
        }
    }
}

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// Counts for the quorum.
    Voter,
    /// Has all data, but no vote.
    Learner,
}

/// A node by id, name and address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderInfo {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The URL of its client listener; empty while it is not known.
    pub client_url: String,
}

impl From<(NodeId, Member)> for LeaderInfo {
    fn from((id, member): (NodeId, Member)) -> Self {
        Self { id: id.get(), name: member.name, client_url: member.client_url }
    }
}

/// The disk and memory usage of a node, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SizesInfo {
    /// The Raft log on disk.
    pub log_bytes: u64,
    /// The store on disk; values that it shares with the log count for both.
    pub state_bytes: u64,
    /// Applied records that wait in memory to be moved to the store.
    pub overlay_bytes: u64,
    /// The snapshot files.
    pub snapshot_bytes: u64,
}

/// The Raft timers in use, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Timers {
    /// Between two heartbeats of a leader.
    pub heartbeat_ms: u64,
    /// The minimum election timeout.
    pub election_min_ms: u64,
    /// The maximum election timeout.
    pub election_max_ms: u64,
    /// The round-trip time that the timers are derived from.
    #[serde(default)]
    pub rtt_ms: Option<u64>,
}

/// Another member, and the latency to it as measured by the responding node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PeerInfo {
    /// Its id.
    pub id: u64,
    /// Round-trip time to it, in milliseconds, smoothed; `null` if it has not answered for a while.
    pub rtt_ms: Option<f64>,
}

/// The format level of the cluster, which determines what members write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FormatInfo {
    /// The level that the cluster is at.
    pub level: u8,
    /// The newest level that the node supports.
    pub newest: u8,
    /// The members that prevent raising the level, each with the reason.
    pub held_back_by: Vec<String>,
}

/// A request to raise the format level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LevelRequest {
    /// The level.
    pub level: u8,
}

/// The format level of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LevelReply {
    /// The level.
    pub level: u8,
}

/// A request to compact history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompactRequest {
    /// The oldest revision that can be read from then on.
    #[serde(deserialize_with = "super::bytestring::number")]
    pub revision: u64,
}

/// The result of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CompactReply {
    /// The oldest revision that can be read. It is below the requested one while a feed has undelivered changes.
    pub compacted_revision: u64,
}

/// One node's view of itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StatusReply {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u64,
    /// Its cluster.
    pub cluster_id: u64,
    /// The version of the program, followed by `+` and its commit where that is known, as in `0.2.0+abc1234`.
    pub version: String,
    /// Its Raft role.
    pub role: NodeRole,
    /// The leader it knows.
    pub leader: Option<LeaderInfo>,
    /// Its term. Unknown, and given as 0, while `role` is `starting`.
    pub term: u64,
    /// Last entry in its log.
    pub last_log_index: Option<u64>,
    /// Last entry it knows to be committed.
    pub commit_index: Option<u64>,
    /// Last entry it has applied.
    pub applied_index: Option<u64>,
    /// Last entry that its newest snapshot covers.
    pub snapshot_index: Option<u64>,
    /// Last entry that was removed from its log.
    pub purged_index: Option<u64>,
    /// The revision of its store. Unknown, and given as 0, while `applied_index` is `null`.
    pub revision: u64,
    /// History below this revision has been compacted.
    pub compacted_revision: u64,
    /// The format level of the cluster; `null` from a program that knows only one. While `role` is `starting`, only
    /// `newest` is known.
    #[serde(default)]
    pub format: Option<FormatInfo>,
    /// The hash of its store at `applied_index`: equal on every node that has applied as much.
    pub state_hash: String,
    /// Its disk and memory usage. Unknown, and given as 0, while `role` is `starting`.
    pub sizes: SizesInfo,
    /// Whether it can serve linearizable reads.
    pub ready: bool,
    /// Why it is not ready.
    pub not_ready_reason: Option<String>,
    /// How the other members reach it.
    pub peer_addr: String,
    /// How clients reach it.
    pub client_url: String,
    /// Its zone (data centre); empty if none was set.
    pub zone: String,
    /// Its timers.
    pub timers: Timers,
    /// The other members, by id.
    #[serde(default)]
    pub peers: Vec<PeerInfo>,
    /// The recent time to fsync one batch of the log, in milliseconds; `null` before the first.
    #[serde(default)]
    pub fsync_ms: Option<f64>,
    /// Its wall clock, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub time_unix_ms: Option<u64>,
    /// The active alarms of this node; `GET /v1/alarms` lists those of all members.
    #[serde(default)]
    pub alarms: Vec<AlarmInfo>,
    /// Quotas that are at least 80 % used; `GET /v1/quotas` lists all.
    #[serde(default)]
    pub quotas: Vec<QuotaInfo>,
}

impl StatusReply {
    /// False until a node has opened its log and state. It reports placeholders for its term and format level until then.
    pub(crate) fn has_state(&self) -> bool {
        self.role != NodeRole::Starting
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberInfo {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Whether it votes.
    pub role: MemberRole,
    /// Its zone (data centre); empty if none was set.
    pub zone: String,
    /// `host:port` of its peer listener.
    pub peer_addr: String,
    /// The URL of its client listener.
    pub client_url: String,
    /// Whether it was heard from lately: by the leader, or with `view` `local` by the node that answers.
    pub reachable: bool,
    /// The last entry known to be in its log; `null` if unknown.
    pub matched_index: Option<u64>,
    /// How many entries it lags behind the longest known log; `null` if its log or all other logs are unknown.
    pub lag_entries: Option<u64>,
    /// Round-trip time to it, in milliseconds; `null` for the node that measures and for one that can't be reached.
    pub rtt_ms: Option<f64>,
    /// How much it is preferred as the leader, from 0 to 255.
    #[serde(default)]
    pub priority: u8,
    /// The change that the leader will complete when it can.
    #[serde(default)]
    pub pending: Option<PendingChange>,
    /// The version of its program, with `+` and the commit where known; `null` where it did not answer.
    #[serde(default)]
    pub version: Option<String>,
}

/// A pending change of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PendingChange {
    /// A learner that votes once it has caught up.
    Promotion,
    /// The member is removed once it has been notified.
    Removal,
}

/// The quorum status of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumInfo {
    /// How many members vote.
    pub voters: u64,
    /// How many of them must agree.
    pub needed: u64,
    /// How many of them are reachable.
    pub reachable: u64,
    /// How many more voters may fail before writes stop.
    pub spare: u64,
}

/// Whose view of the cluster is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ViewSource {
    /// The leader's, whichever node was asked.
    Leader,
    /// The responding node's, because no leader responded.
    Local,
}

/// The status of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterReply {
    /// Its id.
    pub cluster_id: u64,
    /// The term.
    pub term: u64,
    /// The id of the leader; `null` if none answers.
    pub leader: Option<u64>,
    /// Whose view this is.
    pub view: ViewSource,
    /// The members by id.
    pub members: Vec<MemberInfo>,
    /// The quorum status.
    pub quorum: QuorumInfo,
}

/// The status of the cluster, with its zones and its witness.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClusterWithZones)]
#[non_exhaustive]
pub struct ClusterOverview {
    /// The members and the quorum. The quorum counts a witness as a voter.
    #[serde(flatten)]
    pub cluster: ClusterReply,
    /// One entry per zone, by name. Members without a zone are listed under an empty name.
    #[serde(default)]
    #[schema(required)]
    pub zones: Vec<ZoneStatus>,
    /// The witness, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<WitnessInfo>,
}

/// A request to transfer leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaderRequest {
    /// The id of a voter.
    #[serde(deserialize_with = "super::bytestring::number")]
    pub to: u64,
}

/// The result of a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderReply {
    /// The leader.
    pub leader: LeaderInfo,
    /// Its term.
    pub term: u64,
    /// Whether leadership was transferred; `false` if the member already was the leader.
    pub moved: bool,
}

impl QuorumInfo {
    /// Counts the voters among the members.
    #[must_use]
    pub fn of(members: &[MemberInfo]) -> Self {
        let voters = || members.iter().filter(|member| member.role == MemberRole::Voter);
        let count = |matching: &dyn Fn(&MemberInfo) -> bool| voters().filter(|voter| matching(voter)).count() as u64;
        let all = count(&|_| true);
        let needed = all / 2 + 1;
        let reachable = count(&|voter| voter.reachable);
        Self { voters: all, needed, reachable, spare: reachable.saturating_sub(needed) }
    }
}

/// The recent events of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEventsReply {
    /// Newest first.
    pub events: Vec<ClusterEventInfo>,
    /// The members that did not respond, or run a version without events. Their latest events may be missing.
    pub silent: Vec<String>,
}

/// An event of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterEventInfo {
    /// When it happened, by the clock of `node`.
    pub time_unix_ms: u64,
    /// `leader_elected`, `member_added`, `member_changed`, `member_removed`, `node_started`, `alarm_raised` or
    /// `alarm_cleared`. Later versions may add kinds.
    pub kind: String,
    /// The name of the alarm that was raised or cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
    /// The member's name, or the subject of the alarm.
    pub subject: String,
    /// A description for people.
    pub detail: String,
    /// The name of the member that recorded it.
    pub node: String,
}

/// The settings that a node runs with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SettingsReply {
    /// Each setting by its key in the configuration file; `null` if it is not set and has no fixed default. Empty for a
    /// node that is embedded in another program.
    #[schema(value_type = Object)]
    pub settings: BTreeMap<String, Value>,
    /// etcd's data directory, if the node was migrated in place, and etcd can still start there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unretired_etcd_dir: Option<String>,
}

/// The status of the witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct WitnessInfo {
    /// Its id, with which it is removed or replaced.
    pub id: u64,
    /// The URL of its store; `null` without the admin permission.
    pub url: Option<String>,
    /// Whether writes may be stored only on `replicas`.
    pub engaged: bool,
    /// Whether `engaged` and `replicas` may be outdated, because neither a quorum nor the store responds.
    pub stale: bool,
    /// While it is engaged, the ids of the members that have all acknowledged writes.
    pub replicas: Vec<u64>,
    /// The ids of the responding voters that can't use its store.
    pub unreachable_from: Vec<u64>,
}

/// A zone (data centre), and whether the cluster survives its failure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ZoneStatus {
    /// The name of the zone.
    pub zone: String,
    /// The voters in it.
    pub voters: u64,
    /// The learners in it.
    pub learners: u64,
    /// How many of its voters are reachable.
    pub reachable_voters: u64,
    /// Whether the voters elsewhere are a quorum.
    pub may_fail: bool,
    /// Whether the reachable voters elsewhere are a quorum.
    pub may_fail_now: bool,
}

impl ClusterReply {
    /// One entry per zone, by name. Members without a zone are listed under an empty name. With a witness, only
    /// [`ClusterOverview::zones`] is exact.
    #[must_use]
    pub fn zones(&self) -> Vec<ZoneStatus> {
        let mut zones: BTreeMap<&str, ZoneStatus> = BTreeMap::new();
        for member in &self.members {
            let zone = zones.entry(&member.zone).or_default();
            let votes = member.role == MemberRole::Voter;
            zone.voters += u64::from(votes);
            zone.learners += u64::from(!votes);
            zone.reachable_voters += u64::from(votes && member.reachable);
        }
        let quorum = self.quorum;
        let judged = |(name, zone): (&str, ZoneStatus)| ZoneStatus {
            zone: name.to_owned(),
            may_fail: quorum.voters.saturating_sub(zone.voters) >= quorum.needed,
            may_fail_now: quorum.reachable.saturating_sub(zone.reachable_voters) >= quorum.needed,
            ..zone
        };
        zones.into_iter().map(judged).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn losing_a_zone_is_reported_as_safe_only_if_the_reachable_voters_elsewhere_are_a_quorum() {
        let member = |(zone, role, reachable): (&str, &str, bool)| {
            let fields = json!({ "id": 1, "name": "n", "peer_addr": "", "client_url": "",
                "zone": zone, "role": role, "reachable": reachable });
            serde_json::from_value::<MemberInfo>(fields).unwrap()
        };
        let up = |zone| (zone, "voter", true);
        let down = |zone| (zone, "voter", false);
        let members = [up("a"), up("a"), up("b"), down("b"), up("c"), ("d", "learner", true)].map(member).to_vec();
        let quorum = QuorumInfo::of(&members);
        let cluster = ClusterReply { cluster_id: 1, term: 1, leader: None, view: ViewSource::Local, members, quorum };
        let zones = cluster.zones();
        let judged: Vec<_> = zones.iter().map(|zone| (zone.zone.as_str(), zone.may_fail, zone.may_fail_now)).collect();
        assert_eq!(judged, [("a", true, false), ("b", true, true), ("c", true, true), ("d", true, true)]);
        assert_eq!((zones[1].voters, zones[1].reachable_voters, zones[3].voters, zones[3].learners), (2, 1, 0, 1));
    }
}
