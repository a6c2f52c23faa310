//! Byte encodings shared by all formats: versioned and checksummed frames for disk and network ([`framed`]), and
//! text files saved by users ([`text`]).
//!
//! Corrupt data and newer formats are distinguished, and neither is decoded. Each module that has a format owns its
//! versions.

pub(crate) mod bbolt;
pub(crate) mod binary;
pub mod framed;
pub(crate) mod invisible;
pub(crate) mod secret;
pub(crate) mod sha256;
pub(crate) mod shared;
pub mod text;
#[cfg(feature = "server")]
pub(crate) mod yaml_syntax;
