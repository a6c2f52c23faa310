//! Decides what etcd's flags for the first start mean for a directory. It reads no file and calls no node.
//!
//! etcd ignores those flags once it has data, so they may be stale. The result is the source of members for the node's
//! own plan (`node::startup`).

use super::data::{Data, Facts};
use crate::config::{Addresses, NodeSettings};
use crate::types::{HostPort, InvalidValue};

/// What etcd's flags and variables say, besides the settings that they translate to.
#[derive(Debug, Clone, Default)]
pub(super) struct Flags {
    /// The peer address of a member that has moved since `--initial-cluster` was written.
    pub(super) moved_to: Option<HostPort>,
    /// Whether a discovery service can still be asked for the initial members.
    pub(super) can_discover: bool,
    /// Bitnami's scripts enable authentication in a new cluster if there is a root password. So a node with one never
    /// bootstraps a cluster, which would be open.
    pub(super) has_root_password: bool,
}

/// Where the node gets its members from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// From the settings as they are.
    AsGiven,
    /// From `--join` or its directory, but not from the list of initial members.
    WithoutList,
    /// From these addresses. It never bootstraps, and joins only a cluster that lists it.
    JoinIfListed(Vec<String>),
    /// It registers with the discovery service, and waits for the list.
    Discover,
    /// It reads the list from the discovery service, because its bootstrap may have been interrupted.
    Recall,
    Refuse(Refusal),
}

/// Why a node does not start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// Its migrated data is gone, and it knows no other member.
    LostMigrated,
    NoMembers,
    /// It has a root password, and could only bootstrap.
    RootPassword,
}

pub(super) fn plan(facts: &Facts, given: &NodeSettings, flags: &Flags) -> Step {
    let has_join = given.join.is_some();
    let others = other_members(facts, given);
    match (facts.data, &given.initial_cluster) {
        _ if given.peers.is_some() => Step::AsGiven,
        (Data::LostMigrated, _) if others.is_empty() && !facts.has_join_request => Step::Refuse(Refusal::LostMigrated),
        // kubeadm's first member lists only itself, and would bootstrap a second cluster if it lost its data.
        (Data::Migrated | Data::LostMigrated, _) => Step::JoinIfListed(others),
        // The list lacks the member's present name or address, and only gives the addresses for a rejoin.
        (Data::Node, Some(list))
            if flags.moved_to.is_some() || given.name.as_ref().is_none_or(|name| list.find(name).is_none()) =>
        {
            Step::JoinIfListed(others)
        }
        _ if facts.has_join_request => Step::AsGiven,
        (Data::Node, None) if flags.can_discover && !has_join && !facts.has_members_file => Step::Recall,
        (Data::Node, _) => Step::AsGiven,
        (Data::Empty, None) if has_join => Step::AsGiven,
        (Data::Empty, None) if flags.can_discover => Step::Discover,
        (Data::Empty, None) => Step::Refuse(Refusal::NoMembers),
        (Data::Empty, Some(_)) if !flags.has_root_password => Step::AsGiven,
        (Data::Empty, Some(_)) if has_join || facts.has_members_file => Step::WithoutList,
        (Data::Empty, Some(_)) if others.is_empty() || given.rejoin == Some(false) => {
            Step::Refuse(Refusal::RootPassword)
        }
        (Data::Empty, Some(_)) => Step::JoinIfListed(others),
    }
}

/// The peer addresses of all other members that the migration or the settings name.
fn other_members(facts: &Facts, given: &NodeSettings) -> Vec<String> {
    let name = facts.name.as_ref().or(given.name.as_ref());
    let listed = given.initial_cluster.iter().flat_map(|list| list.members());
    let listed = listed.filter(|member| Some(&member.name) != name).map(|member| &member.peer_addr);
    let listed = listed.filter(|address| Some(*address) != given.advertise_peer_addr.as_ref());
    let addresses = listed.chain(given.join.iter().flat_map(Addresses::all)).map(ToString::to_string);
    let mut others: Vec<String> = addresses.chain(facts.migrated_members.iter().cloned()).collect();
    others.sort();
    others.dedup();
    others
}

