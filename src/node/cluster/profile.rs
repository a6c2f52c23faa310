//! What a node reports about its cluster and its settings, at the end of its replies to probes and bootstrap messages.
//!
//! Earlier releases send no profile, and ignore one.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::security::SecuritySettings;
use crate::node::datadir::lineage::{Lineage, TokenDigest};
use crate::raft::FormerMembers;
use crate::types::ClusterId;

/// The settings of a node that other nodes compare with their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct ComparedSettings {
    pub(in crate::node) token: Option<TokenDigest>,
    pub(in crate::node) security: SecuritySettings,
}

/// A node's description of itself. The default is what is known about a node of an earlier release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Profile {
    /// `None` while the node has no identity.
    pub(in crate::node) cluster: Option<ClusterId>,
    pub(in crate::node) lineage: Lineage,
    pub(in crate::node) settings: ComparedSettings,
    /// Set on a node that was recently recovered or restored.
    pub(in crate::node) former_members: Option<FormerMembers>,
}

/// Follows a bootstrap probe to a configured address, because the node there may not list the caller in turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Introduction {
    pub(in crate::node) peer_addr: String,
    pub(in crate::node) cluster: ClusterId,
    pub(in crate::node) lineage: Lineage,
}

impl Profile {
    /// The token of the node's cluster. The setting counts only until a token is recorded.
    pub(in crate::node) fn token(&self) -> Option<TokenDigest> {
        self.lineage.token.or(self.settings.token)
    }

    pub(in crate::node) fn append_to(&self, reply: &[u8]) -> Bytes {
        postcard::to_io(self, reply.to_vec()).expect("plain data into a growing vector can't fail").into()
    }

    /// Decodes the bytes after a reply.
    pub(in crate::node) fn read(rest: &[u8]) -> Self {
        postcard::from_bytes(rest).unwrap_or_default()
    }
}
