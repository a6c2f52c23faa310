//! What a node has found out about other members, beside how they are doing.
//!
//! Guarantees: nothing here decides anything. Leaves out: finding it out (`refusals`, `forgetting`; for addresses `node`).

use super::RaftNode;
use crate::raft::replication::lost_entries::Forgetful;
use crate::types::NodeId;

impl RaftNode {
    /// A member answers at this address, and not at the one in the membership: it is called there until that has another.
    pub fn found_at(&self, id: NodeId, peer_addr: &str) {
        let peers = &self.0.server.read_index.peers;
        peers.book.found_at(id, peer_addr);
        peers.transport.expect(peers.book.expected());
    }

    /// The address at which a member is called: where it was found, or else the one in the membership.
    pub(crate) fn address_of(&self, id: NodeId) -> Option<String> {
        self.0.server.read_index.peers.book.address(id)
    }

    /// That another member refuses this node's messages, which one, and why; `None` if none did of late.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.0.server.refusals.lately()
    }

    /// Members that were found to have forgotten what they had acknowledged to this node as leader, since it was started. Those
    /// that are no members any more are left out.
    #[must_use]
    pub fn forgetful(&self) -> Vec<Forgetful> {
        let forgetful = self.0.acknowledged.forgetful();
        if forgetful.is_empty() {
            return forgetful;
        }
        let members = self.roster().members;
        forgetful.into_iter().filter(|one| members.contains_key(&one.id)).collect()
    }
}
