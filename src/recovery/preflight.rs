//! What the report of `quorate recover` says besides the data: running members, unknown backup targets, and a second
//! history.

use std::path::Path;

use super::error::Error;
use super::node::nodes::Nodes;
use crate::node::Survivor;
use crate::raft::disputed_entry;
use crate::types::{LogPosition, Member};

/// An old member at whose address a process responds.
pub(crate) struct RespondingMember {
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    /// Whether the process reported the old cluster's id. TLS can hide the id.
    pub(crate) is_confirmed: bool,
}

/// The results of the checks.
pub(crate) struct Preflight {
    pub(crate) responding: Vec<RespondingMember>,
    /// Whether the result is only a copy beside the cluster.
    pub(crate) is_copy: bool,
    /// Why the safeguards forbid the recovery.
    pub(crate) refusal: Option<Error>,
    pub(crate) archive_warning: Option<&'static str>,
    /// An entry of this node that its last leader lacks.
    pub(crate) disputed_entry: Option<LogPosition>,
}

impl Preflight {
    /// `knows_config` says whether the node's `[[backup]]` blocks are known.
    pub(super) fn new(nodes: &Nodes, dir: &Path, survivor: &Survivor, knows_archive: bool, knows_config: bool) -> Self {
        let survey = survivor.survey();
        let responding = |Member { name, peer_addr, .. }: &Member| {
            let is_confirmed = nodes.of(survey.cluster).any(|node| node.peer_addr == *peer_addr);
            let member = RespondingMember { name: name.clone(), peer_addr: peer_addr.clone(), is_confirmed };
            (is_confirmed || nodes.unidentified.contains(peer_addr)).then_some(member)
        };
        let archive_warning = match (knows_archive, knows_config) {
            _ if survivor.identity().is_none() => None,
            (false, _) => Some("No archive is known. If the cluster has one, give --config or --archive."),
            (true, false) => Some("The directory records no [[backup]] target. If the node has one, give --config."),
            (true, true) => None,
        };
        Self {
            responding: survey.members.iter().filter_map(|(_, member, _)| responding(member)).collect(),
            is_copy: false,
            refusal: None,
            archive_warning,
            disputed_entry: disputed_entry(dir),
        }
    }
}