/// The settings with which `quorate serve` would take this step. The node runs from them.
pub(super) fn equivalent_settings(
    step: &Step,
    facts: &Facts,
    given: &NodeSettings,
    flags: &Flags,
) -> Result<NodeSettings, InvalidValue> {
    let mut settings = given.clone();
    settings.name = facts.name.clone().or(settings.name);
    settings.advertise_peer_addr = flags.moved_to.clone().or(settings.advertise_peer_addr);
    if facts.is_migrated() {
        settings.data_dir = Some(facts.data_dir.clone());
        // The node joins in the role that the cluster lists.
        settings.learner = None;
    }
    match step {
        Step::AsGiven | Step::Discover | Step::Recall | Step::Refuse(Refusal::NoMembers | Refusal::RootPassword) => {}
        Step::WithoutList | Step::Refuse(Refusal::LostMigrated) => settings.initial_cluster = None,
        Step::JoinIfListed(addresses) => {
            settings.initial_cluster = None;
            settings.join = (!addresses.is_empty()).then(|| addresses.join(",").parse::<Addresses>()).transpose()?;
            settings.replaces = if addresses.is_empty() { None } else { settings.name.clone() };
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const ALONE: &str = "initial_cluster = 'n1=h1:1'";
    const LISTED: &str = "initial_cluster = 'n1=h1:1,n2=h2:1'";
    const STALE: &str = "initial_cluster = 'old=h1:1,n2=h2:1'";
    const JOIN: &str = "join = 'h2:1'";

    fn given(line: &str) -> NodeSettings {
        let text = format!("name = 'n1'\nadvertise_peer_addr = 'h1:1'\n{line}");
        NodeSettings::from_toml(&text, Path::new("test.toml")).unwrap()
    }

    fn through(addresses: &[&str]) -> Step {
        Step::JoinIfListed(addresses.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn the_directory_and_the_flags_decide_where_the_members_come_from() {
        let plain = Flags::default();
        let moved = Flags { moved_to: "h9:1".parse().ok(), ..Flags::default() };
        let discovery = Flags { can_discover: true, ..Flags::default() };
        let password = Flags { has_root_password: true, ..Flags::default() };
        for (data, has_members_file, line, flags, expected) in [
            (Data::Empty, false, LISTED, &plain, Step::AsGiven),
            (Data::Empty, false, JOIN, &discovery, Step::AsGiven),
            (Data::Empty, false, "peers = 'h2:1'", &plain, Step::AsGiven),
            (Data::Empty, false, "", &plain, Step::Refuse(Refusal::NoMembers)),
            (Data::Empty, false, "", &discovery, Step::Discover),
            (Data::Empty, false, ALONE, &password, Step::Refuse(Refusal::RootPassword)),
            (Data::Empty, false, LISTED, &password, through(&["h2:1"])),
            (Data::Empty, true, ALONE, &password, Step::WithoutList),
            (Data::Node, true, LISTED, &password, Step::AsGiven),
            (Data::Node, true, STALE, &plain, through(&["h2:1"])),
            (Data::Node, true, LISTED, &moved, through(&["h2:1"])),
            (Data::Node, true, "", &discovery, Step::AsGiven),
            (Data::Node, false, "", &discovery, Step::Recall),
            (Data::Migrated, true, ALONE, &plain, through(&[])),
            (Data::LostMigrated, false, LISTED, &plain, through(&["h2:1"])),
            (Data::LostMigrated, false, ALONE, &plain, Step::Refuse(Refusal::LostMigrated)),
        ] {
            let facts = Facts { data, has_members_file, ..Facts::default() };
            assert_eq!(plan(&facts, &given(line), flags), expected, "{facts:?} {line} {flags:?}");
            let requested = plan(&Facts { has_join_request: true, ..facts }, &given(line), flags);
            assert!(matches!(requested, Step::AsGiven | Step::JoinIfListed(_)), "{data:?} {line}: {requested:?}");
        }
    }

    #[test]
    fn a_migrated_member_joins_only_a_cluster_that_lists_its_migrated_name() {
        let facts = Facts {
            data: Data::Migrated,
            data_dir: "etcd/quorate".into(),
            name: "8e9e".parse().ok(),
            migrated_members: vec!["h3:1".to_owned(), "h2:1".to_owned()],
            ..Facts::default()
        };
        let given = given(LISTED);
        let flags = Flags::default();
        let settings = equivalent_settings(&plan(&facts, &given, &flags), &facts, &given, &flags).unwrap();
        assert!(settings.initial_cluster.is_none());
        assert_eq!(settings.join, "h2:1,h3:1".parse().ok());
        assert_eq!([settings.name, settings.replaces], [facts.name.clone(), facts.name]);
        assert_eq!(settings.data_dir, Some(facts.data_dir));
    }
}
