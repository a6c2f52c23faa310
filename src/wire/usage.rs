//! JSON types of the stored bytes and the writes by prefix.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::byte_fields::NameField;

/// The sums over one part of the keys or of the history. Add up the groups of all pages by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UsagePage {
    /// About the 500 largest groups of this part.
    pub groups: Vec<UsageGroup>,
    /// The sum of this part, including the groups that were left out.
    pub total: UsageTotal,
    /// Whether the sums of groups over several pages are only lower bounds. Never for stored bytes.
    pub approximate: bool,
    /// Whether writes in the window may be missing because they are compacted.
    pub compacted: bool,
    /// When the counted writes begin; `null` if they begin with the history, and for stored bytes.
    pub since_unix_ms: Option<u64>,
    /// The cursor of the next page; `null` on the last page.
    pub next_cursor: Option<String>,
}

/// The usage of a prefix or of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UsageGroup {
    /// The whole prefix or key.
    #[serde(flatten, serialize_with = "NameField::write", deserialize_with = "NameField::read")]
    #[schema(value_type = NameField)]
    pub name: Bytes,
    /// Whether the name is a key instead of a prefix.
    pub is_key: bool,
    /// Its usage.
    #[serde(flatten)]
    pub sum: UsageTotal,
}

/// A sum of keys or of writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UsageTotal {
    /// The number of keys, or of puts and deletes.
    pub count: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// How many of the writes are deletes.
    pub deletes: u64,
}

impl UsageTotal {
    pub(crate) fn include(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
        self.deletes += other.deletes;
    }
}
