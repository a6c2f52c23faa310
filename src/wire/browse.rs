//! JSON types for browsing: a level of the key tree, a key search, the history of a key, usage by prefix, listings of
//! leases and locks, and the syntax check of a value.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring;
use super::bytestring::{KeyField, NameField, ValueField};
use super::kv::any_of;
use super::{LeasesReply, Listing, Record};
use crate::types::Revision;

/// The responses of `GET /v1/kv`, for the OpenAPI document.
pub(crate) struct AnyListing;

any_of!(AnyListing: Listing, TreePage, SearchPage);

/// The responses of `GET /v1/leases`, for the OpenAPI document.
pub(crate) struct AnyLeasesPage;

any_of!(AnyLeasesPage: LeasesReply, LeaseDetailsPage);

/// One page of a listing with a delimiter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TreePage {
    /// The revision that every page of this listing is read at.
    pub revision: u64,
    /// The keys without a delimiter after the prefix, in the requested order.
    pub items: Vec<Record>,
    /// The subtrees whose prefixes are UTF-8, in the requested order. Each is a whole prefix that ends with the delimiter.
    pub prefixes: Vec<String>,
    /// The other subtrees, in base64; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefixes_base64: Vec<String>,
    /// The cursor of the next page; `null` on the last page.
    pub next_cursor: Option<String>,
}

impl TreePage {
    pub(crate) fn new(revision: Revision, items: Vec<Record>, prefixes: &[Bytes], next_cursor: Option<String>) -> Self {
        let (prefixes, prefixes_base64) = bytestring::split(prefixes);
        Self { revision: revision.get(), items, prefixes, prefixes_base64, next_cursor }
    }

    /// The prefixes of all subtrees as bytes, in ascending order.
    ///
    /// # Errors
    /// An entry of `prefixes_base64` is not base64.
    pub fn prefix_bytes(&self) -> Result<Vec<Bytes>, String> {
        bytestring::join(&self.prefixes, &self.prefixes_base64)
    }
}

/// One page of a key search. It can be empty although there is a next page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SearchPage {
    /// The revision that every page of this search is read at.
    pub revision: u64,
    /// The matching keys, in the requested order.
    pub items: Vec<Record>,
    /// How many keys were examined for this page.
    pub examined: u64,
    /// The cursor of the next page; `null` on the last page.
    pub next_cursor: Option<String>,
}

/// One page of the versions of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The key.
    #[serde(flatten, serialize_with = "KeyField::write", deserialize_with = "KeyField::read")]
    #[schema(value_type = KeyField)]
    pub key: Bytes,
    /// The revision that was read.
    pub revision: u64,
    /// The oldest revision that can be read. The oldest version can be from before it.
    pub compacted_revision: u64,
    /// Newest first.
    pub versions: Vec<KeyVersion>,
    /// The `revision` of the next page; `null` on the last page.
    pub next_revision: Option<u64>,
    /// What precedes the oldest version of this page.
    pub older: OlderVersions,
}

/// What precedes the oldest version of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OlderVersions {
    /// More versions, on the next page.
    Kept,
    /// Nothing: the key had no earlier version.
    None,
    /// Versions that were compacted.
    Compacted,
    /// The key may have existed and been deleted in the compacted history.
    Unknown,
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VersionKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// One change of a key. A delete has only `type`, `mod_revision` and the times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct KeyVersion {
    /// Whether the key was put or deleted.
    #[serde(rename = "type")]
    pub kind: VersionKind,
    /// The revision of the change.
    pub mod_revision: u64,
    /// The revision that created the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_revision: Option<u64>,
    /// How many revisions have written the key since it was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The lease that the key was attached to; 0 for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// `lease` as a signed decimal string, which no JSON parser rounds. Absent for 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_string: Option<String>,
    /// The value; `None` if only keys were requested.
    #[serde(flatten, serialize_with = "ValueField::write", deserialize_with = "ValueField::read")]
    #[schema(value_type = ValueField)]
    pub value: Option<Bytes>,
    /// The length of the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_bytes: Option<u64>,
    /// The earliest time that the change can have, in milliseconds since the Unix epoch; `null` if unknown.
    pub time_min_unix_ms: Option<u64>,
    /// The latest time that the change can have; `null` if unknown. The time is exact if the two are equal.
    pub time_max_unix_ms: Option<u64>,
}

