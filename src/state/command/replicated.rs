//! [`Replicated`]: everything that the payload of an operation declares. `operations` lists the payloads.

use bytes::Bytes;

use super::cost::SETTING;
use super::rejection::TxnAbort;
use super::{Command, Reply};
use crate::state::access::authorize::Authorizer;
use crate::state::disk::lost_values::LostValueCheck;
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::types::Term;

/// The kind of every command that needs [`Level::CHECKED_APPLY`], unless its operation is newer.
pub(in crate::state) const KIND_OF_LEVEL_NINE: u32 = 9;

/// The state that a command changes, and the command.
pub(in crate::state) struct ApplyContext<'a> {
    pub(in crate::state) store: &'a Store,
    pub(in crate::state) applied: &'a mut Applied,
    pub(in crate::state) command: &'a Command,
    /// The term of the command's log entry.
    pub(in crate::state) term: Term,
}

/// The payload of an operation. The defaults suit a small admin request that neither reads nor writes a user's value.
pub(in crate::state) trait Replicated {
    /// The newest command kind of this payload. A decoder stops at a kind that it does not know, so every addition to
    /// the encoding takes the next unused kind.
    const KIND: u32;

    /// The command kind of this value: the oldest one whose decoders can read it.
    fn kind(&self) -> u32 {
        Self::KIND
    }

    /// Below this format level, the operation is rejected instead of applied.
    fn needed_level(&self) -> Level;

    /// Applies the operation, or rejects it. The result must depend only on the command and the replicated state.
    fn apply(&self, context: ApplyContext<'_>) -> Result<Reply, TxnAbort>;

    /// Checks that the caller is authorized to run the operation.
    fn authorize(&self, authorizer: &Authorizer<'_>) -> Result<(), TxnAbort> {
        authorizer.admin()
    }

    /// An upper estimate of the work to apply the operation, in key lookups.
    fn cost(&self) -> usize {
        SETTING
    }

    /// The user keys and values that the operation may write or compare. They can repair a corrupt value.
    fn carried_values(&self) -> Vec<(&Bytes, &Bytes)> {
        Vec::new()
    }

    /// Whether every value that the operation stores has at most `bytes_max`.
    fn is_storable(&self, _bytes_max: usize) -> bool {
        true
    }

    /// Whether applying the operation may read a user's value that is lost.
    fn needs_lost_value(&self, _lost: &LostValueCheck<'_>) -> bool {
        false
    }
}
