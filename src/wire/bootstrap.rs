//! The JSON types of `/v1/cluster/bootstrap`, with which an operator bootstraps a cluster of nodes that have `peers`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
