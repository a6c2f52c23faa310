//! The configuration that a node is started with.

use std::path::PathBuf;

use super::bootstrap::FirstMembers;
use crate::node::archiving::ArchiveConfig;
use crate::node::membership::{Join, MemberPolicy};
use crate::raft::RaftConfig;
use crate::types::Member;

/// The configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The name and the advertised addresses.
    pub member: Member,
    /// How the node gets its identity if the data directory has none.
    pub origin: Origin,
    /// Whether the node rejoins as a new member if its data is corrupt or missing.
    pub rejoins: bool,
    /// The automatic membership changes that the node makes as the leader.
    pub policy: MemberPolicy,
    /// The settings of Raft, the log and the state store.
    pub raft: RaftConfig,
    /// The settings of off-site backups.
    pub archive: ArchiveConfig,
}

/// How a node gets its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// From the data directory only. A node without one can't start.
    Directory,
    /// By bootstrapping a cluster of these initial members, which include this node.
    FirstMembers(FirstMembers),
    /// By joining an existing cluster.
    Join(Join),
}

impl Origin {
    pub(in crate::node) fn first_members(&self) -> Option<&FirstMembers> {
        if let Self::FirstMembers(first) = self { Some(first) } else { None }
    }
}

impl NodeConfig {
    /// The peer addresses of the other members in this configuration, or else in the setting `peers`.
    pub(in crate::node) fn addresses_of_others(&self, peers: &[String]) -> Vec<String> {
        let mut given: Vec<String> = match &self.origin {
            Origin::Directory => peers.to_vec(),
            Origin::FirstMembers(members) => members.values().cloned().collect(),
            Origin::Join(join) => join.addresses.clone(),
        };
        given.retain(|address| *address != self.member.peer_addr);
        given
    }
}
