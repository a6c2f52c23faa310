//! The replicated state machine: a multi-version (MVCC) key-value store with transactions and reads at a fixed
//! revision.
//!
//! It is synchronous and deterministic: the same log gives the same revisions, records and hash on every replica,
//! regardless of checkpoints and crashes. Applied changes go to memory first (the overlay), and checkpoints move them
//! to the engine. Readers see both as one. The log, threads, clocks and clients belong to other modules.

mod authorize;
mod backlog;
mod backup_directories;
mod backup_targets;
mod batch;
mod browse;
mod cache;
mod caller;
mod checkpoint;
pub mod command;
mod compaction;
mod compare;
mod config;
mod copies;
mod cost;
mod counts;
mod disk_budget;
mod gaps;
mod history;
mod history_hold;
mod internal;
mod internal_keys;
mod interval;
mod key_history;
mod leases;
mod level;
mod load;
mod log_entry;
mod long_values;
mod lost_values;
mod machine;
mod mirrors;
mod nesting;
mod overlay;
mod past_changes;
mod past_reads;
mod permissions;
mod pinned;
mod query;
mod quotas;
mod read_ahead;
mod read_only;
mod reader;
mod recent_times;
mod record;
mod rejection;
mod replay;
mod replica_fault;
mod reply_size;
mod responses;
mod restore_rules;
mod rows;
mod scan;
mod schema;
mod scopes;
mod scrub;
mod slice;
pub mod snapshot;
mod space;
mod statistics;
mod store;
mod sweep;
mod sweep_plan;
#[cfg(test)]
mod tests;
mod timeline;
mod txn;
mod txn_access;
mod txn_limits;
mod txn_reads;
mod undo;
mod usage;
mod users;
mod value_origins;
mod version_chain;
mod view;
mod view_query;
mod write_counts;

pub(crate) use backlog::WriteBacklog;
pub use backup_targets::{ExtendedState, TARGET_BYTES_MAX, TARGETS_MAX, TargetChange, Targets};
pub use batch::{Batch, BatchError};
pub(crate) use browse::{BrowsePage, subtree_of};
pub(crate) use caller::CLAIM_MAPPINGS_MAX;
pub use caller::{Credential, Identity, Principal};
pub use checkpoint::{CheckpointReport, CheckpointWork, Checkpointer};
pub use command::{
    Compare, CompareOperator, CompareTarget, OpReply, Outcome, Query, Reply, RequestId, SortBy, Span, Txn, TxnOp,
    TxnReply,
};
pub use compaction::CompactionReport;
pub use config::StateConfig;
pub(crate) use copies::CopyEstimate;
pub(crate) use cost::INLINE_COST_MAX;
pub(crate) use disk_budget::{HasSpace, require_space};
pub(crate) use history_hold::HistoryHold;
pub use internal_keys::{InternalKey, InternalMark};
pub(crate) use key_history::{HistoryRead, KeyHistory, KeyVersion, OlderVersions};
pub use leases::Lease;
pub use level::Level;
pub use load::{LoadError, fill, load};
pub(crate) use load::{fill_from, fill_linking};
pub use log_entry::{LogContent, LogEntry};
pub(crate) use long_values::GarbageLimits;
pub(crate) use long_values::repair::{ValueCopy, WantedValue, WantedValues};
pub(crate) use lost_values::LostValues;
pub use machine::StateMachine;
pub use mirrors::{
    ComparisonProgress, ComparisonResult, LeasedStep, MIRRORS_MAX, Mirror, MirrorChange, MirrorProgress, MirrorStep,
    Mirrors, SourceLease,
};
pub(crate) use past_changes::{ChangePosition, PastChange};
pub(crate) use past_reads::PastReads;
pub use permissions::{Grant, KeySpan, Permission, ScopedGrant};
pub use pinned::PinnedState;
pub(crate) use query::QueryResult;
pub use quotas::{QUOTA_PREFIXES_BYTES_MAX, QUOTAS_MAX, Quota, QuotaChange, Quotas};
pub use reader::StateReader;
pub use record::{Change, Record, RecordMeta, RemovedRecords, VersionedRecord};
pub use rejection::{Denial, MirrorRejection, Rejection};
pub(crate) use reply_size::{SizeLimits, put_replies_bytes};
pub(crate) use responses::ResponseUsage;
pub(crate) use restore_rules::{BatchSize, LeaseRule, is_restored};
pub use schema::Applied;
pub use scopes::KeyScope;
pub(crate) use slice::{Slice, SliceContents, SliceEntry};
pub use timeline::Timeline;
pub(crate) use txn::LARGE_REPLY_BYTES_MAX;
pub use txn::{REPLY_OVERHEAD_BYTES, TXN_REPLY_BYTES_MAX};
pub use txn_limits::TxnSize;
pub(crate) use undo::{
    ALL_OR_NOTHING_KEYS_MAX, LiveLeases, Undo, UndoAction, UndoMode, UndoOptions, UndoPage, UndoPageKind,
};
pub(crate) use usage::{UsageRead, UsageSum, UsageSums};
pub use users::{ADMIN_ROLE, Token, User, UserChange, UserEdit, Users, swap_root_role};
pub(crate) use users::{ClashReason, CopyContext, CopyPlan, EntryId, EntryKind, SESSION_PREFIX, UserExport};
pub use view::{Digest, Page, RangeRead, StateView, ViewError};
pub(crate) use view_query::{QueryBudget, QueryError};
pub(crate) use write_counts::WriteCounts;

#[doc(hidden)]
pub use crate::compat::names::state::*;
