//! Finds two clusters among the endpoints that claim the same member, as after a recovery beside running old members.
//!
//! Different cluster ids alone are no conflict: the endpoints may belong to unrelated clusters, or to a standby and its
//! source. One cluster's membership must list a node of the other.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;

use crate::cli::Failure;
use crate::cli::context::has_endpoint;
use crate::client::{Client, Error, Response};
use crate::types::{AlarmName, redact_url};
use crate::wire::{Code, MemberInfo, StatusReply};

/// The last reply of each endpoint, by its position.
pub(super) type Replies = BTreeMap<usize, Result<Response<StatusReply>, Error>>;

const ADVICE: &str = "clients can reach two different stores. After a recovery, run 'quorate node rejoin' on each old \
                      member; see docs/runbooks.md#two-clusters-share-addresses";

/// A node that belongs to a cluster.
struct Node<'a> {
    endpoint: &'a str,
    status: StatusReply,
    /// The members of its cluster; empty if they could not be read.
    members: Vec<MemberInfo>,
}

impl<'a> Node<'a> {
    /// Reads the status again, because the node may have joined another cluster since its last reply.
    async fn read(endpoint: &'a str, client: &Client) -> Option<Self> {
        let status = Box::pin(client.status()).await.ok()?.value;
        let cluster = Box::pin(client.cluster()).await.ok().map(|reply| reply.value);
        let members = cluster.filter(|cluster| cluster.cluster_id == status.cluster_id).map(|cluster| cluster.members);
        (status.cluster_id != 0).then(|| Self { endpoint, status, members: members.unwrap_or_default() })
    }

    /// Whether `other` is in another cluster, and has the name and an address of a member of this one.
    fn claims(&self, other: &Node<'_>) -> bool {
        let is_other = |member: &MemberInfo| {
            let is_at_endpoint = has_endpoint(&[other.endpoint.to_owned()], &member.client_url);
            let has_url = !member.client_url.is_empty() && member.client_url == other.status.client_url;
            // Clusters in separate networks may advertise equal addresses, but then each reaches its own member.
            is_at_endpoint || (!member.reachable && (has_url || member.peer_addr == other.status.peer_addr))
        };
        let mut peers = self.members.iter().filter(|member| member.id != self.status.id);
        self.status.cluster_id != other.status.cluster_id
            && peers.any(|member| member.name == other.status.name && is_other(member))
    }

    fn describe(&self) -> String {
        format!("{} at {}", self.status.name, redact_url(self.endpoint))
    }
}

/// The failure to report, if two clusters claim the same member. Makes no request if only one cluster has replied.
pub(super) async fn find(endpoints: &[String], clients: &[Client], replies: &Replies) -> Option<Failure> {
    let ids: BTreeSet<u64> = statuses(replies).map(|(_, status)| status.cluster_id).collect();
    let mut nodes = Vec::new();
    if ids.len() > 1 {
        let reads = statuses(replies).map(|(at, _)| Node::read(&endpoints[at], &clients[at]));
        nodes.extend(join_all(reads).await.into_iter().flatten());
    }
    let conflict = shared_member(&nodes).or_else(|| reported_by_alarm(endpoints, replies))?;
    Some(Failure::refused(conflict).with(ADVICE))
}

/// The nodes that have replied and belong to a cluster, with their positions.
fn statuses(replies: &Replies) -> impl Iterator<Item = (usize, &StatusReply)> {
    let all = replies.iter().filter_map(|(at, reply)| Some((*at, &reply.as_ref().ok()?.value)));
    all.filter(|(_, status)| status.cluster_id != 0)
}

fn shared_member(nodes: &[Node<'_>]) -> Option<String> {
    let mut pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other)));
    let (claiming, claimed) = pairs.find(|(one, other)| one.claims(other))?;
    let cluster = |id: u64| {
        let own = nodes.iter().filter(|node| node.status.cluster_id == id);
        format!("cluster {id} ({})", own.map(Node::describe).collect::<Vec<_>>().join(", "))
    };
    Some(format!(
        "two clusters claim the member {}: it serves {}, but is also a member of {}",
        claimed.status.name,
        cluster(claimed.status.cluster_id),
        cluster(claiming.status.cluster_id)
    ))
}

/// A cluster that rejects the credentials shows neither its id nor its members, but the other cluster has an alarm.
fn reported_by_alarm(endpoints: &[String], replies: &Replies) -> Option<String> {
    let rejecting = replies
        .iter()
        .filter(|(_, reply)| matches!(reply, Err(Error::Refused(problem)) if problem.code == Code::Unauthenticated));
    let rejecting: Vec<String> = rejecting.map(|(at, _)| redact_url(&endpoints[*at])).collect();
    if rejecting.is_empty() {
        return None;
    }
    statuses(replies).find_map(|(at, status)| {
        let alarm = status.alarms.iter().find(|alarm| alarm.name == AlarmName::OtherCluster.as_str())?;
        Some(format!(
            "the credentials are rejected at {}, and {} at {} reports a second cluster: {}",
            rejecting.join(", "),
            status.name,
            redact_url(&endpoints[at]),
            alarm.detail
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Member `id` of a cluster of n1 and n2, whose addresses are in `domain`. `reachable` is about the other member.
    fn node<'a>(endpoint: &'a str, cluster: u64, id: u64, domain: &str, reachable: bool) -> Node<'a> {
        let member = |number: u64| {
            json!({
                "id": number, "name": format!("n{number}"), "role": "voter", "zone": "",
                "peer_addr": format!("n{number}.{domain}:7481"),
                "client_url": format!("http://n{number}.{domain}:7480"),
                "reachable": reachable || number == id,
            })
        };
        let own = member(id);
        let status = json!({
            "name": own["name"], "id": id, "cluster_id": cluster, "version": "0.3.0", "role": "follower", "term": 1,
            "revision": 0, "compacted_revision": 0, "state_hash": "", "ready": true, "zone": "",
            "peer_addr": own["peer_addr"], "client_url": own["client_url"],
            "sizes": {"log_bytes": 0, "state_bytes": 0, "overlay_bytes": 0, "snapshot_bytes": 0},
            "timers": {"heartbeat_ms": 150, "election_min_ms": 500, "election_max_ms": 1000, "rtt_ms": 50},
        });
        let members = serde_json::from_value(json!([member(1), member(2)])).unwrap();
        Node { endpoint, status: serde_json::from_value(status).unwrap(), members }
    }

    #[test]
    fn a_member_is_claimed_twice_only_if_its_name_and_address_lead_to_the_other_cluster() {
        let [listed, forwarded, second] = ["http://n1.a:7480/", "http://127.0.0.1:1", "http://127.0.0.1:2"];
        for (case, endpoint, cluster, domain, reachable, expected) in [
            ("recovered", listed, 8, "a", false, true),
            ("recovered, and asked at another URL", forwarded, 8, "a", false, true),
            ("recovered on a machine that took over the name", listed, 8, "a", true, true),
            ("one cluster", listed, 7, "a", false, false),
            ("a standby with the same names", forwarded, 8, "b", false, false),
            ("equal addresses in separate networks", forwarded, 8, "a", true, false),
        ] {
            let old = node(second, 7, 2, "a", reachable);
            let new = node(endpoint, cluster, 1, domain, true);
            assert_eq!(shared_member(&[new, old]).is_some(), expected, "{case}");
        }
        let unlisted = Node { members: Vec::new(), ..node(second, 7, 2, "a", false) };
        assert!(!unlisted.claims(&node(listed, 8, 1, "a", true)));
    }
}
