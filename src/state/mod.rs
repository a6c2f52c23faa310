//! The replicated state machine: a multi-version (MVCC) key-value store with transactions and reads at a fixed
//! revision.
//!
//! It is synchronous and deterministic: the same log gives the same revisions, records and hash on every replica,
//! regardless of checkpoints and crashes. Applied changes go to memory first (the overlay), and checkpoints move them
//! to the engine. Readers see both as one. The log, threads, clocks and clients belong to other modules.

mod access;
mod apply;
pub mod command;
mod disk;
mod internal;
mod level;
mod mvcc;
mod read;
pub mod snapshot;
#[cfg(test)]
mod tests;

pub(crate) use access::caller::CLAIM_MAPPINGS_MAX;
pub use access::caller::{AuthenticatedCaller, Credential, Principal};
pub use access::permissions::{Grant, KeyScope, KeySpan, Permission, ScopedGrant};
pub use access::users::{ADMIN_ROLE, Token, User, UserChange, UserEdit, Users, swap_root_role};
pub(crate) use access::users::{
    ClashReason, CopyContext, CopyPlan, EntryId, EntryKind, SESSION_PREFIX, UserExport, UserRecords,
};
pub use apply::machine::StateMachine;
pub(crate) use apply::txn::LARGE_REPLY_BYTES_MAX;
pub use apply::txn::{REPLY_OVERHEAD_BYTES, TXN_REPLY_BYTES_MAX};
pub use apply::txn_command::OrderedTxn;
pub(crate) use apply::write_counts::WriteCounts;
pub(crate) use command::PastReads;
pub use command::batch::{Batch, BatchError, LogContent, LogEntry};
pub(crate) use command::copies::CopyEstimate;
pub(crate) use command::cost::INLINE_COST_MAX;
pub use command::rejection::{Denial, MirrorRejection, Rejection};
pub use command::txn_limits::TxnSize;
pub use command::{
    Compare, CompareOperator, CompareTarget, OpReply, Outcome, Query, Reply, RequestId, SortBy, Span, Txn, TxnOp,
    TxnReply,
};
pub(crate) use disk::backlog::WriteBacklog;
pub use disk::checkpoint::{CheckpointReport, CheckpointWork, Checkpointer};
pub use disk::compaction::CompactionReport;
pub(crate) use disk::disk_budget::{HasSpace, free_to_skip_flush, require_space, usable_space};
pub use disk::load::{LoadError, load};
pub(crate) use disk::load::{fill_from, fill_linking};
pub(crate) use disk::long_values::GarbageLimits;
pub(crate) use disk::long_values::repair::{ValueCopy, WantedValue, WantedValues};
pub(crate) use disk::lost_values::LostValues;
pub use disk::pinned::PinnedState;
pub(crate) use disk::slice::{Slice, SliceContents, SliceEntry};
pub use internal::backup_directories::BackupDirectory;
pub use internal::backup_targets::{TARGET_BYTES_MAX, TARGETS_MAX, TargetChange, Targets};
pub use internal::internal_keys::{InternalKey, InternalMark};
pub use internal::leases::{Expiry, Lease};
pub use internal::mirrors::{
    ComparisonProgress, ComparisonResult, LeasedStep, MIRRORS_MAX, Mirror, MirrorChange, MirrorProgress, MirrorStep,
    Mirrors, SourceLease,
};
pub use internal::quotas::{QUOTA_PREFIXES_BYTES_MAX, QUOTAS_MAX, Quota, QuotaChange, Quotas};
pub use level::Level;
pub use mvcc::record::{Change, Record, RecordMeta, RemovedRecords, VersionedRecord};
pub use mvcc::schema::Applied;
pub use mvcc::store::StateConfig;
pub use mvcc::timeline::Timeline;
pub(crate) use read::browse::{BrowsePage, subtree_of};
pub(crate) use read::history_hold::HistoryHold;
pub(crate) use read::key_history::{HistoryRead, KeyHistory, KeyVersion, OlderVersions};
pub(crate) use read::past_changes::{ChangePosition, PastChange};
pub(crate) use read::query::QueryResult;
pub use read::reader::StateReader;
pub(crate) use read::reply_size::{SizeLimits, put_replies_bytes};
pub(crate) use read::restore_rules::{BatchSize, LeaseRule, is_restored};
pub(crate) use read::undo::{
    ALL_OR_NOTHING_KEYS_MAX, LiveLeases, Undo, UndoAction, UndoMode, UndoOptions, UndoPage, UndoPageKind,
};
pub(crate) use read::usage::{UsageRead, UsageSum, UsageSums};
pub use read::view::{Digest, Page, RangeRead, StateView, ViewError};
pub(crate) use read::view_query::{QueryBudget, QueryError};
