//! JSON types of the requests that bootstrap a cluster, or add or change a member or the witness, and of their effect
//! on the quorum.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::cluster::MemberRole;

/// A node to add as a member. It must be running, with an empty directory and `--join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddMemberRequest {
    /// The name it was started with.
    pub name: String,
    /// `host:port` of its peer listener, as the other members dial it.
    pub peer_addr: String,
    /// The URL of its client listener; by default the one that the node advertises.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_url: Option<String>,
    /// Its zone (data centre); by default the one that the node advertises.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether it votes once it has caught up; a voter by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// How much it is preferred as the leader, from 0 to 255; 0 where this is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// The id of the member that it replaces, in one change, once it has caught up. Only for a voter.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "super::bytestring::number_if_any")]
    pub replaces: Option<u64>,
}

/// Changes to a member; omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateMemberRequest {
    /// Whether it votes. A learner votes once it has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// Its data centre; empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// How much it is preferred as the leader, from 0 to 255.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// Its name. The node must use this name from its next start on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `host:port` of its peer listener. The node must already be reachable there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_addr: Option<String>,
    /// The URL of its client listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_url: Option<String>,
}

/// The result of a membership change, or with `dry_run` its preview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberChangeReply {
    /// The id of the member; `null` for one that would be added.
    pub id: Option<u64>,
    /// Whether this was a dry run, which changes nothing.
    pub dry_run: bool,
    /// Whether the change is complete. If not, the leader completes it; `GET /v1/cluster` shows the progress.
    pub done: bool,
    /// The quorum before the change.
    pub before: QuorumReport,
    /// The quorum once the change is complete.
    pub after: QuorumReport,
    /// Warnings about the result, one sentence each.
    pub warnings: Vec<String>,
}

/// The voters and the quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumReport {
    /// How many members vote.
    pub voters: u64,
    /// How many of them must agree.
    pub needed: u64,
    /// How many of them are reachable now.
    pub reachable: u64,
    /// How many more of them may fail before writes stop.
    pub spare: u64,
    /// One entry per zone. Members without a zone are listed under an empty name.
    pub zones: Vec<ZoneReport>,
}

/// One data centre.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneReport {
    /// Its name.
    pub zone: String,
    /// Voters in it.
    pub voters: u64,
    /// Learners in it.
    pub learners: u64,
    /// Whether the voters elsewhere are a quorum without it.
    pub may_fail: bool,
}

/// The request that every initial member must accept.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct BootstrapRequest {
    /// The name and the advertised peer address of each initial member, including this node.
    pub(crate) members: BTreeMap<String, String>,
    /// Bootstrap even if a configured archive holds a cluster, or can't be read.
    #[serde(default)]
    pub(crate) ignore_archive: bool,
    /// Bootstrap even if one of the node's `peers` is silent, and the members are no majority of them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) ignore_silent_peers: bool,
}

/// Whether a node waits for a bootstrap.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct BootstrapReply {
    /// Its name.
    pub(crate) name: String,
    /// Its advertised peer address.
    pub(crate) peer_addr: String,
    /// Whether it has the setting `peers`, and is neither a member of a bootstrapped cluster nor rejoining one.
    pub(crate) waiting: bool,
    /// The initial members of the request that it has accepted; empty before a request, and after the bootstrap.
    pub(crate) members: BTreeMap<String, String>,
    /// What it waits for.
    pub(crate) reason: Option<String>,
}

/// A bucket or shared directory to add as the witness.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AddWitnessRequest {
    /// `s3://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, `gs://BUCKET/PREFIX` or `file:///FOLDER`.
    pub url: String,
    /// Options of the store that hold no secret, as for a backup target.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// A file with credentials on each member. It must be in the members' `backup_declare_allow`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<String>,
    /// The id of the witness that this one replaces.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "super::bytestring::number_if_any")]
    pub replaces: Option<u64>,
}

impl AddWitnessRequest {
    /// A witness that the members reach with the credentials in their environment.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }
}