/// A page of leases with their remaining times and first keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LeaseDetailsPage {
    /// In the order of their ids.
    pub leases: Vec<LeaseDetails>,
    /// Whether there are more. Request them with `after` set to the last id.
    pub more: bool,
}

/// A lease in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LeaseDetails {
    /// The lease id.
    pub id: u64,
    /// `id` as a signed decimal string, which no JSON parser rounds.
    pub id_string: String,
    /// The TTL in seconds.
    pub ttl_seconds: u64,
    /// The remaining time in whole seconds; `null` if the leader did not report it.
    pub remaining_seconds: Option<u64>,
    /// The user who granted it; `null` if authentication was disabled.
    pub owner: Option<String>,
    /// How many of its keys the caller is authorized to read, up to 100.
    pub key_count: u64,
    /// Whether it has more keys than were counted.
    pub more_keys: bool,
    /// Up to three of its keys, as far as they are UTF-8.
    pub keys: Vec<String>,
    /// The others among those three, in base64; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys_base64: Vec<String>,
}

impl LeaseDetails {
    /// The fields `keys` and `keys_base64`.
    pub(crate) fn split_keys(keys: &[Bytes]) -> (Vec<String>, Vec<String>) {
        bytestring::split(keys)
    }
}

/// One page of locks and elections. It can be empty although there is a next page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LocksPage {
    /// The revision that this page was read at.
    pub revision: u64,
    /// In the order of their holders' keys.
    pub locks: Vec<LockDetails>,
    /// The cursor of the next page; `null` on the last page.
    pub next_cursor: Option<String>,
}

/// A lock that is held. An election is a lock whose holder has a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LockDetails {
    /// The name of the lock.
    #[serde(flatten, serialize_with = "NameField::write", deserialize_with = "NameField::read")]
    #[schema(value_type = NameField)]
    pub name: Bytes,
    /// The holder.
    pub holder: LockClaim,
    /// How many clients wait for the lock.
    pub waiter_count: u64,
    /// The first ten of them, in queue order.
    pub waiters: Vec<LockClaim>,
}

/// The key of a holder or a waiter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LockClaim {
    /// The key.
    #[serde(flatten, serialize_with = "KeyField::write", deserialize_with = "KeyField::read")]
    #[schema(value_type = KeyField)]
    pub key: Bytes,
    /// The lease of the key.
    pub lease: u64,
    /// `lease` as a signed decimal string, which no JSON parser rounds.
    pub lease_string: String,
    /// The fencing token that the client has, or will get.
    pub fencing_token: u64,
    /// The value; `None` if it is longer than 1 KiB.
    #[serde(flatten, serialize_with = "ValueField::write", deserialize_with = "ValueField::read")]
    #[schema(value_type = ValueField)]
    pub value: Option<Bytes>,
    /// The length of the value.
    pub value_bytes: u64,
    /// The TTL of the lease in seconds.
    pub ttl_seconds: u64,
    /// The remaining time of the lease in whole seconds; `null` if the leader did not report it.
    pub remaining_seconds: Option<u64>,
}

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

/// The result of a syntax check.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SyntaxReply {
    /// `null` if the text is valid.
    pub(crate) error: Option<SyntaxErrorInfo>,
}

/// Where and why a text does not parse.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SyntaxErrorInfo {
    /// The line, from 1.
    pub(crate) line: usize,
    /// The column in characters, from 1.
    pub(crate) column: usize,
    /// The cause. Its wording may change between releases.
    pub(crate) message: String,
}
