//! Asks every address that a node knows which cluster runs there.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;

use crate::clock;
use crate::node::cluster::view::MemberReport;
use crate::node::context::Context;
use crate::node::datadir::last_members::LastMembers;
use crate::node::lifecycle::bootstrap::{
    CALL_TIMEOUT, FirstMembers, Request, Response, UNEXPECTED, announce, ask_with_profile,
};
use crate::node::peer_call::{MessageType, Recipient};
use crate::transport::Channel;
use crate::types::limits::FIRST_IDS;
use crate::types::{ClusterId, NodeId};

/// What responds at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Neighbour {
    /// A running member.
    Member(Recipient),
    /// A node that has an id in this cluster, and is starting or joining.
    Starting(ClusterId),
    /// A node that takes part in a bootstrap.
    Bootstrapping { name: String, has_id: bool },
    /// A node that waits for an identity.
    Waiting,
    /// No usable response, for this reason.
    Silent(String),
}

/// The neighbours by peer address.
pub(super) type Neighbourhood = BTreeMap<String, Neighbour>;

/// The peer addresses of this node's last membership.
pub(super) fn last_addresses(context: &Context) -> Vec<String> {
    LastMembers::read(context.local.directory().path()).map(|last| last.peer_addrs).unwrap_or_default()
}

/// The `given` addresses and those of the callers so far, except this node's own.
pub(super) fn with_callers(context: &Context, given: &[String]) -> BTreeSet<String> {
    let all = given.iter().cloned().chain(context.search.callers());
    all.filter(|address| *address != context.member.peer_addr).collect()
}

pub(super) async fn ask_all(context: &Context, addresses: BTreeSet<String>) -> Neighbourhood {
    let is_minority = context.local.requested_members().is_some_and(|members| !is_majority(&members, addresses.len()));
    let mut calls = Vec::new();
    for address in &addresses {
        calls.push(ask(context, address, is_minority));
    }
    let neighbours = join_all(calls).await;
    addresses.into_iter().zip(neighbours).collect()
}

async fn ask(context: &Context, address: &str, is_minority: bool) -> Neighbour {
    let reply = match is_minority {
        true => announce(&*context.transport, address, &context.member.peer_addr).await,
        false => ask_with_profile(&*context.transport, address, &Request::Probe, None).await,
    };
    let (response, profile) = match reply {
        Ok(reply) => reply,
        Err(why) => return Neighbour::Silent(why),
    };
    match response {
        Response::Identified { identity, initialized: true, .. } => {
            Neighbour::Member(Recipient { cluster: identity.cluster, to: identity.id })
        }
        Response::Identified { identity, .. } if identity.id.get() > FIRST_IDS => Neighbour::Starting(identity.cluster),
        Response::Identified { member, .. } => Neighbour::Bootstrapping { name: member.name, has_id: true },
        Response::Pristine { first_members, .. } if first_members.is_empty() => Neighbour::Waiting,
        Response::Pristine { member, .. } => Neighbour::Bootstrapping { name: member.name, has_id: false },
        Response::Refused(why) => profile.cluster.map_or(Neighbour::Silent(why), Neighbour::Starting),
        Response::EtcdOrigin(_) => Neighbour::Silent(UNEXPECTED.to_owned()),
    }
}

/// The clusters that were found, each with the addresses of its nodes.
pub(super) fn clusters(neighbours: &Neighbourhood) -> BTreeMap<ClusterId, Vec<String>> {
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for (address, neighbour) in neighbours {
        if let Neighbour::Member(Recipient { cluster, .. }) | Neighbour::Starting(cluster) = neighbour {
            clusters.entry(*cluster).or_default().push(address.clone());
        }
    }
    clusters
}

/// Names clusters and their addresses, for the operator.
pub(super) fn describe(clusters: &BTreeMap<ClusterId, Vec<String>>) -> String {
    let each = clusters.iter().map(|(cluster, addresses)| format!("cluster {cluster} at {}", addresses.join(", ")));
    each.collect::<Vec<_>>().join(" and ")
}

