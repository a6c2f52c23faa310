//! What many commands share: global options, connections, prompts, progress, and the flags for keys and repositories.

pub(super) mod connect;
pub(super) mod connection;
pub(super) mod encryption_key;
pub(super) mod environment;
pub(super) mod fields;
pub(super) mod interrupt;
pub(super) mod progress;
pub(super) mod prompt;
pub(super) mod repository;
pub(super) mod warnings;
