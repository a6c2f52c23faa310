//! Alarms for unreachable members, a missing leader and a lost quorum.
//!
//! Each node judges by the responses that it has received recently, so this works without a leader. The leader reports
//! unreachable members. Every node reports that there is no leader. A member restart or a normal election raises no
//! alarm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::cause::{Cause, Causes};
use crate::clock::{self, Instant};
use crate::node::cluster::probes::{self, Prober};
use crate::node::context::Context;
use crate::node::scrape::on_scrape;
use crate::raft::{LostEntries, RaftNode, Roster, WitnessReport};
use crate::telemetry::Metrics;
use crate::types::{AlarmName, NodeId, WallTime};

/// How long a member may be unreachable without an alarm. A reboot usually takes less.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// The subject of alarms that concern the whole cluster.
const CLUSTER: &str = "cluster";

/// The start of a condition, on the monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy)]
struct Since(Instant, WallTime);

impl Since {
    fn now() -> Self {
        Self(clock::now(), clock::wall())
    }
}

/// This node's view of the cluster at one moment.
struct View {
    me: NodeId,
    roster: Roster,
    /// The members that have responded recently, and this node.
    reachable: BTreeSet<NodeId>,
    leader: Option<NodeId>,
    witness: Option<(NodeId, WitnessReport)>,
}

impl View {
    /// Whether enough voters are reachable to elect a leader and to write.
    fn has_quorum(&self) -> bool {
        // A follower does not know whether its leader counts the witness.
        let is_engaged = self.witness.as_ref().is_some_and(|(_, report)| !report.replicas.is_empty());
        self.is_quorum(&self.reachable) || (is_engaged && self.leader.is_some())
    }

    fn is_quorum(&self, members: &BTreeSet<NodeId>) -> bool {
        let configs = [Some(&self.roster.voters), self.roster.leaving_voters.as_ref()];
        configs.into_iter().flatten().all(|voters| self.votes_of(members, voters) > voters.len() / 2)
    }

