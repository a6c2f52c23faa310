//! The commands that read, write and watch keys, leases and locks.

pub(super) mod browse;
pub(super) mod changes;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod watch;
