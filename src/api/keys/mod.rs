//! The handlers that read, write and watch keys and their history.

mod browse;
pub(super) mod changes;
pub(super) mod digest;
pub(super) mod history;
pub(super) mod kv;
pub(super) mod list;
pub(super) mod syntax;
pub(super) mod txn;
pub(super) mod undo;
pub(super) mod usage;
pub(super) mod watch;
