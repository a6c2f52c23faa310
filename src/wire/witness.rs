//! JSON types of the witness: the request that adds it, and its status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

/// The status of the witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct WitnessInfo {
    /// Its id, with which it is removed or replaced.
    pub id: u64,
    /// The URL of its store; `null` without the admin permission.
    pub url: Option<String>,
    /// Whether writes may be stored only on `replicas`.
    pub engaged: bool,
    /// Whether `engaged` and `replicas` may be outdated, because neither a quorum nor the store responds.
    pub stale: bool,
    /// While it is engaged, the ids of the members that have all acknowledged writes.
    pub replicas: Vec<u64>,
    /// The ids of the responding voters that can't use its store.
    pub unreachable_from: Vec<u64>,
}
