//! Status, cluster, alarms, metrics and settings, without what the caller is not authorized to read.
//!
//! Every user sees the status of the members and the sizes of the whole node. The state hash is for administrators: the
//! difference of two hashes confirms a guessed value. A quota is visible to callers that may read its prefix. Alarms
//! that can quote keys, hashes or URLs have their details shown to administrators only.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::{Caller, ServiceError};
use crate::clock::Instant;
use crate::host;
use crate::host::tasks::Supervisor;
use crate::node::{
    Alarm, ClusterEvent, ClusterSeries, ClusterStatus, MemberStatus, NodeStatus, ReadError, Role, ViewSource,
    WitnessStatus, unretired_etcd_directory,
};
use crate::state::{KeySpan, Permission, Users};
use crate::types::{Audience, KeyRange, Member, NodeId};

/// The settings are reported even if the disk stalls for longer than this.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces the prefix of a quota.
const HIDDEN_SUBJECT: &str = "(hidden)";

/// Replaces the details of an alarm.
const HIDDEN_DETAIL: &str = "the details of this alarm require the admin permission";

/// Settings by their keys in the configuration file.
pub(crate) type SettingValues = BTreeMap<String, serde_json::Value>;

/// An alarm and the member that raised it.
pub(crate) struct RaisedAlarm {
    pub(crate) member: NodeId,
    pub(crate) member_name: String,
    pub(crate) alarm: Alarm,
}

/// What one caller may see.
enum Visibility {
    All,
    /// The quotas with these labels, and what is public.
    Limited {
        quotas: BTreeSet<String>,
    },
}

/// The name of a quota in alarms and metrics.
fn quota_label(prefix: &[u8]) -> String {
    if prefix.is_empty() { "(all)".to_owned() } else { prefix.escape_ascii().to_string() }
}

fn may_read_prefix(users: &Users, caller: &Caller, prefix: &Bytes) -> bool {
    KeyRange::prefix(prefix.clone())
        .is_ok_and(|range| users.check(&caller.principal, Permission::Read, (&range).into()).is_ok())
}

impl Visibility {
    fn shows_quota(&self, label: &str) -> bool {
        match self {
            Self::All => true,
            Self::Limited { quotas } => quotas.contains(label),
        }
    }

    fn redact_alarm(&self, alarm: &mut Alarm) {
        self.redact_alarm_text(&alarm.name, &mut alarm.subject, &mut alarm.detail);
    }

    fn redact_alarm_text(&self, name: &str, subject: &mut String, detail: &mut String) {
        let is_visible = match Audience::of(name) {
            Audience::Users => true,
            Audience::Administrators => matches!(self, Self::All),
            Audience::QuotaReaders => {
                let is_visible = self.shows_quota(subject);
                if !is_visible {
                    *subject = HIDDEN_SUBJECT.to_owned();
                }
                is_visible
            }
        };
        if !is_visible {
            *detail = HIDDEN_DETAIL.to_owned();
        }
    }

    /// Drops the series of hidden quotas, and merges their alarms into one series per alarm name.
    fn redact_metrics(&self, text: String) -> String {
        let Self::Limited { quotas } = self else { return text };
        // The text format escapes these characters of a label.
        let readable: BTreeSet<_> =
            quotas.iter().map(|label| label.replace('\\', r"\\").replace('"', "\\\"")).collect();
        let mut visible = String::with_capacity(text.len());
        let mut merged = BTreeSet::new();
        for line in text.split_inclusive('\n') {
            let alarm = line.strip_prefix("quorate_alarm{name=\"").and_then(|rest| rest.split('"').next());
            let is_quota_alarm = alarm.is_some_and(|name| Audience::of(name) == Audience::QuotaReaders);
            let label = if is_quota_alarm { ",subject=\"" } else { "{prefix=\"" };
            // The quota's label comes last in the line, so its value ends at the closing brace.
            let parts = line.split_once(label).and_then(|(start, rest)| Some((start, rest.rsplit_once("\"}")?)));
            match parts {
                Some((start, (quota, value))) if !readable.contains(quota) => {
                    if is_quota_alarm && merged.insert(start) {
                        visible.extend([start, label, HIDDEN_SUBJECT, "\"}", value]);
                    }
                }
                _ => visible.push_str(line),
            }
        }
        visible
    }
}

