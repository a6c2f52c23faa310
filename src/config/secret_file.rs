//! A check for options that name a file with a secret.
//!
//! If there is no such file, the value may be the secret itself. The error therefore names the option, and never its
//! value.

use std::io;
use std::path::Path;

use super::ResolvedConfig;
use crate::encryption::KeySource;

/// The file that an option names can't be found.
#[derive(Debug, thiserror::Error)]
#[error("can't read the file given by {flag}: {reason}; give the path of a file, not the secret itself")]
pub(crate) struct MissingSecretFile {
    flag: String,
    reason: io::Error,
}

/// Fails if `path` is given and can't be found. Errors about a file that exists may show its path.
pub(crate) fn require(flag: &str, path: Option<&Path>) -> Result<(), MissingSecretFile> {
    match path.map(std::fs::metadata) {
        Some(Err(reason)) => Err(MissingSecretFile { flag: flag.to_owned(), reason }),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Like `require`, for the encryption-at-rest key if it comes from a file.
pub(crate) fn require_key(source: Option<&KeySource>) -> Result<(), MissingSecretFile> {
    match source {
        Some(KeySource::File(path)) => require("--encryption-key-from", Some(path)),
        _ => Ok(()),
    }
}

/// Like `require`, for all keys and secrets of a node.
pub(crate) fn require_all(config: &ResolvedConfig) -> Result<(), MissingSecretFile> {
    require("--setup-secret-file", config.setup_secret_file.as_deref())?;
    require("--tls-key", config.tls.key.as_deref())?;
    require("--tls-peer-key", config.tls.peer_key.as_deref())?;
    require("--tls-peer-client-key", config.tls.peer_client_key.as_deref())?;
    require_key(config.encryption_key.as_ref())
}
