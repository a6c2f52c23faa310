//! Access to object stores and directories: addresses, credentials, uploads and downloads.

pub mod address;
mod bucket;
pub(super) mod cold;
pub mod credentials;
pub mod probe;
pub mod repository;
pub mod target;
pub(super) mod text_file;
pub mod transfer;
