//! Communication between members: Raft messages, the RPC client and server, and snapshot transfer.

pub(super) mod address_book;
pub(super) mod commit_notices;
pub(super) mod compression;
pub(super) mod contacts;
mod disk_check;
pub(super) mod forked_leader;
pub(super) mod heartbeat;
mod history_check;
pub(super) mod lost_entries;
pub(super) mod messages;
pub(super) mod network;
pub(super) mod peers;
pub(super) mod pipeline;
pub(super) mod quorum_watch;
pub(super) mod rejections;
pub(super) mod server;
mod snapshot_handlers;
pub(super) mod snapshot_transfer;
pub(super) mod voter_logs;
pub(super) mod wire;
