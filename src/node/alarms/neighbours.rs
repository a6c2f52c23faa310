//! The alarms for what other nodes report: another cluster's id, or different security settings.

use std::collections::BTreeMap;

use super::cause::{Cause, Causes};
use crate::node::cluster::probes::Prober;
use crate::node::cluster::security::SecuritySettings;
use crate::node::cluster::split_guard::Hold;
use crate::node::context::Context;
use crate::raft::RaftNode;
use crate::types::{AlarmName, ClusterId};

pub(super) fn neighbour_causes(context: &Context, prober: &Prober, raft: &RaftNode) -> Causes {
    let causes = other_cluster(context, raft).into_iter().chain(security_differs(context, prober, raft));
    causes.map(|cause| ("members".to_owned(), cause)).collect()
}

fn other_cluster(context: &Context, raft: &RaftNode) -> Option<Cause> {
    let name = AlarmName::OtherCluster;
    if let Some(Hold { detail, action }) = context.split_guard.hold(raft) {
        return Some(Cause { name, since: None, detail: format!("this node serves no data: {detail}"), action });
    }
    let others = context.split_guard.others();
    let found = others.iter().map(|(address, other)| format!("cluster {} runs at {address}", other.id));
    let caller = raft.calling_cluster().map(|cluster| format!("cluster {cluster} calls this node as its member"));
    let evidence: Vec<String> = found.chain(caller).collect();
    let parent = context.local.directory().lineage().parent.filter(|parent| *parent != ClusterId::ZERO);
    let origin = parent.map(|parent| format!(" (restored from cluster {parent})")).unwrap_or_default();
    (!evidence.is_empty()).then(|| Cause {
        name,
        since: None,
        detail: format!("this is cluster {}{origin}, but {}", context.cluster_id(), evidence.join(", and ")),
        action: "clients may reach two different stores: stop the nodes of the wrong cluster, or correct the addresses \
                 in the configuration; see docs/runbooks.md#two-clusters-share-addresses",
    })
}

fn security_differs(context: &Context, prober: &Prober, raft: &RaftNode) -> Option<Cause> {
    let mut profiles = prober.profiles();
    profiles.insert(raft.id(), context.local.profile());
    profiles.retain(|_, profile| profile.cluster == Some(context.cluster_id()));
    let mut members = BTreeMap::new();
    for (id, member) in raft.roster().members {
        members.extend(profiles.remove(&id).map(|profile| (member.name, profile.settings.security)));
    }
    let detail = SecuritySettings::differences(&members, !raft.reader().applied().users.auth_enabled())?;
    Some(Cause { name: AlarmName::SecurityDiffers, since: None, detail, action: SecuritySettings::ACTION })
}
