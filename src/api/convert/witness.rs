//! Converts the request for a witness, and adds the witness to the status of the cluster.

use std::collections::BTreeSet;

use serde_json::json;

use crate::node::ClusterStatus;
use crate::node::{Change, WitnessStatus};
use crate::types::NodeId;
use crate::wire::{AddWitnessRequest, ClusterReply, MemberRole, QuorumInfo, WitnessInfo};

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

impl ClusterReply {
    pub(crate) fn new(status: ClusterStatus, witness: Option<WitnessStatus>) -> Self {
        let mut cluster = Self::from(status);
        let Some(witness) = witness else { return Self { zones: cluster.count_zones(), ..cluster } };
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
        let mut zones = cluster.count_zones();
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
        Self { zones, witness: Some(witness), ..cluster }
    }
}