/// Reports the status of the node and the cluster.
pub(crate) struct MonitoringService {
    context: Arc<Context>,
    /// The node's settings, without secrets.
    settings: SettingValues,
    disk_check: Arc<tokio::sync::Mutex<()>>,
}

impl MonitoringService {
    pub(super) fn new(context: Arc<Context>, settings: SettingValues) -> Self {
        Self { context, settings, disk_check: Arc::default() }
    }

    /// Returns once Raft's thread has run a task.
    pub(crate) async fn ping_raft_thread(&self) {
        self.context.node.ping_raft_thread().await;
    }

    /// The cluster, member and term that the responses of etcd's API carry.
    pub(crate) fn responder(&self) -> (u64, u64, u64) {
        let (cluster, member, term) = self.context.node.ids_and_term();
        (cluster.get(), member.get(), term.get())
    }

    /// The leader, for the hint in a refusal.
    pub(crate) fn leader(&self) -> Option<(NodeId, Member)> {
        self.context.node.leader()
    }

    /// The leader, if it is another node.
    pub(crate) fn other_leader(&self) -> Option<Member> {
        let (id, leader) = self.context.node.leader()?;
        (id != self.context.node.status_without_sizes().id).then_some(leader)
    }

    /// Whether this member is the leader, or has heard from one recently.
    pub(crate) fn has_leader(&self) -> bool {
        self.context.node.has_leader()
    }

