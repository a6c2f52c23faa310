//! What this node has learned about other members: new addresses and rejected messages.

use super::RaftNode;
use crate::types::{ClusterId, NodeId};

impl RaftNode {
    /// Records that a member responds at `peer_addr`. That overrides its address in the membership, until the latter
    /// changes.
    pub fn found_at(&self, id: NodeId, peer_addr: &str) {
        let peers = &self.0.node.peers;
        peers.book.found_at(id, peer_addr);
        peers.transport.expect(peers.book.expected());
    }

    /// The address at which a member is called: where it was found, or else the one in the membership.
    pub(crate) fn address_of(&self, id: NodeId) -> Option<String> {
        self.0.node.peers.book.address(id)
    }

    /// Describes which member has recently rejected this node's messages, and why; `None` if none has.
    pub fn refusal(&self) -> Option<String> {
        self.0.server.refusals.recent()
    }

    /// Another cluster that has recently called this node as one of its members.
    pub(crate) fn calling_cluster(&self) -> Option<ClusterId> {
        self.0.server.refusals.recent_foreign_cluster()
    }
}
