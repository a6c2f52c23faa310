//! Reads of the published state: views at one revision, and the queries that run on them.

pub(super) mod browse;
pub(super) mod history_hold;
pub(super) mod key_history;
pub(super) mod past_changes;
pub(super) mod past_reads;
pub(super) mod query;
mod read_only;
pub(super) mod reader;
pub(super) mod reply_size;
pub(super) mod restore_rules;
pub(super) mod undo;
pub(super) mod usage;
pub(super) mod view;
pub(super) mod view_query;
