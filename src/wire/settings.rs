//! The JSON response of `GET /v1/settings`: the settings of one node, without secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// The settings that a node runs with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SettingsReply {
    /// Each setting by its key in the configuration file; `null` if it is not set and has no fixed default. Empty for a
    /// node that is embedded in another program.
    #[schema(value_type = Object)]
    pub settings: BTreeMap<String, Value>,
    /// etcd's data directory, if the node was migrated in place, and etcd can still start there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unretired_etcd_dir: Option<String>,
}
