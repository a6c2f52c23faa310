//! The error for a configuration that is unreadable, incomplete or inconsistent.

use std::path::PathBuf;

/// Why a configuration can't be used. Each is one line for the operator.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file can't be read.
    #[error("can't read the configuration file {}: {why}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The file is invalid.
    #[error("{}:{line}: {why}", .path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// What is wrong there.
        why: String,
    },
    /// A setting that has no default is missing.
    #[error("--{flag} is missing; give the flag, {variable}, or {key} in the configuration file", key = flag.replace('-', "_"))]
    Missing {
        /// The flag.
        flag: &'static str,
        /// The environment variable.
        variable: &'static str,
    },
    /// A setting is out of its range, or contradicts another.
    #[error("{0}")]
    Invalid(String),
}

pub(super) fn invalid<T>(message: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid(message.into()))
}
