//! What many commands share: global options, connections, prompts, secrets and temporary files.

pub(super) mod connect;
pub(super) mod connection;
pub(super) mod encryption_key;
pub(super) mod environment;
pub(super) mod fields;
pub(super) mod interrupt;
pub(super) mod permissions;
pub(super) mod prompt;
pub(super) mod scratch;
pub(super) mod secret_file;
pub(super) mod warnings;
