//! The alarms and metrics for a witness that is engaged, or whose store this node can't use, and for rollbacks.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use super::cause::{Cause, Causes};
use crate::clock::{self, Instant};
use crate::node::scrape::on_scrape;
use crate::raft::{RaftNode, WitnessReport};
use crate::telemetry::Metrics;
use crate::types::{AlarmName, NodeId};

/// How long the store may fail without an alarm.
const FAILING_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct WitnessAlarms {
    failing_since: Option<Instant>,
    configured: Gauge,
    reachable: Gauge,
    /// `None` while that is unknown.
    engaged: Arc<Mutex<Option<bool>>>,
}

/// `None` if the other site may have engaged the witness without this node's knowledge.
fn is_engaged(report: &WitnessReport, has_leader: bool) -> Option<bool> {
    let is_engaged = !report.replicas.is_empty();
    (is_engaged || report.is_reachable() || (has_leader && report.number.is_some())).then_some(is_engaged)
}

impl WitnessAlarms {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let this = Self::default();
        metrics.register(|registry| {
            registry.register("witness_configured", "Whether the cluster has a witness", this.configured.clone());
            registry.register(
                "witness_reachable",
                "Whether this node can use the witness's store",
                this.reachable.clone(),
            );
        });
        let engaged = Arc::clone(&this.engaged);
        let help = "Whether the witness is engaged, so that writes may be in one site only";
        on_scrape(metrics, move |scrape| scrape.gauge("witness_engaged", help, engaged.lock().map(i64::from)));
        this
    }

    pub(super) fn causes(&mut self, raft: &RaftNode, has_leader: bool) -> Causes {
        let report = raft.witness_report().map(|(_, report)| report);
        self.configured.set(report.is_some().into());
        *self.engaged.lock() = report.as_ref().map_or(Some(false), |report| is_engaged(report, has_leader));
        let report = report.unwrap_or_default();
        self.reachable.set(report.is_reachable().into());
        self.failing_since = report.error.as_ref().map(|_| self.failing_since.unwrap_or_else(clock::now));

        let is_overdue = self.failing_since.is_some_and(|since| since.elapsed() >= FAILING_MAX);
        // A learner needs the store only once it is promoted.
        let error = report.store_error().filter(|_| is_overdue && raft.roster().voters.contains(&raft.id()));
        let engaged = (!report.replicas.is_empty()).then(|| engaged(raft, &report, has_leader));
        let causes = error.map(unreachable).into_iter().chain(engaged).map(|cause| ("witness".to_owned(), cause));
        causes.chain(rolled_back(raft, has_leader)).chain(forked_leader(raft).or_else(|| lost_floor(raft))).collect()
    }
}

fn name_of(raft: &RaftNode, id: NodeId) -> String {
    raft.roster().members.get(&id).map_or_else(|| format!("member {id}"), |member| member.name.clone())
}

fn rolled_back(raft: &RaftNode, has_leader: bool) -> Option<(String, Cause)> {
    let evidence = raft.rollback_evidence()?;
    let (effect, action) = if has_leader {
        (
            "it may have lost votes",
            "stop any copy of this member; once the cluster is redundant, stop this node, empty its data directory and \
             start it",
        )
    } else {
        (
            "it can't be elected with the witness",
            "stop any copy of a member, and start the other members; if there is still no leader, they all lack \
             acknowledged writes: bring back this member's newer disk, run 'quorate recover' if an archive has those \
             writes, or accept their loss by restarting all members with --ignore-witness-floor and that entry",
        )
    };
    let detail = format!("this member's disk was rolled back, or a copy of it has run: {evidence}; {effect}");
    let cause = Cause { name: AlarmName::MemberForgot, since: None, detail, action };
    Some((name_of(raft, raft.id()), cause))
}

fn forked_leader(raft: &RaftNode) -> Option<(String, Cause)> {
    let (leader, entry) = raft.forked_leader()?;
    let name = name_of(raft, leader);
    let cause = Cause {
        name: AlarmName::MemberForgot,
        since: None,
        detail: format!(
            "{name} was elected although it lacks committed entry {entry}, so a disk was rolled back and there are two \
             histories; {} keeps its data, and rejects that leader",
            name_of(raft, raft.id())
        ),
        action: "stop the clients and all members, and copy their data directories; then run 'quorate recover' on a \
                 member whose history you keep (with a witness, add --fence-witness); see \
                 docs/runbooks.md#a-member-lost-acknowledged-entries",
    };
    // The leader need not be the member that was rolled back.
    Some(("cluster".to_owned(), cause))
}

fn lost_floor(raft: &RaftNode) -> Option<(String, Cause)> {
    let entry = raft.lost_floor()?;
    let cause = Cause {
        name: AlarmName::MemberForgot,
        since: None,
        detail: format!(
            "this member was elected without entry {entry}, which the witness requires; a disk was rolled back, and \
             acknowledged writes may be missing"
        ),
        action: "stop the clients; to get those writes back, stop all members, and run 'quorate recover' on the newer \
                 disk or restore the archive; to accept the loss, remove snapshots/lost.witness and restart this node",
    };
    Some(("cluster".to_owned(), cause))
}

fn unreachable(error: impl fmt::Display) -> Cause {
    Cause {
        name: AlarmName::WitnessUnreachable,
        since: None,
        detail: format!("this member can't use the witness, so losing the other site may stop the cluster: {error}"),
        action: "repair the store, the network or the credentials, or undelete missing objects; otherwise start all \
                 voters and replace the witness ('quorate member add --witness URL --replaces witness')",
    }
}

fn engaged(raft: &RaftNode, report: &WitnessReport, has_leader: bool) -> Cause {
    let members = raft.roster().members;
    let names = report.replicas.iter().map(|id| name_of(raft, *id)).collect::<Vec<_>>().join(", ");
    let (detail, action) = if has_leader || report.replicas.contains(&raft.id()) {
        (
            format!("new writes may be stored only on {names}; if that site fails, there is no failover"),
            if members.keys().all(|id| report.replicas.contains(id)) {
                "add members in the other site, or run 'quorate member remove witness'"
            } else if report.store_error().is_some() {
                "bring back any member that is down, and repair or replace the witness; redundancy needs both"
            } else {
                "start the other members, repair the link to them, or replace them; redundancy then returns by itself"
            },
        )
    } else {
        (
            format!("this member can't be elected, because acknowledged writes may be stored only on {names}"),
            "start those members, or repair the link to them; only if they are permanently lost, recover the cluster \
             here, which loses those writes",
        )
    };
    Cause { name: AlarmName::WitnessEngaged, since: None, detail, action }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_that_cannot_be_read_is_not_reported_as_on_standby() {
        let unread = WitnessReport { error: Some("timeout".to_owned().into()), ..WitnessReport::default() };
        assert_eq!([is_engaged(&unread, false), is_engaged(&unread, true)], [None, None]);
        let outdated = WitnessReport { number: Some(1), ..unread };
        assert_eq!([is_engaged(&outdated, false), is_engaged(&outdated, true)], [None, Some(false)]);
        let standby = WitnessReport { number: Some(1), ..WitnessReport::default() };
        assert_eq!(is_engaged(&standby, false), Some(false));
        let engaged = WitnessReport { replicas: [NodeId::new(1)].into(), ..outdated };
        assert_eq!(is_engaged(&engaged, false), Some(true));
    }
}
