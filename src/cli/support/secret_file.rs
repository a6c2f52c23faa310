//! A check for options that name a file with a secret.
//!
//! If there is no such file, the value may be the secret itself. The error therefore names the option, and never its
//! value.

use std::path::Path;

use crate::cli::Failure;
use crate::encryption::KeySource;

/// Fails if `path` is given and can't be found. Errors about a file that exists may show its path.
pub(in crate::cli) fn require(flag: &str, path: Option<&Path>) -> Result<(), Failure> {
    match path.map(std::fs::metadata) {
        Some(Err(error)) => Err(Failure::usage(format!(
            "can't read the file given by {flag}: {error}; give the path of a file, not the secret itself"
        ))),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Like `require`, for the encryption-at-rest key if it comes from a file.
pub(in crate::cli) fn require_key(source: Option<&KeySource>) -> Result<(), Failure> {
    match source {
        Some(KeySource::File(path)) => require("--encryption-key-from", Some(path)),
        _ => Ok(()),
    }
}