    /// Whether [`Self::cut_off`] would return at once, or this member has not started.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.context.node.is_cut_off()
    }

    /// Returns once this member has had no leader with a quorum for several election timeouts, so that its clients
    /// should use another member. Cancel-safe.
    pub(crate) async fn cut_off(&self) {
        self.context.node.cut_off().await;
    }

    /// Proves by a read barrier that linearizable reads are served.
    pub(crate) async fn ready(&self, deadline: Instant) -> Result<(), ServiceError> {
        Ok(self.context.node.ready(deadline).await.map_err(ReadError::NotReady)?)
    }

    /// Fails unless the cluster keeps its quorum if this member stops. The caller may be anonymous, so the error names
    /// no member.
    pub(crate) async fn check_redundant(&self) -> Result<(), ServiceError> {
        let node = &self.context.node;
        let cluster = node.cluster().await.map_err(ReadError::NotReady)?;
        let witness = node.witness(&cluster).await;
        if has_quorum_without(node.status_without_sizes().id, &cluster, witness.as_ref()) {
            return Ok(());
        }
        Err(ReadError::NotReady("the cluster has no quorum without it; see 'quorate member list'".into()).into())
    }

    /// Why this member serves no reads, not even from its own replica.
    pub(crate) fn unavailable_reason(&self) -> Option<String> {
        self.context.node.unavailable_reason()
    }

    pub(crate) fn is_starting_or_removed(&self) -> bool {
        self.context.node.auth().is_starting_or_removed()
    }

    /// With etcd's health checks, fails until a joining member has caught up. Its revision would seem to have gone back.
    pub(crate) fn check_joined(&self) -> Result<(), ServiceError> {
        if self.context.etcd.health_checks && !self.context.node.auth().has_member_state() {
            return Err(ReadError::NotReady("it is starting, or has not caught up since it joined".into()).into());
        }
        Ok(())
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.context.node.is_removed()
    }

    /// Cancelled once this member knows that it was removed from its cluster.
    pub(crate) fn removal(&self) -> &CancellationToken {
        self.context.node.removal()
    }

    pub(crate) fn supervisor(&self) -> &Supervisor {
        self.context.node.supervisor()
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.context.node.is_quarantined()
    }

    pub(crate) fn disk_free_bytes(&self) -> Option<u64> {
        self.context.node.disk_free_bytes()
    }

    pub(crate) fn role(&self) -> Role {
        self.context.node.status_without_sizes().role
    }

    /// The members; empty while this member does not serve.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Member> {
        self.context.node.roster().map(|roster| roster.members).unwrap_or_default()
    }

    /// This node's status.
    pub(crate) fn status(&self, caller: &Caller) -> Result<NodeStatus, ServiceError> {
        self.redact_status(caller, self.context.node.status())
    }

    /// The status without sizes, for the details that a client can request with any response; `None` if the caller may
    /// not see it.
    pub(crate) fn response_details(&self, caller: &Caller) -> Option<NodeStatus> {
        self.redact_status(caller, self.context.node.status_without_sizes()).ok()
    }

    /// The members and their status.
    pub(crate) async fn cluster(&self, caller: &Caller) -> Result<ClusterStatus, ServiceError> {
        let cluster = self.context.node.cluster().await.map_err(ReadError::NotReady)?;
        self.context.check_known(caller)?;
        Ok(cluster)
    }

    /// The status of the witness. Its URL is empty unless the caller is an administrator.
    pub(crate) async fn witness(
        &self,
        caller: &Caller,
        cluster: &ClusterStatus,
    ) -> Result<Option<WitnessStatus>, ServiceError> {
        let Some(mut witness) = self.context.node.witness(cluster).await else { return Ok(None) };
        if !matches!(self.visibility(caller)?, Visibility::All) {
            witness.url.clear();
        }
        Ok(Some(witness))
    }

    /// The time series of all members for the last hour. They describe whole nodes only, so every user may see them.
    pub(crate) async fn cluster_series(&self, caller: &Caller) -> Result<Arc<ClusterSeries>, ServiceError> {
        let series = self.context.node.cluster_series().await.map_err(ReadError::NotReady)?;
        self.context.check_known(caller)?;
        Ok(series)
    }

    /// The recent events, newest first, and the names of the members that did not respond.
    pub(crate) async fn events(&self, caller: &Caller) -> Result<(Vec<ClusterEvent>, Vec<String>), ServiceError> {
        let (mut events, silent) = self.context.node.cluster_events().await.map_err(ReadError::NotReady)?;
        let visibility = self.visibility(caller)?;
        for event in &mut events {
            if let Some(name) = &event.alarm {
                visibility.redact_alarm_text(name, &mut event.subject, &mut event.detail);
            }
        }
        Ok((events, silent))
    }

    /// The alarms of all members, and the names of the members that did not answer.
    pub(crate) async fn alarms(&self, caller: &Caller) -> Result<(Vec<RaisedAlarm>, Vec<String>), ServiceError> {
        let (alarms, silent) = self.context.node.alarms().await?;
        let visibility = self.visibility(caller)?;
        let raised = |(member, mut alarm): (NodeId, Alarm)| {
            visibility.redact_alarm(&mut alarm);
            RaisedAlarm { member, member_name: self.context.node.member(member).name, alarm }
        };
        Ok((
            alarms.into_iter().map(raised).collect(),
            silent.into_iter().map(|id| self.context.node.member(id).name).collect(),
        ))
    }

    /// The revision that recorded the last fault of a replica.
    pub(crate) fn fault_revision(&self) -> Option<u64> {
        Some(self.context.node.mirrors().fault_revision().get()).filter(|revision| *revision > 0)
    }

    /// The revision of the next write if the store will skip revisions; `None` if it is the current revision plus one.
    pub(crate) fn revision_after_skip(&self) -> Option<u64> {
        let current = self.context.node.revision();
        Some(self.context.node.mirrors().next_revision(current))
            .filter(|next| *next > current.next())
            .map(|next| next.get())
    }

    /// The log index of the last membership change since the bootstrap.
    pub(crate) fn membership_index(&self) -> Option<u64> {
        Some(self.context.node.roster().ok()?.position?.index.get()).filter(|index| *index > 0)
    }

    /// The part of the metrics text that the caller may see.
    pub(crate) fn visible_metrics(&self, caller: &Caller, text: String) -> Result<String, ServiceError> {
        Ok(self.visibility(caller)?.redact_metrics(text))
    }

    /// The metrics text for the probe port, whose callers are unknown: as for a user without roles.
    pub(crate) fn public_metrics(&self, text: String) -> String {
        Visibility::Limited { quotas: BTreeSet::new() }.redact_metrics(text)
    }

    fn redact_status(&self, caller: &Caller, mut status: NodeStatus) -> Result<NodeStatus, ServiceError> {
        let awaits_auth = self.context.node.awaits_auth();
        let visibility = self.visibility(caller)?;
        if awaits_auth || !matches!(visibility, Visibility::All) {
            status.state_hash.clear();
        }
        status.quotas.retain(|quota| visibility.shows_quota(&quota_label(&quota.prefix)));
        status.alarms.iter_mut().for_each(|alarm| visibility.redact_alarm(alarm));
        Ok(status)
    }

    /// What the caller may see. Call it after collecting the data, so that the permissions are at least as new as the
    /// data.
    fn visibility(&self, caller: &Caller) -> Result<Visibility, ServiceError> {
        let users = self.context.node.users();
        if !users.auth_enabled() {
            // On a joining node, authentication may only seem disabled, because the node is still replaying old
            // entries.
            let is_open = self.context.node.auth().has_member_state() && !caller.is_untrusted;
            return Ok(if is_open { Visibility::All } else { Visibility::Limited { quotas: BTreeSet::new() } });
        }
        caller.check(&users)?;
        if users.check(&caller.principal, Permission::Admin, KeySpan::ALL).is_ok() {
            return Ok(Visibility::All);
        }
        let quotas = self.context.node.local_quotas();
        let readable = quotas.iter().filter(|quota| may_read_prefix(&users, caller, &quota.prefix));
        Ok(Visibility::Limited { quotas: readable.map(|quota| quota_label(&quota.prefix)).collect() })
    }

    /// The settings of this node, for administrators, because they name hosts and files. Served without a quorum too,
    /// because a diagnosis needs them then. Also returns etcd's data directory if that should be retired.
    pub(crate) async fn settings(&self, caller: &Caller) -> Result<(SettingValues, Option<String>), ServiceError> {
        self.context.check_admin(caller)?;
        let data_dir = self.settings.get("data_dir").and_then(|dir| dir.as_str()).map(PathBuf::from);
        let check = async {
            // One at a time, because each keeps a thread while the disk stalls.
            let lock = Arc::clone(&self.disk_check).lock_owned().await;
            let unretired = host::blocking(move || (data_dir.as_deref().and_then(unretired_etcd_directory), lock));
            Some(unretired.await.ok()?.0?.display().to_string())
        };
        let unretired = tokio::time::timeout(DISK_TIMEOUT, check).await.ok().flatten();
        Ok((self.settings.clone(), unretired))
    }
}

