//! The alarms and metrics for a witness that is engaged, or whose store this node can't use.

use std::fmt;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::cause::{Cause, Causes};
use crate::clock::{self, Instant};
use crate::raft::{RaftNode, WitnessReport};

/// How long the store may fail without an alarm.
const FAILING_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct WitnessAlarms {
    failing_since: Option<Instant>,
    configured: Gauge,
    reachable: Gauge,
    engaged: Gauge,
}

impl WitnessAlarms {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let this = Self::default();
        registry.register("witness_configured", "Whether the cluster has a witness", this.configured.clone());
        registry.register("witness_reachable", "Whether this node can use the witness's store", this.reachable.clone());
        let help = "Whether the witness is engaged, so that writes may be in one site only";
        registry.register("witness_engaged", help, this.engaged.clone());
        this
    }

    pub(super) fn causes(&mut self, raft: &RaftNode, has_leader: bool) -> Causes {
        let report = raft.witness_report().map(|(_, report)| report);
        self.configured.set(report.is_some().into());
        let report = report.unwrap_or_default();
        self.reachable.set(report.is_reachable().into());
        self.engaged.set((!report.replicas.is_empty()).into());
        self.failing_since = report.error.as_ref().map(|_| self.failing_since.unwrap_or_else(clock::now));

        let is_overdue = self.failing_since.is_some_and(|since| since.elapsed() >= FAILING_MAX);
        // A learner needs the store only once it is promoted.
        let error = report.error.as_ref().filter(|_| is_overdue && raft.roster().voters.contains(&raft.id()));
        let engaged = (!report.replicas.is_empty()).then(|| engaged(raft, &report, has_leader));
        error.map(unreachable).into_iter().chain(engaged).map(|cause| ("witness".to_owned(), cause)).collect()
    }
}

fn unreachable(error: impl fmt::Display) -> Cause {
    Cause {
        name: "witness_unreachable",
        since: None,
        detail: format!("this member can't use the witness, so losing the other site may stop the cluster: {error}"),
        action: "repair the store, the network or the credentials; if objects are missing or corrupt, replace the \
                 witness ('quorate member add --witness URL --replaces witness')",
    }
}

fn engaged(raft: &RaftNode, report: &WitnessReport, has_leader: bool) -> Cause {
    let members = raft.roster().members;
    let name = |id| members.get(id).map_or_else(|| format!("member {id}"), |member| member.name.clone());
    let names = report.replicas.iter().map(name).collect::<Vec<_>>().join(", ");
    let (detail, action) = if has_leader || report.replicas.contains(&raft.id()) {
        (
            format!("new writes may be stored only on {names}; if that site fails, there is no failover"),
            if members.keys().all(|id| report.replicas.contains(id)) {
                "add members in the other site, or run 'quorate member remove witness'"
            } else if report.error.is_some() {
                "bring back any member that is down, and repair or replace the witness; redundancy needs both"
            } else {
                "start the other members, repair the link to them, or replace them; redundancy then returns by itself"
            },
        )
    } else {
        (
            format!("this member can't be elected, because acknowledged writes may be stored only on {names}"),
            "start those members, or repair the link to them; only if they are permanently lost, run 'quorate recover' \
             here, which loses those writes",
        )
    };
    Cause { name: "witness_engaged", since: None, detail, action }
}
