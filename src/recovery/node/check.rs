//! The check at the end of a recovery or a rejoin: this node serves the new cluster, and no other cluster serves.

use std::time::Duration;

use super::nodes::{self, Nodes, POLL_PAUSE};
use super::site::Site;
use crate::clock;
use crate::node::{MemberState, NodeDescription, StoredMember};
use crate::raft::WitnessLocation;
use crate::recovery::error::Error;
use crate::types::{ClusterId, Revision};

/// A large node takes minutes to start or to catch up. After this long the command ends, and the node goes on.
const SERVE_TIMEOUT: Duration = Duration::from_mins(10);

/// How long the old leader may take to read the fence.
const FENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the reason for a wait is reported.
const NOTE_INTERVAL: Duration = Duration::from_secs(15);

/// The state of the new cluster and of the old one.
#[derive(Debug)]
pub(crate) struct Check {
    pub(crate) revision: Revision,
    pub(crate) voters: Vec<String>,
    /// How many voters the old cluster had; zero if that is unknown.
    pub(crate) former_voters: usize,
    /// The nodes that still run another cluster.
    pub(crate) old_members: Vec<String>,
    /// Whether one of them serves, so that clients can see two stores.
    pub(crate) old_cluster_serves: bool,
    /// The old cluster's witness, if the new cluster has none yet.
    pub(crate) missing_witness: Option<WitnessLocation>,
    pub(crate) suspended_targets: Vec<String>,
    pub(crate) paused_syncs: Vec<String>,
}

/// Waits until this node serves `cluster`, then asks the others. `former` is what the directory held before.
pub(super) async fn run(
    site: &Site<'_>,
    cluster: ClusterId,
    former: Option<&StoredMember>,
    has_fenced: bool,
) -> Result<Check, Error> {
    let own = wait_until_serving(site, cluster).await?;
    let fence_deadline = clock::now() + FENCE_TIMEOUT;
    loop {
        let nodes = Nodes::ask(site, former, None).await;
        let old = || nodes.others().filter(|node| node.cluster != Some(cluster));
        let old_cluster_serves = old().any(nodes::serves);
        if old_cluster_serves && has_fenced && clock::now() < fence_deadline {
            tokio::time::sleep(POLL_PAUSE).await;
            continue;
        }
        let former_witness = nodes.of(cluster).find_map(|node| node.state.as_ref()?.former_witness.clone());
        return Ok(Check {
            revision: own.revision,
            voters: own.members.into_iter().filter(|member| member.votes).map(|member| member.name).collect(),
            former_voters: nodes.of(cluster).map(|node| node.former_voters).max().unwrap_or_default(),
            old_members: nodes::names(old()),
            old_cluster_serves,
            missing_witness: former_witness.filter(|_| own.witness.is_none()),
            suspended_targets: own.suspended_targets,
            paused_syncs: own.paused_syncs,
        });
    }
}

async fn wait_until_serving(site: &Site<'_>, cluster: ClusterId) -> Result<MemberState, Error> {
    let began = clock::now();
    let mut noted = began;
    loop {
        let described = nodes::describe(&site.transport, &site.member.peer_addr).await;
        let reason = match described.and_then(|node| serving_state(node, cluster, site.is_learner)) {
            Ok(state) => return Ok(state),
            Err(reason) => reason,
        };
        if began.elapsed() > SERVE_TIMEOUT {
            return Err(Error::unavailable(format!(
                "this node does not serve cluster {cluster} yet: {reason}. See 'journalctl -u quorate', and run this \
                 command again to wait longer"
            )));
        }
        if noted.elapsed() > NOTE_INTERVAL {
            site.observer.note(&format!("still waiting for this node: {reason}"));
            noted = clock::now();
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

/// The node's state if it serves `cluster` in its final role, or else the reason why not.
fn serving_state(node: NodeDescription, cluster: ClusterId, is_learner: bool) -> Result<MemberState, String> {
    let Some(mut state) = node.state.filter(|_| node.cluster == Some(cluster)) else {
        return Err("it is starting, or joining the cluster".to_owned());
    };
    if let Some(reason) = state.not_ready.take() {
        return Err(reason);
    }
    // While a node replaces its earlier id, it is listed twice.
    let is_voter = state.members.iter().filter(|member| member.name == node.name).map(|member| member.votes).eq([true]);
    if is_voter || is_learner { Ok(state) } else { Err("it is catching up".to_owned()) }
}