/// A voter that lags by more entries would stall writes until it has caught up.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Whether the other voters are a quorum. A witness counts only while it is on standby.
pub(super) fn has_quorum_without(own: NodeId, cluster: &ClusterStatus, witness: Option<&WitnessStatus>) -> bool {
    let voters = || cluster.members.iter().filter(|member| member.voter);
    // Only a member that has responded just now has a version.
    let serves = |member: &&MemberStatus| {
        member.reachable && member.version.is_some() && member.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
    };
    let others: BTreeSet<NodeId> = voters().filter(serves).map(|member| member.id).filter(|id| *id != own).collect();
    let has_witness_vote = witness.is_some_and(|witness| witness.replicas().is_empty() && witness.supports(&others));
    let all = voters().count() + usize::from(witness.is_some());
    cluster.source == ViewSource::Leader && others.len() + usize::from(has_witness_vote) > all / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::WallTime;
    use crate::types::{ClusterId, Member, Term};

    fn limited() -> Visibility {
        Visibility::Limited { quotas: BTreeSet::from(["own/".to_owned()]) }
    }

    #[test]
    fn redacted_metrics_omit_hidden_quotas_and_merge_their_alarms() {
        let text = concat!(
            "quorate_quota_used_bytes{prefix=\"own/\"} 1.0\n",
            "quorate_quota_used_bytes{prefix=\"own/\\\"} secret\"} 2.0\n",
            "quorate_alarm{name=\"quota_full\",subject=\"own/\"} 1.0\n",
            "quorate_forecast_quota_full_seconds{prefix=\"secret/a\"} 60.0\n",
            "quorate_alarm{name=\"quota_full\",subject=\"secret/a\"} 1.0\n",
            "quorate_alarm{name=\"quota_full\",subject=\"secret/b\"} 1.0\n",
            "quorate_alarm{name=\"disk_low\",subject=\"data\"} 1.0\n",
            "# EOF\n",
        );
        let expected = concat!(
            "quorate_quota_used_bytes{prefix=\"own/\"} 1.0\n",
            "quorate_alarm{name=\"quota_full\",subject=\"own/\"} 1.0\n",
            "quorate_alarm{name=\"quota_full\",subject=\"(hidden)\"} 1.0\n",
            "quorate_alarm{name=\"disk_low\",subject=\"data\"} 1.0\n",
            "# EOF\n",
        );
        assert_eq!(limited().redact_metrics(text.to_owned()), expected);
    }

    #[test]
    fn a_quota_whose_label_is_escaped_is_not_mistaken_for_another() {
        use prometheus_client::metrics::family::Family;
        use prometheus_client::metrics::gauge::Gauge;

        // The escaped label of the first prefix is the label of the second.
        let [hidden, own] = [&b"a\""[..], b"a\\\""].map(quota_label);
        let used = Family::<[(&str, String); 1], Gauge>::default();
        used.get_or_create(&[("prefix", hidden)]).set(1);
        used.get_or_create(&[("prefix", own.clone())]).set(2);
        let mut registry = prometheus_client::registry::Registry::default();
        registry.register("used", "", used);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let visible = Visibility::Limited { quotas: BTreeSet::from([own]) }.redact_metrics(text);
        assert!(visible.contains("\"} 2\n") && !visible.contains("\"} 1\n"), "{visible}");
    }

    #[test]
    fn non_administrators_see_the_details_of_public_alarms_only() {
        for (name, is_kept) in [("disk_low", true), ("sync_stuck", false), ("backup_mismatch", false), ("new", false)] {
            let subject = "s".to_owned();
            let detail = "secret".to_owned();
            let action = String::new();
            let mut alarm = Alarm { name: name.to_owned(), subject, since: WallTime::ZERO, detail, action };
            limited().redact_alarm(&mut alarm);
            assert_eq!(alarm.detail == "secret", is_kept, "{name}");
        }
    }

    #[test]
    fn a_member_can_stop_only_if_the_voters_that_respond_and_have_caught_up_are_a_quorum() {
        let can_stop = |lags: &[Option<u64>]| {
            let member = |(lag, id): (&Option<u64>, u64)| MemberStatus {
                id: NodeId::new(id),
                member: Member::default(),
                voter: true,
                reachable: true,
                matched_index: None,
                lag_entries: *lag,
                rtt_ms: None,
                version: lag.map(|_| String::new()),
            };
            let members = lags.iter().zip(1..).map(member).collect();
            let cluster_id = ClusterId::new(1);
            let term = Term::ZERO;
            let source = ViewSource::Leader;
            has_quorum_without(NodeId::new(1), &ClusterStatus { cluster_id, term, leader: None, source, members }, None)
        };
        let up = Some(0);
        assert!(can_stop(&[up, up, up]) && can_stop(&[up, up, up, up, None]));
        assert!(!can_stop(&[up, up]) && !can_stop(&[up, up, None]) && !can_stop(&[up, up, Some(LAG_ENTRIES_MAX + 1)]));
    }
}
