//! What a node reports about its cluster and its settings, at the end of its replies to probes and bootstrap messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::resumption::ResumptionReport;
use super::security::SecuritySettings;
use crate::node::datadir::lineage::{Lineage, LineageTail, TokenDigest};
use crate::raft::FormerMembers;
use crate::types::{ClusterId, Term};

/// The settings of a node that other nodes compare with their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct ComparedSettings {
    pub(in crate::node) token: Option<TokenDigest>,
    pub(in crate::node) security: SecuritySettings,
}

/// A node's description of itself. A reply without a profile gets the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Profile {
    /// `None` while the node has no identity.
    pub(in crate::node) cluster: Option<ClusterId>,
    pub(in crate::node) lineage: Lineage,
    pub(in crate::node) settings: ComparedSettings,
    /// Set on a node that was recently recovered or restored.
    pub(in crate::node) former_members: Option<FormerMembers>,
    /// The highest term that the node has seen while its cluster had no entry.
    #[serde(skip)]
    pub(in crate::node) bootstrap_term: Term,
    /// Only in the reply to a probe of `cluster::probes`.
    #[serde(skip)]
    pub(in crate::node) resumption: Option<ResumptionReport>,
}

/// The fields of a profile that 0.4.0 lacks. They come last in a reply, where that release ignores them.
type ProfileTail = (LineageTail, Term, Option<ResumptionReport>);

/// The member that a cluster with a quorum has at the address that it calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Claim {
    pub(in crate::node) name: String,
    pub(in crate::node) peer_addr: String,
}

/// Follows a bootstrap probe to a configured address, because the node there may not list the caller in turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Introduction {
    pub(in crate::node) peer_addr: String,
    pub(in crate::node) cluster: ClusterId,
    pub(in crate::node) lineage: Lineage,
    /// Encoded after the other fields, because 0.4.0 lacks it.
    #[serde(skip)]
    pub(in crate::node) claim: Option<Claim>,
}

impl Profile {
    /// The token of the node's cluster. The setting counts only until a token is recorded.
    pub(in crate::node) fn token(&self) -> Option<TokenDigest> {
        self.lineage.token.or(self.settings.token)
    }

    pub(in crate::node) fn append_to(&self, reply: &[u8]) -> Bytes {
        let appended = postcard::serialize_with_flavor(&(self, self.tail()), reply.to_vec());
        appended.expect("plain data into a growing vector can't fail").into()
    }

    /// Decodes the bytes after a reply to a bootstrap message.
    pub(in crate::node) fn read(rest: &[u8]) -> Self {
        postcard::take_from_bytes::<Self>(rest).map(|(profile, tail)| profile.with_tail(tail)).unwrap_or_default()
    }

    pub(super) fn tail(&self) -> impl Serialize {
        (self.lineage.tail(), self.bootstrap_term, &self.resumption)
    }

    pub(super) fn with_tail(self, tail: &[u8]) -> Self {
        let (lineage, bootstrap_term, resumption): ProfileTail = postcard::from_bytes(tail).unwrap_or_default();
        Self { lineage: self.lineage.with_tail(lineage), bootstrap_term, resumption, ..self }
    }
}
