//! Access to object stores and directories: addresses, credentials, uploads and downloads.

pub mod address;
mod aws_profile;
mod bucket;
pub(super) mod cold;
mod connector;
pub mod credentials;
pub(super) mod log_object;
pub mod probe;
pub mod repository;
pub mod target;
pub(super) mod text_file;
pub mod transfer;