/// A node that takes part in a bootstrap of other `members`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OtherBootstrap<'a> {
    pub(super) name: &'a str,
    pub(super) address: &'a str,
    /// Whether it goes first: the bootstrap that has assigned an id does, or else the one with the first name.
    pub(super) has_precedence: bool,
}

pub(super) fn other_bootstrap<'a>(neighbours: &'a Neighbourhood, members: &FirstMembers) -> Option<OtherBootstrap<'a>> {
    let ranked = neighbours.iter().filter_map(|(address, neighbour)| match neighbour {
        Neighbour::Bootstrapping { name, has_id } => Some(((!has_id, name), address)),
        _ => None,
    });
    let (own, others): (Vec<_>, Vec<_>) = ranked.partition(|((_, name), _)| members.contains_key(*name));
    let own_rank = own.into_iter().map(|(rank, _)| rank).chain(members.keys().map(|name| (true, name))).min();
    let (rank, address) = others.into_iter().min()?;
    Some(OtherBootstrap { name: rank.1, address, has_precedence: Some(rank) < own_rank })
}

/// Why the silent nodes did not respond, unless `members` may bootstrap without them. A majority may, because two
/// majorities share a node, which takes only one id. A majority must wait too if a silent node is among the `callers`.
/// Behind a firewall that is open one way, a minority hears from all its peers, and bootstraps.
pub(super) fn missing_responses(
    neighbours: &Neighbourhood,
    members: &FirstMembers,
    callers: &[String],
) -> Option<String> {
    let is_minority = !is_majority(members, neighbours.len());
    let has_called = |address| callers.contains(address) && !members.values().any(|member| member == address);
    let silent = neighbours.iter().filter_map(|(address, neighbour)| match neighbour {
        Neighbour::Silent(why) if has_called(address) => {
            Some(format!("{address} has contacted this node, but can't be reached ({why})"))
        }
        Neighbour::Silent(why) if is_minority => Some(why.clone()),
        _ => None,
    });
    let silent: Vec<String> = silent.collect();
    (!silent.is_empty()).then(|| silent.join("; "))
}

fn is_majority(members: &FirstMembers, neighbours: usize) -> bool {
    members.len() * 2 > neighbours + 1
}

/// Whether a member of any cluster is running.
pub(super) fn has_member(neighbours: &Neighbourhood) -> bool {
    neighbours.values().any(|neighbour| matches!(neighbour, Neighbour::Member(_)))
}

