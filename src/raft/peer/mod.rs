//! RPC between members: addresses, messages, calls and their handler.

pub(super) mod address_book;
pub(super) mod compression;
pub(super) mod messages;
pub(super) mod peers;
pub(super) mod rejections;
pub(super) mod server;
pub(super) mod wire;