    fn votes_of(&self, members: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> usize {
        let witness = self.witness.iter().filter(|(id, report)| voters.contains(id) && report.supports(members));
        voters.intersection(members).count() + witness.count()
    }

    /// For each zone, whether the reachable voters elsewhere are a quorum.
    fn zones(&self) -> BTreeMap<String, bool> {
        let members = &self.roster.members;
        let may_fail = |zone: &String| {
            let others = members.iter().filter(|(id, member)| member.zone != *zone && self.reachable.contains(id));
            (zone.clone(), self.is_quorum(&others.map(|(id, _)| *id).collect()))
        };
        members.values().map(|member| &member.zone).filter(|zone| !zone.is_empty()).map(may_fail).collect()
    }

    fn name(&self, id: NodeId) -> String {
        self.roster.members.get(&id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Describes how many voters are reachable, and how many a quorum needs.
    fn votes(&self) -> String {
        let voters = &self.roster.voters;
        format!(
            "{} of {} voters are reachable, and a quorum needs {}",
            self.votes_of(&self.reachable, voters),
            voters.len(),
            voters.len() / 2 + 1
        )
    }
}

/// Tracks how long members have been unreachable, and how long there has been no leader.
#[derive(Debug, Default)]
pub(super) struct QuorumAlarms {
    silent: BTreeMap<NodeId, Since>,
    leaderless: Option<Since>,
    /// Since when a quorum of voters has been reachable.
    quorate: Option<Since>,
    metrics: Arc<Mutex<Option<QuorumMetrics>>>,
}

/// The result of the last check, kept for scrapes.
#[derive(Debug)]
struct QuorumMetrics {
    /// The members by name, and whether each is reachable.
    members: BTreeMap<String, bool>,
    has_quorum: bool,
    zones: BTreeMap<String, bool>,
}

impl QuorumAlarms {
    /// Exports the result of the last check, and no sample before the first.
    pub(super) fn register_metrics(&self, metrics: &Metrics) {
        let last = Arc::clone(&self.metrics);
        on_scrape(metrics, move |scrape| {
            let last = last.lock();
            let sample =
                |label: &'static str| move |(name, is): (&String, &bool)| ([(label, name.clone())], i64::from(*is));
            let help = "Whether this node can reach a quorum of voters";
            scrape.gauge("raft_has_quorum", help, last.as_ref().map(|last| i64::from(last.has_quorum)))?;
            let help = "Whether a member has responded to this node recently";
            scrape.gauges(
                "member_reachable",
                help,
                last.iter().flat_map(|last| &last.members).map(sample("member")),
            )?;
            let help = "Whether the voters that this node reaches outside a zone are a quorum";
            scrape.gauges("zone_may_fail", help, last.iter().flat_map(|last| &last.zones).map(sample("zone")))
        });
    }

    pub(super) fn causes(&mut self, context: &Context, prober: &Prober, raft: &RaftNode) -> Causes {
        let me = raft.id();
        let roster = raft.roster();
        if context.removal.get().is_some() || !roster.members.contains_key(&me) {
            // This node was removed, or has not joined yet.
            *self.metrics.lock() = None;
            *self = Self { metrics: Arc::clone(&self.metrics), ..Self::default() };
            return Causes::new();
        }
        let answering = prober.peer_latencies().into_iter().filter(|other| other.rtt.is_some()).map(|other| other.id);
        let profiles = prober.profiles();
        let cluster_at = |id: &NodeId| profiles.get(id).and_then(|profile| profile.cluster);
        let answering = answering.filter(|id| cluster_at(id).is_none_or(|cluster| cluster == context.cluster_id()));
        let reachable = answering.chain([me]).collect();
        let view =
            View { me, roster, reachable, leader: context.leader().map(|(id, _)| id), witness: raft.witness_report() };
        // After this grace period, the probes have found out which members are unreachable.
        let mut found = self.evaluate(&view, probes::silence(context.timers));
        // A node that rejects the leader's entries, for a full disk or another history, has its own alarm for that.
        let rejects_leader = raft.rejects_data() || raft.forked_leader().is_some();
        found.retain(|(_, cause)| cause.name != AlarmName::NoLeader || !rejects_leader);
        found.extend(raft.lost_entries().into_iter().map(|one| (view.name(one.id), lost_entries_cause(&one))));
        found
    }

    /// The alarm causes in a view. The cluster may have no leader for `grace` without an alarm.
    fn evaluate(&mut self, view: &View, grace: Duration) -> Causes {
        let others = view.roster.members.keys().filter(|id| **id != view.me);
        let missing: BTreeSet<NodeId> = others.copied().filter(|id| !view.reachable.contains(id)).collect();
        self.silent.retain(|id, _| missing.contains(id));
        for id in &missing {
            self.silent.entry(*id).or_insert_with(Since::now);
        }
        let members = view.roster.members.iter();
        let members = members.map(|(id, member)| (member.name.clone(), view.reachable.contains(id))).collect();
        let has_quorum = view.has_quorum();
        *self.metrics.lock() = Some(QuorumMetrics { members, has_quorum, zones: view.zones() });
        self.quorate = has_quorum.then(|| self.quorate.unwrap_or_else(Since::now));
        if view.leader.is_none() {
            let Since(begun, since) = *self.leaderless.get_or_insert_with(Since::now);
            // Members that have just come back get time to elect a leader.
            let begun = self.quorate.map_or(begun, |Since(quorate, _)| begun.max(quorate));
            let overdue = begun.elapsed() >= grace;
            return overdue.then(|| (CLUSTER.to_owned(), leaderless(view, since))).into_iter().collect();
        }
        self.leaderless = None;
        let leads = view.leader == Some(view.me);
        let silent = self.silent.iter().filter(|(_, Since(begun, _))| leads && begun.elapsed() >= SILENT_MAX);
        silent.map(|(id, Since(_, since))| (view.name(*id), silence(view, *id, *since))).collect()
    }
}

/// The alarm for a missing leader: either elections fail, or the quorum is lost.
fn leaderless(view: &View, since: WallTime) -> Cause {
    if view.has_quorum() {
        return Cause {
            name: AlarmName::NoLeader,
            since: Some(since),
            detail: format!("there is no leader, so writes fail: {}, but no election succeeds", view.votes()),
            action: "check the members' logs, and the network and disk latency that 'quorate doctor' reports",
        };
    }
    let missing = view.roster.members.keys().filter(|id| !view.reachable.contains(id)).map(|id| view.name(*id));
    let missing = missing.collect::<Vec<_>>().join(", ");
    Cause {
        name: AlarmName::QuorumLost,
        since: Some(since),
        detail: format!(
            "this node accepts no writes, and serves stale reads only if authentication is disabled or \
             --etcd-stale-permissions is set: {}. It gets no response from {}",
            view.votes(),
            if missing.is_empty() { "the witness" } else { &missing }
        ),
        action: if missing.is_empty() {
            "repair the witness's store; if it is permanently lost, run 'quorate node recover'. For a node that is \
             started with flags or by Kubernetes, see docs/operate/recovery.md instead"
        } else {
            "start the missing members, or repair the network to them; run 'quorate node recover' only if a majority \
             of the disks is permanently lost. For a node that is started with flags or by Kubernetes, see \
             docs/operate/recovery.md instead. To save this node's data, stop it and copy its data directory"
        },
    }
}

/// The alarm for a member that does not respond to the leader.
fn silence(view: &View, id: NodeId, since: WallTime) -> Cause {
    Cause {
        name: AlarmName::MemberUnreachable,
        since: Some(since),
        detail: format!("{} does not respond to the leader; {}", view.name(id), view.votes()),
        action: "start the member, or repair the network to it; if it does not come back, replace it ('quorate member \
         add' with --replaces)",
    }
}

/// The alarm for a member whose disk has lost acknowledged entries.
fn lost_entries_cause(one: &LostEntries) -> Cause {
    Cause {
        name: AlarmName::MemberForgot,
        since: Some(one.since),
        detail: format!(
            "the member had acknowledged the log up to entry {}, and came back without entry {}: its disk lost \
             fsynced writes, or was rolled back to an earlier copy; the missing entries were sent again",
            one.acknowledged, one.missing
        ),
        action: "check its disk; stop the node, empty its data directory and start it again, so that it rejoins as a \
         new member: it may also have lost votes",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Member;

    /// How long there may be no leader without an alarm.
    const GRACE: Duration = Duration::from_secs(6);

    const ID: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

    /// The view of the first of three members.
    fn view(reachable: &[NodeId], leader: Option<NodeId>) -> View {
        let member = |id: NodeId| (id, Member { name: format!("n{id}"), ..Member::default() });
        let roster = Roster {
            position: None,
            committed: true,
            members: ID.map(member).into(),
            voters: ID.into(),
            leaving_voters: None,
        };
        View { me: ID[0], roster, reachable: reachable.iter().copied().collect(), leader, witness: None }
    }

    fn alarms(group: &mut QuorumAlarms, view: &View) -> Vec<(String, &'static str)> {
        let found = group.evaluate(view, GRACE);
        found.into_iter().map(|(subject, cause)| (subject, cause.name.as_str())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_reports_a_member_that_is_unreachable_for_longer_than_a_restart() {
        let mut leader = QuorumAlarms::default();
        let mut follower = QuorumAlarms::default();
        let whole = view(&ID, Some(ID[0]));
        let without = view(&ID[..2], Some(ID[0]));
        let led = view(&ID[..2], Some(ID[1]));
        assert_eq!(alarms(&mut leader, &without), []);
        assert_eq!(alarms(&mut follower, &led), []);
        tokio::time::advance(SILENT_MAX / 2).await;
        assert_eq!(alarms(&mut leader, &whole), [], "it was restarted");
        assert_eq!(alarms(&mut leader, &without), []);
        tokio::time::advance(SILENT_MAX).await;
        assert_eq!(alarms(&mut leader, &without), [("n3".to_owned(), "member_unreachable")]);
        assert_eq!(alarms(&mut follower, &led), [], "only the leader reports it");
        assert_eq!(alarms(&mut leader, &whole), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_quorum_raises_an_alarm_naming_the_missing_members_and_an_election_raises_none() {
        let mut group = QuorumAlarms::default();
        let alone = view(&ID[..1], None);
        assert_eq!(alarms(&mut group, &alone), []);
        tokio::time::advance(GRACE).await;
        let (subject, cause) = group.evaluate(&alone, GRACE).remove(0);
        assert_eq!((subject.as_str(), cause.name.as_str()), ("cluster", "quorum_lost"));
        assert!(cause.detail.contains("1 of 3 voters are reachable, and a quorum needs 2"), "{}", cause.detail);
        assert!(cause.detail.ends_with("no response from n2, n3"), "{}", cause.detail);
        assert!(cause.action.contains("'quorate node recover'") && !cause.action.contains("'quorate recover'"));
        assert_eq!(alarms(&mut group, &view(&ID, None)), [], "the members are back, and get time for an election");
        tokio::time::advance(GRACE).await;
        assert_eq!(alarms(&mut group, &view(&ID, None)), [("cluster".to_owned(), "no_leader")]);
        assert_eq!(alarms(&mut group, &view(&ID, Some(ID[1]))), []);
        assert_eq!(alarms(&mut group, &view(&ID, None)), [], "the next election");
    }

    #[test]
    fn a_quorum_needs_a_majority_of_the_old_voters_too_while_they_change() {
        let mut view = view(&ID[..2], None);
        assert!(view.has_quorum());
        view.roster.leaving_voters = Some([ID[1], ID[2], NodeId::new(4)].into());
        assert!(!view.has_quorum());
    }
}
