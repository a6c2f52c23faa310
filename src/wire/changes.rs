//! JSON types for the past changes of a prefix, their writers, and their undo.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bytestring::{KeyField, PrefixField};

/// One page of past changes, newest first.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ChangesPage {
    /// The last revision of the span.
    pub(crate) revision: u64,
    /// Changes up to this revision are compacted.
    pub(crate) compacted_revision: u64,
    /// Whether a part of the span is compacted.
    pub(crate) truncated: bool,
    /// Revisions, deleted keys or mass deletes, as `view` says. A mass delete that continues on the next page is
    /// repeated there, with the same `revision` and its new totals.
    pub(crate) events: Vec<ChangeEvent>,
    /// With `view=summary`: the periods with changes. Add up the periods of all pages.
    pub(crate) periods: Vec<ChangePeriod>,
    /// The length of a period.
    pub(crate) period_ms: u64,
    /// The cursor of the next page; `null` on the last page. A page can be empty although it has one.
    pub(crate) next_cursor: Option<String>,
}

/// Changes that belong together.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ChangeEvent {
    /// Its first revision. To undo it, go back to the revision before.
    pub(crate) first_revision: u64,
    /// Its last revision.
    pub(crate) revision: u64,
    /// The earliest time that it can have begun, in milliseconds since the Unix epoch; `null` if unknown.
    pub(crate) time_min_unix_ms: Option<u64>,
    /// The latest time that it can have begun; `null` if unknown.
    pub(crate) time_max_unix_ms: Option<u64>,
    /// How many keys were put.
    pub(crate) puts: u64,
    /// How many keys were deleted.
    pub(crate) deletes: u64,
    /// Whether it is a mass delete.
    pub(crate) mass_delete: bool,
    /// Its first key.
    #[serde(flatten, serialize_with = "KeyField::write", deserialize_with = "KeyField::read")]
    #[schema(value_type = KeyField)]
    pub(crate) key: Bytes,
    /// A prefix of all its keys: their deepest common folder, or the requested prefix if that is longer.
    #[serde(flatten, serialize_with = "PrefixField::write", deserialize_with = "PrefixField::read")]
    #[schema(value_type = PrefixField)]
    pub(crate) prefix: Bytes,
}

/// The changes in one period of time.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ChangePeriod {
    /// Its start, in milliseconds since the Unix epoch; `null` for changes whose time is unknown.
    pub(crate) start_unix_ms: Option<u64>,
    /// How many keys were put.
    pub(crate) puts: u64,
    /// How many keys were deleted.
    pub(crate) deletes: u64,
}

/// One page of a search for the writers of revisions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct WritersPage {
    /// The revisions that the audit log has a record of.
    pub(crate) writers: Vec<RevisionWriter>,
    /// The members that did not respond. The writes that they received are missing.
    pub(crate) silent: Vec<String>,
    /// The cursor of the next page; `null` on the last page.
    pub(crate) next_cursor: Option<String>,
}

/// The caller whose request created a revision.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RevisionWriter {
    /// The revision.
    pub(crate) revision: u64,
    /// The user; `null` if authentication was disabled.
    pub(crate) user: Option<String>,
    /// The address that the request came from.
    pub(crate) client: Option<String>,
}

/// One page of an undo, previewed or written.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct UndoReply {
    /// The revision that the keys go back to.
    pub(crate) to_revision: u64,
    /// Whether later revisions than `to_revision` may precede the requested time by a second or more.
    pub(crate) approximate: bool,
    /// Keys that changed after this revision are not written.
    pub(crate) preview_revision: u64,
    /// The revision of the store after this request.
    pub(crate) revision: u64,
    /// Whether one transaction puts back every key, except lock claims. It is false if any other key is skipped. A
    /// write can skip more keys than its preview; `all_or_nothing` rejects it if they have changed.
    pub(crate) atomic: bool,
    /// Whether the keys that are not skipped fit in one transaction.
    #[serde(default)]
    pub(crate) single_transaction: bool,
    /// How many keys of this page prevent an all-or-nothing undo.
    #[serde(default)]
    pub(crate) conflict_count: u64,
    /// How many keys of this page are changed or deleted although they are on a live lease.
    #[serde(default)]
    pub(crate) leased_count: u64,
    /// The first 20 of those keys.
    #[serde(default)]
    pub(crate) leased_items: Vec<UndoItem>,
    /// Present if `leased_count` is not 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
    /// How many keys of this page have each action. Actions without keys are absent.
    pub(crate) counts: std::collections::BTreeMap<String, u64>,
    /// The keys of this page in order. A summary and a write list only the first 20 of each action.
    pub(crate) items: Vec<UndoItem>,
    /// The cursor of the next page; `null` on the last page. A page can be empty although it has one.
    pub(crate) next_cursor: Option<String>,
}

/// What an undo does with one key.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct UndoItem {
    /// `create`, `change` or `delete`. Or the reason why the key is not written: `already_restored`, `conflict` (it
    /// changed after the preview), `lock_claim`, `lease_ended`, `mirrored`, `changed_later` (with `mode=revert`),
    /// `recreated` (with `mode=undelete`), `live_lease` or `detached` (see `live_leases`).
    pub(crate) action: String,
    /// The key.
    #[serde(flatten, serialize_with = "KeyField::write", deserialize_with = "KeyField::read")]
    #[schema(value_type = KeyField)]
    pub(crate) key: Bytes,
}