/// The committed members of a cluster, if its leader responds at one of the addresses.
pub(super) async fn members_at_leader(
    context: &Context,
    addresses: BTreeSet<String>,
    cluster: ClusterId,
) -> Option<Vec<NodeId>> {
    let neighbours = ask_all(context, addresses).await;
    for (address, neighbour) in neighbours {
        let Neighbour::Member(recipient) = neighbour else { continue };
        if recipient.cluster != cluster {
            continue;
        }
        // The request of `cluster::view` consists of its recipient.
        let request = MessageType::View.encode(&recipient);
        let reply =
            context.transport.ask_anybody(&address, Channel::Control, request, clock::now() + CALL_TIMEOUT).await;
        if let Ok(reply) = reply
            && let Ok((MemberReport { leads: true, roster: Some(roster), .. }, _)) =
                MessageType::View.decode::<MemberReport>(&reply)
        {
            return Some(roster.members);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::node::cluster::profile::Introduction;
    use crate::node::{ArchiveConfig, MemberPolicy, Node, NodeConfig, NodeOptions, Origin, SearchSettings};
    use crate::raft::RaftConfig;
    use crate::transport::memory::Network;
    use crate::types::Member;

    #[test]
    fn of_two_bootstraps_the_one_with_an_id_or_else_with_the_first_name_has_precedence() {
        let members = FirstMembers::from([("n2".into(), "h:2".into()), ("n4".into(), "h:4".into())]);
        for (nodes, expected) in [
            (&[("n4", true)][..], None),
            (&[("n1", false), ("n3", false)], Some(true)),
            (&[("n3", false)], Some(false)),
            (&[("n3", true)], Some(true)),
            (&[("n1", false), ("n4", true)], Some(false)),
        ] {
            let node =
                |&(name, has_id): &(&str, bool)| (name.into(), Neighbour::Bootstrapping { name: name.into(), has_id });
            let neighbours = nodes.iter().map(node).collect();
            assert_eq!(other_bootstrap(&neighbours, &members).map(|other| other.has_precedence), expected, "{nodes:?}");
        }
    }

    #[test]
    fn only_a_majority_bootstraps_without_a_response_from_every_node() {
        for (members, responding, silent, may) in
            [(1, 2, 0, true), (1, 1, 1, false), (2, 1, 1, true), (2, 2, 1, false), (3, 2, 1, true)]
        {
            let all = [vec![Neighbour::Waiting; responding], vec![Neighbour::Silent("gone".into()); silent]].concat();
            let neighbours = (1..).map(|port: u16| format!("h:{port}")).zip(all).collect();
            let members = (0..members).map(|at: u8| (at.to_string(), String::new())).collect();
            assert_eq!(missing_responses(&neighbours, &members, &[]).is_none(), may, "{members:?} with {neighbours:?}");
        }
    }

    #[test]
    fn a_majority_does_not_bootstrap_beside_a_silent_node_that_has_called() {
        let members = FirstMembers::from([("n2".into(), "h:2".into()), ("n3".into(), "h:3".into())]);
        let neighbours = ["h:1", "h:3"].map(|address| (address.into(), Neighbour::Silent("refused".into()))).into();
        let missing = |caller: &str| missing_responses(&neighbours, &members, &[caller.to_owned()]);
        assert_eq!(
            ["h:1", "h:3"].map(missing),
            [Some("h:1 has contacted this node, but can't be reached (refused)".to_owned()), None]
        );
    }

    #[tokio::test]
    async fn a_node_knows_its_peers_its_last_members_and_only_the_callers_with_a_certificate() {
        let dir = crate::test_support::files::store_dir().unwrap();
        let cluster = ClusterId::new(7);
        LastMembers { cluster, me: NodeId::new(1), peer_addrs: vec!["last:1".into()] }.write(dir.path()).unwrap();
        let config = NodeConfig {
            data_dir: dir.path().to_owned(),
            member: Member { name: "n1".into(), peer_addr: "own:1".into(), ..Member::default() },
            origin: Origin::Directory,
            rejoins: true,
            policy: MemberPolicy::default(),
            raft: RaftConfig::small(dir.path()),
            archive: ArchiveConfig::default(),
        };
        let peers = vec!["own:1".to_owned(), "listed:1".to_owned()];
        let search = SearchSettings { peers: peers.clone(), ..SearchSettings::default() };
        let options = NodeOptions { search, ..NodeOptions::default() };
        let node = Node::open_with(options, &config, Arc::new(Network::new().endpoint("own:1"))).unwrap();
        let probe = |address: &str| {
            let caller =
                Introduction { peer_addr: address.to_owned(), cluster, lineage: Default::default(), claim: None };
            MessageType::Bootstrap.encode(&(Request::Probe, caller))
        };
        let handler = node.peer_handler();
        handler.handle(Channel::Control, probe("anonymous:1")).await.unwrap();
        let verified = crate::transport::PeerCaller {
            name: Some("n2".into()),
            has_certificate: true,
            is_local: false,
            may_be_outdated: false,
        };
        handler.handle_of(&verified, Channel::Control, probe("verified:1")).await.unwrap();
        for address in ["unlisted:1", "listed:1"] {
            handler.handle(Channel::Control, MessageType::Bootstrap.encode(&(Request::Probe, address))).await.unwrap();
        }
        assert_eq!(node.0.context.search.callers(), ["verified:1", "listed:1"]);
        let given = [peers, last_addresses(&node.0.context)].concat();
        assert_eq!(Vec::from_iter(with_callers(&node.0.context, &given)), ["last:1", "listed:1", "verified:1"]);
    }
}
